# The static pod that cluster-restore.sh starts. It restores a single-member cluster from
# /var/lib/etcd-backup/snapshot.db. Put it on each control plane host as
# /etc/kubernetes/static-pod-resources/etcd-certs/configmaps/restore-etcd-pod/pod.yaml.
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
    image: localhost/mainstay/etcd:3.7.5-mainstay0.2.0
    imagePullPolicy: IfNotPresent
    command:
    - /bin/sh
    - -c
    - |
      set -eu
      # The restore is atomic, so a restarted container can safely continue.
      # A unique cluster token prevents members of the old cluster from connecting to this one.
      if [ ! -d /var/lib/etcd/member ]; then
        read -r token </proc/sys/kernel/random/uuid
        etcdutl snapshot restore /var/lib/etcd-backup/snapshot.db \
          --name=node-1 --initial-cluster=node-1=https://192.0.2.10:2380 \
          --initial-advertise-peer-urls=https://192.0.2.10:2380 \
          --bump-revision=auto --mark-compacted \
          --initial-cluster-token="restored-$token" --data-dir=/var/lib/etcd
      fi
      exec etcd \
        --name=node-1 \
        --data-dir=/var/lib/etcd \
        --advertise-client-urls=https://192.0.2.10:2379 \
        --initial-advertise-peer-urls=https://192.0.2.10:2380 \
        --initial-cluster=node-1=https://192.0.2.10:2380 \
        --listen-client-urls=https://127.0.0.1:2379,https://192.0.2.10:2379 \
        --listen-peer-urls=https://192.0.2.10:2380 \
        --client-cert-auth=true \
        --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt \
        --cert-file=/etc/kubernetes/pki/etcd/server.crt \
        --key-file=/etc/kubernetes/pki/etcd/server.key \
        --peer-client-cert-auth=true \
        --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt \
        --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt \
        --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
    volumeMounts:
    - mountPath: /var/lib/etcd
      name: data-dir
    - mountPath: /var/lib/etcd-backup
      name: backup-dir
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
      path: /var/lib/etcd-backup
      type: Directory
    name: backup-dir
  - hostPath:
      path: /etc/kubernetes/pki/etcd
      type: Directory
    name: etcd-certs
