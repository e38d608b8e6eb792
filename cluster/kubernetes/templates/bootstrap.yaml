{{- /*
Empty pods create a cluster only until it has been healthy once. Otherwise the loss of all volumes would
give an empty cluster, whose backups would then be the newest. As hooks, these escape a rollback.
*/}}
{{- $name := print .Release.Name "-bootstrap" }}
{{- $policy := dig "data" "policy" "" (lookup "v1" "ConfigMap" .Release.Namespace $name) }}
{{- if and (not .Values.env.HEARTH_BOOTSTRAP) (or .Release.IsInstall (ne $policy "manual")) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  annotations: {helm.sh/hook: pre-install}
data: {policy: auto}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 0
  {{- include "hearth.pod" . | nindent 2 }}
  containers:
    - name: wait
      {{- include "hearth.container" . | nindent 6 }}
      env:
        {{- include "hearth.cliEnv" (include "hearth.endpoints" .) | nindent 8 }}
      resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}
      command: [sh, -c, 'until hearth health; do sleep 1; done']
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  annotations: {helm.sh/hook: 'post-install,post-upgrade', helm.sh/hook-weight: '1'}
data: {policy: manual}
{{- end }}
