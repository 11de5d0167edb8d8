//! Answers that the clients got, and their checks.
//!
//! A failed check is recorded and the run goes on, so that one run shows all its faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Prefix of all keys. Each revision thus has an event for the watchers.
pub(super) const PREFIX: &str = "stalls/";
/// Prefix of the keys that writers put and readers read.
pub(super) const DATA: &str = "stalls/data/";
/// Prefix of the key of each lease, before its id.
pub(super) const LEASES: &str = "stalls/leases/";

/// Kind of a successful answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Answer {
    Write,
    LinearizableRead,
    SerializableRead,
    LearnerRead,
    Event,
    Progress,
    Renewal,
}

/// A key and its value; `None` is a deletion.
pub(super) type Change = (String, Option<String>);
/// Values and mod revisions by key.
pub(super) type Rows = BTreeMap<String, (String, i64)>;
/// Highest revision that each kind of answer has shown, with the member that answered.
pub(super) type Seen = BTreeMap<Answer, (i64, usize)>;

/// Times of a lease, since the start of the run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lease {
    /// Time before which the lease must not end: the latest sum of a request's start and its TTL.
    promised: Duration,
    /// Start of the latest successful grant or renewal.
    pub(super) renewed: Duration,
    /// Time at which a client first learned of the end.
    pub(super) ended: Option<Duration>,
}

/// Answers and faults of a run.
pub(super) struct Record {
    began: Instant,
    pub(super) seen: Seen,
    /// Number of answers by member and kind.
    answers: BTreeMap<(usize, Answer), usize>,
    /// Changes by revision, as the first watcher got them.
    history: BTreeMap<i64, Vec<Change>>,
    /// Revision up to which the watcher of each member has got all events.
    pub(super) watched: BTreeMap<usize, i64>,
    writes: Vec<(i64, Change)>,
    reads: Vec<(i64, usize, Rows)>,
    pub(super) leases: BTreeMap<i64, Lease>,
    /// First example and number of each kind of fault.
    pub(super) faults: BTreeMap<String, (String, usize)>,
}

impl Record {
    pub(super) fn new() -> Record {
        Record {
            began: Instant::now(),
            seen: Seen::new(),
            answers: BTreeMap::new(),
            history: BTreeMap::new(),
            watched: BTreeMap::new(),
            writes: Vec::new(),
            reads: Vec::new(),
            leases: BTreeMap::new(),
            faults: BTreeMap::new(),
        }
    }

    /// Returns the time since the start of the run.
    pub(super) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Records a fault. The first of each kind is printed at once, because the run may hang later.
    pub(super) fn fault(&mut self, kind: &str, example: &str) {
        let now = self.now();
        let (_, count) = self.faults.entry(kind.to_owned()).or_insert_with(|| {
            eprintln!("{now:7.1?} FAULT: {kind}: {example}");
            (format!("at {now:.1?}, {example}"), 0)
        });
        *count += 1;
    }

    /// Returns the number of answers of a kind from member `n`.
    pub(super) fn answers(&self, n: usize, kind: Answer) -> usize {
        self.answers.get(&(n, kind)).copied().unwrap_or(0)
    }

    /// Returns the number of answers of a kind from all members.
    pub(super) fn total(&self, kind: Answer) -> usize {
        self.answers.iter().filter(|((_, of), _)| *of == kind).map(|(_, count)| count).sum()
    }

    /// Returns the highest revision that any client has seen.
    pub(super) fn newest(&self) -> i64 {
        self.seen.values().map(|(revision, _)| *revision).max().unwrap_or(0)
    }

    fn answered(&mut self, n: usize, kind: Answer, revision: i64) {
        *self.answers.entry((n, kind)).or_default() += 1;
        let seen = self.seen.entry(kind).or_default();
        *seen = (*seen).max((revision, n));
    }

    /// Checks that a request found the store no older than any client had seen it `before`.
    fn check_order(&mut self, n: usize, kind: Answer, found: i64, before: &Seen) {
        if let Some((earlier, (seen, at))) = before.iter().find(|(_, (seen, _))| *seen > found) {
            let example =
                format!("m{} was at revision {found}, after m{} at {seen}", n + 1, at + 1);
            self.fault(&format!("a {kind:?} is older than an earlier {earlier:?}"), &example);
        }
    }

    /// Records an acknowledged put.
    pub(super) fn write(&mut self, n: usize, before: &Seen, revision: i64, put: Change) {
        self.check_order(n, Answer::Write, revision - 1, before);
        self.answered(n, Answer::Write, revision);
        self.writes.push((revision, put));
    }

    /// Records a read of all keys below [`DATA`].
    pub(super) fn read(&mut self, n: usize, kind: Answer, before: &Seen, found: (i64, Rows)) {
        let (revision, rows) = found;
        if kind == Answer::LinearizableRead {
            self.check_order(n, kind, revision, before);
        }
        self.answered(n, kind, revision);
        self.reads.push((revision, n, rows));
    }

    /// Records the events of one revision from the watcher of member `n`.
    pub(super) fn events(&mut self, n: usize, revision: i64, changes: Vec<Change>) {
        let last = self.watched.insert(n, revision).unwrap_or(1);
        if revision != last + 1 {
            let example = format!("m{} sent revision {revision} after {last}", n + 1);
            self.fault("events have a gap or the wrong order", &example);
        }
        self.answered(n, Answer::Event, revision);
        for (key, _) in changes.iter().filter(|(_, value)| value.is_none()) {
            if let Some(id) = key.strip_prefix(LEASES).and_then(|id| id.parse().ok()) {
                self.lease_ended(id);
            }
        }
        let first = self.history.entry(revision).or_insert_with(|| changes.clone());
        if *first != changes {
            let example = format!("{revision} is {changes:?} on m{}, and was {first:?}", n + 1);
            self.fault("a revision has two contents", &example);
        }
    }

    /// Records the response to a progress request, which must name the revision of the last event.
    pub(super) fn progress(&mut self, n: usize, revision: i64) {
        let last = self.watched.get(&n).copied().unwrap_or(1);
        if revision != last {
            let example = format!("m{} reported {revision} after the event {last}", n + 1);
            self.fault("a progress notification is not at the last event", &example);
        }
        self.answered(n, Answer::Progress, revision);
    }

    /// Records a grant or a renewal that was sent to member `n` at `sent`.
    pub(super) fn lease_renewed(&mut self, n: usize, id: i64, sent: Duration, ttl: i64) {
        self.answered(n, Answer::Renewal, 0);
        let lease = self.leases.entry(id).or_default();
        lease.promised = lease.promised.max(sent + Duration::from_secs(ttl.unsigned_abs()));
        lease.renewed = lease.renewed.max(sent);
        self.check_promise(id);
    }

    /// Records that the key of a lease was deleted, or that a renewal did not find the lease.
    pub(super) fn lease_ended(&mut self, id: i64) {
        let now = self.now();
        let lease = self.leases.entry(id).or_default();
        if lease.ended.is_none() {
            lease.ended = Some(now);
            self.check_promise(id);
        }
    }

    /// A slow client sends earlier and learns later than the member acts, so delays cause no fault.
    fn check_promise(&mut self, id: i64) {
        let lease = self.leases[&id];
        if lease.ended.is_some_and(|ended| ended < lease.promised) {
            self.fault("a lease ended before its promised time", &format!("{id}: {lease:?}"));
        }
    }

    /// Compares all writes and reads up to revision `end` with the events.
    pub(super) fn check_history(&mut self, end: i64) {
        for (revision, put) in std::mem::take(&mut self.writes) {
            let found = self.history.get(&revision);
            if revision <= end && found.is_none_or(|changes| !changes.contains(&put)) {
                let example = format!("{put:?} at revision {revision}, which has {found:?}");
                self.fault("an acknowledged write is lost", &example);
            }
        }
        let mut reads = std::mem::take(&mut self.reads);
        reads.sort_by_key(|(revision, ..)| *revision);
        let mut reads = reads.into_iter().peekable();
        let mut rows = Rows::new();
        let mut values = BTreeSet::new();
        for revision in 1..=end {
            for (key, value) in self.history.get(&revision).cloned().unwrap_or_default() {
                let Some(value) = value.filter(|_| key.starts_with(DATA)) else { continue };
                if !values.insert(value.clone()) {
                    self.fault("a write happened twice", &format!("{value} again at {revision}"));
                }
                rows.insert(key, (value, revision));
            }
            while let Some((at, n, found)) = reads.next_if(|(at, ..)| *at <= revision) {
                if found != rows {
                    let example = format!("m{} had {found:?} at {at}, not {rows:?}", n + 1);
                    self.fault("a read differs from the events", &example);
                }
            }
        }
    }
}

#[test]
fn each_planted_fault_is_caught() {
    fn put(value: &str) -> Change {
        (format!("{DATA}0"), Some(value.to_owned()))
    }
    fn read(record: &mut Record, kind: Answer, revision: i64) {
        record.read(0, kind, &record.seen.clone(), (revision, Rows::new()));
    }
    type Plant = fn(&mut Record);
    let plants: [(&str, Plant); 9] = [
        ("older than an earlier Event", |record| read(record, Answer::LinearizableRead, 1)),
        ("differs from the events", |record| read(record, Answer::LearnerRead, 2)),
        ("a Write is older", |record| record.write(0, &record.seen.clone(), 2, put("a"))),
        ("is lost", |record| record.write(0, &Seen::new(), 2, put("b"))),
        ("twice", |record| record.events(0, 3, vec![put("a")])),
        ("gap", |record| record.events(0, 4, vec![put("b")])),
        ("two contents", |record| record.events(1, 2, vec![put("b")])),
        ("not at the last event", |record| record.progress(0, 3)),
        ("promised time", |record| record.events(0, 3, vec![(format!("{LEASES}7"), None)])),
    ];
    for (expected, plant) in plants {
        let mut record = Record::new();
        record.events(0, 2, vec![put("a")]);
        record.lease_renewed(0, 7, Duration::ZERO, 3_600);
        plant(&mut record);
        record.check_history(record.newest());
        let kinds: Vec<&String> = record.faults.keys().collect();
        assert!(matches!(kinds[..], [kind] if kind.contains(expected)), "{expected}: {kinds:?}");
    }
}
