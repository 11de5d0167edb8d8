# A template with the names, labels, user and directories of a release of Bitnami's chart 12, and
# with upstream etcd. With the value version8, it imitates chart 8 without authentication.
{{- $component := empty .Values.version8 | ternary ", app.kubernetes.io/component: etcd" "" }}
{{- $labels := printf "{app.kubernetes.io/name: etcd, app.kubernetes.io/instance: etcd%s}" $component }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: etcd}
{{- if not .Values.version8 }}
---
apiVersion: v1
kind: Secret
metadata: {name: etcd}
stringData: {etcd-root-password: former}
{{- end }}
{{- if .Values.jwt }}
---
apiVersion: v1
kind: Secret
metadata: {name: etcd-jwt-token}
data: {jwt-token.pem: {{ genPrivateKey "rsa" | b64enc }}}
{{- end }}
---
apiVersion: v1
kind: Service
metadata: {name: etcd-headless}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{name: client, port: 2379}, {name: peer, port: 2380}]
  selector: {{ $labels }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd}
spec:
  replicas: 3
  serviceName: etcd-headless
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      serviceAccountName: etcd
      enableServiceLinks: false
      securityContext: {fsGroup: 1001, runAsUser: 1001, runAsGroup: 1001}
      containers:
      - name: etcd
        image: {{ .Values.image }}
        env:
        {{- $domain := "etcd-headless.default.svc.cluster.local" }}
        - {name: MY_POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: ETCD_NAME, value: $(MY_POD_NAME)}
        - {name: ETCD_DATA_DIR, value: /bitnami/etcd/data}
        - {name: ETCD_BCRYPT_COST, value: "4"}
        - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
        - {name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
        - {name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(MY_POD_NAME).{{ $domain }}:2379"}
        - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(MY_POD_NAME).{{ $domain }}:2380"}
        - name: ETCD_INITIAL_CLUSTER
          value: {{ range until 3 }}etcd-{{ . }}=http://etcd-{{ . }}.{{ $domain }}:2380,{{ end }}
        ports: [{name: client, containerPort: 2379}, {name: peer, containerPort: 2380}]
        readinessProbe: {httpGet: {path: /health, port: client}, periodSeconds: 2, timeoutSeconds: 10}
        resources: {requests: {cpu: 100m}}
        volumeMounts:
        - {name: data, mountPath: /bitnami/etcd}
      {{- if .Values.version8 }}
        - {name: shell, mountPath: /busybox}
        - {name: client, mountPath: /etcdctl}
        # Up to chart 10, a pod removes its member when it stops.
        lifecycle:
          preStop:
            exec:
              command:
              - /busybox
              - sh
              - -c
              - /etcdctl member remove `/etcdctl member list | /busybox grep ", $ETCD_NAME," | /busybox cut -d, -f1`
              - prestop.sh
      volumes:
      - {name: shell, hostPath: {path: /opt/tools/debian/usr/bin/busybox}}
      - {name: client, hostPath: {path: /usr/local/bin/client}}
      {{- end }}
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
