//! The in-memory part of the Raft log.
//!
//! ```text
//!  compacted     last_evicted                                     last
//!    |<- in storage ->|<-------- in memory ------------------------>|
//!                      applied <= handed_out <= min(committed, durable)
//!                                   durable <= submitted <= last
//! ```
//! Entries up to `handed_out` were returned to the caller to be applied.
//!
//! Entries up to `submitted` were passed to storage, and entries up to `durable` are known to be
//! stored. Truncating the log lowers both indexes, as well as the last index of each pending write.
//! The completion of an old write therefore never marks a replacement entry as durable.

use std::collections::VecDeque;

use mainstay_types::{Index, Term};

use crate::{Entry, EntryKind, RaftConfig, RaftStartError, Snapshot, WriteId};

/// The stored log with which a member starts.
#[derive(Clone, Debug, Default)]
pub struct InitialRaftLog {
    /// The last index that the newest snapshot covers; 0 if there is none.
    pub snapshot_index: Index,
    /// The term of the entry at `snapshot_index`.
    pub snapshot_term: Term,
    /// The entries after the snapshot, without a gap.
    pub entries: Vec<Entry>,
}

/// The index and term of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EntryId {
    /// Declared first, so that the derived ordering ranks logs by how up to date they are (Raft
    /// paper, 5.4.1).
    pub(crate) term: Term,
    pub(crate) index: Index,
}

/// A write that storage has not confirmed.
#[derive(Clone, Debug, Hash)]
struct PendingWrite {
    write_id: WriteId,
    /// The last entry that is durable after this write.
    last_index: Index,
    /// The commit index in the hard state of this write.
    commit: Index,
    has_snapshot: bool,
}

/// The entries in memory, and the indexes that track their progress. See the module diagram.
#[derive(Clone, Debug, Hash)]
pub(crate) struct Log {
    /// Followers that need an entry up to this index get a snapshot instead.
    compacted: Index,
    /// The entry that precedes `entries`: the last one that was evicted or replaced by a snapshot.
    last_evicted: EntryId,
    entries: VecDeque<Entry>,
    /// Memory used by all of `entries`.
    total_bytes: u64,
    /// Memory used by the applied entries.
    applied_bytes: u64,
    committed: Index,
    applied: Index,
    /// The last committed index that was returned to the caller to be applied.
    handed_out: Index,
    submitted: Index,
    durable: Index,
    pending_writes: VecDeque<PendingWrite>,
    /// A snapshot that replaced the log and has not been given to storage yet.
    snapshot: Option<Snapshot>,
    /// Whether a snapshot replaced the log and is not known to be durable.
    is_snapshot_pending: bool,
    /// See [`RaftConfig::sync_conf_change_commits`].
    syncs_conf_change_commits: bool,
    /// The indexes of committed configuration changes whose commit is not durable yet, in order.
    unsynced_conf_changes: VecDeque<Index>,
}

fn memory_bytes<'a>(entries: impl Iterator<Item = &'a Entry>) -> u64 {
    entries.map(Entry::memory_bytes).sum()
}

/// Returns the index of the second-to-last configuration change in `entries`.
///
/// That change must be committed, because a leader appends a change only after it has applied the
/// previous one. Term 1 is ignored: its changes bootstrap the cluster and are appended together.
fn second_to_last_conf_change(entries: &[Entry]) -> Option<Index> {
    let is_conf_change = |entry: &&Entry| entry.kind != EntryKind::Normal && entry.term > Term(1);
    entries.iter().rev().filter(is_conf_change).nth(1).map(|entry| entry.index)
}

impl Log {
    /// Creates the log from stored entries, and checks that they are consistent.
    pub(crate) fn new(
        initial_log: InitialRaftLog,
        config: &RaftConfig,
        stored_commit: Index,
    ) -> Result<Log, RaftStartError> {
        let applied_index = config.applied;
        let last_evicted =
            EntryId { index: initial_log.snapshot_index, term: initial_log.snapshot_term };

        let mut prev_id = last_evicted;
        for entry in &initial_log.entries {
            let id = EntryId { term: entry.term, index: entry.index };
            if id.index != prev_id.index.next() || id.term < prev_id.term {
                return Err(RaftStartError::Gap { after: prev_id.index, found: id.index });
            }
            prev_id = id;
        }
        let last_index = prev_id.index;

        // The stored commit index may lag behind the applied index. Applied entries are always
        // committed, so use the larger one.
        let commit_index = stored_commit.max(applied_index).max(last_evicted.index);
        // A power failure can preserve entries but lose the commit index written after them. The
        // member could then campaign with a configuration that is two changes old, whose quorums
        // may not overlap with the current ones. To prevent that, infer the commit of all but the
        // last configuration change.
        let commit_index =
            commit_index.max(second_to_last_conf_change(&initial_log.entries).unwrap_or_default());
        if commit_index > last_index {
            return Err(RaftStartError::CommitBeyondLog { commit: commit_index, last: last_index });
        }

        let applied_index = applied_index.max(last_evicted.index);
        let applied_entries =
            initial_log.entries.iter().take_while(|entry| entry.index <= applied_index);
        Ok(Log {
            compacted: last_evicted.index,
            last_evicted,
            total_bytes: memory_bytes(initial_log.entries.iter()),
            applied_bytes: memory_bytes(applied_entries),
            entries: VecDeque::from(initial_log.entries),
            committed: commit_index,
            applied: applied_index,
            handed_out: applied_index,
            submitted: last_index,
            durable: last_index,
            pending_writes: VecDeque::new(),
            snapshot: None,
            is_snapshot_pending: false,
            syncs_conf_change_commits: config.sync_conf_change_commits,
            unsynced_conf_changes: VecDeque::new(),
        })
    }

    pub(crate) fn compacted_index(&self) -> Index {
        self.compacted
    }

    /// Returns the index and term of the last entry that was evicted from memory.
    pub(crate) fn last_evicted(&self) -> (Index, Term) {
        (self.last_evicted.index, self.last_evicted.term)
    }

    pub(crate) fn first_index(&self) -> Index {
        self.last_evicted.index.next()
    }

    pub(crate) fn last_index(&self) -> Index {
        Index(self.last_evicted.index.0 + self.entries.len() as u64)
    }

    pub(crate) fn last_id(&self) -> EntryId {
        self.entries
            .back()
            .map_or(self.last_evicted, |entry| EntryId { term: entry.term, index: entry.index })
    }

    pub(crate) fn committed_index(&self) -> Index {
        self.committed
    }

    /// Returns the commit index up to which entries may be applied and announced to followers. It
    /// stops before a configuration change until the commit of that change is durable.
    pub(crate) fn effective_commit(&self) -> Index {
        self.unsynced_conf_changes.front().map_or(self.committed, |change| Index(change.0 - 1))
    }

    /// Whether a configuration change after the index `stored_commit` has been committed.
    pub(crate) fn has_conf_change_committed_after(&self, stored_commit: Index) -> bool {
        self.unsynced_conf_changes.back().is_some_and(|change| *change > stored_commit)
    }

    pub(crate) fn applied_index(&self) -> Index {
        self.applied
    }

    pub(crate) fn applied_bytes(&self) -> u64 {
        self.applied_bytes
    }

    pub(crate) fn unapplied_bytes(&self) -> u64 {
        self.total_bytes - self.applied_bytes
    }

    pub(crate) fn handed_out_index(&self) -> Index {
        self.handed_out
    }

    pub(crate) fn durable_index(&self) -> Index {
        self.durable
    }

    pub(crate) fn is_snapshot_pending(&self) -> bool {
        self.is_snapshot_pending
    }

    /// Returns the term of the entry at `index`, or `None` if it is compacted or beyond the end.
    pub(crate) fn term(&self, index: Index) -> Option<Term> {
        if index == self.last_evicted.index {
            return Some(self.last_evicted.term);
        }
        self.position(index).map(|position| self.entries[position].term)
    }

    pub(crate) fn matches(&self, id: EntryId) -> bool {
        self.term(id.index) == Some(id.term)
    }

    /// Whether another log that contains `id` must lack an entry that this member has committed.
    ///
    /// Terms never decrease along a log. An evicted entry therefore cannot have a later term than
    /// the last evicted one, nor an uncommitted entry an earlier term than the last committed one.
    pub(crate) fn contradicts_committed_entries(&self, id: EntryId) -> bool {
        if id.index < self.last_evicted.index {
            id.term > self.last_evicted.term
        } else if id.index <= self.committed {
            !self.matches(id)
        } else {
            Some(id.term) < self.term(self.committed)
        }
    }

    /// Whether the log has a different entry with the same index and term, which means that the
    /// term had two leaders. Term 1 is exempt: each initial member encodes those entries itself.
    pub(crate) fn has_conflicting_content(&self, entry: &Entry) -> bool {
        let Some(position) = self.position(entry.index) else { return false };
        let local_entry = &self.entries[position];
        entry.term > Term(1) && local_entry.term == entry.term && local_entry != entry
    }

    fn position(&self, index: Index) -> Option<usize> {
        let position = index.0.checked_sub(self.last_evicted.index.0 + 1)?;
        (position < self.entries.len() as u64).then_some(position as usize)
    }

    /// Returns as many entries starting at `first_index` as fit into `max_bytes`. The first entry
    /// is included regardless of its size. Returns `None` if it is no longer in memory.
    pub(crate) fn entries_from(&self, first_index: Index, max_bytes: u64) -> Option<Vec<Entry>> {
        if first_index > self.last_index() {
            return Some(Vec::new());
        }

        let position = self.position(first_index)?;
        let mut total_bytes = 0;
        let mut count = 0;
        for entry in self.entries.range(position..) {
            total_bytes += entry.encoded_len();
            if count > 0 && total_bytes > max_bytes {
                break;
            }
            count += 1;
        }
        Some(self.entries.range(position..position + count).cloned().collect())
    }

    /// Returns the in-memory entries after `prev_index`, up to and including `last_index`.
    pub(crate) fn entries_between(
        &self,
        prev_index: Index,
        last_index: Index,
    ) -> impl Iterator<Item = &Entry> {
        let start =
            (prev_index.0.max(self.last_evicted.index.0) - self.last_evicted.index.0) as usize;
        let end =
            (last_index.0.max(self.last_evicted.index.0) - self.last_evicted.index.0) as usize;
        self.entries.range(start.min(end)..end)
    }

    /// Appends an entry that this member created.
    pub(crate) fn push(&mut self, entry: Entry) {
        assert!(entry.index == self.last_index().next(), "entry indexes must be consecutive");
        assert!(entry.term >= self.last_id().term, "entry terms must not decrease");
        self.total_bytes += entry.memory_bytes();
        self.entries.push_back(entry);
    }

    /// Appends a leader's entries and removes those that they replace.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first_entry) = entries.first() else { return };
        assert!(first_entry.index > self.committed, "a committed entry is never replaced");
        assert!(first_entry.index <= self.last_index().next(), "entry indexes must be consecutive");

        if first_entry.index <= self.last_index() {
            self.truncate_from(first_entry.index);
        }

        self.total_bytes += memory_bytes(entries.iter());
        self.entries.extend(entries.iter().cloned());
    }

    /// Removes the entry at `index` and all after it.
    fn truncate_from(&mut self, index: Index) {
        let new_last_index = Index(index.0 - 1);
        self.total_bytes -= memory_bytes(self.entries_between(new_last_index, self.last_index()));
        self.entries.truncate((new_last_index.0 - self.last_evicted.index.0) as usize);

        self.submitted = self.submitted.min(new_last_index);
        self.durable = self.durable.min(new_last_index);
        for write in &mut self.pending_writes {
            write.last_index = write.last_index.min(new_last_index);
        }
    }

    /// Returns the last entry at or before `index` whose term is at most `term`. This is the last
    /// entry that the other member's log may share. The returned term is 0 if it is not known.
    pub(crate) fn match_bound(&self, index: Index, term: Term) -> EntryId {
        if index > self.last_index() || index < self.last_evicted.index {
            return EntryId { index, term: Term(0) };
        }

        // Terms never decrease along the log, so a binary search finds the position.
        let max_prefix_len = (index.0 - self.last_evicted.index.0) as usize;
        let prefix_len =
            self.entries.partition_point(|entry| entry.term <= term).min(max_prefix_len);
        if prefix_len > 0 {
            let entry = &self.entries[prefix_len - 1];
            return EntryId { term: entry.term, index: entry.index };
        }
        if self.last_evicted.term <= term {
            return self.last_evicted;
        }

        // The entry is no longer in memory. Return an index before the in-memory log, so that the
        // leader falls back to storage or to a snapshot.
        EntryId { index: Index(self.last_evicted.index.0.saturating_sub(1)), term: Term(0) }
    }

    /// Raises the commit index. Returns `false` if the log ends before `index`.
    #[must_use]
    pub(crate) fn commit_to(&mut self, index: Index) -> bool {
        if index > self.last_index() {
            return false;
        }

        if self.syncs_conf_change_commits {
            let is_conf_change = |entry: &&Entry| entry.kind != EntryKind::Normal;
            let change_indexes: Vec<Index> = self
                .entries_between(self.committed, index)
                .filter(is_conf_change)
                .map(|entry| entry.index)
                .collect();
            self.unsynced_conf_changes.extend(change_indexes);
        }
        self.committed = self.committed.max(index);
        true
    }

    /// Records that the state machine has applied everything up to `index`.
    pub(crate) fn applied_to(&mut self, index: Index) {
        assert!(index <= self.handed_out, "applied {index} before it was handed out");
        self.applied_bytes += memory_bytes(self.entries_between(self.applied, index));
        self.applied = self.applied.max(index);
    }

    /// Returns the committed entries that are durable on this member and were not returned before.
    pub(crate) fn take_committed(&mut self) -> Vec<Entry> {
        let last_index = self.effective_commit().min(self.durable);
        if self.is_snapshot_pending || last_index <= self.handed_out {
            return Vec::new();
        }
        let entries = self.entries_between(self.handed_out, last_index).cloned().collect();
        self.handed_out = last_index;
        entries
    }

    pub(crate) fn has_entries_to_apply(&self) -> bool {
        !self.is_snapshot_pending && self.effective_commit().min(self.durable) > self.handed_out
    }

    pub(crate) fn has_unsubmitted_data(&self) -> bool {
        self.snapshot.is_some() || self.submitted < self.last_index()
    }

    /// Returns the entries and the snapshot that storage has not received yet.
    pub(crate) fn take_unsubmitted_data(&mut self) -> (Vec<Entry>, Option<Snapshot>) {
        let entries = self.entries_between(self.submitted, self.last_index()).cloned().collect();
        self.submitted = self.last_index();
        (entries, self.snapshot.take())
    }

    /// Records that everything up to `submitted` was given to storage under `write_id`.
    pub(crate) fn record_write(&mut self, write_id: WriteId, has_snapshot: bool) {
        self.pending_writes.push_back(PendingWrite {
            write_id,
            last_index: self.submitted,
            commit: self.committed,
            has_snapshot,
        });
    }

    /// Whether everything given to storage is durable.
    pub(crate) fn is_all_persisted(&self) -> bool {
        self.pending_writes.is_empty()
    }

    /// Records that the writes up to `write_id` are durable.
    pub(crate) fn record_persisted(&mut self, write_id: WriteId) {
        while self.pending_writes.front().is_some_and(|write| write.write_id <= write_id) {
            let Some(write) = self.pending_writes.pop_front() else { break };
            self.durable = self.durable.max(write.last_index);
            self.unsynced_conf_changes.retain(|change| *change > write.commit);
            // A stalled disk can leave 200,000 writes pending, so only a snapshot may scan them.
            if write.has_snapshot && !self.has_unpersisted_snapshot() {
                self.is_snapshot_pending = false;
                self.applied = self.applied.max(self.handed_out);
            }
        }
    }

    fn has_unpersisted_snapshot(&self) -> bool {
        self.snapshot.is_some() || self.pending_writes.iter().any(|write| write.has_snapshot)
    }

    /// Replaces the whole log with a snapshot.
    pub(crate) fn restore(&mut self, snapshot: Snapshot) {
        assert!(snapshot.index > self.committed, "a snapshot must not roll back committed entries");

        self.last_evicted = EntryId { index: snapshot.index, term: snapshot.term };
        self.compacted = snapshot.index;
        self.entries.clear();
        self.total_bytes = 0;
        self.applied_bytes = 0;
        self.unsynced_conf_changes.clear();

        self.committed = snapshot.index;
        self.handed_out = snapshot.index;
        self.submitted = snapshot.index;
        self.durable = snapshot.index;
        for write in &mut self.pending_writes {
            write.last_index = Index(0);
        }

        self.is_snapshot_pending = true;
        self.snapshot = Some(snapshot);
    }

    /// Discards the entries up to `index`, so that they are no longer replicated to followers.
    pub(crate) fn compact(&mut self, index: Index) {
        self.compacted = self.compacted.max(index);
        self.evict(index);
    }

    /// Evicts the entries up to `index` from memory, retaining the term of the last one.
    fn evict(&mut self, index: Index) {
        assert!(index <= self.applied, "only applied entries may be evicted");
        let Some(position) = self.position(index) else { return };
        self.last_evicted = EntryId { index, term: self.entries[position].term };
        let freed_bytes: u64 =
            self.entries.drain(..=position).map(|entry| entry.memory_bytes()).sum();
        self.total_bytes -= freed_bytes;
        self.applied_bytes -= freed_bytes;
    }

    /// Evicts the oldest entries from memory until the applied entries use at most `max_bytes`.
    pub(crate) fn evict_to_bytes(&mut self, max_bytes: u64) {
        while self.applied_bytes > max_bytes {
            self.evict(self.first_index());
        }
    }
}
