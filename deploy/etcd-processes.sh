#!/usr/bin/env bash
# Lists the etcd processes on this host with their client URLs:
#
#   etcd-processes.sh [URL]
#
# Prints one tab-separated line per process: PID, --listen-client-urls, data directory on the host,
# and systemd unit or pod. Flags take precedence over ETCD_ variables. With a URL, prints only the
# process that listens on it, and exits with 1 if there is none. ETCD is the name of the binary
# (default: etcd). Only root can see the processes of other users.
set -euo pipefail

binary_name=${ETCD:-etcd}
url_filter=${1:-}
exit_code=1

# Prints a setting of the current process, from $args or $environment (one item per line).
read_setting() { # FLAG DEFAULT
  local value variable
  value=$(sed -n "/^--\{0,1\}$1\$/{n;p;}; s/^--\{0,1\}$1=//p" <<<"$args")
  if [ -z "$value" ]; then
    variable=ETCD_$(tr a-z- A-Z_ <<<"$1")
    value=$(sed -n "s/^$variable=//p" <<<"$environment")
  fi
  echo "${value:-$2}"
}

# Translates a path in the current process's container to a path on the host, by comparing their
# mount tables. Fields 3 to 5 of mountinfo are the device, the path within the file system, and the
# mount point.
to_host_path() { # PATH
  awk -v path="$1" '
    function contains(dir, file) {
      return dir == "/" || index(file "/", dir "/") == 1
    }
    function replace_prefix(old, new, file) {
      return (new == "/" ? "" : new) substr(file, old == "/" ? 1 : length(old) + 1)
    }

    # Mounts of the container: find the innermost one that contains the path.
    NR == FNR {
      if (contains($5, path) && length($5) >= length(mount_point)) {
        mount_point = $5
        device = $3
        device_path = replace_prefix($5, $4, path)
      }
      next
    }

    # Mounts of the host: find the first one that exposes the same directory.
    $3 == device && contains($4, device_path) && host_path == "" {
      host_path = replace_prefix($4, $5, device_path)
    }

    END { print (host_path == "" ? path " (in the container)" : host_path) }
  ' "$process/mountinfo" /proc/self/mountinfo
}

for process in /proc/[0-9]*; do
  [ "$(cat "$process/comm" 2>/dev/null || true)" = "$binary_name" ] || continue

  # The process may exit at any moment, and another user's process is unreadable.
  args=$(tr '\0' '\n' 2>/dev/null <"$process/cmdline") || continue
  environment=$(tr '\0' '\n' 2>/dev/null <"$process/environ") || environment=
  urls=$(read_setting listen-client-urls http://localhost:2379)
  [ -z "$url_filter" ] || [[ ,$urls, == *",$url_filter,"* ]] || continue

  data_dir=$(read_setting data-dir "$(read_setting name default).etcd")
  [[ $data_dir == /* ]] || data_dir=$(readlink "$process/cwd" || echo ?)/$data_dir
  # In a container, the directory may have a different path than on the host.
  if [ -d "$process/root$data_dir" ] && [ ! "$process/root$data_dir" -ef "$data_dir" ]; then
    data_dir=$(to_host_path "$data_dir")
  fi

  owner=$(sed -n 's#^[0-9]*:[^:]*:.*/\([^/]*\)$#\1#p' "$process/cgroup" 2>/dev/null | head -n 1 || true)
  printf '%s\t%s\t%s\t%s\n' "${process#/proc/}" "$urls" "$data_dir" "${owner:--}"
  exit_code=0
done

[ -z "$url_filter" ] || exit $exit_code
