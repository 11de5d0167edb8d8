{{- include "mainstay.init" . }}
{{- $name := print .Etcd.name "-test" }}
{{- $labels := dict "app.kubernetes.io/name" $name "app.kubernetes.io/component" "test" (print .Etcd.name "-client") "true" -}}
# `helm test` checks that every member serves a linearizable read, which a learner cannot.
apiVersion: v1
kind: Pod
metadata:
  {{- include "mainstay.metadata" (dict "root" . "name" $name "labels" $labels "annotations" (dict "helm.sh/hook" "test")) }}
spec:
  {{- include "mainstay.pod" . | nindent 2 }}
  restartPolicy: Never
  automountServiceAccountToken: false
  containers:
  - name: health
    {{- include "mainstay.container" . | nindent 4 }}
    command:
    - etcdctl
    - endpoint
    - health
    - --write-out=table
    - --command-timeout=40s
    - --endpoints={{ include "mainstay.endpoints" . }}
    {{- range include "mainstay.clientFlags" . | splitList " " | compact }}
    - {{ . }}
    {{- end }}
    resources: {{ include "mainstay.toolResources" . }}
    {{- with .Etcd.secrets.password }}
    env:
    - {name: ETCDCTL_USER, value: root}
    - name: ETCDCTL_PASSWORD
      valueFrom: {secretKeyRef: {name: {{ quote .name }}, key: {{ quote .files.password }}}}
    {{- end }}
  {{- with .Etcd.secrets.client }}
    volumeMounts:
    - {name: tls, mountPath: /etc/etcd/client, readOnly: true}
  volumes:
  - {name: tls, secret: {secretName: {{ quote .name }}}}
  {{- end }}
