{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector:
    matchLabels: {hearth/scrape: {{ .Release.Name }}}
  endpoints:
    - port: http
      scheme: https
      interval: 10s
      authorization:
        credentials: {name: {{ include "hearth.secret" . }}, key: metrics.token}
      tlsConfig:
        serverName: {{ .Release.Name }}
        ca:
          secret: {name: {{ include "hearth.secret" . }}, key: ca.crt}
      # The rules take the job for the cluster, and select it by the word `hearth`.
      relabelings:
        - {targetLabel: job, replacement: hearth/{{ .Release.Namespace }}/{{ .Release.Name }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  groups:
    {{- range list "rules/rules.yml" "rules/alerts.yml" }}
    {{- toYaml ($.Files.Get . | fromYaml).groups | nindent 4 }}
    {{- end }}
{{- end }}
