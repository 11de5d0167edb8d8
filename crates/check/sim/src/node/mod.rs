//! Simulated node: the real driver on a simulated disk, network and clock.
//!
//! Each turn of a part of the driver is an event. Between two events any other event may happen.
//! The power may also fail within a turn, at any step of the disk.

mod abandoned;
mod boot;
mod checks;
mod clock;
mod defrag;
mod limits;
mod lists;
mod observer;
mod outdated_rows;
mod paths;
mod pauses;
mod planted;
mod requests;
mod scheduler;
mod service;
mod snapshots;
mod transport;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mainstay_env::Rng as _;
use mainstay_env_sim::SimDisk;
use mainstay_member_runtime::simulation::{PartName, SimulatedMember, SpaceStatus};
use mainstay_member_runtime::{Bootstrap, Handle, Options, StopReason, WatchStream};
use mainstay_membership::Membership;
use mainstay_raft::{Message, MessageKind, NodeStatus};
use mainstay_types::{Index, MemberId, Term};
use mainstay_watch::StreamId;

use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::net::Packet;
use crate::ops::{Reply, Request};
use crate::plan::{MS, Time};
use abandoned::WaitingProposals;
pub(crate) use clock::RATE_ERROR_MAX;
use clock::{Clocks, DriverClock};
use defrag::Defrag;
use lists::List;
use observer::Observer;
pub(crate) use observer::digest;
pub(crate) use paths::snap_dir;
use pauses::Pause;
use requests::{Task, WokenFlag};
use scheduler::Thread;
use service::Service;
use snapshots::Snapshots;

/// Event for a node.
#[derive(Debug)]
pub(crate) enum NodeEvent {
    /// Turn of the thread with this number.
    Turn(usize),
    /// Deadline of the thread with this number, by the node's clock.
    Timer(usize, Duration),
    /// For `time`, the thread of `part` gets no turn, or only slow ones.
    Stall { part: PartName, time: Time, is_slow: bool },
    /// End of the stall of the thread with this number.
    EndStall(usize),
    /// End of all stalls.
    EndStalls,
    /// Next step of a requested defragmentation.
    Defrag,
    /// Next step of a list that is read in pieces.
    List,
    /// Check whether the cluster has a version.
    SetVersion,
    /// The server of a ready member begins to accept clients.
    Listen,
    /// The deadline of a request has passed.
    Deadline,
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
    /// The disk is full, and the others have gone on.
    LeftBehind,
    /// The log lacks entries that the member has acknowledged.
    LostEntries,
    /// The leader contradicts entries that the member has committed.
    Diverged,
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
    pub(crate) options: Options,
    incarnations: u32,
    clocks: Clocks,
    /// Events that wait for the end of a pause.
    paused_events: Vec<NodeEvent>,
}

/// Running member.
pub(crate) struct RunningNode {
    id: MemberId,
    pub(crate) number: u32,
    pub(crate) member: SimulatedMember,
    threads: Vec<Thread>,
    observer: Arc<Observer>,
    disk: SimDisk,
    clock: Arc<DriverClock>,
    clocks: Clocks,
    slow_disk: u64,
    /// Copy of [`Faults::may_be_damaged`].
    may_be_damaged: bool,

    /// Members that the driver has named to the transport.
    connected: Arc<Membership>,
    /// Other members that have sent a message.
    remotes: BTreeSet<MemberId>,
    tasks: Vec<Task>,
    woken: Arc<WokenFlag>,
    streams: BTreeMap<StreamId, WatchStream>,
    defrag: Option<Defrag>,
    list: Option<List>,

    // The member's state after the last event.
    pub(crate) status: NodeStatus,
    pub(crate) applied: Index,
    pub(crate) membership: Arc<Membership>,
    space: SpaceStatus,
    /// Whether the last commit of the db was complete.
    pub(crate) last_commit_complete: bool,
    pause: Pause,
    service: Service,
    snapshots: Snapshots,
    proposals: WaitingProposals,
    /// Whether raft's configuration may have changed since the last check.
    check_conf: bool,
    /// Bytes of raft's unapplied entries, and of the log's queue, at the last check.
    unapplied_bytes: u64,
    log_bytes: u64,
    /// Bytes of the overlay after the last event, and whether the db's disk was full.
    overlay: (u64, bool),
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
            options: boot::options(&ctx.plan, id, bootstrap),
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
                packet.message.snapshot.as_ref().map(|_| (packet.message.from, packet.incarnation))
            }
            _ => None,
        };
        let mut done = running.handle_event(ctx, what);
        if done.is_ok() && self.disk.is_cut() {
            // The power failed during an operation whose error was ignored.
            done = Err(NodeEnd::Disk("the power is cut".into()));
        }
        if let Err(death) = done {
            if let Some((sender, incarnation)) = snapshot_of {
                let what = NodeEvent::SnapshotOutcome { to: self.id, ok: false };
                ctx.at_node(100 * MS, sender, incarnation, what);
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
        ctx.features.lock().remove(&self.id);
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
            ctx.at_node(100 * MS, packet.message.from, packet.incarnation, what);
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

impl Drop for RunningNode {
    fn drop(&mut self) {
        // The member and its hooks refer to each other.
        self.observer.handle.lock().take();
    }
}

impl RunningNode {
    fn handle_event(&mut self, ctx: &mut Ctx, what: NodeEvent) -> Result<(), NodeEnd> {
        self.clocks.show(ctx.now(), &self.clock, ctx.has(Bug::LeasesByTheDay));
        // Most events are ticks and heartbeats, which hand nothing over.
        let hands_over = matches!(what, NodeEvent::Turn(_) | NodeEvent::Request(_));
        let before = self.status;
        let executed = self.execute(ctx, what);
        let stop = self.member.stop_reason();
        if stop == Some(StopReason::Removed) {
            // The last messages of the removed member are still sent.
            self.member.run_on_shard();
        }
        let observed = self.handle_observations(ctx);
        self.check_raft(ctx);
        if let Some(StopReason::Failed(why)) = stop {
            if why.contains("cannot keep up") {
                self.check_exit_for_space(ctx);
                return Err(NodeEnd::LeftBehind);
            }
            return Err(NodeEnd::Disk(why));
        }
        executed.and(observed)?;
        self.check_state(ctx)?;
        if ctx.may_fork {
            self.poll_tasks(ctx)?;
            self.schedule_threads(ctx);
            return match stop {
                Some(StopReason::LostEntries { .. }) => Err(NodeEnd::LostEntries),
                Some(StopReason::Diverged { .. }) => Err(NodeEnd::Diverged),
                _ => Ok(()),
            };
        }
        self.check_pause(ctx, &before);
        self.check_service(ctx);
        self.check_limits(ctx, &before);
        self.poll_tasks(ctx)?;
        if stop.is_some() {
            ctx.stats.count("members removed");
            return Err(NodeEnd::Removed);
        }
        self.schedule_threads(ctx);
        if hands_over || (before.last, before.commit) != (self.status.last, self.status.commit) {
            self.check_hand_overs(ctx);
        }
        Ok(())
    }

    fn execute(&mut self, ctx: &mut Ctx, what: NodeEvent) -> Result<(), NodeEnd> {
        match what {
            NodeEvent::Turn(thread) => self.run_turn(ctx, thread),
            NodeEvent::Timer(thread, deadline) => self.timer_expired(ctx, thread, deadline),
            NodeEvent::Stall { part, time, is_slow } => self.stall(ctx, part, time, is_slow),
            NodeEvent::EndStall(thread) => self.end_stall(ctx, thread),
            NodeEvent::EndStalls => (0..self.threads.len()).for_each(|n| self.end_stall(ctx, n)),
            NodeEvent::Defrag => self.poll_defrag(ctx)?,
            NodeEvent::List => self.continue_list(ctx)?,
            NodeEvent::SetVersion => self.set_version(ctx),
            NodeEvent::Listen => self.listen(),
            NodeEvent::Deadline => self.drop_expired_tasks(ctx),
            NodeEvent::Packet(packet) => self.receive(ctx, *packet)?,
            NodeEvent::SnapshotOutcome { to, ok } => {
                ctx.log(|| format!("{} has sent a snapshot to {to} (ok: {ok})", self.id));
                self.handle().snapshot_sent(to, ok);
            }
            NodeEvent::ReturnUnsent(message) => self.handle().return_unsent(*message),
            NodeEvent::Unreachable(peer) => self.handle().unreachable(peer),
            NodeEvent::PeerExited(peer) => self.handle().peer_exited(peer),
            NodeEvent::Request(request) => self.request(ctx, *request)?,
            NodeEvent::Transfer(to) => self.transfer(ctx, to),
        }
        Ok(())
    }

    fn handle(&self) -> &Handle {
        &self.member.handle
    }

    fn is_installing(&self) -> bool {
        !self.snapshots.received.is_empty()
    }

    /// Schedules an event for this process.
    fn after(&self, ctx: &mut Ctx, delay: Time, what: NodeEvent) {
        ctx.at_node(delay, self.id, self.number, what);
    }

    /// Cuts the power within the next `steps` disk operations, with a probability of one in
    /// `one_in`.
    fn maybe_cut_power(&self, ctx: &mut Ctx, one_in: u64, steps: u64) {
        if ctx.faults && ctx.rng.one_in(one_in) {
            ctx.stats.count("fault: power cut at a chosen step");
            self.disk.cut_at(self.disk.steps() + 1 + ctx.rng.below(steps));
        }
    }
}
