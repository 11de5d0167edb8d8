//! State machine on a simulated disk, with data of every kind.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_apply::quota::Quota;
use mainstay_apply::{Applied, LoadError, Machine, Options, StopError};
use mainstay_backend::OpenOptions;
use mainstay_env::Disk as _;
use mainstay_env_sim::SimDisk;
use mainstay_membership::Member;
use mainstay_mvcc::HashKv;
use mainstay_proto::{Message as _, etcdserverpb as pb, membershippb};
use mainstay_raft::{ConfChange, ConfChangeKind, Entry, EntryKind};
use mainstay_types::{MemberId, Term};

/// Path of the db.
pub const DB: &str = "/snap/db";
/// Id of a lease that exists.
pub const LEASE: i64 = 100;
/// Maximum number of steps in which a compaction must finish.
const SLICES_MAX: usize = 1000;

/// State machine and its disk.
pub struct TestMachine {
    /// Simulated disk.
    pub disk: SimDisk,
    /// State machine.
    pub machine: Machine,
}

/// Returns the options of all state machines of this crate.
pub fn options() -> Options {
    Options {
        lease_ttl_min: 2,
        learners_max: 1,
        quota: Quota::from_flag(-1),
        persist_checkpoints: false,
        allow_auth: true,
    }
}

/// Encodes a request as an entry's data.
pub fn internal(id: u64, fill: impl FnOnce(&mut pb::InternalRaftRequest)) -> Vec<u8> {
    let header = Some(pb::RequestHeader { id, ..Default::default() });
    let mut request = pb::InternalRaftRequest { header, ..Default::default() };
    fill(&mut request);
    request.encode_to_vec()
}

/// Returns a put of a small value.
pub fn put(key: &str, lease: i64) -> pb::PutRequest {
    let key = Bytes::from(key.to_owned());
    let value = Bytes::from_static(b"value");
    pb::PutRequest { key, value, lease, ..Default::default() }
}

/// Returns the entries that create the initial data: members, keys, a lease, a compaction, the
/// version.
pub fn script() -> Vec<(EntryKind, Vec<u8>)> {
    let member = |id, is_learner| {
        let member = Member {
            id: MemberId(id),
            peer_urls: vec!["http://127.0.0.1:2380".into()],
            is_learner,
            ..Member::default()
        };
        let kind =
            if is_learner { ConfChangeKind::AddLearnerNode } else { ConfChangeKind::AddNode };
        let context = Bytes::from(member.to_json());
        ConfChange { id, kind, node: member.id, context }.encode().to_vec()
    };
    let change = EntryKind::ConfChange;
    let mut script = vec![(change, member(7, false)), (change, member(9, true))];
    script.push((EntryKind::Normal, Vec::new()));
    let mut add = |fill: &mut dyn FnMut(&mut pb::InternalRaftRequest)| {
        script.push((EntryKind::Normal, internal(1, fill)));
    };
    let version = membershippb::ClusterVersionSetRequest { ver: "3.5.0".into() };
    add(&mut |r| r.cluster_version_set = Some(version.clone()));
    add(&mut |r| {
        r.lease_grant = Some(pb::LeaseGrantRequest { id: LEASE, ttl: 60 });
    });
    for (key, lease) in [("a", 0), ("b", LEASE), ("a", LEASE), ("c", 0), ("d", 0), ("b", 0)] {
        add(&mut |r| r.put = Some(put(key, lease)));
    }
    let gone = pb::DeleteRangeRequest { key: "c".into(), ..Default::default() };
    add(&mut |r| r.delete_range = Some(gone.clone()));
    let compaction = pb::CompactionRequest { revision: 5, ..Default::default() };
    add(&mut |r| r.compaction = Some(compaction));
    script
}

impl TestMachine {
    /// Opens the state machine on a disk.
    ///
    /// # Errors
    /// The db cannot be loaded.
    pub fn open(disk: &SimDisk) -> Result<TestMachine, LoadError> {
        let shared = Arc::new(disk.clone());
        let machine = Machine::open(shared, Path::new(DB), OpenOptions::default(), options())?;
        Ok(TestMachine { disk: disk.clone(), machine })
    }

    /// Returns a state machine that has applied [`script`].
    ///
    /// # Panics
    /// Never: the script is valid.
    pub fn new() -> TestMachine {
        let disk = SimDisk::new(1);
        disk.create_dir_all(Path::new("/snap")).expect("a sound disk");
        let mut bed = TestMachine::open(&disk).expect("a new db");
        for (kind, data) in script() {
            bed.apply(kind, &data, true).expect("a sound script");
        }
        bed
    }

    /// Applies an entry, and executes its effects.
    ///
    /// # Errors
    /// The entry stops the member.
    pub fn apply(
        &mut self,
        kind: EntryKind,
        data: &[u8],
        local: bool,
    ) -> Result<Applied, StopError> {
        let index = self.machine.applied().0.next();
        let data = Bytes::copy_from_slice(data);
        let entry = Entry { term: Term(1), index, kind, data };
        let mut applied = self.machine.apply(&entry, |_| local)?;
        if let Some(batch) = applied.batch.take() {
            self.machine.backend().append(batch);
        }
        for round in 0.. {
            let Some((batch, _)) = self.machine.compaction_slice(3) else { break };
            self.machine.backend().append(batch);
            assert!(round < SLICES_MAX, "a compaction ends");
        }
        Ok(applied)
    }

    /// Returns the state that members compare: hash, revision, members, alarms.
    ///
    /// # Panics
    /// The state cannot be read.
    pub fn digest(&self) -> (HashKv, i64, String) {
        let view = self.machine.view();
        let hash = view.hash_kv(0).expect("the state can be read");
        let others = format!("{:?} {:?}", self.machine.membership(), self.machine.alarms());
        (hash, view.revision(), others)
    }

    /// Closes the state machine and opens it again.
    ///
    /// # Panics
    /// The state machine does not open.
    pub fn restart(self) -> TestMachine {
        self.machine.backend().commit().expect("a sound disk");
        let disk = self.disk.clone();
        drop(self);
        TestMachine::open(&disk).expect("what we wrote we load")
    }

    /// Reads all data in every way.
    ///
    /// # Errors
    /// A read fails.
    pub fn read_all(&self) -> Result<usize, mainstay_mvcc::MvccError> {
        let view = self.machine.view();
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let now = view.range(&all)?;
        assert_eq!(now.count, now.kvs.len() as i64);
        for order in 0..3 {
            for target in 0..5 {
                let sorted = pb::RangeRequest {
                    sort_order: order,
                    sort_target: target,
                    limit: 2,
                    ..all.clone()
                };
                view.range(&sorted)?;
            }
        }
        let from = view.compact_revision().max(1);
        for revision in from..=view.revision().min(from.saturating_add(20)) {
            view.range(&pb::RangeRequest { revision, ..all.clone() })?;
            view.hash_kv(revision)?;
        }
        view.hash_kv(0)?;
        Ok(now.kvs.len())
    }
}

impl Default for TestMachine {
    fn default() -> TestMachine {
        TestMachine::new()
    }
}
