#!/bin/sh
# Runs `mainstay-operator cluster-restore`; see its --help. The binary is looked up in the
# directory of ETCDCTL, next to this script, and in PATH, which sudo and cron may have shortened.
PATH=$(dirname "$(readlink -f "$0")"):$PATH
case ${ETCDCTL:-} in */*) PATH=${ETCDCTL%/*}:$PATH ;; esac
exec mainstay-operator cluster-restore "$@"
