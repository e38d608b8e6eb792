{{- if .Values.app.enabled }}
# Only the application's routes, so this Service may be exposed.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-app
  labels: {app.kubernetes.io/name: {{ .Release.Name }}}
  annotations: {{ toJson .Values.app.annotations }}
spec:
  selector: {app.kubernetes.io/name: {{ .Release.Name }}}
  ports:
    - {name: app, port: {{ int .Values.app.port }}, targetPort: app}
  {{- with .Values.app.service }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
