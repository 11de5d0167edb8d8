//! The raft log in memory.
//!
//! ```text
//!  compacted       base first                                     last
//!    |<- in storage ->|<-------- in memory ------------------------>|
//!                      applied <= handed_out <= min(committed, durable)
//!                                       durable <= taken <= last
//! ```
//! Entries up to `taken` were given to storage, entries up to `durable` are known to be stored.
//! When the log is cut, both fall, and so do the ends of pending writes. An old write therefore
//! never counts for an entry that replaced the written one.

use std::collections::VecDeque;

use mainstay_types::{Index, Term};

use crate::{Config, Entry, EntryKind, Mark, Snapshot, StartError};

/// The stored log with which a member starts.
#[derive(Clone, Debug, Default)]
pub struct LogStart {
    /// The last index that the newest snapshot covers; 0 if there is none.
    pub snapshot_index: Index,
    /// The term of the entry at `snapshot_index`.
    pub snapshot_term: Term,
    /// The entries after the snapshot, without a gap.
    pub entries: Vec<Entry>,
}

/// The index and term of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EntryId {
    /// The first field, so that the derived order tells which log is more up to date (raft paper,
    /// 5.4.1).
    pub(crate) term: Term,
    pub(crate) index: Index,
}

/// A write that storage has not confirmed.
#[derive(Debug)]
struct Write {
    mark: Mark,
    /// The last entry that is durable after this write.
    last: Index,
    /// The commit index in the hard state of this write.
    commit: Index,
    has_snapshot: bool,
}

#[derive(Debug)]
pub(crate) struct Log {
    /// Followers get no entry up to here, but a snapshot.
    compacted: Index,
    base: EntryId,
    entries: VecDeque<Entry>,
    /// Memory of all entries, and of the applied ones.
    bytes: u64,
    applied_bytes: u64,
    committed: Index,
    applied: Index,
    handed_out: Index,
    taken: Index,
    durable: Index,
    writes: VecDeque<Write>,
    /// A snapshot that replaced the log and has not been given to storage yet.
    snapshot: Option<Snapshot>,
    /// Whether a snapshot replaced the log and is not known to be durable.
    snapshot_pending: bool,
    /// See [`Config::sync_change_commits`].
    syncs_change_commits: bool,
    /// Committed configuration changes that no durable commit index covers yet, in order.
    unsynced_changes: VecDeque<Index>,
}

fn memory_bytes<'a>(entries: impl Iterator<Item = &'a Entry>) -> u64 {
    entries.map(Entry::memory_bytes).sum()
}

/// Returns the last but one configuration change in `entries`, which is committed. A leader appends
/// a change only after it has applied the one before. The changes of term 1 found a cluster, and
/// are appended together.
fn last_but_one_change(entries: &[Entry]) -> Option<Index> {
    let is_change = |entry: &&Entry| entry.kind != EntryKind::Normal && entry.term > Term(1);
    entries.iter().rev().filter(is_change).nth(1).map(|entry| entry.index)
}

impl Log {
    /// Creates the log from storage. `commit` is the stored commit index.
    pub(crate) fn new(start: LogStart, config: &Config, commit: Index) -> Result<Log, StartError> {
        let applied = config.applied;
        let base = EntryId { index: start.snapshot_index, term: start.snapshot_term };
        let mut before = base;
        for entry in &start.entries {
            let id = EntryId { term: entry.term, index: entry.index };
            if id.index != before.index.next() || id.term < before.term {
                return Err(StartError::Gap { after: before.index, found: id.index });
            }
            before = id;
        }
        let last = before.index;
        // The stored commit index may lag behind the applied index, but applied entries are
        // committed.
        let committed = commit.max(applied).max(base.index);
        // A power cut may keep entries without the hard state behind them. A member must still not
        // campaign with a configuration that is two changes old, whose quorums may be disjoint.
        let committed = committed.max(last_but_one_change(&start.entries).unwrap_or_default());
        if committed > last {
            return Err(StartError::CommitBeyondLog { commit: committed, last });
        }
        let applied = applied.max(base.index);
        let applied_entries = start.entries.iter().take_while(|entry| entry.index <= applied);
        Ok(Log {
            compacted: base.index,
            base,
            bytes: memory_bytes(start.entries.iter()),
            applied_bytes: memory_bytes(applied_entries),
            entries: VecDeque::from(start.entries),
            committed,
            applied,
            handed_out: applied,
            taken: last,
            durable: last,
            writes: VecDeque::new(),
            snapshot: None,
            snapshot_pending: false,
            syncs_change_commits: config.sync_change_commits,
            unsynced_changes: VecDeque::new(),
        })
    }

    pub(crate) fn compacted(&self) -> Index {
        self.compacted
    }

    /// Returns the last entry that has left the memory.
    pub(crate) fn base(&self) -> (Index, Term) {
        (self.base.index, self.base.term)
    }

    pub(crate) fn first(&self) -> Index {
        self.base.index.next()
    }

    pub(crate) fn last(&self) -> Index {
        Index(self.base.index.0 + self.entries.len() as u64)
    }

    pub(crate) fn last_id(&self) -> EntryId {
        self.entries
            .back()
            .map_or(self.base, |entry| EntryId { term: entry.term, index: entry.index })
    }

    pub(crate) fn committed(&self) -> Index {
        self.committed
    }

    /// Returns the commit index that may take effect, here and on followers. The index stays before
    /// a configuration change until the commit of that change is durable.
    pub(crate) fn effective_commit(&self) -> Index {
        self.unsynced_changes.front().map_or(self.committed, |change| Index(change.0 - 1))
    }

    /// Whether a configuration change is committed that the commit index `written` does not cover.
    pub(crate) fn has_change_committed_after(&self, written: Index) -> bool {
        self.unsynced_changes.back().is_some_and(|change| *change > written)
    }

    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    pub(crate) fn applied_bytes(&self) -> u64 {
        self.applied_bytes
    }

    pub(crate) fn unapplied_bytes(&self) -> u64 {
        self.bytes - self.applied_bytes
    }

    pub(crate) fn handed_out(&self) -> Index {
        self.handed_out
    }

    pub(crate) fn durable(&self) -> Index {
        self.durable
    }

    pub(crate) fn snapshot_pending(&self) -> bool {
        self.snapshot_pending
    }

    /// Returns the term of the entry at `index`, or `None` if it is compacted or beyond the end.
    pub(crate) fn term(&self, index: Index) -> Option<Term> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.position(index).map(|at| self.entries[at].term)
    }

    pub(crate) fn matches(&self, id: EntryId) -> bool {
        self.term(id.index) == Some(id.term)
    }

    /// Whether a log that contains `id` must lack an entry that is committed here. Terms never
    /// decrease along a log, which also bounds the terms of compacted and of future entries.
    pub(crate) fn contradicts_committed(&self, id: EntryId) -> bool {
        if id.index < self.base.index {
            id.term > self.base.term
        } else if id.index <= self.committed {
            !self.matches(id)
        } else {
            Some(id.term) < self.term(self.committed)
        }
    }

    /// Whether the log has a different entry with the same index and term, which means that the term
    /// had two leaders. Term 1 is exempt, because each initial member encodes those entries itself.
    pub(crate) fn has_other_content(&self, entry: &Entry) -> bool {
        let own = self.position(entry.index).map(|at| &self.entries[at]);
        entry.term > Term(1) && own.is_some_and(|own| own.term == entry.term && own != entry)
    }

    fn position(&self, index: Index) -> Option<usize> {
        let at = index.0.checked_sub(self.base.index.0 + 1)?;
        (at < self.entries.len() as u64).then_some(at as usize)
    }

    /// Returns the entries from `from` on that fit into `bytes_max`, but at least one if there is
    /// one. `None` if `from` is compacted.
    pub(crate) fn slice(&self, from: Index, bytes_max: u64) -> Option<Vec<Entry>> {
        if from > self.last() {
            return Some(Vec::new());
        }
        let at = self.position(from)?;
        let mut bytes = 0;
        let mut count = 0;
        for entry in self.entries.range(at..) {
            bytes += entry.encoded_len();
            if count > 0 && bytes > bytes_max {
                break;
            }
            count += 1;
        }
        Some(self.entries.range(at..at + count).cloned().collect())
    }

    /// Returns the entries of (`after`, `to`].
    pub(crate) fn between(&self, after: Index, to: Index) -> impl Iterator<Item = &Entry> {
        let from = (after.0.max(self.base.index.0) - self.base.index.0) as usize;
        let end = (to.0.max(self.base.index.0) - self.base.index.0) as usize;
        self.entries.range(from.min(end)..end)
    }

    /// Appends an entry of this leader.
    pub(crate) fn push(&mut self, entry: Entry) {
        assert!(entry.index == self.last().next(), "entries follow one another");
        assert!(entry.term >= self.last_id().term, "terms never fall along the log");
        self.bytes += entry.memory_bytes();
        self.entries.push_back(entry);
    }

    /// Returns the position in `entries` of the first one that the log lacks or has with another
    /// term.
    pub(crate) fn first_conflict(&self, entries: &[Entry]) -> Option<usize> {
        // Most appends contain only new entries, so the first comparison already ends the search.
        entries
            .iter()
            .position(|entry| !self.matches(EntryId { term: entry.term, index: entry.index }))
    }

    /// Appends a leader's entries and removes those that they replace.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        assert!(first.index > self.committed, "a committed entry is never replaced");
        assert!(first.index <= self.last().next(), "entries follow one another");
        if first.index <= self.last() {
            self.cut(first.index);
        }
        self.bytes += memory_bytes(entries.iter());
        self.entries.extend(entries.iter().cloned());
    }

    /// Removes the entry at `from` and all after it.
    fn cut(&mut self, from: Index) {
        let kept = Index(from.0 - 1);
        self.bytes -= memory_bytes(self.between(kept, self.last()));
        self.entries.truncate((kept.0 - self.base.index.0) as usize);
        self.taken = self.taken.min(kept);
        self.durable = self.durable.min(kept);
        for write in &mut self.writes {
            write.last = write.last.min(kept);
        }
    }

    /// Returns the highest position at or below `index` whose term is at most `term`, and its term.
    /// Two logs may match up to there. The term is 0 when it is not known.
    pub(crate) fn find_conflict_by_term(&self, index: Index, term: Term) -> EntryId {
        if index > self.last() || index < self.base.index {
            return EntryId { index, term: Term(0) };
        }
        // Terms never fall along the log, so a binary search finds the position.
        let upto = (index.0 - self.base.index.0) as usize;
        let fitting = self.entries.partition_point(|entry| entry.term <= term).min(upto);
        if fitting > 0 {
            let entry = &self.entries[fitting - 1];
            return EntryId { term: entry.term, index: entry.index };
        }
        if self.base.term <= term {
            return self.base;
        }
        // The position is compacted. The next probe starts below the log and finds that a snapshot
        // is needed.
        EntryId { index: Index(self.base.index.0.saturating_sub(1)), term: Term(0) }
    }

    /// Raises the commit index. Returns `false` if the log ends before `index`.
    #[must_use]
    pub(crate) fn commit_to(&mut self, index: Index) -> bool {
        if index > self.last() {
            return false;
        }
        if self.syncs_change_commits {
            let is_change = |entry: &&Entry| entry.kind != EntryKind::Normal;
            let changes = self.between(self.committed, index).filter(is_change);
            let changes: Vec<Index> = changes.map(|entry| entry.index).collect();
            self.unsynced_changes.extend(changes);
        }
        self.committed = self.committed.max(index);
        true
    }

    /// Records that the state machine has applied everything up to `index`.
    pub(crate) fn applied_to(&mut self, index: Index) {
        assert!(index <= self.handed_out, "applied {index} before it was handed out");
        self.applied_bytes += memory_bytes(self.between(self.applied, index));
        self.applied = self.applied.max(index);
    }

    /// Returns committed entries that are durable on this member and were not handed out before.
    pub(crate) fn take_committed(&mut self) -> Vec<Entry> {
        let to = self.effective_commit().min(self.durable);
        if self.snapshot_pending || to <= self.handed_out {
            return Vec::new();
        }
        let entries = self.between(self.handed_out, to).cloned().collect();
        self.handed_out = to;
        entries
    }

    pub(crate) fn has_committed(&self) -> bool {
        !self.snapshot_pending && self.effective_commit().min(self.durable) > self.handed_out
    }

    pub(crate) fn has_unstored(&self) -> bool {
        self.snapshot.is_some() || self.taken < self.last()
    }

    /// Returns the entries and the snapshot that storage has not received yet.
    pub(crate) fn take_unstored(&mut self) -> (Vec<Entry>, Option<Snapshot>) {
        let entries = self.between(self.taken, self.last()).cloned().collect();
        self.taken = self.last();
        (entries, self.snapshot.take())
    }

    /// Records that everything up to `taken` was given to storage under `mark`.
    pub(crate) fn record_write(&mut self, mark: Mark, has_snapshot: bool) {
        self.writes.push_back(Write {
            mark,
            last: self.taken,
            commit: self.committed,
            has_snapshot,
        });
    }

    /// Whether everything given to storage is durable.
    pub(crate) fn is_all_persisted(&self) -> bool {
        self.writes.is_empty()
    }

    /// Records that the writes up to `mark` are durable.
    pub(crate) fn persisted(&mut self, mark: Mark) {
        while self.writes.front().is_some_and(|write| write.mark <= mark) {
            let Some(write) = self.writes.pop_front() else { break };
            self.durable = self.durable.max(write.last);
            self.unsynced_changes.retain(|change| *change > write.commit);
            let newest = self.snapshot.is_none() && !self.writes.iter().any(|w| w.has_snapshot);
            if write.has_snapshot && newest {
                self.snapshot_pending = false;
                self.applied = self.applied.max(self.handed_out);
            }
        }
    }

    /// Replaces the whole log by a snapshot.
    pub(crate) fn restore(&mut self, snapshot: Snapshot) {
        assert!(snapshot.index > self.committed, "a snapshot never takes back what is committed");
        self.base = EntryId { index: snapshot.index, term: snapshot.term };
        self.compacted = snapshot.index;
        self.entries.clear();
        (self.bytes, self.applied_bytes) = (0, 0);
        self.unsynced_changes.clear();
        self.committed = snapshot.index;
        self.handed_out = snapshot.index;
        self.taken = snapshot.index;
        self.durable = snapshot.index;
        for write in &mut self.writes {
            write.last = Index(0);
        }
        self.snapshot_pending = true;
        self.snapshot = Some(snapshot);
    }

    /// Gives up the entries up to `to`.
    pub(crate) fn compact(&mut self, to: Index) {
        self.compacted = self.compacted.max(to);
        self.evict(to);
    }

    /// Removes the entries up to `to` from the memory. The term of the last one stays known.
    fn evict(&mut self, to: Index) {
        assert!(to <= self.applied, "only applied entries are forgotten");
        let Some(at) = self.position(to) else { return };
        self.base = EntryId { index: to, term: self.entries[at].term };
        let freed: u64 = self.entries.drain(..=at).map(|entry| entry.memory_bytes()).sum();
        self.bytes -= freed;
        self.applied_bytes -= freed;
    }

    /// Removes the oldest entries from the memory, until the applied ones take at most `bytes_max`.
    pub(crate) fn evict_to_bytes(&mut self, bytes_max: u64) {
        while self.applied_bytes > bytes_max {
            self.evict(self.first());
        }
    }
}
