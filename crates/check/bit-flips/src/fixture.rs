//! Builds a member's directory from a seed, with the crates that a real member uses.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use mainstay_apply::{Machine, Options, quota::Quota};
use mainstay_backend::{ChecksumConfig, OpenOptions};
use mainstay_env::{Disk, Rng as _};
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_member_runtime::Bootstrap;
use mainstay_membership::Member;
use mainstay_proto::{Message as _, etcdserverpb as pb, membershippb};
use mainstay_raft::{ConfChange, ConfChangeKind, Entry, EntryKind, HardState, Snapshot};
use mainstay_types::{Index, MemberId, Term};
use mainstay_wal::{Metadata, SnapshotMark, Wal, WalOptions, snap};
use sha2::{Digest as _, Sha256};

use crate::replies::{Replies, read_replies};

/// Path of the data directory.
pub(crate) const DATA: &str = "/m";
/// Length of a log segment. The log needs several.
pub(crate) const SEGMENT_BYTES: u64 = 128 << 10;
/// Number of acknowledged entries.
const ENTRIES: u64 = 900;
/// Number of further entries, which were written but not acknowledged.
const AHEAD: u64 = 3;
/// Number of entries in one write of the log.
const SAVE: usize = 7;
/// Number of entries between two commits of the db.
const COMMIT: u64 = 60;
/// Indexes of the `.snap` files.
const SNAPSHOTS: [u64; 3] = [300, 500, 700];
/// Last entry in the db.
const COMMITTED: u64 = 780;
/// Last entry in the checkpoint of the key index.
const CHECKPOINT: u64 = 750;
/// Rows deleted by one step of a compaction.
const SLICE: usize = 64;
/// Term of all entries.
const TERM: Term = Term(2);

/// Directory with its correct replies.
pub struct Fixture {
    /// Directory as a killed member leaves it.
    pub disk: SimDisk,
    /// Directory without the entries that were not acknowledged.
    pub without_unacknowledged: SimDisk,
    /// Last acknowledged entry.
    pub acknowledged: Index,
    /// Correct replies for each entry with which the log may end.
    pub expected: BTreeMap<Index, Replies>,
    /// Snapshot file of the committed db, with its checksum.
    pub snapshot: Vec<u8>,
    /// A checkpoint of the key index, which is not on `disk`.
    pub index: Vec<u8>,
}

pub(crate) fn member_dir() -> PathBuf {
    Path::new(DATA).join("member")
}

/// Returns the options of the state machine, as in a member's boot.
pub(crate) fn machine_options() -> Options {
    Options {
        lease_ttl_min: 2,
        learners_max: 1,
        quota: Quota::from_flag(0),
        persist_checkpoints: false,
        allow_auth: true,
    }
}

pub(crate) fn bootstrap() -> Bootstrap {
    Bootstrap::single("default", vec!["http://127.0.0.1:2380".to_owned()], "token")
}

fn initial_member() -> Member {
    let Bootstrap::New { members, .. } = bootstrap() else { unreachable!("a new cluster") };
    members.into_iter().next().expect("a cluster of one")
}

/// Generator for the requests in the entries.
struct EntryGenerator {
    rng: SimRng,
    revision: i64,
    id: u64,
}

impl EntryGenerator {
    fn key(&mut self) -> Bytes {
        let n = self.rng.below(120);
        Bytes::from(match n % 9 {
            0 => format!("/registry/{n:0>90}"),
            _ => format!("key-{n}"),
        })
    }

    fn value(&mut self) -> Bytes {
        let len = match self.rng.below(40) {
            0 => self.rng.below(30_000),
            1..6 => self.rng.below(3_000),
            _ => self.rng.below(200),
        };
        Bytes::from((0..len).map(|_| self.rng.below(256) as u8).collect::<Vec<_>>())
    }

    fn put(&mut self) -> pb::PutRequest {
        let lease = if self.rng.one_in(5) { 1 + self.rng.below(5) as i64 } else { 0 };
        pb::PutRequest { key: self.key(), value: self.value(), lease, ..Default::default() }
    }

    fn normal(&mut self, fill: impl FnOnce(&mut pb::InternalRaftRequest)) -> Bytes {
        self.id += 1;
        let header = Some(pb::RequestHeader { id: self.id, ..Default::default() });
        let mut request = pb::InternalRaftRequest { header, ..Default::default() };
        fill(&mut request);
        Bytes::from(request.encode_to_vec())
    }

    /// Returns an entry. The first ones are those of a new member, the others are clients'
    /// requests.
    fn entry(&mut self, index: u64) -> (EntryKind, Bytes) {
        let member = initial_member();
        let data = match index {
            1 => {
                let kind = ConfChangeKind::AddNode;
                let context = Bytes::from(member.to_json());
                let change = ConfChange { id: 1, kind, node: member.id, context };
                return (EntryKind::ConfChange, change.encode());
            }
            2 => Bytes::new(),
            3 => self.normal(|r| {
                r.cluster_member_attr_set = Some(membershippb::ClusterMemberAttrSetRequest {
                    member_id: member.id.0,
                    member_attributes: Some(membershippb::Attributes {
                        name: member.name.clone(),
                        client_urls: vec!["http://127.0.0.1:2379".to_owned()],
                    }),
                });
            }),
            4 => self.normal(|r| {
                let ver = "3.5.0".to_owned();
                r.cluster_version_set = Some(membershippb::ClusterVersionSetRequest { ver });
            }),
            5..10 => {
                let id = index as i64 - 4;
                self.normal(|r| {
                    let ttl = 600 + 100 * id;
                    r.lease_grant = Some(pb::LeaseGrantRequest { id, ttl });
                })
            }
            _ => self.request(index, member.id),
        };
        (EntryKind::Normal, data)
    }

    fn request(&mut self, index: u64, me: MemberId) -> Bytes {
        match self.rng.below(100) {
            0..8 => {
                let key = self.key();
                self.normal(|r| {
                    r.delete_range = Some(pb::DeleteRangeRequest { key, ..Default::default() });
                })
            }
            8..14 => {
                let puts: Vec<pb::RequestOp> = (0..1 + self.rng.below(4))
                    .map(|n| {
                        let key = Bytes::from(format!("txn-{n}-{}", self.rng.below(20)));
                        let put = pb::PutRequest { key, ..self.put() };
                        let request = Some(pb::request_op::Request::RequestPut(put));
                        pb::RequestOp { request }
                    })
                    .collect();
                self.normal(|r| {
                    r.txn = Some(pb::TxnRequest { success: puts, ..Default::default() });
                })
            }
            14 if self.revision > 100 => {
                let revision = self.revision - 60;
                self.normal(|r| {
                    r.compaction = Some(pb::CompactionRequest { revision, ..Default::default() });
                })
            }
            15 => {
                let raise = index.is_multiple_of(2);
                self.normal(|r| {
                    r.alarm = Some(pb::AlarmRequest {
                        action: if raise { 1 } else { 2 },
                        member_id: me.0 ^ 1,
                        alarm: pb::AlarmType::Nospace as i32,
                    });
                })
            }
            _ => {
                let put = self.put();
                self.normal(|r| r.put = Some(put))
            }
        }
    }
}

/// Applies an entry, and runs a compaction that it starts.
pub(crate) fn apply(machine: &mut Machine, entry: &Entry) -> anyhow::Result<()> {
    let applied = machine.apply(entry, |_| false)?;
    if let Some(batch) = applied.batch {
        machine.backend().append(batch);
    }
    while let Some((batch, _)) = machine.compaction_slice(SLICE) {
        machine.backend().append(batch);
    }
    Ok(())
}

impl Fixture {
    /// Builds the directory of a seed.
    ///
    /// # Panics
    /// The directory cannot be built, which is a bug in this program.
    #[must_use]
    pub fn new(seed: u64) -> Fixture {
        let disk = SimDisk::new(seed);
        let mut maker = FixtureBuilder::new(&disk, seed);
        let mut checkpoint = Vec::new();
        for index in 1..=ENTRIES {
            maker.add(Index(index));
            if index == CHECKPOINT {
                let written = maker
                    .machine
                    .index_checkpoint()
                    .encode(&mut |block| checkpoint.write_all(block));
                written.expect("it is in memory");
            }
        }
        maker.save();
        let mut right = BTreeMap::new();
        let mut take = |maker: &FixtureBuilder, index: u64| {
            right.insert(Index(index), replies_of(&maker.machine));
        };
        let before = disk.copy();
        take(&maker, ENTRIES);
        for index in ENTRIES + 1..=ENTRIES + AHEAD {
            maker.add(Index(index));
            maker.save();
            take(&maker, index);
        }
        // Reading the correct replies has committed the db, so use the older copy.
        let db = member_dir().join("snap/db");
        let sums = member_dir().join("mainstay/pages");
        drop(maker);
        let disk = disk.copy();
        for path in [db, sums] {
            disk.install(&path, &before.contents(&path).expect("it is there"));
        }
        let snapshot = snapshot_file(&before);
        Fixture {
            disk,
            without_unacknowledged: before,
            acknowledged: Index(ENTRIES),
            expected: right,
            index: checkpoint,
            snapshot,
        }
    }
}

fn replies_of(machine: &Machine) -> Replies {
    read_replies(machine).unwrap_or_else(|why| panic!("a sound disk: {why:?}"))
}

fn snapshot_file(disk: &SimDisk) -> Vec<u8> {
    let path = member_dir().join("snap/db");
    let reader =
        mainstay_backend::bolt::Reader::open(disk, &path).expect("a db that was just written");
    let copy = reader.file_image();
    let mut bytes = vec![0; usize::try_from(copy.len()).expect("a small db")];
    copy.read_at(0, &mut bytes).expect("a sound disk");
    let sum = Sha256::digest(&bytes);
    bytes.extend_from_slice(&sum);
    bytes
}

/// Writer of the directory.
struct FixtureBuilder {
    disk: Arc<dyn Disk>,
    machine: Machine,
    wal: Wal,
    generator: EntryGenerator,
    unsaved: Vec<Entry>,
    snapshots: Vec<Index>,
}

impl FixtureBuilder {
    fn new(disk: &SimDisk, seed: u64) -> FixtureBuilder {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let member = initial_member().id;
        let cluster = mainstay_membership::cluster_id([member]);
        disk.create_dir_all(&member_dir().join("snap")).expect("an empty disk");
        let checksums =
            ChecksumConfig { path: member_dir().join("mainstay/pages"), cluster, member, seed: 0 };
        let file = OpenOptions { no_sync: false, checksums: Some(checksums) };
        let db = member_dir().join("snap/db");
        let machine =
            Machine::open(Arc::clone(&disk), &db, file, machine_options()).expect("a new db");
        let metadata = Metadata { member, cluster };
        let options = WalOptions { segment_bytes: SEGMENT_BYTES, sync: true };
        let wal = Wal::create_with(Arc::clone(&disk), &member_dir().join("wal"), metadata, options)
            .expect("a new log");
        let author = EntryGenerator { rng: SimRng::new(!seed), revision: 1, id: 0 };
        FixtureBuilder {
            disk,
            machine,
            wal,
            generator: author,
            unsaved: Vec::new(),
            snapshots: Vec::new(),
        }
    }

    fn add(&mut self, index: Index) {
        let (kind, data) = self.generator.entry(index.0);
        let entry = Entry { term: TERM, index, kind, data };
        apply(&mut self.machine, &entry).expect("a sound entry");
        self.generator.revision = self.machine.view().revision();
        self.unsaved.push(entry);
        if self.unsaved.len() >= SAVE {
            self.save();
        }
        if index.0 <= COMMITTED && (index.0.is_multiple_of(COMMIT) || index.0 == COMMITTED) {
            self.machine.backend().commit().expect("a sound disk");
        }
        if SNAPSHOTS.contains(&index.0) {
            self.snapshot(index);
        }
    }

    fn save(&mut self) {
        let Some(last) = self.unsaved.last() else { return };
        let state = HardState { term: TERM, vote: initial_member().id, commit: last.index };
        self.wal.save(Some(&state), &self.unsaved, true).expect("a sound disk");
        self.unsaved.clear();
    }

    /// Takes a snapshot in a member's order: commit the db, write the `.snap` file, write the log's
    /// record, remove old files. Two snapshots are kept.
    fn snapshot(&mut self, index: Index) {
        self.save();
        self.machine.backend().commit().expect("a sound disk");
        let data = Bytes::from(self.machine.snapshot_v2_json());
        let conf_state = self.machine.conf_state();
        let snapshot = Snapshot { data, index, term: TERM, conf_state: conf_state.clone() };
        let dir = member_dir().join("snap");
        snap::save(&*self.disk, &dir, &snapshot).expect("a sound disk");
        let mark = SnapshotMark { index, term: TERM, conf_state: Some(conf_state) };
        self.wal.save_snapshot(&mark).expect("a sound disk");
        self.snapshots.push(index);
        if let [.., older, _] = self.snapshots[..] {
            self.wal.release_to(older).expect("nothing in the way");
            self.wal.purge(1).expect("a sound disk");
        }
        snap::purge(&*self.disk, &dir, index, 2).expect("a sound disk");
    }
}
