# Three nodes with TLS and tokens, on Kubernetes 1.27 and later. It needs the secret
# hearth-credentials. See docs/how-to/deploy-on-kubernetes.md for installation and recovery.
#
# The three replicas are the bootstrap nodes in HEARTH_INITIAL_CLUSTER. To scale up an existing
# cluster, add the new pods' names to the certificate, set HEARTH_JOIN to
# hearth-0.hearth-nodes:7080,hearth-1.hearth-nodes:7080 and increase `replicas`. Before you scale
# down, remove the last member with `hearth cluster remove`, because a deleted pod still counts as a
# voter. Also delete its PersistentVolumeClaim, such as data-hearth-3.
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
  labels: {app.kubernetes.io/name: hearth}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: hearth}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: etcd, port: 2379, targetPort: etcd}
    - {name: peer, port: 7080, targetPort: peer}
---
# Drains and upgrades evict one node at a time, because a quorum needs two of three.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: hearth
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: hearth}
---
# Only Hearth pods can reach the peer port.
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
      ports: [{port: peer}]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: hearth-lock
data:
  # The bundled local program returns immediately if this file exists.
  very-important.lock: ''
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: hearth
  labels: {app.kubernetes.io/name: hearth}
spec:
  serviceName: hearth-nodes
  replicas: 3
  # The nodes wait for each other on the first start.
  podManagementPolicy: Parallel
  # With that policy, a rolling update stops a pod while another is down (seen with Kubernetes 1.34).
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: hearth}
  template:
    metadata:
      labels: {app.kubernetes.io/name: hearth}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Must exceed the maximum shutdown time: HEARTH_SHUTDOWN_DELAY + 2 * HEARTH_SHUTDOWN_TIMEOUT + 5 s.
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # One pod per host, so that a host failure affects only one member.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: hearth}
      containers:
        - name: hearthd
          image: hearth:local
          ports:
            - {name: http, containerPort: 8080}
            - {name: etcd, containerPort: 2379}
            - {name: peer, containerPort: 7080}
          envFrom:
            - secretRef: {name: hearth-backup, optional: true}
            - configMapRef: {name: hearth-recovery, optional: true}
          env:
            - name: HEARTH_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: HEARTH_INITIAL_CLUSTER
              value: hearth-0=hearth-0.hearth-nodes:7080,hearth-1=hearth-1.hearth-nodes:7080,hearth-2=hearth-2.hearth-nodes:7080
            - {name: HEARTH_PEER_ADVERTISE, value: '$(HEARTH_NAME).hearth-nodes:7080'}
            - {name: HEARTH_HTTP_ADVERTISE, value: '$(HEARTH_NAME).hearth-nodes:8080'}
            - {name: HEARTH_ETCD_ADVERTISE, value: '$(HEARTH_NAME).hearth-nodes:2379'}
            - {name: HEARTH_HTTP_LISTEN, value: '0.0.0.0:8080'}
            - {name: HEARTH_ETCD_LISTEN, value: '0.0.0.0:2379'}
            - {name: HEARTH_PEER_LISTEN, value: '0.0.0.0:7080'}
            - {name: HEARTH_BOOTSTRAP, value: manual}
            - {name: HEARTH_SECURITY_TLS_CERT, value: /etc/hearth-credentials/server.crt}
            - {name: HEARTH_SECURITY_TLS_KEY, value: /etc/hearth-credentials/server.key}
            - {name: HEARTH_SECURITY_CLIENT_CA, value: /etc/hearth-credentials/ca.crt}
            - {name: HEARTH_SECURITY_TOKENS, value: /etc/hearth-credentials/tokens.toml}
            - {name: HEARTH_SECURITY_PEER_SECRET, value: /etc/hearth-credentials/peer.secret}
            # Gives the Service time to stop routing requests to this pod.
            - {name: HEARTH_SHUTDOWN_DELAY, value: 5s}
            - {name: HEARTH_LOG_FORMAT, value: json}
            - {name: HEARTH_STORAGE_DATA_BYTES_MAX, value: 1GiB}
            - name: HEARTH_COMPUTE_LOCAL_PROGRAM_ENV
              value: VERY_IMPORTANT_LOCK=/etc/hearth/very-important.lock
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            # The memory quota is about a third of this limit, and at most the data quota.
            limits: {memory: 4Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: lock, mountPath: /etc/hearth, readOnly: true}
            - {name: credentials, mountPath: /etc/hearth-credentials, readOnly: true}
      volumes:
        - name: credentials
          # 288 is mode 0440.
          secret: {secretName: hearth-credentials, defaultMode: 288}
        - name: tmp
          emptyDir: {sizeLimit: 16Mi}
        - name: lock
          configMap: {name: hearth-lock}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
