{{- include "mainstay.init" . }}
{{- range .Values.extraDeploy }}
---
{{ include "mainstay.expand" (list $ .) }}
{{- end }}
