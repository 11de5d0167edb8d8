//! Creates snapshot files, and checks restored directories.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_apply::{StateMachine, StateMachineOptions, quota::Quota};
use mainstay_backend::{
    Backend, BackendOptions, Batch, Bucket, KeyRow, KeyValueRef, encode_key_value,
};
use mainstay_bolt::{BoltReader, write_compacted};
use mainstay_env::Disk;
use mainstay_env_sim::SimDisk;
use mainstay_membership::Member;
use mainstay_proto::{Message as _, authpb, etcdserverpb as pb, leasepb};
use mainstay_snapshot_file::{
    AlarmPolicy, InitialMembers, RestoreEvent, RestoreOptions, RestoreSummary, SnapshotFileError,
    restore,
};
use mainstay_types::{Index, MemberId, Revision, Term};
use mainstay_wal::{SnapshotRecord, WalOptions, snap};
use sha2::{Digest as _, Sha256};

pub(crate) const SNAPSHOT_PATH: &str = "/backup/s.db";
/// The data directory that the tests restore into.
pub(crate) const DATA_DIR: &str = "/var/m";

/// Describes the contents of a generated snapshot file.
pub(crate) struct SampleSnapshot {
    /// Number of puts and deletes. Each gets its own revision, starting at 2.
    pub(crate) writes: i64,
    /// The value of the `storageVersion` row.
    pub(crate) storage_version: Option<&'static str>,
    /// The value of the `clusterVersion` row.
    pub(crate) cluster_version: Option<&'static str>,
    /// Whether the `term` row exists, as in 3.5 and later.
    pub(crate) has_term: bool,
}

impl Default for SampleSnapshot {
    fn default() -> SampleSnapshot {
        SampleSnapshot {
            writes: 40,
            storage_version: Some("3.7.0"),
            cluster_version: Some("3.7.0"),
            has_term: true,
        }
    }
}

impl SampleSnapshot {
    /// Builds the database with 1 KiB pages, and returns its bytes.
    pub(crate) fn build_db(&self) -> Vec<u8> {
        let disk = Arc::new(SimDisk::new(1));
        let path = Path::new("/db");
        let backend =
            Backend::open(disk.clone(), path, BackendOptions::default(), &mut |_, _, _| {})
                .unwrap();
        backend.append(self.metadata_batch());

        for i in 0..self.writes {
            let revision = Revision::new(i + 2, 0);
            let mut batch = Batch::new(self.applied_position(i as u64 + 2));
            let key = format!("key-{:03}", i / 4 * 4);
            let is_tombstone = i % 4 == 3 && i % 8 == 3;
            let kv = if is_tombstone {
                KeyValueRef { key: key.as_bytes(), ..KeyValueRef::default() }
            } else {
                KeyValueRef {
                    key: key.as_bytes(),
                    create_revision: i / 4 * 4 + 2,
                    mod_revision: i + 2,
                    version: i % 4 + 1,
                    value: b"value of some length that is not compressed",
                    lease: if i % 8 == 0 { 7 } else { 0 },
                }
            };
            let value = encode_key_value(&kv);
            batch.put_revision(KeyRow { revision, tombstone: is_tombstone, value });
            backend.append(batch);
        }
        backend.commit().unwrap();

        let reader = BoltReader::open(&*disk, path).unwrap();
        let options = mainstay_bolt::BoltOptions { page_size: 1024, no_sync: true };
        write_compacted(&reader, &*disk, Path::new("/small"), options).unwrap();

        let image = BoltReader::open(&*disk, Path::new("/small")).unwrap().export_db();
        let mut bytes = vec![0; image.len() as usize];
        image.read_at(0, &mut bytes).unwrap();
        bytes
    }

    fn applied_position(&self, index: u64) -> (Index, Term) {
        (Index(index), Term(if self.has_term { 3 } else { 0 }))
    }

    /// Returns typical rows of a two-member cluster for all buckets except `key`.
    fn metadata_batch(&self) -> Batch {
        let mut batch = Batch::new(self.applied_position(1));
        for id in [MemberId(0xa), MemberId(0xb)] {
            let member = Member { id, name: "old".into(), ..Member::default() };
            batch.put(Bucket::Members, id.to_string(), member.to_json());
        }
        batch.put(Bucket::MembersRemoved, "c", "removed");

        let lease = leasepb::Lease { id: 7, ttl: 100, remaining_ttl: 0 };
        batch.put(Bucket::Lease, 7i64.to_be_bytes().to_vec(), lease.encode_to_vec());
        let alarm = pb::AlarmMember { member_id: 0xa, alarm: 1 };
        batch.put(Bucket::Alarm, alarm.encode_to_vec(), Bytes::new());

        batch.put(Bucket::Auth, "authEnabled", vec![0]);
        batch.put(Bucket::Auth, "authRevision", 5u64.to_be_bytes().to_vec());
        let user = authpb::User { name: "u".into(), roles: vec!["r".into()], ..Default::default() };
        batch.put(Bucket::AuthUsers, "u", user.encode_to_vec());
        let role = authpb::Role { name: "r".into(), ..Default::default() };
        batch.put(Bucket::AuthRoles, "r", role.encode_to_vec());

        batch.put(Bucket::Meta, "confState", r#"{"voters":[10,11],"auto_leave":false}"#);
        if let Some(version) = self.storage_version {
            batch.put(Bucket::Meta, "storageVersion", version);
        }
        if let Some(version) = self.cluster_version {
            batch.put(Bucket::Cluster, "clusterVersion", version);
        }
        batch
    }

    /// Builds the snapshot file, which is the database followed by its checksum.
    pub(crate) fn build_file(&self) -> Vec<u8> {
        let mut bytes = self.build_db();
        let checksum = Sha256::digest(&bytes);
        bytes.extend_from_slice(&checksum);
        bytes
    }
}

/// Returns a disk that contains `snapshot_bytes` at [`SNAPSHOT_PATH`].
pub(crate) fn disk_with_snapshot(snapshot_bytes: &[u8]) -> SimDisk {
    let disk = SimDisk::new(1);
    disk.install(SNAPSHOT_PATH, snapshot_bytes);
    disk.create_dir_all(Path::new("/var")).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    disk
}

pub(crate) fn initial_members() -> InitialMembers {
    let urls_by_name = BTreeMap::from([
        ("m1".to_owned(), vec!["http://10.0.0.1:2380".to_owned()]),
        ("m2".to_owned(), vec!["http://10.0.0.2:2380".to_owned()]),
    ]);
    InitialMembers::new(&urls_by_name, "token", "m1").unwrap()
}

/// Returns the default restore options for these tests.
pub(crate) fn restore_options(members: &InitialMembers) -> RestoreOptions<'_> {
    RestoreOptions {
        snapshot: Path::new(SNAPSHOT_PATH),
        data_dir: Path::new(DATA_DIR),
        wal_dir: None,
        initial_members: members,
        skip_hash_check: false,
        bump_revision: 0,
        revision_min: 0,
        alarms: AlarmPolicy::Keep,
        target_version: None,
        wal: WalOptions { segment_bytes: 4096, ..WalOptions::default() },
    }
}

pub(crate) fn run_restore(
    disk: &SimDisk,
    options: &RestoreOptions<'_>,
) -> Result<RestoreSummary, SnapshotFileError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    restore(&disk, options, &mut |_: RestoreEvent| {})
}

/// Returns the contents of every file except the snapshot, by path.
pub(crate) fn read_files(disk: &SimDisk) -> BTreeMap<String, Vec<u8>> {
    let paths = disk.paths().into_iter().filter(|path| path != SNAPSHOT_PATH);
    paths.map(|path| (path.clone(), disk.contents(&path).unwrap())).collect()
}

/// Returns all rows of a database, by bucket and key.
pub(crate) fn read_rows(disk: &SimDisk, path: &str) -> BTreeMap<(Bytes, Bytes), Bytes> {
    let reader = BoltReader::open(disk, Path::new(path)).unwrap();
    let mut rows = BTreeMap::new();
    for bucket in reader.buckets().unwrap() {
        let mut cursor = reader.cursor(&bucket).unwrap();
        let mut next_row = cursor.first().unwrap();
        while let Some((key, value)) = next_row {
            rows.insert((bucket.clone(), key), value);
            next_row = cursor.next().unwrap();
        }
    }
    rows
}

/// Opens the restored database as a member does at startup.
pub(crate) fn open_restored_db(disk: &SimDisk) -> StateMachine {
    let path = Path::new(DATA_DIR).join("member/snap/db");
    let options = StateMachineOptions {
        lease_ttl_min: 2,
        learners_max: 1,
        quota: Quota::from_flag(0),
        persist_lease_checkpoints: false,
        allow_auth: true,
    };
    StateMachine::open(Arc::new(disk.clone()), &path, BackendOptions::default(), options)
        .unwrap_or_else(|error| panic!("cannot open the restored database: {error}"))
}

/// Asserts that the restored WAL and the newest `.snap` file both cover one entry per member.
pub(crate) fn assert_restored_wal(disk: &SimDisk, wal_dir: &str, member_count: u64) {
    let snapshot_records = mainstay_wal::valid_snapshots(disk, Path::new(wal_dir)).unwrap();
    let [first_record, last_record] = snapshot_records.as_slice() else {
        panic!("expected two snapshots, got {snapshot_records:?}")
    };
    assert_eq!(*first_record, SnapshotRecord::default());
    assert_eq!((last_record.index, last_record.term), (Index(member_count), Term(1)));
    let voter_count = last_record.conf_state.as_ref().map(|conf| conf.voters.len() as u64);
    assert_eq!(voter_count, Some(member_count));

    let snap_dir = Path::new(DATA_DIR).join("member/snap");
    let (snapshot, corrupt_files) = snap::load_newest(disk, &snap_dir, &snapshot_records).unwrap();
    assert!(corrupt_files.is_empty(), "{corrupt_files:?}");
    let snapshot = snapshot.expect("a .snap file");
    assert_eq!(snapshot.index, Index(member_count));

    let replay = mainstay_wal::read(disk, Path::new(wal_dir), &SnapshotRecord::default()).unwrap();
    assert_eq!(replay.entries.len() as u64, member_count);
    assert_eq!(replay.hard_state.commit, Index(member_count));
}
