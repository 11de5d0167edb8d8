//! The routing of proposals, reads and transfers to the leader, which may be this member
//! (raft.md 9.1).

use bytes::Bytes;
use mainstay_types::{MemberId, Term};

use crate::leader::Batch;
use crate::log::EntryId;
use crate::raft::Raft;
use crate::read_queue::{Read, decode_read_context, encode_read_context};
use crate::{
    ConfChange, ConfChangeV2, Entry, EntryKind, Message, MessageKind, ProposeError, ReadState,
    Role, StepError,
};

const NOT_ONE_ENTRY: &str = "not exactly one entry";

impl Raft {
    /// Proposes `data` for the state machine. A follower forwards the proposal, which may get lost.
    ///
    /// # Errors
    /// Fails if there is no leader, or if the leader is not currently accepting proposals.
    pub fn propose(&mut self, data: Bytes) -> Result<(), ProposeError> {
        self.propose_entry(Entry { data, ..Entry::default() }, None)
    }

    /// Like [`Raft::propose`], but the proposal enters the log in the current term or never
    /// (raft.md 9.5). The caller must know that the leader checks the terms of proposals.
    ///
    /// # Errors
    /// Fails in the same cases as [`Raft::propose`].
    pub fn propose_in_current_term(&mut self, data: Bytes) -> Result<(), ProposeError> {
        self.propose_entry(Entry { data, ..Entry::default() }, Some(self.term))
    }

    /// Proposes a configuration change that affects one member. While another change is unapplied,
    /// the leader appends an empty entry instead.
    ///
    /// # Errors
    /// Fails in the same cases as [`Raft::propose`].
    pub fn propose_conf_change(&mut self, change: &ConfChange) -> Result<(), ProposeError> {
        let kind = EntryKind::ConfChange;
        self.propose_entry(Entry { kind, data: change.encode(), ..Entry::default() }, None)
    }

    /// Proposes to change several members, or to leave a joint configuration.
    ///
    /// # Errors
    /// Fails in the same cases as [`Raft::propose`].
    pub fn propose_conf_change_v2(&mut self, change: &ConfChangeV2) -> Result<(), ProposeError> {
        let kind = EntryKind::ConfChangeV2;
        self.propose_entry(Entry { kind, data: change.encode(), ..Entry::default() }, None)
    }

    fn propose_entry(&mut self, entry: Entry, term: Option<Term>) -> Result<(), ProposeError> {
        self.route_batch(self.config.id, [entry], term).map_err(|error| match error {
            StepError::Dropped(error) => error,
            error => panic!("a local proposal must be well-formed: {error}"),
        })
    }

    pub(crate) fn on_forwarded_proposals(&mut self, message: Message) -> Result<(), StepError> {
        if message.entries.is_empty() {
            return Err(StepError::Malformed(message.kind, "no entries"));
        }
        // The sender proposes these again once it sees an entry of a later term.
        let is_leader_of_term = self.role() == Role::Leader && message.term == self.term;
        if message.is_bound_proposal() && !is_leader_of_term {
            return Ok(());
        }
        self.route_batch(message.from, message.entries, None)
    }

    /// Appends `batch`, or queues it for the leader. `term` is the term to which it is bound.
    fn route_batch(
        &mut self,
        from: MemberId,
        batch: impl Batch,
        term: Option<Term>,
    ) -> Result<(), StepError> {
        if let Some(mut leader) = self.as_leader() {
            return leader.accept_batch(batch);
        }

        let leader = self.find_next_hop(from)?;
        if term != self.forwarding_term {
            self.forward_proposals();
        }
        self.forwarding_target = leader;
        self.forwarding_term = term;
        self.proposals_to_forward.extend(batch);
        Ok(())
    }

    /// Returns the known leader, unless the request came `from` there and could travel in a loop.
    fn find_next_hop(&self, from: MemberId) -> Result<MemberId, ProposeError> {
        self.leader().filter(|leader| *leader != from).ok_or(ProposeError::NoLeader)
    }

    /// Sends the queued proposals to the leader, in as few messages as the size limit allows.
    pub(crate) fn forward_proposals(&mut self) {
        if self.proposals_to_forward.is_empty() {
            return;
        }

        let entries = std::mem::take(&mut self.proposals_to_forward);
        if self.forwarding_term.is_none()
            && let Some(mut leader) = self.as_leader()
        {
            // Forwarding is best effort, so a rejected proposal is dropped.
            let _ = leader.accept_batch(entries);
            return;
        }

        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for entry in entries {
            let entry_bytes = entry.encoded_len();
            if !batch.is_empty() && batch_bytes + entry_bytes > self.config.max_size_per_message {
                self.forward_batch(std::mem::take(&mut batch));
                batch_bytes = 0;
            }
            batch_bytes += entry_bytes;
            batch.push(entry);
        }
        self.forward_batch(batch);
    }

    fn forward_batch(&mut self, entries: Vec<Entry>) {
        // A bound proposal goes only to the leader of its term. An upstream follower would panic.
        if let Some(term) = self.forwarding_term {
            let message = self.origin().address(MessageKind::Prop, self.forwarding_target);
            self.outbox.send(Message { term, entries, ..message });
            return;
        }

        // If the leader was lost after the proposals were queued, send them to the former leader.
        // Holding them for the next leader could delay them indefinitely.
        let leader = self.leader().unwrap_or(self.forwarding_target);
        self.outbox.send(Message { entries, ..self.origin().address(MessageKind::Prop, leader) });
    }

    /// Requests an index at which the reads identified by `ctx` are linearizable. The result is a
    /// [`ReadState`] in a later output. It never arrives if the leader changes or a message is
    /// lost.
    ///
    /// # Errors
    /// Returns [`ProposeError::NoLeader`] if no leader is known, and
    /// [`ProposeError::TooMuchUncommitted`] if too many reads are pending.
    pub fn read_index(&mut self, ctx: u64) -> Result<(), ProposeError> {
        if let Some(mut leader) = self.as_leader() {
            return leader.accept_read(Read::Local { ctx });
        }

        let entry = Entry { data: encode_read_context(ctx), ..Entry::default() };
        self.forward_read(self.config.id, entry)
    }

    pub(crate) fn on_forwarded_read(&mut self, request: Message) -> Result<(), StepError> {
        let Ok([entry]) = <[Entry; 1]>::try_from(request.entries) else {
            return Err(StepError::Malformed(request.kind, NOT_ONE_ENTRY));
        };

        if let Some(mut leader) = self.as_leader() {
            leader.accept_read(Read::Forwarded { requester: request.from, context: entry.data })?;
        } else {
            self.forward_read(request.from, entry)?;
        }
        Ok(())
    }

    fn forward_read(&mut self, requester: MemberId, entry: Entry) -> Result<(), ProposeError> {
        let leader = self.find_next_hop(requester)?;
        let request = self.origin().address(MessageKind::ReadIndex, leader);
        self.outbox.send(Message { from: requester, entries: vec![entry], ..request });
        Ok(())
    }

    /// Completes a read that this member has forwarded (raft.md 10.6).
    pub(crate) fn on_read_response(&mut self, response: &Message) -> Result<(), StepError> {
        let [entry] = response.entries.as_slice() else {
            return Err(StepError::Malformed(response.kind, NOT_ONE_ENTRY));
        };
        let Some(ctx) = decode_read_context(&entry.data) else {
            return Err(StepError::Malformed(response.kind, "a foreign context"));
        };
        self.check_for_other_leader(response.from)?;

        // A contradiction is no error here: an upstream leader that is the only voter responds
        // before it has committed in its term.
        let position = EntryId { term: self.term, index: response.index };
        if self.role() == Role::Follower && !self.log.contradicts_committed_entries(position) {
            self.outbox.read_states.push(ReadState { ctx, index: response.index });
        }
        Ok(())
    }

    /// Transfers leadership to `to`, which must be a voter. A follower forwards the request to the
    /// leader.
    pub fn transfer_leader(&mut self, to: MemberId) {
        if let Some(mut leader) = self.as_leader() {
            leader.transfer_leadership(to);
        } else if let Some(leader) = self.leader() {
            let request = self.origin().address(MessageKind::TransferLeader, leader);
            self.outbox.send(Message { from: to, ..request });
        }
    }
}
