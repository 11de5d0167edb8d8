//! Linearizable reads without a log entry (ReadIndex; raft thesis, 6.4). The leader records the
//! commit index, a quorum confirms the leader, and the read is served at that index.
//!
//! Read rounds are numbered by the count of earlier reads. Heartbeats carry the number, and its
//! confirmation also confirms all smaller numbers.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use mainstay_types::{Index, MemberId, Term, limits};

use crate::log::EntryId;
use crate::raft::{ProposeError, Raft};
use crate::{Entry, Message, MessageKind, ReadState, Role, StepError};

#[derive(Debug)]
struct ReadRequest {
    /// The member that requested the read; [`MemberId::NONE`] for this member.
    from: MemberId,
    context: Bytes,
}

/// The pending reads of one term.
#[derive(Debug, Default)]
pub(crate) struct ReadRounds {
    /// Reads requested before the term's first commit, when the leader's commit index may still
    /// lag.
    before_first_commit: Vec<ReadRequest>,
    /// Unconfirmed reads, each with the index at which it may be served.
    waiting: VecDeque<(ReadRequest, Index)>,
    confirmed: u64,
    acknowledged: BTreeMap<MemberId, u64>,
}

impl ReadRounds {
    /// Returns the number of the newest round, as heartbeats carry it; empty if no read is pending.
    pub(crate) fn context(&self) -> Bytes {
        if self.waiting.is_empty() {
            return Bytes::new();
        }
        Bytes::copy_from_slice(&self.newest().to_le_bytes())
    }

    fn newest(&self) -> u64 {
        self.confirmed + self.waiting.len() as u64
    }

    fn is_full(&self) -> bool {
        self.waiting.len() + self.before_first_commit.len() >= limits::READS_UNCONFIRMED_MAX
    }
}

impl Raft {
    /// Requests an index at which reads under `ctx` are linearizable. The result is a [`ReadState`]
    /// in a later output. When the leader changes or a message is lost, no result comes.
    ///
    /// # Errors
    /// When there is no leader, or too many reads are pending.
    pub fn read_index(&mut self, ctx: u64) -> Result<(), ProposeError> {
        let context = Bytes::copy_from_slice(&ctx.to_be_bytes());
        match self.role {
            Role::Leader => self.add_read(ReadRequest { from: MemberId::NONE, context }),
            Role::Follower if self.leader != MemberId::NONE => {
                self.forward_read(
                    vec![Entry { data: context, ..Entry::default() }],
                    self.config.id,
                );
                Ok(())
            }
            Role::Follower | Role::PreCandidate | Role::Candidate => Err(ProposeError::NoLeader),
        }
    }

    pub(crate) fn handle_read_index(&mut self, message: Message) -> Result<(), StepError> {
        let [entry] = message.entries.as_slice() else {
            return Err(StepError::Malformed(MessageKind::ReadIndex, "not exactly one entry"));
        };
        match self.role {
            Role::Leader => {
                let context = entry.data.clone();
                Ok(self.add_read(ReadRequest { from: message.from, context })?)
            }
            Role::Follower if self.leader != MemberId::NONE && self.leader != message.from => {
                self.forward_read(message.entries, message.from);
                Ok(())
            }
            Role::Follower | Role::PreCandidate | Role::Candidate => {
                Err(ProposeError::NoLeader.into())
            }
        }
    }

    /// Forwards a read to the leader, which responds directly to `from`.
    fn forward_read(&mut self, entries: Vec<Entry>, from: MemberId) {
        let to = self.leader;
        self.send(Message { kind: MessageKind::ReadIndex, to, entries, ..Message::default() });
        if let Some(message) = self.outbox.messages.last_mut() {
            message.from = from;
        }
    }

    fn add_read(&mut self, request: ReadRequest) -> Result<(), ProposeError> {
        if self.reads.is_full() {
            return Err(ProposeError::TooMuchUncommitted);
        }
        if self.log.term(self.log.committed()) == Some(self.term) {
            self.start_read(request);
        } else {
            self.reads.before_first_commit.push(request);
        }
        Ok(())
    }

    fn start_read(&mut self, request: ReadRequest) {
        if self.config.count_reading_voter && self.is_quorum_with(request.from) {
            // The reader confirms the term itself: in a later term it drops the response.
            return self.answer_read(request, self.log.committed());
        }
        self.reads.waiting.push_back((request, self.log.committed()));
        self.reads.acknowledged.insert(self.config.id, self.reads.newest());
        self.confirm_reads();
        self.heartbeat_due |= !self.reads.waiting.is_empty();
    }

    /// Returns whether this member and another one form a quorum.
    fn is_quorum_with(&self, other: MemberId) -> bool {
        let counts = |id| u64::from(id == self.config.id || id == other);
        other != MemberId::NONE && self.tracker.conf.reached(counts) == 1
    }

    /// Starts the queued reads after the term's first commit.
    pub(crate) fn release_early_reads(&mut self) {
        for request in std::mem::take(&mut self.reads.before_first_commit) {
            self.start_read(request);
        }
    }

    pub(crate) fn handle_read_ack(&mut self, from: MemberId, context: &[u8]) {
        let Ok(number) = <[u8; 8]>::try_from(context).map(u64::from_le_bytes) else { return };
        // A number that was never issued confirms nothing.
        if number <= self.reads.newest() {
            let acknowledged = self.reads.acknowledged.entry(from).or_default();
            *acknowledged = number.max(*acknowledged);
            self.confirm_reads();
        }
    }

    fn confirm_reads(&mut self) {
        let acknowledged = &self.reads.acknowledged;
        let number =
            self.tracker.conf.reached(|id| acknowledged.get(&id).copied().unwrap_or_default());
        while self.reads.confirmed < number {
            let Some((request, index)) = self.reads.waiting.pop_front() else { break };
            self.reads.confirmed += 1;
            self.answer_read(request, index);
        }
    }

    fn answer_read(&mut self, request: ReadRequest, index: Index) {
        if request.from == MemberId::NONE || request.from == self.config.id {
            // The contexts of this member always have 8 bytes.
            if let Ok(ctx) = <[u8; 8]>::try_from(request.context.as_ref()) {
                let ctx = u64::from_be_bytes(ctx);
                self.outbox.read_states.push(ReadState { ctx, index });
            }
            return;
        }
        self.send(Message {
            kind: MessageKind::ReadIndexResp,
            to: request.from,
            term: Term(0),
            index,
            entries: vec![Entry { data: request.context, ..Entry::default() }],
            ..Message::default()
        });
    }

    pub(crate) fn handle_read_index_response(
        &mut self,
        message: &Message,
    ) -> Result<(), StepError> {
        let malformed = |what| StepError::Malformed(MessageKind::ReadIndexResp, what);
        let [entry] = message.entries.as_slice() else {
            return Err(malformed("not exactly one entry"));
        };
        let ctx =
            <[u8; 8]>::try_from(entry.data.as_ref()).map_err(|_| malformed("a foreign context"))?;
        // A read index is an entry of the leader's term. If an older entry is committed there, the
        // read would be served from another history. This alone does not stop the member, because
        // a single upstream voter responds before it has committed in its term. The read is retried.
        let read_at = EntryId { term: self.term, index: message.index };
        if self.role == Role::Follower && !self.log.contradicts_committed(read_at) {
            let ctx = u64::from_be_bytes(ctx);
            self.outbox.read_states.push(ReadState { ctx, index: message.index });
        }
        Ok(())
    }
}
