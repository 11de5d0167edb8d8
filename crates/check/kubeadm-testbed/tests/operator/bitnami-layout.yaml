# A template with the names, labels, user and directories of a release of Bitnami's chart 12, and
# with upstream etcd. It has none of that chart's scripts.
apiVersion: v1
kind: ServiceAccount
metadata: {name: etcd}
---
apiVersion: v1
kind: Secret
metadata: {name: etcd}
stringData: {etcd-root-password: former}
---
apiVersion: v1
kind: Service
metadata: {name: etcd-headless}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{name: client, port: 2379}, {name: peer, port: 2380}]
  selector: {app.kubernetes.io/name: etcd, app.kubernetes.io/instance: etcd, app.kubernetes.io/component: etcd}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd}
spec:
  replicas: 3
  serviceName: etcd-headless
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: etcd, app.kubernetes.io/instance: etcd, app.kubernetes.io/component: etcd}
  template:
    metadata:
      labels: {app.kubernetes.io/name: etcd, app.kubernetes.io/instance: etcd, app.kubernetes.io/component: etcd}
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
        readinessProbe: {httpGet: {path: /health, port: client}, periodSeconds: 2}
        volumeMounts: [{name: data, mountPath: /bitnami/etcd}]
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
