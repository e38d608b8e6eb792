{{/*
The name of the StatefulSet, and the prefix of all other objects. The volumes and the members' addresses
contain it, so it must never change for a release.
*/}}
{{- define "hearth.name" -}}
{{- if not (hasKey .Values "jobs") }}
{{- fail "the values lack this chart's defaults. Use --reset-then-reuse-values instead of --reuse-values" }}
{{- end }}
{{- $suffix := .Values.nameOverride | default (ternary "" .Chart.Name .Chart.IsRoot) | lower | replace "_" "-" }}
{{- $name := .Values.fullnameOverride | default (list .Release.Name $suffix | compact | join "-") }}
{{- if gt (len $name) 40 }}
{{- fail (printf "the name %s has %d characters, but the limit is 40. Set a shorter fullnameOverride" $name (len $name)) }}
{{- end }}
{{- $name }}
{{- end }}

{{/*
Not empty if Helm itself applies the chart: only then is a list, even one without items, looked up. Other
tools would apply hooks as ordinary objects, or run those of an installation again, so they get none.
*/}}
{{- define "hearth.hasHooks" -}}
{{ if lookup "v1" "PersistentVolumeClaim" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{/* Labels and annotations. Takes (list ROOT LABELS ANNOTATIONS), which override the common ones. */}}
{{- define "hearth.labelsAndAnnotations" -}}
{{- $root := first . }}
{{- $own := dict "app.kubernetes.io/name" (include "hearth.name" $root) }}
{{- $usual := dict "app.kubernetes.io/instance" $root.Release.Name "app.kubernetes.io/part-of" "hearth" -}}
labels:
  {{- range $key, $value := merge (dict) (index . 1 | default dict) $own ($root.Values.commonLabels | default dict) $usual }}
  {{ $key }}: {{ include "hearth.string" $value }}
  {{- end }}
{{- with mergeOverwrite (dict) ($root.Values.commonAnnotations | default dict) (index . 2 | default dict) }}
annotations:
  {{- range $key, $value := . }}
  {{ $key }}: {{ include "hearth.string" $value }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The metadata of an object. Takes (list ROOT SUFFIX [LABELS [ANNOTATIONS]]). */}}
{{- define "hearth.metadata" -}}
{{- $arguments := concat . (list dict dict) -}}
metadata:
  name: {{ include "hearth.name" (first .) }}{{ index . 1 }}
  {{- include "hearth.labelsAndAnnotations" (list (first .) (index $arguments 2) (index $arguments 3)) | nindent 2 }}
{{- end }}

{{/* Quotes a value. The integers of a values file are floats, which would be printed with an exponent. */}}
{{- define "hearth.string" -}}
{{ if and (kindIs "float64" .) (eq (floor .) .) }}{{ int64 . | quote }}{{ else }}{{ quote . }}{{ end }}
{{- end }}

{{- define "hearth.claim" -}}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.storage.size }}
{{- end }}

{{- define "hearth.claimTemplates" -}}
volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
      {{- range $field, $value := pick .Values.storage "labels" "annotations" }}
      {{- if $value }}
      {{ $field }}:
        {{- range $key, $text := $value }}
        {{ $key }}: {{ include "hearth.string" $text }}
        {{- end }}
      {{- end }}
      {{- end }}
    {{- include "hearth.claim" . | nindent 4 }}
{{- end }}
