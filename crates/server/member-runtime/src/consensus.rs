//! Feeds input to the Raft node ([`RaftNode`]) and executes the resulting effects.
//!
//! A put passes through this file from top to bottom:
//!
//! 1. `process_commands` dequeues the proposal.
//! 2. `execute_command` passes the proposal to Raft, which appends an entry.
//! 3. `execute_effects` sends the entry to the followers.
//! 4. `persist` gives the entry to the log thread.
//! 5. `apply` gives the committed entry to the apply thread.
//!
//! One pass through these steps is a *turn*. It usually runs on whichever thread has new input; see
//! `raft_lock`. It never writes to a disk or socket and applies no entries, so that heartbeats and
//! their responses are sent on time.
//!
//! # Invariants
//!
//! - No disk call happens during a turn, which holds a [`NoDiskGuard`].
//! - `log_writes`, `apply_progress` and `reads` state and assert the rules for their own state.

mod apply_progress;
pub(crate) mod command;
pub(crate) mod events;
mod leadership_log;
mod log_writes;
mod peers;
mod proposals;
pub(crate) mod raft_lock;
mod reads;
pub(crate) mod status;
mod timers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_failpoints::fail_point;
use mainstay_raft::{Entry, ProposeError, RaftNodeStatus, StepError};
use mainstay_raft_node::{Effect, RaftInput, RaftNode, RefuseReason, Unavailability};
use mainstay_sync::queue::Receiver;
use mainstay_types::MemberId;

use crate::hooks::SafetyStep;
use crate::peers::auth_barrier::AuthBarrier;
use crate::peers::transport::DbCopy;
use crate::request::RequestError;
use crate::shared::Shared;
use crate::storage::disk_check::NoDiskGuard;
use crate::storage::log_thread::PersistRequest;
use crate::threads::part::NextTurn;
use crate::threads::stop::StopReason;
use apply_progress::ApplyProgress;
use command::{Command, LoopControl, NO_CALLER_ID, reply_all};
use leadership_log::LeadershipLog;
use log_writes::LogWrites;
use proposals::ProposalWaiters;
use raft_lock::CommandProcessor;
use reads::PendingReads;
use status::StatusUpdate;
use timers::{TickTimer, WritePauseTimer};

/// Maximum number of commands processed per batch. A single WAL write covers all of them.
const COMMANDS_PER_BATCH_MAX: usize = 4096;

/// The state protected by the Raft lock: the Raft node and everything waiting on its progress.
pub(crate) struct Consensus {
    shared: Arc<Shared>,
    raft_node: RaftNode,
    commands: Receiver<Command>,
    /// An empty buffer, which is reused for each batch of effects.
    effects: Vec<Effect>,

    waiters: ProposalWaiters,
    reads: PendingReads,
    log_writes: LogWrites,
    apply_progress: ApplyProgress,
    ticks: TickTimer,
    write_pause: WritePauseTimer,
    auth_barrier: AuthBarrier,
    leadership_log: LeadershipLog,
    /// The reason that was last published.
    unavailability: Option<Unavailability>,
    is_unavailability_logged: bool,

    /// Database copies for the snapshot messages that Raft is about to send, by follower.
    outgoing_snapshots: BTreeMap<MemberId, Arc<dyn DbCopy>>,
    is_stopping: bool,
}

impl Consensus {
    pub(crate) fn new(
        shared: Arc<Shared>,
        raft_node: RaftNode,
        commands: Receiver<Command>,
    ) -> Consensus {
        let status = raft_node.status();
        Consensus {
            raft_node,
            commands,
            effects: Vec::new(),
            waiters: ProposalWaiters::default(),
            reads: PendingReads::default(),
            log_writes: LogWrites::new(status.durable),
            apply_progress: ApplyProgress::new(status.applied),
            ticks: TickTimer::new(&shared.options, shared.clock.now()),
            write_pause: WritePauseTimer::new(&shared.options, status.applied),
            auth_barrier: AuthBarrier::default(),
            leadership_log: LeadershipLog::default(),
            unavailability: None,
            is_unavailability_logged: false,
            outgoing_snapshots: BTreeMap::new(),
            is_stopping: false,
            shared,
        }
    }

    /// Returns the Raft node, for the simulator.
    pub(crate) fn raft_node_mut(&mut self) -> &mut RaftNode {
        &mut self.raft_node
    }

    /// Always `false` outside the simulator, so a reader can skip every branch that this guards.
    fn has_planted_bug(&self, step: SafetyStep) -> bool {
        self.shared.hooks.has_planted_bug(step)
    }

    /// Processes all queued commands, a due tick, and the progress of the log and apply threads.
    fn turn(&mut self) {
        let now = self.shared.clock.now();
        if now >= self.ticks.next_tick() + self.shared.options.election_timeout {
            self.feed(RaftInput::Resumed);
        }
        self.poll_applied_index();

        self.process_commands();
        let is_available = self.raft_node.unavailability().is_none();
        if let Some(ctx) = self.reads.issue_context(is_available) {
            self.feed(RaftInput::ReadIndex(ctx));
        }

        if now >= self.ticks.next_tick() {
            self.tick(now);
        }
        self.poll_progress();
        self.execute_effects();
    }

    fn process_commands(&mut self) {
        for _ in 0..COMMANDS_PER_BATCH_MAX {
            let Some(command) = self.commands.try_recv() else { return };
            self.execute_command(command);
            if self.is_stopping {
                return;
            }
        }
        // The limit was reached, so more commands may be queued.
        self.shared.consensus.request_queue_recheck();
    }

    fn execute_command(&mut self, command: Command) {
        self.shared.consensus.release_proposal_bytes(command.proposal_bytes());

        match command {
            Command::Propose { id, data, patience } => {
                let tick = self.shared.options.tick;
                let patience_ticks = patience.map(|time| time.div_duration_f64(tick).ceil() as u64);
                self.feed(RaftInput::Propose { id, data, patience_ticks });
            }
            Command::ProposeAsLeader { id, term, data, on_commit } => {
                let index = self.raft_node.status().last.next();
                self.feed(RaftInput::ProposeAsLeader { id, term, data });
                let Some(reply_sender) = on_commit else { return };
                if self.raft_node.entry_term(index) == Some(term) {
                    self.waiters.add_commit_waiter(index, term, reply_sender);
                } else {
                    reply_all(std::iter::once(reply_sender), &Err(RequestError::NoLeader));
                }
            }
            Command::ProposeChange { id, change } => {
                // Raft drops a configuration change unless it knows that the previous one has been
                // applied. That may have just happened, so report the latest applied index first.
                self.poll_applied_index();
                self.feed(RaftInput::ProposeConfChange { id, change });
            }
            Command::Read { reply_sender } => self.reads.add(reply_sender),
            Command::Peer { message, bytes, db_claim } => {
                self.receive_message(message, bytes, db_claim);
            }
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

    /// Drops waiting proposals whose callers have given up, as upstream does. If a lock's key were
    /// written after its request had timed out, it would block every other client of that lock.
    fn drop_abandoned_proposals(&mut self) {
        if self.has_planted_bug(SafetyStep::DropAbandonedProposals) {
            return;
        }

        let pending_proposals = &self.shared.pending_proposals;
        self.raft_node
            .drop_abandoned_proposals(|id| id != NO_CALLER_ID && !pending_proposals.is_pending(id));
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
            let status = self.raft_node.status();
            self.publish_status(&status);
            self.waiters.complete_commit_waits(&status);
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
                    self.apply_progress.hold_snapshot(write_id, (**snapshot).clone());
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
            Effect::Ignored { from, error } => self.on_message_rejected(from, &error),
            Effect::ConfChangeFailed { index, reason } => {
                self.stop_member(StopReason::Failed(format!(
                    "Raft cannot apply the configuration change in entry {index} ({reason}), \
                     because its configuration differs from the member list: restart this member"
                )));
            }
            Effect::Apply(entries) => self.apply(entries),
            Effect::ReadReady { ctx, index } => {
                self.reads.confirm(ctx, index);
                self.reads.complete_up_to(self.apply_progress.applied_index());
            }
            Effect::Refuse { id, reason } => self.on_proposal_refused(id, reason),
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

    fn on_proposal_refused(&self, id: u64, reason: RefuseReason) {
        tracing::debug!(%reason, "proposal refused");
        self.shared.stats.proposals_failed.inc();
        let error = match reason {
            RefuseReason::NoLeader => RequestError::NotProposed,
            RefuseReason::Unavailable => RequestError::TurnedAway,
            RefuseReason::ApplyBacklog | RefuseReason::Dropped(_) => RequestError::TooManyRequests,
        };
        self.shared.pending_proposals.complete(id, Err(error));
    }

    fn on_message_rejected(&mut self, from: MemberId, error: &StepError) {
        match *error {
            StepError::CommitBeyondLog { commit, last } => {
                let member = self.shared.identity.member;
                self.stop_member(StopReason::LostEntries { member, leader: from, commit, last });
            }
            StepError::Diverged { commit } => {
                self.stop_member(StopReason::Diverged { leader: from, commit });
            }
            StepError::ForeignLeader => self.stop_member(StopReason::Failed(format!(
                "the leader {from} has this cluster's ID, but a different history, and is not in \
                 the member list. If this member was restored, stop the old members, and start it \
                 again. Otherwise see \"When two clusters have the same ID\" in \
                 docs/guides/repair.md"
            ))),
            // A peer still takes this member for the leader. It repeats reads by itself.
            StepError::Dropped(ProposeError::NoLeader) => {
                tracing::debug!("remote-peer-id" = %from, "dropped a request for the leader");
            }
            _ => tracing::warn!("remote-peer-id" = %from, %error, "ignored an invalid message"),
        }
    }

    fn persist(&mut self, request: PersistRequest) {
        self.log_writes.record_submitted(&request);
        self.shared.log.persist(request);
    }

    fn apply(&mut self, entries: Vec<Entry>) {
        let commit_index = self.raft_node.status().commit;
        let mut durable_index = self.log_writes.durable_index();
        if self.has_planted_bug(SafetyStep::ApplyOnlyDurableEntries) {
            durable_index = commit_index;
        }
        self.apply_progress.record_sent_entries(&entries, commit_index, durable_index);
        self.shared.apply.apply(entries);
    }

    fn poll_progress(&mut self) {
        if let Some(write_id) = self.shared.log.take_persisted_write_id() {
            self.log_writes.record_persisted(write_id);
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
        if self.apply_progress.advance_applied_index(applied_index) {
            self.feed(RaftInput::Applied(applied_index));
            self.reads.complete_up_to(applied_index);
        }
    }

    fn tick(&mut self, now: Duration) {
        self.count_late_heartbeats(now);
        self.feed(RaftInput::QueueAllowance(self.shared.options.memory.queue_allowance()));
        self.feed(RaftInput::DiskFull(self.shared.space.is_full()));
        self.feed(RaftInput::Tick);
        self.shared
            .status
            .set_quorum_depends_on_full_disk(self.raft_node.quorum_depends_on_full_disk());
        self.shared.log.retain_entries_from(self.raft_node.oldest_entry_for_followers());

        if self.raft_node.unavailability().is_some() {
            self.reads.turn_away(now);
        }
        self.reads.drop_cancelled();
        self.drop_abandoned_proposals();
        self.sync_commit_index_when_idle(now);
        self.reads.warn_if_slow(now);
        self.shared.stats.unapplied_bytes.set(self.raft_node.memory_usage().unapplied as i64);
        self.ticks.record_tick(now);
    }

    /// Syncs the commit index to the WAL if writes pause while the database lacks committed
    /// entries.
    ///
    /// `--force-new-cluster` drops entries that neither the database nor the WAL records as
    /// committed. While writes continue, each one also persists the commit index of earlier ones.
    /// This decision cannot be left to the committer, which may itself be stalled.
    fn sync_commit_index_when_idle(&mut self, now: Duration) {
        if self.has_planted_bug(SafetyStep::SyncCommitAfterPause) {
            return;
        }

        // Only entries that are locally durable reach the applier.
        let status = self.raft_node.status();
        let commit_index = status.commit.min(status.durable);
        let have_writes_paused = self.write_pause.poll(now, commit_index);
        let is_db_lagging = self.apply_progress.applied_index() < commit_index
            || self.shared.backend.pending_bytes() > 0;
        if have_writes_paused && is_db_lagging {
            self.shared.log.sync_commit_index();
        }
    }

    fn publish_status(&mut self, status: &RaftNodeStatus) {
        self.leadership_log.log_role(&self.shared, status.role, status.term);

        let is_lone_leader = self.raft_node.is_lone_leader();
        let mut is_view_linearizable = self.raft_node.can_read_locally();
        if self.has_planted_bug(SafetyStep::CountLearners) {
            is_view_linearizable |= is_lone_leader && !self.raft_node.is_only_member();
        }
        let update = StatusUpdate {
            term: status.term,
            leader: status.leader,
            commit_index: status.commit,
            last_log_term: status.last_term,
            last_log_index: status.last,
            is_view_linearizable,
            is_lone_leader,
        };
        self.shared.status.publish(&update, &*self.shared.clock);
        self.publish_unavailability();

        self.shared.consensus.restrict_to_consensus_thread(self.is_stopping);
    }

    /// Publishes and logs whether this member is unavailable, if that has changed. Clients that use
    /// another member hide the fault, so the operator has no other sign of it.
    fn publish_unavailability(&mut self) {
        let unavailability = self.raft_node.unavailability();
        if unavailability == self.unavailability {
            return;
        }
        self.unavailability = unavailability;
        self.shared.status.set_unavailability(unavailability);

        // Waiting for the first leader is part of every startup.
        let has_had_leader = self.shared.stats.leader_changes.get() > 0;
        match unavailability {
            Some(reason) if has_had_leader && !self.is_unavailability_logged => {
                self.is_unavailability_logged = true;
                tracing::warn!(
                    reason = reason.name(),
                    "this member is unavailable, and sends clients to other members; run etcdctl \
                     doctor"
                );
            }
            None if self.is_unavailability_logged => {
                self.is_unavailability_logged = false;
                tracing::info!("this member is available again");
            }
            _ => {}
        }
    }
}

impl CommandProcessor for Consensus {
    fn run_turn(&mut self) -> LoopControl {
        let _no_disk = NoDiskGuard::new();
        if !self.is_stopping {
            self.turn();
        }
        if self.is_stopping { LoopControl::Stop } else { LoopControl::Continue }
    }

    fn next_turn(&self) -> NextTurn {
        NextTurn::OnInput(Some(self.ticks.next_tick()))
    }

    /// Waits until the log has persisted everything sent to it, and executes the resulting effects.
    /// A final tick then makes Raft persist its commit index (see `RaftOutput`), so that the index
    /// is known immediately after a restart.
    fn drain_before_stop(&mut self) {
        let _no_disk = NoDiskGuard::new();
        loop {
            self.poll_progress();
            self.execute_effects();
            let has_failed = self.shared.log.has_exited() || self.shared.stop.reason().is_some();
            if self.log_writes.are_all_persisted() || has_failed {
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
        self.reads.fail_all(&RequestError::Stopped);
    }
}
