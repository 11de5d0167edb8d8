//! Raft, with queues for proposals and reads that wait for a leader.

use std::collections::VecDeque;

use bytes::Bytes;
use mainstay_raft::{
    ConfChange, ConfState, HardState, InitialVoter, LogStart, Message, MessageKind, NodeStatus,
    Output, PeerStatus, ProposeError, Raft, Role, SoftState, StartError,
};
use mainstay_types::{Index, MemberId, Term, limits};

use crate::policy::SnapshotPolicy;
use crate::{Effect, Input, MemberConfig, RefuseReason};

/// Content of a proposal.
#[derive(Debug)]
enum Proposal {
    Data(Bytes),
    Change(ConfChange),
}

/// Forwarded proposals that wait for a leader: a follower's, or our own that did not reach the
/// leader.
#[derive(Debug)]
struct ForwardedProposal {
    message: Message,
    expires_at: u64,
    /// First tick at which the current leader may get them again.
    retry_at: u64,
}

/// A new proposal that waits for a leader.
#[derive(Debug)]
struct QueuedProposal {
    id: u64,
    proposal: Proposal,
    expires_at: u64,
}

/// Election timeouts for which a leader waits for its own disk. After that, leadership goes to a
/// voter that has synced more. A leader without a disk applies and answers nothing.
const STUCK_DISK_ELECTIONS: u64 = 3;

/// The newest unconfirmed read. An answer to it also confirms all earlier reads.
#[derive(Clone, Copy, Debug)]
struct PendingRead {
    ctx: u64,
    requested_at: u64,
}

/// The member state machine. See the crate's documentation.
#[derive(Debug)]
pub struct MemberCore {
    raft: Raft,
    config: MemberConfig,
    policy: SnapshotPolicy,
    /// Ticks since the start.
    now: u64,
    applied: Index,
    queued: VecDeque<QueuedProposal>,
    forwarded: VecDeque<ForwardedProposal>,
    /// The peer whose host refuses proposals, with the ticks of the first and the last refusal.
    refusing_peer: Option<(MemberId, u64, u64)>,
    pending_read: Option<PendingRead>,
    newest_read: u64,
    /// Index up to which this member's log is durable, and the tick at which that index last grew
    /// or nothing was left to write.
    durable: (Index, u64),
    /// Leader and term that were reported last.
    last_reported_leader: Option<(MemberId, Term)>,
    /// Refusals and other effects for the next flush.
    pending_effects: Vec<Effect>,
}

impl MemberCore {
    /// Creates a member from its stored state. A lone voter campaigns at once.
    ///
    /// # Errors
    /// When the stored state contradicts itself.
    pub fn new(
        config: MemberConfig,
        hard_state: HardState,
        conf_state: ConfState,
        start: LogStart,
    ) -> Result<MemberCore, StartError> {
        let raft = Raft::new(config.raft.clone(), hard_state, conf_state, start)?;
        Ok(MemberCore::with_raft(config, raft))
    }

    /// Creates an initial member of a new cluster. `peers` are all initial members, in one order on
    /// every member.
    ///
    /// # Errors
    /// When the settings contradict each other.
    pub fn bootstrap(
        config: MemberConfig,
        peers: Vec<InitialVoter>,
    ) -> Result<MemberCore, StartError> {
        let raft = Raft::bootstrap(config.raft.clone(), peers)?;
        Ok(MemberCore::with_raft(config, raft))
    }

    fn with_raft(config: MemberConfig, raft: Raft) -> MemberCore {
        let applied = raft.status().applied;
        let mut member = MemberCore {
            policy: SnapshotPolicy::new(&config, applied),
            raft,
            config,
            now: 0,
            applied,
            queued: VecDeque::new(),
            forwarded: VecDeque::new(),
            refusing_peer: None,
            pending_read: None,
            newest_read: 0,
            durable: (Index(0), 0),
            last_reported_leader: None,
            pending_effects: Vec::new(),
        };
        member.campaign_if_alone();
        member
    }

    /// Feeds one input and flushes. A driver with several inputs at hand feeds them all before it
    /// flushes, so that they share a write.
    pub fn handle(&mut self, input: Input, effects: &mut Vec<Effect>) {
        self.feed(input);
        self.flush(effects);
    }

    /// Processes an input. The next [`MemberCore::flush`] returns the resulting effects.
    pub fn feed(&mut self, input: Input) {
        match input {
            Input::Tick => self.tick(),
            Input::Peer(message) => self.step(message),
            Input::Propose { id, data } => self.propose(id, Proposal::Data(data)),
            Input::ProposeConfChange { id, change } => self.propose(id, Proposal::Change(change)),
            Input::ReadIndex(ctx) => self.read(ctx),
            Input::Persisted(mark) => self.raft.persisted(mark),
            Input::Applied(index) => self.applied(index),
            Input::ConfChangeApplied { index, change } => self.conf_change_applied(index, change),
            Input::SnapshotTaken { index } => {
                self.policy.snapshot_taken(index);
                self.pending_effects.push(Effect::ReleaseLog { to: index });
            }
            Input::SnapshotReady { to, snapshot } => {
                // Raft may no longer need the snapshot. The driver reports its end in any case.
                self.raft.send_snapshot(to, snapshot);
            }
            Input::SnapshotSent { to, ok } => {
                self.policy.sent(to, ok, self.now);
                self.raft.report_snapshot(to, ok);
            }
            Input::ReturnUnsent(message) => self.retry_unsent(message),
            Input::Unreachable(peer) => self.raft.report_unreachable(peer),
            Input::PeerExited(peer) => self.raft.report_peer_exited(peer),
            Input::TransferLeader(to) => self.raft.transfer_leader(to),
            Input::Campaign => self.raft.campaign(),
        }
    }

    /// Appends all effects since the last flush.
    pub fn flush(&mut self, effects: &mut Vec<Effect>) {
        self.propose_queued();
        self.retry_read_index();
        effects.append(&mut self.pending_effects);
        if !self.raft.has_output() {
            return;
        }
        let output = self.raft.take_output();
        if let Some(soft_state) = output.soft_state {
            self.report_leader(soft_state, effects);
        }
        self.push_effects(output, effects);
    }

    fn push_effects(&mut self, output: Output, effects: &mut Vec<Effect>) {
        let stores = output.wants_storage();
        if !output.messages.is_empty() {
            effects.push(Effect::Send(output.messages));
        }
        if let Some(snapshot) = &output.snapshot {
            self.policy.snapshot_installed(snapshot.index);
        }
        if stores {
            effects.push(Effect::Persist {
                snapshot: output.snapshot.map(Box::new),
                entries: output.entries,
                hard_state: output.hard_state,
                must_sync: output.must_sync,
                mark: output.mark,
                then_send: output.after_persist,
            });
        }
        if !output.committed.is_empty() {
            effects.push(Effect::Apply(output.committed));
        }
        for state in output.read_states {
            self.read_confirmed(state.ctx, state.index, effects);
        }
        for to in output.snapshots_wanted {
            self.policy.sending(to);
            effects.push(Effect::SendSnapshot { to });
        }
    }

    fn report_leader(&mut self, state: SoftState, effects: &mut Vec<Effect>) {
        let leader = state.leader.map(|leader| (leader, state.term));
        if leader == self.last_reported_leader {
            return;
        }
        self.last_reported_leader = leader;
        let SoftState { leader, term, role } = state;
        effects.push(Effect::LeaderChanged { leader, term, role });
    }

    fn tick(&mut self) {
        self.now += 1;
        self.raft.tick();
        self.policy.tick(self.now);
        self.transfer_to_faster_disk();
        while self.queued.front().is_some_and(|waiting| waiting.expires_at <= self.now) {
            if let Some(late) = self.queued.pop_front() {
                self.refuse(late.id, RefuseReason::NoLeader);
            }
        }
        while self.forwarded.front().is_some_and(|held| held.expires_at <= self.now) {
            self.forwarded.pop_front();
        }
        if let Some(reading) = self.pending_read
            && self.now >= reading.requested_at + self.config.read_retry_ticks
        {
            self.request_read_index(reading.ctx);
        }
    }

    /// Transfers leadership to the voter that has synced most, if this leader's disk does not
    /// answer.
    fn transfer_to_faster_disk(&mut self) {
        let status = self.raft.status();
        let waits = status.role == Role::Leader && status.durable < status.last;
        if !waits || status.durable > self.durable.0 {
            self.durable = (status.durable, self.now);
            return;
        }
        let timeout_ticks = STUCK_DISK_ELECTIONS * u64::from(self.config.raft.election_tick);
        if self.now < self.durable.1 + timeout_ticks {
            return;
        }
        // One transfer is attempted in that time.
        self.durable.1 = self.now;
        let others = self.raft.peers().into_iter().filter(|peer| !peer.is_learner);
        let next =
            others.max_by_key(|peer| peer.matched).filter(|peer| peer.matched > status.durable);
        if let Some(next) = next {
            self.raft.transfer_leader(next.id);
        }
    }

    fn step(&mut self, mut message: Message) {
        let from = message.from;
        if message.kind == MessageKind::Prop {
            // If the proposal were dropped, its client would wait in vain after every planned
            // transfer. A former leader learns of the next one a little after it steps down.
            if self.raft.is_transferring() || self.raft.leader().is_none() {
                return self.queue_forwarded(message, self.now);
            }
            if self.raft.leader() == Some(from) {
                // The sender forwarded the proposals before it led. Raft does not return proposals
                // to their sender, so they are forwarded as our own.
                message.from = self.config.raft.id;
            }
        }
        if let Err(error) = self.raft.step(message) {
            self.pending_effects.push(Effect::Ignored { from, error });
        }
    }

    /// Keeps unsent proposals for the next leader, or for the current one at the next tick. By then
    /// the current leader may be known to be gone. (etcd drops such proposals, and their clients
    /// wait for the timeout.)
    fn retry_unsent(&mut self, message: Message) {
        if message.kind != MessageKind::Prop || message.from != self.config.raft.id {
            return;
        }
        let (timeout_ticks, now) = (self.config.proposal_timeout_ticks, self.now);
        let first = match self.refusing_peer {
            Some((to, first, last)) if to == message.to && now <= last + timeout_ticks => first,
            _ => now,
        };
        self.refusing_peer = Some((message.to, first, now));
        // After that time the clients have given up, and their proposals must not take effect.
        if now < first + timeout_ticks {
            self.queue_forwarded(message, now + 1);
        }
    }

    /// Keeps proposals for the next leader, within fixed limits of number and size.
    fn queue_forwarded(&mut self, message: Message, again: u64) {
        let bytes_of = |message: &Message| -> usize {
            message.entries.iter().map(|entry| entry.data.len()).sum()
        };
        let bytes: usize = self.forwarded.iter().map(|held| bytes_of(&held.message)).sum();
        let fits = bytes + bytes_of(&message) <= limits::PROPOSALS_HELD_BYTES_MAX;
        if fits && self.forwarded.len() < limits::PROPOSALS_HELD_MAX {
            let until = self.now + self.config.proposal_timeout_ticks;
            self.forwarded.push_back(ForwardedProposal {
                message,
                expires_at: until,
                retry_at: again,
            });
        }
    }

    fn propose(&mut self, id: u64, proposal: Proposal) {
        let committed = self.raft.commit_index();
        if committed.0.saturating_sub(self.applied.0) > self.config.apply_backlog_max {
            return self.refuse(id, RefuseReason::ApplyBacklog);
        }
        if self.raft.leader().is_none() || self.raft.is_transferring() {
            return self.queue_proposal(id, proposal);
        }
        self.propose_now(id, proposal);
    }

    fn propose_now(&mut self, id: u64, proposal: Proposal) {
        let taken = match proposal {
            Proposal::Data(data) => self.raft.propose(data),
            Proposal::Change(change) => self.raft.propose_conf_change(&change),
        };
        match taken {
            Ok(()) => {}
            Err(ProposeError::NoLeader) => self.refuse(id, RefuseReason::NoLeader),
            Err(error) => self.refuse(id, RefuseReason::Dropped(error)),
        }
    }

    fn queue_proposal(&mut self, id: u64, proposal: Proposal) {
        if self.queued.len() >= self.config.proposals_waiting_max {
            return self.refuse(id, RefuseReason::NoLeader);
        }
        let until = self.now + self.config.proposal_timeout_ticks;
        self.queued.push_back(QueuedProposal { id, proposal, expires_at: until });
    }

    fn propose_queued(&mut self) {
        if (self.queued.is_empty() && self.forwarded.is_empty())
            || self.raft.leader().is_none()
            || self.raft.is_transferring()
        {
            return;
        }
        for held in std::mem::take(&mut self.forwarded) {
            if held.retry_at > self.now && self.raft.leader() == Some(held.message.to) {
                self.forwarded.push_back(held);
            } else {
                self.step(held.message);
            }
        }
        for QueuedProposal { id, proposal, .. } in std::mem::take(&mut self.queued) {
            self.propose_now(id, proposal);
        }
    }

    fn refuse(&mut self, id: u64, reason: RefuseReason) {
        self.pending_effects.push(Effect::Refuse { id, reason });
    }

    fn read(&mut self, ctx: u64) {
        assert!(ctx > self.newest_read, "read contexts grow, from 1");
        self.newest_read = ctx;
        self.request_read_index(ctx);
    }

    /// Repeats the newest read at a new leader. The former leader may never answer, and without a
    /// leader no request was sent.
    fn retry_read_index(&mut self) {
        let Some(reading) = self.pending_read else { return };
        let status = self.raft.status();
        let leader = status.leader.map(|leader| (leader, status.term));
        if leader.is_some() && leader != self.last_reported_leader {
            self.request_read_index(reading.ctx);
        }
    }

    fn request_read_index(&mut self, ctx: u64) {
        self.pending_read = Some(PendingRead { ctx, requested_at: self.now });
        // Without a leader the read is repeated later, see `retry_read_index`.
        let _ = self.raft.read_index(self.config.read_epoch.wrapping_add(ctx));
    }

    fn read_confirmed(&mut self, wire: u64, index: Index, effects: &mut Vec<Effect>) {
        let ctx = wire.wrapping_sub(self.config.read_epoch);
        // Unknown contexts belong to reads of an earlier run of this member.
        if ctx == 0 || ctx > self.newest_read {
            return;
        }
        if self.pending_read.is_some_and(|reading| reading.ctx <= ctx) {
            self.pending_read = None;
        }
        effects.push(Effect::ReadReady { ctx, index });
    }

    fn applied(&mut self, index: Index) {
        if index <= self.applied {
            return;
        }
        self.applied = index;
        self.raft.applied(index);
        if self.policy.wants_snapshot(index) {
            self.pending_effects.push(Effect::TakeSnapshot { index });
        }
        if let Some(to) = self.policy.wants_compaction(index) {
            self.raft.compact(to);
        }
        self.campaign_if_alone();
    }

    fn conf_change_applied(&mut self, index: Index, change: ConfChange) {
        // A snapshot has replaced the entry while the state machine lagged. Raft has the snapshot's
        // configuration, which the change would take back: it could make a learner of a voter.
        if index < self.raft.status().first {
            return;
        }
        // The state machine checks changes before raft gets them. A change that raft cannot apply
        // would leave the two with different members for good.
        if let Err(refusal) = self.raft.apply_conf_change(change) {
            panic!("a committed configuration change does not fit: {refusal}");
        }
        self.campaign_if_alone();
    }

    /// Campaigns at once if no other member can lead.
    fn campaign_if_alone(&mut self) {
        if self.raft.is_only_voter() && self.raft.role() == Role::Follower {
            self.raft.campaign();
        }
    }

    /// Returns raft's status. Cheap.
    pub fn status(&self) -> NodeStatus {
        self.raft.status()
    }

    /// Returns whether this member has no vote yet, because it may have lost promises (see
    /// [`Raft::has_lost_promises`]).
    pub fn has_lost_promises(&self) -> bool {
        self.raft.has_lost_promises()
    }

    /// Returns the leader's progress table of all members. On other members the table is empty.
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.raft.peers()
    }

    /// Returns the applied configuration.
    pub fn conf_state(&self) -> ConfState {
        self.raft.conf_state()
    }

    /// Returns whether this member leads, is a quorum by itself, and has committed in its term.
    /// Then its commit index covers everything that was ever acknowledged, and reads need no
    /// confirmation.
    pub fn is_lone_leader(&self) -> bool {
        self.raft.role() == Role::Leader
            && self.raft.is_only_voter()
            && self.raft.has_committed_in_term()
    }

    /// Returns whether this member is a lone leader without learners. No other member then learns
    /// of an entry, so no client can have seen more than this member has applied.
    pub fn is_only_member(&self) -> bool {
        self.is_lone_leader() && !self.raft.has_peers()
    }

    /// Returns the term of the entry at `index`, while the entry is in memory or just below.
    pub fn entry_term(&self, index: Index) -> Option<Term> {
        self.raft.entry_term(index)
    }
}
