{{- /*
The generated Secrets are not part of the release, so no upgrade, rollback or uninstall changes them.
A hook creates those that are missing. `helm template` cannot tell which are, and renders a Job.
*/}}
{{- include "mainstay.init" . }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-weight" "-10" "helm.sh/resource-policy" "keep" }}
{{- $password := include "mainstay.string" .Values.auth.rbac.rootPassword }}
{{- $jobSecrets := dict }}
{{- $generatedNames := list .Etcd.name (print .Etcd.name "-jwt-token") }}

{{- range $purpose, $secret := .Etcd.secrets }}
{{- $live := lookup "v1" "Secret" $.Etcd.namespace $secret.name }}
{{- $annotations := dig "metadata" "annotations" dict $live }}
{{- $isInRelease := eq (get $annotations "meta.helm.sh/release-name") $.Release.Name }}
{{- $isKept := eq (get $annotations "helm.sh/resource-policy") "keep" }}

{{- if eq $secret.source "cert-manager" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "mainstay.metadata" (dict "root" $ "name" $secret.name) }}
spec:
  secretName: {{ $secret.name }}
  issuerRef: {{ (get $.Values.auth $purpose).issuerRef | toJson }}
  dnsNames: {{ toJson $secret.hosts }}
  {{- if eq $purpose "client" }}
  ipAddresses: [127.0.0.1]
  {{- end }}
  usages: [digital signature, key encipherment, server auth, client auth]

{{- else if and $isInRelease (not $isKept) (or (eq $secret.source "chart") (has $secret.name $generatedNames)) }}
---
# Helm would delete this Secret of the former chart. The hook replaces it with a copy that is kept.
apiVersion: v1
kind: Secret
metadata:
  {{- include "mainstay.metadata" (dict "root" $ "name" $secret.name "labels" $live.metadata.labels "annotations" (merge dict $hook $annotations)) }}
type: {{ $live.type }}
data: {{ toJson $live.data }}

{{- else if and (eq $secret.source "chart") (not $live) }}
{{- if or $.Live.isKnown (and (eq $purpose "password") $password) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "mainstay.metadata" (dict "root" $ "name" $secret.name "annotations" $hook) }}
{{- if eq $purpose "password" }}
data:
  etcd-root-password: {{ $password | default (randAlphaNum 24) | b64enc | quote }}
{{- else if eq $purpose "token" }}
data:
  jwt-token.pem: {{ genPrivateKey "rsa" | b64enc }}
{{- else }}
{{- $ca := genCA "etcd-ca" 3650 }}
{{- $cert := genSignedCert $secret.name (list "127.0.0.1") $secret.hosts 3650 $ca }}
type: kubernetes.io/tls
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $cert.Cert }}
  tls.key: {{ b64enc $cert.Key }}
{{- end }}
{{- else }}
{{- $_ := set $jobSecrets $purpose $secret }}
{{- end }}
{{- end }}
{{- end }}

{{- if $jobSecrets }}
{{- $name := print .Etcd.name "-secrets" }}
{{- $template := include "mainstay.secretsPodTemplate" (dict "root" . "name" $name "secrets" $jobSecrets) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "mainstay.metadata" (dict "root" . "name" $name) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "mainstay.metadata" (dict "root" . "name" $name) }}
rules:
- {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "mainstay.metadata" (dict "root" . "name" $name) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
- {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Etcd.namespace }}}
---
# A Job's template is immutable, so its checksum is part of the name.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "mainstay.metadata" (dict "root" . "name" (print (trunc 54 $name) "-" (sha256sum $template | trunc 8))) }}
spec:
  template:
    {{- $template | nindent 4 }}
{{- end }}

{{- define "mainstay.secretsPodTemplate" -}}
metadata:
  labels: {{ merge (dict "app.kubernetes.io/name" .name) (.root.Values.commonLabels | default dict) | toJson }}
spec:
  {{- include "mainstay.pod" .root | nindent 2 }}
  serviceAccountName: {{ .name }}
  restartPolicy: OnFailure
  containers:
  {{- range $purpose, $secret := .secrets }}
  - name: {{ $purpose }}
    {{- include "mainstay.container" $.root | nindent 4 }}
    command: [mainstay-operator, create-secret, {{ $secret.name }}]
    {{- with $secret.hosts }}
    args: {{ concat (list "certificate" "127.0.0.1") . | toJson }}
    {{- else }}
    args: [{{ $purpose }}]
    {{- end }}
    resources: {{ include "mainstay.toolResources" . }}
  {{- end }}
{{- end }}
