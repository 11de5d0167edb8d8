# The static pod with which cluster-restore.sh starts the restored member, on a host whose own etcd
# pod computes its flags in a script, as OpenShift's does. Pass it as --restore-pod.
#
# 192.0.2.10 and node-1 stand for the address and the name of the host.
apiVersion: v1
kind: Pod
metadata:
  labels:
    app: etcd
  name: etcd
  namespace: openshift-etcd
spec:
  containers:
  - name: etcd
    # The image built by `cargo xtask image` and loaded on the host; see docs/kubernetes/kubeadm.md.
    image: localhost/mainstay/etcd:3.7.5-mainstay0.4.0-dev
    imagePullPolicy: IfNotPresent
    command:
    - etcd
    - --name=node-1
    - --data-dir=/var/lib/etcd
    - --advertise-client-urls=https://192.0.2.10:2379
    - --initial-advertise-peer-urls=https://192.0.2.10:2380
    - --initial-cluster=node-1=https://192.0.2.10:2380
    - --listen-client-urls=https://127.0.0.1:2379,https://192.0.2.10:2379
    - --listen-peer-urls=https://192.0.2.10:2380
    - --client-cert-auth=true
    - --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    - --cert-file=/etc/kubernetes/pki/etcd/server.crt
    - --key-file=/etc/kubernetes/pki/etcd/server.key
    - --peer-client-cert-auth=true
    - --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    - --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
    - --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
    volumeMounts:
    - mountPath: /var/lib/etcd
      name: data-dir
    - mountPath: /etc/kubernetes/pki/etcd
      name: etcd-certs
  hostNetwork: true
  priorityClassName: system-node-critical
  volumes:
  - hostPath:
      path: /var/lib/etcd
      type: Directory
    name: data-dir
  - hostPath:
      path: /etc/kubernetes/pki/etcd
      type: Directory
    name: etcd-certs
