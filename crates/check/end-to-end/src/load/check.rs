//! Checks a history against every [`Rule`]. The checker uses no clock and does no I/O.
//!
//! Revisions give the order of all writes, so no search for a linearization is needed. The checker
//! replays the watch events, and compares each response with the state at its revision.

mod availability;
#[cfg(test)]
mod tests;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use super::history::{
    Event, History, KEY_PREFIX, LEASE_IDS, LEASE_KEY_PREFIX, LONG_TTL_SECS, Op, Request, Response,
    ResponseKind, Row, Rows, Write,
};

pub use mainstay_watch_protocol::Rule as WatchRule;

/// A property that every history must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// Every watch stream follows the watch protocol. A revision has the same events on every
    /// member, and after every restart.
    Watch(WatchRule),
    /// A write or linearizable read is not older than any earlier response, of any kind.
    ResponsesAreFresh,
    /// The revision of every response is in the history of events.
    RevisionsAreKept,
    /// An acknowledged write has exactly its expected events, at the revision of its response.
    AcknowledgedWritesApply,
    /// Every other revision is the complete effect of a lease's end, or of a failed write that was
    /// sent before. None of these takes effect twice.
    ChangesHaveCauses,
    /// A read returns the values and metadata that the keys had at its revision.
    ReadsMatchEvents,
    /// The leases are those granted and not revoked, and no key outlives its lease.
    LeasesMatchRequests,
    /// A lease lasts for its TTL after each grant or renewal was sent.
    LeasesDoNotExpireEarly,
    /// Reads below an acknowledged compaction are rejected.
    CompactionsPersist,
    /// Writes and linearizable reads fail only during an election or an announced fault.
    FailuresHaveCauses,
}

/// The rules that a history breaks.
#[derive(Debug, Default, thiserror::Error)]
pub struct Violations {
    /// The first violation of each rule.
    pub examples: BTreeMap<Rule, String>,
}

impl fmt::Display for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (rule, example) in &self.examples {
            writeln!(f, "{rule:?} is violated: {example:.3000}")?;
        }
        Ok(())
    }
}

/// Counts of what was checked in a correct history.
#[derive(Clone, Debug, Default)]
pub struct LoadReport {
    /// Acknowledged writes.
    pub acknowledged: usize,
    /// Writes that returned an error or timed out.
    pub failed: usize,
    /// Failed writes that changed keys nevertheless.
    pub failed_but_applied: usize,
    /// Successful reads.
    pub reads: usize,
    /// Revisions in the history.
    pub revisions: usize,
    /// Watch streams.
    pub watch_streams: usize,
    /// Watch streams to upstream etcd, for which its exemptions apply.
    pub upstream_watch_streams: usize,
    /// Leases whose expiry was observed.
    pub expired_leases: usize,
    /// Number of failed requests, by cause and error message.
    pub failure_counts: BTreeMap<String, usize>,
}

/// What the clients know about the lifetime of a lease.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaseTimes {
    /// When the latest successful grant or renewal was sent.
    pub renewed_at: Duration,
    /// When a client first observed the expiry.
    pub expired_at: Option<Duration>,
    promised_until: Duration,
}

/// Checks `history`. Unless `is_machine_idle`, elections may take any time.
pub(super) fn check(history: &History, is_machine_idle: bool) -> Result<LoadReport, Violations> {
    let inspections =
        history.successes().filter(|(request, _)| matches!(request.op, Op::Inspect { .. }));
    let mut checker = Checker {
        history,
        inspections: inspections.collect(),
        highest_revisions: highest_revisions(history),
        report: LoadReport::default(),
        violations: Violations::default(),
    };

    let events = checker.check_watches();
    checker.check_freshness();
    checker.replay(&events);
    checker.check_inspections();
    checker.check_expiries();
    checker.check_failures(is_machine_idle);

    for request in &history.requests {
        match (request.op.kind(), &request.result) {
            (ResponseKind::Write, Ok(_)) => checker.report.acknowledged += 1,
            (ResponseKind::Write, Err(_)) => checker.report.failed += 1,
            (ResponseKind::LinearizableRead | ResponseKind::SerializableRead, Ok(_)) => {
                checker.report.reads += 1;
            }
            _ => {}
        }
    }
    checker.report.revisions = events.len();
    if checker.violations.examples.is_empty() {
        Ok(checker.report)
    } else {
        Err(checker.violations)
    }
}

type Success<'a> = (&'a Request, &'a Response);

struct Checker<'a> {
    history: &'a History,
    inspections: Vec<Success<'a>>,
    /// The highest revision that any client had received, by time.
    highest_revisions: BTreeMap<Duration, i64>,
    report: LoadReport,
    violations: Violations,
}

impl<'a> Checker<'a> {
    fn require(&mut self, rule: Rule, holds: bool, example: fmt::Arguments<'_>) {
        if !holds {
            self.violations.examples.entry(rule).or_insert_with(|| example.to_string());
        }
    }

    /// Returns the highest revision that any client had received when `request` was sent.
    fn revision_before(&self, request: &Request) -> i64 {
        let latest = self.highest_revisions.range(..request.sent_at).next_back();
        latest.map_or(self.history.initial_revision, |(_, revision)| *revision)
    }

    fn check_freshness(&mut self) {
        for (request, response) in self.history.successes() {
            if request.op.tests_availability() || matches!(request.op, Op::Inspect { .. }) {
                let min_revision = self.revision_before(request) + i64::from(response.has_changes);
                let example = format_args!("expected at least {min_revision} in {request:?}");
                self.require(Rule::ResponsesAreFresh, response.revision >= min_revision, example);
            }
        }
    }

    /// Replays the events, finds the cause of each revision, and checks the responses at it.
    fn replay(&mut self, events_by_revision: &BTreeMap<i64, &[Event]>) {
        let history = self.history;
        let mut responses: BTreeMap<i64, Vec<Success<'_>>> = BTreeMap::new();
        for (request, response) in history.successes() {
            // A serializable read may predate the history. If the load had no keys, it has none.
            if response.revision >= history.initial_revision || history.initial_rows.is_empty() {
                let revision = response.revision.max(history.initial_revision);
                responses.entry(revision).or_default().push((request, response));
            }
        }
        let uncertain_requests: Vec<&Request> =
            history.requests.iter().filter(|request| has_uncertain_effect(request)).collect();

        let mut causes = CauseMatching::default();
        let mut rows = history.initial_rows.clone();
        let mut events: &[Event] = &[];
        for revision in history.initial_revision.. {
            let current_responses = responses.remove(&revision).unwrap_or_default();
            let is_acknowledged = self.check_writes(&current_responses, &rows, events);
            let is_foreign = |event: &Event| !event.key.starts_with(KEY_PREFIX);
            let needs_cause =
                events.iter().any(|event| !(history.has_other_clients && is_foreign(event)));
            if needs_cause && !is_acknowledged {
                let candidates = (0..uncertain_requests.len())
                    .filter(|index| self.may_cause(uncertain_requests[*index], &rows, events));
                let has_cause = causes.add(revision, candidates.collect());
                self.require(Rule::ChangesHaveCauses, has_cause, format_args!("{events:?}"));
            }

            for event in events.iter().filter(|event| !is_foreign(event)) {
                match &event.row {
                    Some(row) => rows.insert(event.key.clone(), row.clone()),
                    None => rows.remove(&event.key),
                };
            }
            for (request, response) in current_responses {
                self.check_against_rows(request, response, &rows);
            }

            let Some(next_events) = events_by_revision.get(&(revision + 1)) else {
                let later_response = responses.values().next();
                let example = format_args!("the events end at {revision}: {later_response:?}");
                self.require(Rule::RevisionsAreKept, later_response.is_none(), example);
                break;
            };
            events = next_events;
        }

        let applied_requests = causes.revisions.keys().map(|index| uncertain_requests[*index]);
        self.report.failed_but_applied =
            applied_requests.filter(|request| request.result.is_err()).count();
    }

    /// Checks the writes that claim to have caused `events`. Returns whether there is one.
    fn check_writes(&mut self, responses: &[Success<'_>], rows: &Rows, events: &[Event]) -> bool {
        let mut is_claimed = false;
        for (request, response) in responses.iter().filter(|(_, response)| response.has_changes) {
            let expected = expected_events(&request.op, rows, response.revision);
            let is_applied = !is_claimed && !events.is_empty() && expected == events;
            let example = format_args!("expected {expected:?}, found {events:?}: {request:?}");
            self.require(Rule::AcknowledgedWritesApply, is_applied, example);
            is_claimed = true;
        }

        // A revocation does not report whether it has deleted keys.
        is_claimed
            || responses.iter().any(|(request, _)| {
                matches!(request.op, Op::Revoke { .. }) && self.may_cause(request, rows, events)
            })
    }

    /// Returns whether `request`, or the expiry of the lease that it grants, explains `events`.
    fn may_cause(&self, request: &Request, rows: &Rows, events: &[Event]) -> bool {
        let Some(&Event { revision, .. }) = events.first() else { return false };
        let expected = if let Op::Grant { lease, .. } | Op::Revoke { lease } = request.op {
            let outlives_keys = self.inspections.iter().any(|(_, inspection)| {
                inspection.revision >= revision && inspection.leases.contains(&lease)
            });
            if outlives_keys {
                return false;
            }
            expected_events(&Op::Revoke { lease }, rows, revision)
        } else {
            expected_events(&request.op, rows, revision)
        };
        expected == events && self.revision_before(request) < revision
    }

    /// Checks a response against the `rows` at its revision.
    fn check_against_rows(&mut self, request: &Request, response: &Response, rows: &Rows) {
        let expected_rows: Vec<_> = match &request.op {
            Op::Read { keys, .. } => keys.select(rows).collect(),
            Op::Inspect { .. } => rows.iter().collect(),
            _ if response.has_changes => return,
            op => {
                let missing_events = expected_events(op, rows, response.revision);
                let example = format_args!("{request:?} did not cause {missing_events:?}");
                self.require(Rule::AcknowledgedWritesApply, missing_events.is_empty(), example);
                return;
            }
        };

        let mut actual_rows = response.rows.iter();
        for expected in expected_rows.into_iter().map(Some).chain([None]) {
            let actual = actual_rows.next();
            let example = format_args!("expected {expected:?}, found {actual:?} in {request:?}");
            self.require(Rule::ReadsMatchEvents, expected == actual, example);
        }
    }

    /// Checks the final leases and compaction of each member.
    fn check_inspections(&mut self) {
        let history = self.history;
        let mut required_leases = history.initial_leases.clone();
        let mut allowed_leases = history.initial_leases.clone();
        // A lease is revoked only after its grant has finished, so the grant comes first.
        for request in &history.requests {
            if let Op::Grant { lease, ttl } = request.op {
                allowed_leases.insert(lease);
                if request.result.is_ok() && ttl == LONG_TTL_SECS {
                    required_leases.insert(lease);
                }
            } else if let Op::Revoke { lease } = request.op {
                required_leases.remove(&lease);
                if request.result.is_ok() {
                    allowed_leases.remove(&lease);
                }
            }
        }

        for (Request { member, op, .. }, response) in self.inspections.clone() {
            let attached_leases = response.rows.values().map(|row| &row.lease);
            for lease in attached_leases.filter(|lease| **lease != 0).chain(&required_leases) {
                let example = format_args!("member {member} has lost lease {lease}");
                self.require(Rule::LeasesMatchRequests, response.leases.contains(lease), example);
            }
            for lease in response.leases.difference(&allowed_leases) {
                let is_foreign = history.has_other_clients && !LEASE_IDS.contains(lease);
                let example = format_args!("member {member} has the unexpected lease {lease}");
                self.require(Rule::LeasesMatchRequests, is_foreign, example);
            }

            let example = format_args!("member {member} served an older revision in {op:?}");
            self.require(Rule::CompactionsPersist, !response.serves_compacted_revision, example);
        }
    }

    fn check_expiries(&mut self) {
        for (lease, times) in lease_times(self.history) {
            let Some(expired_at) = times.expired_at else { continue };
            let example = format_args!("lease {lease}: {times:?}");
            self.require(Rule::LeasesDoNotExpireEarly, expired_at >= times.promised_until, example);
            self.report.expired_leases += 1;
        }
    }
}

/// Returns whether `request` may cause a revision that no response names.
fn has_uncertain_effect(request: &Request) -> bool {
    match request.op {
        Op::Grant { ttl, .. } => ttl != LONG_TTL_SECS,
        _ => request.op.kind() == ResponseKind::Write && request.result.is_err(),
    }
}

/// Returns the events that `op` causes if it is applied to `rows` at `revision`.
fn expected_events(op: &Op, rows: &Rows, revision: i64) -> Vec<Event> {
    let deletion = |(key, _): (&String, &Row)| Event { revision, key: key.clone(), row: None };
    let version_of = |key: &String| rows.get(key).map_or(0, |row| row.version);
    let writes = match op {
        Op::Write(write) => std::slice::from_ref(write),
        Op::Txn { key, version, success, .. } if version_of(key) == *version => success,
        Op::Txn { failure, .. } => failure,
        Op::Revoke { lease } => {
            return rows.iter().filter(|(_, row)| row.lease == *lease).map(deletion).collect();
        }
        _ => &[],
    };

    let mut events = Vec::new();
    for write in writes {
        match write {
            Write::Delete(keys) => events.extend(keys.select(rows).map(deletion)),
            Write::Put { key, value, lease } => {
                let row = Row {
                    value: value.clone(),
                    create_revision: rows.get(key).map_or(revision, |row| row.create_revision),
                    mod_revision: revision,
                    version: version_of(key) + 1,
                    lease: *lease,
                };
                events.push(Event { revision, key: key.clone(), row: Some(row) });
            }
        }
    }
    events
}

/// Returns each time at which a client received a higher revision than any before.
fn highest_revisions(history: &History) -> BTreeMap<Duration, i64> {
    let mut observations: Vec<(Duration, i64)> = history
        .successes()
        .map(|(request, response)| (request.finished_at, response.revision))
        .collect();
    for watched in &history.watched_events {
        let last_event = watched.events.last();
        observations.extend(last_event.map(|event| (watched.received_at, event.revision)));
    }
    observations.sort();

    let mut highest_revision = history.initial_revision;
    let mut revisions_by_time = BTreeMap::new();
    for (time, revision) in observations {
        if revision > highest_revision {
            highest_revision = revision;
            revisions_by_time.insert(time, revision);
        }
    }
    revisions_by_time
}

/// Returns the times of each lease, by its ID.
pub(super) fn lease_times(history: &History) -> BTreeMap<i64, LeaseTimes> {
    let mut leases: BTreeMap<i64, LeaseTimes> = BTreeMap::new();
    let mut expiries = BTreeSet::new();
    for (request, response) in history.successes() {
        let (Op::Grant { lease, .. } | Op::Renew { lease }) = request.op else { continue };
        if response.ttl <= 0 {
            expiries.insert((request.finished_at, lease));
            continue;
        }
        let ttl = Duration::from_secs(response.ttl.unsigned_abs());
        let times = leases.entry(lease).or_default();
        times.renewed_at = times.renewed_at.max(request.sent_at);
        times.promised_until = times.promised_until.max(request.sent_at + ttl);
    }

    for watched in &history.watched_events {
        for event in watched.events.iter().filter(|event| event.row.is_none()) {
            if let Some(Ok(lease)) = event.key.strip_prefix(LEASE_KEY_PREFIX).map(str::parse) {
                expiries.insert((watched.received_at, lease));
            }
        }
    }

    for (time, lease) in expiries {
        leases.entry(lease).or_default().expired_at.get_or_insert(time);
    }
    leases
}

/// Assigns a different request to each revision, by bipartite matching.
///
/// Several failed deletes may explain the same revision. Taking the first one could leave a later
/// revision without a cause, and raise a false alarm.
#[derive(Default)]
struct CauseMatching {
    /// The requests that may have caused each revision.
    candidates: BTreeMap<i64, Vec<usize>>,
    /// The revision that is assigned to each request.
    revisions: BTreeMap<usize, i64>,
}

impl CauseMatching {
    /// Adds a revision, and returns whether it can have a request of its own.
    fn add(&mut self, revision: i64, candidates: Vec<usize>) -> bool {
        self.candidates.insert(revision, candidates);
        self.assign(revision, &mut BTreeSet::new())
    }

    fn assign(&mut self, revision: i64, visited_requests: &mut BTreeSet<usize>) -> bool {
        for request in self.candidates[&revision].clone() {
            if !visited_requests.insert(request) {
                continue;
            }
            let other_revision = self.revisions.get(&request).copied();
            if other_revision.is_none_or(|other| self.assign(other, visited_requests)) {
                self.revisions.insert(request, revision);
                return true;
            }
        }
        false
    }
}
