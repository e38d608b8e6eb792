{{- if .Values.compute.replicas }}
{{- $name := print (include "hearth.name" .) "-compute" }}
apiVersion: v1
kind: Service
{{ include "hearth.metadata" (list . "-compute" (dict "app.kubernetes.io/name" $name "hearth/scrape" (include "hearth.name" .))) }}
spec:
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: http, port: 8080, targetPort: http}
    {{- if .Values.app.enabled }}
    - {name: app, port: 8000, targetPort: app}
    {{- end }}
---
apiVersion: apps/v1
kind: Deployment
{{ include "hearth.metadata" (list . "-compute" (dict "app.kubernetes.io/name" $name)) }}
spec:
  replicas: {{ int .Values.compute.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      {{- include "hearth.podMetadata" (list . "-compute" dict) | nindent 6 }}
    spec:
      terminationGracePeriodSeconds: 50
      {{- include "hearth.pod" . | nindent 6 }}
      serviceAccountName: {{ include "hearth.account" . }}
      affinity: {{ pick (.Values.affinity | default dict) "nodeAffinity" | toJson }}
      {{- include "hearth.topologySpread" (list . $name) | nindent 6 }}
      {{- include "hearth.nodeVolumes" (list .) | nindent 6 }}
      containers:
        - name: hearthd
          {{- include "hearth.container" . | nindent 10 }}
          {{- include "hearth.nodeMounts" . | nindent 10 }}
          {{- with .Values.compute.envSecret }}
          envFrom: [{secretRef: {name: {{ . }}}}]
          {{- end }}
          ports:
            - {name: http, containerPort: 8080}
            {{- if .Values.app.enabled }}
            - {name: app, containerPort: 8000}
            {{- end }}
          {{- include "hearth.nodeEnv" . | trim | nindent 10 }}
            - name: HEARTH_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: HEARTH_COMPUTE_ONLY, value: 'true'}
            # The node follows the cluster's users and API tokens. The list is fixed, so that scaling
            # restarts no pod.
            - {name: HEARTH_JOIN, value: {{ include "hearth.join" . }}}
            - {name: HEARTH_SECURITY_PEER_SECRET, value: /etc/hearth-credentials/peer.secret}
          {{- include "hearth.probes" . | nindent 10 }}
          resources: {{ toJson .Values.compute.resources }}
{{- end }}
