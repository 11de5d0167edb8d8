//! A cluster in one process, whose members are connected by function calls instead of sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mainstay_env_os::{OsDisk, OsRng};
use mainstay_member_runtime::{
    Bootstrap, CallError, DbCopy, Driver, Handle, Options, PeerAnswer, PeerCall, PeerHash,
    PendingAnswer, RequestError, RequestField, Transport,
};
use mainstay_membership::{self as membership, Member, Membership};
use mainstay_proto::etcdserverpb as pb;
use mainstay_raft::{Message, MessageKind};
use mainstay_testing::{TIMEOUT, until};
use mainstay_types::{ClusterId, ETCD_VERSION, MemberId, Term};

use crate::clock::SkippingClock;
use crate::support::{block_on, wait_for_locks};

/// The running members, and the ones that are cut off.
#[derive(Default)]
pub(crate) struct Network {
    handles: Mutex<BTreeMap<MemberId, Handle>>,
    /// Since when a member runs and is connected.
    connected_since: Mutex<BTreeMap<MemberId, Instant>>,
    /// Members that answer as an upstream member does.
    pub(crate) go_members: Mutex<BTreeSet<MemberId>>,
    disconnected: Mutex<BTreeSet<MemberId>>,
    /// The members that refused their vote, by term.
    refusals: Mutex<BTreeMap<Term, BTreeSet<MemberId>>>,
}

impl Network {
    fn reach(&self, from: MemberId, to: MemberId) -> Option<Handle> {
        let cut = self.disconnected.lock().expect("no panic holds it");
        if cut.contains(&from) || cut.contains(&to) {
            return None;
        }
        self.handles.lock().expect("no panic holds it").get(&to).cloned()
    }
}

/// Transport of one member.
struct TestTransport {
    me: MemberId,
    network: Arc<Network>,
}

impl Transport for TestTransport {
    fn send(&self, messages: Vec<Message>) {
        for message in messages {
            let Some(handle) = self.network.reach(self.me, message.to) else { continue };
            if message.kind == MessageKind::VoteResp && message.reject {
                let mut refusals = self.network.refusals.lock().expect("no panic holds it");
                refusals.entry(message.term).or_default().insert(self.me);
            }
            // Both ways to deliver a message are used, the second on the sender's thread. Raft
            // sends a lost message again.
            if matches!(message.kind, MessageKind::Heartbeat | MessageKind::HeartbeatResp) {
                let _ = handle.receive(message);
            } else {
                let _ = handle.enqueue_message(message);
                handle.process_enqueued();
            }
        }
    }

    fn send_snapshot(&self, message: Message, db: Arc<dyn DbCopy>) {
        let wires = Arc::clone(&self.network);
        let me = self.me;
        std::thread::spawn(move || {
            let to = message.to;
            let sent = wires.reach(me, to).is_some_and(|handle| {
                let mut file = handle.snapshot_receiver(&message).expect("a file");
                let mut bytes = vec![0; usize::try_from(db.len()).expect("small")];
                db.read_at(0, &mut bytes).expect("reads");
                file.write(&bytes).expect("writes");
                file.finish().expect("syncs");
                handle.receive(message).is_ok()
            });
            if let Some(handle) = wires.reach(me, me) {
                handle.snapshot_sent(to, sent);
            }
        });
    }

    fn update_members(&self, _membership: &Arc<Membership>) {}

    fn connected_for(&self, member: MemberId) -> Option<Duration> {
        self.network.reach(self.me, member)?;
        let since = self.network.connected_since.lock().expect("no panic holds it");
        let ends = [self.me, member].map(|id| since.get(&id).map(Instant::elapsed));
        ends.into_iter().flatten().min()
    }

    fn call(&self, to: MemberId, call: PeerCall) -> PendingAnswer {
        let (slot, answer) = tokio::sync::oneshot::channel();
        let reached = self.network.reach(self.me, to).ok_or(CallError::Unknown(to));
        let said = reached.and_then(|handle| match call {
            PeerCall::Version => Ok(PeerAnswer::Version { server: ETCD_VERSION, cluster: None }),
            PeerCall::HashKv { revision } => hash_of(&handle, revision),
            PeerCall::Features
                if self.network.go_members.lock().expect("no panic holds it").contains(&to) =>
            {
                Err(CallError::Refused { status: 404, body: "404 page not found".to_owned() })
            }
            PeerCall::Features => Ok(PeerAnswer::Features(handle.features())),
            other => Err(CallError::Malformed(format!("{other:?} is not played here"))),
        });
        let _ = slot.send(said);
        answer
    }
}

fn hash_of(handle: &Handle, revision: i64) -> Result<PeerAnswer, CallError> {
    let refused = |error: String| CallError::Refused { status: 400, body: error };
    let hash = handle.hash_kv(revision).map_err(|error| refused(error.to_string()))?;
    Ok(PeerAnswer::HashKv(PeerHash {
        hash: hash.hash,
        compact_revision: hash.compact_revision,
        hash_revision: hash.revision,
        revision: handle.view().revision(),
    }))
}

/// A cluster whose data lies in a temporary directory.
pub(crate) struct Cluster {
    pub(crate) network: Arc<Network>,
    root: PathBuf,
    pub(crate) members: Vec<Member>,
    pub(crate) drivers: BTreeMap<MemberId, Driver>,
    /// How often leaders compare the hashes of the members, and of compactions.
    pub(crate) compare: (Option<Duration>, Option<Duration>),
    /// Gate `LeaseCheckpoint` of members that start from now on.
    pub(crate) checkpoints: Option<Duration>,
    /// Whether a start compares its hash with those of the others.
    pub(crate) initial_check: bool,
    /// How often leaders check whether a downgrade is complete.
    pub(crate) downgrade_check: Option<Duration>,
    /// The election timeout of members that start from now on. Without one, only
    /// [`Cluster::elect`] starts an election, so a stalled thread changes no leader.
    pub(crate) election: Option<Duration>,
    /// The term of the last request to campaign.
    term: Term,
    /// The clock of all members.
    pub(crate) clock: Arc<SkippingClock>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (_, driver) in std::mem::take(&mut self.drivers) {
            driver.stop();
        }
        let _ = std::fs::remove_dir_all(&self.root);
    }
}

pub(crate) fn member(n: usize) -> Member {
    let peer_urls = vec![format!("http://127.0.0.1:{}", 20_000 + n)];
    let id = membership::member_id(&peer_urls, "test", None);
    Member { id, name: format!("m{n}"), peer_urls, ..Member::default() }
}

impl Cluster {
    /// Starts a new cluster of `size` members, and waits until all are ready.
    pub(crate) fn start_new(name: &str, size: usize) -> Cluster {
        Cluster::start_new_with(name, size, |_| {})
    }

    /// Starts a new cluster with settings that `change` makes.
    pub(crate) fn start_new_with(
        name: &str,
        size: usize,
        change: impl FnOnce(&mut Cluster),
    ) -> Cluster {
        let root = mainstay_testing::temp_path(name);
        let members: Vec<Member> = (0..size).map(member).collect();
        let wires = Arc::new(Network::default());
        let mut cluster = Cluster {
            network: wires,
            root,
            members,
            drivers: BTreeMap::new(),
            compare: (None, None),
            checkpoints: None,
            initial_check: false,
            downgrade_check: None,
            election: None,
            term: Term(0),
            clock: Arc::default(),
        };
        change(&mut cluster);
        for n in 0..size {
            cluster.start(n);
        }
        cluster.elect();
        cluster.wait_ready();
        cluster
    }

    /// Returns the data directory of a member.
    pub(crate) fn dir_of(&self, n: usize) -> PathBuf {
        self.root.join(&self.members[n].name)
    }

    /// Returns the path of a member's db.
    pub(crate) fn db_of(&self, n: usize) -> PathBuf {
        self.dir_of(n).join("member/snap/db")
    }

    /// Starts all members again, which must be stopped, with other settings.
    pub(crate) fn restart_all(&mut self, compare: (Option<Duration>, Option<Duration>)) {
        self.compare = compare;
        for n in 0..self.members.len() {
            self.start(n);
        }
        self.elect();
        self.wait_ready();
    }

    /// Lets the connected members campaign one after the other, until one of them leads.
    pub(crate) fn elect(&mut self) {
        if self.election.is_some() || self.members.len() == 1 {
            return;
        }
        let connected = |id: &MemberId| self.network.reach(*id, *id).is_some();
        let ids: Vec<MemberId> = self.drivers.keys().copied().filter(connected).collect();
        for (n, &to) in ids.iter().enumerate() {
            // The step leaves room for the terms of leadership transfers.
            self.term = Term(self.term.0 + 10);
            let kind = MessageKind::TimeoutNow;
            let from = ids[(n + 1) % ids.len()];
            let request = Message { kind, from, to, term: self.term, ..Message::default() };
            let handle = self.drivers[&to].handle();
            let term = Term(self.term.0 + 1);
            until("the election is decided", || {
                // A member ignores the request until it has applied its membership.
                if handle.raft_status().term < term {
                    let _ = handle.receive(request.clone());
                }
                let refusals = self.network.refusals.lock().expect("no panic holds it");
                handle.leads() || refusals.get(&term).is_some_and(|by| by.len() + 1 == ids.len())
            });
            if handle.leads() {
                return;
            }
        }
        panic!("the member with the longest log was not elected");
    }

    pub(crate) fn id(&self) -> ClusterId {
        membership::cluster_id(self.members.iter().map(|member| member.id))
    }

    fn options(&self, member: &Member, founding: Bootstrap) -> Options {
        Options {
            name: member.name.clone(),
            data_dir: self.root.join(&member.name),
            bootstrap: founding,
            client_urls: vec!["http://127.0.0.1:1".to_owned()],
            tick: Duration::from_millis(20),
            election_timeout: self.election.unwrap_or(TIMEOUT),
            initial_election_tick_advance: self.election.is_some(),
            corrupt_check_every: self.compare.0,
            compact_hash_check_every: self.compare.1,
            initial_corrupt_check: self.initial_check,
            downgrade_check_every: self.downgrade_check,
            lease_checkpoint_every: self.checkpoints,
            persist_lease_checkpoints: self.checkpoints.is_some(),
            snapshot_count: 50,
            snapshot_catchup_entries: 20,
            ..Options::default()
        }
    }

    /// Starts one of the initial members, for the first time or again.
    pub(crate) fn start(&mut self, n: usize) {
        let me = self.members[n].clone();
        let founding = Bootstrap::New { me: me.id, members: self.members.clone() };
        self.start_as(&me, founding, false);
    }

    pub(crate) fn start_as(&mut self, me: &Member, founding: Bootstrap, force_new_cluster: bool) {
        let options = Options { force_new_cluster, ..self.options(me, founding) };
        wait_for_locks(&options.data_dir);
        let wire = TestTransport { me: me.id, network: Arc::clone(&self.network) };
        let clock = Arc::clone(&self.clock);
        let mut rng = OsRng::new();
        let driver = Driver::start(options, Arc::new(OsDisk), clock, &mut rng, Arc::new(wire))
            .expect("starts");
        self.network
            .connected_since
            .lock()
            .expect("no panic holds it")
            .insert(me.id, Instant::now());
        self.network.handles.lock().expect("no panic holds it").insert(me.id, driver.handle());
        self.drivers.insert(me.id, driver);
    }

    pub(crate) fn stop(&mut self, id: MemberId) {
        self.network.handles.lock().expect("no panic holds it").remove(&id);
        self.drivers.remove(&id).expect("it runs").stop();
    }

    pub(crate) fn disconnect(&self, id: MemberId) {
        self.network.disconnected.lock().expect("no panic holds it").insert(id);
    }

    pub(crate) fn reconnect(&self, id: MemberId) {
        self.network.connected_since.lock().expect("no panic holds it").insert(id, Instant::now());
        self.network.disconnected.lock().expect("no panic holds it").remove(&id);
    }

    pub(crate) fn wait_ready(&mut self) {
        block_on(async {
            for driver in self.drivers.values_mut() {
                let ready = tokio::time::timeout(TIMEOUT, driver.ready());
                ready.await.expect("ready in time");
            }
        });
    }

    pub(crate) fn handle(&self, n: usize) -> Handle {
        self.drivers[&self.members[n].id].handle()
    }

    /// Returns the leader, once all running and connected members agree on one.
    pub(crate) fn leader(&self) -> MemberId {
        let cut = self.network.disconnected.lock().expect("no panic holds it").clone();
        let mut found = MemberId::NONE;
        until("all agree on a leader that runs", || {
            let handles = self.drivers.iter().filter(|(id, _)| !cut.contains(id));
            let leaders: BTreeSet<MemberId> =
                handles.map(|(_, driver)| driver.handle().raft_status().leader).collect();
            found = leaders.first().copied().unwrap_or(MemberId::NONE);
            leaders.len() == 1 && self.drivers.contains_key(&found) && !cut.contains(&found)
        });
        found
    }

    pub(crate) fn index_of(&self, id: MemberId) -> usize {
        self.members.iter().position(|member| member.id == id).expect("a first member")
    }

    /// Checks that all running members have applied the same entries and have the same hash.
    pub(crate) fn check_equal(&self) {
        let handles: Vec<Handle> = self.drivers.values().map(Driver::handle).collect();
        until("all have applied the same", || {
            let applied: BTreeSet<u64> =
                handles.iter().map(|handle| handle.raft_status().applied.0).collect();
            applied.len() == 1
        });
        let hashes: BTreeSet<u32> =
            handles.iter().map(|handle| handle.view().hash_kv(0).expect("reads").hash).collect();
        assert_eq!(hashes.len(), 1, "the same log gives the same rows");
    }
}

pub(crate) async fn put(handle: &Handle, key: &str, value: &str) -> Result<(), RequestError> {
    let put = pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    handle.propose(RequestField::Put, &put).await.map(|_| ())
}

/// Does a linearizable read, which a change of leaders does not interrupt.
pub(crate) async fn get(handle: &Handle, key: &str) -> Option<String> {
    handle.linearizable().await.expect("a leader, sooner or later");
    let kv = handle.view().get(key.as_bytes()).expect("reads")?;
    Some(String::from_utf8(kv.value.to_vec()).expect("text"))
}
