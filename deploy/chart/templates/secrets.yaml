{{- $name := include "etcd.name" . }}
{{- if and (include "etcd.passwordSecret" .) (not .Values.auth.existingSecret) }}
{{- $existing := dig "data" "etcd-root-password" "" (lookup "v1" "Secret" .Release.Namespace $name) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  # The volumes outlive the release, and are useless without their password.
  annotations: {helm.sh/resource-policy: keep}
  {{- include "etcd.metadata" . | nindent 2 }}
data:
  etcd-root-password: {{ $existing | default (.Values.auth.rootPassword | default (randAlphaNum 24) | b64enc) | quote }}
{{- end }}

{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $pods := list (printf "*.%s" (include "etcd.domain" .)) }}
{{- $clients := concat $pods (list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) "localhost") }}
{{- range $side, $tls := .Values.tls }}
{{- $secret := printf "%s-%s-tls" $name $side }}
{{- $names := ternary $pods $clients (eq $side "peer") }}
{{- if and $tls.enabled $tls.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $secret }}
  {{- include "etcd.metadata" $ | nindent 2 }}
spec:
  secretName: {{ $secret }}
  issuerRef: {{ toJson $tls.issuerRef }}
  dnsNames: {{ toJson $names }}
  {{- if eq $side "client" }}
  ipAddresses: [127.0.0.1]
  {{- end }}
  usages: [digital signature, key encipherment, server auth, client auth]
{{- else if and $tls.enabled (not $tls.existingSecret) }}
{{- $data := (lookup "v1" "Secret" $.Release.Namespace $secret).data }}
{{- if not $data }}
{{- $ca := genCA (printf "%s-%s-ca" $name $side) 3650 }}
{{- $cert := genSignedCert (printf "%s-%s" $name $side) (list "127.0.0.1") $names 3650 $ca }}
{{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $cert.Cert) "tls.key" (b64enc $cert.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  {{- include "etcd.metadata" $ | nindent 2 }}
type: kubernetes.io/tls
data: {{ toJson $data }}
{{- end }}
{{- end }}
