{{- include "mainstay.init" . }}
{{- $monitor := .Values.metrics.podMonitor }}
{{- if and .Values.metrics.enabled $monitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "mainstay.metadata" (dict "root" . "namespace" $monitor.namespace "labels" $monitor.additionalLabels) }}
spec:
  namespaceSelector:
    matchNames: [{{ quote .Etcd.namespace }}]
  selector:
    matchLabels: {{ toJson .Etcd.selector }}
  podMetricsEndpoints:
  - port: metrics
    {{- include "mainstay.fields" (pick $monitor "interval" "scrapeTimeout" "relabelings") | indent 4 }}
{{- end }}

{{- $rule := .Values.metrics.prometheusRule }}
{{- if and .Values.metrics.enabled $rule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "mainstay.metadata" (dict "root" . "namespace" $rule.namespace "labels" $rule.additionalLabels) }}
spec:
  groups:
  {{- if .Values.replicaCount }}
  {{- /* A pod that does not run has no metrics, so these rules count the members that do have a leader. */}}
  {{- $count := printf `(sum(max by (pod) (etcd_server_has_leader{namespace="%s", pod=~"%s-[0-9]"})) or vector(0))` .Etcd.namespace .Etcd.name }}
  - name: mainstay-members
    rules:
    - alert: EtcdNoLeader
      expr: {{ $count }} == 0
      for: 1m
      labels: {severity: critical, namespace: {{ quote .Etcd.namespace }}, statefulset: {{ .Etcd.name }}}
      annotations:
        summary: No member of {{ .Etcd.name }} reports a leader.
        description: See "When a pod is not ready" in the chart's README.
    - alert: EtcdMemberMissing
      expr: {{ $count }} < {{ .Values.replicaCount }}
      for: 10m
      labels: {severity: warning, namespace: {{ quote .Etcd.namespace }}, statefulset: {{ .Etcd.name }}}
      annotations:
        summary: A member of {{ .Etcd.name }} is down or cannot reach the leader.
        description: See "When a pod is not ready" in the chart's README.
  {{- end }}
  {{- (.Files.Get "files/alerts.yaml" | fromYaml).groups | toYaml | nindent 2 }}
  {{- if .Values.archive.url }}
  {{- (.Files.Get "files/archive-alerts.yaml" | fromYaml).groups | toYaml | nindent 2 }}
  {{- end }}
  {{- with $rule.rules }}
  - name: custom
    rules: {{ toJson . }}
  {{- end }}
---
# The sidecar of Grafana's chart loads ConfigMaps with this label.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "mainstay.metadata" (dict "root" . "name" (print .Etcd.name "-dashboard") "labels" (dict "grafana_dashboard" "1")) }}
data:
  mainstay.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
