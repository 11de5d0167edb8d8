{{- /* Rejects an upgrade that would fail halfway or break the cluster. This template renders no object. */}}
{{- include "mainstay.init" . }}
{{- include "mainstay.checkSecrets" . }}
{{- include "mainstay.checkVolumeMounts" . }}
{{- include "mainstay.checkPeerURL" . }}
{{- if .Live.container }}
  {{- $isMigration := not (has "supervise" (.Live.container.command | default list)) }}
  {{- include "mainstay.checkClaims" . }}
  {{- if $isMigration }}
    {{- include "mainstay.checkMigratedSettings" . }}
    {{- include "mainstay.checkMigratedAccess" . }}
    {{- include "mainstay.checkMigrationProcedure" . }}
  {{- end }}
  {{- include "mainstay.checkRestart" . }}
  {{- include "mainstay.checkPodManagement" . }}
{{- else if .Live.isKnown }}
  {{- include "mainstay.checkNewCluster" . }}
{{- end }}
