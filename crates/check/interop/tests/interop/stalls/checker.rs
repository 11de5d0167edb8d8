//! Records the responses that the clients receive, and checks them for consistency.
//!
//! A failed check does not stop the run, so that a single run reports all its violations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Prefix of all keys. The watchers watch it, so they receive an event for every revision.
pub(super) const KEY_PREFIX: &str = "stalls/";
/// Prefix of the keys that writers put and readers read.
pub(super) const DATA_PREFIX: &str = "stalls/data/";
/// Prefix of the key attached to each lease. The lease ID follows it.
pub(super) const LEASE_PREFIX: &str = "stalls/leases/";

/// Kind of a successful response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ResponseKind {
    Write,
    LinearizableRead,
    SerializableRead,
    LearnerRead,
    Event,
    Progress,
    Renewal,
}

/// A key and its value; `None` is a deletion.
pub(super) type KeyChange = (String, Option<String>);
/// Values and mod revisions by key.
pub(super) type KeyValues = BTreeMap<String, (String, i64)>;
/// The highest revision seen in each kind of response.
pub(super) type HighestRevisions = BTreeMap<ResponseKind, ReportedRevision>;

/// A revision in a response, and the member that sent it. Ordered by revision first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReportedRevision {
    revision: i64,
    member: usize,
}

/// Timestamps of a lease, relative to the start of the run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LeaseTimes {
    /// The lease must not expire before this time: the maximum of send time plus TTL over all
    /// successful grants and renewals.
    earliest_expiry: Duration,
    /// Time at which the latest successful grant or renewal was sent.
    pub(super) renewed_at: Duration,
    /// Time at which a client first observed the expiry.
    pub(super) expired_at: Option<Duration>,
}

/// The result of a successful range over [`DATA_PREFIX`].
struct RecordedRead {
    revision: i64,
    member: usize,
    rows: KeyValues,
}

/// Collects the responses of a run, and the consistency violations found in them.
pub(super) struct HistoryChecker {
    start: Instant,
    pub(super) highest_revisions: HighestRevisions,
    /// Number of responses by member and kind.
    response_counts: BTreeMap<(usize, ResponseKind), usize>,
    /// Changes by revision, as reported by the first watcher that received them.
    history: BTreeMap<i64, Vec<KeyChange>>,
    /// Revision up to which each member's watcher has received all events.
    pub(super) watched_revisions: BTreeMap<usize, i64>,
    writes: Vec<(i64, KeyChange)>,
    reads: Vec<RecordedRead>,
    pub(super) leases: BTreeMap<i64, LeaseTimes>,
    /// The first example and the number of occurrences of each kind of violation.
    pub(super) violations: BTreeMap<String, (String, usize)>,
}

impl HistoryChecker {
    pub(super) fn new() -> HistoryChecker {
        HistoryChecker {
            start: Instant::now(),
            highest_revisions: HighestRevisions::new(),
            response_counts: BTreeMap::new(),
            history: BTreeMap::new(),
            watched_revisions: BTreeMap::new(),
            writes: Vec::new(),
            reads: Vec::new(),
            leases: BTreeMap::new(),
            violations: BTreeMap::new(),
        }
    }

    /// Returns the time since the start of the run.
    pub(super) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Records a violation. The first of each kind is printed immediately, because the run may
    /// hang later.
    pub(super) fn record_violation(&mut self, kind: &str, example: &str) {
        let elapsed = self.elapsed();
        let (_, count) = self.violations.entry(kind.to_owned()).or_insert_with(|| {
            eprintln!("{elapsed:7.1?} FAULT: {kind}: {example}");
            (format!("at {elapsed:.1?}, {example}"), 0)
        });
        *count += 1;
    }

    /// Returns how many responses of the given kind `member` has sent.
    pub(super) fn response_count(&self, member: usize, kind: ResponseKind) -> usize {
        self.response_counts.get(&(member, kind)).copied().unwrap_or(0)
    }

    /// Returns how many responses of the given kind all members have sent.
    pub(super) fn total_response_count(&self, kind: ResponseKind) -> usize {
        self.response_counts
            .iter()
            .filter(|((_, counted_kind), _)| *counted_kind == kind)
            .map(|(_, count)| count)
            .sum()
    }

    /// Returns the highest revision that any client has seen.
    pub(super) fn highest_revision(&self) -> i64 {
        self.highest_revisions.values().map(|highest| highest.revision).max().unwrap_or(0)
    }

    fn record_response(&mut self, member: usize, kind: ResponseKind, revision: i64) {
        *self.response_counts.entry((member, kind)).or_default() += 1;
        let highest_revision = self.highest_revisions.entry(kind).or_default();
        *highest_revision = (*highest_revision).max(ReportedRevision { revision, member });
    }

    /// Checks that `revision` is not older than any that a client saw before the request was sent.
    fn check_not_stale(
        &mut self,
        member: usize,
        kind: ResponseKind,
        revision: i64,
        revisions_before: &HighestRevisions,
    ) {
        let conflict = revisions_before.iter().find(|(_, earlier)| earlier.revision > revision);
        if let Some((earlier_kind, earlier_report)) = conflict {
            let example = format!(
                "m{} was at revision {revision}, after m{} at {}",
                member + 1,
                earlier_report.member + 1,
                earlier_report.revision
            );
            self.record_violation(
                &format!("a {kind:?} is older than an earlier {earlier_kind:?}"),
                &example,
            );
        }
    }

    /// Records an acknowledged put.
    pub(super) fn record_write(
        &mut self,
        member: usize,
        revisions_before: &HighestRevisions,
        revision: i64,
        put: KeyChange,
    ) {
        self.check_not_stale(member, ResponseKind::Write, revision - 1, revisions_before);
        self.record_response(member, ResponseKind::Write, revision);
        self.writes.push((revision, put));
    }

    /// Records a read of all keys under [`DATA_PREFIX`].
    pub(super) fn record_read(
        &mut self,
        member: usize,
        kind: ResponseKind,
        revisions_before: &HighestRevisions,
        revision: i64,
        rows: KeyValues,
    ) {
        if kind == ResponseKind::LinearizableRead {
            self.check_not_stale(member, kind, revision, revisions_before);
        }
        self.record_response(member, kind, revision);
        self.reads.push(RecordedRead { revision, member, rows });
    }

    /// Records the events of one revision from the watcher of `member`.
    pub(super) fn record_events(&mut self, member: usize, revision: i64, changes: Vec<KeyChange>) {
        let last_revision = self.watched_revisions.insert(member, revision).unwrap_or(1);
        if revision != last_revision + 1 {
            let example = format!("m{} sent revision {revision} after {last_revision}", member + 1);
            self.record_violation("events have a gap or the wrong order", &example);
        }

        self.record_response(member, ResponseKind::Event, revision);
        for (key, _) in changes.iter().filter(|(_, value)| value.is_none()) {
            if let Some(id) = key.strip_prefix(LEASE_PREFIX).and_then(|id| id.parse().ok()) {
                self.record_lease_expiry(id);
            }
        }

        let first_changes = self.history.entry(revision).or_insert_with(|| changes.clone());
        if *first_changes != changes {
            let example =
                format!("{revision} is {changes:?} on m{}, and was {first_changes:?}", member + 1);
            self.record_violation("a revision has two contents", &example);
        }
    }

    /// Records the response to a progress request, which must name the revision of the last event.
    pub(super) fn record_progress(&mut self, member: usize, revision: i64) {
        let last_revision = self.watched_revisions.get(&member).copied().unwrap_or(1);
        if revision != last_revision {
            let example =
                format!("m{} reported {revision} after the event {last_revision}", member + 1);
            self.record_violation("a progress notification is not at the last event", &example);
        }
        self.record_response(member, ResponseKind::Progress, revision);
    }

    /// Records a lease grant or renewal that was sent to `member` at `sent_at`.
    pub(super) fn record_lease_renewal(
        &mut self,
        member: usize,
        id: i64,
        sent_at: Duration,
        ttl: i64,
    ) {
        self.record_response(member, ResponseKind::Renewal, 0);
        let lease = self.leases.entry(id).or_default();
        lease.earliest_expiry =
            lease.earliest_expiry.max(sent_at + Duration::from_secs(ttl.unsigned_abs()));
        lease.renewed_at = lease.renewed_at.max(sent_at);
        self.check_no_early_expiry(id);
    }

    /// Records that the key of a lease was deleted, or that a renewal did not find the lease.
    pub(super) fn record_lease_expiry(&mut self, id: i64) {
        let elapsed = self.elapsed();
        let lease = self.leases.entry(id).or_default();
        if lease.expired_at.is_none() {
            lease.expired_at = Some(elapsed);
            self.check_no_early_expiry(id);
        }
    }

    /// Records a violation if the lease expired less than one TTL after a grant or renewal.
    ///
    /// Delays cannot cause a false positive: a client sends a renewal before the member processes
    /// it, and observes an expiry after it has happened.
    fn check_no_early_expiry(&mut self, id: i64) {
        let lease = self.leases[&id];
        if lease.expired_at.is_some_and(|expired_at| expired_at < lease.earliest_expiry) {
            self.record_violation(
                "a lease ended before its promised time",
                &format!("{id}: {lease:?}"),
            );
        }
    }

    /// Compares all writes and reads up to revision `last_revision` with the events.
    pub(super) fn check_history(&mut self, last_revision: i64) {
        for (revision, put) in std::mem::take(&mut self.writes) {
            let actual_changes = self.history.get(&revision);
            if revision <= last_revision
                && actual_changes.is_none_or(|changes| !changes.contains(&put))
            {
                let example =
                    format!("{put:?} at revision {revision}, which has {actual_changes:?}");
                self.record_violation("an acknowledged write is lost", &example);
            }
        }

        // Replay the events, and compare each read with the state at its revision.
        let mut reads = std::mem::take(&mut self.reads);
        reads.sort_by_key(|read| read.revision);
        let mut reads = reads.into_iter().peekable();
        let mut expected_rows = KeyValues::new();
        let mut written_values = BTreeSet::new();
        for revision in 1..=last_revision {
            for (key, value) in self.history.get(&revision).cloned().unwrap_or_default() {
                let Some(value) = value.filter(|_| key.starts_with(DATA_PREFIX)) else { continue };
                if !written_values.insert(value.clone()) {
                    self.record_violation(
                        "a write happened twice",
                        &format!("{value} again at {revision}"),
                    );
                }
                expected_rows.insert(key, (value, revision));
            }

            while let Some(read) = reads.next_if(|read| read.revision <= revision) {
                if read.rows != expected_rows {
                    let example = format!(
                        "m{} had {:?} at {}, not {expected_rows:?}",
                        read.member + 1,
                        read.rows,
                        read.revision
                    );
                    self.record_violation("a read differs from the events", &example);
                }
            }
        }
    }
}

#[test]
fn history_checker_detects_each_kind_of_consistency_violation() {
    fn put(value: &str) -> KeyChange {
        (format!("{DATA_PREFIX}0"), Some(value.to_owned()))
    }
    fn record_read(checker: &mut HistoryChecker, kind: ResponseKind, revision: i64) {
        checker.record_read(
            0,
            kind,
            &checker.highest_revisions.clone(),
            revision,
            KeyValues::new(),
        );
    }

    type PlantViolation = fn(&mut HistoryChecker);
    let cases: [(&str, PlantViolation); 9] = [
        ("older than an earlier Event", |checker| {
            record_read(checker, ResponseKind::LinearizableRead, 1)
        }),
        ("differs from the events", |checker| record_read(checker, ResponseKind::LearnerRead, 2)),
        ("a Write is older", |checker| {
            checker.record_write(0, &checker.highest_revisions.clone(), 2, put("a"))
        }),
        ("is lost", |checker| checker.record_write(0, &HighestRevisions::new(), 2, put("b"))),
        ("twice", |checker| checker.record_events(0, 3, vec![put("a")])),
        ("gap", |checker| checker.record_events(0, 4, vec![put("b")])),
        ("two contents", |checker| checker.record_events(1, 2, vec![put("b")])),
        ("not at the last event", |checker| checker.record_progress(0, 3)),
        ("promised time", |checker| {
            checker.record_events(0, 3, vec![(format!("{LEASE_PREFIX}7"), None)])
        }),
    ];

    for (expected, plant) in cases {
        let mut checker = HistoryChecker::new();
        checker.record_events(0, 2, vec![put("a")]);
        checker.record_lease_renewal(0, 7, Duration::ZERO, 3_600);

        plant(&mut checker);
        checker.check_history(checker.highest_revision());
        let kinds: Vec<&String> = checker.violations.keys().collect();
        assert!(matches!(kinds[..], [kind] if kind.contains(expected)), "{expected}: {kinds:?}");
    }
}
