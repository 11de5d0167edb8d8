{{- include "mainstay.init" . }}
{{- $policy := .Values.networkPolicy }}
{{- $ports := .Values.containerPorts }}
{{- $members := dict "matchLabels" .Etcd.selector | toJson }}
{{- if $policy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "mainstay.metadata" (dict "root" .) }}
spec:
  podSelector: {{ $members }}
  policyTypes: [Ingress, Egress]
  ingress:
  - ports: [{port: {{ $ports.client }}}]
    {{- if not $policy.allowExternal }}
    from:
    - podSelector: {matchLabels: {{ dict (print .Etcd.name "-client") "true" | toJson }}}
    {{- if $policy.ingressNSMatchLabels }}
    - namespaceSelector:
        matchLabels:
          {{- range $label, $value := $policy.ingressNSMatchLabels }}
          {{ quote $label }}: {{ quote $value }}
          {{- end }}
      {{- with $policy.ingressNSPodMatchLabels }}
      podSelector:
        matchLabels:
          {{- range $label, $value := . }}
          {{ quote $label }}: {{ quote $value }}
          {{- end }}
      {{- end }}
    {{- end }}
    {{- end }}
  - from: [{podSelector: {{ $members }}}]
  {{- if .Values.metrics.enabled }}
  - ports: [{port: {{ $ports.metrics }}}]
  {{- end }}
  {{- range $policy.extraIngress }}
  - {{ toJson . }}
  {{- end }}
  egress:
  {{- if $policy.allowExternalEgress }}
  - {}
  {{- else }}
  - to: [{podSelector: {{ $members }}}]
  - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
  {{- range $policy.extraEgress }}
  - {{ toJson . }}
  {{- end }}
  {{- end }}
{{- end }}
