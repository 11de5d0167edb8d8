# What the chart does with its own values, and with those of Bitnami's 8 to 12:
#
#   used        See values.yaml.
#   template    Used, after expanding any templates in it.
#   checked     Refused if it contradicts another value or the running cluster.
#   ignored     Has no bearing on data, security or reachability in this chart.
#   other text  Refused with this advice, unless it is empty or false.
#
# Any other value is refused, except in a dependency, where it may belong to the parent chart.
global: used
replicaCount: used
image:
  registry: used
  repository: used
  tag: used
  digest: used
  pullPolicy: used
  pullSecrets: used
  debug: ignored
persistence:
  enabled: used
  size: used
  storageClass: used
  accessModes: used
  selector: template
  labels: template
  annotations: template
persistentVolumeClaimRetentionPolicy:
  enabled: used
  whenScaled: used
  whenDeleted: used
volumePermissions:
  enabled: used
  resources: template
  image: ignored
  resourcesPreset: ignored
autoCompactionMode: used
autoCompactionRetention: used
archive:
  url: used
  envSecret: used
  keysSecret: used
restore:
  archive: used
  time: used
  snapshot: used
  accept: used
auth:
  rbac:
    create: used
    rootPassword: used
    existingSecret: used
    existingSecretPasswordKey: used
    allowNoneAuthentication: used
    enabled: checked
  token:
    enabled: used
    type: used
    signMethod: used
    ttl: used
    privateKey:
      existingSecret: used
      filename: used
  client:
    secureTransport: used
    enableAuthentication: used
    existingSecret: template
    issuerRef: used
    useAutoTLS: used
    certFilename: used
    certKeyFilename: used
    caFilename: used
  peer:
    secureTransport: used
    existingSecret: template
    issuerRef: used
    useAutoTLS: used
    certFilename: used
    certKeyFilename: used
    caFilename: used
    enableAuthentication: checked
podSecurityContext: used
containerSecurityContext: used
serviceAccount:
  create: used
  name: used
  labels: template
  annotations: template
  automountServiceAccountToken: used
automountServiceAccountToken: used
service:
  enabled: used
  type: used
  ports:
    client: used
    peer: used
    metrics: used
  nodePorts:
    client: used
    peer: used
    metrics: used
    clientPort: checked
    peerPort: checked
  clientPortNameOverride: used
  peerPortNameOverride: used
  metricsPortNameOverride: used
  extraPorts: template
  annotations: template
  clusterIP: used
  externalIPs: used
  externalTrafficPolicy: used
  loadBalancerIP: used
  loadBalancerClass: used
  loadBalancerSourceRanges: used
  sessionAffinity: used
  sessionAffinityConfig: template
  headless:
    annotations: template
  port: checked
  peerPort: ignored
containerPorts:
  client: used
  peer: used
  metrics: used
clusterDomain: used
networkPolicy:
  enabled: used
  clients: use networkPolicy.allowExternal=false and networkPolicy.extraIngress
  allowExternal: used
  ingressNSMatchLabels: used
  ingressNSPodMatchLabels: used
  extraIngress: template
  allowExternalEgress: used
  extraEgress: template
metrics:
  enabled: used
  podAnnotations: template
  useSeparateEndpoint: used
  podMonitor:
    enabled: used
    namespace: used
    additionalLabels: template
    interval: used
    scrapeTimeout: used
    relabelings: template
    scheme: ignored
    tlsConfig: ignored
  prometheusRule:
    enabled: used
    namespace: used
    additionalLabels: template
    rules: template
resources: template
resourcesPreset: used
logLevel: used
extraFlags: used
extraEnvVars: template
extraEnvVarsCM: template
extraEnvVarsSecret: template
extraVolumes: template
extraVolumeMounts: template
initContainers: template
sidecars: template
lifecycleHooks: template
livenessProbe: used
readinessProbe: used
updateStrategy: template
forceUpgradeRevision: used
pdb:
  create: used
  minAvailable: used
  maxUnavailable: used
terminationGracePeriodSeconds: used
podAntiAffinityPreset: used
podAffinityPreset: used
nodeAffinityPreset:
  type: used
  key: used
  values: used
affinity: template
topologySpreadConstraints: template
nodeSelector: template
tolerations: template
priorityClassName: used
schedulerName: used
runtimeClassName: used
hostAliases: template
shareProcessNamespace: used
nameOverride: used
fullnameOverride: used
namespaceOverride: used
commonLabels: template
commonAnnotations: template
podLabels: template
podAnnotations: template
extraDeploy: used
podManagementPolicy: checked
configuration: pass the settings in extraFlags or extraEnvVars
existingConfigmap: pass the settings in extraFlags or extraEnvVars
command: the pods must run the supervisor. Use extraFlags or initContainers
args: use extraFlags
customLivenessProbe: set the timing in livenessProbe
customReadinessProbe: set the timing in readinessProbe
customStartupProbe: a pod must be able to wait indefinitely for its cluster
extraVolumeClaimTemplates: a member keeps its log and database on one volume. Use extraVolumes for other files
diagnosticMode:
  enabled: use kubectl debug
  command: ignored
  args: ignored
startFromSnapshot:
  enabled: use restore.snapshot, and mount its claim with extraVolumes
  existingClaim: ignored
  snapshotFilename: ignored
disasterRecovery:
  enabled: use archive.url
  cronjob: ignored
  pvc: ignored
defrag:
  enabled: schedule etcdctl defrag yourself, for example in extraDeploy
  cronjob: ignored
enabled: ignored
common: ignored
kubeVersion: ignored
usePasswordFiles: ignored
initialClusterState: checked
initialClusterToken: ignored
removeMemberOnContainerTermination: ignored
preUpgradeJob: ignored
maxProcs: ignored
startupProbe: ignored
