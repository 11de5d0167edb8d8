//! The writes, messages and entries that the caller of [`Raft`] must process, and the ordering
//! constraints between them.

use mainstay_types::{Index, MemberId};

use crate::outbox::PendingVote;
use crate::raft::Raft;
use crate::role_state::LeaderState;
use crate::{
    Entry, HardState, LogRead, Message, MessageKind, ReadState, Snapshot, SoftState, WriteId,
};

/// The work that [`Raft`] has produced since the last output.
///
/// Outputs must be stored in order: for each, first the snapshot, then the entries, then the hard
/// state. An entry whose index is already stored replaces the stored entry and all later ones. Once
/// the write is durable, the caller may send `after_persist` and must call
/// [`Raft::report_persisted`]. Everything else may be processed immediately.
#[derive(Debug, Default)]
pub struct RaftOutput {
    /// The hard state to store. If only the commit index has changed, the write is postponed until
    /// there are entries to store, or until the next tick.
    pub hard_state: Option<HardState>,
    /// Whether storage must sync before it reports this write as durable. A commit index alone
    /// needs no sync, unless it commits a configuration change.
    pub must_sync: bool,
    /// Entries to store, before the hard state.
    pub entries: Vec<Entry>,
    /// The argument for [`Raft::report_persisted`] when this output is durable.
    pub write_id: WriteId,
    /// Messages to send immediately.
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
    pub snapshot_requests: Vec<MemberId>,
    /// Entries to read from storage, see [`Raft::send_entries_from_storage`].
    pub log_read_requests: Vec<LogRead>,
    /// The new leader, term or role, if one changed.
    pub soft_state: Option<SoftState>,
}

impl RaftOutput {
    /// Whether this output contains a write, or messages that wait for one.
    pub fn needs_storage(&self) -> bool {
        self.hard_state.is_some()
            || !self.entries.is_empty()
            || self.snapshot.is_some()
            || !self.after_persist.is_empty()
    }
}

impl Raft {
    /// Removes and returns all pending work.
    pub fn take_output(&mut self) -> RaftOutput {
        self.send_deferred_messages();

        let hard_state = self.hard_state();
        let last_hard_state = self.outbox.last_hard_state;
        let has_vote_changed =
            (hard_state.term, hard_state.vote) != (last_hard_state.term, last_hard_state.vote);
        let (entries, snapshot) = self.log.take_unsubmitted_data();
        let has_committed_conf_change =
            self.log.has_conf_change_committed_after(last_hard_state.commit);
        let must_sync = has_vote_changed
            || has_committed_conf_change
            || !entries.is_empty()
            || snapshot.is_some();
        let needs_commit_write = self.outbox.is_commit_write_due && hard_state != last_hard_state;
        let needs_write = must_sync || needs_commit_write;

        let committed_entries = self.log.take_committed();
        if let Some(mut leader) = self.as_leader() {
            leader.release_uncommitted_bytes(&committed_entries);
        }

        let mut output = RaftOutput {
            hard_state: (needs_write && hard_state != last_hard_state).then_some(hard_state),
            must_sync,
            entries,
            messages: std::mem::take(&mut self.outbox.messages),
            after_persist: std::mem::take(&mut self.outbox.after_persist),
            committed: committed_entries,
            read_states: std::mem::take(&mut self.outbox.read_states),
            snapshot,
            snapshot_requests: std::mem::take(&mut self.outbox.snapshot_requests),
            log_read_requests: std::mem::take(&mut self.outbox.log_read_requests),
            soft_state: self.take_soft_state_change(),
            write_id: WriteId(0),
        };

        if needs_write {
            self.outbox.last_write_id.0 += 1;
            let write_id = self.outbox.last_write_id;
            self.log.record_write(write_id, output.snapshot.is_some());
            self.outbox.pending_votes.push_back(PendingVote {
                write_id,
                term: hard_state.term,
                vote: hard_state.vote,
            });
            self.outbox.last_hard_state = hard_state;
            self.outbox.is_commit_write_due = false;
        } else if self.log.is_all_persisted() {
            // No write is pending, so the messages need not wait.
            output.messages.append(&mut output.after_persist);
        }

        output.write_id = self.outbox.last_write_id;
        output
    }

    /// Whether [`Raft::take_output`] would return any work.
    pub fn has_output(&self) -> bool {
        let hard_state = self.hard_state();
        let last_hard_state = self.outbox.last_hard_state;
        let has_vote_changed =
            (hard_state.term, hard_state.vote) != (last_hard_state.term, last_hard_state.vote);

        has_vote_changed
            || self.log.has_conf_change_committed_after(last_hard_state.commit)
            || (self.outbox.is_commit_write_due && hard_state != last_hard_state)
            || self.has_deferred_messages()
            || self.log.has_unsubmitted_data()
            || self.log.has_entries_to_apply()
            || !self.outbox.messages.is_empty()
            || !self.outbox.after_persist.is_empty()
            || !self.outbox.read_states.is_empty()
            || !self.outbox.snapshot_requests.is_empty()
            || !self.outbox.log_read_requests.is_empty()
            || self.outbox.last_soft_state != Some(self.soft_state())
    }

    /// Sends the proposals, appends and heartbeats that were deferred for batching (raft.md 2.2).
    fn send_deferred_messages(&mut self) {
        self.forward_proposals();
        if let Some(mut leader) = self.as_leader() {
            leader.send_due_rounds();
        }
    }

    fn has_deferred_messages(&self) -> bool {
        !self.proposals_to_forward.is_empty()
            || self.role_state.leader_state().is_some_and(LeaderState::is_round_due)
    }

    /// Adds the index and term of this leader's first entry to its heartbeats, in fields that
    /// upstream etcd ignores. A follower that has committed a different entry at that index then
    /// detects the conflict before a snapshot overwrites its data, even if both logs are compacted.
    pub fn add_term_start_to_heartbeats(&self, messages: &mut [Message]) {
        for message in messages {
            if message.kind == MessageKind::Heartbeat && message.term == self.term {
                message.index = self.term_start;
                message.log_term = self.term;
            }
        }
    }

    /// Reports that all writes of the outputs up to `write_id` are durable.
    ///
    /// # Panics
    /// Panics if no output has carried `write_id` yet.
    pub fn report_persisted(&mut self, write_id: WriteId) {
        assert!(
            write_id <= self.outbox.last_write_id,
            "storage reported a write that was never issued"
        );

        let old_commit = self.log.effective_commit();
        self.log.record_persisted(write_id);

        while let Some(&pending_vote) = self.outbox.pending_votes.front() {
            if pending_vote.write_id > write_id {
                break;
            }
            self.outbox.durable_vote = (pending_vote.term, pending_vote.vote);
            self.outbox.pending_votes.pop_front();
        }

        match self.as_leader() {
            Some(mut leader) => leader.on_persisted(old_commit),
            None => self.count_own_vote(),
        }
    }

    /// Returns the current hard state, durable or not.
    pub fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.log.committed_index() }
    }

    fn take_soft_state_change(&mut self) -> Option<SoftState> {
        let soft_state = self.soft_state();
        let has_changed = self.outbox.last_soft_state != Some(soft_state);
        self.outbox.last_soft_state = Some(soft_state);
        has_changed.then_some(soft_state)
    }

    /// Reports that the state machine has applied everything up to `index`.
    ///
    /// # Panics
    /// Panics if no output has returned the entry at `index` as committed.
    pub fn report_applied(&mut self, index: Index) {
        self.log.applied_to(index);
        if let Some(mut leader) = self.as_leader() {
            leader.leave_joint_if_due();
        }
    }

    /// Compacts the log up to `index`. Followers that still need these entries get a snapshot.
    ///
    /// # Panics
    /// Panics if `index` has not been applied.
    pub fn compact(&mut self, index: Index) {
        self.log.compact(index);
    }

    /// Changes [`crate::RaftConfig::max_unapplied_bytes`] and
    /// [`crate::RaftConfig::max_inflight_bytes`]. Entries beyond the new limits are kept.
    pub fn set_byte_limits(&mut self, max_unapplied_bytes: u64, max_inflight_bytes: u64) {
        self.config.max_unapplied_bytes = max_unapplied_bytes;
        self.config.max_inflight_bytes = max_inflight_bytes;
    }

    /// Evicts applied entries from memory until they use at most `max_bytes`. Followers that need
    /// them are served from storage.
    pub fn evict_to_bytes(&mut self, max_bytes: u64) {
        self.log.evict_to_bytes(max_bytes);
    }
}

/// The results of work that a leader's outputs have requested (raft.md 8.4).
impl Raft {
    /// Sends the entries that storage has returned for `read`, which must come from
    /// [`crate::RaftOutput::log_read_requests`]. If `entries` is empty, the follower gets a
    /// snapshot instead.
    pub fn send_entries_from_storage(&mut self, read: LogRead, entries: Vec<Entry>) {
        if let Some(mut leader) = self.as_leader() {
            leader.on_storage_read(read, entries);
        }
    }

    /// Sends the snapshot that `to` needs ([`crate::RaftOutput::snapshot_requests`]). The caller
    /// reports the outcome with [`Raft::report_snapshot`].
    ///
    /// Returns `false` if `to` no longer needs the snapshot, or if the log has been compacted past
    /// it. In the second case Raft requests a newer one.
    ///
    /// # Panics
    /// Panics if the snapshot covers entries that no output has returned as committed.
    pub fn send_snapshot(&mut self, to: MemberId, snapshot: Snapshot) -> bool {
        assert!(
            snapshot.index <= self.log.handed_out_index(),
            "a snapshot must cover only applied entries"
        );

        let Some(mut leader) = self.as_leader() else { return false };
        let Some(mut replicator) = leader.replicator(to) else { return false };
        replicator.try_send_snapshot(snapshot)
    }

    /// Reports the outcome of a snapshot transfer to `to`. `was_delivered` is `false` if the
    /// snapshot could not be created or sent.
    pub fn report_snapshot(&mut self, to: MemberId, was_delivered: bool) {
        if let Some(leader) = self.as_leader()
            && let Some(replica) = leader.membership.replica_mut(to)
        {
            replica.on_snapshot_finished(was_delivered);
        }
    }

    /// Reports that a message to `to` was lost. Messages that followed it are probably useless, so
    /// probing starts again.
    pub fn report_unreachable(&mut self, to: MemberId) {
        if let Some(leader) = self.as_leader()
            && let Some(replica) = leader.membership.replica_mut(to)
        {
            replica.on_unreachable();
        }
    }
}
