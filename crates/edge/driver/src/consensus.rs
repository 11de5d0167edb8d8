//! Consensus: feeds input to the member's state machine ([`MemberCore`]) and executes its effects.
//!
//! One thread at a time works on raft, see `combiner`. A leader with followers never waits for a
//! disk: the log thread persists entries, the apply thread applies committed ones, and each reports
//! its progress through an atomic cell. A lone voter has no followers that would wait, so it writes
//! its log itself. A follower writes on the thread that received the leader's message, as long as
//! the disk is fast.

pub(crate) mod combiner;
pub(crate) mod command;
pub(crate) mod events;
mod peers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_failpoints::fail_point;
use mainstay_member::{Effect, Input, MemberCore};
use mainstay_raft::{Entry, EntryKind, Mark, Role, Snapshot};
use mainstay_types::{Index, MemberId, Term};
use parking_lot::Mutex;

use crate::apply::Applier;
use crate::peers::transport::DbCopy;
use crate::request::{RequestError, RequestField};
use crate::shared::Shared;
use crate::storage::log_thread::{LogHandle, Persist};
use crate::threads::queue::Receiver;
use combiner::Work;
use command::{Command, Flow, ReadReplySender, ThreadKind, reply_all};

/// Most commands processed in one turn. One `Persist` covers all of them.
const TURN_COMMANDS_MAX: usize = 4096;

/// Most committed entries that are applied on the committing thread. More are worth a wake-up of
/// the apply thread.
const INLINE_APPLY_ENTRIES_MAX: usize = 4;
/// Most bytes of an entry that is applied on the committing thread.
const INLINE_APPLY_BYTES_MAX: usize = 16 * 1024;
/// Most bytes that a follower writes on the receiving thread. More are worth a wake-up of the log
/// thread.
const INLINE_WRITE_BYTES_MAX: usize = 256 * 1024;
/// Backlog of the log and apply queues up to which other threads may work on raft. Both queues are
/// longer, so that only the consensus thread ever waits for space in them.
pub(crate) const QUEUED_COMMANDS_MAX: usize = 256;

/// Least time between two warnings of late heartbeats. An overloaded machine has ten late
/// heartbeats each second.
const LATE_HEARTBEAT_WARN_INTERVAL: Duration = Duration::from_secs(10);

/// State that the lock in `combiner` protects: raft, and everything that waits for its progress.
pub(crate) struct Consensus {
    shared: Arc<Shared>,
    member: MemberCore,
    log: LogHandle,
    applier: Arc<Mutex<Applier>>,
    commands: Receiver<Command>,
    /// Kind of the thread that runs the current turn.
    thread: ThreadKind,
    effects: Vec<Effect>,
    next_tick: Duration,
    /// Applied index last reported to `member`.
    applied: Index,
    /// Time of the last warning about late heartbeats.
    warned_late: Option<Duration>,
    /// Commit index when this member was first known to lead as the only voter.
    lone_leader_since: Option<Index>,
    /// Newest mark sent to the log, and newest mark reported as persisted.
    marks: (Mark, Mark),
    read_ctx: u64,
    /// Reads that wait for raft to confirm the leader, by context.
    unconfirmed_reads: BTreeMap<u64, Vec<ReadReplySender>>,
    /// Confirmed reads that wait for their index to be applied.
    unapplied_reads: BTreeMap<Index, Vec<ReadReplySender>>,
    /// A leader's snapshot on its way to the log, installed once it is durable.
    pending_install: Option<(Mark, Box<Snapshot>)>,
    /// Files of snapshots whose messages raft is about to send.
    outgoing_snapshots: BTreeMap<MemberId, Arc<dyn DbCopy>>,
    /// Whether the first message of a peer fast-forwards the election ticks, see `advance_ticks`.
    advance_due: bool,
    /// Leader and term last logged.
    last_logged_leader: (MemberId, Term),
    /// Whether the member is stopping.
    stopping: bool,
}

impl Consensus {
    pub(crate) fn new(
        shared: Arc<Shared>,
        member: MemberCore,
        log: LogHandle,
        applier: Arc<Mutex<Applier>>,
        commands: Receiver<Command>,
    ) -> Consensus {
        let next_tick = shared.clock.now() + shared.options.tick;
        let applied = Index(shared.status.applied.load(Ordering::Acquire));
        let advance_due = shared.options.initial_election_tick_advance;
        Consensus {
            shared,
            member,
            log,
            applier,
            commands,
            thread: ThreadKind::Consensus,
            effects: Vec::new(),
            next_tick,
            applied,
            warned_late: None,
            lone_leader_since: None,
            marks: (Mark(0), Mark(0)),
            read_ctx: 0,
            unconfirmed_reads: BTreeMap::new(),
            unapplied_reads: BTreeMap::new(),
            pending_install: None,
            outgoing_snapshots: BTreeMap::new(),
            advance_due,
            last_logged_leader: (MemberId::NONE, Term(0)),
            stopping: false,
        }
    }

    /// Feeds all queued commands to the member.
    fn process_commands(&mut self) -> Flow {
        // A client may propose a change as soon as the previous one is answered. Raft must know by
        // then that the previous change is applied.
        self.poll_applied();
        let mut reads = Vec::new();
        let mut taken = 0;
        while let Some(command) = self.commands.try_recv() {
            match command {
                Command::Propose { id, data } => self.feed(Input::Propose { id, data }),
                Command::ProposeAsLeader { id, term, data } => {
                    let status = self.member.status();
                    // During a leadership transfer the member queues proposals for the next leader.
                    let leads = status.role == Role::Leader && status.transferee.is_none();
                    if leads && status.term == term {
                        self.feed(Input::Propose { id, data });
                    }
                }
                Command::ProposeChange { id, change } => {
                    self.feed(Input::ProposeConfChange { id, change });
                }
                Command::Read { slot } => reads.push(slot),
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
                Command::Stop => return Flow::Stop,
            }
            taken += 1;
            if taken == TURN_COMMANDS_MAX {
                self.shared.consensus.request_pass();
                break;
            }
        }
        if !reads.is_empty() {
            self.read_ctx += 1;
            self.unconfirmed_reads.insert(self.read_ctx, reads);
            self.feed(Input::ReadIndex(self.read_ctx));
        }
        Flow::Continue
    }

    fn tick_when_due(&mut self) {
        let now = self.shared.clock.now();
        if now < self.next_tick {
            return;
        }
        self.count_late_heartbeats(now);
        self.feed(Input::Tick);
        self.drop_cancelled_reads();
        let millis = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        self.shared.status.ticked_ms.store(millis, Ordering::Release);
        // After a pause (SIGSTOP, a stalled machine) missed ticks are not made up for, because they
        // would only trigger elections.
        self.next_tick = now + self.shared.options.tick;
    }

    /// Counts and logs heartbeats that leave more than one interval late, once for each follower.
    /// The metric and the text are etcd's, which blames the disk for every cause.
    fn count_late_heartbeats(&mut self, now: Duration) {
        let interval = self.shared.options.tick;
        let exceeded = now.saturating_sub(self.next_tick).saturating_sub(interval);
        if exceeded.is_zero() || !self.shared.leads() {
            return;
        }
        let me = self.shared.identity.member;
        let peers = self.member.peers();
        let followers: Vec<MemberId> =
            peers.iter().map(|peer| peer.id).filter(|id| *id != me).collect();
        self.shared.stats.heartbeat_failures.add(followers.len() as u64);
        if self.warned_late.is_some_and(|warned| now < warned + LATE_HEARTBEAT_WARN_INTERVAL) {
            return;
        }
        self.warned_late = Some(now);
        for follower in followers {
            tracing::warn!(
                to = %follower,
                "heartbeat-interval" = ?interval,
                "expected-duration" = ?(2 * interval),
                "exceeded-duration" = ?exceeded,
                path = %self.shared.options.wal_path().display(),
                "leader failed to send out heartbeat on time; took too long, leader is overloaded \
                 likely from slow disk"
            );
        }
    }

    fn poll_progress(&mut self) {
        if let Some(mark) = self.log.take_persisted() {
            self.persisted(mark);
        }
        self.poll_applied();
    }

    fn poll_applied(&mut self) {
        // The applied index is loaded before the notes: the apply thread adds the note of a
        // configuration change before it counts the entry as applied.
        let applied = Index(self.shared.status.applied.load(Ordering::Acquire));
        self.drain_events();
        if applied > self.applied {
            self.applied = applied;
            self.feed(Input::Applied(applied));
            self.complete_reads();
        }
    }

    fn feed(&mut self, input: Input) {
        self.member.feed(input);
    }

    fn execute_effects(&mut self) {
        self.member.flush(&mut self.effects);
        // Entries that are durable at once may commit at once, and commits bring new effects.
        while !self.effects.is_empty() {
            // Published first: the apply thread checks who leads when it applies a term's first
            // entry.
            self.publish_status();
            if self.shared.leads() {
                fail_point!("raftBeforeLeaderSend");
            }
            for effect in std::mem::take(&mut self.effects) {
                self.execute_effect(effect);
            }
            fail_point!("raftBeforeAdvance");
            self.member.flush(&mut self.effects);
        }
        if !self.outgoing_snapshots.is_empty() {
            self.drop_unwanted_snapshots();
        }
        self.publish_status();
    }

    fn persist(&mut self, persist: Persist) {
        self.marks.0 = persist.mark;
        if !self.writes_inline(&persist) {
            return self.log.persist(persist);
        }
        // Marks stay in order: the log thread's writes came before this one.
        let earlier = self.log.take_persisted();
        for mark in earlier.into_iter().chain(self.log.persist_inline(persist)) {
            self.persisted(mark);
        }
    }

    /// Returns whether this thread writes the log itself, see [`LogHandle::persist_inline`].
    fn writes_inline(&self, persist: &Persist) -> bool {
        match self.thread {
            ThreadKind::Consensus => self.member.is_lone_leader(),
            ThreadKind::Peer => {
                let bytes: usize = persist.entries.iter().map(|entry| entry.data.len()).sum();
                self.member.status().role != Role::Leader
                    && persist.snapshot.is_none()
                    && bytes <= INLINE_WRITE_BYTES_MAX
                    && self.log.is_disk_fast()
            }
            ThreadKind::Shard | ThreadKind::Log | ThreadKind::Apply => false,
        }
    }

    fn persisted(&mut self, mark: Mark) {
        // The log thread's mark may be read after a newer one that was written here.
        self.marks.1 = self.marks.1.max(mark);
        self.install_when_durable(mark);
        self.feed(Input::Persisted(mark));
    }

    /// Applies committed entries. A few small ones are applied on this thread: any kind on a lone
    /// leader, because no follower waits for its heartbeats, and only puts on other members.
    fn apply(&mut self, entries: Vec<Entry>) {
        let alone = self.member.is_lone_leader();
        let few = entries.len() <= INLINE_APPLY_ENTRIES_MAX
            && entries.iter().all(|entry| {
                // A configuration change notifies the consensus thread, which must not wait for
                // itself.
                entry.kind == EntryKind::Normal
                    && entry.data.len() <= INLINE_APPLY_BYTES_MAX
                    && (alone || is_put(&entry.data))
            });
        if few && self.thread != ThreadKind::Apply {
            Applier::apply_inline(&self.applier, &self.shared.apply, entries);
            self.poll_applied();
        } else {
            self.shared.apply.apply(entries);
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
            Effect::Ignored { from, error } => {
                tracing::warn!("remote-peer-id" = %from, %error, "ignored a message that makes no sense");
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
            Effect::LeaderChanged { role, leader, term } => {
                self.leader_changed(role, leader.unwrap_or(MemberId::NONE), term);
            }
        }
    }

    /// Confirms the reads of `ctx` and of all earlier contexts, because raft confirms in order.
    fn read_confirmed(&mut self, ctx: u64, index: Index) {
        let later = self.unconfirmed_reads.split_off(&(ctx + 1));
        for (_, slots) in std::mem::replace(&mut self.unconfirmed_reads, later) {
            self.unapplied_reads.entry(index).or_default().extend(slots);
        }
        self.complete_reads();
    }

    fn complete_reads(&mut self) {
        if self.unapplied_reads.is_empty() {
            return;
        }
        let later = self.unapplied_reads.split_off(&self.applied.next());
        let ready = std::mem::replace(&mut self.unapplied_reads, later);
        reply_all(ready.into_values().flatten(), &Ok(()));
    }

    fn refuse_all_reads(&mut self, error: &RequestError) {
        let asking = std::mem::take(&mut self.unconfirmed_reads).into_values();
        let waiting = std::mem::take(&mut self.unapplied_reads).into_values();
        reply_all(asking.chain(waiting).flatten(), &Err(error.clone()));
    }

    fn publish_status(&mut self) {
        let status = self.member.status();
        let atomics = &self.shared.status;
        let leader = status.leader.unwrap_or(MemberId::NONE);
        atomics.term.store(status.term.0, Ordering::Release);
        atomics.committed.store(status.commit.0, Ordering::Release);
        atomics.leader.store(leader.0, Ordering::Release);
        // A lone leader's view is linearizable once it shows everything that was committed when the
        // member began to lead. After a start the log is still being applied.
        let lone = self.member.is_lone_leader();
        self.lone_leader_since = lone.then(|| self.lone_leader_since.unwrap_or(status.commit));
        let shown = self.lone_leader_since.is_some_and(|since| self.applied >= since);
        atomics.lone_leader.store(shown, Ordering::Release);
        self.shared.consensus.restrict_to_own_thread(lone || self.stopping);
    }
}

impl Work for Consensus {
    /// Executes the effects of the start. Returns the time until the next tick.
    fn start(&mut self) -> Duration {
        self.execute_effects();
        self.time_to_deadline()
    }

    /// Processes all queued commands, a due tick, and the progress of other threads.
    fn run_turn(&mut self, thread: ThreadKind) -> Flow {
        self.thread = thread;
        if self.stopping || self.process_commands() == Flow::Stop {
            self.stopping = true;
            return Flow::Stop;
        }
        self.tick_when_due();
        self.poll_progress();
        self.execute_effects();
        Flow::Continue
    }

    /// Returns the time until the next tick.
    fn time_to_deadline(&self) -> Duration {
        self.next_tick.saturating_sub(self.shared.clock.now())
    }

    /// Returns whether the log and apply queues have space, so that work on raft does not block.
    fn has_capacity(&self) -> bool {
        self.log.queued().max(self.shared.apply.queued()) < QUEUED_COMMANDS_MAX
    }

    /// Waits until the log has persisted everything sent to it, and executes the resulting effects.
    /// A final tick then makes raft persist its commit index (see `Output`), so that the next start
    /// knows it at once.
    fn drain_before_stop(&mut self) {
        self.thread = ThreadKind::Consensus;
        loop {
            self.poll_progress();
            self.execute_effects();
            if self.marks.1 >= self.marks.0 || self.shared.stop.reason().is_some() {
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

/// Returns whether an entry is an InternalRaftRequest with a put and nothing else. A put takes
/// microseconds, however large the key space is.
fn is_put(mut data: &[u8]) -> bool {
    use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
    const ID: u32 = 1;
    const PUT: u32 = RequestField::Put as u32;
    const HEADER: u32 = 100;
    let mut is_put = false;
    while !data.is_empty() {
        let Ok((field, wire)) = decode_key(&mut data) else { return false };
        match (field, wire) {
            (ID, WireType::Varint) | (HEADER, WireType::LengthDelimited) => {}
            (PUT, WireType::LengthDelimited) => is_put = true,
            _ => return false,
        }
        if skip_field(wire, field, &mut data, DecodeContext::default()).is_err() {
            return false;
        }
    }
    is_put
}
