//! State of a raft member, its creation, and the dispatch of messages.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_types::SplitMix64;
use mainstay_types::{Index, MemberId, Term};

use crate::change::ProgressTracker;
use crate::log::Log;
use crate::output::Outbox;
use crate::progress::Inflights;
use crate::read::ReadRounds;
use crate::{
    ConfChange, ConfChangeKind, ConfChangeV2, ConfState, Config, Entry, EntryKind, HardState,
    InitialVoter, LogStart, Message, MessageKind, Role, SoftState, StartError,
};

/// Upper bound for terms and indexes from peers, so that incrementing them never overflows.
const NUMBER_MAX: u64 = u64::MAX >> 1;

/// One member of a raft group. The crate's documentation shows the caller's loop.
#[derive(Debug)]
pub struct Raft {
    pub(crate) config: Config,
    pub(crate) rng: SplitMix64,
    pub(crate) term: Term,
    pub(crate) vote: MemberId,
    pub(crate) leader: MemberId,
    pub(crate) role: Role,
    pub(crate) log: Log,
    pub(crate) tracker: ProgressTracker,
    /// Votes of the current election.
    pub(crate) votes: BTreeMap<MemberId, bool>,
    /// Members that granted the pre-vote before the current election.
    pub(crate) pre_vote_grants: Vec<MemberId>,
    pub(crate) election_elapsed: u32,
    pub(crate) heartbeat_elapsed: u32,
    /// The current randomized election timeout, in ticks.
    pub(crate) election_timeout: u32,
    /// Own elections that have timed out since a leader was known, up to a limit.
    pub(crate) timed_out_elections: u32,
    /// Ticks for which the own vote in this election has waited for the disk.
    pub(crate) vote_ticks: u32,
    /// Ticks that this member adds to its timeout, because its own vote was slow.
    pub(crate) slow_vote_wait: u32,
    /// Ticks until a pre-vote that does not wait for the election timeout, because the leader is
    /// gone or an election failed. 0 if none is scheduled.
    pub(crate) early_campaign_in: u32,
    /// The target of the current leadership transfer.
    pub(crate) transferee: MemberId,
    /// The last entry that may change the configuration. No further change is appended before it is
    /// applied.
    pub(crate) pending_conf: Index,
    /// The first entry of the last term that this member led.
    pub(crate) term_start: Index,
    pub(crate) uncommitted_bytes: u64,
    pub(crate) reads: ReadRounds,
    /// Proposals that a follower will forward to the leader.
    pub(crate) forwarding: Vec<Entry>,
    /// The leader that was known when the last of these proposals came.
    pub(crate) forwarding_to: MemberId,
    /// Whether the next output sends missing entries to the followers.
    pub(crate) append_due: bool,
    /// Whether the next output contains a heartbeat.
    pub(crate) heartbeat_due: bool,
    pub(crate) outbox: Outbox,
}

/// Error of a refused proposal. Nothing was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No leader is known; the caller may retry.
    #[error("no leader")]
    NoLeader,
    /// Leadership is being transferred; the caller may retry.
    #[error("leadership is being transferred")]
    Transferring,
    /// Too many bytes are uncommitted; the caller may retry.
    #[error("too many uncommitted proposals")]
    TooMuchUncommitted,
    /// The leader was removed from the configuration.
    #[error("removed from the cluster")]
    Removed,
}

/// Error of a peer's message that was refused. The log is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// The kind is never sent between members.
    #[error("{0:?} is never sent between members")]
    Local(MessageKind),
    /// A response from a member that is not in the configuration.
    #[error("an answer from {0}, which is not a member")]
    UnknownPeer(MemberId),
    /// The message has no term or no sender.
    #[error("{0:?} without a term or a sender")]
    Incomplete(MessageKind),
    /// Entries with a gap, falling or future terms, or of the wrong kind.
    #[error("malformed {0:?}: {1}")]
    Malformed(MessageKind, &'static str),
    /// Another member claims to lead the term that this one leads.
    #[error("{0} claims to lead term {1}, which {2} leads")]
    TwoLeaders(MemberId, Term, MemberId),
    /// The leader relies on entries that this member does not have, though it once
    /// acknowledged them: the log was damaged, cut, or lost.
    #[error(
        "the leader relies on entry {commit}, but the log ends at {last}: was it truncated or \
         lost?"
    )]
    CommitBeyondLog {
        /// The leader's commit index.
        commit: Index,
        /// The last index of this member's log.
        last: Index,
    },
    /// The leader's history differs from what is committed on this member, which must stop.
    #[error("the leader's log contradicts the entries that are committed here, up to {commit}")]
    Diverged {
        /// The commit index of this member.
        commit: Index,
    },
    /// A follower has committed entries beyond this leader's log. It is ignored for the rest of the
    /// term.
    #[error(
        "the follower has committed entry {0}, which this leader never had: acknowledged writes \
         may exist only on that member, so keep its data directory (see docs/repair.md)"
    )]
    FollowerDiverged(Index),
    /// A forwarded proposal was dropped.
    #[error("dropped a forwarded proposal: {0}")]
    Dropped(#[from] ProposeError),
}

impl Raft {
    /// Creates a member from its stored state, as a follower.
    ///
    /// # Errors
    /// When the stored state contradicts itself.
    pub fn new(
        config: Config,
        hard_state: HardState,
        conf_state: ConfState,
        start: LogStart,
    ) -> Result<Raft, StartError> {
        config.check()?;
        let log = Log::new(start, &config, hard_state.commit)?;
        let window = Inflights::new(config.max_inflight_messages, config.max_inflight_bytes);
        let members =
            ProgressTracker::restore(window, &conf_state, log.last()).map_err(StartError::Conf)?;
        let mut raft = Raft {
            // Members with the same seed must not draw the same timeouts.
            rng: SplitMix64::new(config.seed ^ config.id.0.wrapping_mul(0xd6e8_feb8_6659_fd93)),
            term: hard_state.term,
            vote: hard_state.vote,
            leader: MemberId::NONE,
            role: Role::Follower,
            log,
            tracker: members,
            votes: BTreeMap::new(),
            election_elapsed: 0,
            heartbeat_elapsed: 0,
            election_timeout: 0,
            timed_out_elections: 0,
            vote_ticks: 0,
            slow_vote_wait: 0,
            early_campaign_in: 0,
            pre_vote_grants: Vec::new(),
            transferee: MemberId::NONE,
            pending_conf: Index(0),
            term_start: Index(0),
            uncommitted_bytes: 0,
            reads: ReadRounds::default(),
            forwarding: Vec::new(),
            forwarding_to: MemberId::NONE,
            append_due: false,
            heartbeat_due: false,
            outbox: Outbox::default(),
            config,
        };
        raft.outbox.last_hard_state = raft.hard_state();
        raft.outbox.durable_vote = (raft.term, raft.vote);
        raft.become_follower(raft.term, MemberId::NONE);
        Ok(raft)
    }

    /// Creates a member of a new cluster. All first members start with the same log: one committed
    /// change per peer, in the given order and in term 1, as in etcd.
    ///
    /// # Errors
    /// When `config` contradicts itself.
    pub fn bootstrap(config: Config, peers: Vec<InitialVoter>) -> Result<Raft, StartError> {
        if peers.is_empty() {
            return Err(StartError::Conf("a cluster has at least one member"));
        }
        let conf = ConfState::default();
        let mut raft = Raft::new(config, HardState::default(), conf, LogStart::default())?;
        raft.become_follower(Term(1), MemberId::NONE);
        for InitialVoter { id, context } in peers {
            let change = ConfChange { id: 0, kind: ConfChangeKind::AddNode, node: id, context };
            raft.log.push(Entry {
                term: Term(1),
                index: raft.log.last().next(),
                kind: EntryKind::ConfChange,
                data: change.encode(),
            });
            let changed = raft.tracker.with_change(&change.into(), raft.log.last());
            raft.tracker = changed.map_err(StartError::Conf)?;
        }
        let fits = raft.log.commit_to(raft.log.last());
        assert!(fits, "the log reaches to its end");
        Ok(raft)
    }

    /// Processes a message from a peer.
    ///
    /// # Errors
    /// When the message is malformed or contradicts this member's state. The caller may log the
    /// error and continue, except after [`StepError::CommitBeyondLog`] and [`StepError::Diverged`].
    pub fn step(&mut self, message: Message) -> Result<(), StepError> {
        let kind = message.kind;
        if kind.is_local() {
            return Err(StepError::Local(kind));
        }
        if message.from == MemberId::NONE || (message.term == Term(0) && !kind.is_termless()) {
            return Err(StepError::Incomplete(kind));
        }
        // Only messages that other members forward may return to their sender.
        let travels = kind.is_termless() || kind == MessageKind::TransferLeader;
        if message.from == self.config.id && !travels {
            return Err(StepError::Malformed(kind, "the sender's id is this member's own"));
        }
        let positions = [message.index, message.commit, message.reject_hint];
        let snapshot = message.snapshot.as_ref().map(|snapshot| snapshot.index);
        if message.term.0 > NUMBER_MAX
            || positions.into_iter().chain(snapshot).any(|index| index.0 > NUMBER_MAX)
        {
            return Err(StepError::Malformed(kind, "a number out of range"));
        }
        if kind.is_response() && !self.tracker.progress.contains_key(&message.from) {
            return Err(StepError::UnknownPeer(message.from));
        }
        if !kind.is_termless() && !self.reconcile_term(&message) {
            return Ok(());
        }
        // Its acknowledgments and its reads refer to a different history.
        if self.tracker.progress.get(&message.from).is_some_and(|peer| peer.has_diverged) {
            return Ok(());
        }
        match kind {
            MessageKind::Vote | MessageKind::PreVote => self.handle_vote_request(&message),
            MessageKind::VoteResp | MessageKind::PreVoteResp => self.handle_vote_response(&message),
            MessageKind::App => self.handle_append(message)?,
            MessageKind::Heartbeat => self.handle_heartbeat(message)?,
            MessageKind::Snap => self.handle_snapshot(message)?,
            MessageKind::AppResp => self.handle_append_response(&message)?,
            MessageKind::HeartbeatResp => self.handle_heartbeat_response(&message),
            MessageKind::Prop => self.handle_proposal(message)?,
            MessageKind::TransferLeader => self.handle_transfer(message),
            MessageKind::TimeoutNow => self.handle_timeout_now(message.reject),
            MessageKind::ReadIndex => self.handle_read_index(message)?,
            MessageKind::ReadIndexResp => self.handle_read_index_response(&message)?,
            MessageKind::ForgetLeader => self.forget_leader(),
            MessageKind::Hup
            | MessageKind::Beat
            | MessageKind::Unreachable
            | MessageKind::SnapStatus
            | MessageKind::CheckQuorum
            | MessageKind::StorageAppend
            | MessageKind::StorageAppendResp
            | MessageKind::StorageApply
            | MessageKind::StorageApplyResp => return Err(StepError::Local(kind)),
        }
        Ok(())
    }

    /// Proposes `data` for the state machine. A follower forwards the proposal, which may get lost.
    ///
    /// # Errors
    /// When there is no leader, or the leader accepts no proposals now.
    pub fn propose(&mut self, data: Bytes) -> Result<(), ProposeError> {
        self.propose_entries(vec![Entry { data, ..Entry::default() }])
    }

    /// Proposes to change one member. While another change is unapplied, the leader appends an
    /// empty entry instead.
    ///
    /// # Errors
    /// As [`Raft::propose`].
    pub fn propose_conf_change(&mut self, change: &ConfChange) -> Result<(), ProposeError> {
        let kind = EntryKind::ConfChange;
        self.propose_entries(vec![Entry { kind, data: change.encode(), ..Entry::default() }])
    }

    /// Proposes to change several members, or to leave a joint configuration.
    ///
    /// # Errors
    /// As [`Raft::propose`].
    pub fn propose_conf_change_v2(&mut self, change: &ConfChangeV2) -> Result<(), ProposeError> {
        let kind = EntryKind::ConfChangeV2;
        self.propose_entries(vec![Entry { kind, data: change.encode(), ..Entry::default() }])
    }

    fn propose_entries(&mut self, entries: Vec<Entry>) -> Result<(), ProposeError> {
        if self.role == Role::Leader {
            return self.append_proposals(entries).map_err(|refusal| match refusal {
                StepError::Dropped(error) => error,
                other => panic!("a proposal of our own is well-formed: {other}"),
            });
        }
        if self.leader == MemberId::NONE {
            return Err(ProposeError::NoLeader);
        }
        self.queue_for_leader(entries);
        Ok(())
    }

    pub(crate) fn soft_state(&self) -> SoftState {
        let leader = (self.leader != MemberId::NONE).then_some(self.leader);
        SoftState { leader, term: self.term, role: self.role }
    }

    /// Sends the proposals, appends and heartbeats that were delayed so that they share messages.
    pub(crate) fn send_due_messages(&mut self) {
        self.forward_proposals();
        if std::mem::take(&mut self.append_due) && self.role == Role::Leader {
            self.broadcast_append();
        }
        if std::mem::take(&mut self.heartbeat_due) && self.role == Role::Leader {
            self.broadcast_heartbeat();
        }
    }

    pub(crate) fn is_sending_due(&self) -> bool {
        !self.forwarding.is_empty()
            || (self.role == Role::Leader && (self.append_due || self.heartbeat_due))
    }

    /// Sends a message in the current term, at once.
    pub(crate) fn send(&mut self, message: Message) {
        let message = self.with_sender(message);
        self.outbox.messages.push(message);
    }

    /// Sends a message in the current term, after everything that it promises is durable.
    pub(crate) fn send_after_persist(&mut self, message: Message) {
        let message = self.with_sender(message);
        self.outbox.after_persist.push(message);
    }

    fn with_sender(&self, mut message: Message) -> Message {
        assert!(message.to != self.config.id, "nobody writes to himself");
        message.from = self.config.id;
        if !message.kind.is_termless() && message.term == Term(0) {
            message.term = self.term;
        }
        message
    }
}
