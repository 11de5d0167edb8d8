{{- $name := include "etcd.name" . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  annotations: {{ toJson .Values.serviceAccountAnnotations }}
  {{- include "etcd.metadata" . | nindent 2 }}
automountServiceAccountToken: false
---
# Lets a pod read the desired number of members and find out which volumes exist.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "etcd.metadata" . | nindent 2 }}
rules:
- apiGroups: [apps]
  resources: [statefulsets/scale]
  resourceNames: [{{ $name }}]
  verbs: [get]
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  resourceNames:
  {{- range until 7 }}
  - data-{{ $name }}-{{ . }}
  {{- end }}
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  {{- include "etcd.metadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
- {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
