//! Simulated node: the real `member`, log and state machine on a simulated disk.
//!
//! Each thread of the driver is a queue here, with an event that handles it. Between two events any
//! other event may happen, even a power failure. Within an event, the order of actions is the
//! driver's.

mod apply;
mod background;
mod boot;
mod clock;
mod consensus;
mod install;
mod log;
mod planted;
mod reads;
mod shrink;
mod watch;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mainstay_apply::Machine;
use mainstay_driver::reserve::Reserve;
use mainstay_driver::{Bootstrap, Options};
use mainstay_env::{Disk, Rng as _};
use mainstay_env_sim::SimDisk;
use mainstay_lease::Timer;
use mainstay_member::{Effect, MemberCore};
use mainstay_mvcc::View;
use mainstay_raft::{Message, MessageKind};
use mainstay_types::{Index, MemberId, Term};
use mainstay_wal::Wal;
use mainstay_watch::HistoryRead;

use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::net::Packet;
use crate::ops::{OpId, Reply, Request};
use crate::plan::{MS, Time};
use apply::ApplyCommand;
pub(crate) use apply::digest;
pub(crate) use boot::snap_dir;
use clock::Clocks;
pub(crate) use clock::RATE_ERROR_MAX;
use install::SnapshotRequest;
use log::LogCommand;
use reads::Reader;
use shrink::Pass;
pub(crate) use watch::WatchState;

/// Event for a node.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    /// A heartbeat interval has passed.
    Tick,
    /// Delayed processing of the consensus input.
    Turn,
    /// Turn of the log thread.
    Log,
    /// Turn of the apply thread.
    Apply,
    /// Turn of the committer.
    Commit,
    /// The committer takes a requested snapshot.
    Snapshot,
    /// Snapshot for another member.
    MakeSnapshot(MemberId),
    /// Next step of a compaction.
    Slice,
    /// Next step of shrinking the db file.
    Space,
    /// Background tasks of a member.
    BackgroundTasks,
    /// A deposed leader revokes a lease (for a reintroduced bug).
    Revoke(i64),
    /// A proposal is repeated (for a reintroduced bug).
    Repeat(Box<Request>),
    /// Result of reading old revisions for watchers.
    History(Box<HistoryRead>),
    /// A message from another member.
    Packet(Box<Packet>),
    /// Result of sending a snapshot.
    SnapshotOutcome { to: MemberId, ok: bool },
    /// Messages to this member were lost.
    Unreachable(MemberId),
    /// The host of this member reports that its process has ended.
    PeerExited(MemberId),
    /// The receiver's host has refused the connection for these proposals.
    ReturnUnsent(Box<Message>),
    /// A client's request.
    Request(Box<Request>),
    /// Request of the operator for another leader.
    Transfer(MemberId),
}

/// Reason for the end of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeEnd {
    /// The disk failed, or its files are invalid.
    Disk(String),
    /// The member was removed from the cluster.
    Removed,
}

impl NodeEnd {
    pub(crate) fn disk(error: impl std::fmt::Display) -> NodeEnd {
        NodeEnd::Disk(error.to_string())
    }
}

/// Active faults of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Faults {
    /// The process is paused, and its events wait.
    pub(crate) paused: bool,
    /// Factor by which syncs are slower.
    pub(crate) slow_disk: u64,
    /// A sync has failed, so the disk's cache may have lost writes.
    pub(crate) sync_fails: bool,
    /// The disk is full.
    pub(crate) full: bool,
    /// Flipped bit: file, offset and bit.
    pub(crate) flipped: Option<(String, u64, u8)>,
    /// The end of the log was overwritten, and the member has not caught up since.
    pub(crate) lost_log_end: bool,
    /// Start of the machine's suspension during a pause.
    pub(crate) asleep_since: Option<Time>,
    /// The db may be damaged, so the checkers ignore this member.
    pub(crate) may_be_damaged: bool,
    /// The damage of the db was found.
    pub(crate) damage_found: bool,
}

/// Machine with a disk, on which a member may run.
pub(crate) struct Node {
    pub(crate) id: MemberId,
    pub(crate) disk: SimDisk,
    pub(crate) running: Option<RunningNode>,
    pub(crate) faults: Faults,
    options: Options,
    incarnations: u32,
    clocks: Clocks,
    /// Events that wait for the end of a pause.
    paused_events: Vec<NodeEvent>,
}

/// Running member.
pub(crate) struct RunningNode {
    id: MemberId,
    pub(crate) number: u32,
    clocks: Clocks,
    slow_disk: u64,
    /// Copy of [`Faults::may_be_damaged`].
    may_be_damaged: bool,
    /// Whether the last commit of the db was complete.
    pub(crate) last_commit_complete: bool,
    disk: Arc<dyn Disk>,
    sim: SimDisk,
    pub(crate) member: MemberCore,
    wal: Wal,
    /// Reserved disk space, which is released when the disk is full.
    reserve: Reserve,
    /// Whether the last write of the log found no space.
    log_is_full: bool,
    pub(crate) machine: Machine,
    pub(crate) view: Arc<View>,
    options: Options,
    /// Members that have sent a message but are not in the applied membership.
    remotes: BTreeSet<MemberId>,
    effects: Vec<Effect>,
    turn_due: bool,
    ticks: u64,
    log: VecDeque<LogCommand>,
    log_due: bool,
    apply: VecDeque<ApplyCommand>,
    apply_due: bool,
    waiters: BTreeSet<OpId>,
    read_ctx: u64,
    unconfirmed_reads: BTreeMap<u64, Vec<Reader>>,
    unapplied_reads: BTreeMap<Index, Vec<Reader>>,
    /// Tick of the last confirmed read round (for a reintroduced bug).
    confirmed: Option<u64>,
    pub(crate) watch: WatchState,
    timer: Option<Timer>,
    requested_snapshot: Option<SnapshotRequest>,
    outgoing_dbs: BTreeMap<MemberId, Arc<[u8]>>,
    slice_due: bool,
    /// Running attempt to shrink the db file.
    pass: Option<Pass>,
    /// Whether the configuration may have changed since the last check.
    check_conf: bool,
    /// Commit index and leader's term at the last check.
    seen_commit: Index,
    seen_lead: Term,
}

impl Node {
    pub(crate) fn new(id: MemberId, bootstrap: Bootstrap, ctx: &mut Ctx) -> Node {
        Node {
            id,
            disk: SimDisk::new(ctx.rng.below(u64::MAX)),
            running: None,
            faults: Faults::default(),
            options: boot::options(&ctx.plan, bootstrap),
            incarnations: 0,
            clocks: Clocks::new(ctx.now(), ctx.rng.below(2 * RATE_ERROR_MAX + 1)),
            paused_events: Vec::new(),
        }
    }

    /// Handles an event.
    pub(crate) fn handle_event(&mut self, ctx: &mut Ctx, incarnation: u32, what: NodeEvent) {
        let Some(running) = &mut self.running else {
            return handle_while_down(ctx, self.id, what);
        };
        if incarnation != 0 && incarnation != running.number {
            return;
        }
        if self.faults.paused {
            return self.paused_events.push(what);
        }
        running.slow_disk = self.faults.slow_disk;
        let snapshot_of = match &what {
            NodeEvent::Packet(packet) => {
                packet.message.snapshot.as_ref().map(|_| packet.message.from)
            }
            _ => None,
        };
        let mut done = running.handle_event(ctx, what);
        if done.is_ok() && self.disk.is_cut() {
            // The power failed during an operation whose error was ignored.
            done = Err(NodeEnd::Disk("the power is cut".into()));
        }
        if let Err(death) = done {
            if let Some(sender) = snapshot_of {
                let what = NodeEvent::SnapshotOutcome { to: self.id, ok: false };
                ctx.at_node(100 * MS, sender, 0, what);
            }
            self.end_with(ctx, death);
        }
    }

    /// Ends the member, which loses its memory.
    pub(crate) fn end_with(&mut self, ctx: &mut Ctx, death: NodeEnd) {
        ctx.log(|| format!("{} ends: {death:?}", self.id));
        if let NodeEnd::Disk(why) = &death {
            let troubles = &self.faults;
            let expected = self.disk.is_cut() || troubles.sync_fails;
            assert!(
                expected || troubles.may_be_damaged,
                "member {} stops without a fault of its disk: {why}",
                self.id
            );
        }
        self.stop(ctx);
        ctx.ended.push((self.id, death));
    }

    /// Ends the process.
    pub(crate) fn stop(&mut self, ctx: &mut Ctx) {
        self.running = None;
        self.faults.paused = false;
        self.faults.asleep_since = None;
        for what in std::mem::take(&mut self.paused_events) {
            handle_while_down(ctx, self.id, what);
        }
    }

    /// Cuts the power.
    pub(crate) fn power_off(&mut self, ctx: &mut Ctx) {
        self.stop(ctx);
        self.disk = self.disk.crash();
    }

    /// Resumes a paused node. The waiting events are handled now, in nearly the original order.
    pub(crate) fn resume(&mut self, ctx: &mut Ctx) {
        if !std::mem::take(&mut self.faults.paused) {
            return;
        }
        if let Some(since) = self.faults.asleep_since.take() {
            let now = ctx.now();
            self.set_clocks(self.clocks.resumed(now, now - since));
        }
        let Some(incarnation) = &self.running else { return };
        // After a pause, the node may handle its own events and its clients' requests before
        // messages from peers.
        let deaf = if ctx.rng.one_in(2) { 2 * MS } else { 0 };
        for what in std::mem::take(&mut self.paused_events) {
            let hears = matches!(what, NodeEvent::Packet(_));
            let delay = ctx.rng.below(2 * MS) + if hears { deaf } else { 0 };
            ctx.at_node(delay, self.id, incarnation.number, what);
        }
    }

    pub(crate) fn clocks(&self) -> Clocks {
        self.clocks
    }

    pub(crate) fn set_clocks(&mut self, clocks: Clocks) {
        self.clocks = clocks;
        if let Some(incarnation) = &mut self.running {
            incarnation.clocks = clocks;
        }
    }

    /// Marks the db as undamaged.
    pub(crate) fn clear_damage(&mut self) {
        self.faults.may_be_damaged = false;
        if let Some(incarnation) = &mut self.running {
            incarnation.may_be_damaged = false;
        }
    }

    pub(crate) fn is_up(&self) -> bool {
        self.running.is_some() && !self.faults.paused
    }
}

/// Handles an event for a node without a running member.
fn handle_while_down(ctx: &mut Ctx, id: MemberId, what: NodeEvent) {
    match what {
        NodeEvent::Request(request) => ctx.reply(request.op, id, Reply::Refused),
        NodeEvent::Packet(packet) if packet.message.snapshot.is_some() => {
            let what = NodeEvent::SnapshotOutcome { to: id, ok: false };
            ctx.at_node(100 * MS, packet.message.from, 0, what);
        }
        NodeEvent::Packet(packet)
            if packet.message.kind == MessageKind::Prop && ctx.rng.one_in(2) =>
        {
            ctx.stats.count("proposals given back unsent");
            let message = packet.message;
            ctx.at_node(10 * MS, message.from, 0, NodeEvent::ReturnUnsent(Box::new(message)));
        }
        NodeEvent::Packet(packet) if ctx.rng.one_in(8) => {
            ctx.at_node(10 * MS, packet.message.from, 0, NodeEvent::Unreachable(id));
            // The host refuses the connection. By the time the sender learns this, the member may
            // run again.
            ctx.at_node(20 * MS, packet.message.from, 0, NodeEvent::PeerExited(id));
        }
        _ => {}
    }
}

impl RunningNode {
    fn handle_event(&mut self, ctx: &mut Ctx, what: NodeEvent) -> Result<(), NodeEnd> {
        match what {
            NodeEvent::Tick => self.tick(ctx),
            NodeEvent::Turn => self.turn(ctx),
            NodeEvent::Log => self.log_turn(ctx),
            NodeEvent::Apply => self.apply_turn(ctx),
            NodeEvent::Commit => self.commit_turn(ctx),
            NodeEvent::Snapshot => self.snapshot_turn(ctx),
            NodeEvent::MakeSnapshot(to) => self.make_snapshot(ctx, to),
            NodeEvent::Slice => self.slice_turn(ctx),
            NodeEvent::Space => self.shrink_step(ctx),
            NodeEvent::BackgroundTasks => self.run_background_tasks(ctx),
            NodeEvent::Revoke(lease) => self.propose_revoke(ctx, lease),
            NodeEvent::Repeat(request) => self.propose_again(ctx, *request),
            NodeEvent::History(read) => {
                self.history_turn(ctx, &read);
                Ok(())
            }
            NodeEvent::Packet(packet) => self.receive(ctx, *packet),
            NodeEvent::SnapshotOutcome { to, ok } => self.snapshot_outcome(ctx, to, ok),
            NodeEvent::ReturnUnsent(message) => self.return_unsent(ctx, *message),
            NodeEvent::Unreachable(peer) => self.unreachable(ctx, peer),
            NodeEvent::PeerExited(peer) => self.peer_exited(ctx, peer),
            NodeEvent::Request(request) => self.request(ctx, *request),
            NodeEvent::Transfer(to) => self.transfer(ctx, to),
        }
    }

    /// Schedules an event for this process.
    fn after(&self, ctx: &mut Ctx, delay: Time, what: NodeEvent) {
        ctx.at_node(delay, self.id, self.number, what);
    }

    /// Returns the node's monotonic time.
    fn clock(&self, ctx: &Ctx) -> Duration {
        self.clocks.monotonic(ctx.now())
    }

    /// Returns the time by which leases are counted.
    fn lease_clock(&self, ctx: &Ctx) -> Duration {
        if ctx.has(Bug::LeasesByTheDay) { self.clocks.day(ctx.now()) } else { self.clock(ctx) }
    }

    /// Returns the duration of a disk operation.
    fn sync_time(&self, ctx: &mut Ctx) -> Time {
        let usual = MS / 5 + ctx.rng.below(ctx.plan.sync);
        usual * self.slow_disk.max(1)
    }

    /// Cuts the power within the next `steps` disk operations, with a probability of one in
    /// `one_in`.
    fn maybe_cut_power(&self, ctx: &mut Ctx, one_in: u64, steps: u64) {
        if ctx.faults && ctx.rng.one_in(one_in) {
            ctx.stats.count("fault: power cut at a chosen step");
            self.sim.cut_at(self.sim.steps() + 1 + ctx.rng.below(steps));
        }
    }
}
