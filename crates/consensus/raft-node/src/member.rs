//! Raft, with queues for proposals and reads that wait for a leader.

use mainstay_raft::{
    ConfChange, ConfState, HardState, InitialVoter, LogStart, Message, MessageKind, NodeStatus,
    Output, PeerStatus, ProposeError, Raft, Role, SoftState, StartError, StepError,
};
use mainstay_types::{Index, MemberId, Term, limits};

use crate::followers::{Followers, add_report, strands_last_voter};
use crate::policy::SnapshotPolicy;
use crate::proposals::{Forwarded, Proposal, WaitQueue};
use crate::read_requests::ReadRequests;
use crate::snapshot_backoff::SnapshotBackoff;
use crate::{Effect, Input, MemberConfig, RefuseReason};

/// Memory of a member's entries and proposals, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// Applied entries, which are kept for slow followers.
    pub applied: u64,
    /// Entries that are not applied yet.
    pub unapplied: u64,
    /// Own proposals that wait for a leader, or for room among the unapplied entries.
    pub proposals: u64,
}

/// The newest unconfirmed read. A response to it also confirms all earlier reads.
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
    /// New proposals that wait, with their ids.
    queued: WaitQueue<(u64, Proposal)>,
    forwarded: WaitQueue<Forwarded>,
    /// The peer whose host refuses proposals, with the ticks of the first and the last refusal.
    refusing_peer: Option<(MemberId, u64, u64)>,
    pending_read: Option<PendingRead>,
    newest_read: u64,
    read_requests: ReadRequests,
    followers: Followers,
    /// Tick before which proposals wait, see [`Input::Resumed`].
    proposals_wait_until: u64,
    is_disk_full: bool,
    /// Whether a leader has shown that this log has lost entries or has diverged. Raft then gets no
    /// further message: a vote could lose acknowledged writes, and so could a snapshot.
    is_halted: bool,
    snapshot_backoff: SnapshotBackoff,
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
            policy: SnapshotPolicy::new(&config, applied, raft.log_bytes().0),
            queued: WaitQueue::new(config.proposals_waiting_bytes),
            forwarded: WaitQueue::new(limits::PROPOSALS_HELD_BYTES_MAX),
            proposals_wait_until: 0,
            followers: Followers::new(config.raft.election_tick),
            is_disk_full: false,
            is_halted: false,
            raft,
            config,
            now: 0,
            applied,
            refusing_peer: None,
            pending_read: None,
            newest_read: 0,
            read_requests: ReadRequests::default(),
            snapshot_backoff: SnapshotBackoff::default(),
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
            // The overdue tick follows at once, and the next one after a heartbeat interval.
            Input::Resumed if !self.is_lone_leader() => self.proposals_wait_until = self.now + 2,
            Input::Resumed => {}
            Input::Peer(message) => self.step(message),
            Input::Propose { id, data } => self.propose(id, Proposal::Data(data)),
            Input::ProposeAsLeader { id, term, data } => {
                let status = self.raft.status();
                let leads = status.role == Role::Leader && status.transferee.is_none();
                if leads && status.term == term && !self.has_too_many_unapplied() {
                    self.propose_now(id, Proposal::Data(data));
                }
            }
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
                let election = u64::from(self.config.raft.election_tick);
                if self.snapshot_backoff.record(to, ok, self.now, election) {
                    self.raft.report_snapshot(to, ok);
                }
            }
            Input::LogRead(read, entries) => self.raft.send_read_entries(read, entries),
            Input::DiskFull(is_full) => self.is_disk_full = is_full,
            Input::ReturnUnsent(message) => self.retry_unsent(message),
            Input::Unreachable(peer) => self.raft.report_unreachable(peer),
            Input::PeerExited(peer) => self.raft.report_peer_exited(peer),
            Input::TransferLeader(_) if strands_last_voter(&self.raft) => {}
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

    fn push_effects(&mut self, mut output: Output, effects: &mut Vec<Effect>) {
        let stores = output.wants_storage();
        if !output.messages.is_empty() {
            add_report(&mut output.messages, self.applied, self.is_disk_full);
            self.raft.add_term_start(&mut output.messages);
            self.followers.mark_transfer(&mut output.messages);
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
        effects.extend(output.reads_wanted.into_iter().map(Effect::ReadLog));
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
        self.snapshot_backoff.clear();
        let SoftState { leader, term, role } = state;
        effects.push(Effect::LeaderChanged { leader, term, role });
    }

    fn tick(&mut self) {
        self.now += 1;
        self.raft.tick();
        self.policy.tick(self.now);
        for to in self.snapshot_backoff.take_due(self.now) {
            self.raft.report_snapshot(to, false);
        }
        if let Some(to) = self.followers.tick(&self.raft)
            && !strands_last_voter(&self.raft)
        {
            self.raft.transfer_leader(to);
            self.pending_effects.push(Effect::HandingOver { to });
        }
        while let Some((id, _)) = self.queued.pop_until(self.now) {
            self.refuse_waiting(id);
        }
        while self.forwarded.pop_until(self.now).is_some() {}
        if let Some(reading) = self.pending_read
            && self.now >= reading.requested_at + self.config.read_retry_ticks
        {
            self.request_read_index(reading.ctx);
        }
    }

    fn step(&mut self, message: Message) {
        // If the proposal were dropped, its client would wait in vain after every planned
        // transfer. A former leader learns of the next one a little after it steps down.
        if message.kind == MessageKind::Prop && self.must_wait() {
            return self.queue_forwarded(message, self.now);
        }
        if message.kind == MessageKind::HeartbeatResp && message.term == self.raft.status().term {
            self.followers.record(&message);
        }
        self.step_now(message);
    }

    fn step_now(&mut self, mut message: Message) {
        if self.is_halted {
            return;
        }
        let from = message.from;
        if message.kind == MessageKind::Prop && self.raft.leader() == Some(from) {
            // The sender forwarded the proposals before it led. Raft does not return proposals to
            // their sender, so they are forwarded as our own.
            message.from = self.config.raft.id;
        }
        if let Err(error) = self.raft.step(message) {
            self.is_halted =
                matches!(error, StepError::CommitBeyondLog { .. } | StepError::Diverged { .. });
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
        let timeout_ticks = self.config.proposal_timeout_ticks;
        let now = self.now;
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

    fn queue_forwarded(&mut self, message: Message, retry_at: u64) {
        let from = message.from;
        let held = Forwarded { message, retry_at };
        let bytes = held.memory_bytes();
        let until = self.now + self.config.proposal_timeout_ticks;
        if !self.forwarded.push(held, bytes, until) {
            let error = ProposeError::TooMuchUncommitted.into();
            self.pending_effects.push(Effect::Ignored { from, error });
        }
    }

    /// Returns whether raft can take a proposal now.
    fn may_propose(&self) -> bool {
        self.may_take_forwarded() && !self.raft.is_backlog_full()
    }

    /// Returns whether raft can take a follower's proposal now. A former leader only passes that
    /// on, so its backlog does not matter.
    fn may_take_forwarded(&self) -> bool {
        let is_full = |leader| leader == self.config.raft.id && self.raft.is_backlog_full();
        self.raft.leader().is_some_and(|leader| !is_full(leader))
            && !self.raft.is_transferring()
            && self.now >= self.proposals_wait_until
    }

    /// Returns whether a new proposal has to wait, so that it does not overtake waiting ones
    /// either.
    fn must_wait(&self) -> bool {
        !self.may_propose() || self.queued.front().is_some() || self.next_forwarded().is_some()
    }

    /// Returns the tick at which the oldest forwarded proposals expire, if they may be proposed.
    fn next_forwarded(&self) -> Option<u64> {
        let (expires_at, held) = self.forwarded.front()?;
        let is_due = held.retry_at <= self.now || self.raft.leader() != Some(held.message.to);
        is_due.then_some(expires_at)
    }

    /// Returns whether etcd would refuse proposals, because too many entries wait to be applied.
    fn has_too_many_unapplied(&self) -> bool {
        self.raft.commit_index().0.saturating_sub(self.applied.0) > self.config.apply_backlog_max
    }

    fn propose(&mut self, id: u64, proposal: Proposal) {
        if self.has_too_many_unapplied() {
            return self.refuse(id, RefuseReason::ApplyBacklog);
        }
        if !self.must_wait() {
            return self.propose_now(id, proposal);
        }
        let bytes = proposal.memory_bytes();
        let until = self.now + self.config.proposal_timeout_ticks;
        if !self.queued.push((id, proposal), bytes, until) {
            self.refuse_waiting(id);
        }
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

    /// Gives raft the waiting proposals that it can take, the oldest first.
    fn propose_queued(&mut self) {
        while self.may_take_forwarded() {
            let forwarded_until = self.next_forwarded();
            let until = forwarded_until.unwrap_or(u64::MAX);
            if self.may_propose()
                && let Some((id, proposal)) = self.queued.pop_until(until)
            {
                self.propose_now(id, proposal);
            } else if let Some(held) = forwarded_until.and_then(|at| self.forwarded.pop_until(at)) {
                self.step_now(held.message);
            } else {
                return;
            }
        }
    }

    fn refuse_waiting(&mut self, id: u64) {
        let is_full = self.raft.is_backlog_full();
        self.refuse(id, if is_full { RefuseReason::ApplyBacklog } else { RefuseReason::NoLeader });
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
        let number = self.read_requests.next(ctx);
        // Without a leader the read is repeated later, see `retry_read_index`.
        let _ = self.raft.read_index(self.config.read_epoch.wrapping_add(number));
    }

    fn read_confirmed(&mut self, wire: u64, index: Index, effects: &mut Vec<Effect>) {
        let number = wire.wrapping_sub(self.config.read_epoch);
        let Some(ctx) = self.read_requests.confirm(number) else { return };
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
        let (bytes_before, _) = self.raft.log_bytes();
        self.raft.applied(index);
        if self.policy.wants_snapshot(index, self.raft.log_bytes().0 - bytes_before) {
            self.pending_effects.push(Effect::TakeSnapshot { index });
        }
        if let Some(to) = self.policy.wants_compaction(index) {
            self.raft.compact(to);
        }
        self.raft.evict_to_bytes(self.config.catchup_bytes);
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

    /// Returns the memory of entries and proposals.
    pub fn memory(&self) -> Memory {
        let (applied, unapplied) = self.raft.log_bytes();
        Memory { applied, unapplied, proposals: self.queued.bytes() }
    }

    /// Returns whether this member has no vote yet, because it may have lost promises (see
    /// [`Raft::has_lost_promises`]).
    pub fn has_lost_promises(&self) -> bool {
        self.raft.has_lost_promises()
    }

    /// Returns whether the voters with room on their disks are no quorum, beside one whose disk is
    /// full. `None` if this member does not lead, or cannot tell yet.
    pub fn needs_full_disk(&self) -> Option<bool> {
        self.followers.needs_full_disk(&self.raft, self.is_disk_full)
    }

    /// Returns the oldest entry that the log files have to keep for followers.
    pub fn oldest_entry_for_followers(&self) -> Option<Index> {
        self.raft.oldest_entry_for_followers()
    }

    /// Returns the leader's progress table of all members. On other members the table is empty.
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.raft.peers()
    }

    /// Returns the applied configuration.
    pub fn conf_state(&self) -> ConfState {
        self.raft.conf_state()
    }

    /// Returns whether proposals of this member wait for a leader, or for room in the backlog.
    pub fn has_waiting_proposals(&self) -> bool {
        self.queued.front().is_some()
    }

    /// Drops the waiting proposals whose ids are abandoned.
    pub fn drop_waiting_proposals(&mut self, is_abandoned: impl Fn(u64) -> bool) {
        self.queued.retain(|(id, _)| !is_abandoned(*id));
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
