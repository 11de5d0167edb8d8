{{- $name := include "etcd.name" . }}
{{- $domain := include "etcd.domain" . }}
{{- $peer := include "etcd.peerScheme" . }}
{{- $client := include "etcd.clientScheme" . }}
{{- $password := include "etcd.passwordSecret" . }}
{{- /* All possible pods are listed, so that changing the replica count does not restart any pod. */}}
{{- $hosts := list }}
{{- range until 7 }}
{{- $hosts = append $hosts (printf "%s-%d=%s://%s-%d.%s:2380" $name . $peer $name . $domain) }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "etcd.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-headless
  # Pods must start in parallel, because none becomes ready without a quorum.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "etcd.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (include "etcd.selector" . | fromYaml) .Values.podLabels | toJson }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "etcd.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: true
      priorityClassName: {{ .Values.priorityClassName | quote }}
      # When the cluster shrinks, a member serves for up to 90 seconds until it is removed.
      terminationGracePeriodSeconds: 120
      {{- if .Values.affinity }}
      affinity: {{ toJson .Values.affinity }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "etcd.selector" . | nindent 18 }}
      {{- end }}
      topologySpreadConstraints:
      - topologyKey: topology.kubernetes.io/zone
        maxSkew: 1
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels:
            {{- include "etcd.selector" . | nindent 12 }}
      containers:
      - name: etcd
        {{- include "etcd.image" . | nindent 8 }}
        command:
        - mainstay-operator
        - supervise
        - --stateful-set={{ $name }}
        {{- if $password }}
        - --root-password-file=/etc/etcd/auth/etcd-root-password
        {{- end }}
        {{- if .Values.tls.client.enabled }}
        - --cacert=/etc/etcd/client/ca.crt
        {{- end }}
        {{- range $what, $value := .Values.restore }}
        {{- if $value }}
        - {{ printf "--restore-%s=%s" $what $value | quote }}
        {{- end }}
        {{- end }}
        - --
        args:
        - etcd
        - --name=$(POD_NAME)
        - --data-dir=/var/lib/etcd/data
        - --initial-cluster={{ join "," $hosts }}
        - --listen-peer-urls={{ $peer }}://0.0.0.0:2380
        - --listen-client-urls={{ $client }}://0.0.0.0:2379
        - --advertise-client-urls={{ $client }}://$(POD_NAME).{{ $domain }}:2379
        - --listen-metrics-urls=http://0.0.0.0:2381
        - --auto-compaction-mode={{ .Values.compaction.mode }}
        {{- $retention := .Values.compaction.retention }}
        - --auto-compaction-retention={{ ternary $retention (int64 $retention) (kindIs "string" $retention) }}
        {{- if .Values.tls.peer.enabled }}
        - --peer-cert-file=/etc/etcd/peer/tls.crt
        - --peer-key-file=/etc/etcd/peer/tls.key
        - --peer-trusted-ca-file=/etc/etcd/peer/ca.crt
        - --peer-client-cert-auth
        # Authenticate peers by the name in their certificate, because DNS lags behind a new pod's
        # address.
        - --peer-cert-allowed-hostname={{ $name }}-0.{{ $domain }}
        - --peer-skip-client-san-verification
        {{- end }}
        {{- if .Values.tls.client.enabled }}
        - --cert-file=/etc/etcd/client/tls.crt
        - --key-file=/etc/etcd/client/tls.key
        {{- end }}
        {{- if .Values.tls.client.requireCertificate }}
        - --trusted-ca-file=/etc/etcd/client/ca.crt
        - --client-cert-auth
        {{- end }}
        {{- range .Values.extraFlags }}
        - {{ quote . }}
        {{- end }}
        env:
        - name: POD_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - name: ETCD_INITIAL_ADVERTISE_PEER_URLS
          value: {{ $peer }}://$(POD_NAME).{{ $domain }}:2380
        {{- with .Values.archive.url }}
        - name: ETCD_ARCHIVE_URL
          value: {{ quote . }}
        {{- end }}
        {{- if .Values.archive.keysSecret }}
        - name: ETCD_ARCHIVE_KEYS
          value: /etc/etcd/archive/keys.yaml
        {{- end }}
        {{- range .Values.extraEnv }}
        - {{ toJson . }}
        {{- end }}
        {{- with .Values.archive.envSecret }}
        envFrom:
        - secretRef: {name: {{ quote . }}}
        {{- end }}
        ports:
        - {name: client, containerPort: 2379}
        - {name: peer, containerPort: 2380}
        - {name: metrics, containerPort: 2381}
        # A pod may have to wait indefinitely for the rest of its cluster.
        startupProbe:
          httpGet: {path: /livez, port: metrics}
          periodSeconds: 2
          timeoutSeconds: 5
          failureThreshold: 1000000
        livenessProbe:
          httpGet: {path: /livez, port: metrics}
          timeoutSeconds: 10
          failureThreshold: 8
        readinessProbe:
          httpGet: {path: /readyz, port: metrics}
          periodSeconds: 3
          timeoutSeconds: 10
        resources: {{ toJson .Values.resources }}
        volumeMounts:
        - {name: data, mountPath: /var/lib/etcd}
        - {name: tmp, mountPath: /tmp}
        {{- $secrets := dict "auth" $password "archive" .Values.archive.keysSecret }}
        {{- range $side, $tls := .Values.tls }}
        {{- if $tls.enabled }}
        {{- $_ := set $secrets $side ($tls.existingSecret | default (printf "%s-%s-tls" $name $side)) }}
        {{- end }}
        {{- end }}
        {{- range $volume, $secret := $secrets }}
        {{- if $secret }}
        - {name: {{ $volume }}-secret, mountPath: /etc/etcd/{{ $volume }}, readOnly: true}
        {{- end }}
        {{- end }}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
      volumes:
      - {name: tmp, emptyDir: {}}
      {{- /* 288 is the file mode 0440 in decimal. */}}
      {{- range $volume, $secret := $secrets }}
      {{- if $secret }}
      - {name: {{ $volume }}-secret, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}
      {{- end }}
      {{- end }}
      {{- range .Values.extraVolumes }}
      - {{ toJson . }}
      {{- end }}
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      resources:
        requests:
          storage: {{ .Values.storage.size }}
      {{- with .Values.storage.class }}
      storageClassName: {{ ternary "" . (eq . "-") | quote }}
      {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  {{- include "etcd.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "etcd.selector" . | nindent 6 }}
