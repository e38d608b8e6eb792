# Generated from the Helm chart by cluster/kubernetes/generate. It needs the secret hearth-credentials.
# See docs/operations/kubernetes.md.
---
# Only members and compute-only nodes can reach the peer port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: hearth
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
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
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: hearth}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: hearth-lock
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
data:
  # The bundled local program returns immediately if this file exists.
  very-important.lock: ''
---
# Outside the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: hearth-members
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
data:
  list: hearth-0=hearth-0.hearth-nodes:7080,hearth-1=hearth-1.hearth-nodes:7080,hearth-2=hearth-2.hearth-nodes:7080
---
apiVersion: v1
kind: Service
metadata:
  name: hearth
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
spec:
  selector: {app.kubernetes.io/name: hearth}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: etcd, port: 2379, targetPort: etcd}
---
# Includes unready members. Without a quorum, they still serve compute, local reads and the cause.
apiVersion: v1
kind: Service
metadata:
  name: hearth-any
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
spec:
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: hearth}
  ports: [{name: http, port: 8080, targetPort: http}]
---
# Selects a pod beyond `replicas`, for the members' preStop command.
apiVersion: v1
kind: Service
metadata:
  name: hearth-leaving-0
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: hearth-3}
  ports: [{name: peer, port: 7080, targetPort: peer}]
---
# Selects a pod beyond `replicas`, for the members' preStop command.
apiVersion: v1
kind: Service
metadata:
  name: hearth-leaving-1
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: hearth-4}
  ports: [{name: peer, port: 7080, targetPort: peer}]
---
# Selects a pod beyond `replicas`, for the members' preStop command.
apiVersion: v1
kind: Service
metadata:
  name: hearth-leaving-2
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: hearth-5}
  ports: [{name: peer, port: 7080, targetPort: peer}]
---
# Selects a pod beyond `replicas`, for the members' preStop command.
apiVersion: v1
kind: Service
metadata:
  name: hearth-leaving-3
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: hearth-6}
  ports: [{name: peer, port: 7080, targetPort: peer}]
---
# Selects a pod beyond `replicas`, for the members' preStop command.
apiVersion: v1
kind: Service
metadata:
  name: hearth-staying
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
spec:
  clusterIP: None
  selector: {statefulset.kubernetes.io/pod-name: hearth-3}
  ports: [{name: peer, port: 7080, targetPort: peer}]
---
# Gives each node a stable DNS name for peer discovery, even before the node is ready.
apiVersion: v1
kind: Service
metadata:
  name: hearth-nodes
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
    hearth/scrape: "hearth"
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
  labels:
    app.kubernetes.io/instance: "hearth"
    app.kubernetes.io/name: "hearth"
    app.kubernetes.io/part-of: "hearth"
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
      labels:
        app.kubernetes.io/instance: "hearth"
        app.kubernetes.io/name: "hearth"
        app.kubernetes.io/part-of: "hearth"
    spec:
      # Must exceed the maximum shutdown time.
      terminationGracePeriodSeconds: 3690
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/name: hearth
            topologyKey: kubernetes.io/hostname
      topologySpreadConstraints:
        - {"labelSelector":{"matchLabels":{"app.kubernetes.io/name":"hearth"}},"maxSkew":1,"topologyKey":"topology.kubernetes.io/zone","whenUnsatisfiable":"ScheduleAnyway"}
      serviceAccountName: default
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {"fsGroup":10001,"fsGroupChangePolicy":"OnRootMismatch","runAsGroup":10001,"runAsNonRoot":true,"runAsUser":10001,"seccompProfile":{"type":"RuntimeDefault"}}
      volumes:
        - name: credentials
          secret:
            secretName: hearth-credentials
            # 288 is mode 0440. The first hook runs before the secret exists.
            defaultMode: 288
            optional: true
            items:
              - {key: ca.crt, path: ca.crt}
              - {key: admin.token, path: admin.token}
              - {key: server.crt, path: server.crt}
              - {key: server.key, path: server.key}
              - {key: peer.secret, path: peer.secret}
              - {key: tokens.toml, path: tokens.toml}
        - name: tmp
          emptyDir: {sizeLimit: 16Mi}
        - name: lock
          configMap: {name: hearth-lock, optional: true}
      containers:
        - name: hearthd
          image: hearth:local
          imagePullPolicy: IfNotPresent
          securityContext: {"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]},"readOnlyRootFilesystem":true}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: lock, mountPath: /tmp/very_important_value.lock, subPath: very-important.lock, readOnly: true}
            - {name: credentials, mountPath: /etc/hearth-credentials, readOnly: true}
            - {name: data, mountPath: /data}
          ports:
            - {name: http, containerPort: 8080}
            - {name: etcd, containerPort: 2379}
            - {name: peer, containerPort: 7080}
          envFrom: [{secretRef: {name: hearth-backup, optional: true}}]
          env:
            - {name: HEARTH_ENDPOINTS, value: "https://localhost:8080"}
            - {name: HEARTH_CA, value: /etc/hearth-credentials/ca.crt}
            - {name: HEARTH_HTTP_LISTEN, value: '0.0.0.0:8080'}
            - {name: HEARTH_SECURITY_TLS_CERT, value: /etc/hearth-credentials/server.crt}
            - {name: HEARTH_SECURITY_TLS_KEY, value: /etc/hearth-credentials/server.key}
            - {name: HEARTH_SECURITY_CLIENT_CA, value: /etc/hearth-credentials/ca.crt}
            - {name: HEARTH_SECURITY_TOKENS, value: /etc/hearth-credentials/tokens.toml}
            - {name: HEARTH_LOG_FORMAT, value: "json"}
            - {name: HEARTH_SHUTDOWN_DELAY, value: "5s"}
            - {name: HEARTH_STORAGE_DATA_BYTES_MAX, value: "1GiB"}
            - {name: HEARTH_TOKEN_FILE, value: /etc/hearth-credentials/admin.token}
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
            # Otherwise the loss of all volumes would give an empty cluster, whose backups would be the newest.
            - {name: HEARTH_BOOTSTRAP, value: manual}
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
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    # shellcheck shell=sh
                    # Runs before a member stops, and removes it from the cluster if the StatefulSet is scaling down.
                    # A terminating pod gets no update of a ConfigMap, so Services tell. NAME-leaving-0 to -3 resolve to the
                    # first four surplus pods, of which at most three are down while there is a quorum. NAME-staying resolves to
                    # the first only while it is ready, which shows that Kubernetes has refused the change.
                    name=${HEARTH_NAME%-*} own=${HEARTH_NAME##*-}
                    export HEARTH_NO_DISCOVERY=true HEARTH_OUTPUT=table
                    address() { entry=$(getent hosts "$1") && echo "${entry%% *}"; }
                    # Takes the positions among the surplus pods to look up. Sets `replicas`.
                    is_surplus() {
                      for offset; do
                        selected=$(address "$name-leaving-$offset") || continue
                        for replicas in 1 3 5; do
                          [ $replicas -le "$own" ] && [ "$(address "$name-$((replicas + offset)).$name-nodes")" = "$selected" ] && return
                        done
                      done
                      return 1
                    }
                    # The pod stops anyway, so both risks are accepted. A change that loses the quorum is still refused.
                    remove() { hearth cluster remove "$@" --force even-voters || hearth cluster remove "$@" --force quorum; }
                    [ "$own" -gt 0 ] || exit 0
                    # The Service has changed only just before the StatefulSet.
                    sleep 5
                    # CoreDNS may cache an earlier answer for 30 s. Scaling to 1 or 3 can stop a majority, so the first
                    # surplus pod of those sizes outwaits the cache, and then removes the members that have missed the change.
                    case $own in 1 | 3) seconds=30 ;; *) seconds=0 ;; esac
                    until [ $seconds = 0 ] || is_surplus 0; do
                      sleep 1
                      seconds=$((seconds - 1))
                    done
                    attempts=30
                    while [ $attempts -gt 0 ] && is_surplus 0 1 2 3; do
                      status=$(hearth --timeout 5s status)
                      # The highest member leaves first, so that the pod behind the Service stays until the end.
                      for last in 6 5 4 3 2 1 0; do
                        case $status in *"$name-$last  "*) break ;; esac
                      done
                      down=
                      for i in 1 2 3 4 5 6; do
                        case $status in *"$name-$i is unreachable"*) [ $i -lt "$replicas" ] || down=$i ;; esac
                      done
                      case $status in
                        *'NO LONGER A MEMBER'*) break ;;
                        # The others may need this vote when they return. The grace period ends the wait.
                        *'QUORUM LOST'*) ;;
                        '') attempts=$((attempts - 1)) ;;
                        *)
                          [ "$last" -ge "$own" ] || break
                          if address "$name-staying"; then
                            # This is only a restart, unless DNS is behind.
                            attempts=$((attempts - 1))
                          elif [ "$down" ]; then
                            # It cannot leave by itself, and the quorum would depend on it once others have left.
                            remove "$name-$down" --yes
                          elif [ "$last" = "$own" ]; then
                            remove "$name-$last" --yes && break
                          elif remove "$name-$last" --dry-run; then
                            # A member that could leave but stays is not stopping: Kubernetes has refused the change.
                            attempts=$((attempts - 1))
                          fi ;;
                      esac
                      sleep 1
                    done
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
