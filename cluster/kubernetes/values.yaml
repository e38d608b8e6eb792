# See docs/operations/kubernetes.md.

# NAME, with which the name of every object starts, is the release's name. In a subchart it is
# RELEASE-hearth, or RELEASE-ALIAS. Never change it after the installation: the volumes are named after it.
fullnameOverride: ''
# Makes it RELEASE-nameOverride.
nameOverride: ''

# hearthd, or an application that is built on the crate `hearth` and installed in that image.
image: hearth:local
imagePullPolicy: IfNotPresent
# Names of secrets, in addition to global.imagePullSecrets.
imagePullSecrets: []

# An application's own listener, behind the Service NAME-app. Leave it disabled for hearthd, and for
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

# Number of voters: 1, 3, 5 or 7.
replicas: 3
resources:
  requests: {cpu: 250m, memory: 1Gi}
  # The memory quota is about half of this limit, and at most the data quota.
  limits: {memory: 4Gi}
# Kubernetes cannot change these after the installation.
storage:
  size: 20Gi
  className: ''
  labels: {}
  annotations: {}

# Variables for every node; see docs/reference/configuration.md. null removes one. Names, addresses,
# credentials and backups follow from the other values, and cannot be set here.
env:
  HEARTH_LOG_FORMAT: json
  HEARTH_STORAGE_DATA_BYTES_MAX: 1GiB
  # Gives the Service time to stop routing requests to a pod. At most 10s.
  HEARTH_SHUTDOWN_DELAY: 5s
# A secret with further variables for the members, such as the credentials for S3. By default, it is
# NAME-backup if that exists.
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
  # A PersistentVolumeClaim that every voter mounts at /backups.
  existingClaim: ''
restore:
  # A backup, or a directory whose newest backup is used. It applies only if all volumes are empty.
  from: ''
  # Whether a restored application's queues and schedules wait for `hearth queue resume --all`.
  pauseQueues: true

# Learners that run an application's queue workers and singletons, in the StatefulSet NAME-jobs. While
# there are any, the voters run none. They have the voters' `storage` and `envSecret`.
jobs:
  replicas: 0
  # By default, the voters' `resources`. A learner holds all data, so it needs at least their memory.
  resources: {}

# Nodes without data, behind the Service NAME-compute.
compute:
  replicas: 0
  resources:
    requests: {cpu: 250m, memory: 128Mi}
    limits: {memory: 1Gi}
  # A secret with further variables.
  envSecret: ''

# The short-lived pods of Helm's hooks and of `helm test`. NAME-bootstrap has a member's resources.
hooks:
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {cpu: 500m, memory: 512Mi}

# These need the Prometheus Operator.
monitoring:
  serviceMonitor: false
  # The rules cover every Hearth cluster that a Prometheus scrapes, so enable them only once.
  rules: false
  # The labels by which your Prometheus selects both.
  labels: {}

# Whether the voters are `required` or `preferred` to run on different machines.
spread: preferred
# Voters, learners and compute-only nodes are spread separately, unless a constraint has a labelSelector.
topologySpreadConstraints:
  - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
# Added to `spread`. Pods other than voters get only nodeAffinity.
affinity: {}
# Time for which a stopping member keeps running while the quorum depends on it.
quorumTimeoutSeconds: 3600

# For every pod.
nodeSelector: {}
tolerations: []
priorityClassName: ''
podLabels: {}
podAnnotations: {}
# Where the platform assigns the IDs, as OpenShift does, set all three to null.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
serviceAccount:
  # By default, the chart creates the account only if it has annotations.
  # create: true
  # By default, NAME if the chart creates it, and otherwise the namespace's default account.
  name: ''
  annotations: {}
  # Hearth itself does not use the Kubernetes API.
  automount: false

# For every node.
extraVolumes: []
extraVolumeMounts: []

# For every object, except the claims that the StatefulSet creates; see `storage`.
commonLabels: {}
commonAnnotations: {}
# The Service NAME.
service:
  annotations: {}
networkPolicy:
  enabled: true
podDisruptionBudget:
  enabled: true
