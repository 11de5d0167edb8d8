#!/bin/sh
# Runs `mainstay-operator cluster-backup`; see its --help. The binary is in the etcd-client
# package. It is looked up in the directory of ETCDCTL, and then in PATH.
case ${ETCDCTL:-} in */*) PATH=${ETCDCTL%/*}:$PATH ;; esac
exec mainstay-operator cluster-backup "$@"
