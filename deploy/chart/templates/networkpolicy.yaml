{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "etcd.name" . }}
  {{- include "etcd.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "etcd.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: 2380}]
    from:
    - podSelector:
        matchLabels:
          {{- include "etcd.selector" . | nindent 10 }}
  - ports: [{port: 2379}]
    from:
    - podSelector:
        matchLabels:
          {{- include "etcd.release" . | nindent 10 }}
    {{- range .Values.networkPolicy.clients }}
    - {{ toJson . }}
    {{- end }}
  - ports: [{port: 2381}]
{{- end }}
