#!/usr/bin/env bash
# Restarts or upgrades the members of a cluster that is serving traffic, one at a time. See
# docs/guides/cluster.md and docs/migration/rolling.md for examples.
set -euo pipefail

print_usage() {
  cat <<'USAGE'
Usage: roll.sh [OPTION...] --unit NAME [--swap COMMAND]
       roll.sh [OPTION...] --stop COMMAND [--swap COMMAND] --start COMMAND

For each voter: checks that all voters are healthy and no alarm is raised, transfers leadership,
runs the commands, and waits until the member has caught up. Exits with 1 at the first failure.

The commands run on this machine, with the host of the member's client URL in $HOST. The stop
command must not return until the old process has exited, like systemctl.

  --unit NAME          stop and start this systemd unit with `ssh root@$HOST systemctl`
  --endpoints URL,...  members of the cluster (default: ETCDCTL_ENDPOINTS)
  --member URL         roll only this member; --endpoints must then list all voters
  --timeout SECONDS    how long to wait for each step (default: 120)

TLS settings and credentials come from ETCDCTL_CACERT, ETCDCTL_CERT, ETCDCTL_KEY and ETCDCTL_USER.
ETCDCTL is the etcdctl binary to use.
USAGE
}

log() { echo "roll: $*" >&2; }
fail() { log "$*"; exit 1; }
usage_error() { log "$*; see --help"; exit 2; }

etcdctl=${ETCDCTL:-etcdctl}
member=
endpoints=${ETCDCTL_ENDPOINTS:-}
unit=
stop=
start=
swap=
timeout_secs=120
# What an error reports if it occurs before the current member is stopped.
progress="nothing was stopped"

while [ $# -gt 0 ]; do
  case $1 in
    --member) member=${2:-} ;;
    --endpoints) endpoints=${2:-} ;;
    --unit) unit=${2:-} ;;
    --stop) stop=${2:-} ;;
    --start) start=${2:-} ;;
    --swap) swap=${2:-} ;;
    --timeout | --patience) timeout_secs=${2:-} ;;
    -h | --help) print_usage; exit ;;
    *) usage_error "unknown option $1" ;;
  esac
  [ -n "${2:-}" ] || usage_error "$1 needs a value"
  shift 2
done

[ -n "$endpoints" ] || usage_error "set --endpoints or ETCDCTL_ENDPOINTS"
[[ $timeout_secs =~ ^[0-9]+$ ]] || usage_error "--timeout must be a number of seconds"
if [ -n "$unit" ]; then
  [ -z "$stop$start" ] || usage_error "--unit cannot be combined with --stop or --start"
  stop="ssh root@\$HOST systemctl stop $unit"
  start="ssh root@\$HOST systemctl start $unit"
elif [ -z "$stop" ] || [ -z "$start" ]; then
  usage_error "pass --unit, or --stop and --start"
fi

# IPv6 endpoints look like file name patterns.
set -o noglob

# Passes variables, because etcdctl rejects a flag whose variable the caller has exported.
run_etcdctl() { # ENDPOINTS ARGUMENT...
  ETCDCTL_ENDPOINTS=$1 ETCDCTL_COMMAND_TIMEOUT=${ETCDCTL_COMMAND_TIMEOUT:-3s} "$etcdctl" "${@:2}" 2>/dev/null
}

is_healthy() { run_etcdctl "$1" endpoint health >/dev/null; }

# Prints one field of `etcdctl endpoint status`.
status_field() { # ENDPOINT FIELD
  local lines
  lines=$(run_etcdctl "$1" endpoint status -w fields | sed -n "s/^\"$2\" : //p")
  printf '%s\n' "${lines%%$'\n'*}"
}

# Retries a command until it succeeds, and exits on timeout.
wait_until() { # DESCRIPTION COMMAND...
  local description=$1
  local deadline=$((SECONDS + timeout_secs))
  shift
  until "$@"; do
    [ $SECONDS -le $deadline ] || fail "timed out after $timeout_secs s waiting until $description"
    sleep 0.2
  done
}

# Exits unless every voter is healthy and no alarm is raised.
check_cluster() {
  other_endpoints=$(tr , '\n' <<<"$endpoints" | grep -vxF "$member" || true)
  [ -n "$other_endpoints" ] || fail "no endpoint other than $member: list all members in --endpoints. A single-member cluster only needs a restart"

  # An alarm also fails the health check, so report it first.
  alarms=$(run_etcdctl "$member" alarm list) || fail "cannot list the alarms, so $member is not healthy; $progress"
  [ -z "$alarms" ] || fail "an alarm is raised (${alarms//$'\n'/, }); $progress"
  for endpoint in $member $other_endpoints; do
    is_healthy "$endpoint" || fail "$endpoint is not healthy; $progress"
  done

  # A voter that is missing from --endpoints has not been checked, and may be down.
  members=$(run_etcdctl "$member" member list) || fail "cannot list the members; $progress"
  healthy_ids=$(for endpoint in $member $other_endpoints; do printf '%x\n' "$(status_field "$endpoint" MemberID)"; done) ||
    fail "cannot read the IDs of the endpoints; $progress"
  # The lines of learners end in ", true".
  for id in $(sed '/, true$/d; s/,.*//; s/^0*//' <<<"$members"); do
    grep -qxF "$id" <<<"$healthy_ids" || fail "voter $id is not among the healthy --endpoints; $progress"
  done
}

# Fails if the member does not respond or reports no leader, because it may then be the leader.
is_follower() {
  local status id leader
  status=$(run_etcdctl "$1" endpoint status -w fields) || return 1
  id=$(sed -n '/^"MemberID" : /{s///p;q}' <<<"$status")
  leader=$(sed -n '/^"Leader" : /{s///p;q}' <<<"$status")
  [ "${leader:-0}" != 0 ] && [ "$leader" != "$id" ]
}

# Transfers leadership to another voter, so that stopping the member causes no election.
transfer_leadership() {
  is_follower "$member" && return
  for candidate in $other_endpoints; do
    [ "$(status_field "$candidate" IsLearner)" = true ] && continue
    id=$(printf %x "$(status_field "$candidate" MemberID)")
    log "$member may be the leader; transferring leadership to $id at $candidate"
    run_etcdctl "$member" move-leader "$id" >/dev/null && break
  done
  is_follower "$member"
}

record_raft_index() {
  index_before_stop=$(status_field "${other_endpoints%%$'\n'*}" RaftIndex)
  [ -n "$index_before_stop" ]
}

is_unreachable() { ! run_etcdctl "$member" endpoint status >/dev/null; }

has_caught_up() {
  local applied_index
  applied_index=$(status_field "$member" RaftAppliedIndex)
  [ -n "$applied_index" ] && [ "$applied_index" -ge "$index_before_stop" ]
}

run_user_command() { # COMMAND
  local host=${member#*://}
  host=${host%:*}
  HOST=${host//[][]/} bash -c "$1" || fail "the command for $member failed, and the member may be down: $1"
}

roll_member() {
  check_cluster
  wait_until "$member has transferred leadership; $progress" transfer_leadership
  wait_until "another member reports its index; $progress" record_raft_index

  log "stopping $member"
  run_user_command "$stop"
  wait_until "$member is gone" is_unreachable
  run_user_command "$swap"
  log "starting $member"
  run_user_command "$start"

  wait_until "$member is healthy" is_healthy "$member"
  wait_until "$member has caught up" has_caught_up
  for endpoint in $other_endpoints; do
    wait_until "$endpoint is healthy" is_healthy "$endpoint"
  done
  log "$member is back, at index $(status_field "$member" RaftAppliedIndex)"
}

roll_all_voters() {
  local member_list voters voter followers= leaders=
  member_list=$(run_etcdctl "$endpoints" member list) ||
    fail "cannot list the members; \`etcdctl member list\` shows why; $progress"
  # The columns are the ID, status, name, peer URLs, client URLs and whether it is a learner.
  voters=$(awk -F ', ' '$6 != "true" { sub(/,.*/, "", $5); print $5 }' <<<"$member_list")
  [ "$(wc -w <<<"$voters")" -ge 3 ] ||
    fail "a cluster with fewer than three started voters cannot spare one; $progress"
  awk -F ', ' '$6 == "true" { print "roll: skipping learner " $1 "; restart it yourself" }' <<<"$member_list" >&2
  endpoints=${voters//$'\n'/,}

  # The leader goes last, so that leadership moves only once.
  for voter in $voters; do
    if is_follower "$voter"; then followers+=" $voter"; else leaders+=" $voter"; fi
  done
  for member in $followers $leaders; do
    roll_member
    progress="the remaining members were not stopped"
  done
  log "all voters are done"
}

if [ -n "$member" ]; then roll_member; else roll_all_voters; fi
