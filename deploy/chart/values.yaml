# Number of members: 1, 3, 5 or 7. 0 stops the cluster and keeps its data.
replicas: 3

image:
  # Built by `cargo xtask image`. Push it to a registry that the nodes can reach.
  repository: localhost/mainstay/etcd
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# One volume per member. Kubernetes does not allow changing these values after installation.
storage:
  size: 8Gi
  # Default: the cluster's default class. "-" selects volumes without a class.
  class: ""

# The member derives its memory budget from the limit, which should be at least 256Mi. Without a
# memory request, Kubernetes uses the limit as the request.
resources:
  requests: {cpu: 100m}
  limits: {memory: 1Gi}

# History to retain: a duration, or a number of revisions in revision mode. "0" disables auto compaction.
compaction:
  mode: periodic
  retention: 1h

# Authentication with the root user. Setting rootPassword or existingSecret also enables it.
auth:
  enabled: false
  # Default: a random password. Only the initial value is used; the README explains how to change it.
  rootPassword: ""
  # A Secret with the key etcd-root-password.
  existingSecret: ""

# Certificates come from existingSecret (with tls.crt, tls.key and ca.crt), or from cert-manager's
# issuerRef ({name: ..., kind: ...}). If neither is set, Helm generates a CA and a ten-year certificate.
tls:
  # Between members. It cannot be turned on or off after the installation.
  peer:
    enabled: true
    existingSecret: ""
    issuerRef: {}
  client:
    enabled: false
    existingSecret: ""
    issuerRef: {}
    # Whether clients need a certificate from the same CA.
    requireCertificate: false

# Continuous backup.
archive:
  # s3://BUCKET/PATH, gs://, az://, or file:///DIR in a volume that all pods share.
  url: ""
  # A Secret with the variables of the store, such as AWS_ACCESS_KEY_ID and AWS_REGION.
  envSecret: ""
  # A Secret whose key keys.yaml contains the keys that encrypt the archive.
  keysSecret: ""

# Initial data of a new cluster. These have no effect while any volume has data. Clear them
# afterwards: if all volumes are ever lost, they would apply again.
restore:
  # URL of an archive, which may be archive.url.
  archive: ""
  # Point in time to restore, such as 2026-12-22T10:14:59Z. Default: the latest.
  time: ""
  # Path of a snapshot file in the first pod, which waits until the file exists.
  snapshot: ""

networkPolicy:
  enabled: false
  # Who may reach the client port, as entries of an ingress rule's `from`.
  clients:
  - podSelector: {}

# A PodMonitor, alert rules, and a ConfigMap with the dashboard. Needs the Prometheus operator.
monitoring:
  enabled: false
  # Labels by which Prometheus selects its resources, such as {release: prometheus}.
  labels: {}

# Additional etcd flags, such as --quota-backend-bytes=4294967296.
extraFlags: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Default: the release's name, with "-etcd" unless it contains "etcd".
fullnameOverride: ""
clusterDomain: cluster.local
# Seconds to wait between pods during an upgrade, so that cached addresses of the old pod expire.
minReadySeconds: 30
serviceAccountAnnotations: {}
podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
# Default: members prefer different nodes.
affinity: {}
# Set the IDs to null where the platform assigns them, as OpenShift does.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1001
  runAsGroup: 1001
  fsGroup: 1001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
