{{- $name := .Release.Name }}
# Runs before any change. A mistyped image or setting fails here, and so reaches no member. Members
# beyond `replicas` are removed, because a deleted pod would still count as a voter.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-prepare
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  restartPolicy: Never
  activeDeadlineSeconds: 240
  {{- include "hearth.pod" . | nindent 2 }}
    - {name: scratch, emptyDir: {}}
  containers:
    - name: prepare
      {{- include "hearth.container" . | nindent 6 }}
        - {name: scratch, mountPath: /data, subPath: data}
        - {name: scratch, mountPath: /backups, subPath: backups}
      {{- include "hearth.nodeEnv" . | trim | nindent 6 }}
        - {name: HEARTH_NAME, value: {{ $name }}-0}
        - {name: HEARTH_INITIAL_CLUSTER, value: {{ include "hearth.members" . | quote }}}
        {{- include "hearth.memberEnv" . | nindent 8 }}
      resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: {{ dig "limits" "memory" "4Gi" .Values.resources }}}}
      command: [sh, -c]
      args:
        - |
          # Before the credentials exist, check the settings as those of a node on loopback.
          if [ ! -e "$HEARTH_SECURITY_TOKENS" ]; then
            unset HEARTH_SECURITY_TLS_CERT HEARTH_SECURITY_TLS_KEY HEARTH_SECURITY_CLIENT_CA \
              HEARTH_SECURITY_TOKENS HEARTH_SECURITY_PEER_SECRET HEARTH_INITIAL_CLUSTER \
              HEARTH_HTTP_LISTEN HEARTH_ETCD_LISTEN HEARTH_PEER_LISTEN \
              HEARTH_HTTP_ADVERTISE HEARTH_ETCD_ADVERTISE HEARTH_PEER_ADVERTISE
            {{- if .Values.app.enabled }}
            unset HEARTH_APP_TLS_CERT HEARTH_APP_TLS_KEY
            export HEARTH_APP_LISTEN=127.0.0.1:8000
            {{- end }}
          fi
          report=$(hearthd --check-config 2>&1) || { echo "$report"; exit 1; }
          for name in {{ keys .Values.env | sortAlpha | join " " }}; do
            case $report in *"$name: unknown variable"*) echo "$report"; exit 1 ;; esac
          done
          export HEARTH_ENDPOINTS={{ include "hearth.endpoints" . }}
          for attempt in 1 2 3 4 5 6 7 8; do
            members=$(hearth --output json --timeout 5s cluster status) left=
            for i in {{ untilStep 6 (sub .Values.replicas 1 | int) -1 | join " " }}; do
              case $members in
                # The removal is refused if it would endanger the quorum.
                *'"name":"{{ $name }}-'$i'"'*)
                  hearth cluster remove {{ $name }}-$i --yes --force even-voters || left="$left {{ $name }}-$i" ;;
                *'"members":'*) ;;
                # A cluster that is down can be changed, but not scaled down.
                *) ! getent hosts {{ $name }}-$i.{{ $name }}-nodes || left="$left {{ $name }}-$i" ;;
              esac
            done
            [ -n "$left" ] || exit 0
            sleep 2
          done
          echo "cannot remove$left. Repair the other members first, or keep the number of replicas" >&2
          exit 1
