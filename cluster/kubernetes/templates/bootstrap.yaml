{{- /*
`helm install` runs `hearth cluster bootstrap` on the first member's volume, before any member starts. The
permission is then a file on that volume, so nothing has to revoke it. Without these hooks, the pods wait.
They also wait if they find backups, because the release may be installed again after a loss.
*/}}
{{- $name := include "hearth.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $isNew := and (include "hearth.hasHooks" .) (not .Values.restore.from) (not (.Values.env).HEARTH_BOOTSTRAP) }}
{{- $isNew = and $isNew (not (lookup "v1" "ConfigMap" $namespace (print $name "-members"))) }}
{{- range untilStep 1 7 1 }}
{{- $isNew = and $isNew (not (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name .))) }}
{{- end }}
{{- /* An upgrade counts only if it repeats an installation that failed in its hooks. */}}
{{- if and $isNew .Release.IsUpgrade }}
{{- range untilStep 1 (int .Release.Revision) 1 }}
{{- $revision := lookup "v1" "Secret" $namespace (printf "sh.helm.release.v1.%s.v%d" $.Release.Name .) }}
{{- $isNew = and $isNew (eq (dig "metadata" "labels" "status" "" $revision) "failed") }}
{{- end }}
{{- end }}
{{- if $isNew }}
{{- $hasClaim := lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $name) }}
{{- if not $hasClaim }}
# The StatefulSet uses this claim. Helm's default policy would delete an existing one.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}-0
  {{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-weight" "1" "helm.sh/hook-delete-policy" "hook-failed" }}
  {{- include "hearth.labelsAndAnnotations" (list . .Values.storage.labels (merge $hook (.Values.storage.annotations | default dict))) | nindent 2 }}
{{ include "hearth.claim" . }}
{{- end }}
---
{{ include "hearth.hook" (list . "-bootstrap" "pre-install,pre-upgrade" "2") }}
  volumes: [{name: data, persistentVolumeClaim: {claimName: data-{{ $name }}-0}}]
  containers:
    - name: bootstrap
      {{- include "hearth.container" . | nindent 6 }}
      volumeMounts: [{name: data, mountPath: /data}]
      # This pod may decide where the volume is, so a member must fit there.
      resources: {{ toJson .Values.resources }}
      {{- with (.Values.env).HEARTH_DATA_DIR }}
      env: [{name: HEARTH_DATA_DIR, value: {{ quote . }}}]
      {{- end }}
      # The command refuses a volume that has a cluster from an earlier installation.
      command: [sh, -c, 'hearth cluster bootstrap --unless-backups{{ if $hasClaim }} || true{{ end }}']
{{- end }}
