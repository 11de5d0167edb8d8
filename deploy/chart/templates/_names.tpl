{{/* Names, labels and the layout of the volume are those of Bitnami's chart, so that a release can change charts. */}}
{{- define "etcd.name" -}}
{{- $name := ternary .Release.Name (printf "%s-etcd" .Release.Name) (contains "etcd" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name -}}
{{- end -}}

{{/* Domain of the pods' names. */}}
{{- define "etcd.domain" -}}
{{ include "etcd.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "etcd.release" -}}
app.kubernetes.io/name: etcd
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "etcd.selector" -}}
{{ include "etcd.release" . }}
app.kubernetes.io/component: etcd
{{- end -}}

{{/* Namespace and labels of an object. The labels come last, so that more can follow. */}}
{{- define "etcd.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "etcd.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{- define "etcd.image" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* Settings of every pod. Service links would set ETCD_PORT and other unknown variables. */}}
{{- define "etcd.pod" -}}
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
{{- range . }}
- name: {{ . }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Name of the Secret with the root password; empty without authentication. */}}
{{- define "etcd.passwordSecret" -}}
{{- if or .Values.auth.enabled .Values.auth.rootPassword .Values.auth.existingSecret -}}
{{ .Values.auth.existingSecret | default (include "etcd.name" .) }}
{{- end -}}
{{- end -}}

{{- define "etcd.clientScheme" -}}{{ ternary "https" "http" .Values.tls.client.enabled }}{{- end -}}
{{- define "etcd.peerScheme" -}}{{ ternary "https" "http" .Values.tls.peer.enabled }}{{- end -}}

{{/* Client URLs of all members, separated by commas. */}}
{{- define "etcd.endpoints" -}}
{{- range $n := until (int .Values.replicas) -}}
{{ if $n }},{{ end }}{{ include "etcd.clientScheme" $ }}://{{ include "etcd.name" $ }}-{{ $n }}.{{ include "etcd.domain" $ }}:2379
{{- end -}}
{{- end -}}
