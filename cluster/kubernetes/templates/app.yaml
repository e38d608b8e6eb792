{{- if .Values.app.enabled }}
# Only the application's routes, so this Service may be exposed.
apiVersion: v1
kind: Service
{{ include "hearth.metadata" (list . "-app" dict .Values.app.annotations) }}
spec:
  selector: {app.kubernetes.io/name: {{ include "hearth.name" . }}}
  ports:
    - {name: app, port: {{ int .Values.app.port }}, targetPort: app}
  {{- with .Values.app.service }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
