{{- define "hearth.secret" -}}
{{ .Values.credentials.existingSecret | default (print (include "hearth.name" .) "-credentials") }}
{{- end }}

{{/* The value of initial_cluster. */}}
{{- define "hearth.members" -}}
{{- $name := include "hearth.name" . }}
{{- range $i := until (int .Values.replicas) }}
{{- if $i }},{{ end }}{{ $name }}-{{ $i }}={{ $name }}-{{ $i }}.{{ $name }}-nodes:7080
{{- end }}
{{- end }}

{{/* The value of join. The list is fixed, so that scaling restarts no pod. */}}
{{- define "hearth.join" -}}
{{ printf "%[1]s-0.%[1]s-nodes:7080,%[1]s-1.%[1]s-nodes:7080,%[1]s-2.%[1]s-nodes:7080" (include "hearth.name" .) | quote }}
{{- end }}

{{/* The HTTP addresses of the members, separated by commas. */}}
{{- define "hearth.endpoints" -}}
{{- $name := include "hearth.name" . }}
{{- range $i := until (int .Values.replicas) }}
{{- if $i }},{{ end }}https://{{ $name }}-{{ $i }}.{{ $name }}-nodes:8080
{{- end }}
{{- end }}

{{/* The labels and annotations of a pod. Takes (list ROOT SUFFIX ANNOTATIONS). */}}
{{- define "hearth.podMetadata" -}}
{{- $root := first . }}
{{- $labels := dict "app.kubernetes.io/name" (print (include "hearth.name" $root) (index . 1)) }}
{{- $annotations := merge (last .) ($root.Values.podAnnotations | default dict) }}
{{- include "hearth.labelsAndAnnotations" (list $root (merge $labels ($root.Values.podLabels | default dict)) $annotations) }}
{{- end }}

{{- define "hearth.createsAccount" -}}
{{ if dig "create" .Values.serviceAccount.annotations .Values.serviceAccount }}true{{ end }}
{{- end }}

{{- define "hearth.account" -}}
{{ .Values.serviceAccount.name | default (empty (include "hearth.createsAccount" .) | ternary "default" (include "hearth.name" .)) }}
{{- end }}

{{/* Not empty if the release has yet to create the account, so that its first hooks need their own. */}}
{{- define "hearth.lacksAccount" -}}
{{- $isInRelease := or (include "hearth.createsAccount" .) (and .Values.serviceAccount.name (not .Chart.IsRoot)) }}
{{- if and $isInRelease (not (lookup "v1" "ServiceAccount" .Release.Namespace (include "hearth.account" .))) }}true{{ end }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "hearth.pod" -}}
automountServiceAccountToken: {{ .Values.serviceAccount.automount }}
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{- with concat (.Values.imagePullSecrets | default list) ((.Values.global).imagePullSecrets | default list) }}
imagePullSecrets:
  {{- range . }}
  - {{ kindIs "string" . | ternary (dict "name" .) . | toJson }}
  {{- end }}
{{- end }}
{{- range $field, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes (list ROOT NAME). A constraint without a selector applies to the pods of that name. */}}
{{- define "hearth.topologySpread" -}}
{{- $defaults := dict "maxSkew" 1 "whenUnsatisfiable" "DoNotSchedule" "labelSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" (last .))) -}}
topologySpreadConstraints:
  {{- range (first .).Values.topologySpreadConstraints }}
  - {{ merge (deepCopy .) (hasKey . "labelSelector" | ternary (omit $defaults "labelSelector") $defaults) | toJson }}
  {{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "hearth.container" -}}
image: {{ .Values.image }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext: {{ toJson .Values.securityContext }}
{{- end }}

{{/* The volume with ca.crt and the named files of the secret. Takes (list ROOT FILE...). */}}
{{- define "hearth.credentials" -}}
- name: credentials
  secret:
    secretName: {{ include "hearth.secret" (first .) }}
    # 288 is mode 0440. The first hook runs before the secret exists.
    defaultMode: 288
    optional: true
    items:
      {{- range prepend (rest .) "ca.crt" }}
      - {key: {{ . }}, path: {{ . }}}
      {{- end }}
{{- end }}

{{/* The volumes of every node. Takes (list ROOT FILE...), with further files of the secret. */}}
{{- define "hearth.nodeVolumes" -}}
{{- $root := first . -}}
volumes:
  {{- include "hearth.credentials" (concat . (list "server.crt" "server.key" "peer.secret" "tokens.toml")) | nindent 2 }}
  - name: tmp
    emptyDir: {sizeLimit: 16Mi}
  - name: lock
    configMap: {name: {{ include "hearth.name" $root }}-lock, optional: true}
  {{- with and $root.Values.app.enabled $root.Values.app.tls $root.Values.app.tlsSecret }}
  - name: app-tls
    secret: {secretName: {{ . }}, defaultMode: 288}
  {{- end }}
  {{- range $root.Values.extraVolumes }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{- define "hearth.nodeMounts" -}}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  - {name: lock, mountPath: /tmp/very_important_value.lock, subPath: very-important.lock, readOnly: true}
  - {name: credentials, mountPath: /etc/hearth-credentials, readOnly: true}
  {{- if and .Values.app.enabled .Values.app.tls .Values.app.tlsSecret }}
  - {name: app-tls, mountPath: /etc/hearth-app, readOnly: true}
  {{- end }}
  {{- range .Values.extraVolumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{/* The start of a hook's pod. Takes (list ROOT SUFFIX EVENTS WEIGHT). */}}
{{- define "hearth.hook" -}}
{{- $root := first . }}
{{- $name := include "hearth.name" $root }}
{{- $events := index . 2 }}
{{- $annotations := dict "helm.sh/hook" $events "helm.sh/hook-weight" (last .) "helm.sh/hook-output-log-policy" "hook-failed" }}
{{- /* `helm test --logs` needs the pod afterwards. */}}
{{- $_ := set $annotations "helm.sh/hook-delete-policy" (eq $events "test" | ternary "before-hook-creation" "before-hook-creation,hook-succeeded") -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}{{ index . 1 }}
  {{- include "hearth.podMetadata" (list $root "-hook" $annotations) | nindent 2 }}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 0
  activeDeadlineSeconds: 240
  {{- if and (hasPrefix "pre-" $events) (include "hearth.lacksAccount" $root) }}
  serviceAccountName: {{ $name }}-hook
  {{- else }}
  serviceAccountName: {{ include "hearth.account" $root }}
  {{- end }}
  affinity: {{ pick ($root.Values.affinity | default dict) "nodeAffinity" | toJson }}
  {{- include "hearth.pod" $root | nindent 2 }}
{{- end }}

{{/* The rest of a hook's pod that runs the CLI, up to its command. */}}
{{- define "hearth.client" -}}
volumes:
  {{- include "hearth.credentials" (list . "admin.token") | nindent 2 }}
containers:
  - name: hearth
    {{- include "hearth.container" . | nindent 4 }}
    volumeMounts: [{name: credentials, mountPath: /etc/hearth-credentials, readOnly: true}]
    env:
      {{- include "hearth.cliEnv" (printf "https://%s.%s.svc:8080" (include "hearth.name" .) .Release.Namespace) | nindent 6 }}
      - {name: HEARTH_TOKEN_FILE, value: /etc/hearth-credentials/admin.token}
      - {name: HEARTH_NO_DISCOVERY, value: 'true'}
    resources: {{ toJson .Values.hooks.resources }}
{{- end }}

{{/* The variables with which the CLI reaches a node. Takes the endpoints. */}}
{{- define "hearth.cliEnv" -}}
- {name: HEARTH_ENDPOINTS, value: {{ quote . }}}
- {name: HEARTH_CA, value: /etc/hearth-credentials/ca.crt}
{{- end }}

{{/* The variables of every node. Further ones may follow. */}}
{{- define "hearth.nodeEnv" -}}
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
  {{- range $name, $value := omit (.Values.env | default dict) "HEARTH_BOOTSTRAP" }}
  {{- if not (kindIs "invalid" $value) }}
  - {name: {{ $name }}, value: {{ include "hearth.string" $value }}}
  {{- end }}
  {{- end }}
{{- end }}

{{/* The variables of a voter or learner, except its name and role. Takes its headless Service. */}}
{{- define "hearth.memberEnv" -}}
- name: POD_NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
- {name: HEARTH_PEER_ADVERTISE, value: '$(HEARTH_NAME).{{ . }}:7080'}
- {name: HEARTH_HTTP_ADVERTISE, value: '$(HEARTH_NAME).{{ . }}.$(POD_NAMESPACE).svc:8080'}
- {name: HEARTH_ETCD_ADVERTISE, value: '$(HEARTH_NAME).{{ . }}.$(POD_NAMESPACE).svc:2379'}
- {name: HEARTH_ETCD_LISTEN, value: '0.0.0.0:2379'}
- {name: HEARTH_PEER_LISTEN, value: '0.0.0.0:7080'}
- {name: HEARTH_SECURITY_PEER_SECRET, value: /etc/hearth-credentials/peer.secret}
{{- end }}

{{/* The variables of a voter, except its name and the member list. */}}
{{- define "hearth.voterEnv" -}}
{{ include "hearth.memberEnv" (print (include "hearth.name" .) "-nodes") }}
# Otherwise the loss of all volumes would give an empty cluster, whose backups would be the newest.
- {name: HEARTH_BOOTSTRAP, value: manual}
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
{{- if eq (toString .Values.restore.pauseQueues) "false" }}
- {name: HEARTH_BOOTSTRAP_PAUSE_QUEUES, value: 'false'}
{{- end }}
{{- if .Values.jobs.replicas }}
- {name: HEARTH_NO_JOBS, value: 'true'}
{{- end }}
{{- end }}

{{- define "hearth.envSecret" -}}
{{ .Values.envSecret | default (print (include "hearth.name" .) "-backup") }}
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
