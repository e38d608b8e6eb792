{{- $name := .Release.Name }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  {{- include "hearth.pod" . | nindent 2 }}
  containers:
    - name: test
      {{- include "hearth.container" . | nindent 6 }}
      env:
        {{- include "hearth.cliEnv" (printf "https://%s.%s.svc:8080" $name .Release.Namespace) | nindent 8 }}
        - {name: HEARTH_NO_DISCOVERY, value: 'true'}
      resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}
      command: [sh, -exc]
      args:
        - |
          status=$(hearth status)
          case $status in *unreachable*) exit 1 ;; esac
          # A write through the Service is visible on every member, so they form one cluster.
          read -r value </proc/sys/kernel/random/uuid
          hearth kv put helm-test "$value" --ttl 10m
          for member in {{ include "hearth.endpoints" . | replace "," " " }}; do
            hearth --endpoints "$member" health
            [ "$(hearth --endpoints "$member" kv get helm-test)" = "$value" ]
          done
          hearth kv delete helm-test
          {{- if .Values.compute.replicas }}
          hearth --endpoints https://{{ $name }}-compute:8080 health
          {{- end }}
          unset HEARTH_TOKEN_FILE
          case $(hearth kv get helm-test 2>&1) in *401*) ;; *) exit 1 ;; esac
