//! Output of the core: the writes, messages and entries that the caller must process, with their
//! order as data.

use mainstay_types::{Index, MemberId, Term};

use crate::raft::Raft;
use crate::{Entry, HardState, Mark, Message, ReadState, Role, Snapshot};

/// The leader and role as this member sees them. Volatile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoftState {
    /// The leader, if one is known.
    pub leader: Option<MemberId>,
    /// The current term, with or without a leader.
    pub term: Term,
    /// The role of this member.
    pub role: Role,
}

/// Entries that a follower needs, and that only storage has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRead {
    /// The follower.
    pub to: MemberId,
    /// The first entry. Storage returns about as many as fit into one message.
    pub from: Index,
    /// The last entry that may be returned, with its term. It is applied.
    pub last: (Index, Term),
}

/// The work that the core has produced since the last output.
///
/// Storage writes, in the order of the outputs: the snapshot, the entries, the hard state. An entry
/// whose index is already stored replaces the stored entry and all after it. When the write is
/// durable, the caller may send `after_persist` and must call [`Raft::persisted`] with `mark`.
/// Everything else may happen at once.
#[derive(Debug, Default)]
pub struct Output {
    /// The hard state to store. A new commit index alone is stored with the next entries, or at the
    /// next tick.
    pub hard_state: Option<HardState>,
    /// Whether storage must sync before it reports `mark`. A commit index alone needs no sync,
    /// unless it commits a configuration change.
    pub must_sync: bool,
    /// Entries to store, before the hard state.
    pub entries: Vec<Entry>,
    /// The argument for [`Raft::persisted`] when this output is durable.
    pub mark: Mark,
    /// Messages to send at once.
    pub messages: Vec<Message>,
    /// Messages to send when this output and all earlier ones are durable.
    pub after_persist: Vec<Message>,
    /// Entries to apply in this order, committed and durable on this member.
    pub committed: Vec<Entry>,
    /// Reads that may be served.
    pub read_states: Vec<ReadState>,
    /// A snapshot that replaces log and state, to store before the entries. The snapshot's data is
    /// already durable.
    pub snapshot: Option<Snapshot>,
    /// Followers that need a snapshot, see [`Raft::send_snapshot`].
    pub snapshots_wanted: Vec<MemberId>,
    /// Entries to read from storage, see [`Raft::send_read_entries`].
    pub reads_wanted: Vec<LogRead>,
    /// The new leader, term or role, if one changed.
    pub soft_state: Option<SoftState>,
}

impl Output {
    /// Whether this output contains a write, or messages that wait for one.
    pub fn wants_storage(&self) -> bool {
        self.hard_state.is_some()
            || !self.entries.is_empty()
            || self.snapshot.is_some()
            || !self.after_persist.is_empty()
    }
}

/// Pending output, and the last state that was reported.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub(crate) messages: Vec<Message>,
    pub(crate) after_persist: Vec<Message>,
    pub(crate) read_states: Vec<ReadState>,
    pub(crate) snapshots_wanted: Vec<MemberId>,
    pub(crate) reads_wanted: Vec<LogRead>,
    pub(crate) last_hard_state: HardState,
    last_soft_state: Option<SoftState>,
    last_mark: Mark,
    /// Terms and votes whose writes are pending.
    votes: std::collections::VecDeque<(Mark, Term, MemberId)>,
    /// The newest term and vote known to be durable.
    pub(crate) durable_vote: (Term, MemberId),
    /// Whether a tick has passed, after which a new commit index alone is written.
    pub(crate) commit_due: bool,
}

impl Raft {
    /// Returns all pending work, each item once.
    pub fn take_output(&mut self) -> Output {
        self.send_due_messages();
        let hard_state = self.hard_state();
        let published = self.outbox.last_hard_state;
        let vote_changed = (hard_state.term, hard_state.vote) != (published.term, published.vote);
        let (entries, snapshot) = self.log.take_unstored();
        let commits_change = self.log.has_change_committed_after(published.commit);
        let must_sync = vote_changed || commits_change || !entries.is_empty() || snapshot.is_some();
        let commit_alone = self.outbox.commit_due && hard_state != published;
        let stores = must_sync || commit_alone;
        let committed = self.log.take_committed();
        self.reduce_uncommitted(&committed);
        let mut output = Output {
            hard_state: (stores && hard_state != published).then_some(hard_state),
            must_sync,
            entries,
            messages: std::mem::take(&mut self.outbox.messages),
            after_persist: std::mem::take(&mut self.outbox.after_persist),
            committed,
            read_states: std::mem::take(&mut self.outbox.read_states),
            snapshot,
            snapshots_wanted: std::mem::take(&mut self.outbox.snapshots_wanted),
            reads_wanted: std::mem::take(&mut self.outbox.reads_wanted),
            soft_state: self.changed_soft_state(),
            mark: Mark(0),
        };
        if stores {
            self.outbox.last_mark.0 += 1;
            let mark = self.outbox.last_mark;
            self.log.record_write(mark, output.snapshot.is_some());
            self.outbox.votes.push_back((mark, hard_state.term, hard_state.vote));
            self.outbox.last_hard_state = hard_state;
            self.outbox.commit_due = false;
        } else if self.log.is_all_persisted() {
            // No write is pending, so the messages need not wait.
            output.messages.append(&mut output.after_persist);
        }
        output.mark = self.outbox.last_mark;
        output
    }

    /// Whether [`Raft::take_output`] would return any work.
    pub fn has_output(&self) -> bool {
        let hard_state = self.hard_state();
        let published = self.outbox.last_hard_state;
        let vote_changed = (hard_state.term, hard_state.vote) != (published.term, published.vote);
        vote_changed
            || self.log.has_change_committed_after(published.commit)
            || (self.outbox.commit_due && hard_state != published)
            || self.is_sending_due()
            || self.log.has_unstored()
            || self.log.has_committed()
            || !self.outbox.messages.is_empty()
            || !self.outbox.after_persist.is_empty()
            || !self.outbox.read_states.is_empty()
            || !self.outbox.snapshots_wanted.is_empty()
            || !self.outbox.reads_wanted.is_empty()
            || self.outbox.last_soft_state != Some(self.soft_state())
    }

    /// Reports that all writes of the outputs up to `mark` are durable.
    pub fn persisted(&mut self, mark: Mark) {
        assert!(mark <= self.outbox.last_mark, "storage is ahead of what it was given");
        let commit = self.log.effective_commit();
        self.log.persisted(mark);
        self.append_due |= self.role == Role::Leader && self.log.effective_commit() > commit;
        while let Some(&(written, term, vote)) = self.outbox.votes.front() {
            if written > mark {
                break;
            }
            self.outbox.durable_vote = (term, vote);
            self.outbox.votes.pop_front();
        }
        match self.role {
            Role::Leader => self.own_entries_are_durable(),
            Role::Candidate => self.own_vote_is_durable(),
            Role::Follower | Role::PreCandidate => {}
        }
    }

    /// Returns the current hard state, durable or not.
    pub fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.log.committed() }
    }

    fn changed_soft_state(&mut self) -> Option<SoftState> {
        let now = self.soft_state();
        let changed = self.outbox.last_soft_state != Some(now);
        self.outbox.last_soft_state = Some(now);
        changed.then_some(now)
    }

    /// Reports that the state machine has applied everything up to `index`.
    pub fn applied(&mut self, index: Index) {
        self.log.applied_to(index);
        self.leave_joint_when_due();
    }

    /// Compacts the log up to `to`, which must be applied. Followers that still need these entries
    /// get a snapshot.
    pub fn compact(&mut self, to: Index) {
        self.log.compact(to);
    }

    /// Removes applied entries from the memory until they take at most `bytes_max`. Followers get
    /// them from storage.
    pub fn evict_to_bytes(&mut self, bytes_max: u64) {
        self.log.evict_to_bytes(bytes_max);
    }
}
