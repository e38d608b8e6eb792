{{/*
Returns the entry of tokens.toml for a token, given as (list NAME TOKEN GRANT). Helm has no HMAC. With
a salt of zeros, its two pads (RFC 2104) are 64 times "6" and "\", and a URL's path decodes hex.
*/}}
{{- define "hearth.tokenEntry" -}}
{{- $parts := splitList "_" (index . 1) }}
{{- $inner := print (repeat 64 "6") (last $parts) | sha256sum }}
{{- $bytes := (regexReplaceAll ".." $inner "%$0" | print "/_" | urlParse).path | trimPrefix "/_" -}}
[[token]]
name = "{{ index . 0 }}"
{{ index . 2 }}
id = "{{ index $parts 1 }}"
salt = "{{ repeat 32 "0" }}"
hash = "{{ print (repeat 64 "\\") $bytes | sha256sum }}"
{{ end }}

{{- if not .Values.credentials.existingSecret }}
{{- $name := include "hearth.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $old := lookup "v1" "Secret" $namespace (include "hearth.secret" .) }}
{{- $data := $old.data | default dict }}
{{- $authority := (lookup "v1" "Secret" $namespace (print $name "-ca")).data }}
{{- if and $data (not $authority) }}
{{- fail (printf "the secret %[1]s-credentials exists, but %[1]s-ca does not. Set credentials.existingSecret=%[1]s-credentials" $name) }}
{{- end }}
{{- $ca := dict }}
{{- if $authority }}
{{- $ca = buildCustomCert (get $authority "ca.crt") (get $authority "ca.key") }}
{{- else }}
{{- $ca = genCA (print $name " CA") 3650 }}
{{- end }}

{{- if not $data }}
{{- $tokens := dict }}
{{- range list "admin" "metrics" }}
{{- $_ := set $tokens . (printf "hearth_%s_%s" (randBytes 32 | sha256sum | trunc 16) (randBytes 32 | sha256sum)) }}
{{- $_ := set $data (print . ".token") (get $tokens . | b64enc) }}
{{- end }}
{{- $admin := include "hearth.tokenEntry" (list "admin" $tokens.admin "role = \"admin\"") }}
{{- $metrics := include "hearth.tokenEntry" (list "metrics" $tokens.metrics "role = \"read\"\nprefixes = [\"nothing/\"]") }}
{{- $_ := set $data "tokens.toml" (print $admin "\n" $metrics | b64enc) }}
{{- $_ := set $data "peer.secret" (randBytes 32 | sha256sum | b64enc) }}
{{- $_ := set $data "ca.crt" (b64enc $ca.Cert) }}
{{- end }}

{{- /* The names of all seven possible members, so that scaling needs no new certificate. */}}
{{- $services := list $name (print $name "-any") (print $name "-compute") (print $name "-nodes") }}
{{- if .Values.app.enabled }}
{{- $services = append $services (print $name "-app") }}
{{- end }}
{{- range until 7 }}
{{- $services = append $services (printf "%s-%d.%s-nodes" $name . $name) }}
{{- end }}
{{- $names := prepend .Values.credentials.extraNames "localhost" }}
{{- range $services }}
{{- $svc := print . "." $namespace ".svc" }}
{{- $names = concat $names (list . (print . "." $namespace) $svc (print $svc "." $.Values.credentials.clusterDomain)) }}
{{- end }}
{{- if .Values.jobs.replicas }}
{{- $learners := printf "*.%s-jobs.%s.svc" $name $namespace }}
{{- $names = concat $names (list $learners (print $learners "." .Values.credentials.clusterDomain)) }}
{{- end }}
{{- $digest := join "," $names | sha256sum }}
{{- $issued := dig "metadata" "annotations" "hearth/issued" "0" $old }}
{{- $isCurrent := eq $digest (dig "metadata" "annotations" "hearth/names" "" $old) }}
{{- if or (not $isCurrent) (gt (sub (unixEpoch now) $issued) (mul 365 86400)) }}
{{- $server := genSignedCert $name (list "127.0.0.1") $names 1095 $ca }}
{{- $_ := set $data "server.crt" (b64enc $server.Cert) }}
{{- $_ := set $data "server.key" (b64enc $server.Key) }}
{{- $issued = unixEpoch now }}
{{- end }}
# Both secrets outlive the release, as the volumes do.
apiVersion: v1
kind: Secret
{{ include "hearth.metadata" (list . "-credentials" dict (dict "helm.sh/resource-policy" "keep" "hearth/issued" $issued "hearth/names" $digest)) }}
{{- if not (include "hearth.hasHooks" .) }}
# Each rendering has new credentials, which must not replace those of a running cluster.
immutable: true
{{- end }}
data: {{ toJson $data }}
---
# No pod mounts this one.
apiVersion: v1
kind: Secret
{{ include "hearth.metadata" (list . "-ca" dict (dict "helm.sh/resource-policy" "keep")) }}
{{- if not (include "hearth.hasHooks" .) }}
immutable: true
{{- end }}
data:
  ca.crt: {{ b64enc $ca.Cert }}
  ca.key: {{ b64enc $ca.Key }}
{{- end }}
