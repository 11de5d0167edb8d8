{{/* Checks that apply to the upgrade from Bitnami's chart (docs/migration/from-bitnami.md). checks.yaml calls them. */}}

{{- define "mainstay.checkMigratedSettings" }}
  {{- $env := .Live.env }}
  {{- if eq (include "mainstay.image" .) (toString .Live.container.image) }}
    {{- fail (printf "%s is the former chart's image: set image.registry, image.repository and image.tag" .Live.container.image) }}
  {{- end }}

  {{- $hasOtherLayout := or $env.ETCD_WAL_DIR (ne (toString $env.ETCD_DATA_DIR | clean) "/bitnami/etcd/data") }}
  {{- range .Live.container.volumeMounts }}
    {{- $hasOtherLayout = or $hasOtherLayout (and (hasPrefix "/bitnami/etcd" .mountPath) (ne .name "data")) }}
    {{- if and (hasPrefix "/opt/bitnami/etcd/conf" .mountPath) (ne .name "empty-dir") }}
      {{- fail "the members read a configuration file, so their directories and addresses are unknown. First upgrade the former chart to pass those settings in extraEnvVars, or restore a snapshot into a new release" }}
    {{- end }}
  {{- end }}
  {{- if $hasOtherLayout }}
    {{- fail "the members do not keep all their data in /bitnami/etcd/data on the volume named data: restore a snapshot into a new release" }}
  {{- end }}

  {{- /* An even number of members is rounded up. */}}
  {{- with .Live.size | default ($env.ETCD_INITIAL_CLUSTER | default "" | splitList "," | compact | len) }}
    {{- $size := div . 2 | mul 2 | add 1 }}
    {{- if ne $size (int64 $.Values.replicaCount) }}
      {{- fail (printf "a migration cannot resize the cluster: set replicaCount=%d, and scale afterwards" $size) }}
    {{- end }}
  {{- end }}

  {{- range $variable, $value := dict "ETCD_AUTO_COMPACTION_MODE" "autoCompactionMode" "ETCD_AUTO_COMPACTION_RETENTION" "autoCompactionRetention" }}
    {{- $setting := get $env $variable }}
    {{- if and $setting (ne $setting (get $.Values $value | toString)) (not (hasKey $.Etcd.extraSettings $variable)) }}
      {{- fail (printf "a migration must retain the same history: set %s=%s" $value $setting) }}
    {{- end }}
  {{- end }}
  {{- if and $env.ETCD_QUOTA_BACKEND_BYTES (not .Etcd.extraSettings.ETCD_QUOTA_BACKEND_BYTES) }}
    {{- fail (printf "the members have ETCD_QUOTA_BACKEND_BYTES=%s: keep it in extraEnvVars" $env.ETCD_QUOTA_BACKEND_BYTES) }}
  {{- end }}

  {{- with lookup "v1" "PersistentVolumeClaim" .Etcd.namespace (print .Etcd.name "-snapshotter") }}
    {{- if ne (dig "metadata" "annotations" "helm.sh/resource-policy" "" .) "keep" }}
      {{- fail (printf "Helm would delete the snapshots of disasterRecovery. Keep them: kubectl -n %s annotate pvc %s helm.sh/resource-policy=keep" $.Etcd.namespace .metadata.name) }}
    {{- end }}
  {{- end }}
{{- end }}

{{/* Clients must keep their addresses and credentials, and nobody else may gain access. */}}
{{- define "mainstay.checkMigratedAccess" }}
  {{- $env := .Live.env }}
  {{- $auth := .Values.auth }}
  {{- with $env.ETCD_LISTEN_CLIENT_URLS }}
    {{- if not (and (hasPrefix (print $.Etcd.clientScheme ":") .) (hasSuffix (printf ":%v" $.Values.containerPorts.client) .)) }}
      {{- fail (printf "the members listen on %s: set auth.client.secureTransport=%t, and keep containerPorts.client" . (hasPrefix "https" .)) }}
    {{- end }}
  {{- end }}
  {{- if and (or $env.ETCD_CLIENT_CERT_AUTH (and $env.ETCD_TRUSTED_CA_FILE (not $auth.client.caFilename))) (not $auth.client.enableAuthentication) }}
    {{- fail "the members require client certificates: set auth.client.enableAuthentication=true" }}
  {{- end }}
  {{- if and $env.ETCD_PEER_AUTO_TLS (not $auth.peer.useAutoTLS) }}
    {{- fail "the members have self-signed certificates: set auth.peer.useAutoTLS=true" }}
  {{- end }}

  {{- $liveSecrets := dict }}
  {{- range .Live.volumes }}
    {{- $_ := set $liveSecrets .name (.secret).secretName }}
    {{- if and .projected (eq .name "etcd-secrets") }}
      {{- $_ := set $liveSecrets "ETCD_ROOT_PASSWORD" (first .projected.sources).secret.name }}
    {{- end }}
  {{- end }}
  {{- range .Live.container.env }}
    {{- $_ := set $liveSecrets .name ((.valueFrom).secretKeyRef).name }}
  {{- end }}
  {{- range list
    (dict "old" "ETCD_ROOT_PASSWORD" "new" "password" "advice" "auth.rbac.create=true,auth.rbac")
    (dict "old" "etcd-jwt-token" "new" "token" "advice" "auth.token.enabled=true,auth.token.type=jwt,auth.token.privateKey")
    (dict "old" "etcd-client-certs" "new" "client" "advice" "auth.client")
    (dict "old" "etcd-peer-certs" "new" "peer" "advice" "auth.peer") }}
    {{- $secret := get $liveSecrets .old }}
    {{- if and $secret (ne $secret (dig .new "name" "" $.Etcd.secrets)) }}
      {{- fail (printf "the members use the Secret %s: set %s.existingSecret=%[1]s" $secret .advice) }}
    {{- end }}
  {{- end }}
  {{- if and $env.ETCD_ROOT_PASSWORD (not (and $auth.rbac.create (eq $env.ETCD_ROOT_PASSWORD (include "mainstay.string" $auth.rbac.rootPassword)))) }}
    {{- fail "the members have ETCD_ROOT_PASSWORD: set auth.rbac.create=true, and move the password to auth.rbac.rootPassword" }}
  {{- end }}
  {{- if and $auth.rbac.create (not (or $auth.rbac.rootPassword (lookup "v1" "Secret" .Etcd.namespace .Etcd.secrets.password.name))) }}
    {{- fail (printf "the Secret %s does not exist, and a new root password would lock the clients out: set auth.rbac.create=false, or auth.rbac.rootPassword if authentication is on" .Etcd.secrets.password.name) }}
  {{- end }}

  {{- $service := .Values.service }}
  {{- with $live := and $service.enabled .Live.service.spec }}
    {{- range list "type" "externalIPs" "loadBalancerIP" "loadBalancerSourceRanges" }}
      {{- if and (get $live .) (not (deepEqual (get $live .) (get $service .))) }}
        {{- fail (printf "a migration must keep the Service: set service.%s to %s" . (get $live . | toJson)) }}
      {{- end }}
    {{- end }}
    {{- if ne (int (first $live.ports).port) (int $service.ports.client) }}
      {{- fail (printf "a migration must keep the Service: set service.ports.client=%v" (first $live.ports).port) }}
    {{- end }}
    {{- if and $service.clusterIP (ne $service.clusterIP $live.clusterIP) }}
      {{- fail (printf "a migration must keep the Service: set service.clusterIP=%s" $live.clusterIP) }}
    {{- end }}
  {{- end }}
  {{- if and .Values.networkPolicy.enabled .Values.networkPolicy.allowExternal }}
    {{- with ((lookup "networking.k8s.io/v1" "NetworkPolicy" .Etcd.namespace .Etcd.name).spec).ingress }}
      {{- if (first .).from }}
        {{- fail "the network policy admits only selected clients: set networkPolicy.allowExternal=false, and keep its other values" }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

{{/* These checks come last, so that nobody stops the cluster for a migration that is then refused. */}}
{{- define "mainstay.checkMigrationProcedure" }}
  {{- $kubectl := print "kubectl -n " .Etcd.namespace }}
  {{- $mustStop := and .Values.auth.rbac.create (gt .Live.size 1) (not .Etcd.extraSettings.ETCD_UNSAFE_OLD_MEMBERS_WITH_AUTH) }}
  {{- if and .Live.size (not .Live.isPersistent) (or $mustStop (lt .Live.size 3)) }}
    {{- fail "without persistence, this migration would lose the data: restore a snapshot into a new release" }}
  {{- end }}

  {{- if $mustStop }}
    {{- $reason := "with authentication, Mainstay does not run alongside older etcd members, so they must be stopped" }}
    {{- if contains "prestop.sh" (list .Live.container .Live.pods | toJson) }}
      {{- fail (print $reason ". That would now remove them from the cluster: first upgrade the former chart with removeMemberOnContainerTermination=false, and wait until all pods have been replaced") }}
    {{- end }}
    {{- if eq (dig "spec" "persistentVolumeClaimRetentionPolicy" "whenScaled" "" .Live.statefulSet) "Delete" }}
      {{- fail (print $reason ". That would now delete their volumes: first upgrade the former chart with persistentVolumeClaimRetentionPolicy.whenScaled=Retain") }}
    {{- end }}
    {{- $command := printf "%s scale statefulset %s --replicas=0" $kubectl .Etcd.name }}
    {{- if not .Live.statefulSet }}
      {{- $command = print $kubectl " delete pod" }}
      {{- range .Live.pods }}{{ $command = print $command " " .metadata.name }}{{ end }}
    {{- end }}
    {{- fail (printf "%s. The values fit. Run this, wait until the pods are gone, and upgrade again: %s" $reason $command) }}
  {{- end }}
{{- end }}

{{- define "mainstay.checkPodManagement" }}
  {{- $kubectl := print "kubectl -n " .Etcd.namespace }}
  {{- if ne (dig "spec" "podManagementPolicy" "Parallel" .Live.statefulSet) "Parallel" }}
    {{- fail (printf "podManagementPolicy must become Parallel, which needs a new StatefulSet. Run this, which keeps the pods and volumes, and upgrade again: %s label pod -l app.kubernetes.io/instance=%s,app.kubernetes.io/name=%s app.kubernetes.io/component=etcd; %[1]s delete statefulset %[4]s --cascade=orphan" $kubectl (get .Etcd.selector "app.kubernetes.io/instance") (get .Etcd.selector "app.kubernetes.io/name") .Etcd.name) }}
  {{- end }}
{{- end }}
