{{- /* Rejects invalid values for which values.schema.json cannot give a clear error. This template renders no object. */ -}}
{{- $name := include "etcd.name" . }}
{{- if gt (len $name) 52 }}
{{- fail (printf "the name %s has more than 52 characters: set fullnameOverride" $name) }}
{{- end }}
{{- if not (regexMatch "^[a-z][a-z0-9-]*$" $name) }}
{{- fail (printf "%s cannot be the name of a Service: set fullnameOverride" $name) }}
{{- end }}
{{- if regexMatch "[:@][^/]*$" .Values.image.repository }}
{{- fail "image.repository must not contain a tag: set image.tag" }}
{{- end }}
{{- if and (eq .Values.compaction.mode "revision") (regexMatch "[hms]" (toString .Values.compaction.retention)) }}
{{- fail "with compaction.mode=revision, compaction.retention is a number of revisions" }}
{{- end }}
{{- if and .Values.archive.keysSecret (not .Values.archive.url) }}
{{- fail "archive.keysSecret needs archive.url" }}
{{- end }}
{{- if and .Values.restore.archive .Values.restore.snapshot }}
{{- fail "set only one of restore.archive and restore.snapshot" }}
{{- end }}
{{- if and .Values.restore.time (not .Values.restore.archive) }}
{{- fail "restore.time needs restore.archive" }}
{{- end }}
{{- if and .Values.auth.rootPassword .Values.auth.existingSecret }}
{{- fail "set only one of auth.rootPassword and auth.existingSecret" }}
{{- end }}
{{- range $side, $tls := .Values.tls }}
{{- if and $tls.issuerRef (not $tls.issuerRef.name) }}
{{- fail (printf "tls.%s.issuerRef needs a name" $side) }}
{{- end }}
{{- if and $tls.existingSecret $tls.issuerRef }}
{{- fail (printf "set only one of tls.%s.existingSecret and tls.%s.issuerRef" $side $side) }}
{{- end }}
{{- if and (not $tls.enabled) (or $tls.existingSecret $tls.issuerRef $tls.requireCertificate) }}
{{- fail (printf "the values of tls.%s need tls.%s.enabled=true" $side $side) }}
{{- end }}
{{- end }}
{{- range .Values.extraFlags }}
{{- if regexMatch "^--(name|data-dir|wal-dir|config-file|force-new-cluster|initial-cluster|initial-cluster-state|(listen|advertise|initial-advertise)-(peer|client|metrics)-urls|archive-(url|restore|follow))(=|$)" . }}
{{- fail (printf "extraFlags must not contain %s: the chart manages that setting" .) }}
{{- end }}
{{- end }}

{{- /* Rejects changes that would break a running cluster. */}}
{{- $spec := (lookup "apps/v1" "StatefulSet" .Release.Namespace $name).spec }}
{{- if $spec }}
{{- $wanted := printf ".%s:2380" (include "etcd.domain" .) }}
{{- range (first $spec.template.spec.containers).env }}
{{- if eq .name "ETCD_INITIAL_ADVERTISE_PEER_URLS" }}
{{- if not (and (hasPrefix (printf "%s:" (include "etcd.peerScheme" $)) .value) (hasSuffix $wanted .value)) }}
{{- fail (printf "the members know each other as %s, which cannot change: set tls.peer.enabled=%t, and keep clusterDomain" .value (hasPrefix "https" .value)) }}
{{- end }}
{{- end }}
{{- end }}
{{- $isOurs := has "supervise" ((first $spec.template.spec.containers).command | default list) }}
{{- if and (not $isOurs) $spec.replicas (include "etcd.passwordSecret" .) (not (has "--unsafe-old-members-with-auth" .Values.extraFlags)) }}
{{- fail (printf "with authentication, Mainstay does not run alongside older etcd members. Stop them first, as described in docs/migration/from-bitnami.md: kubectl -n %s scale statefulset %s --replicas=0" .Release.Namespace $name) }}
{{- end }}
{{- end }}
{{- $password := dig "data" "etcd-root-password" "" (lookup "v1" "Secret" .Release.Namespace $name) }}
{{- if and $password (not (include "etcd.passwordSecret" .)) }}
{{- fail (printf "the Secret %s has a root password: set auth.enabled=true. If `etcdctl auth status` confirms that authentication is off, save the password for older backups and delete that Secret" $name) }}
{{- end }}
{{- if and $password .Values.auth.rootPassword (ne $password (b64enc .Values.auth.rootPassword)) }}
{{- fail (printf "auth.rootPassword differs from the password in the Secret %s: the chart's README explains how to change it" $name) }}
{{- end }}
