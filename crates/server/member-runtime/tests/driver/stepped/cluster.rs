//! Runs the parts of all members in turns, and carries their messages.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mainstay_apply::Reply;
use mainstay_env::Disk;
use mainstay_env_sim::{SimClock, SimDisk};
use mainstay_member_runtime::simulation::{
    Environment, NextTurn, Part, PartName, Parts, SimulatedMember,
};
use mainstay_member_runtime::{
    BootHooks, Bootstrap, CallError, DbCopy, Handle, Options, PeerAnswer, PeerCall, PendingAnswer,
    RequestError, RequestField, StopReason, Transport, boot,
};
use mainstay_membership::{Member, Membership};
use mainstay_proto::etcdserverpb as pb;
use mainstay_raft::Message;
use mainstay_types::MemberId;
use mainstay_wal::WalOptions;

use crate::cluster::harness::member;

/// Time that passes in one round of turns.
const ROUND: Duration = Duration::from_millis(10);
/// Longest wait, in the time of the members.
const PATIENCE: Duration = Duration::from_secs(120);

/// The running members, and the messages on their way.
#[derive(Default)]
struct Network {
    handles: BTreeMap<MemberId, Handle>,
    messages: Vec<(Message, Option<Arc<dyn DbCopy>>)>,
    /// Whether queries get no response.
    drops_queries: bool,
}

#[derive(Default)]
struct Wires(Mutex<Network>);

impl Wires {
    fn lock(&self) -> MutexGuard<'_, Network> {
        self.0.lock().expect("no panic holds it")
    }
}

impl Transport for Wires {
    fn send(&self, messages: Vec<Message>) {
        self.lock().messages.extend(messages.into_iter().map(|message| (message, None)));
    }

    fn send_snapshot(&self, message: Message, db: Arc<dyn DbCopy>) {
        self.lock().messages.push((message, Some(db)));
    }

    fn update_members(&self, _: &Arc<Membership>) {}

    fn connected_for(&self, member: MemberId) -> Option<Duration> {
        self.lock().handles.contains_key(&member).then_some(Duration::MAX)
    }

    fn call(&self, to: MemberId, call: PeerCall) -> PendingAnswer {
        assert_eq!(call, PeerCall::Features, "members without threads ask nothing else");
        let network = self.lock();
        let features =
            network.handles.get(&to).filter(|_| !network.drops_queries).map(Handle::features);
        let (slot, answer) = tokio::sync::oneshot::channel();
        let _ = slot.send(features.map(PeerAnswer::Features).ok_or(CallError::Unknown(to)));
        answer
    }
}

/// Makes the segments of the log small, because a simulated disk lies in memory.
struct SmallSegments;

impl BootHooks for SmallSegments {
    fn wal_options(&mut self, options: &mut WalOptions) {
        options.segment_bytes = 64 << 10;
    }
}

/// One member, with its machine.
pub(super) struct Node {
    pub(super) id: MemberId,
    pub(super) disk: SimDisk,
    /// Parts that get no turn.
    pub(super) stalled: Vec<PartName>,
    /// Number of snapshots that were sent to this member.
    pub(super) snapshots: usize,
    /// Options of the next start.
    pub(super) options: Options,
    running: Option<(SimulatedMember, Parts)>,
}

/// A cluster whose members are named by their position.
pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    wires: Arc<Wires>,
    clock: Arc<SimClock>,
    /// Requests need a runtime for their timeouts. This one never runs, so no timeout ends.
    runtime: tokio::runtime::Runtime,
}

impl Cluster {
    /// Starts a new cluster. No part has had a turn yet.
    pub(super) fn new(size: usize, options: &Options) -> Cluster {
        let members: Vec<Member> = (0..size).map(member).collect();
        let node = |me: &Member| Node {
            id: me.id,
            disk: SimDisk::new(1),
            stalled: Vec::new(),
            snapshots: 0,
            options: Options {
                name: me.name.clone(),
                data_dir: "/m".into(),
                bootstrap: Bootstrap::New { me: me.id, members: members.clone() },
                disk_reserve_mib: options.disk_reserve_mib.min(1),
                ..options.clone()
            },
            running: None,
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let mut cluster = Cluster {
            nodes: members.iter().map(node).collect(),
            wires: Arc::default(),
            clock: Arc::new(SimClock::new(Duration::ZERO)),
            runtime: runtime.expect("a runtime"),
        };
        (0..size).for_each(|n| cluster.start(n));
        cluster
    }

    /// Starts a new cluster, and runs it until all members serve. Returns the leader as well.
    pub(super) fn serving(size: usize, options: &Options) -> (Cluster, usize) {
        let mut cluster = Cluster::new(size, options);
        let leader = cluster.leader();
        let cluster_version = "3.7.0".to_owned();
        let handle = cluster.handle(leader);
        let version =
            mainstay_proto::membershippb::ClusterVersionSetRequest { ver: cluster_version };
        let set = handle.propose(RequestField::ClusterVersionSet, &version);
        cluster.block_on(set).expect("the version is set");
        cluster.run_for(Duration::from_secs(3));
        (cluster, leader)
    }

    pub(super) fn start(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let disk: Arc<dyn Disk> = Arc::new(node.disk.clone());
        let booted = boot(&disk, &node.options, 1, &mut SmallSegments).expect("starts");
        let clock = self.clock.clone();
        let transport = self.wires.clone();
        let env = Environment { disk, clock, transport, hooks: Arc::new(()), seed: 1 };
        let (member, parts) = SimulatedMember::new(node.options.clone(), env, booted);
        self.wires.lock().handles.insert(node.id, member.handle.clone());
        node.running = Some((member, parts));
    }

    /// Cuts the power of a member's machine.
    pub(super) fn crash(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        self.wires.lock().handles.remove(&node.id);
        node.disk = node.disk.crash();
        node.running = None;
    }

    /// Leaves all queries between members unanswered from now on.
    pub(super) fn drop_queries(&self) {
        self.wires.lock().drops_queries = true;
    }

    /// Returns false after a crash, or after the member has exited because its disk is full.
    pub(super) fn is_running(&self, n: usize) -> bool {
        self.nodes[n].running.is_some()
    }

    pub(super) fn member(&self, n: usize) -> &SimulatedMember {
        &self.nodes[n].running.as_ref().expect("the member runs").0
    }

    pub(super) fn handle(&self, n: usize) -> Handle {
        self.member(n).handle.clone()
    }

    pub(super) fn part(&mut self, n: usize, name: PartName) -> &mut dyn Part {
        let (_, parts) = self.nodes[n].running.as_mut().expect("the member runs");
        &mut *parts.iter_mut().find(|(found, _)| *found == name).expect("the part has not ended").1
    }

    /// Runs the cluster until a member leads, and returns that member.
    pub(super) fn leader(&mut self) -> usize {
        let leads = |node: &Node| node.running.as_ref().is_some_and(|(m, _)| m.handle.leads());
        self.run_until("a member leads", |cluster| cluster.nodes.iter().any(leads));
        self.nodes.iter().position(leads).expect("the wait has ended")
    }

    /// Proposes a put of `bytes` through a member, and does not wait.
    pub(super) fn send_put(&self, n: usize, bytes: usize) -> impl Request + use<> {
        let value = vec![b'v'; bytes].into();
        let put = pb::PutRequest { key: "key".into(), value, ..Default::default() };
        self.handle(n).propose(RequestField::Put, &put)
    }

    /// Puts `bytes` through a member.
    pub(super) fn put(&mut self, n: usize, bytes: usize) -> Result<Reply, RequestError> {
        self.block_on(self.send_put(n, bytes))
    }

    /// Runs the cluster until `request` is answered.
    pub(super) fn block_on<T>(&mut self, request: impl Future<Output = T>) -> T {
        let mut request = pin!(request);
        let mut answer = None;
        self.run_until("the request is answered", |cluster| {
            answer = cluster.poll(request.as_mut());
            answer.is_some()
        });
        answer.expect("the wait has ended")
    }

    /// Returns the response to `request`, if it has come.
    pub(super) fn poll<F: Future>(&self, request: std::pin::Pin<&mut F>) -> Option<F::Output> {
        let _entered = self.runtime.enter();
        match request.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(answer) => Some(answer),
            Poll::Pending => None,
        }
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        (0..time.div_duration_f64(ROUND) as u64).for_each(|_| self.round());
    }

    #[track_caller]
    pub(super) fn run_until(&mut self, what: &str, mut is_done: impl FnMut(&mut Cluster) -> bool) {
        for _ in 0..PATIENCE.div_duration_f64(ROUND) as u64 {
            if is_done(self) {
                return;
            }
            self.round();
        }
        panic!("this never happens: {what}");
    }

    /// Delivers all messages, and gives each part its turns until the part waits.
    fn round(&mut self) {
        self.clock.advance(ROUND);
        let messages = std::mem::take(&mut self.wires.lock().messages);
        messages.into_iter().for_each(|(message, db)| self.deliver(message, db));
        for Node { id, running, stalled, .. } in &mut self.nodes {
            let Some((member, parts)) = running else { continue };
            parts.retain_mut(|(name, part)| stalled.contains(name) || run_part(&mut **part));
            match member.stop_reason() {
                Some(StopReason::Failed(why)) if why.contains("cannot keep up") => {
                    self.wires.lock().handles.remove(id);
                    *running = None;
                }
                reason => assert!(matches!(reason, None | Some(StopReason::Removed)), "{reason:?}"),
            }
        }
    }

    fn deliver(&mut self, message: Message, db: Option<Arc<dyn DbCopy>>) {
        let receiver = self.nodes.iter_mut().find(|node| node.id == message.to);
        receiver.expect("a member").snapshots += usize::from(db.is_some());
        let handle = |id| self.wires.lock().handles.get(&id).cloned();
        let from = message.from;
        let to = message.to;
        let arrives = handle(to).is_some_and(|receiver| {
            let has_db = db.as_ref().is_none_or(|db| copy_db(&receiver, &message, &**db).is_ok());
            has_db && receiver.receive(message).is_ok()
        });
        if let Some(sender) = db.and(handle(from)) {
            sender.snapshot_sent(to, arrives);
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The members and their transport refer to each other.
        self.wires.lock().handles.clear();
    }
}

/// A proposal without its response.
pub(super) trait Request: Future<Output = Result<Reply, RequestError>> {}

impl<F: Future<Output = Result<Reply, RequestError>>> Request for F {}

fn copy_db(receiver: &Handle, message: &Message, db: &dyn DbCopy) -> std::io::Result<()> {
    let mut bytes = vec![0; db.len() as usize];
    db.read_at(0, &mut bytes)?;
    let mut file = receiver.snapshot_receiver(message)?;
    file.write(&bytes)?;
    file.finish()
}

/// Runs a part until it waits. Returns `false` if the part has ended.
fn run_part(part: &mut dyn Part) -> bool {
    loop {
        match part.turn() {
            NextTurn::Now => {}
            NextTurn::OnInput(_) if !part.inbox().is_empty() => {}
            next => return next != NextTurn::Never,
        }
    }
}
