{{- include "mainstay.init" . }}
{{- $template := include "mainstay.podTemplate" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "mainstay.metadata" (dict "root" . "annotations" (dict "checksum/pod-template" (sha256sum $template))) }}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ .Etcd.name }}-headless
  # Pods must start in parallel, because none becomes ready without a quorum.
  podManagementPolicy: Parallel
  updateStrategy: {{ toJson .Values.updateStrategy }}
  selector:
    matchLabels: {{ toJson .Etcd.selector }}
  template:
    {{- $template | nindent 4 }}
  {{- if .Values.persistence.enabled }}
  {{- if .Values.persistentVolumeClaimRetentionPolicy.enabled }}
  persistentVolumeClaimRetentionPolicy: {{ pick .Values.persistentVolumeClaimRetentionPolicy "whenScaled" "whenDeleted" | toJson }}
  {{- end }}
  volumeClaimTemplates:
  - {{ include "mainstay.claim" . | indent 4 | trim }}
  {{- end }}
{{- if .Values.pdb.create }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "mainstay.metadata" (dict "root" .) }}
spec:
  {{- with .Values.pdb.minAvailable }}
  minAvailable: {{ . }}
  {{- else }}
  maxUnavailable: {{ include "mainstay.string" .Values.pdb.maxUnavailable | default 1 }}
  {{- end }}
  selector:
    matchLabels: {{ toJson .Etcd.selector }}
{{- end }}
