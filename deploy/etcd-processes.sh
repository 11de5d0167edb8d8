#!/usr/bin/env bash
# The etcd processes of this host, identified by their client addresses:
#
#   etcd-processes.sh [URL]
#
# One line each: process id, --listen-client-urls, data directory on the host, and the systemd unit or pod it
# belongs to, separated by tabs. Flags take precedence over ETCD_ variables. With a URL, prints
# only the process that listens there, and exits with 1 if there is none. ETCD is the name of
# the binary (default: etcd). Only root can see the processes of other users.
set -euo pipefail
program=${ETCD:-etcd} wanted=${1:-} found=1

# The setting of a process, from its flags (one per line) or its environment.
setting() {
  local value variable
  value=$(sed -n "/^--\{0,1\}$1\$/{n;p;}; s/^--\{0,1\}$1=//p" <<<"$args")
  if [ -z "$value" ]; then
    variable=ETCD_$(tr a-z- A-Z_ <<<"$1")
    value=$(sed -n "s/^$variable=//p" <<<"$environment")
  fi
  echo "${value:-$2}"
}

# The host's path of a directory of the process, found by the mounts of both. Fields 3 to 5 of a
# mount are its device, its path in the file system, and its mount point.
on_host() {
  awk -v path="$1" '
    function below(top, rest) { return top == "/" || index(rest "/", top "/") == 1 }
    function move(from, to, rest) { return (to == "/" ? "" : to) substr(rest, from == "/" ? 1 : length(from) + 1) }
    NR == FNR { if (below($5, path) && length($5) >= length(point)) { point = $5; device = $3; inner = move($5, $4, path) }; next }
    $3 == device && below($4, inner) && found == "" { found = move($4, $5, inner) }
    END { print (found == "" ? path " (in the container)" : found) }' "$process/mountinfo" /proc/self/mountinfo
}

for process in /proc/[0-9]*; do
  [ "$(cat "$process/comm" 2>/dev/null || true)" = "$program" ] || continue
  # The process may exit at any moment, and another user's process is unreadable.
  args=$(tr '\0' '\n' 2>/dev/null <"$process/cmdline") || continue
  environment=$(tr '\0' '\n' 2>/dev/null <"$process/environ") || environment=
  urls=$(setting listen-client-urls http://localhost:2379)
  [ -z "$wanted" ] || [[ ,$urls, == *",$wanted,"* ]] || continue
  data=$(setting data-dir "$(setting name default).etcd")
  [[ $data == /* ]] || data=$(readlink "$process/cwd" || echo ?)/$data
  # A container has another name for the directory than the host.
  if [ -d "$process/root$data" ] && [ ! "$process/root$data" -ef "$data" ]; then data=$(on_host "$data"); fi
  owner=$(sed -n 's#^[0-9]*:[^:]*:.*/\([^/]*\)$#\1#p' "$process/cgroup" 2>/dev/null | head -n 1 || true)
  printf '%s\t%s\t%s\t%s\n' "${process#/proc/}" "$urls" "$data" "${owner:--}"
  found=0
done
[ -z "$wanted" ] || exit $found
