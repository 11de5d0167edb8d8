//! Feeds input to the Raft node ([`RaftNode`]) and executes the resulting effects.
//!
//! A put passes through this file from top to bottom:
//!
//! 1. `process_commands` dequeues the proposal, and may defer it to the next replication round.
//! 2. `execute_command` passes the proposal to Raft, which appends an entry.
//! 3. `execute_effects` sends the entry to the followers.
//! 4. `persist` gives the entry to the log thread.
//! 5. `apply` gives the committed entry to the apply thread.
//!
//! One pass through these steps is a *turn*. It usually runs on whichever thread has new input; see
//! `raft_lock`. It never writes to a disk or socket and applies no entries, so that heartbeats and
//! their responses are sent on time. `rounds` explains why proposals are deferred.

pub(crate) mod command;
pub(crate) mod events;
mod peers;
pub(crate) mod raft_lock;
mod reads;
mod rounds;
pub(crate) mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mainstay_failpoints::fail_point;
use mainstay_raft::{Entry, Role, Snapshot, StepError, WriteId};
use mainstay_raft_node::{Effect, RaftInput, RaftNode};
use mainstay_types::{Index, MemberId, Term};

use crate::hooks::{SafetyStep, Tunable};
use crate::peers::auth_barrier::AuthBarrier;
use crate::peers::transport::DbCopy;
use crate::request::RequestError;
use crate::shared::Shared;
use crate::storage::log_thread::{LogHandle, PersistRequest};
use crate::threads::part::NextTurn;
use crate::threads::queue::Receiver;
use crate::threads::stop::StopReason;
use command::{Command, LoopControl, ReadReplySender};
use raft_lock::CommandProcessor;
use reads::CommitWaiter;
use rounds::ReplicationPacer;
use status::StatusUpdate;

/// Maximum number of commands processed per batch. A single WAL write covers all of them.
const COMMANDS_PER_BATCH_MAX: usize = 4096;
/// Maximum number of proposals deferred to the next replication round. One more starts it early.
const DEFERRED_PROPOSALS_MAX: usize = 1024;
/// Number of queued WAL writes at which other threads leave Raft to the consensus thread.
const QUEUED_WRITES_MAX: usize = 256;
/// How often to check whether the log thread's full queue has drained.
const FULL_LOG_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Extra time, beyond its batch interval, that the committer gets to commit the last rows when
/// writes pause. It avoids an unnecessary WAL sync, which would delay the next write.
const DB_COMMIT_MARGIN: Duration = Duration::from_millis(100);

/// The state protected by the Raft lock: the Raft node and everything waiting on its progress.
pub(crate) struct Consensus {
    shared: Arc<Shared>,
    pub(crate) raft_node: RaftNode,
    log: LogHandle,
    commands: Receiver<Command>,
    effects: Vec<Effect>,
    next_tick: Duration,
    pacer: ReplicationPacer,
    auth_barrier: AuthBarrier,
    /// Earliest start of the next replication round. The log thread runs Raft at that time.
    pub(crate) next_round_at: Option<Duration>,
    /// Proposals that wait for the next replication round. Raft has not seen them yet, so if the
    /// leader changes, they are treated as if they had arrived after the change.
    pub(crate) deferred_proposals: Vec<Command>,
    /// Ids of proposals that still had a caller when the Raft node queued them internally.
    waiting_proposal_ids: Vec<u64>,
    /// Applied index last reported to the Raft node.
    applied_index: Index,
    /// Highest index that was both committed and locally durable at the last tick.
    commit_at_last_tick: Index,
    /// When to sync `commit_at_last_tick` to the WAL, unless the commit index advances or the
    /// database catches up first.
    commit_sync_due: Option<Duration>,
    /// Time of the last warning about late heartbeats.
    last_heartbeat_warning: Option<Duration>,
    /// Commit index at which this member was first seen to be the leader and only member.
    only_member_since: Option<Index>,
    /// The latest write sent to the log thread.
    last_submitted_write: WriteId,
    /// The latest write that the log thread has made durable.
    last_persisted_write: WriteId,
    /// Context of the most recent ReadIndex request.
    read_ctx: u64,
    /// Time since which reads have been waiting without a confirmation or a warning.
    reads_waiting_since: Option<Duration>,
    /// Reads for which no ReadIndex request has been made yet.
    new_reads: Vec<ReadReplySender>,
    /// Reads that wait for Raft to confirm the leader, by context.
    unconfirmed_reads: BTreeMap<u64, Vec<ReadReplySender>>,
    /// Confirmed reads that wait for their index to be applied.
    unapplied_reads: BTreeMap<Index, Vec<ReadReplySender>>,
    /// Callers waiting for their entry to be committed.
    commit_waiters: Vec<CommitWaiter>,
    /// A snapshot from the leader, to be installed once the given write is durable.
    pending_install: Option<(WriteId, Box<Snapshot>)>,
    /// Database copies for the snapshot messages that Raft is about to send, by follower.
    outgoing_snapshots: BTreeMap<MemberId, Arc<dyn DbCopy>>,
    /// Whether the next peer message triggers `advance_election_ticks`.
    should_advance_ticks: bool,
    /// Leader and term last logged.
    last_logged_leader: (MemberId, Term),
    last_logged_role: Option<(Role, Term)>,
    /// Whether Raft was last skipped because the log thread's queue was full.
    was_log_queue_full: bool,
    is_stopping: bool,
}

impl Consensus {
    pub(crate) fn new(
        shared: Arc<Shared>,
        raft_node: RaftNode,
        commands: Receiver<Command>,
    ) -> Consensus {
        let next_tick = shared.clock.now() + shared.options.tick;
        let applied_index = shared.published.applied_index();
        let should_advance_ticks = shared.options.initial_election_tick_advance;

        Consensus {
            pacer: ReplicationPacer::new(shared.options.round_interval_max),
            auth_barrier: AuthBarrier::default(),
            log: shared.log.clone(),
            shared,
            raft_node,
            commands,
            effects: Vec::new(),
            next_tick,
            next_round_at: None,
            deferred_proposals: Vec::new(),
            waiting_proposal_ids: Vec::new(),
            applied_index,
            commit_at_last_tick: applied_index,
            commit_sync_due: None,
            last_heartbeat_warning: None,
            only_member_since: None,
            last_submitted_write: WriteId(0),
            last_persisted_write: WriteId(0),
            read_ctx: 0,
            reads_waiting_since: None,
            new_reads: Vec::new(),
            unconfirmed_reads: BTreeMap::new(),
            unapplied_reads: BTreeMap::new(),
            commit_waiters: Vec::new(),
            pending_install: None,
            outgoing_snapshots: BTreeMap::new(),
            should_advance_ticks,
            last_logged_leader: (MemberId::NONE, Term(0)),
            last_logged_role: None,
            was_log_queue_full: false,
            is_stopping: false,
        }
    }

    /// Processes all queued commands, a due tick, and the progress of the log and apply threads.
    fn turn(&mut self) {
        let now = self.shared.clock.now();
        if now >= self.next_tick + self.shared.options.election_timeout {
            self.feed(RaftInput::Resumed);
        }
        self.poll_applied_index();

        if self.next_round_at.is_some_and(|deadline| deadline <= now) {
            self.submit_deferred_proposals();
        }
        self.process_commands();
        self.request_read_index();

        if now >= self.next_tick {
            self.tick(now);
        }
        self.poll_progress();
        self.execute_effects();
    }

    fn process_commands(&mut self) {
        for _ in 0..COMMANDS_PER_BATCH_MAX {
            let Some(command) = self.commands.try_recv() else { return };
            if self.next_round_at.is_some() && command.is_proposal() {
                self.deferred_proposals.push(command);
            } else {
                self.execute_command(command);
            }

            if self.is_stopping {
                self.submit_deferred_proposals();
                return;
            }
            if self.deferred_proposals.len() > DEFERRED_PROPOSALS_MAX {
                self.submit_deferred_proposals();
            }
        }
        // The limit was reached, so more commands may be queued.
        self.shared.consensus.request_queue_recheck();
    }

    /// Starts the next replication round by passing the deferred proposals to Raft. The caller must
    /// drain the queue afterwards, because proposals were queued without a wake-up until now.
    fn submit_deferred_proposals(&mut self) {
        self.next_round_at = None;
        self.shared.consensus.set_waiting_for_round(false);
        for command in std::mem::take(&mut self.deferred_proposals) {
            self.execute_command(command);
        }
    }

    fn execute_command(&mut self, command: Command) {
        self.shared.consensus.release_proposal_bytes(command.proposal_bytes());

        match command {
            Command::Propose { id, data } => self.propose(id, RaftInput::Propose { id, data }),
            Command::ProposeAsLeader { id, term, data, on_commit } => {
                let index = self.raft_node.status().last.next();
                self.feed(RaftInput::ProposeAsLeader { id, term, data });
                if let Some(reply_sender) = on_commit {
                    self.register_commit_waiter(index, term, reply_sender);
                }
            }
            Command::ProposeChange { id, change } => {
                // Raft drops a configuration change unless it knows that the previous one has been
                // applied. That may have just happened, so report the latest applied index first.
                self.poll_applied_index();
                self.propose(id, RaftInput::ProposeConfChange { id, change });
            }
            Command::Read { reply_sender } => self.new_reads.push(reply_sender),
            Command::Peer { message, bytes } => self.receive_message(message, bytes),
            Command::ReturnUnsent(message) => self.feed(RaftInput::ReturnUnsent(message)),
            Command::Unreachable(peer) => self.feed(RaftInput::Unreachable(peer)),
            Command::PeerExited(peer) => self.feed(RaftInput::PeerExited(peer)),
            Command::TransferLeader(to) => self.feed(RaftInput::TransferLeader(to)),
            Command::Peers { reply_sender } => {
                // Sending fails only if the caller was cancelled.
                let _ = reply_sender.send(self.raft_node.peers());
            }
            Command::Wake => {}
            Command::Stop => self.is_stopping = true,
        }
    }

    fn propose(&mut self, id: u64, proposal: RaftInput) {
        self.feed(proposal);
        if self.raft_node.has_waiting_proposals() && self.shared.pending_proposals.is_pending(id) {
            self.waiting_proposal_ids.push(id);
        }
    }

    /// Drops waiting proposals whose callers have given up, as upstream does. If a lock's key were
    /// written after its request had timed out, it would block every other client of that lock.
    fn drop_abandoned_proposals(&mut self) {
        let is_abandoned = |id: &mut u64| !self.shared.pending_proposals.is_pending(*id);
        let abandoned_ids: BTreeSet<u64> =
            self.waiting_proposal_ids.extract_if(.., is_abandoned).collect();
        if !abandoned_ids.is_empty()
            && !self.shared.hooks.has_planted_bug(SafetyStep::DropAbandonedProposals)
        {
            self.raft_node.drop_waiting_proposals(|id| abandoned_ids.contains(&id));
        }
    }

    fn feed(&mut self, input: RaftInput) {
        if let Some(input) = self.shared.hooks.intercept_input(&mut self.raft_node, input) {
            self.raft_node.feed(input);
        }
    }

    fn execute_effects(&mut self) {
        // An effect that fails immediately is reported to Raft, which may produce more effects.
        loop {
            self.raft_node.flush(&mut self.effects);
            self.shared.hooks.intercept_effects(&mut self.raft_node, &mut self.effects);

            // Publish first: the applier checks who leads when it applies a term's first entry.
            self.publish_status();
            self.complete_commit_waits();
            if self.effects.is_empty() {
                self.drop_unsent_snapshots();
                return;
            }

            if self.shared.is_leader() {
                fail_point!("raftBeforeLeaderSend");
            }
            let mut effects = std::mem::take(&mut self.effects);
            for effect in effects.drain(..) {
                self.execute_effect(effect);
            }
            self.effects = effects;
            fail_point!("raftBeforeAdvance");
        }
    }

    fn execute_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Persist { snapshot, hard_state, entries, must_sync, write_id, then_send } => {
                if let Some(snapshot) = &snapshot {
                    self.pending_install = Some((write_id, snapshot.clone()));
                }
                let then_send = self.extract_and_send_snapshots(then_send);
                self.persist(PersistRequest {
                    snapshot,
                    hard_state,
                    entries,
                    must_sync,
                    write_id,
                    then_send,
                });
            }
            Effect::Send(messages) => self.send(messages),
            Effect::SendSnapshot { to } => self.shared.committer.request_follower_snapshot(to),
            Effect::Ignored { from, error: StepError::CommitBeyondLog { commit, last } } => {
                let member = self.shared.identity.member;
                self.stop_member(StopReason::LostEntries { member, leader: from, commit, last });
            }
            Effect::Ignored { from, error: StepError::Diverged { commit } } => {
                self.stop_member(StopReason::Diverged { leader: from, commit });
            }
            Effect::Ignored { from, error } => {
                tracing::warn!("remote-peer-id" = %from, %error, "ignored an invalid message");
            }
            Effect::Apply(entries) => self.apply(entries),
            Effect::ReadReady { ctx, index } => self.on_read_confirmed(ctx, index),
            Effect::Refuse { id, reason } => {
                tracing::debug!(%reason, "proposal refused");
                self.shared.stats.proposals_failed.inc();
                self.shared.pending_proposals.complete(id, Err(RequestError::TooManyRequests));
            }
            // The apply thread takes the snapshot of its current state, at this index or later.
            Effect::TakeSnapshot { .. } => self.shared.apply.take_snapshot(),
            Effect::ReadLog(read) => {
                self.shared.log_reads.send_replacing(read, |queued_read| queued_read.to == read.to);
            }
            Effect::TransferringLeadership { to } => self.log_leadership_transfer(to),
            Effect::LeaderChanged { role, leader, term } => {
                self.on_leader_changed(role, leader.unwrap_or(MemberId::NONE), term);
            }
        }
    }

    fn persist(&mut self, request: PersistRequest) {
        self.last_submitted_write = request.write_id;
        let next_round_at = self.schedule_next_replication_round(&request.entries);
        let round_timer = next_round_at
            .filter(|_| !self.shared.hooks.has_planted_bug(SafetyStep::HandOverRoundTimer));
        self.log.persist(request, round_timer);
    }

    /// Records the start of a replication round, if this member is a leader with followers. Returns
    /// when the next round may start, if proposals must wait for it.
    fn schedule_next_replication_round(&mut self, entries: &[Entry]) -> Option<Duration> {
        let has_followers = self.shared.is_leader() && !self.raft_node.is_lone_leader();
        if !has_followers || self.next_round_at.is_some() {
            return None;
        }
        let last_entry = entries.last()?;

        let now = self.shared.clock.now();
        let interval = self.pacer.record_replication_round(now, entries.len(), last_entry.index);
        let interval_micros =
            self.shared.hooks.tune(Tunable::RoundIntervalMicros, interval.as_micros() as u64);
        let interval = Duration::from_micros(interval_micros);
        self.shared.stats.round_interval_micros.set(interval_micros as i64);
        if interval.is_zero() || self.is_stopping {
            return None;
        }

        self.next_round_at = Some(now + interval);
        self.shared.consensus.set_waiting_for_round(true);
        self.next_round_at
    }

    fn apply(&mut self, entries: Vec<Entry>) {
        if let Some(last_entry) = entries.last() {
            self.pacer.record_commit(self.shared.clock.now(), last_entry.index);
        }
        self.shared.apply.apply(entries);
    }

    fn poll_progress(&mut self) {
        if let Some(write_id) = self.log.take_persisted_write_id() {
            self.last_persisted_write = write_id;
            self.install_snapshot_if_durable(write_id);
            self.feed(RaftInput::Persisted(write_id));
        }
        self.poll_applied_index();
    }

    fn poll_applied_index(&mut self) {
        // Load the applied index before draining the events. The applier queues a configuration
        // change's event before it advances the index, so Raft always sees the event first.
        let applied_index = self.shared.published.applied_index();
        self.drain_events();
        if applied_index > self.applied_index {
            self.applied_index = applied_index;
            self.feed(RaftInput::Applied(applied_index));
            self.complete_reads();
        }
    }

    fn tick(&mut self, now: Duration) {
        self.count_late_heartbeats(now);
        self.feed(RaftInput::DiskFull(self.shared.space.is_full()));
        self.feed(RaftInput::Tick);
        self.shared
            .status
            .set_quorum_depends_on_full_disk(self.raft_node.quorum_depends_on_full_disk());
        self.log.retain_entries_from(self.raft_node.oldest_entry_for_followers());

        self.drop_cancelled_reads();
        self.drop_abandoned_proposals();
        self.sync_commit_index_when_idle(now);
        self.warn_about_slow_reads(now);
        self.shared.stats.unapplied_bytes.set(self.raft_node.memory_usage().unapplied as i64);

        // Ticks missed during a pause (SIGSTOP, a stalled machine) are skipped, because replaying
        // them would only trigger elections.
        self.next_tick = now + self.shared.options.tick;
    }

    /// Syncs the commit index to the WAL if writes pause while the database lacks committed
    /// entries.
    ///
    /// `--force-new-cluster` drops entries that neither the database nor the WAL records as
    /// committed. While writes continue, each one also persists the commit index of earlier ones.
    /// This decision cannot be left to the committer, which may itself be stalled.
    fn sync_commit_index_when_idle(&mut self, now: Duration) {
        // Only entries that are locally durable reach the applier.
        let status = self.raft_node.status();
        let commit_index = status.commit.min(status.durable);
        if commit_index != self.commit_at_last_tick {
            self.commit_at_last_tick = commit_index;
            let sync_delay =
                self.shared.options.backend_batch_interval.saturating_add(DB_COMMIT_MARGIN);
            self.commit_sync_due = Some(now.saturating_add(sync_delay));
            return;
        }

        let expired_deadline = self.commit_sync_due.take_if(|deadline| *deadline <= now);
        if expired_deadline.is_some()
            && (self.applied_index < commit_index || self.shared.backend.pending_bytes() > 0)
            && !self.shared.hooks.has_planted_bug(SafetyStep::SyncCommitAfterPause)
        {
            self.log.sync_commit_index();
        }
    }

    /// Returns whether Raft must pause because the log thread's queue is full. The applier needs no
    /// such check: unapplied entries count towards Raft's own backlog limit.
    fn is_log_queue_full(&self) -> bool {
        self.log.is_full(2 * self.shared.options.limits.backlog)
    }

    fn publish_status(&mut self) {
        let status = self.raft_node.status();
        self.log_role(status.role, status.term);

        // The view of a cluster's only member is linearizable once it includes everything committed
        // earlier: the log replayed at startup, and anything that a removed member may have
        // applied. This does not hold with a learner, which may apply entries first, even its own
        // promotion.
        let is_lone_leader = self.raft_node.is_lone_leader();
        let is_only_member = self.raft_node.is_only_member()
            || (is_lone_leader && self.shared.hooks.has_planted_bug(SafetyStep::CountLearners));
        self.only_member_since =
            is_only_member.then(|| self.only_member_since.unwrap_or(status.commit));
        let is_view_linearizable =
            self.only_member_since.is_some_and(|index| self.applied_index >= index);
        self.shared.status.publish(&StatusUpdate {
            term: status.term,
            leader: status.leader,
            commit_index: status.commit,
            is_view_linearizable,
            is_lone_leader,
        });

        self.shared.consensus.restrict_to_consensus_thread(self.is_stopping);
    }
}

impl CommandProcessor for Consensus {
    fn run_turn(&mut self) -> LoopControl {
        self.was_log_queue_full = self.is_log_queue_full();
        if !self.is_stopping && !self.was_log_queue_full {
            self.turn();
        }
        if self.is_stopping { LoopControl::Stop } else { LoopControl::Continue }
    }

    fn next_turn(&self) -> NextTurn {
        if self.was_log_queue_full {
            return NextTurn::At(self.shared.clock.now() + FULL_LOG_POLL_INTERVAL);
        }
        NextTurn::OnInput(Some(self.next_tick))
    }

    fn has_capacity(&self) -> bool {
        self.log.queued_count() < QUEUED_WRITES_MAX && !self.is_log_queue_full()
    }

    /// Waits until the log has persisted everything sent to it, and executes the resulting effects.
    /// A final tick then makes Raft persist its commit index (see `RaftOutput`), so that the index
    /// is known immediately after a restart.
    fn drain_before_stop(&mut self) {
        loop {
            self.poll_progress();
            self.execute_effects();
            let has_failed = self.log.has_exited() || self.shared.stop.reason().is_some();
            if self.last_persisted_write >= self.last_submitted_write || has_failed {
                break;
            }
            // Commands are discarded at this point. The queue only serves to wake this thread.
            let _ = self.commands.recv_timeout(self.shared.options.tick);
        }

        self.feed(RaftInput::Tick);
        self.execute_effects();
    }

    /// Fails all pending reads with `Stopped`.
    fn shut_down(&mut self) {
        self.fail_all_reads(&RequestError::Stopped);
    }
}
