#!/usr/bin/env bash
# Replaces one member of a cluster, under load: docs/rolling.md says when and why.
#
#   roll.sh --member HOST:PORT --endpoints HOST:PORT,... --stop CMD --start CMD [--swap CMD]
#           [--timeout SECONDS]
#
# The stop command returns once the member has exited, as systemctl's does.
#
# Checks that every voter is healthy and no alarm is raised, transfers leadership, runs
# the stop command, waits until the member is gone, runs the swap and the start command, and
# waits until the member is healthy and has applied what the cluster had. Exits with 1, with
# nothing stopped, if the cluster is not ready for it. TLS and users come from etcdctl's
# variables (ETCDCTL_CACERT, ETCDCTL_CERT, ETCDCTL_KEY, ETCDCTL_USER); ETCDCTL names the binary.
set -euo pipefail

ctl=${ETCDCTL:-etcdctl} member= endpoints= stop= start= swap=: patience=120
while [ $# -gt 0 ]; do
  case $1 in
    --member) member=$2 ;;
    --endpoints) endpoints=$2 ;;
    --stop) stop=$2 ;;
    --start) start=$2 ;;
    --swap) swap=$2 ;;
    --timeout | --patience) patience=$2 ;;
    *) echo "roll: $1 is not one of --member --endpoints --stop --start --swap --timeout" >&2; exit 2 ;;
  esac
  shift 2
done
for needed in member endpoints stop start; do
  [ -n "${!needed}" ] || { echo "roll: --$needed is missing" >&2; exit 2; }
done

say() { echo "roll: $*" >&2; }
fail() { say "$*"; exit 1; }
ask() { local of=$1; shift; "$ctl" --endpoints="$of" --command-timeout=3s "$@" 2>/dev/null; }
healthy() { ask "$1" endpoint health >/dev/null; }
field() {
  local lines
  lines=$(ask "$1" endpoint status -w fields | sed -n "s/^\"$2\" : //p")
  printf '%s\n' "${lines%%$'\n'*}"
}
# Waits for a command to succeed.
await() {
  local what=$1 end=$((SECONDS + patience)); shift
  until "$@"; do
    [ $SECONDS -le $end ] || fail "timed out after $patience s waiting until $what"
    sleep 0.2
  done
}

# 1. Check that the cluster can tolerate the loss of one member.
others=$(tr , '\n' <<<"$endpoints" | grep -vxF "$member" || true)
[ -n "$others" ] || fail "no endpoint other than $member: list all members in --endpoints. A single-member cluster only needs a restart"
for endpoint in $member $others; do
  healthy "$endpoint" || fail "$endpoint is not healthy; nothing was stopped"
done
# A voter that is not among the endpoints may be down.
members=$(ask "$member" member list) || fail "cannot list the members; nothing was stopped"
checked=$(for endpoint in $member $others; do printf '%x\n' "$(field "$endpoint" MemberID)"; done) ||
  fail "cannot read the IDs of the endpoints; nothing was stopped"
for id in $(sed '/, true$/d; s/,.*//; s/^0*//' <<<"$members"); do
  grep -qxF "$id" <<<"$checked" || fail "voter $id is not among the healthy --endpoints; nothing was stopped"
done
alarms=$(ask "$member" alarm list) || fail "cannot list the alarms of $member; nothing was stopped"
[ -z "$alarms" ] || fail "an alarm is raised; nothing was stopped"

# 2. Leadership goes to another voter, so that stopping the member causes no election.
# A member that does not answer, or knows no leader, may lead.
follows() {
  local status id leader
  status=$(ask "$1" endpoint status -w fields) || return 1
  id=$(sed -n '/^"MemberID" : /{s///p;q}' <<<"$status")
  leader=$(sed -n '/^"Leader" : /{s///p;q}' <<<"$status")
  [ "${leader:-0}" != 0 ] && [ "$leader" != "$id" ]
}
hand_over() {
  follows "$member" && return
  for heir in $others; do
    [ "$(field "$heir" IsLearner)" = true ] && continue
    id=$(printf %x "$(field "$heir" MemberID)")
    say "$member may be the leader; transferring leadership to $id at $heir"
    ask "$member" move-leader "$id" >/dev/null && break
  done
  follows "$member"
}
await "$member has transferred leadership; nothing was stopped" hand_over

# 3. Stop, swap, start.
has_index() { before=$(field "${others%%$'\n'*}" RaftIndex); [ -n "$before" ]; }
await "another member reports its index; nothing was stopped" has_index
say "stopping $member"
bash -c "$stop"
gone() { ! ask "$member" endpoint status >/dev/null; }
await "$member is gone" gone
bash -c "$swap"
say "starting $member"
bash -c "$start"

# 4. Wait until it serves a linearizable read and has applied the index from before the stop.
await "$member is healthy" healthy "$member"
caught_up() { local at; at=$(field "$member" RaftAppliedIndex); [ -n "$at" ] && [ "$at" -ge "$before" ]; }
await "$member has caught up" caught_up
for endpoint in $others; do await "$endpoint is healthy" healthy "$endpoint"; done
say "$member is back, at index $(field "$member" RaftAppliedIndex)"
