{{- define "hearth.secret" -}}
{{ .Values.credentials.existingSecret | default (print .Release.Name "-credentials") }}
{{- end }}

{{/* The value of initial_cluster. */}}
{{- define "hearth.members" -}}
{{- $name := .Release.Name }}
{{- range $i := until (int .Values.replicas) }}
{{- if $i }},{{ end }}{{ $name }}-{{ $i }}={{ $name }}-{{ $i }}.{{ $name }}-nodes:7080
{{- end }}
{{- end }}

{{/* The HTTP addresses of the members, separated by commas. */}}
{{- define "hearth.endpoints" -}}
{{- $name := .Release.Name }}
{{- range $i := until (int .Values.replicas) }}
{{- if $i }},{{ end }}https://{{ $name }}-{{ $i }}.{{ $name }}-nodes:8080
{{- end }}
{{- end }}

{{/* The fields that all pods share, which meet the `restricted` Pod Security Standard. */}}
{{- define "hearth.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
volumes:
  - name: credentials
    # 288 is mode 0440. The first hook runs before the secret and the ConfigMap exist.
    secret: {secretName: {{ include "hearth.secret" . }}, defaultMode: 288, optional: true}
  - name: tmp
    emptyDir: {sizeLimit: 16Mi}
  - name: lock
    configMap: {name: {{ .Release.Name }}-lock, optional: true}
  {{- with .Values.app.tlsSecret }}
  - name: app-tls
    secret: {secretName: {{ . }}, defaultMode: 288}
  {{- end }}
{{- end }}

{{/* The fields that all containers share. Mounts may follow. */}}
{{- define "hearth.container" -}}
image: {{ .Values.image }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  - {name: lock, mountPath: /tmp/very_important_value.lock, subPath: very-important.lock, readOnly: true}
  - {name: credentials, mountPath: /etc/hearth-credentials, readOnly: true}
  {{- if .Values.app.tlsSecret }}
  - {name: app-tls, mountPath: /etc/hearth-app, readOnly: true}
  {{- end }}
{{- end }}

{{/* The variables with which the CLI needs no flags. Takes the endpoints. */}}
{{- define "hearth.cliEnv" -}}
- {name: HEARTH_ENDPOINTS, value: {{ quote . }}}
- {name: HEARTH_CA, value: /etc/hearth-credentials/ca.crt}
- {name: HEARTH_TOKEN_FILE, value: /etc/hearth-credentials/admin.token}
{{- end }}

{{/* The variables of every node. Further ones may follow. */}}
{{- define "hearth.nodeEnv" -}}
envFrom:
  - secretRef: {name: {{ .Values.envSecret | default (print .Release.Name "-backup") }}, optional: {{ not .Values.envSecret }}}
env:
  {{- include "hearth.cliEnv" "https://localhost:8080" | nindent 2 }}
  - {name: HEARTH_HTTP_LISTEN, value: '0.0.0.0:8080'}
  - {name: HEARTH_SECURITY_TLS_CERT, value: /etc/hearth-credentials/server.crt}
  - {name: HEARTH_SECURITY_TLS_KEY, value: /etc/hearth-credentials/server.key}
  - {name: HEARTH_SECURITY_CLIENT_CA, value: /etc/hearth-credentials/ca.crt}
  - {name: HEARTH_SECURITY_TOKENS, value: /etc/hearth-credentials/tokens.toml}
  {{- if .Values.app.enabled }}
  - {name: HEARTH_APP_LISTEN, value: '0.0.0.0:8000'}
  {{- if .Values.app.tls }}
  {{- $files := empty .Values.app.tlsSecret | ternary "/etc/hearth-credentials/server" "/etc/hearth-app/tls" }}
  - {name: HEARTH_APP_TLS_CERT, value: {{ $files }}.crt}
  - {name: HEARTH_APP_TLS_KEY, value: {{ $files }}.key}
  {{- else }}
  - {name: HEARTH_APP_INSECURE, value: 'true'}
  {{- end }}
  {{- end }}
  {{- range $name, $value := .Values.env }}
  {{- /* The integers of a values file are floats, which would be printed with an exponent. */}}
  {{- if kindIs "float64" $value }}{{ $value = int64 $value }}{{ end }}
  {{- if not (kindIs "invalid" $value) }}
  - {name: {{ $name }}, value: {{ quote $value }}}
  {{- end }}
  {{- end }}
{{- end }}

{{/* The variables of a member, except its name and the member list. */}}
{{- define "hearth.memberEnv" -}}
- name: POD_NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
- {name: HEARTH_PEER_ADVERTISE, value: '$(HEARTH_NAME).{{ .Release.Name }}-nodes:7080'}
- {name: HEARTH_HTTP_ADVERTISE, value: '$(HEARTH_NAME).{{ .Release.Name }}-nodes.$(POD_NAMESPACE).svc:8080'}
- {name: HEARTH_ETCD_ADVERTISE, value: '$(HEARTH_NAME).{{ .Release.Name }}-nodes.$(POD_NAMESPACE).svc:2379'}
- {name: HEARTH_ETCD_LISTEN, value: '0.0.0.0:2379'}
- {name: HEARTH_PEER_LISTEN, value: '0.0.0.0:7080'}
- {name: HEARTH_SECURITY_PEER_SECRET, value: /etc/hearth-credentials/peer.secret}
{{- if not .Values.env.HEARTH_BOOTSTRAP }}
- name: HEARTH_BOOTSTRAP
  valueFrom: {configMapKeyRef: {name: {{ .Release.Name }}-bootstrap, key: policy, optional: true}}
{{- end }}
# Scaling down keeps the volumes, which a later pod of the same name gets.
- {name: HEARTH_CLUSTER_REJOIN_IF_REMOVED, value: 'true'}
- {name: HEARTH_SHUTDOWN_QUORUM_TIMEOUT, value: {{ int .Values.quorumTimeoutSeconds }}s}
{{- with .Values.backups }}
{{- if .directory }}
- {name: HEARTH_BACKUP_DIRECTORY, value: {{ quote .directory }}}
- {name: HEARTH_BACKUP_INTERVAL, value: {{ .interval }}}
- {name: HEARTH_BACKUP_KEEP, value: {{ int .keep | quote }}}
{{- end }}
{{- end }}
{{- with .Values.restore.from }}
- {name: HEARTH_BOOTSTRAP_BACKUP, value: {{ quote . }}}
{{- end }}
{{- end }}

{{- define "hearth.probes" -}}
# Passes while a node loads its state or has no leader, because a restart would not help.
livenessProbe:
  httpGet: {path: /livez, port: http, scheme: HTTPS}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: '/readyz?exclude=disk', port: http, scheme: HTTPS}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 2
{{- end }}
