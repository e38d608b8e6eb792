# See docs/how-to/deploy-on-kubernetes.md. The release's name is the name of every object.

# hearthd, or an application that is built on the crate `hearth` and installed in that image.
image: hearth:local
imagePullPolicy: IfNotPresent
# Names of secrets.
imagePullSecrets: []

# An application's own listener, behind the Service RELEASE-app. Leave it disabled for hearthd, and for
# an application with a single address.
app:
  enabled: false
  # false serves plain HTTP, for an ingress controller that terminates TLS.
  tls: true
  # A secret with tls.crt and tls.key. By default, the listener has the node's certificate.
  tlsSecret: ''
  # The Service's port, annotations and further fields, such as `type` and `sessionAffinity`.
  port: 8000
  annotations: {}
  service: {}

# Number of members: 1, 3, 5 or 7.
replicas: 3
resources:
  requests: {cpu: 250m, memory: 1Gi}
  # The memory quota is about a third of this limit, and at most the data quota.
  limits: {memory: 4Gi}
# Kubernetes cannot change these after the installation.
storage:
  size: 20Gi
  className: ''

# Variables for every node; see docs/reference/configuration.md. null removes one. Names, addresses,
# credentials and backups follow from the other values, and cannot be set here.
env:
  HEARTH_LOG_FORMAT: json
  HEARTH_STORAGE_DATA_BYTES_MAX: 1GiB
  # Gives the Service time to stop routing requests to a pod. At most 10s.
  HEARTH_SHUTDOWN_DELAY: 5s
# A secret with further variables, such as the credentials for S3. By default, it is RELEASE-backup
# if that exists.
envSecret: ''

credentials:
  # A secret with ca.crt, server.crt, server.key, peer.secret, tokens.toml and admin.token. Without
  # one, the chart generates them.
  existingSecret: ''
  # Further DNS names for the generated certificate, such as that of a load balancer.
  extraNames: []
  clusterDomain: cluster.local

backups:
  # An s3:// URL, or a directory below /backups. Empty disables scheduled backups.
  directory: ''
  interval: 1h
  keep: 24
  # A PersistentVolumeClaim that every member mounts at /backups.
  existingClaim: ''
restore:
  # A backup, or a directory whose newest backup is used. It applies only if all volumes are empty.
  from: ''

# Nodes without data, behind the Service RELEASE-compute.
compute:
  replicas: 0
  resources:
    requests: {cpu: 250m, memory: 128Mi}
    limits: {memory: 1Gi}

# These need the Prometheus Operator.
monitoring:
  serviceMonitor: false
  # The rules cover every Hearth cluster that a Prometheus scrapes, so enable them only once.
  rules: false
  # The labels by which your Prometheus selects both.
  labels: {}

# Whether the members are `required` or `preferred` to run on different machines.
spread: preferred
nodeSelector: {}
tolerations: []
# Time for which a stopping member keeps running while the quorum depends on it.
quorumTimeoutSeconds: 3600
