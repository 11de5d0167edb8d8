{{/* Applies files/known-values.yaml to one level of the values, and recursively to those below. */}}
{{- define "mainstay.visitValues" }}
{{- range $key, $value := .values }}
  {{- $path := print $.prefix $key }}
  {{- $rule := get $.known $key }}
  {{- if kindIs "map" $rule }}
    {{- include "mainstay.visitValues" (dict "root" $.root "values" $value "known" $rule "prefix" (print $path ".")) }}
  {{- else if not $rule }}
    {{- if $.root.Chart.IsRoot }}
      {{- fail (printf "%s is not a value of this chart: see values.yaml" $path) }}
    {{- end }}
  {{- else if and $value (eq $rule "template") }}
    {{- $parsed := include "mainstay.expand" (list $.root $value) | nindent 2 | print "value:" | fromYaml }}
    {{- with $parsed.Error }}
      {{- fail (printf "%s is not valid YAML: %s" $path .) }}
    {{- end }}
    {{- $_ := set $.values $key $parsed.value }}
  {{- else if and $value (not (has $rule (list "used" "checked" "ignored"))) }}
    {{- fail (printf "%s is not supported: %s" $path $rule) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Rejects invalid values for which values.schema.json cannot give a clear error. */}}
{{- define "mainstay.checkValues" }}
  {{- $values := .Values }}
  {{- if gt (len .Etcd.name) 52 }}
    {{- fail (printf "the name %s has more than 52 characters: set fullnameOverride" .Etcd.name) }}
  {{- end }}
  {{- if not (regexMatch "^[a-z][a-z0-9-]*$" .Etcd.name) }}
    {{- fail (printf "%s cannot be the name of a Service: set fullnameOverride" .Etcd.name) }}
  {{- end }}
  {{- if regexMatch "[:@][^/]*$" (toString $values.image.repository) }}
    {{- fail "image.repository must not contain a tag: set image.tag" }}
  {{- end }}
  {{- $image := include "mainstay.image" . }}
  {{- if regexMatch `(^|/)(bitnami[a-z]*|milvusdb|openebs|coreos)/etcd[:@]|:3\.[4-6]\.[0-9]+(-debian-[0-9]+)?-r[0-9]+$` $image }}
    {{- fail (printf "%s is not a Mainstay image: set image.registry, image.repository and image.tag" $image) }}
  {{- end }}
  {{- if and (eq (toString $values.autoCompactionMode) "revision") (regexMatch "[hms]" $values.autoCompactionRetention) }}
    {{- fail "with autoCompactionMode=revision, autoCompactionRetention is a number of revisions" }}
  {{- end }}
  {{- if and $values.archive.keysSecret (not $values.archive.url) }}
    {{- fail "archive.keysSecret needs archive.url" }}
  {{- end }}
  {{- if and $values.restore.archive $values.restore.snapshot }}
    {{- fail "set only one of restore.archive and restore.snapshot" }}
  {{- end }}
  {{- if and $values.restore.time (not $values.restore.archive) }}
    {{- fail "restore.time needs restore.archive" }}
  {{- end }}
  {{- if ne ($values.podManagementPolicy | default "Parallel") "Parallel" }}
    {{- fail "podManagementPolicy must be Parallel, because no pod becomes ready without a quorum" }}
  {{- end }}
  {{- $retention := $values.persistentVolumeClaimRetentionPolicy }}
  {{- if and $retention.enabled (eq $retention.whenScaled "Delete") }}
    {{- fail "persistentVolumeClaimRetentionPolicy.whenScaled must be Retain, or stopping the cluster would delete its data" }}
  {{- end }}
  {{- if not (or $values.replicaCount $values.persistence.enabled) }}
    {{- fail "without persistence, replicaCount=0 would delete all data. Uninstall the release if that is intended" }}
  {{- end }}
  {{- if ne ((($values.updateStrategy).rollingUpdate).maxUnavailable | default 1 | toString) "1" }}
    {{- fail "updateStrategy.rollingUpdate.maxUnavailable must be 1, or an upgrade could lose the quorum" }}
  {{- end }}
  {{- if and $values.pdb.create $values.pdb.minAvailable $values.pdb.maxUnavailable }}
    {{- fail "set only one of pdb.minAvailable and pdb.maxUnavailable" }}
  {{- end }}
  {{- range $values.extraVolumeMounts }}
    {{- if regexMatch "^/bitnami|^/opt/bitnami/(etcd/conf|scripts)" .mountPath }}
      {{- fail (printf "extraVolumeMounts has %s, which this image does not read. Keep data on the volume from persistence, and settings in extraFlags" .mountPath) }}
    {{- end }}
  {{- end }}
  {{- include "mainstay.checkAuth" $values }}
  {{- include "mainstay.checkNetwork" $values }}
  {{- include "mainstay.checkExtraSettings" . }}
{{- end }}

{{- define "mainstay.checkAuth" }}
  {{- $rbac := .auth.rbac }}
  {{- if and $rbac.enabled (not $rbac.create) }}
    {{- fail "auth.rbac.enabled needs auth.rbac.create=true" }}
  {{- end }}
  {{- if not (or $rbac.create $rbac.allowNoneAuthentication) }}
    {{- fail "auth.rbac.allowNoneAuthentication=false needs auth.rbac.create=true" }}
  {{- end }}
  {{- if not (or .auth.token.privateKey.existingSecret (regexMatch "^[RP]S" .auth.token.signMethod)) }}
    {{- fail "this auth.token.signMethod needs auth.token.privateKey.existingSecret, because the generated key is an RSA key" }}
  {{- end }}
  {{- /* With this value, APISIX connects over TLS. */}}
  {{- if and (.auth.tls).enabled (not .auth.client.secureTransport) }}
    {{- fail "auth.tls.enabled needs auth.client.secureTransport=true" }}
  {{- end }}

  {{- range $side, $tls := pick .auth "client" "peer" }}
    {{- /* Mayastor's values have these two switches outside of auth. */}}
    {{- if and (index $ $side).secureTransport (not $tls.secureTransport) }}
      {{- fail (printf "%s.secureTransport needs auth.%[1]s.secureTransport=true" $side) }}
    {{- end }}
    {{- if and (not $tls.secureTransport) (or $tls.existingSecret $tls.issuerRef $tls.enableAuthentication) }}
      {{- fail (printf "the values of auth.%s need auth.%[1]s.secureTransport=true" $side) }}
    {{- end }}
    {{- if and $tls.issuerRef (not $tls.issuerRef.name) }}
      {{- fail (printf "auth.%s.issuerRef needs a name" $side) }}
    {{- end }}
    {{- if gt (list $tls.existingSecret $tls.issuerRef $tls.useAutoTLS | compact | len) 1 }}
      {{- fail (printf "set only one of existingSecret, issuerRef and useAutoTLS in auth.%s" $side) }}
    {{- end }}
    {{- if and $tls.useAutoTLS $tls.enableAuthentication }}
      {{- fail (printf "auth.%s.enableAuthentication needs a CA: set auth.%[1]s.useAutoTLS=false" $side) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- define "mainstay.checkNetwork" }}
  {{- $service := .service }}
  {{- /* Parent charts connect to service.port. */}}
  {{- if and $service.port (ne (int $service.port) (int $service.ports.client)) }}
    {{- fail (printf "service.port differs from the Service's port: set service.ports.client=%v" $service.port) }}
  {{- end }}
  {{- range $side := list "client" "peer" }}
    {{- $port := get $service.nodePorts (print $side "Port") }}
    {{- if and $port (ne $service.type "ClusterIP") (not (get $service.nodePorts $side)) }}
      {{- fail (printf "service.nodePorts.%sPort is not supported: set service.nodePorts.%[1]s=%v" $side $port) }}
    {{- end }}
  {{- end }}
  {{- if and .networkPolicy.enabled (not (or .networkPolicy.allowExternalEgress .networkPolicy.extraEgress)) }}
    {{- fail "with networkPolicy.allowExternalEgress=false, add a rule for the Kubernetes API server to networkPolicy.extraEgress" }}
  {{- end }}
{{- end }}

{{/*
Sets .Etcd.extraSettings, which maps the user's flags and variables, by the name of the variable, to
where they come from. Rejects those that the chart manages or that only Bitnami's scripts obey.
*/}}
{{- define "mainstay.checkExtraSettings" }}
  {{- $settings := dict }}
  {{- $_ := set .Etcd "extraSettings" $settings }}
  {{- range $kind, $name := dict "ConfigMap" .Values.extraEnvVarsCM "Secret" .Values.extraEnvVarsSecret }}
    {{- if $name }}
      {{- range (lookup "v1" $kind $.Etcd.namespace $name).data | default dict | keys }}
        {{- $_ = set $settings . (list (print "the " $kind " " $name) .) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- range .Values.extraEnvVars }}
    {{- $_ = set $settings .name (list "extraEnvVars" .name) }}
  {{- end }}
  {{- range .Values.extraFlags }}
    {{- $flag := splitList "=" . | first }}
    {{- $variable := trimPrefix "--" $flag | replace "-" "_" | upper | print "ETCD_" }}
    {{- $_ = set $settings $variable (list "extraFlags" $flag) }}
  {{- end }}

  {{- $managed := list
    "NAME" "(DATA|WAL)_DIR" "CONF(IG)?_FILE" "CFG_.*" "FORCE_NEW_CLUSTER" "INITIAL_CLUSTER" "DISCOVERY.*"
    "(LISTEN|ADVERTISE|INITIAL_ADVERTISE)_(PEER|CLIENT|METRICS)_URLS"
    "(PEER_)?((CERT|KEY|TRUSTED_CA)_FILE|CLIENT_CERT_AUTH|AUTO_TLS)"
    "ARCHIVE_(URL|RESTORE|FOLLOW)" "ROOT_PASSWORD(_FILE)?" "START_FROM_SNAPSHOT" "DISASTER_RECOVERY" }}
  {{- range $variable, $origin := $settings }}
    {{- if regexMatch (printf "^ETCD_(%s)$" (join "|" $managed)) $variable }}
      {{- fail (printf "%s must not contain %s: the chart manages that setting, as values.yaml describes" (first $origin) (last $origin)) }}
    {{- end }}
  {{- end }}
{{- end }}
