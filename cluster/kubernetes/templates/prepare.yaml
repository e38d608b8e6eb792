{{- $name := include "hearth.name" . }}
{{- $events := "pre-install,pre-upgrade" }}
{{- if include "hearth.hasHooks" . }}
{{- if include "hearth.lacksAccount" . }}
apiVersion: v1
kind: ServiceAccount
{{ include "hearth.metadata" (list . "-hook" dict (dict "helm.sh/hook" $events "helm.sh/hook-weight" "-1" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded")) }}
{{- end }}
{{- /* A parent chart creates its objects after this hook, which would wait for them in vain. */}}
{{- $isComplete := true }}
{{- $needs := list (list "Secret" .Values.envSecret) (list "Secret" .Values.app.tlsSecret) }}
{{- range .Values.extraVolumes }}
{{- $needs = concat $needs (list (list "Secret" (.secret).secretName) (list "ConfigMap" (.configMap).name) (list "PersistentVolumeClaim" (.persistentVolumeClaim).claimName)) }}
{{- end }}
{{- range $needs }}
{{- if and (not $.Chart.IsRoot) (last .) (not (lookup "v1" (first .) $.Release.Namespace (last .))) }}
{{- $isComplete = false }}
{{- end }}
{{- end }}
{{- if $isComplete }}
---
# Changes nothing. A mistyped image or setting fails here, instead of stopping the first member.
{{ include "hearth.hook" (list . "-prepare" $events "0") }}
  {{- include "hearth.nodeVolumes" (list .) | nindent 2 }}
    - {name: scratch, emptyDir: {sizeLimit: 16Mi}}
  containers:
    - name: prepare
      {{- include "hearth.container" . | nindent 6 }}
      {{- include "hearth.nodeMounts" . | nindent 6 }}
        - {name: scratch, mountPath: /data, subPath: data}
        - {name: scratch, mountPath: /backups, subPath: backups}
      envFrom: [{secretRef: {name: {{ include "hearth.envSecret" . }}, optional: {{ not .Values.envSecret }}}}]
      {{- include "hearth.nodeEnv" . | trim | nindent 6 }}
        - {name: HEARTH_NAME, value: {{ $name }}-0}
        - {name: HEARTH_INITIAL_CLUSTER, value: {{ include "hearth.members" . | quote }}}
        {{- include "hearth.voterEnv" . | nindent 8 }}
      resources: {{ toJson .Values.hooks.resources }}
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
          for name in {{ keys (.Values.env | default dict) | sortAlpha | join " " }}{{ if .Values.jobs.replicas }} HEARTH_NO_JOBS{{ end }}; do
            case $report in *"$name: unknown variable"*) echo "$report"; exit 1 ;; esac
          done
{{- end }}
{{- end }}
