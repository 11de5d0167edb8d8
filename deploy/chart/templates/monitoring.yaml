{{- if .Values.monitoring.enabled }}
{{- $name := include "etcd.name" . }}
{{- $metadata := include "etcd.metadata" . | fromYaml }}
{{- $_ := merge $metadata.labels .Values.monitoring.labels }}
{{- $groups := (.Files.Get "files/alerts.yaml" | fromYaml).groups }}
{{- if .Values.archive.url }}
{{- $groups = concat $groups (.Files.Get "files/archive-alerts.yaml" | fromYaml).groups }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  {{- toYaml $metadata | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "etcd.selector" . | nindent 6 }}
  podMetricsEndpoints:
  - port: metrics
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  {{- toYaml $metadata | nindent 2 }}
spec:
  groups:
  {{- toYaml $groups | nindent 2 }}
---
# The sidecar of Grafana's chart loads ConfigMaps with this label.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  {{- include "etcd.metadata" . | nindent 2 }}
    grafana_dashboard: "1"
data:
  mainstay.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
