{{/* Names, labels and the volume layout match Bitnami's chart, so that an existing release can switch charts. */}}
{{- define "etcd.name" -}}
{{- $name := ternary .Release.Name (printf "%s-etcd" .Release.Name) (contains "etcd" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name -}}
{{- end -}}

{{/* DNS domain of the pods' host names. */}}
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

{{/* Namespace and labels of an object. The labels come last, so that the caller can append more. */}}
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

{{/* Settings shared by all pods. Service links would set variables that etcd does not recognize, such as ETCD_PORT. */}}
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
