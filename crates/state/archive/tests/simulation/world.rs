//! Clusters that write to one archive, and what each of them has committed.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_apply::Machine;
use mainstay_archive::{
    Archive, Archiver, Keeper, Plain, Progress, Replay, ReplayError, Settings, Target, Timeline,
};
use mainstay_env::{Clock as _, Disk, Rng as _};
use mainstay_env_sim::{SimClock, SimDisk, SimRng};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::{Entry, EntryKind};
use mainstay_types::{Index, Term};

use crate::member::{CLUSTER, Log, SimMember, apply, new_machine, options};
use crate::store::SimStore;

pub(crate) struct Node {
    pub(crate) member: Arc<SimMember>,
    pub(crate) archiver: Archiver,
    pub(crate) keeper: Keeper,
}

pub(crate) struct Cluster {
    pub(crate) log: Log,
    pub(crate) nodes: Vec<Node>,
    /// Time of the commit of each entry.
    pub(crate) times: Vec<u64>,
    term: u64,
}

pub(crate) struct World {
    pub(crate) rng: SimRng,
    pub(crate) clock: Arc<SimClock>,
    pub(crate) store: Arc<SimStore>,
    pub(crate) archive: Archive,
    pub(crate) clusters: Vec<Cluster>,
    settings: Settings,
}

/// Returns what must be equal in equal states.
pub(crate) fn fingerprint(machine: &Machine) -> (i64, u32) {
    (machine.view().revision(), machine.view().hash_kv(0).expect("a sound disk").hash)
}

impl World {
    /// Starts one cluster.
    pub(crate) fn new(seed: u64, members: u32, retention: Duration) -> World {
        let mut rng = SimRng::new(seed);
        let clock = Arc::new(SimClock::new(Duration::from_secs(1 << 30)));
        let store = Arc::new(SimStore::new(Arc::clone(&clock), rng.fork()));
        let archive = Archive::new(store.clone(), Arc::new(Plain));
        let interval = Duration::from_secs(1);
        let settings = Settings { cluster: CLUSTER, machine: options(), interval, retention };
        let mut world = World { rng, clock, store, archive, clusters: Vec::new(), settings };
        world.add_cluster(Vec::new(), Vec::new(), members);
        world
    }

    /// Starts a cluster with the same id from a part of a history, as from a copied directory.
    pub(crate) fn add_cluster(&mut self, entries: Vec<Entry>, times: Vec<u64>, members: u32) {
        let term = entries.last().map_or(1, |entry| entry.term.0);
        let log = Log::new(entries.into());
        let at = self.clusters.len();
        let member = |rank| Arc::new(SimMember::new(&log, &self.clock, (rank, members)));
        let members: Vec<_> = (0..members).map(member).collect();
        self.clusters.push(Cluster { log, nodes: Vec::new(), times, term });
        // A member publishes itself before its archiver starts.
        self.commit(at);
        for member in members {
            member.write(&[]);
            member.apply();
            let node = self.node(member);
            self.clusters[at].nodes.push(node);
        }
    }

    fn node(&mut self, member: Arc<SimMember>) -> Node {
        let archive = self.archive.clone();
        let clock = self.clock.clone();
        let place = (member.disk.clone() as _, clock.clone() as _);
        let keeper =
            Keeper::new(archive.clone(), member.clone(), place, self.settings, "/base".into());
        let archiver = Archiver::new(archive, member.clone(), clock, self.settings, &mut self.rng);
        Node { member, archiver, keeper }
    }

    pub(crate) fn restart(&mut self, cluster: usize, n: usize) {
        let member = Arc::clone(&self.clusters[cluster].nodes[n].member);
        self.commit(cluster);
        member.restart();
        member.apply();
        self.clusters[cluster].nodes[n] = self.node(member);
    }

    /// Lets the first member apply another entry than its log has.
    pub(crate) fn diverge(&mut self) {
        self.commit(0);
        let cluster = &self.clusters[0];
        let member = Arc::clone(&cluster.nodes[0].member);
        let at = cluster.times.len() - 1;
        member.write(&[]);
        let wrong = self.put(at + 1, 1);
        let right = std::mem::replace(&mut self.clusters[0].log.lock()[at], wrong);
        member.apply();
        self.clusters[0].log.lock()[at] = right;
    }

    /// Replaces the first member by one with the whole log.
    pub(crate) fn replace_member(&mut self) {
        let member = Arc::new(SimMember::new(&self.clusters[0].log, &self.clock, (0, 1)));
        member.write(&[]);
        member.apply();
        self.clusters[0].nodes[0] = self.node(member);
    }

    fn put(&mut self, index: usize, term: u64) -> Entry {
        let id = self.rng.next_u64() | 1;
        let key = format!("k{}", self.rng.below(8));
        let put = Some(pb::PutRequest {
            key: key.into(),
            value: id.to_string().into(),
            ..Default::default()
        });
        let data = pb::InternalRaftRequest { id, put, ..Default::default() }.encode_to_vec().into();
        Entry { term: Term(term), index: Index(index as u64), kind: EntryKind::Normal, data }
    }

    pub(crate) fn commit(&mut self, cluster: usize) {
        let entry = self.put(self.clusters[cluster].times.len() + 1, self.clusters[cluster].term);
        self.clusters[cluster].log.lock().push(entry);
        self.clusters[cluster].times.push(self.clock.wall().as_millis() as u64);
    }

    /// Lets a member write entries that never commit, and elects another leader.
    pub(crate) fn lose_entries(&mut self, cluster: usize, n: usize) {
        let next = self.clusters[cluster].times.len() + 1;
        let term = self.clusters[cluster].term;
        let lost: Vec<Entry> = (next..next + 3).map(|index| self.put(index, term)).collect();
        let cluster = &mut self.clusters[cluster];
        cluster.nodes[n].member.write(&lost);
        cluster.term += 1;
        let first =
            Entry { term: Term(cluster.term), index: Index(next as u64), ..Entry::default() };
        cluster.log.lock().push(first);
        cluster.times.push(self.clock.wall().as_millis() as u64);
    }

    /// Gives the threads of an archive a turn. They repeat what fails.
    pub(crate) fn step(&mut self, cluster: usize, n: usize) {
        let node = &mut self.clusters[cluster].nodes[n];
        let rests = (0..1000).any(|_| !matches!(node.archiver.step(), Ok(true)));
        assert!(rests, "the archiver spins at {:?}", node.archiver.position());
        if let Some(position) = node.archiver.position() {
            let _ = node.keeper.step(position);
        }
    }

    /// Runs all members without faults.
    pub(crate) fn run(&mut self, steps: u32, each: Duration) {
        for _ in 0..steps {
            self.clock.advance(each);
            for cluster in 0..self.clusters.len() {
                for n in 0..self.clusters[cluster].nodes.len() {
                    let member = &self.clusters[cluster].nodes[n].member;
                    member.state.lock().is_cut_off = false;
                    member.write(&[]);
                    member.apply();
                    self.step(cluster, n);
                }
            }
        }
    }

    /// Returns the restorable time that the metrics of a member have.
    pub(crate) fn restorable_until(&self, cluster: usize, n: usize) -> u64 {
        let Node { archiver, keeper, .. } = &self.clusters[cluster].nodes[n];
        let position = archiver.position().filter(|it| it.timeline_id == keeper.restorable_max().0);
        position.map_or(0, |it| it.complete_until.min(keeper.restorable_max().1))
    }

    /// Returns the member of the first cluster that writes the archive.
    pub(crate) fn active(&self) -> usize {
        let is_active = |node: &Node| node.archiver.position().is_some_and(|it| it.is_active);
        self.clusters[0].nodes.iter().position(is_active).expect("an active member")
    }

    /// Returns the names of the stored objects that have these letters.
    pub(crate) fn names(&self, part: &str) -> Vec<String> {
        self.store.0.lock().objects.keys().filter(|name| name.contains(part)).cloned().collect()
    }

    pub(crate) fn timelines(&self) -> Vec<Timeline> {
        let numbers = self.archive.timelines().expect("a sound store").into_iter();
        numbers
            .filter_map(|number| Timeline::read(&self.archive, number).expect("a sound store"))
            .collect()
    }

    pub(crate) fn replay(
        &self,
        timeline: &Timeline,
        target: Target,
    ) -> Result<Replay, ReplayError> {
        let (disk, progress): (Arc<dyn Disk>, Progress) =
            (Arc::new(SimDisk::new(1)), Arc::new(|_, _| {}));
        let mut replay =
            Replay::begin(&self.archive, timeline, target, (&disk, Path::new("/db")), &progress)?;
        replay.run(target, &mut |_, _| {}).map(|()| replay)
    }

    /// Returns, for each cluster, the state behind each of its entries by index.
    pub(crate) fn states(&self) -> Vec<BTreeMap<u64, (i64, u32)>> {
        let of_cluster = |cluster: &Cluster| {
            let mut machine = new_machine(Arc::new(SimDisk::new(1)));
            let state = |entry: &Entry| {
                apply(&mut machine, entry);
                (entry.index.0, fingerprint(&machine))
            };
            cluster.log.lock().iter().map(state).collect()
        };
        self.clusters.iter().map(of_cluster).collect()
    }
}
