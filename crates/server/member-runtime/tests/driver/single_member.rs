//! A cluster of one member.

use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstay_env::{Disk, File, FsStats, LockKind, Metadata, OpenMode};
use mainstay_env_os::OsDisk;
use mainstay_member_runtime::{Driver, Handle, Options, RequestField};
use mainstay_proto::etcdserverpb as pb;
use mainstay_raft::{Message, MessageKind, Snapshot};
use mainstay_testing::{TIMEOUT, until};
use mainstay_types::limits::PEER_INBOX_BYTES_MAX;
use mainstay_types::{Index, MemberId};

use crate::clock::SkippingClock;
use crate::stalls::stall_applier;
use crate::support::{Scratch, block_on, patient};

fn start(scratch: &Scratch) -> Driver {
    start_on(scratch, OsDisk)
}

fn start_on(scratch: &Scratch, disk: impl Disk + 'static) -> Driver {
    scratch.start(Options { snapshot_count: 50, ..patient() }, disk).expect("starts")
}

async fn put(handle: &Handle, key: &str, value: &str) {
    let put = pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    handle.propose(RequestField::Put, &put).await.expect("put");
}

fn value(handle: &Handle, key: &str) -> Option<String> {
    let kv = handle.view().get(key.as_bytes()).expect("reads")?;
    Some(String::from_utf8(kv.value.to_vec()).expect("text"))
}

#[test]
fn acknowledged_writes_survive_a_restart() {
    let scratch = Scratch::new("restart");
    for round in 0..3 {
        let mut driver = start(&scratch);
        assert_eq!(driver.is_new(), round == 0);
        block_on(async {
            driver.ready().await;
            let handle = driver.handle();
            for past in 0..round {
                assert_eq!(value(&handle, &format!("k{past}-99")), Some("99".into()));
            }
            for n in 0..100 {
                put(&handle, &format!("k{round}-{n}"), &n.to_string()).await;
                assert_eq!(value(&handle, &format!("k{round}-{n}")), Some(n.to_string()));
            }
        });
        driver.stop();
    }
}

/// The apply thread is late here, so the stop finds entries in its queue.
#[test]
fn a_stop_finishes_the_work_of_the_apply_thread() {
    let scratch = Scratch::new("late");
    let clock = Arc::new(SkippingClock::default());
    let mut driver = scratch.start_with_clock(patient(), OsDisk, clock.clone()).expect("starts");
    let handle = driver.handle();
    let committed = block_on(async {
        driver.ready().await;
        stall_applier(&handle, &clock);
        let last = handle.raft_status().committed.0 + 10;
        let request = pb::PutRequest { key: "k".into(), ..Default::default() };
        let _puts: Vec<_> = (0..10).map(|_| handle.propose(RequestField::Put, &request)).collect();
        until("the puts are committed", || handle.raft_status().committed.0 >= last);
        last
    });
    let stopping = std::thread::spawn(move || driver.stop());
    until("the consensus thread has ended", || block_on(handle.progress()).is_err());
    clock.stall(None);
    stopping.join().expect("stops");
    assert!(handle.raft_status().applied.0 >= committed);
    assert_eq!(handle.backend().pending_ops(), 0, "applied rows are not in the db");
}

#[test]
fn a_founding_that_was_cut_short_before_the_first_entry_is_finished() {
    let scratch = Scratch::new("unborn");
    let driver = start(&scratch);
    let identity = driver.handle().identity();
    driver.stop();
    // An empty log, as a power cut leaves it between creating the log and the first write.
    let wal = scratch.0.join("member/wal");
    std::fs::remove_dir_all(&wal).expect("our own directory");
    let db = scratch.0.join("member/snap/db");
    std::fs::remove_file(&db).expect("our own file");
    let file = mainstay_backend::OpenOptions::default();
    drop(mainstay_backend::Backend::open(Arc::new(OsDisk), &db, file, &mut |_, _, _| {}));
    let metadata = mainstay_wal::Metadata { member: identity.member, cluster: identity.cluster };
    drop(mainstay_wal::Wal::create(Arc::new(OsDisk), &wal, metadata).expect("a log"));
    let mut driver = start(&scratch);
    block_on(async {
        driver.ready().await;
        put(&driver.handle(), "k", "v").await;
    });
    assert_eq!(driver.handle().identity(), identity);
    driver.stop();
}

/// Messages of other members wait for the consensus thread, up to a number of bytes. Processed
/// messages no longer count.
#[test]
fn messages_of_others_are_bounded_by_their_bytes() {
    let scratch = Scratch::new("inbox");
    let mut driver = start(&scratch);
    let handle = driver.handle();
    block_on(driver.ready());
    let megabyte = Bytes::from(vec![0; 1 << 20]);
    let base = Message {
        from: MemberId(9),
        to: handle.identity().member,
        term: handle.raft_status().term,
        ..Message::default()
    };
    // A snapshot older than the member's state, with its db.
    let snapshot = Snapshot { data: megabyte.clone(), index: Index(1), ..Snapshot::default() };
    std::fs::write(scratch.0.join("member/snap/0000000000000001.snap.db"), "").expect("written");
    let answer = Message { kind: MessageKind::HeartbeatResp, context: megabyte, ..base.clone() };
    let snap =
        Message { kind: MessageKind::Snap, snapshot: Some(Box::new(snapshot)), ..base.clone() };
    for message in [answer, snap] {
        // The messages stay queued until they are announced, or until the next tick.
        let fit = || (0..2_000).take_while(|_| handle.enqueue_message(message.clone()).is_ok());
        let least = (0..20).map(|_| fit().count()).min().expect("twenty");
        assert!(least <= PEER_INBOX_BYTES_MAX >> 20, "{least} megabytes wait");
        // Space is free again once the messages have been processed.
        let patience = Instant::now() + TIMEOUT;
        while fit().count() < 200 {
            assert!(Instant::now() < patience, "what was worked on still counts");
            handle.process_enqueued();
        }
    }
    driver.stop();
}

/// Rows are deleted only after the compaction is hashed. The hash's view holds every page of that
/// time, so an earlier deletion would free no space.
#[test]
fn a_compaction_deletes_no_row_before_it_is_hashed() {
    const KEYS: i64 = 40;
    let scratch = Scratch::new("hashed");
    let gate = Gate::default();
    let mut driver = start_on(&scratch, GatedDisk(gate.clone()));
    block_on(async {
        driver.ready().await;
        let handle = driver.handle();
        for n in 0..KEYS {
            // A small tree is kept in memory, where the hash would find it.
            put(&handle, "k", &n.to_string().repeat(5_000)).await;
        }
        handle.commit_backend().await.expect("commits");
        let revision = handle.view().revision();
        let compaction = pb::CompactionRequest { revision, physical: true };
        let nobody = Default::default();
        let asked = handle.compact(&nobody, &compaction);
        let beside = async {
            while !gate.is_reached() {
                tokio::task::yield_now().await;
            }
            // Each put is a turn of the thread that deletes, and the first slice is due at once.
            for n in 0..KEYS {
                put(&handle, "other", &n.to_string()).await;
            }
            handle.commit_backend().await.expect("commits");
            let finished = handle.backend().meta().expect("reads").finished_compaction;
            assert_eq!(finished, None, "rows were deleted while they were hashed");
            gate.open();
        };
        let (done, ()) = tokio::join!(asked, beside);
        done.expect("compacts");
        handle.commit_backend().await.expect("commits");
        let finished = handle.backend().meta().expect("reads").finished_compaction;
        assert_eq!(finished, Some(revision));
    });
    driver.stop();
}

/// A lone voter reads without its log, so reads would succeed on a disk that hangs. Health checks
/// of load balancers and of Kubernetes are such reads, and must fail.
#[test]
fn a_log_that_hangs_fails_reads_and_health_checks() {
    let scratch = Scratch::new("hung");
    let gate = Gate::at_log_syncs();
    gate.open();
    let clock = Arc::new(SkippingClock::default());
    let disk = GatedDisk(gate.clone());
    let mut driver = scratch.start_with_clock(patient(), disk, clock.clone()).expect("starts");
    block_on(async {
        driver.ready().await;
        let handle = driver.handle();
        // A write counts as hung after a second.
        clock.hold_after(Duration::from_millis(900));
        put(&handle, "k", "before").await;
        handle.log_synced().await.expect("nothing is under way");
        gate.shut();
        let writing = put(&handle, "k", "behind");
        let reading = async {
            while !gate.is_reached() {
                tokio::task::yield_now().await;
            }
            let logged = || tokio::time::timeout(Duration::from_millis(20), handle.log_synced());
            let read = |patience| tokio::time::timeout(patience, handle.linearizable());
            // The sync of the next segment may reach the gate before the put reaches the log.
            let check_waits = async {
                while logged().await.is_ok() {
                    tokio::task::yield_now().await;
                }
            };
            let waited = tokio::time::timeout(TIMEOUT, check_waits).await;
            waited.expect("a health check waits for the write that is under way");
            read(TIMEOUT).await.expect("other reads do not").expect("it leads");
            clock.skip(Duration::from_secs(2));
            read(Duration::from_millis(20)).await.expect_err("but for one that takes too long");
            let checked = handle.log_synced();
            gate.open();
            checked.await.expect("it goes on");
            handle.linearizable().await.expect("it goes on");
        };
        tokio::join!(writing, reading);
        assert_eq!(value(&handle, "k").as_deref(), Some("behind"));
    });
    driver.stop();
}

/// Blocks some calls of the disk until it is opened.
#[derive(Clone)]
struct Gate {
    state: Arc<(Mutex<GateState>, Condvar)>,
    blocks: BlockedCalls,
}

/// The blocked calls.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockedCalls {
    /// Reads of the thread that hashes a compaction.
    Hashing,
    /// Syncs of the log.
    LogSyncs,
}

#[derive(Default)]
struct GateState {
    reached: bool,
    open: bool,
}

impl Default for Gate {
    fn default() -> Gate {
        Gate { state: Arc::default(), blocks: BlockedCalls::Hashing }
    }
}

impl Gate {
    fn at_log_syncs() -> Gate {
        Gate { blocks: BlockedCalls::LogSyncs, ..Gate::default() }
    }

    fn pass(&self) {
        let (passing, changed) = &*self.state;
        let mut passing = passing.lock().expect("no panic holds it");
        if passing.open {
            return;
        }
        passing.reached = true;
        changed.notify_all();
        drop(changed.wait_while(passing, |passing| !passing.open).expect("no panic holds it"));
    }

    fn is_reached(&self) -> bool {
        self.state.0.lock().expect("no panic holds it").reached
    }

    fn open(&self) {
        self.state.0.lock().expect("no panic holds it").open = true;
        self.state.1.notify_all();
    }

    fn shut(&self) {
        self.state.0.lock().expect("no panic holds it").open = false;
    }
}

/// The system's disk, with a gate before some of its calls.
struct GatedDisk(Gate);

impl Disk for GatedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let is_of_log = path.parent().is_some_and(|directory| directory.ends_with("wal"));
        let syncs_wait = self.0.blocks == BlockedCalls::LogSyncs && is_of_log;
        Ok(Box::new(GatedFile { file: OsDisk.open(path, mode)?, gate: self.0.clone(), syncs_wait }))
    }
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        OsDisk.create_dir_all(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsDisk.rename(from, to)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove_file(path)
    }
    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove_dir_all(path)
    }
    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        OsDisk.list(path)
    }
    fn metadata(&self, path: &Path) -> io::Result<Option<Metadata>> {
        OsDisk.metadata(path)
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        OsDisk.sync_dir(path)
    }
    fn fs_stats(&self, path: &Path) -> io::Result<FsStats> {
        OsDisk.fs_stats(path)
    }
}

struct GatedFile {
    file: Box<dyn File>,
    gate: Gate,
    syncs_wait: bool,
}

impl File for GatedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn read_at(&self, at: u64, buf: &mut [u8]) -> io::Result<usize> {
        let is_hashing = std::thread::current().name() == Some("compact-hash");
        if self.gate.blocks == BlockedCalls::Hashing && is_hashing {
            self.gate.pass();
        }
        self.file.read_at(at, buf)
    }
    fn write_at(&self, at: u64, buf: &[u8]) -> io::Result<()> {
        self.file.write_at(at, buf)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }
    fn sync(&self) -> io::Result<()> {
        if self.syncs_wait {
            self.gate.pass();
        }
        self.file.sync()
    }
    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        self.file.try_lock(kind)
    }
}
