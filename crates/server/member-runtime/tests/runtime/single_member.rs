//! Tests of a single-member cluster.

use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstay_env::{Disk, File, FileMetadata, FsStats, LockKind, OpenMode};
use mainstay_env_os::OsDisk;
use mainstay_member_runtime::{
    Bootstrap, MemberHandle, MemberRuntime, RequestField, RuntimeOptions,
};
use mainstay_proto::etcdserverpb as pb;
use mainstay_raft::{Message, MessageKind, Snapshot};
use mainstay_testing::{TIMEOUT, until};
use mainstay_types::limits::PEER_INBOX_BYTES_MAX;
use mainstay_types::{Index, MemberId};

use crate::clock::ControlledClock;
use crate::stalls::stall_applier;
use crate::support::{TempDataDir, block_on, long_timeout_options};

fn start_member(data_dir: &TempDataDir) -> MemberRuntime {
    start_with_disk(data_dir, OsDisk)
}

fn start_with_disk(data_dir: &TempDataDir, disk: impl Disk + 'static) -> MemberRuntime {
    data_dir
        .start(RuntimeOptions { snapshot_count: 50, ..long_timeout_options() }, disk)
        .expect("member starts")
}

async fn put(handle: &MemberHandle, key: &str, value: &str) {
    let request = pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    handle.propose(RequestField::Put, &request).await.expect("put succeeds");
}

fn read_value(handle: &MemberHandle, key: &str) -> Option<String> {
    let kv = handle.view().expect("view is loaded").get(key.as_bytes()).expect("read succeeds")?;
    Some(String::from_utf8(kv.value.to_vec()).expect("value is UTF-8"))
}

#[test]
fn acknowledged_writes_survive_restart() {
    let data_dir = TempDataDir::new("restart");
    for run in 0..3 {
        let mut runtime = start_member(&data_dir);
        assert_eq!(runtime.is_new(), run == 0);
        block_on(async {
            runtime.ready().await;
            let handle = runtime.handle();
            for earlier_run in 0..run {
                assert_eq!(read_value(&handle, &format!("k{earlier_run}-99")), Some("99".into()));
            }

            for n in 0..100 {
                put(&handle, &format!("k{run}-{n}"), &n.to_string()).await;
                assert_eq!(read_value(&handle, &format!("k{run}-{n}")), Some(n.to_string()));
            }
        });
        runtime.stop();
    }
}

/// The applier is stalled, so its queue still contains entries when shutdown begins.
#[test]
fn shutdown_applies_and_commits_queued_entries() {
    let data_dir = TempDataDir::new("late");
    let clock = Arc::new(ControlledClock::default());
    let mut runtime = data_dir
        .start_with_clock(long_timeout_options(), OsDisk, clock.clone())
        .expect("member starts");
    let handle = runtime.handle();

    let commit_index = block_on(async {
        runtime.ready().await;
        stall_applier(&handle, &clock);
        let last_index = handle.raft_status().committed.0 + 10;
        let request = pb::PutRequest { key: "k".into(), ..Default::default() };
        let _puts: Vec<_> = (0..10).map(|_| handle.propose(RequestField::Put, &request)).collect();
        until("the puts are committed", || handle.raft_status().committed.0 >= last_index);
        last_index
    });

    let shutdown_thread = std::thread::spawn(move || runtime.stop());
    until("the consensus thread has exited", || block_on(handle.replication_progress()).is_err());
    clock.set_stalled_thread(None);
    shutdown_thread.join().expect("member stops");

    assert!(handle.raft_status().applied.0 >= commit_index);
    assert_eq!(handle.backend().pending_ops(), 0, "applied rows are not in the db");
}

#[test]
fn bootstrap_interrupted_before_first_entry_completes_on_restart() {
    interrupt_bootstrap_and_restart(TempDataDir::new("unborn"), long_timeout_options());
}

/// With port 0, the peer URL and therefore the configured member ID differ at every startup.
#[test]
fn interrupted_bootstrap_of_single_member_completes_with_another_peer_url() {
    let mut options = long_timeout_options();
    let mut member = options.bootstrap.members()[0].clone();
    member.id = MemberId(member.id.0 + 1);
    member.peer_urls = vec!["http://localhost:1".into()];
    options.bootstrap = Bootstrap::New { local_id: member.id, members: vec![member] };
    interrupt_bootstrap_and_restart(TempDataDir::new("unborn-moved"), options);
}

fn interrupt_bootstrap_and_restart(data_dir: TempDataDir, restart_options: RuntimeOptions) {
    let runtime = start_member(&data_dir);
    let identity = runtime.handle().identity();
    runtime.stop();

    // Simulate a power failure between creating the WAL and writing its first entry.
    let wal_dir = data_dir.path.join("member/wal");
    std::fs::remove_dir_all(&wal_dir).expect("WAL directory is removed");
    let db_path = data_dir.path.join("member/snap/db");
    std::fs::remove_file(&db_path).expect("database file is removed");
    let open_options = mainstay_backend::BackendOptions::default();
    drop(mainstay_backend::Backend::open(
        Arc::new(OsDisk),
        &db_path,
        open_options,
        &mut |_, _, _| {},
    ));
    let metadata = mainstay_wal::WalMetadata { member: identity.member, cluster: identity.cluster };
    drop(
        mainstay_wal::Wal::create(Arc::new(OsDisk), &wal_dir, metadata).expect("WAL is accessible"),
    );

    let mut runtime = data_dir.start(restart_options, OsDisk).expect("member restarts");
    block_on(async {
        runtime.ready().await;
        put(&runtime.handle(), "k", "v").await;
    });
    assert_eq!(runtime.handle().identity(), identity);
    runtime.stop();
}

/// Only messages that are still queued for the consensus thread count toward the limit.
#[test]
fn peer_message_inbox_is_bounded_in_bytes() {
    let data_dir = TempDataDir::new("inbox");
    let mut runtime = start_member(&data_dir);
    let handle = runtime.handle();
    block_on(runtime.ready());

    let payload = Bytes::from(vec![0; 1 << 20]);
    let template = Message {
        from: MemberId(9),
        to: handle.identity().member,
        term: handle.raft_status().term,
        ..Message::default()
    };

    // A snapshot that is older than the member's state, and its database file.
    let snapshot = Snapshot { data: payload.clone(), index: Index(1), ..Snapshot::default() };
    std::fs::write(data_dir.path.join("member/snap/0000000000000001.snap.db"), "")
        .expect("write succeeds");
    let heartbeat_response =
        Message { kind: MessageKind::HeartbeatResp, context: payload, ..template.clone() };
    let snapshot_message =
        Message { kind: MessageKind::Snap, snapshot: Some(Box::new(snapshot)), ..template.clone() };

    for message in [heartbeat_response, snapshot_message] {
        // Messages stay queued until `process_enqueued` is called or the next tick occurs. A
        // tick can drain the inbox during an attempt, so take the minimum of several.
        let fill_inbox =
            || (0..2_000).take_while(|_| handle.enqueue_message(message.clone()).is_ok()).count();
        let accepted_mib = (0..20).map(|_| fill_inbox()).min().expect("range is not empty");
        assert!(accepted_mib <= PEER_INBOX_BYTES_MAX >> 20, "{accepted_mib} MiB are queued");

        // Space is free again once the messages have been processed.
        let deadline = Instant::now() + TIMEOUT;
        while fill_inbox() < 200 {
            assert!(Instant::now() < deadline, "processed messages still count toward the limit");
            handle.process_enqueued();
        }
    }
    runtime.stop();
}

/// Hashing keeps all database pages in use, so deleting rows before it ends would free no space.
#[test]
fn compaction_deletes_rows_only_after_hashing() {
    const PUT_COUNT: i64 = 40;
    let data_dir = TempDataDir::new("hashed");
    let gate = DiskGate::closed(BlockedCalls::HashReads);
    let mut runtime = start_with_disk(&data_dir, GatedDisk(gate.clone()));

    block_on(async {
        runtime.ready().await;
        let handle = runtime.handle();
        for n in 0..PUT_COUNT {
            // Use large values. A small tree stays cached, so hashing would not read the disk.
            put(&handle, "k", &n.to_string().repeat(5_000)).await;
        }
        handle.commit_backend().await.expect("commit succeeds");

        let revision = handle.revision();
        let request = pb::CompactionRequest { revision, physical: true };
        let anonymous_user = Default::default();
        let compaction = handle.compact(&anonymous_user, &request);
        let write_during_hash = async {
            while !gate.has_blocked_thread() {
                tokio::task::yield_now().await;
            }
            // Each put gives the applier a chance to delete rows, and the first batch
            // of deletions is due immediately.
            for n in 0..PUT_COUNT {
                put(&handle, "other", &n.to_string()).await;
            }
            handle.commit_backend().await.expect("commit succeeds");
            let finished_compaction =
                handle.backend().meta().expect("read succeeds").finished_compaction;
            assert_eq!(finished_compaction, None, "rows were deleted while they were hashed");
            gate.open();
        };
        let (result, ()) = tokio::join!(compaction, write_during_hash);
        result.expect("compaction succeeds");

        handle.commit_backend().await.expect("commit succeeds");
        let finished_compaction =
            handle.backend().meta().expect("read succeeds").finished_compaction;
        assert_eq!(finished_compaction, Some(revision));
    });
    runtime.stop();
}

/// A single voter does not need its WAL for reads, and its clients have no other member to use.
#[test]
fn hung_wal_sync_blocks_health_checks_but_not_reads() {
    let data_dir = TempDataDir::new("hung");
    let gate = DiskGate::closed(BlockedCalls::WalSyncs);
    gate.open();
    let clock = Arc::new(ControlledClock::default());
    let disk = GatedDisk(gate.clone());
    let mut runtime = data_dir
        .start_with_clock(long_timeout_options(), disk, clock.clone())
        .expect("member starts");

    block_on(async {
        runtime.ready().await;
        let handle = runtime.handle();
        put(&handle, "k", "before").await;
        handle.wait_for_log_sync().await.expect("no write is pending");

        gate.close();
        let blocked_put = put(&handle, "k", "behind");
        let check_reads = async {
            while !gate.has_blocked_thread() {
                tokio::task::yield_now().await;
            }
            let check_health =
                || tokio::time::timeout(Duration::from_millis(20), handle.wait_for_log_sync());

            // Retry until the put is pending. The gate may have blocked the sync of the next
            // WAL segment, before the put arrived in the log.
            let wait_for_blocked_check = async {
                while check_health().await.is_ok() {
                    tokio::task::yield_now().await;
                }
            };
            tokio::time::timeout(TIMEOUT, wait_for_blocked_check)
                .await
                .expect("health check waits for the pending write");

            clock.advance_and_resume(Duration::from_secs(2));
            tokio::time::timeout(TIMEOUT, handle.read_barrier())
                .await
                .expect("a read does not wait for the log")
                .expect("read succeeds");

            let health_check = handle.wait_for_log_sync();
            gate.open();
            health_check.await.expect("member recovers after the sync");
        };

        tokio::join!(blocked_put, check_reads);
        assert_eq!(read_value(&handle, "k").as_deref(), Some("behind"));
    });
    runtime.stop();
}

/// Blocks selected disk operations while it is closed.
#[derive(Clone)]
struct DiskGate {
    state: Arc<Mutex<GateState>>,
    state_changed: Arc<Condvar>,
    blocked_calls: BlockedCalls,
}

/// The disk operations that a [`DiskGate`] applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockedCalls {
    /// Reads by the thread that hashes compactions.
    HashReads,
    /// Syncs of files in the WAL directory.
    WalSyncs,
}

#[derive(Default)]
struct GateState {
    /// Whether any thread has arrived at the gate while it was closed.
    has_blocked_thread: bool,
    is_open: bool,
}

impl DiskGate {
    fn closed(blocked_calls: BlockedCalls) -> DiskGate {
        DiskGate { state: Arc::default(), state_changed: Arc::default(), blocked_calls }
    }

    fn wait_until_open(&self) {
        let mut state = self.state.lock().expect("lock is not poisoned");
        if state.is_open {
            return;
        }

        state.has_blocked_thread = true;
        self.state_changed.notify_all();
        while !state.is_open {
            state = self.state_changed.wait(state).expect("lock is not poisoned");
        }
    }

    fn has_blocked_thread(&self) -> bool {
        self.state.lock().expect("lock is not poisoned").has_blocked_thread
    }

    fn open(&self) {
        self.state.lock().expect("lock is not poisoned").is_open = true;
        self.state_changed.notify_all();
    }

    fn close(&self) {
        self.state.lock().expect("lock is not poisoned").is_open = false;
    }
}

/// An [`OsDisk`] whose operations can be blocked by a [`DiskGate`].
struct GatedDisk(DiskGate);

impl Disk for GatedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let is_wal_file = path.parent().is_some_and(|directory| directory.ends_with("wal"));
        let has_gated_syncs = self.0.blocked_calls == BlockedCalls::WalSyncs && is_wal_file;
        Ok(Box::new(GatedFile {
            file: OsDisk.open(path, mode)?,
            gate: self.0.clone(),
            has_gated_syncs,
        }))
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

    fn metadata(&self, path: &Path) -> io::Result<Option<FileMetadata>> {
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
    gate: DiskGate,
    has_gated_syncs: bool,
}

impl File for GatedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let is_hashing = std::thread::current().name() == Some("compact-hash");
        if self.gate.blocked_calls == BlockedCalls::HashReads && is_hashing {
            self.gate.wait_until_open();
        }
        self.file.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, buf)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }

    fn sync(&self) -> io::Result<()> {
        if self.has_gated_syncs {
            self.gate.wait_until_open();
        }
        self.file.sync()
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        self.file.try_lock(kind)
    }
}
