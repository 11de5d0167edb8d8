#!/usr/bin/env bash
# Replaces one member of a cluster that is serving traffic. See docs/migration/rolling.md for when to use it.
#
#   roll.sh --member HOST:PORT --endpoints HOST:PORT,... --stop CMD --start CMD [--swap CMD]
#           [--timeout SECONDS]
#
# The stop command must not return until the member has exited, like `systemctl stop`.
#
# Checks that every voter is healthy and no alarm is raised, transfers leadership, runs the stop
# command, waits until the member is unreachable, runs the swap and start commands, and waits until
# the member is healthy and has caught up. If the cluster is not ready, exits with 1 without
# stopping anything. TLS settings and credentials come from etcdctl's variables (ETCDCTL_CACERT,
# ETCDCTL_CERT, ETCDCTL_KEY, ETCDCTL_USER). ETCDCTL is the etcdctl binary to use.
set -euo pipefail

etcdctl=${ETCDCTL:-etcdctl}
member=
endpoints=
stop=
start=
swap=:
timeout_secs=120

while [ $# -gt 0 ]; do
  case $1 in
    --member) member=$2 ;;
    --endpoints) endpoints=$2 ;;
    --stop) stop=$2 ;;
    --start) start=$2 ;;
    --swap) swap=$2 ;;
    --timeout | --patience) timeout_secs=$2 ;;
    *) echo "roll: $1 is not one of --member --endpoints --stop --start --swap --timeout" >&2; exit 2 ;;
  esac
  shift 2
done

for required_flag in member endpoints stop start; do
  [ -n "${!required_flag}" ] || { echo "roll: --$required_flag is missing" >&2; exit 2; }
done

log() { echo "roll: $*" >&2; }
fail() { log "$*"; exit 1; }

run_etcdctl() { # ENDPOINT ARGUMENT...
  local endpoint=$1
  shift
  "$etcdctl" --endpoints="$endpoint" --command-timeout=3s "$@" 2>/dev/null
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

# 1. Check that the cluster can tolerate the loss of one member.
other_endpoints=$(tr , '\n' <<<"$endpoints" | grep -vxF "$member" || true)
[ -n "$other_endpoints" ] || fail "no endpoint other than $member: list all members in --endpoints. A single-member cluster only needs a restart"
for endpoint in $member $other_endpoints; do
  is_healthy "$endpoint" || fail "$endpoint is not healthy; nothing was stopped"
done

# A voter that is missing from --endpoints has not been checked, and may be down.
members=$(run_etcdctl "$member" member list) || fail "cannot list the members; nothing was stopped"
healthy_ids=$(for endpoint in $member $other_endpoints; do printf '%x\n' "$(status_field "$endpoint" MemberID)"; done) ||
  fail "cannot read the IDs of the endpoints; nothing was stopped"
# The lines of learners end in ", true".
for id in $(sed '/, true$/d; s/,.*//; s/^0*//' <<<"$members"); do
  grep -qxF "$id" <<<"$healthy_ids" || fail "voter $id is not among the healthy --endpoints; nothing was stopped"
done

alarms=$(run_etcdctl "$member" alarm list) || fail "cannot list the alarms of $member; nothing was stopped"
[ -z "$alarms" ] || fail "an alarm is raised; nothing was stopped"

# 2. Transfer leadership to another voter, so that stopping the member causes no election.

# Fails if the member does not respond or reports no leader, because it may then be the leader.
is_follower() {
  local status id leader
  status=$(run_etcdctl "$1" endpoint status -w fields) || return 1
  id=$(sed -n '/^"MemberID" : /{s///p;q}' <<<"$status")
  leader=$(sed -n '/^"Leader" : /{s///p;q}' <<<"$status")
  [ "${leader:-0}" != 0 ] && [ "$leader" != "$id" ]
}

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
wait_until "$member has transferred leadership; nothing was stopped" transfer_leadership

# 3. Stop the member, run the swap command, and start the member again.
record_raft_index() {
  index_before_stop=$(status_field "${other_endpoints%%$'\n'*}" RaftIndex)
  [ -n "$index_before_stop" ]
}
wait_until "another member reports its index; nothing was stopped" record_raft_index

log "stopping $member"
bash -c "$stop"
is_unreachable() { ! run_etcdctl "$member" endpoint status >/dev/null; }
wait_until "$member is gone" is_unreachable

bash -c "$swap"
log "starting $member"
bash -c "$start"

# 4. Wait until the member serves a linearizable read and has applied the recorded index.
has_caught_up() {
  local applied_index
  applied_index=$(status_field "$member" RaftAppliedIndex)
  [ -n "$applied_index" ] && [ "$applied_index" -ge "$index_before_stop" ]
}
wait_until "$member is healthy" is_healthy "$member"
wait_until "$member has caught up" has_caught_up
for endpoint in $other_endpoints; do
  wait_until "$endpoint is healthy" is_healthy "$endpoint"
done
log "$member is back, at index $(status_field "$member" RaftAppliedIndex)"
