//! Consensus: feeds input to the member's state machine ([`MemberCore`]) and executes its effects.
//!
//! A put passes through this file from top to bottom:
//!
//! 1. `take_commands` takes the proposal from the queue, and keeps it if the next round is not due.
//! 2. `execute_command` gives the proposal to raft, which appends an entry.
//! 3. `execute_effects` sends the entry to the followers.
//! 4. `persist` gives the entry to the log thread.
//! 5. `apply` gives the committed entry to the apply thread.
//!
//! The thread that brings input runs the turn, see `combiner`. A turn writes to no disk or socket
//! and applies nothing, so that heartbeats and their responses leave in time.

pub(crate) mod combiner;
pub(crate) mod command;
pub(crate) mod events;
mod peers;
mod reads;
mod rounds;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_failpoints::fail_point;
use mainstay_raft::{Entry, Mark, Role, Snapshot, StepError};
use mainstay_raft_node::{Effect, Input, MemberCore};
use mainstay_types::{Index, MemberId, Term};

use crate::hooks::{Setting, Step};
use crate::peers::auth_barrier::AuthBarrier;
use crate::peers::transport::DbCopy;
use crate::request::RequestError;
use crate::shared::Shared;
use crate::storage::log_thread::{LogHandle, Persist};
use crate::threads::part::NextTurn;
use crate::threads::queue::Receiver;
use crate::threads::stop::StopReason;
use combiner::Work;
use command::{Command, Flow, ReadReplySender};
use rounds::RoundPacer;

/// Most commands processed in one turn. One `Persist` covers all of them.
const TURN_COMMANDS_MAX: usize = 4096;
/// Most proposals that are kept for the next round. With one more the round begins at once.
const KEPT_PROPOSALS_MAX: usize = 1024;
/// Queued writes of the log up to which other threads may work on raft.
const QUEUED_WRITES_MAX: usize = 256;
/// Time between two checks of a log whose queue is full.
const BACKLOG_RETRY: Duration = Duration::from_millis(10);
/// Time beyond its interval that the committer gets for the last rows before a pause of the writes.
/// A needless sync of the log would delay the next write.
const DB_COMMIT_MARGIN: Duration = Duration::from_millis(100);

/// State that the lock in `combiner` protects: raft, and everything that waits for its progress.
pub(crate) struct Consensus {
    shared: Arc<Shared>,
    pub(crate) member: MemberCore,
    log: LogHandle,
    commands: Receiver<Command>,
    effects: Vec<Effect>,
    next_tick: Duration,
    pacer: RoundPacer,
    auth_barrier: AuthBarrier,
    /// Time before which no round begins. The log thread runs a turn then.
    pub(crate) next_round: Option<Duration>,
    /// Proposals that wait for the next round. Raft has not seen them, so a change of leader
    /// affects them like proposals that arrive later.
    pub(crate) kept: Vec<Command>,
    /// Ids of proposals that had a caller when they began to wait in `member`.
    awaited: Vec<u64>,
    /// Applied index last reported to `member`.
    applied: Index,
    /// Last entry that was committed and in the log at the last tick.
    ticked_commit: Index,
    /// Time at which its commit is synced, unless another entry follows or the db file has it.
    commit_sync_due: Option<Duration>,
    /// Time of the last warning about late heartbeats.
    warned_late: Option<Duration>,
    /// Commit index when this member was first known to lead as the only member.
    only_member_since: Option<Index>,
    /// Newest mark sent to the log, and newest mark reported as persisted.
    marks: (Mark, Mark),
    read_ctx: u64,
    /// Tick since which reads have waited without a confirmation or a warning.
    reads_waiting_since: Option<Duration>,
    /// Reads of the current turn.
    new_reads: Vec<ReadReplySender>,
    /// Reads that wait for raft to confirm the leader, by context.
    unconfirmed_reads: BTreeMap<u64, Vec<ReadReplySender>>,
    /// Confirmed reads that wait for their index to be applied.
    unapplied_reads: BTreeMap<Index, Vec<ReadReplySender>>,
    /// Callers that wait for the commit of the entry with this index and term.
    uncommitted: Vec<(Index, Term, ReadReplySender)>,
    /// A leader's snapshot on its way to the log, installed once it is durable.
    pending_install: Option<(Mark, Box<Snapshot>)>,
    /// Files of snapshots whose messages raft is about to send.
    outgoing_snapshots: BTreeMap<MemberId, Arc<dyn DbCopy>>,
    /// Whether the first message of a peer fast-forwards the election ticks, see `advance_ticks`.
    advance_due: bool,
    /// Leader and term last logged.
    last_logged_leader: (MemberId, Term),
    last_logged_role: Option<(Role, Term)>,
    /// Whether the last turn was left out, see `is_backlogged`.
    was_backlogged: bool,
    /// Whether the member is stopping.
    stopping: bool,
}

impl Consensus {
    pub(crate) fn new(
        shared: Arc<Shared>,
        member: MemberCore,
        commands: Receiver<Command>,
    ) -> Consensus {
        let next_tick = shared.clock.now() + shared.options.tick;
        let applied = Index(shared.status.applied.load(Ordering::Acquire));
        let advance_due = shared.options.initial_election_tick_advance;
        Consensus {
            pacer: RoundPacer::new(shared.options.round_interval_max),
            auth_barrier: AuthBarrier::default(),
            log: shared.log.clone(),
            shared,
            member,
            commands,
            effects: Vec::new(),
            next_tick,
            next_round: None,
            kept: Vec::new(),
            awaited: Vec::new(),
            applied,
            ticked_commit: applied,
            commit_sync_due: None,
            warned_late: None,
            only_member_since: None,
            marks: (Mark(0), Mark(0)),
            read_ctx: 0,
            reads_waiting_since: None,
            new_reads: Vec::new(),
            unconfirmed_reads: BTreeMap::new(),
            unapplied_reads: BTreeMap::new(),
            uncommitted: Vec::new(),
            pending_install: None,
            outgoing_snapshots: BTreeMap::new(),
            advance_due,
            last_logged_leader: (MemberId::NONE, Term(0)),
            last_logged_role: None,
            was_backlogged: false,
            stopping: false,
        }
    }

    /// Processes all queued commands, a due tick, and the progress of other parts.
    fn turn(&mut self) {
        let now = self.shared.clock.now();
        if now >= self.next_tick + self.shared.options.election_timeout {
            self.feed(Input::Resumed);
        }
        self.poll_applied();
        if self.next_round.is_some_and(|due| due <= now) {
            self.propose_kept();
        }
        self.take_commands();
        self.request_read_index();
        if now >= self.next_tick {
            self.tick(now);
        }
        self.poll_progress();
        self.execute_effects();
    }

    fn take_commands(&mut self) {
        for _ in 0..TURN_COMMANDS_MAX {
            let Some(command) = self.commands.try_recv() else { return };
            if self.next_round.is_some() && command.is_proposal() {
                self.kept.push(command);
            } else {
                self.execute_command(command);
            }
            if self.stopping {
                return self.propose_kept();
            }
            if self.kept.len() > KEPT_PROPOSALS_MAX {
                self.propose_kept();
            }
        }
        self.shared.consensus.request_pass();
    }

    /// Ends the wait for the next round. The caller must empty the queue afterwards, because
    /// proposals were queued without a wake-up until now.
    fn propose_kept(&mut self) {
        self.next_round = None;
        self.shared.status.awaits_round.store(false, Ordering::SeqCst);
        for command in std::mem::take(&mut self.kept) {
            self.execute_command(command);
        }
    }

    fn execute_command(&mut self, command: Command) {
        self.shared.consensus.count_taken(command.proposal_bytes());
        match command {
            Command::Propose { id, data } => self.propose(id, Input::Propose { id, data }),
            Command::ProposeAsLeader { id, term, data, on_commit } => {
                let index = self.member.status().last.next();
                self.feed(Input::ProposeAsLeader { id, term, data });
                if let Some(slot) = on_commit {
                    self.await_commit(index, term, slot);
                }
            }
            Command::ProposeChange { id, change } => {
                // The previous change may have been answered since this turn began. Raft drops a
                // change unless it knows that the previous one is applied.
                self.poll_applied();
                self.propose(id, Input::ProposeConfChange { id, change });
            }
            Command::Read { slot } => self.new_reads.push(slot),
            Command::Peer { message, bytes } => self.receive_message(message, bytes),
            Command::ReturnUnsent(message) => self.feed(Input::ReturnUnsent(message)),
            Command::Unreachable(peer) => self.feed(Input::Unreachable(peer)),
            Command::PeerExited(peer) => self.feed(Input::PeerExited(peer)),
            Command::TransferLeader(to) => self.feed(Input::TransferLeader(to)),
            Command::Peers { slot } => {
                // A cancelled caller has dropped its receiver.
                let _ = slot.send(self.member.peers());
            }
            Command::Wake => {}
            Command::Stop => self.stopping = true,
        }
    }

    fn propose(&mut self, id: u64, proposal: Input) {
        self.feed(proposal);
        if self.member.has_waiting_proposals() && self.shared.pending_proposals.is_pending(id) {
            self.awaited.push(id);
        }
    }

    /// Drops waiting proposals whose callers have left, as etcd does. The key of a lock that is
    /// written after its call has timed out would keep everybody else waiting.
    fn drop_abandoned_proposals(&mut self) {
        let has_left = |id: &mut u64| !self.shared.pending_proposals.is_pending(*id);
        let abandoned: BTreeSet<u64> = self.awaited.extract_if(.., has_left).collect();
        if !abandoned.is_empty() && !self.shared.hooks.skips(Step::DropAbandonedProposals) {
            self.member.drop_waiting_proposals(|id| abandoned.contains(&id));
        }
    }

    fn feed(&mut self, input: Input) {
        if let Some(input) = self.shared.hooks.input(&mut self.member, input) {
            self.member.feed(input);
        }
    }

    fn execute_effects(&mut self) {
        // An effect that fails at once is reported to raft, which brings new effects.
        loop {
            self.member.flush(&mut self.effects);
            self.shared.hooks.effects(&mut self.member, &mut self.effects);
            // Published first: the applier checks who leads when it applies a term's first entry.
            self.publish_status();
            self.complete_commit_waits();
            if self.effects.is_empty() {
                return self.drop_unwanted_snapshots();
            }
            if self.shared.leads() {
                fail_point!("raftBeforeLeaderSend");
            }
            let mut effects = std::mem::take(&mut self.effects);
            effects.drain(..).for_each(|effect| self.execute_effect(effect));
            self.effects = effects;
            fail_point!("raftBeforeAdvance");
        }
    }

    fn execute_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Persist { snapshot, hard_state, entries, must_sync, mark, then_send } => {
                if let Some(snapshot) = &snapshot {
                    self.pending_install = Some((mark, snapshot.clone()));
                }
                let then_send = self.send_snapshots_apart(then_send);
                self.persist(Persist { snapshot, hard_state, entries, must_sync, mark, then_send });
            }
            Effect::Send(messages) => self.send(messages),
            Effect::SendSnapshot { to } => self.shared.committer.snapshot_for(to),
            Effect::Ignored { from, error: StepError::CommitBeyondLog { commit, last } } => {
                let member = self.shared.identity.member;
                self.stop_for(StopReason::LostEntries { member, leader: from, commit, last });
            }
            Effect::Ignored { from, error: StepError::Diverged { commit } } => {
                self.stop_for(StopReason::Diverged { leader: from, commit });
            }
            Effect::Ignored { from, error } => {
                tracing::warn!("remote-peer-id" = %from, %error, "ignored an invalid message");
            }
            Effect::Apply(entries) => self.apply(entries),
            Effect::ReadReady { ctx, index } => self.read_confirmed(ctx, index),
            Effect::Refuse { id, reason } => {
                tracing::debug!(%reason, "proposal refused");
                self.shared.status.proposals_failed.fetch_add(1, Ordering::Relaxed);
                self.shared.pending_proposals.complete(id, Err(RequestError::TooManyRequests));
            }
            // The apply thread takes the snapshot of its current state, at this index or later.
            Effect::TakeSnapshot { .. } => self.shared.apply.take_snapshot(),
            Effect::ReleaseLog { .. } => {}
            Effect::ReadLog(read) => {
                self.shared.log_reads.send_replacing(read, |older| older.to == read.to);
            }
            Effect::HandingOver { to } => self.log_handover(to),
            Effect::LeaderChanged { role, leader, term } => {
                self.leader_changed(role, leader.unwrap_or(MemberId::NONE), term);
            }
        }
    }

    fn persist(&mut self, persist: Persist) {
        self.marks.0 = persist.mark;
        let next_round = self.schedule_next_round(&persist.entries);
        let timer = next_round.filter(|_| !self.shared.hooks.skips(Step::HandOverRoundTimer));
        self.log.persist(persist, timer);
    }

    /// Records the round that a leader with followers begins with `entries`. Returns the time of
    /// the next one, if proposals have to wait for it.
    fn schedule_next_round(&mut self, entries: &[Entry]) -> Option<Duration> {
        let replicates = self.shared.leads() && !self.member.is_lone_leader();
        let last = entries.last().filter(|_| replicates && self.next_round.is_none())?;
        let now = self.shared.clock.now();
        let interval = self.pacer.round_began(now, entries.len(), last.index);
        let micros =
            self.shared.hooks.tune(Setting::RoundIntervalMicros, interval.as_micros() as u64);
        let interval = Duration::from_micros(micros);
        self.shared.stats.round_interval_micros.set(micros as i64);
        if interval.is_zero() || self.stopping {
            return None;
        }
        self.next_round = Some(now + interval);
        self.shared.status.awaits_round.store(true, Ordering::SeqCst);
        self.next_round
    }

    fn apply(&mut self, entries: Vec<Entry>) {
        if let Some(last) = entries.last() {
            self.pacer.committed(self.shared.clock.now(), last.index);
        }
        self.shared.apply.apply(entries);
    }

    fn poll_progress(&mut self) {
        if let Some(mark) = self.log.take_persisted() {
            self.marks.1 = mark;
            self.install_when_durable(mark);
            self.feed(Input::Persisted(mark));
        }
        self.poll_applied();
    }

    fn poll_applied(&mut self) {
        // The applied index is loaded before the events: the applier adds the event of a
        // configuration change before it counts the entry as applied.
        let applied = Index(self.shared.status.applied.load(Ordering::Acquire));
        self.drain_events();
        if applied > self.applied {
            self.applied = applied;
            self.feed(Input::Applied(applied));
            self.complete_reads();
        }
    }

    fn tick(&mut self, now: Duration) {
        self.count_late_heartbeats(now);
        self.feed(Input::DiskFull(self.shared.space.is_full()));
        self.feed(Input::Tick);
        *self.shared.needs_full_disk.lock() = self.member.needs_full_disk();
        self.log.keep_from(self.member.oldest_entry_for_followers());
        self.drop_cancelled_reads();
        self.drop_abandoned_proposals();
        self.sync_commit_after_pause(now);
        self.warn_of_slow_reads(now);
        self.shared.stats.unapplied_bytes.set(self.member.memory().unapplied as i64);
        // After a pause (SIGSTOP, a stalled machine) missed ticks are not made up for, because they
        // would only trigger elections.
        self.next_tick = now + self.shared.options.tick;
    }

    /// Has the log sync the commit index when the writes pause, if the db file lacks committed entries.
    ///
    /// `--force-new-cluster` drops the entries that neither the db nor the log knows to be committed.
    /// While writes go on, each tells the log about the ones before. The committer cannot decide
    /// this, because it may be the one that stalls.
    fn sync_commit_after_pause(&mut self, now: Duration) {
        // The applier gets an entry only once the log has it.
        let status = self.member.status();
        let commit = status.commit.min(status.durable);
        if std::mem::replace(&mut self.ticked_commit, commit) != commit {
            let pause = self.shared.options.backend_batch_interval.saturating_add(DB_COMMIT_MARGIN);
            self.commit_sync_due = Some(now.saturating_add(pause));
        } else if self.commit_sync_due.take_if(|due| *due <= now).is_some()
            && (self.applied < commit || self.shared.backend.pending_bytes() > 0)
            && !self.shared.hooks.skips(Step::SyncCommitAfterPause)
        {
            self.log.sync_commit_index();
        }
    }

    /// Returns whether the queue of the log is full, so that raft has to pause. Entries that wait
    /// for the applier are in raft's log, which has its own limit.
    fn is_backlogged(&self) -> bool {
        self.log.is_full(2 * self.shared.options.limits.backlog)
    }

    fn publish_status(&mut self) {
        let status = self.member.status();
        self.log_role(status.role, status.term);
        let atomics = &self.shared.status;
        let leader = status.leader.unwrap_or(MemberId::NONE);
        atomics.term.store(status.term.0, Ordering::Release);
        atomics.committed.store(status.commit.0, Ordering::Release);
        atomics.leader.store(leader.0, Ordering::Release);
        // The view of the only member is linearizable once it shows everything that was committed
        // before: the log after a start, and all that a removed member may have applied. A learner
        // ends this, because the learner may apply entries first, its own promotion among them.
        let lone = self.member.is_lone_leader();
        let only =
            self.member.is_only_member() || lone && self.shared.hooks.skips(Step::CountLearners);
        self.only_member_since = only.then(|| self.only_member_since.unwrap_or(status.commit));
        let shown = self.only_member_since.is_some_and(|since| self.applied >= since);
        atomics.only_member.store(shown, Ordering::Release);
        atomics.lone_leader.store(lone, Ordering::Release);
        self.shared.consensus.restrict_to_own_thread(self.stopping);
    }
}

impl Work for Consensus {
    fn run_turn(&mut self) -> Flow {
        self.was_backlogged = self.is_backlogged();
        if !self.stopping && !self.was_backlogged {
            self.turn();
        }
        if self.stopping { Flow::Stop } else { Flow::Continue }
    }

    fn next_turn(&self) -> NextTurn {
        if self.was_backlogged {
            return NextTurn::At(self.shared.clock.now() + BACKLOG_RETRY);
        }
        NextTurn::OnInput(Some(self.next_tick))
    }

    fn has_capacity(&self) -> bool {
        self.log.queued() < QUEUED_WRITES_MAX && !self.is_backlogged()
    }

    /// Waits until the log has persisted everything sent to it, and executes the resulting effects.
    /// A final tick then makes raft persist its commit index (see `Output`), so that the next start
    /// knows it at once.
    fn drain_before_stop(&mut self) {
        loop {
            self.poll_progress();
            self.execute_effects();
            let has_failed = self.log.has_ended() || self.shared.stop.reason().is_some();
            if self.marks.1 >= self.marks.0 || has_failed {
                break;
            }
            // Commands come too late now. The queue only wakes this thread for progress.
            let _ = self.commands.recv_timeout(self.shared.options.tick);
        }
        self.feed(Input::Tick);
        self.execute_effects();
    }

    /// Refuses all remaining reads.
    fn end(&mut self) {
        self.refuse_all_reads(&RequestError::Stopped);
    }
}
