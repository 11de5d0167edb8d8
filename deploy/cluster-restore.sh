#!/bin/sh
# Runs `mainstay-operator cluster-restore`, whose --help says more. The package etcd-client has that
# program. It is looked for beside ETCDCTL, and then on the path.
case ${ETCDCTL:-} in */*) PATH=${ETCDCTL%/*}:$PATH ;; esac
exec mainstay-operator cluster-restore "$@"
