{{- if .Values.jobs.replicas }}
{{- $cluster := include "hearth.name" . }}
{{- $name := print $cluster "-jobs" }}
{{- /* leave.sh would take the learner jobs-jobs-3 for the surplus voter jobs-3. */}}
{{- if and (hasSuffix $cluster $name) (gt (int .Values.jobs.replicas) (int .Values.replicas)) }}
{{- fail (printf "with the name %s, jobs.replicas is limited to replicas (%v). Lower jobs.replicas" $cluster .Values.replicas) }}
{{- end }}
# Gives each learner a stable DNS name, even before it is ready.
apiVersion: v1
kind: Service
{{ include "hearth.metadata" (list . "-jobs" (dict "app.kubernetes.io/name" $name "hearth/scrape" $cluster)) }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: etcd, port: 2379, targetPort: etcd}
    - {name: peer, port: 7080, targetPort: peer}
---
# Learners that run the jobs. They have no backup schedule, so the voters write all backups.
apiVersion: apps/v1
kind: StatefulSet
{{ include "hearth.metadata" (list . "-jobs" (dict "app.kubernetes.io/name" $name)) }}
spec:
  serviceName: {{ $name }}
  replicas: {{ int .Values.jobs.replicas }}
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  # A new learner copies the data from the voters. An old volume could belong to an earlier cluster.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Delete}
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      {{- include "hearth.podMetadata" (list . "-jobs" dict) | nindent 6 }}
    spec:
      terminationGracePeriodSeconds: 90
      {{- include "hearth.pod" . | nindent 6 }}
      serviceAccountName: {{ include "hearth.account" . }}
      affinity: {{ pick (.Values.affinity | default dict) "nodeAffinity" | toJson }}
      {{- include "hearth.topologySpread" (list . $name) | nindent 6 }}
      {{- include "hearth.nodeVolumes" (list .) | nindent 6 }}
      containers:
        - name: hearthd
          {{- include "hearth.container" . | nindent 10 }}
          {{- include "hearth.nodeMounts" . | nindent 10 }}
            - {name: data, mountPath: /data}
          ports:
            - {name: http, containerPort: 8080}
            {{- if .Values.app.enabled }}
            - {name: app, containerPort: 8000}
            {{- end }}
            - {name: etcd, containerPort: 2379}
            - {name: peer, containerPort: 7080}
          envFrom: [{secretRef: {name: {{ include "hearth.envSecret" . }}, optional: {{ not .Values.envSecret }}}}]
          {{- include "hearth.nodeEnv" . | trim | nindent 10 }}
            - name: HEARTH_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- include "hearth.memberEnv" $name | nindent 12 }}
            - {name: HEARTH_JOIN, value: {{ include "hearth.join" . }}}
            - {name: HEARTH_CLUSTER_ROLE, value: learner}
            - {name: HEARTH_CLUSTER_REJOIN_IF_REMOVED, value: 'true'}
          {{- include "hearth.probes" . | nindent 10 }}
          resources: {{ .Values.jobs.resources | default .Values.resources | toJson }}
  {{- include "hearth.claimTemplates" . | nindent 2 }}
{{- end }}
