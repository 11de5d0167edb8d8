{{- include "mainstay.init" . }}
{{- $service := .Values.service }}
{{- $ports := list "client" "peer" (and .Values.metrics.useSeparateEndpoint "metrics") | compact }}
{{- $selector := .Etcd.commonSelector -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "mainstay.metadata" (dict "root" . "name" (print .Etcd.name "-headless") "annotations" $service.headless.annotations) }}
spec:
  clusterIP: None
  # Members must find each other before they are ready, and while they leave.
  publishNotReadyAddresses: true
  selector: {{ toJson $selector }}
  ports:
  {{- range $ports }}
  {{- $name := get $service (print . "PortNameOverride") }}
  {{- /* etcd's discovery through SRV records expects this suffix for TLS. */}}
  - name: {{ $name | default . }}{{ if and $name (index $.Values.auth .).secureTransport }}-ssl{{ end }}
    port: {{ get $.Values.containerPorts . }}
    targetPort: {{ . }}
  {{- end }}
{{- if $service.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "mainstay.metadata" (dict "root" . "annotations" $service.annotations) }}
spec:
  {{- include "mainstay.fields" (pick $service "type" "clusterIP" "externalIPs" "sessionAffinity" "sessionAffinityConfig") | indent 2 }}
  {{- if ne $service.type "ClusterIP" }}
  externalTrafficPolicy: {{ $service.externalTrafficPolicy | default "Cluster" }}
  {{- end }}
  {{- if eq $service.type "LoadBalancer" }}
  {{- include "mainstay.fields" (pick $service "loadBalancerIP" "loadBalancerClass" "loadBalancerSourceRanges") | indent 2 }}
  {{- end }}
  selector: {{ toJson $selector }}
  ports:
  {{- range $ports }}
  - name: {{ get $service (print . "PortNameOverride") | default . }}
    port: {{ get $service.ports . }}
    targetPort: {{ . }}
    {{- with and (ne $service.type "ClusterIP") (get $service.nodePorts .) }}
    nodePort: {{ . }}
    {{- end }}
  {{- end }}
  {{- range $service.extraPorts }}
  - {{ toJson . }}
  {{- end }}
{{- end }}
