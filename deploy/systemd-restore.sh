#!/usr/bin/env bash
# Restores a snapshot into a new directory, and makes that the data directory of etcd's systemd
# unit. See docs/migration/systemd.md for when to use it, and for the steps before and after.
#
#   systemd-restore.sh [--root DIR] [--unit NAME] [--name NAME] [--peer-urls URLS]
#                      [--bump-revision N] --to DIRECTORY FILE
#
# The old directory is not touched. The snapshot is restored, and fully verified, while the unit
# still runs. Then the unit is stopped, the line that sets the data directory is changed
# (--data-dir in ExecStart, or ETCD_DATA_DIR in the unit, a drop-in, or its EnvironmentFile), and
# the unit is started. The new directory gets the owner and mode of the old one. The name and peer
# URLs default to the unit's settings. --root is where the host's file system is mounted. SYSTEMCTL
# and ETCDUTL are the binaries to use.
set -euo pipefail

etcdutl=${ETCDUTL:-etcdutl}
systemctl=${SYSTEMCTL:-systemctl}
root=
unit=etcd
name=
peer_urls=
new_dir=
snapshot=
bump=
bump_flags=()

log() { echo "systemd-restore: $*" >&2; }
usage_error() { log "$*"; exit 2; }

while [ $# -gt 0 ]; do
  case $1 in
    --root | --unit | --name | --peer-urls | --bump-revision | --to)
      [ $# -ge 2 ] || usage_error "$1 needs a value"
      case $1 in
        --root) root=${2%/} ;;
        --unit) unit=${2%.service} ;;
        --name) name=$2 ;;
        --peer-urls) peer_urls=$2 ;;
        --bump-revision) bump=$2 ;;
        --to) new_dir=${2%/} ;;
      esac
      shift 2 ;;
    -*) usage_error "$1 is not one of --root --unit --name --peer-urls --bump-revision --to" ;;
    *)
      [ -z "$snapshot" ] || usage_error "expected one file, got $snapshot and $1"
      snapshot=$1
      shift ;;
  esac
done

[ -n "$snapshot" ] || usage_error "no snapshot file was given"
[ -z "$root" ] || root=$(realpath -m -- "$root")
[[ $new_dir =~ ^/[A-Za-z0-9._/-]+$ ]] ||
  usage_error "--to must be an absolute path of letters, digits and ._/- to a new directory on this host"

timestamp=$(date +%Y-%m-%d_%H%M%S)
drop_in=$root/etc/systemd/system/$unit.service.d/restored.conf
temp_dir=$(mktemp -d)

# The progress so far, which determines what on_exit does.
config_file=
restored_path=
is_config_changed=
is_unit_stopped=

# After a failure, prints the rollback commands if the unit was stopped, and otherwise cleans up.
on_exit() {
  local code=$?
  rm -rf -- "$temp_dir"
  [ "$code" -ne 0 ] || return 0

  if [ -n "$is_unit_stopped" ]; then
    log "the unit is stopped, or does not start with $new_dir; see journalctl -u $unit"
    log "to go back to the old data, which was not touched, run:"
    [ -z "$is_config_changed" ] || printf '  cp -p %q %q\n' "$config_file.$timestamp" "$config_file" >&2
    printf '  %q daemon-reload\n  %q restart %q\n' "$systemctl" "$systemctl" "$unit" >&2
  else
    [ -z "$restored_path" ] || rm -rf -- "$restored_path"
    log "nothing was changed"
  fi
}
trap on_exit EXIT
trap 'exit 130' INT TERM
fail() { log "$*"; exit 1; }

# 1. Read the unit's configuration: the unit file, its drop-ins and its environment files.
[ -r "$snapshot" ] || fail "$snapshot cannot be read"
# The settings of a supervised host are generated, so the next renewal would bring back the old data.
if [ "$unit" = etcd-supervised ] || [ -L "$root/etc/systemd/system/multi-user.target.wants/$unit-supervised.service" ]; then
  fail "this host runs etcd-supervised; follow \"Restore a backup\" in docs/guides/cluster.md"
fi
# A failed restore deletes the new directory, so it must not exist yet. Normalize the path first,
# because one such as new/../old would hide an existing directory.
[ ! -e "$(realpath -m -- "$root$new_dir")" ] || fail "$root$new_dir already exists; choose a new directory"

unit_files=()
for directory in etc/systemd/system usr/lib/systemd/system lib/systemd/system; do
  if [ -f "$root/$directory/$unit.service" ]; then
    unit_files+=("$root/$directory/$unit.service")
    break
  fi
done
[ ${#unit_files[@]} -gt 0 ] || fail "there is no unit $unit.service"
for path in "$root/etc/systemd/system/$unit.service.d"/*.conf; do
  [ ! -f "$path" ] || unit_files+=("$path")
done
while read -r path; do
  [ ! -f "$root$path" ] || unit_files+=("$root$path")
done < <(sed -n 's/^EnvironmentFile=-\{0,1\}//p' "${unit_files[@]}")

# Prints the last value that the unit's files give a setting, either as a flag or as a variable.
read_setting() { # FLAG
  local variable
  variable=ETCD_$(tr a-z- A-Z_ <<<"$1")
  sed -nE "/^#/d; s/.*[[:space:]]--?$1[= ]\"?([^ \"\\]+).*/\1/p; s/^(.*[=\" \t])?$variable=\"?([^ \"]*).*/\2/p" "${unit_files[@]}" | tail -n 1
}

data_dir_pattern='^([^#].*)?[[:space:]]--?data-dir[= ]|^([^#].*[=" \t])?ETCD_DATA_DIR='
matching_files=$(grep -lE -- "$data_dir_pattern" "${unit_files[@]}" || true)
[ "$(grep -hcE -- "$data_dir_pattern" "${unit_files[@]}" | awk '{ n += $1 } END { print n }')" = 1 ] ||
  fail "exactly one line must set the data directory of $unit; it is set in: ${matching_files:-no file}"
config_file=$matching_files
old_dir=$(read_setting data-dir)

case $config_file in
  "$root"/etc/*) [ -w "$config_file" ] || fail "no permission to change $config_file" ;;
  *) fail "$config_file belongs to a package: copy it to /etc/systemd/system and run again" ;;
esac
[ -d "$root$old_dir" ] || fail "the data directory of $unit is not a directory: $old_dir"
[ -z "$(read_setting wal-dir)" ] ||
  fail "$unit would use its old log in $(read_setting wal-dir) with the restored data; restore without this script (docs/migration/systemd.md)"

name=${name:-$(read_setting name)}
name=${name:-default}
name=${name//%H/$(uname -n)}
peer_urls=${peer_urls:-$(read_setting initial-advertise-peer-urls)}
peer_urls=${peer_urls:-http://localhost:2380}

# 2. Restore into the new directory. Watchers relist only if the new revision is higher than any
# they have seen. By default it is derived from the clock (10,000 per second since 1970), which
# exceeds the revisions of the old cluster, even if that cluster was itself restored this way.
if [ -z "$bump" ]; then
  snapshot_revision=$("$etcdutl" snapshot status "$snapshot" -w fields | sed -n 's/^"Revision" : //p') ||
    fail "$snapshot cannot be restored"
  bump=$(($(date +%s%N) / 100000 - snapshot_revision))
  [ "$bump" -gt 0 ] || bump=1000000000
fi
[ "$bump" = 0 ] || bump_flags=(--bump-revision="$bump" --mark-compacted)

restored_path=$root$new_dir
# etcdutl would create missing parent directories with a mode that lets only root enter them.
(umask 022 && mkdir -p -- "${restored_path%/*}/")

initial_cluster=
for url in ${peer_urls//,/ }; do
  initial_cluster+=${initial_cluster:+,}$name=$url
done
if ! "$etcdutl" snapshot restore "$snapshot" --data-dir="$restored_path" --name="$name" \
  --initial-cluster="$initial_cluster" --initial-advertise-peer-urls="$peer_urls" \
  --initial-cluster-token="restored-$timestamp" \
  ${bump_flags[@]+"${bump_flags[@]}"} >"$temp_dir/log" 2>&1; then
  cat "$temp_dir/log" >&2
  fail "$snapshot cannot be restored"
fi

# Copy the owner and mode of the old directory, and check that the owner can reach the new one.
chown -R --reference="$root$old_dir" -- "$restored_path" ||
  fail "no permission to give $restored_path the owner of $old_dir"
chmod --reference="$root$old_dir" -- "$restored_path"
if [ "$(id -u)" = 0 ] && command -v setpriv >/dev/null; then
  owner=$(stat -c %u -- "$restored_path")
  groups=$(id -G "$owner" 2>/dev/null || stat -c %g -- "$restored_path")
  (cd "$root/" && setpriv --reuid "$owner" --regid "${groups%% *}" --groups "${groups// /,}" test -x ".$new_dir") || {
    rm -r -- "$restored_path"
    fail "the owner of $old_dir cannot reach $new_dir; choose another directory, such as one in /var/lib"
  }
fi

grep '^warning: ' "$temp_dir/log" >&2 || true
log "restored $snapshot to $new_dir, for member $name at $peer_urls"

# 3. Stop the unit, point it at the new directory, and start it.
is_unit_stopped=1
"$systemctl" stop "$unit" || fail "failed to stop $unit"

cp -p -- "$config_file" "$config_file.$timestamp"
cp -p -- "$config_file" "$config_file.part"
sed -E "/$data_dir_pattern/s#(data-dir[= ]\"?|ETCD_DATA_DIR=\"?)$old_dir/?([ \"]|\$)#\1$new_dir\2#" \
  "$config_file.$timestamp" >"$config_file.part"
is_config_changed=1
mv -- "$config_file.part" "$config_file"

# A unit with ProtectSystem may need permission to write to the new directory. Paths from earlier
# restores are kept, so that a rollback works. The "-" makes systemd ignore a missing directory.
if grep -q '^ProtectSystem=' "${unit_files[@]}"; then
  mkdir -p -- "${drop_in%/*}"
  printf '[Service]\nReadWritePaths=-%s\n' "$new_dir" >>"$drop_in"
fi
[ "$(read_setting data-dir)" = "$new_dir" ] || fail "$config_file could not be changed to $new_dir"
log "$config_file now points to $new_dir; the previous version is $config_file.$timestamp"

"$systemctl" daemon-reload || fail "systemctl daemon-reload failed"
"$systemctl" start "$unit" || fail "failed to start $unit"
"$systemctl" is-active --quiet "$unit" || fail "$unit did not stay up"
log "$unit runs with the restored data in $new_dir; the old data is in $old_dir"
