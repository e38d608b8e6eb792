# Generated from the Helm chart by cluster/kubernetes/generate. It needs the secret hearth-credentials.
# See docs/how-to/deploy-on-kubernetes.md.
---
# Only members and compute-only nodes can reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: hearth
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: hearth}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: http}, {port: etcd}]
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: hearth}
        - podSelector:
            matchLabels: {app.kubernetes.io/name: hearth-compute}
      ports: [{port: peer}]
---
# Drains evict one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: hearth
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: hearth}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: hearth-lock
data:
  # The bundled local program returns immediately if this file exists.
  very-important.lock: ''
---
# Outside the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: hearth-members
data:
  list: hearth-0=hearth-0.hearth-nodes:7080,hearth-1=hearth-1.hearth-nodes:7080,hearth-2=hearth-2.hearth-nodes:7080
---
apiVersion: v1
kind: Service
metadata:
  name: hearth
  labels: {app.kubernetes.io/name: hearth}
spec:
  selector: {app.kubernetes.io/name: hearth}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: etcd, port: 2379, targetPort: etcd}
---
# Gives each node a stable DNS name for peer discovery, even before the node is ready.
apiVersion: v1
kind: Service
metadata:
  name: hearth-nodes
  labels: {app.kubernetes.io/name: hearth, hearth/scrape: hearth}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: hearth}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: etcd, port: 2379, targetPort: etcd}
    - {name: peer, port: 7080, targetPort: peer}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: hearth
  labels: {app.kubernetes.io/name: hearth}
spec:
  serviceName: hearth-nodes
  replicas: 3
  # The nodes wait for each other on the first start. A rolling update then stops a pod even while
  # another is down, so the node itself waits for the quorum (HEARTH_SHUTDOWN_QUORUM_TIMEOUT).
  podManagementPolicy: Parallel
  # Without a partition, a deleted pod could return with the previous template.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  selector:
    matchLabels: {app.kubernetes.io/name: hearth}
  template:
    metadata:
      labels: {app.kubernetes.io/name: hearth}
    spec:
      # Must exceed the maximum shutdown time.
      terminationGracePeriodSeconds: 3650
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app.kubernetes.io/name: hearth}}}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      volumes:
        - name: credentials
          # 288 is mode 0440. The first hook runs before the secret and the ConfigMap exist.
          secret: {secretName: hearth-credentials, defaultMode: 288, optional: true}
        - name: tmp
          emptyDir: {sizeLimit: 16Mi}
        - name: lock
          configMap: {name: hearth-lock, optional: true}
      containers:
        - name: hearthd
          image: hearth:local
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: lock, mountPath: /tmp/very_important_value.lock, subPath: very-important.lock, readOnly: true}
            - {name: credentials, mountPath: /etc/hearth-credentials, readOnly: true}
            - {name: data, mountPath: /data}
          ports:
            - {name: http, containerPort: 8080}
            - {name: etcd, containerPort: 2379}
            - {name: peer, containerPort: 7080}
          envFrom:
            - secretRef: {name: hearth-backup, optional: true}
          env:
            - {name: HEARTH_ENDPOINTS, value: "https://localhost:8080"}
            - {name: HEARTH_CA, value: /etc/hearth-credentials/ca.crt}
            - {name: HEARTH_TOKEN_FILE, value: /etc/hearth-credentials/admin.token}
            - {name: HEARTH_HTTP_LISTEN, value: '0.0.0.0:8080'}
            - {name: HEARTH_SECURITY_TLS_CERT, value: /etc/hearth-credentials/server.crt}
            - {name: HEARTH_SECURITY_TLS_KEY, value: /etc/hearth-credentials/server.key}
            - {name: HEARTH_SECURITY_CLIENT_CA, value: /etc/hearth-credentials/ca.crt}
            - {name: HEARTH_SECURITY_TOKENS, value: /etc/hearth-credentials/tokens.toml}
            - {name: HEARTH_BOOTSTRAP, value: "manual"}
            - {name: HEARTH_LOG_FORMAT, value: "json"}
            - {name: HEARTH_SHUTDOWN_DELAY, value: "5s"}
            - {name: HEARTH_STORAGE_DATA_BYTES_MAX, value: "1GiB"}
            - name: HEARTH_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: HEARTH_INITIAL_CLUSTER
              valueFrom: {configMapKeyRef: {name: hearth-members, key: list}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: HEARTH_PEER_ADVERTISE, value: '$(HEARTH_NAME).hearth-nodes:7080'}
            - {name: HEARTH_HTTP_ADVERTISE, value: '$(HEARTH_NAME).hearth-nodes.$(POD_NAMESPACE).svc:8080'}
            - {name: HEARTH_ETCD_ADVERTISE, value: '$(HEARTH_NAME).hearth-nodes.$(POD_NAMESPACE).svc:2379'}
            - {name: HEARTH_ETCD_LISTEN, value: '0.0.0.0:2379'}
            - {name: HEARTH_PEER_LISTEN, value: '0.0.0.0:7080'}
            - {name: HEARTH_SECURITY_PEER_SECRET, value: /etc/hearth-credentials/peer.secret}
            # Scaling down keeps the volumes, which a later pod of the same name gets.
            - {name: HEARTH_CLUSTER_REJOIN_IF_REMOVED, value: 'true'}
            - {name: HEARTH_SHUTDOWN_QUORUM_TIMEOUT, value: 3600s}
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
          resources: {"limits":{"memory":"4Gi"},"requests":{"cpu":"250m","memory":"1Gi"}}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
