{{- $name := include "hearth.name" . }}
{{- range list .Values.backups.directory .Values.restore.from }}
{{- if and (hasPrefix "/" .) (not $.Values.backups.existingClaim) }}
{{- fail (printf "%s is not on a volume. Set backups.existingClaim, or use an s3:// URL" .) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: Service
{{ include "hearth.metadata" (list . "" dict .Values.service.annotations) }}
spec:
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: etcd, port: 2379, targetPort: etcd}
---
# Includes unready members. Without a quorum, they still serve compute, local reads and the cause.
apiVersion: v1
kind: Service
{{ include "hearth.metadata" (list . "-any") }}
spec:
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports: [{name: http, port: 8080, targetPort: http}]
{{- range $suffix, $offset := dict "-leaving-0" 0 "-leaving-1" 1 "-leaving-2" 2 "-leaving-3" 3 "-staying" 0 }}
---
# Selects a pod beyond `replicas`, for the members' preStop command.
apiVersion: v1
kind: Service
{{ include "hearth.metadata" (list $ $suffix) }}
spec:
  clusterIP: None
  {{- if ne $suffix "-staying" }}
  publishNotReadyAddresses: true
  {{- end }}
  selector: {statefulset.kubernetes.io/pod-name: {{ $name }}-{{ add $.Values.replicas $offset }}}
  ports: [{name: peer, port: 7080, targetPort: peer}]
{{- end }}
---
# Gives each node a stable DNS name for peer discovery, even before the node is ready.
apiVersion: v1
kind: Service
{{ include "hearth.metadata" (list . "-nodes" (dict "hearth/scrape" $name)) }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: etcd, port: 2379, targetPort: etcd}
    - {name: peer, port: 7080, targetPort: peer}
{{- if include "hearth.createsAccount" . }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "hearth.account" . }}
  {{- include "hearth.labelsAndAnnotations" (list . dict .Values.serviceAccount.annotations) | nindent 2 }}
{{- end }}
{{- if .Values.podDisruptionBudget.enabled }}
---
# Drains evict one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "hearth.metadata" (list . "") }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
# Only members and compute-only nodes can reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "hearth.metadata" (list . "") }}
spec:
  podSelector:
    {{- if .Values.jobs.replicas }}
    matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [{{ $name }}, {{ $name }}-jobs]}]
    {{- else }}
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
    {{- end }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: http}, {port: etcd}{{ if .Values.app.enabled }}, {port: app}{{ end }}]
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}-compute}
        {{- if .Values.jobs.replicas }}
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}-jobs}
        {{- end }}
      ports: [{port: peer}]
{{- end }}
---
apiVersion: v1
kind: ConfigMap
{{ include "hearth.metadata" (list . "-lock") }}
data:
  # The bundled local program returns immediately if this file exists.
  very-important.lock: ''
---
# Outside the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
{{ include "hearth.metadata" (list . "-members") }}
data:
  list: {{ include "hearth.members" . }}
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "hearth.metadata" (list . "") }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ int .Values.replicas }}
  # The nodes wait for each other on the first start. A rolling update then stops a pod even while
  # another is down, so the node itself waits for the quorum (HEARTH_SHUTDOWN_QUORUM_TIMEOUT).
  podManagementPolicy: Parallel
  # Without a partition, a deleted pod could return with the previous template.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      {{- include "hearth.podMetadata" (list . "" dict) | nindent 6 }}
    spec:
      # Must exceed the maximum shutdown time.
      terminationGracePeriodSeconds: {{ add .Values.quorumTimeoutSeconds 90 }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" $name)) }}
      {{- $term = eq .Values.spread "required" | ternary $term (dict "weight" 100 "podAffinityTerm" $term) }}
      {{- $rule := print .Values.spread "DuringSchedulingIgnoredDuringExecution" }}
      {{- $affinity := .Values.affinity | default dict | deepCopy }}
      {{- $terms := append (dig "podAntiAffinity" $rule list $affinity) $term }}
      affinity: {{- mergeOverwrite $affinity (dict "podAntiAffinity" (dict $rule $terms)) | toYaml | nindent 8 }}
      {{- include "hearth.topologySpread" (list . $name) | nindent 6 }}
      serviceAccountName: {{ include "hearth.account" . }}
      {{- include "hearth.pod" . | nindent 6 }}
      {{- include "hearth.nodeVolumes" (list . "admin.token") | nindent 6 }}
        {{- with .Values.backups.existingClaim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ . }}}
        {{- end }}
      containers:
        - name: hearthd
          {{- include "hearth.container" . | nindent 10 }}
          {{- include "hearth.nodeMounts" . | nindent 10 }}
            - {name: data, mountPath: /data}
            {{- if .Values.backups.existingClaim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
          ports:
            - {name: http, containerPort: 8080}
            {{- if .Values.app.enabled }}
            - {name: app, containerPort: 8000}
            {{- end }}
            - {name: etcd, containerPort: 2379}
            - {name: peer, containerPort: 7080}
          envFrom: [{secretRef: {name: {{ include "hearth.envSecret" . }}, optional: {{ not .Values.envSecret }}}}]
          {{- include "hearth.nodeEnv" . | trim | nindent 10 }}
            - {name: HEARTH_TOKEN_FILE, value: /etc/hearth-credentials/admin.token}
            - name: HEARTH_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: HEARTH_INITIAL_CLUSTER
              valueFrom: {configMapKeyRef: {name: {{ $name }}-members, key: list}}
            {{- include "hearth.voterEnv" . | nindent 12 }}
          {{- include "hearth.probes" . | nindent 10 }}
          resources: {{ toJson .Values.resources }}
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    {{- .Files.Get "leave.sh" | trim | nindent 20 }}
  {{- include "hearth.claimTemplates" . | nindent 2 }}
