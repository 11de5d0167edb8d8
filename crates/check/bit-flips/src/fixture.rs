//! Builds a data directory from a seed, using the same storage crates as a production member.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use mainstay_apply::{StateMachine, StateMachineOptions, quota::Quota};
use mainstay_backend::{BackendOptions, ChecksumConfig};
use mainstay_env::{Disk, Rng as _};
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_member_runtime::Bootstrap;
use mainstay_membership::Member;
use mainstay_proto::{Message as _, etcdserverpb as pb, membershippb};
use mainstay_raft::{ConfChange, ConfChangeKind, Entry, EntryKind, HardState, Snapshot};
use mainstay_types::{Index, MemberId, Term};
use mainstay_wal::{SnapshotRecord, Wal, WalMetadata, WalOptions, snap};
use sha2::{Digest as _, Sha256};

use crate::responses::{ResponseDigests, read_responses};

/// Path of the data directory on the simulated disk.
pub(crate) const DATA_DIR: &str = "/m";
/// Size of a WAL segment, small enough that the log spans several.
pub(crate) const SEGMENT_BYTES: u64 = 128 << 10;
/// Number of entries that were acknowledged to clients and so must never be lost.
const ACKED_ENTRIES: u64 = 900;
/// Number of additional entries that were written but not acknowledged.
const UNACKED_ENTRIES: u64 = 3;
const ENTRIES_PER_WAL_WRITE: usize = 7;
const ENTRIES_PER_DB_COMMIT: u64 = 60;
/// Raft indexes at which a `.snap` file is written.
const SNAPSHOT_INDEXES: [u64; 3] = [300, 500, 700];
/// Index of the last entry that is committed to the database.
const LAST_DB_INDEX: u64 = 780;
/// Raft index of the last entry that the checkpoint of the key index covers.
const LAST_CHECKPOINTED_ENTRY: u64 = 750;
/// Rows deleted by one step of a compaction.
const COMPACTION_BATCH_ROWS: usize = 64;
/// Term of all entries.
const TERM: Term = Term(2);

/// A generated data directory, and the responses expected from a member that starts on it.
pub struct DataDirFixture {
    /// The data directory as a killed member would leave it.
    pub disk: SimDisk,
    /// The same directory before the unacknowledged entries were written.
    pub acked_only_disk: SimDisk,
    /// Index of the last acknowledged entry.
    pub acked_index: Index,
    /// The correct responses for each index at which the recovered log may end.
    pub expected_responses: BTreeMap<Index, ResponseDigests>,
    /// A snapshot file of the committed database, including the trailing checksum.
    pub snapshot: Vec<u8>,
    /// An encoded key index checkpoint. It is not installed on `disk`.
    pub index_checkpoint: Vec<u8>,
}

pub(crate) fn member_dir() -> PathBuf {
    Path::new(DATA_DIR).join("member")
}

/// Returns state machine options that match what a member uses at startup.
pub(crate) fn state_machine_options() -> StateMachineOptions {
    StateMachineOptions {
        lease_ttl_min: 2,
        learners_max: 1,
        quota: Quota::from_flag(0),
        persist_lease_checkpoints: false,
        allow_auth: true,
    }
}

pub(crate) fn bootstrap_config() -> Bootstrap {
    Bootstrap::single("default", vec!["http://127.0.0.1:2380".to_owned()], "token")
}

fn initial_member() -> Member {
    let Bootstrap::New { members, .. } = bootstrap_config() else {
        unreachable!("the cluster is new")
    };
    members.into_iter().next().expect("the cluster has one member")
}

/// Generates the payloads of Raft log entries.
struct EntryGenerator {
    rng: SimRng,
    revision: i64,
    last_request_id: u64,
}

impl EntryGenerator {
    fn random_key(&mut self) -> Bytes {
        let key_number = self.rng.below(120);
        Bytes::from(match key_number % 9 {
            0 => format!("/registry/{key_number:0>90}"),
            _ => format!("key-{key_number}"),
        })
    }

    fn random_value(&mut self) -> Bytes {
        let len = match self.rng.below(40) {
            0 => self.rng.below(30_000),
            1..6 => self.rng.below(3_000),
            _ => self.rng.below(200),
        };
        Bytes::from((0..len).map(|_| self.rng.below(256) as u8).collect::<Vec<_>>())
    }

    fn random_put(&mut self) -> pb::PutRequest {
        let lease = if self.rng.one_in(5) { 1 + self.rng.below(5) as i64 } else { 0 };
        pb::PutRequest {
            key: self.random_key(),
            value: self.random_value(),
            lease,
            ..Default::default()
        }
    }

    fn encode_request(&mut self, fill: impl FnOnce(&mut pb::InternalRaftRequest)) -> Bytes {
        self.last_request_id += 1;
        let header = Some(pb::RequestHeader { id: self.last_request_id, ..Default::default() });
        let mut request = pb::InternalRaftRequest { header, ..Default::default() };
        fill(&mut request);
        Bytes::from(request.encode_to_vec())
    }

    /// Generates the entry at `index`. The first entries bootstrap the cluster and grant leases;
    /// the rest are random client requests.
    fn generate_entry(&mut self, index: u64) -> (EntryKind, Bytes) {
        let member = initial_member();
        let data = match index {
            1 => {
                let kind = ConfChangeKind::AddNode;
                let context = Bytes::from(member.to_json());
                let change = ConfChange { id: 1, kind, node: member.id, context };
                return (EntryKind::ConfChange, change.encode());
            }
            2 => Bytes::new(),
            3 => self.encode_request(|request| {
                request.cluster_member_attr_set = Some(membershippb::ClusterMemberAttrSetRequest {
                    member_id: member.id.0,
                    member_attributes: Some(membershippb::Attributes {
                        name: member.name.clone(),
                        client_urls: vec!["http://127.0.0.1:2379".to_owned()],
                    }),
                });
            }),
            4 => self.encode_request(|request| {
                let version = "3.5.0".to_owned();
                request.cluster_version_set =
                    Some(membershippb::ClusterVersionSetRequest { ver: version });
            }),
            5..10 => {
                let id = index as i64 - 4;
                self.encode_request(|request| {
                    let ttl = 600 + 100 * id;
                    request.lease_grant = Some(pb::LeaseGrantRequest { id, ttl });
                })
            }
            _ => self.random_request(index, member.id),
        };
        (EntryKind::Normal, data)
    }

    fn random_request(&mut self, index: u64, local_id: MemberId) -> Bytes {
        match self.rng.below(100) {
            0..8 => {
                let key = self.random_key();
                self.encode_request(|request| {
                    request.delete_range =
                        Some(pb::DeleteRangeRequest { key, ..Default::default() });
                })
            }
            8..14 => {
                let puts: Vec<pb::RequestOp> = (0..1 + self.rng.below(4))
                    .map(|op_index| {
                        let key = Bytes::from(format!("txn-{op_index}-{}", self.rng.below(20)));
                        let put = pb::PutRequest { key, ..self.random_put() };
                        let request = Some(pb::request_op::Request::RequestPut(put));
                        pb::RequestOp { request }
                    })
                    .collect();
                self.encode_request(|request| {
                    request.txn = Some(pb::TxnRequest { success: puts, ..Default::default() });
                })
            }
            14 if self.revision > 100 => {
                let revision = self.revision - 60;
                self.encode_request(|request| {
                    request.compaction =
                        Some(pb::CompactionRequest { revision, ..Default::default() });
                })
            }
            15 => {
                let is_activation = index.is_multiple_of(2);
                self.encode_request(|request| {
                    request.alarm = Some(pb::AlarmRequest {
                        action: if is_activation { 1 } else { 2 },
                        member_id: local_id.0 ^ 1,
                        alarm: pb::AlarmType::Nospace as i32,
                    });
                })
            }
            _ => {
                let put = self.random_put();
                self.encode_request(|request| request.put = Some(put))
            }
        }
    }
}

/// Applies an entry. If it starts a compaction, runs the compaction to completion.
pub(crate) fn apply_entry(state_machine: &mut StateMachine, entry: &Entry) -> anyhow::Result<()> {
    let outcome = state_machine.apply(entry, |_| false)?;
    if let Some(batch) = outcome.batch {
        state_machine.backend().append(batch);
    }
    while let Some((batch, _)) = state_machine.run_compaction_step(COMPACTION_BATCH_ROWS) {
        state_machine.backend().append(batch);
    }
    Ok(())
}

impl DataDirFixture {
    /// Builds the data directory. The same seed always produces the same contents.
    ///
    /// # Panics
    /// Panics if a storage operation fails, which indicates a bug.
    #[must_use]
    pub fn new(seed: u64) -> DataDirFixture {
        let disk = SimDisk::new(seed);
        let mut builder = FixtureBuilder::new(&disk, seed);
        let mut index_checkpoint = Vec::new();
        for index in 1..=ACKED_ENTRIES {
            builder.append_entry(Index(index));
            if index == LAST_CHECKPOINTED_ENTRY {
                builder
                    .state_machine
                    .index_checkpoint()
                    .encode(&mut |block| index_checkpoint.write_all(block))
                    .expect("writing to a Vec cannot fail");
            }
        }
        builder.flush_wal();
        let acked_only_disk = disk.copy();

        // Recovery may drop unacknowledged entries, so the log may end at any of them. Record the
        // expected responses for each case.
        let mut responses_by_index = BTreeMap::new();
        responses_by_index.insert(Index(ACKED_ENTRIES), expected_responses(&builder.state_machine));
        for index in ACKED_ENTRIES + 1..=ACKED_ENTRIES + UNACKED_ENTRIES {
            builder.append_entry(Index(index));
            builder.flush_wal();
            responses_by_index.insert(Index(index), expected_responses(&builder.state_machine));
        }
        drop(builder);

        // Reading the responses committed the database. Put the earlier version back, so that
        // startup has WAL entries to replay.
        let db_path = member_dir().join("snap/db");
        let checksums_path = member_dir().join("mainstay/pages");
        let disk = disk.copy();
        for path in [db_path, checksums_path] {
            disk.install(&path, &acked_only_disk.contents(&path).expect("the file exists"));
        }

        let snapshot = build_snapshot_file(&acked_only_disk);
        DataDirFixture {
            disk,
            acked_only_disk,
            acked_index: Index(ACKED_ENTRIES),
            expected_responses: responses_by_index,
            index_checkpoint,
            snapshot,
        }
    }
}

fn expected_responses(state_machine: &StateMachine) -> ResponseDigests {
    read_responses(state_machine)
        .unwrap_or_else(|error| panic!("cannot read the undamaged state: {error:?}"))
}

fn build_snapshot_file(disk: &SimDisk) -> Vec<u8> {
    let path = member_dir().join("snap/db");
    let reader =
        mainstay_backend::bolt::BoltReader::open(disk, &path).expect("the database is valid");
    let db_file = reader.export_db();
    let mut bytes = vec![0; usize::try_from(db_file.len()).expect("the database fits in memory")];
    db_file.read_at(0, &mut bytes).expect("the disk has no faults");

    let checksum = Sha256::digest(&bytes);
    bytes.extend_from_slice(&checksum);
    bytes
}

/// Writes the WAL, database and `.snap` files of a fixture, one entry at a time.
struct FixtureBuilder {
    disk: Arc<dyn Disk>,
    state_machine: StateMachine,
    wal: Wal,
    generator: EntryGenerator,
    unsaved_entries: Vec<Entry>,
    snapshot_indexes: Vec<Index>,
}

impl FixtureBuilder {
    fn new(disk: &SimDisk, seed: u64) -> FixtureBuilder {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let member_id = initial_member().id;
        let cluster_id = mainstay_membership::cluster_id([member_id]);
        disk.create_dir_all(&member_dir().join("snap")).expect("the disk has no faults");

        let checksums = ChecksumConfig {
            path: member_dir().join("mainstay/pages"),
            cluster: cluster_id,
            member: member_id,
            seed: 0,
        };
        let db_options = BackendOptions { no_sync: false, checksums: Some(checksums) };
        let db_path = member_dir().join("snap/db");
        let state_machine =
            StateMachine::open(Arc::clone(&disk), &db_path, db_options, state_machine_options())
                .expect("the disk has no faults");

        let metadata = WalMetadata { member: member_id, cluster: cluster_id };
        let options = WalOptions { segment_bytes: SEGMENT_BYTES, sync: true };
        let wal = Wal::create_with(Arc::clone(&disk), &member_dir().join("wal"), metadata, options)
            .expect("the disk has no faults");

        let generator = EntryGenerator { rng: SimRng::new(!seed), revision: 1, last_request_id: 0 };
        FixtureBuilder {
            disk,
            state_machine,
            wal,
            generator,
            unsaved_entries: Vec::new(),
            snapshot_indexes: Vec::new(),
        }
    }

    fn append_entry(&mut self, index: Index) {
        let (kind, data) = self.generator.generate_entry(index.0);
        let entry = Entry { term: TERM, index, kind, data };
        apply_entry(&mut self.state_machine, &entry).expect("generated entries are valid");
        self.generator.revision = self.state_machine.view().revision();
        self.unsaved_entries.push(entry);

        if self.unsaved_entries.len() >= ENTRIES_PER_WAL_WRITE {
            self.flush_wal();
        }
        if index.0 <= LAST_DB_INDEX
            && (index.0.is_multiple_of(ENTRIES_PER_DB_COMMIT) || index.0 == LAST_DB_INDEX)
        {
            self.state_machine.backend().commit().expect("the disk has no faults");
        }
        if SNAPSHOT_INDEXES.contains(&index.0) {
            self.take_snapshot(index);
        }
    }

    fn flush_wal(&mut self) {
        let Some(last_entry) = self.unsaved_entries.last() else { return };
        let state = HardState { term: TERM, vote: initial_member().id, commit: last_entry.index };
        self.wal.save(Some(&state), &self.unsaved_entries, true).expect("the disk has no faults");
        self.unsaved_entries.clear();
    }

    /// Takes a snapshot in the same order as a member: commits the database, writes the `.snap`
    /// file, records it in the WAL, and purges old files. The last two snapshots are kept.
    fn take_snapshot(&mut self, index: Index) {
        self.flush_wal();
        self.state_machine.backend().commit().expect("the disk has no faults");

        let data = Bytes::from(self.state_machine.snapshot_v2_json());
        let conf_state = self.state_machine.conf_state();
        let snapshot = Snapshot { data, index, term: TERM, conf_state: conf_state.clone() };
        let dir = member_dir().join("snap");
        snap::save(&*self.disk, &dir, &snapshot).expect("the disk has no faults");

        let wal_snapshot_record =
            SnapshotRecord { index, term: TERM, conf_state: Some(conf_state) };
        self.wal.save_snapshot(&wal_snapshot_record).expect("the disk has no faults");
        self.snapshot_indexes.push(index);

        if let [.., previous_index, _] = self.snapshot_indexes[..] {
            self.wal.release_segments_before(previous_index).expect("the disk has no faults");
            self.wal.purge(1).expect("the disk has no faults");
        }
        snap::purge(&*self.disk, &dir, index, 2).expect("the disk has no faults");
    }
}
