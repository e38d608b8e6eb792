{{- $name := .Release.Name }}
{{- if gt (len $name) 40 }}
{{- fail (printf "the release name has %d characters, but the limit is 40. Choose a shorter one" (len $name)) }}
{{- end }}
{{- range list .Values.backups.directory .Values.restore.from }}
{{- if and (hasPrefix "/" .) (not $.Values.backups.existingClaim) }}
{{- fail (printf "%s is not on a volume. Set backups.existingClaim, or use an s3:// URL" .) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: etcd, port: 2379, targetPort: etcd}
---
# Gives each node a stable DNS name for peer discovery, even before the node is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {app.kubernetes.io/name: {{ $name }}, hearth/scrape: {{ $name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: etcd, port: 2379, targetPort: etcd}
    - {name: peer, port: 7080, targetPort: peer}
---
# Drains evict one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
---
# Only members and compute-only nodes can reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: http}, {port: etcd}{{ if .Values.app.enabled }}, {port: app}{{ end }}]
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}-compute}
      ports: [{port: peer}]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-lock
data:
  # The bundled local program returns immediately if this file exists.
  very-important.lock: ''
---
# Outside the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
data:
  list: {{ include "hearth.members" . }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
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
      labels: {app.kubernetes.io/name: {{ $name }}}
    spec:
      # Must exceed the maximum shutdown time.
      terminationGracePeriodSeconds: {{ add .Values.quorumTimeoutSeconds 50 }}
      {{- $term := printf "{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app.kubernetes.io/name: %s}}}" $name }}
      affinity:
        podAntiAffinity:
          {{ .Values.spread }}DuringSchedulingIgnoredDuringExecution:
            - {{ eq .Values.spread "required" | ternary $term (printf "{weight: 100, podAffinityTerm: %s}" $term) }}
      {{- include "hearth.pod" . | nindent 6 }}
        {{- with .Values.backups.existingClaim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ . }}}
        {{- end }}
      containers:
        - name: hearthd
          {{- include "hearth.container" . | nindent 10 }}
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
          {{- include "hearth.nodeEnv" . | trim | nindent 10 }}
            - name: HEARTH_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: HEARTH_INITIAL_CLUSTER
              valueFrom: {configMapKeyRef: {name: {{ $name }}-members, key: list}}
            {{- include "hearth.memberEnv" . | nindent 12 }}
          {{- include "hearth.probes" . | nindent 10 }}
          resources: {{ toJson .Values.resources }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
