{{/* The StatefulSet's pod template. It must not depend on replicaCount, so that scaling restarts no pod. */}}
{{- define "mainstay.podTemplate" }}
{{- $values := .Values }}
{{- $contexts := include "mainstay.securityContexts" . | fromJson -}}
metadata:
  labels: {{ toJson .Etcd.podLabels }}
  {{- with merge dict ($values.podAnnotations | default dict) (and $values.metrics.enabled $values.metrics.podAnnotations | default dict) }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- include "mainstay.pod" . | nindent 2 }}
  {{- include "mainstay.fields" (pick $values "priorityClassName" "schedulerName" "hostAliases" "shareProcessNamespace") | indent 2 }}
  serviceAccountName: {{ .Etcd.serviceAccount | quote }}
  automountServiceAccountToken: {{ any $values.automountServiceAccountToken }}
  terminationGracePeriodSeconds: {{ $values.terminationGracePeriodSeconds | default 120 }}
  affinity: {{ $values.affinity | default (include "mainstay.affinityPresets" . | fromYaml) | toJson }}
  topologySpreadConstraints:
  {{- range $values.topologySpreadConstraints }}
  - {{ toJson . }}
  {{- else }}
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: {matchLabels: {{ toJson .Etcd.commonSelector }}}
  {{- end }}
  {{- if or $values.initContainers $values.volumePermissions.enabled }}
  initContainers:
  {{- range $values.initContainers }}
  - {{ toJson . }}
  {{- end }}
  {{- if $values.volumePermissions.enabled }}
  {{- $ids := merge dict $contexts.container $contexts.pod }}
  - name: volume-permissions
    image: {{ include "mainstay.image" . | quote }}
    imagePullPolicy: {{ $values.image.pullPolicy | default "IfNotPresent" }}
    {{- $user := required "volumePermissions needs containerSecurityContext.runAsUser, and on OpenShift global.compatibility.openshift.adaptSecurityContext=disabled" $ids.runAsUser }}
    command: [chown, -hR, "{{ int $user }}:{{ $ids.fsGroup | default $ids.runAsGroup | int }}", /var/lib/etcd]
    securityContext:
      runAsUser: 0
      runAsNonRoot: false
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {drop: [ALL], add: [CHOWN, DAC_OVERRIDE]}
    resources: {{ $values.volumePermissions.resources | default (include "mainstay.toolResources" . | fromYaml) | toJson }}
    volumeMounts:
    - {name: data, mountPath: /var/lib/etcd}
  {{- end }}
  {{- end }}
  containers:
  - name: etcd
    {{- include "mainstay.container" . | nindent 4 }}
    {{- include "mainstay.memberCommand" . | nindent 4 }}
    {{- include "mainstay.memberEnv" . | nindent 4 }}
    ports:
    {{- range list "client" "peer" "metrics" }}
    - {name: {{ . }}, containerPort: {{ get $values.containerPorts . }}}
    {{- end }}
    {{- /* The member keeps serving while the nodes remove it from the Service. */}}
    {{- $lifecycle := merge dict ($values.lifecycleHooks | default dict) }}
    {{- $_ := set $lifecycle "preStop" ($lifecycle.preStop | default (dict "exec" (dict "command" (list "sleep" "5")))) }}
    lifecycle: {{ toJson $lifecycle }}
    {{- /* A pod may have to wait indefinitely for the rest of its cluster. */}}
    startupProbe:
      httpGet: {path: /livez, port: metrics}
      periodSeconds: 2
      timeoutSeconds: 5
      failureThreshold: 1000000
    {{- if $values.livenessProbe.enabled }}
    livenessProbe:
      httpGet: {path: /livez, port: metrics}
      {{- include "mainstay.fields" (pick $values.livenessProbe "initialDelaySeconds" "periodSeconds" "timeoutSeconds" "failureThreshold") | indent 6 }}
    {{- end }}
    {{- /* minReadySeconds cannot pace an upgrade: before 1.34, Kubernetes ignores it for parallel pods. */}}
    readinessProbe:
      httpGet: {path: /readyz, port: metrics}
      initialDelaySeconds: {{ max 30 $values.readinessProbe.initialDelaySeconds }}
      {{- include "mainstay.fields" (pick $values.readinessProbe "periodSeconds" "timeoutSeconds" "successThreshold" "failureThreshold") | indent 6 }}
    resources: {{ $values.resources | default (include "mainstay.defaultResources" . | fromYaml) | toJson }}
    volumeMounts:
    - {name: data, mountPath: /var/lib/etcd}
    {{- $mountsTmp := false }}
    {{- range $values.extraVolumeMounts }}
    {{- $mountsTmp = or $mountsTmp (eq (clean .mountPath) "/tmp") }}
    - {{ toJson . }}
    {{- end }}
    {{- if not $mountsTmp }}
    - {name: empty-dir, mountPath: /tmp}
    {{- end }}
    - {name: api-access, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
    {{- range $directory, $_ := .Etcd.secrets }}
    - {name: {{ $directory }}-secret, mountPath: /etc/etcd/{{ $directory }}, readOnly: true}
    {{- end }}
  {{- range $values.sidecars }}
  - {{ toJson . }}
  {{- end }}
  volumes:
  {{- if not $values.persistence.enabled }}
  - {name: data, emptyDir: {}}
  {{- end }}
  - {name: empty-dir, emptyDir: {}}
  - name: api-access
    projected:
      sources:
      - serviceAccountToken: {path: token}
      - configMap: {name: kube-root-ca.crt}
      - downwardAPI: {items: [{path: namespace, fieldRef: {apiVersion: v1, fieldPath: metadata.namespace}}]}
  {{- range $directory, $secret := .Etcd.secrets }}
  - name: {{ $directory }}-secret
    secret: {secretName: {{ quote $secret.name }}, defaultMode: {{ empty $contexts.pod.fsGroup | ternary 0444 0440 }}}
  {{- end }}
  {{- range $values.extraVolumes }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{- define "mainstay.memberCommand" }}
{{- $etcd := .Etcd }}
{{- $ports := .Values.containerPorts }}
{{- $hosts := list }}
{{- range until 7 }}
  {{- $pod := printf "%s-%d" $etcd.name . }}
  {{- $hosts = append $hosts (printf "%s=%s://%s.%s:%v" $pod $etcd.peerScheme $pod $etcd.domain $ports.peer) }}
{{- end -}}
command:
- mainstay-operator
- supervise
- --stateful-set={{ $etcd.name }}
{{- with $etcd.secrets.password }}
- --root-password-file=/etc/etcd/password/{{ .files.password }}
{{- end }}
{{- with $etcd.secrets.client }}
- --cacert=/etc/etcd/client/{{ .files.ca }}
{{- end }}
{{- range $source, $value := pick .Values.restore "archive" "time" "snapshot" }}
{{- if $value }}
- {{ printf "--restore-%s=%s" $source $value | quote }}
{{- end }}
{{- end }}
{{- range .Values.restore.accept }}
- {{ printf "--accept=%s" . | quote }}
{{- end }}
- --
args:
- etcd
- --name=$(MY_POD_NAME)
- --data-dir=/var/lib/etcd/data
- --initial-cluster={{ join "," $hosts }}
- --listen-peer-urls={{ $etcd.peerScheme }}://0.0.0.0:{{ $ports.peer }}
- --listen-client-urls={{ $etcd.clientScheme }}://0.0.0.0:{{ $ports.client }}
- --advertise-client-urls={{ $etcd.clientScheme }}://$(MY_POD_NAME).{{ $etcd.domain }}:{{ $ports.client }}
- --listen-metrics-urls=http://0.0.0.0:{{ $ports.metrics }}
{{- if $etcd.secrets.peer }}
{{- $files := $etcd.secrets.peer.files }}
- --peer-cert-file=/etc/etcd/peer/{{ $files.cert }}
- --peer-key-file=/etc/etcd/peer/{{ $files.key }}
- --peer-trusted-ca-file=/etc/etcd/peer/{{ $files.ca }}
- --peer-client-cert-auth
{{- /* Authenticate peers by the name in their certificate, because DNS lags behind a new pod's address. */}}
{{- if not (or $etcd.extraSettings.ETCD_PEER_CERT_ALLOWED_CN $etcd.extraSettings.ETCD_PEER_CERT_ALLOWED_HOSTNAME) }}
- --peer-cert-allowed-hostname={{ $etcd.name }}-0.{{ $etcd.domain }}
{{- end }}
{{- if not (or $etcd.extraSettings.ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION $etcd.extraSettings.ETCD_EXPERIMENTAL_PEER_SKIP_CLIENT_SAN_VERIFICATION) }}
- --peer-skip-client-san-verification
{{- end }}
{{- else if .Values.auth.peer.secureTransport }}
- --peer-auto-tls
{{- end }}
{{- $client := .Values.auth.client }}
{{- if $etcd.secrets.client }}
{{- $files := $etcd.secrets.client.files }}
- --cert-file=/etc/etcd/client/{{ $files.cert }}
- --key-file=/etc/etcd/client/{{ $files.key }}
{{- if or $client.enableAuthentication $client.caFilename }}
- --trusted-ca-file=/etc/etcd/client/{{ $files.ca }}
{{- end }}
{{- if $client.enableAuthentication }}
- --client-cert-auth
{{- end }}
{{- else if $client.secureTransport }}
- --auto-tls
{{- end }}
{{- range .Values.extraFlags }}
- {{ quote . }}
{{- end }}
{{- end }}

{{- define "mainstay.memberEnv" }}
{{- $values := .Values }}
{{- $settings := dict
  "ETCD_INITIAL_ADVERTISE_PEER_URLS" (printf "%s://$(MY_POD_NAME).%s:%v" .Etcd.peerScheme .Etcd.domain $values.containerPorts.peer)
  "ETCD_AUTO_COMPACTION_MODE" $values.autoCompactionMode
  "ETCD_AUTO_COMPACTION_RETENTION" $values.autoCompactionRetention
  "ETCD_INITIAL_CLUSTER_STATE" $values.initialClusterState
  "ETCD_LOG_LEVEL" $values.logLevel
  "ETCD_ARCHIVE_URL" $values.archive.url
  "ETCD_ARCHIVE_KEYS" (and $values.archive.keysSecret "/etc/etcd/archive/keys.yaml") }}
{{- with .Etcd.secrets.token }}
  {{- $token := $values.auth.token }}
  {{- $_ := set $settings "ETCD_AUTH_TOKEN" (printf "jwt,sign-method=%s,ttl=%v,priv-key=/etc/etcd/token/%s" $token.signMethod $token.ttl .files.key) }}
{{- end -}}
env:
- {name: MY_POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: MY_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
{{- range $variable, $value := $settings }}
{{- if and $value (not (hasKey $.Etcd.extraSettings $variable)) }}
- {name: {{ $variable }}, value: {{ quote $value }}}
{{- end }}
{{- end }}
{{- range $values.extraEnvVars }}
- {{ toJson . }}
{{- end }}
{{- if or $values.extraEnvVarsCM $values.extraEnvVarsSecret $values.archive.envSecret }}
envFrom:
{{- with $values.extraEnvVarsCM }}
- configMapRef: {name: {{ quote . }}}
{{- end }}
{{- range list $values.extraEnvVarsSecret $values.archive.envSecret | compact }}
- secretRef: {name: {{ quote . }}}
{{- end }}
{{- end }}
{{- end }}

{{- define "mainstay.affinityPresets" }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" .Etcd.commonSelector) | toJson }}
{{- range $kind := list "podAffinity" "podAntiAffinity" }}
{{- $preset := get $.Values (print $kind "Preset") | toString }}
{{- if eq $preset "hard" }}
{{ $kind }}:
  requiredDuringSchedulingIgnoredDuringExecution: [{{ $term }}]
{{- else if eq $preset "soft" }}
{{ $kind }}:
  preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ $term }}}]
{{- end }}
{{- end }}
{{- $preset := .Values.nodeAffinityPreset }}
{{- if $preset.type }}
{{- $term = dict "matchExpressions" (list (dict "key" $preset.key "operator" "In" "values" (toStrings $preset.values))) | toJson }}
nodeAffinity:
  {{- if eq $preset.type "hard" }}
  requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{{ $term }}]}
  {{- else }}
  preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, preference: {{ $term }}}]
  {{- end }}
{{- end }}
{{- end }}

{{- define "mainstay.defaultResources" }}
{{- if .Values.resourcesPreset }}
{{ get (.Files.Get "files/resource-presets.yaml" | fromYaml) .Values.resourcesPreset | toYaml }}
{{- else if .Chart.IsRoot }}
requests: {cpu: 100m}
limits: {memory: 1Gi}
{{- else }}
requests: {cpu: 100m, memory: 256Mi}
{{- end }}
{{- end }}

{{/* The template of the members' volume claims. */}}
{{- define "mainstay.claim" }}
{{- $persistence := .Values.persistence -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data
  {{- include "mainstay.fields" (pick $persistence "labels" "annotations") | indent 2 }}
spec:
  {{- include "mainstay.fields" (pick $persistence "accessModes" "selector") | indent 2 }}
  resources: {requests: {storage: {{ $persistence.size }}}}
  {{- with coalesce (.Values.global).storageClass $persistence.storageClass (.Values.global).defaultStorageClass }}
  storageClassName: {{ ternary "" . (eq . "-") | quote }}
  {{- end }}
{{- end }}
