{{- $name := include "hearth.name" . }}
{{- if include "hearth.hasHooks" . }}
{{ include "hearth.hook" (list . "-test" "test" "0") }}
  {{- include "hearth.client" . | nindent 2 }}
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
          {{- range until (int .Values.jobs.replicas) }}
          hearth --endpoints https://{{ $name }}-jobs-{{ . }}.{{ $name }}-jobs.{{ $.Release.Namespace }}.svc:8080 health
          {{- end }}
          {{- if .Values.compute.replicas }}
          hearth --endpoints https://{{ $name }}-compute:8080 health
          {{- end }}
          unset HEARTH_TOKEN_FILE
          case $(hearth kv get helm-test 2>&1) in *401*) ;; *) exit 1 ;; esac
{{- end }}
