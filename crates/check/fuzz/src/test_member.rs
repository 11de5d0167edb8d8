//! A state machine on a simulated disk, preloaded with every kind of data.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_apply::quota::Quota;
use mainstay_apply::{
    AppliedEntry, FatalApplyError, StateLoadError, StateMachine, StateMachineOptions,
};
use mainstay_backend::BackendOptions;
use mainstay_env::Disk as _;
use mainstay_env_sim::SimDisk;
use mainstay_membership::Member;
use mainstay_mvcc::KvHash;
use mainstay_proto::{Message as _, etcdserverpb as pb, membershippb};
use mainstay_raft::{ConfChange, ConfChangeKind, Entry, EntryKind};
use mainstay_types::{MemberId, Term};

/// Path of the database on the simulated disk.
pub const DB_PATH: &str = "/snap/db";
/// ID of the lease that [`setup_entries`] grants.
pub const LEASE_ID: i64 = 100;
/// Maximum number of steps in which a compaction must finish.
const COMPACTION_STEPS_MAX: usize = 1000;

/// The state that must be the same on all members that applied the same entries.
#[derive(Debug, PartialEq)]
pub struct ReplicatedStateDigest {
    hash: KvHash,
    revision: i64,
    membership_and_alarms: String,
}

/// A state machine that fuzz targets can apply entries to and restart.
pub struct FuzzedMember {
    /// The disk that holds the database.
    pub disk: SimDisk,
    /// The state machine under test.
    pub state_machine: StateMachine,
}

/// Returns the state machine options that all fuzz targets use.
pub fn state_machine_options() -> StateMachineOptions {
    StateMachineOptions {
        lease_ttl_min: 2,
        learners_max: 1,
        quota: Quota::from_flag(-1),
        persist_lease_checkpoints: false,
        allow_auth: true,
    }
}

/// Encodes an `InternalRaftRequest` as entry data. `set_operation` fills in the request's body.
pub fn encode_request(
    id: u64,
    set_operation: impl FnOnce(&mut pb::InternalRaftRequest),
) -> Vec<u8> {
    let header = Some(pb::RequestHeader { id, ..Default::default() });
    let mut request = pb::InternalRaftRequest { header, ..Default::default() };
    set_operation(&mut request);
    request.encode_to_vec()
}

/// Returns a request that sets `key` to a short, fixed value.
pub fn put_request(key: &str, lease: i64) -> pb::PutRequest {
    let key = Bytes::from(key.to_owned());
    let value = Bytes::from_static(b"value");
    pb::PutRequest { key, value, lease, ..Default::default() }
}

/// Returns the entries that create the initial state: members, the cluster version, a lease,
/// keys and a compaction.
pub fn setup_entries() -> Vec<(EntryKind, Vec<u8>)> {
    let encode_member_add = |id, is_learner| {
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

    let mut entries = vec![
        (EntryKind::ConfChange, encode_member_add(7, false)),
        (EntryKind::ConfChange, encode_member_add(9, true)),
        (EntryKind::Normal, Vec::new()),
    ];
    let mut add_request = |set_operation: &mut dyn FnMut(&mut pb::InternalRaftRequest)| {
        entries.push((EntryKind::Normal, encode_request(1, set_operation)));
    };

    let version = membershippb::ClusterVersionSetRequest { ver: "3.5.0".into() };
    add_request(&mut |request| request.cluster_version_set = Some(version.clone()));
    add_request(&mut |request| {
        request.lease_grant = Some(pb::LeaseGrantRequest { id: LEASE_ID, ttl: 60 });
    });
    for (key, lease) in [("a", 0), ("b", LEASE_ID), ("a", LEASE_ID), ("c", 0), ("d", 0), ("b", 0)] {
        add_request(&mut |request| request.put = Some(put_request(key, lease)));
    }

    let delete = pb::DeleteRangeRequest { key: "c".into(), ..Default::default() };
    add_request(&mut |request| request.delete_range = Some(delete.clone()));
    let compaction = pb::CompactionRequest { revision: 5, ..Default::default() };
    add_request(&mut |request| request.compaction = Some(compaction));
    entries
}

impl FuzzedMember {
    /// Opens the state machine on a disk.
    ///
    /// # Errors
    /// Fails if the database cannot be loaded.
    pub fn open(disk: &SimDisk) -> Result<FuzzedMember, StateLoadError> {
        let shared_disk = Arc::new(disk.clone());
        let state_machine = StateMachine::open(
            shared_disk,
            Path::new(DB_PATH),
            BackendOptions::default(),
            state_machine_options(),
        )?;
        Ok(FuzzedMember { disk: disk.clone(), state_machine })
    }

    /// Returns a state machine that has applied [`setup_entries`].
    ///
    /// # Panics
    /// Panics if a setup entry cannot be applied, which indicates a bug.
    pub fn new() -> FuzzedMember {
        let disk = SimDisk::new(1);
        disk.create_dir_all(Path::new("/snap")).expect("the disk has no faults");
        let mut member = FuzzedMember::open(&disk).expect("a new database can be created");
        for (kind, data) in setup_entries() {
            member.apply(kind, &data, true).expect("the setup entries are valid");
        }
        member
    }

    /// Applies an entry at the next index, and runs any compaction that it starts to completion.
    ///
    /// # Errors
    /// Fails if the entry would make a member stop.
    pub fn apply(
        &mut self,
        kind: EntryKind,
        data: &[u8],
        is_local: bool,
    ) -> Result<AppliedEntry, FatalApplyError> {
        let index = self.state_machine.last_applied().0.next();
        let data = Bytes::copy_from_slice(data);
        let entry = Entry { term: Term(1), index, kind, data };

        let applied_entry = self.state_machine.apply(&entry, |_| is_local)?;
        if let Some(batch) = applied_entry.batch.clone() {
            self.state_machine.backend().append(batch);
        }

        for step in 0.. {
            let Some((batch, _)) = self.state_machine.run_compaction_step(3) else { break };
            self.state_machine.backend().append(batch);
            assert!(step < COMPACTION_STEPS_MAX, "the compaction does not finish");
        }
        Ok(applied_entry)
    }

    /// Summarizes the replicated state for comparison with another member.
    ///
    /// # Panics
    /// Panics if the keys cannot be hashed.
    pub fn digest(&self) -> ReplicatedStateDigest {
        let view = self.state_machine.view();
        let hash = view.hash_kv(0).expect("the state can be read");
        let membership_and_alarms =
            format!("{:?} {:?}", self.state_machine.membership(), self.state_machine.alarms());
        ReplicatedStateDigest { hash, revision: view.revision(), membership_and_alarms }
    }

    /// Commits, closes and reopens the state machine.
    ///
    /// # Panics
    /// Panics if the database cannot be committed or reloaded.
    pub fn restart(self) -> FuzzedMember {
        self.state_machine.backend().commit().expect("the disk has no faults");
        let disk = self.disk.clone();
        drop(self);
        FuzzedMember::open(&disk).expect("the database reopens after a commit")
    }

    /// Reads all keys in every sort order and at past revisions. Returns the number of keys.
    ///
    /// # Errors
    /// Fails if any of the reads fails.
    pub fn read_all_keys(&self) -> Result<usize, mainstay_mvcc::MvccError> {
        let view = self.state_machine.view();
        let all_keys_request =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let response = view.range(&all_keys_request)?;
        assert_eq!(response.count, response.kvs.len() as i64);

        for sort_order in 0..3 {
            for sort_target in 0..5 {
                let sorted_request = pb::RangeRequest {
                    sort_order,
                    sort_target,
                    limit: 2,
                    ..all_keys_request.clone()
                };
                view.range(&sorted_request)?;
            }
        }

        let oldest_revision = view.compact_revision().max(1);
        for revision in oldest_revision..=view.revision().min(oldest_revision.saturating_add(20)) {
            view.range(&pb::RangeRequest { revision, ..all_keys_request.clone() })?;
            view.hash_kv(revision)?;
        }
        view.hash_kv(0)?;
        Ok(response.kvs.len())
    }
}

impl Default for FuzzedMember {
    fn default() -> FuzzedMember {
        FuzzedMember::new()
    }
}
