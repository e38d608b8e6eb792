{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "hearth.metadata" (list . "" .Values.monitoring.labels) }}
spec:
  selector:
    matchLabels: {hearth/scrape: {{ include "hearth.name" . }}}
  endpoints:
    - port: http
      scheme: https
      interval: 10s
      authorization:
        credentials: {name: {{ include "hearth.secret" . }}, key: metrics.token}
      tlsConfig:
        serverName: {{ include "hearth.name" . }}
        ca:
          secret: {name: {{ include "hearth.secret" . }}, key: ca.crt}
      # The rules take the job for the cluster, and select it by the word `hearth`.
      relabelings:
        - {targetLabel: job, replacement: hearth/{{ .Release.Namespace }}/{{ include "hearth.name" . }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        # The Operator sets this to the port's name, which would rename the metrics' own label.
        - {action: labeldrop, regex: endpoint}
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "hearth.metadata" (list . "" .Values.monitoring.labels) }}
spec:
  groups:
    {{- range list "rules/rules.yml" "rules/alerts.yml" }}
    {{- toYaml ($.Files.Get . | fromYaml).groups | nindent 4 }}
    {{- end }}
{{- end }}
