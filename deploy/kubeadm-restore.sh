#!/usr/bin/env bash
# Restores a snapshot file on a kubeadm host: docs/kubeadm.md says what comes before and after.
#
#   kubeadm-restore.sh [--data-dir DIR] [--timeout SECONDS] [--bump-revision N] FILE
#
# The restored data ends where kubeadm expects it, and the old data in /var/lib/etcd-backup.
# cluster-restore.sh, in the directory of this script, does the work and has the other flags.
set -euo pipefail
for word; do
  [ "$word" != --to ] || {
    echo "restore: leave --to out: kubeadm upgrade would go back from another directory to the old data" >&2
    exit 2
  }
done
exec bash "$(dirname -- "$(realpath -- "$0")")/cluster-restore.sh" "$@"
