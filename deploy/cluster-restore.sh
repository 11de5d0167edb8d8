#!/usr/bin/env bash
# Makes a cluster of one member from a backup, on this control plane host. docs/openshift.md and
# docs/kubeadm.md say when, and how the other members are added again.
#
#   cluster-restore.sh [FLAG...] BACKUP
#
# BACKUP is a directory with one snapshot_*.db and one static_kuberesources_*.tar.gz, as
# cluster-backup.sh writes them. Under kubeadm it may also be a snapshot file; the host's manifests
# then stay as they are.
#
# Everything is checked before anything is stopped. When a later step fails, the script names the
# step and the commands that bring back what was before. Old data is only ever moved.
#
# On OpenShift the restore-etcd pod restores /var/lib/etcd-backup/snapshot.db and runs etcd on it.
# Under kubeadm this script restores the snapshot itself and starts the host's manifest of etcd,
# because kubeadm's image of etcd may have no shell.
#
# ETCDCTL and ETCDUTL name the programs, and CRICTL on OpenShift. Certificates are those of
# ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY, or else those of the host.
set -euo pipefail
umask 077

ctl=${ETCDCTL:-etcdctl} util=${ETCDUTL:-etcdutl} cri=${CRICTL:-crictl}
root= endpoint= restore_pod= patience=600 data= bump= source=
say() { echo "restore: $*" >&2; }
wrong() {
  say "$*"
  cat >&2 <<'TEXT'
usage: cluster-restore.sh [FLAG...] BACKUP
  --timeout SECONDS    time for each container to stop, and for the member to answer (600)
  --endpoint URL       client URL of the member (that of the manifest, or https://localhost:2379)
  --data-dir DIR       kubeadm: etcd.local.dataDir of kubeadm-config (/var/lib/etcd)
  --bump-revision N    kubeadm: raises the revision by N (up to the microseconds since 1970)
  --restore-pod FILE   manifest of the restore-etcd pod (the host's own)
  --root DIR           directory below which the files of the host are (/)
TEXT
  exit 2
}
while [ $# -gt 0 ]; do
  case $1 in
    --root | --endpoint | --restore-pod | --timeout | --patience | --data-dir | --bump-revision)
      [ $# -ge 2 ] || wrong "$1 needs a value"
      case $1 in
        --root) root=${2%/} ;;
        --endpoint) endpoint=$2 ;;
        --restore-pod) restore_pod=$2 ;;
        --timeout | --patience) patience=$2 ;;
        --data-dir) data=${2%/} ;;
        --bump-revision) bump=$2 ;;
      esac
      shift 2 ;;
    -*) wrong "$1 is no flag of this script" ;;
    *) [ -z "$source" ] || wrong "one backup, not $source and $1"; source=${1%/}; shift ;;
  esac
done
[ -n "$source" ] || wrong "the backup is missing"
[ -z "$root" ] || root=$(realpath -m -- "$root")
[[ $patience =~ ^[0-9]+$ ]] || wrong "--timeout is a number of seconds, not $patience"
[[ $bump =~ ^(0|[1-9][0-9]*)?$ ]] || wrong "--bump-revision is a number, not $bump"
[[ $data =~ ^(/[A-Za-z0-9._/-]+)?$ ]] || wrong "--data-dir is an absolute path of letters, digits and ._/-"

# What is under way, and the commands that undo what was done, newest first. They are written
# down before each step, for the case that nobody is left to say them; each also holds when its
# step did not come to pass, and ends the way back when it cannot be taken.
doing= undo=() scratch= trial= stopped=
undo_by() {
  local line
  # The format comes first, the rest are words of a shell.
  # shellcheck disable=SC2059
  printf -v line "$@"
  undo=("$line" ${undo[@]+"${undo[@]}"})
  { declare -p root cri suffix; declare -f running; printf '%s\n' "${undo[@]}"; } >"$stopped/go-back.part"
  mv -- "$stopped/go-back.part" "$stopped/go-back.sh"
}
move() { # FROM TO
  undo_by '[ -e %q ] || mv %q %q' "$1" "$2" "$1"
  mv -- "$1" "$2"
}
at_end() {
  local code=$?
  [ -z "$scratch" ] || rm -rf -- "$scratch"
  [ -z "$trial" ] || rm -rf -- "$trial"
  [ "$code" -ne 0 ] || return 0
  if [ ${#undo[@]} -eq 0 ]; then
    say "nothing was stopped and nothing was changed"
    return 0
  fi
  say "failed while $doing"
  say "to go on: remove the cause and run the same command again; it sets aside what it finds"
  say "to go back to what was before, run:"
  printf '  bash -e %q\n' "$stopped/go-back.sh" >&2
  printf '  # %s\n' "${undo[@]}" >&2
}
trap at_end EXIT
trap 'exit 130' INT TERM
fail() { say "$*"; exit 1; }

kubernetes=/etc/kubernetes manifests=/etc/kubernetes/manifests
resources=/etc/kubernetes/static-pod-resources backup=/var/lib/etcd-backup
others=(kube-apiserver kube-controller-manager kube-scheduler)
# Manifests are NAME-pod.yaml on OpenShift and NAME.yaml under kubeadm. A second name would make
# two pods of one.
suffix=-pod
if [ -e "$root$kubernetes/admin.conf" ] || [ -e "$root$manifests/etcd.yaml" ] || [ -f "$source" ]; then suffix=; fi
time=$(date +%Y-%m-%d_%H%M%S)

# The one file of the backup with such a name.
only() {
  local found=() file
  for file in "$source/"$1; do [ ! -f "$file" ] || found+=("$file"); done
  [ ${#found[@]} -eq 1 ] || fail "$source has ${#found[@]} files $1, and must have exactly one"
  chosen=${found[0]}
}
# Prints the ids of a container. A kubeadm host may lack crictl, so its processes are looked at.
running() {
  local file program
  if [ -n "$suffix" ]; then "$cri" ps --label "io.kubernetes.container.name=$1" -q; return; fi
  for file in $(grep -lszF "$root/etc/kubernetes/" /proc/[0-9]*/cmdline); do
    IFS= read -rd '' program 2>/dev/null <"$file" || continue
    if [ "${program##*/}" = "$1" ] && [ "${file%/*}/ns/net" -ef /proc/self/ns/net ]; then basename "${file%/*}"; fi
  done
}
# Takes a comment, quotes and final slashes away, which an edit by hand may have added.
plain() { sed -E "s/[[:space:]]+(#.*)?\$//; s/[\"']//g; s#/+\$##"; }
flag() { sed -n "s/^ *- [\"']\{0,1\}--$1=//p" "$2" | plain; } # NAME MANIFEST
# Copies this host's manifest to the scratch directory: the one in place, or the one that an unfinished
# restore has stopped. With a backup of the operator, its newest healthy revision comes first.
own_manifest() {
  local file found= marker
  for file in "$root$kubernetes"/manifests-stopped/*/go-back.sh "$root$manifests/."; do
    [ ! -e "${file%/*}/$1.yaml" ] || found=${file%/*}/$1.yaml
  done
  marker=$(printf '%s\n' "$root$resources/$1-pod-"*/healthy | sort -V | tail -n 1)
  # `kubeadm reset` leaves the revisions of the former cluster.
  if [ -n "$tarball" ] && [ -e "$marker" ] && cmp -s "$root$resources/ca.crt" "$root$kubernetes/pki/ca.crt"; then
    found=${marker%/*}/$1-pod.yaml
  fi
  [ -n "$found" ] && cp -- "$found" "$scratch/own-$1.yaml"
}
need_manifest() { own_manifest "$1" || fail "$root$manifests/$1.yaml is not there: put it back, or write it with kubeadm init phase"; }

# Reads kubeadm's manifest of etcd, and points it at the directory that kubeadm will use.
prepare_kubeadm() {
  local member peer cluster= url named mount_line path_line mounted
  need_manifest etcd
  restore_pod=$scratch/own-etcd.yaml
  member=$(flag name "$restore_pod") peer=$(flag initial-advertise-peer-urls "$restore_pod")
  named=$(flag data-dir "$restore_pod") url=$(flag listen-client-urls "$restore_pod")
  # kubeadm writes each path of the volume just before its name.
  mount_line=$(awk '$2 == "mountPath:" { n = NR } $1 $2 == "name:etcd-data" && n == NR - 1 { print n }' "$restore_pod")
  path_line=$(awk '$1 == "path:" { n = NR } $1 $2 == "name:etcd-data" && n >= NR - 2 { print n }' "$restore_pod")
  [ -n "$member" ] && [ -n "$peer" ] && [ -n "$named" ] && [[ $mount_line,$path_line =~ ^[0-9]+,[0-9]+$ ]] ||
    fail "etcd.yaml lacks --name, --initial-advertise-peer-urls, --data-dir or the volume etcd-data, as kubeadm writes them"
  [ -n "$data" ] || [ "$named" = /var/lib/etcd ] ||
    fail "etcd.yaml has --data-dir=$named: give this script --data-dir with the dataDir of kubeadm-config, which is mostly /var/lib/etcd"
  mounted=$(sed -n "${mount_line}s/^[^:]*: *//p" "$restore_pod" | plain)
  from=$(sed -n "${path_line}s/^[^:]*: *//p" "$restore_pod" | plain)${named#"$mounted"}
  data=${data:-/var/lib/etcd} endpoint=${endpoint:-${url%%,*}}
  sed -i -E "s#^( *- )[\"']?--data-dir=.*#\1--data-dir=$data#; ${mount_line}s#:.*#: $data#; ${path_line}s#:.*#: $data#" "$restore_pod"
  export ETCDCTL_CACERT=${ETCDCTL_CACERT:-$root$(flag trusted-ca-file "$restore_pod")}
  export ETCDCTL_CERT=${ETCDCTL_CERT:-$root$(flag cert-file "$restore_pod")}
  export ETCDCTL_KEY=${ETCDCTL_KEY:-$root$(flag key-file "$restore_pod")}
  for url in ${peer//,/ }; do cluster+=${cluster:+,}$member=$url; done
  # The token keeps the old members away.
  restore_flags=(--name="$member" --initial-cluster="$cluster" --initial-advertise-peer-urls="$peer"
    --initial-cluster-token="restored-$time")
  # Kubelets and controllers list anew only if the revision is above all that they have seen. The
  # clock is above those of the old cluster, and above those that followed an earlier restore.
  revision=$("$util" snapshot status "$snapshot" -w fields | sed -n 's/^"Revision" : //p') || fail "$snapshot cannot be restored"
  if [ -z "$bump" ]; then
    bump=$(($(date +%s%N) / 1000 - revision))
    [ "$bump" -gt 0 ] || bump=1000000000
  fi
  revision=$((revision + bump))
  [ "$bump" = 0 ] || restore_flags+=(--bump-revision="$bump" --mark-compacted)
}

# 1. May it, and is everything there? Until the end of this part nothing is changed.
[ -n "$root" ] || [ "$(id -u)" = 0 ] || fail "it must be run as root: static pods are stopped and data is moved"
for path in "$manifests" ${suffix:+"$resources"}; do
  [ -d "$root$path" ] || fail "$root$path is not there: not a control plane host"
done
for program in "$ctl" "$util" ${suffix:+"$cri"} tar cmp; do
  command -v "$program" >/dev/null || fail "$program is not there (ETCDCTL, ETCDUTL and CRICTL name it)"
done
scratch=$(mktemp -d)
tarball= from= revision=0 restore_flags=()
if [ -d "$source" ]; then
  only 'snapshot_*.db'; snapshot=$chosen
  only 'static_kuberesources_*.tar.gz'; tarball=$chosen
  tar -tzf "$tarball" >"$scratch/list" || fail "$tarball is damaged"
  for name in "${others[@]}"; do
    lines=$(grep -cE "^static-pod-resources/$name-pod-[0-9]+/$name-pod\.yaml$" "$scratch/list" || true)
    [ "$lines" = 1 ] || fail "$tarball has $lines manifests of $name, and must have exactly one"
  done
  cp -- "$tarball" "$scratch/resources.tar.gz"
  tarball=$scratch/resources.tar.gz
else
  [ -z "$suffix" ] || fail "$source is not a directory"
  snapshot=$source
  for name in "${others[@]}"; do own_manifest "$name" || true; done
fi
[ -r "$snapshot" ] || fail "$snapshot cannot be read"
# The backup may lie in a directory that is moved aside.
exec {snapshot_fd}<"$snapshot"
[ -n "$suffix$restore_pod" ] || prepare_kubeadm
if [ -z "$suffix" ] && [ -n "$tarball" ]; then
  need_manifest kube-apiserver
  address=$(flag advertise-address "$scratch/own-kube-apiserver.yaml")
fi
data=${data:-/var/lib/etcd} endpoint=${endpoint:-https://localhost:2379}
[ -n "$suffix" ] || mkdir -p -- "$root$data"
[ -d "$root$data" ] || fail "$root$data is not there: not a control plane host"
for path in "$kubernetes" "$manifests" "$data" "${backup%/*}"; do
  [ -w "$root$path" ] || fail "no right to write to $root$path"
done
restore_pod=${restore_pod:-$root$resources/etcd-certs/configmaps/restore-etcd-pod/pod.yaml}
[ -r "$restore_pod" ] || fail "no manifest of the restore-etcd pod at $restore_pod (--restore-pod FILE; deploy/restore-etcd-pod.yaml is one)"
# A crictl that does not work must not look like containers that are gone.
[ -z "$suffix" ] || "$cri" ps -q >/dev/null || fail "$cri ps -q fails: containers cannot be waited for"

for path in "$root$kubernetes"/manifests-stopped/*/go-back.sh; do
  [ ! -e "$path" ] || say "an earlier restore did not come to its end; what brings back the state before it is in $path"
done

# The file twice: as snapshot.db, and as what is restored of it. The old data stays as well.
need=$(($(stat -Lc %s "$snapshot") * 2 / 1024)) free=$(df -Pk "$root${backup%/*}" | awk 'NR == 2 { print $4 }')
# Where that is another file system, the old data is copied.
[ "$(stat -Lc %d "$root$data")" = "$(stat -Lc %d "$root${backup%/*}")" ] ||
  need=$((need + $(du -sk "$root$data/" | cut -f 1)))
[ "$free" -gt "$need" ] || fail "$root${backup%/*} has $free KiB free and needs $need"
# Only a restore looks at all of a snapshot: one is made, and thrown away, while all still runs.
trial=$root$backup-trial-$time
"$util" snapshot restore "$snapshot" --data-dir "$trial" ${restore_flags[@]+"${restore_flags[@]}"} >"$scratch/trial" 2>&1 ||
  { cat "$scratch/trial" >&2; fail "$snapshot cannot be restored"; }
rm -rf -- "$trial"
trial=

# The certificates that the host's own scripts use, unless the environment names some.
env_file=$root$resources/etcd-certs/configmaps/etcd-scripts/etcd.env
for name in ETCDCTL_CACERT ETCDCTL_CERT ETCDCTL_KEY; do
  if [ -z "${!name:-}" ] && [ -r "$env_file" ]; then
    file=$(sed -n "s/^export $name=\"\{0,1\}\([^\"]*\)\"\{0,1\}\$/\1/p" "$env_file" | tail -n 1)
    # Inside of the pod the directory is mounted under another name.
    file=${file/\/static-pod-certs\//\/static-pod-resources\/etcd-certs\/}
    [ -z "$file" ] || export "$name=$root$file"
  fi
  if [ -n "${!name:-}" ] && [ ! -r "${!name}" ]; then fail "$name is ${!name}, which cannot be read"; fi
done
export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=$endpoint
# Data must not be moved under a member that this script cannot see.
if [ -z "$suffix" ] && [ -z "$(running etcd)" ] && "$ctl" --command-timeout=3s endpoint status >/dev/null 2>&1; then
  fail "etcd answers at $endpoint, but its process is not visible: run this script on the host itself"
fi

# 2. The static pods stop when their manifests are gone. The directory is on the same file system,
# so that each is in one of the two places.
stopped=$root$kubernetes/manifests-stopped/$time doing="making $stopped"
mkdir -p -- "${stopped%/*}"
until mkdir -- "$stopped" 2>/dev/null; do
  [ -d "$stopped" ] || fail "$stopped cannot be made"
  # Another attempt began in this second.
  sleep 1
  time=$(date +%Y-%m-%d_%H%M%S) stopped=$root$kubernetes/manifests-stopped/$time
done
undo_by 'rm -f %q' "$stopped/go-back.sh"
for name in "${others[@]}" etcd; do
  file=$name$suffix.yaml
  doing="stopping $file"
  if [ -e "$root$manifests/$file" ]; then
    echo "...stopping $file"
    move "$root$manifests/$file" "$stopped/$file"
  else
    echo "...$file is not in $manifests, so it is stopped already"
  fi
done

# 3. Nobody may have the data open when it is moved.
for name in etcd etcdctl etcd-metrics kube-controller-manager kube-apiserver kube-scheduler; do
  doing="waiting for container $name to stop"
  echo "Waiting for container $name to stop"
  end=$((SECONDS + patience))
  while id=$(running "$name") || fail "$cri ps fails"; [ -n "$id" ]; do
    [ $SECONDS -le $end ] || { echo; fail "container $name ($id) still runs after $patience s"; }
    printf .
    sleep 0.5
  done
  echo complete
done

# 4. The old data goes aside, and so does what an earlier restore has left there.
doing="setting the old data aside"
if [ -e "$root$backup" ]; then
  echo "Moving $backup of an earlier restore to $backup-$time"
  # The one of this restore makes room for it again.
  undo_by '[ ! -e %q ] || { [ ! -e %q ] || mv %q %q; mv %q %q; }' "$root$backup-$time" \
    "$root$backup" "$root$backup" "$root$backup-undone-$time" "$root$backup-$time" "$root$backup"
  mv -T -- "$root$backup" "$root$backup-$time"
  [[ $from/ != "$backup"/* ]] || from=$backup-$time${from#"$backup"}
fi
mkdir -- "$root$backup"
for path in "$root$data"/*; do
  name=${path##*/}
  # Only the restore pod needs an empty directory. Other files, such as backups, stay if they can.
  [ -e "$path" ] && [ "$name" != lost+found ] || continue
  [ "$name" = member ] || [ ${#restore_flags[@]} -eq 0 ] || continue
  echo "Moving etcd data-dir $data/$name to $backup"
  move "$path" "$root$backup/${name/#snapshot.db/old-snapshot.db}"
done
if [ -n "$from" ] && [ -e "$root$from/member" ]; then
  echo "Moving etcd data-dir $from/member to $backup/member-of-${from##*/}; the hostPath is $data again"
  move "$root$from/member" "$root$backup/member-of-${from##*/}"
fi

# 5. One member from the snapshot.
doing="copying the snapshot"
cp -L -- "/proc/self/fd/$snapshot_fd" "$root$backup/snapshot.db.part"
sync "$root$backup/snapshot.db.part"
cmp -s -- "/proc/self/fd/$snapshot_fd" "$root$backup/snapshot.db.part" || fail "$root$backup/snapshot.db.part differs from $snapshot"
mv -- "$root$backup/snapshot.db.part" "$root$backup/snapshot.db"

# Puts a manifest there in one step; the kubelet passes over names that begin with a dot.
start_pod() {
  cat >"$root$manifests/.$1.part"
  mv -- "$root$manifests/.$1.part" "$root$manifests/$1"
}
doing="starting the restore-etcd static pod"
echo "starting restore-etcd static pod"
# Newest first: the pod goes, its container ends, and only then its data is moved away.
undo_by '[ ! -e %q ] || mv %q %q' "$root$data/member" "$root$data/member" "$root$backup/restored-member"
if [ ${#restore_flags[@]} -gt 0 ]; then
  # Inside of the data directory, which may be a file system of its own.
  trial=$root$data/restoring-$time
  "$util" snapshot restore "$root$backup/snapshot.db" --data-dir "$trial" "${restore_flags[@]}" >"$scratch/trial" 2>&1 ||
    { cat "$scratch/trial" >&2; fail "$snapshot cannot be restored to $trial"; }
  chown -R --reference="$root$data" -- "$trial"
  mv -- "$trial/member" "$root$data/member"
  rmdir -- "$trial"
  sync "$root$data"
fi
# shellcheck disable=SC2016
undo_by 'while [ -n "$(running etcd)" ]; do sleep 1; done'
undo_by 'rm -f %q' "$root$manifests/etcd$suffix.yaml"
start_pod "etcd$suffix.yaml" <"$restore_pod"

doing="waiting for the restored member (its log in /var/log/pods says more)"
echo "Waiting for etcd at $endpoint to answer"
end=$((SECONDS + patience))
# The call goes through raft. Unlike `endpoint health`, it succeeds with an alarm.
ask() { "$ctl" --command-timeout=3s "$@" 2>"$scratch/health"; }
until alarms=$(ask alarm list) && served=$(ask endpoint status -w fields | sed -n 's/^"Revision" : //p'); do
  [ $SECONDS -le $end ] || { echo; cat "$scratch/health" >&2; fail "no answer at $endpoint in $patience s"; }
  printf .
  sleep 0.5
done
echo complete
# A member that has missed the directory founds an empty cluster.
[ "$served" -ge "$revision" ] || fail "etcd serves revision $served, and the restored data has $revision: check the volumes of etcd.yaml"
if [[ $alarms == *CORRUPT* ]]; then
  say "the snapshot has a CORRUPT alarm, so the member refuses requests; if this copy is sound, run: etcdctl alarm disarm"
elif [ -n "$alarms" ]; then
  doing="disarming the alarm of the snapshot"
  "$ctl" --dial-timeout="${patience}s" --command-timeout="${patience}s" alarm disarm >/dev/null
  say "the snapshot had a NOSPACE alarm, which is disarmed; it comes back unless the db fits its quota: etcdctl defrag"
fi

# 6. The keys that the restored Secrets need, before the API server starts. The operator of
# docs/operator.md has put them beside the API server's manifest.
entry=$(grep -sE '^static-pod-resources/kube-apiserver-pod-[0-9]+/encryption-config\.yaml$' "$scratch/list" || true)
if [ -n "$entry" ]; then
  doing="putting the encryption keys of the backup in place"
  keys=$root$kubernetes/encryption/config.yaml
  mkdir -p -- "${keys%/*}"
  [ ! -e "$keys" ] || move "$keys" "$keys-$time"
  tar -xzOf "$tarball" "$entry" >"$keys.part"
  undo_by 'rm -f %q' "$keys"
  mv -- "$keys.part" "$keys"
  echo "the encryption keys of the backup are in ${keys#"$root"}"
fi

# 7. The others: as they were when the backup was made, or else as they were just now.
for name in "${others[@]}"; do
  file=$name$suffix.yaml
  doing="starting $file"
  if [ -z "$tarball" ]; then
    [ -e "$scratch/own-$file" ] || { echo "$file was not in $manifests: put it back yourself"; continue; }
    echo "starting $file"
    undo_by 'rm -f %q' "$root$manifests/$file"
    start_pod "$file" <"$scratch/own-$file"
    continue
  fi
  entry=$(grep -E "^static-pod-resources/$name-pod-[0-9]+/$name-pod\.yaml$" "$scratch/list")
  # Its certificates and configuration, when the host has lost them.
  if [ ! -d "$root$kubernetes/${entry%/*}" ]; then
    tar -C "$root$kubernetes" -xzpf "$tarball" "${entry%/*}"
  fi
  echo "starting $file"
  undo_by 'rm -f %q' "$root$manifests/$file"
  tar -xzOf "$tarball" "$entry" >"$scratch/$file"
  if [ "$file" = kube-apiserver.yaml ]; then
    # The backup may be another host's, and kubeadm writes the host's address into the manifest.
    theirs=$(flag advertise-address "$scratch/$file")
    [ -z "$theirs" ] || sed -i -E "/advertise-address|bind-address|host: /s/${theirs//./\\.}/$address/" "$scratch/$file"
    cp -- "$scratch/$file" "$root$kubernetes/$entry"
  fi
  start_pod "$file" <"$scratch/$file"
  echo "$entry"
done
# This was the end of earlier attempts too: their ways back would lead to the wrong data.
rm -f -- "$root$kubernetes"/manifests-stopped/*/go-back.sh
echo "restored $snapshot as a cluster of one member; the old data is in $backup, the old manifests in ${stopped#"$root"}"
for path in "$root$backup"-*; do [ ! -d "$path" ] || echo "the data from before an earlier restore is in ${path#"$root"}"; done
echo "with the operator, patch etcd now (docs/operator.md); without it, add each other member, its data directory empty: etcdctl member add NAME --peer-urls=URL --learner --promote-when-ready"
