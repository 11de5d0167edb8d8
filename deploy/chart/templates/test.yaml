{{- $name := include "etcd.name" . -}}
# `helm test` checks that every member serves a linearizable read, which a learner cannot.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "etcd.release" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations: {helm.sh/hook: test}
spec:
  {{- include "etcd.pod" . | nindent 2 }}
  restartPolicy: Never
  automountServiceAccountToken: false
  containers:
  - name: health
    {{- include "etcd.image" . | nindent 4 }}
    command:
    - etcdctl
    - endpoint
    - health
    - --write-out=table
    - --command-timeout=40s
    - --endpoints={{ include "etcd.endpoints" . }}
    {{- if .Values.tls.client.enabled }}
    - --cacert=/tls/ca.crt
    - --cert=/tls/tls.crt
    - --key=/tls/tls.key
    {{- end }}
    resources:
      requests: {cpu: 10m, memory: 32Mi}
      limits: {memory: 128Mi}
    {{- with include "etcd.passwordSecret" . }}
    env:
    - {name: ETCDCTL_USER, value: root}
    - name: ETCDCTL_PASSWORD
      valueFrom: {secretKeyRef: {name: {{ quote . }}, key: etcd-root-password}}
    {{- end }}
  {{- if .Values.tls.client.enabled }}
    volumeMounts:
    - {name: tls, mountPath: /tls, readOnly: true}
  volumes:
  - name: tls
    secret: {secretName: {{ .Values.tls.client.existingSecret | default (printf "%s-client-tls" $name) }}}
  {{- end }}
