//! Tests of disk space management: the database shrinks under load, defragmentation does not
//! block requests, and a member disarms its own quota alarm if configured to.

use std::assert_matches;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mainstay_apply::{ApplyError, AuthInfo};
use mainstay_backend::bolt::BoltReader;
use mainstay_env_os::OsDisk;
use mainstay_events::{EventKind, EventSink};
use mainstay_member_runtime::{
    MemberHandle, MemberRuntime, RequestError, RequestField, RuntimeOptions,
};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;

use crate::clock::ControlledClock;
use crate::support::{TempDataDir, block_on, long_timeout_options};

fn start_member(data_dir: &TempDataDir, options: RuntimeOptions) -> MemberRuntime {
    data_dir.start(options, OsDisk).expect("member starts")
}

async fn put(
    handle: &MemberHandle,
    key_index: usize,
    value_len: usize,
) -> Result<(), RequestError> {
    let request = pb::PutRequest {
        key: format!("k{key_index:06}").into(),
        value: vec![key_index as u8; value_len].into(),
        ..Default::default()
    };
    handle.propose(RequestField::Put, &request).await.map(drop)
}

/// Writes `key_count` keys in transactions of 100 puts.
async fn put_keys(handle: &MemberHandle, key_count: usize, value_len: usize) {
    put_every_nth_key(handle, key_count, 1, value_len).await;
}

/// Writes the keys in `0..key_count` whose index is a multiple of `step`.
async fn put_every_nth_key(handle: &MemberHandle, key_count: usize, step: usize, value_len: usize) {
    for batch_start in (0..key_count).step_by(100 * step) {
        let put_request = |key_index: usize| pb::PutRequest {
            key: format!("k{key_index:06}").into(),
            value: vec![key_index as u8; value_len].into(),
            ..Default::default()
        };
        let ops =
            (batch_start..batch_start + 100 * step).step_by(step).map(|key_index| pb::RequestOp {
                request: Some(pb::request_op::Request::RequestPut(put_request(key_index))),
            });
        let txn = pb::TxnRequest { success: ops.collect(), ..Default::default() };
        handle.propose(RequestField::Txn, &txn).await.expect("transaction succeeds");
    }
}

/// Deletes nine out of every ten keys, then compacts.
async fn delete_most_keys_and_compact(handle: &MemberHandle, key_count: usize) {
    for batch_start in (0..key_count).step_by(10) {
        let request = pb::DeleteRangeRequest {
            key: format!("k{:06}", batch_start + 1).into(),
            range_end: format!("k{:06}", batch_start + 10).into(),
            ..Default::default()
        };
        handle.propose(RequestField::DeleteRange, &request).await.expect("delete succeeds");
    }

    let revision = handle.revision();
    let request = pb::CompactionRequest { revision, physical: true };
    handle.compact(&AuthInfo::default(), &request).await.expect("compaction succeeds");
}

/// Waits until `condition` returns true.
async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(
            started_at.elapsed() < TIMEOUT,
            "timed out after {TIMEOUT:?} waiting until {description}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Asserts that the database file is intact and contains exactly every tenth key.
fn assert_every_tenth_key_remains(data_dir: &TempDataDir, key_count: usize) {
    let reader = BoltReader::open(&OsDisk, &data_dir.db_path()).expect("database opens");
    assert_eq!(reader.check().expect("read succeeds"), []);
    drop(reader);

    let runtime = start_member(data_dir, long_timeout_options());
    let view = runtime.handle().view().expect("view is loaded");
    for n in 0..key_count {
        let is_present = view.get(format!("k{n:06}").as_bytes()).expect("read succeeds").is_some();
        assert_eq!(is_present, n % 10 == 0, "key {n}");
    }
    runtime.stop();
}

/// A thread that repeatedly overwrites one key while a test runs.
struct BackgroundPuts {
    should_stop: Arc<AtomicBool>,
    put_count: Arc<AtomicUsize>,
    thread: std::thread::JoinHandle<()>,
}

impl BackgroundPuts {
    fn start(handle: MemberHandle) -> BackgroundPuts {
        let should_stop = Arc::new(AtomicBool::new(false));
        let put_count = Arc::new(AtomicUsize::new(0));

        let put_loop = {
            let should_stop = Arc::clone(&should_stop);
            let put_count = Arc::clone(&put_count);
            async move {
                while !should_stop.load(Ordering::Relaxed) {
                    put(&handle, 0, 100).await.expect("background put succeeds");
                    put_count.fetch_add(1, Ordering::Relaxed);
                    // Throttle, or on a fast disk new revisions would fill the freed space.
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            }
        };
        let thread = std::thread::spawn(move || block_on(put_loop));
        BackgroundPuts { should_stop, put_count, thread }
    }

    fn count(&self) -> usize {
        self.put_count.load(Ordering::Relaxed)
    }

    fn stop(self) {
        self.should_stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("all background puts succeed");
    }
}

#[test]
fn db_file_shrinks_automatically_during_concurrent_puts() {
    const KEY_COUNT: usize = 20_000;
    let data_dir = TempDataDir::new("back");
    let (sender, event_receiver) = std::sync::mpsc::channel();
    let events = EventSink::new(move |event| drop(sender.send(event)));
    let clock = Arc::new(ControlledClock::default());
    // The request timeout derives from this one, and must not end when the clock advances.
    let election_timeout = Duration::from_hours(1);
    let options = RuntimeOptions { events, election_timeout, ..long_timeout_options() };
    let mut runtime =
        data_dir.start_with_clock(options, OsDisk, clock.clone()).expect("member starts");

    block_on(async {
        runtime.ready().await;
        let handle = runtime.handle();
        put_keys(&handle, KEY_COUNT, 4_000).await;
        handle.commit_backend().await.expect("commit succeeds");
        let initial_bytes = handle.backend().size();
        assert!(initial_bytes > 75 << 20, "{initial_bytes} bytes");

        let puts = BackgroundPuts::start(handle.clone());
        let initial_put_count = puts.count();
        delete_most_keys_and_compact(&handle, KEY_COUNT).await;

        let backend = handle.backend();
        wait_until("the space is free", || backend.size_in_use() < initial_bytes / 4).await;
        clock.advance(Duration::from_mins(10));

        let started_at = Instant::now();
        wait_until("the file has shrunk", || {
            let live_bytes = backend.size_in_use();
            if started_at.elapsed() > TIMEOUT - Duration::from_secs(1) {
                let sizes = (data_dir.db_file_len(), backend.size(), live_bytes);
                eprintln!("file, size, in use: {sizes:?}, {:?}", backend.shrink_progress());
            }
            live_bytes < initial_bytes / 4
                && backend.size() * 4 <= live_bytes * 5
                && data_dir.db_file_len() * 4 <= live_bytes * 5
        })
        .await;
        assert!(puts.count() > initial_put_count, "puts continued while the file shrank");
        puts.stop();

        let has_defrag_event =
            || event_receiver.try_iter().any(|event| event.kind == EventKind::Defragmentation);
        wait_until("a defragmentation event is recorded", has_defrag_event).await;
    });

    runtime.stop();
    assert_every_tenth_key_remains(&data_dir, KEY_COUNT);
}

#[test]
fn defragment_does_not_block_reads_or_writes() {
    const KEY_COUNT: usize = 10_000;
    let data_dir = TempDataDir::new("defragment");
    let mut runtime = start_member(&data_dir, long_timeout_options());

    block_on(async {
        runtime.ready().await;
        let handle = runtime.handle();
        // The file is too small for the member to shrink it without a request.
        put_keys(&handle, KEY_COUNT, 1_000).await;
        delete_most_keys_and_compact(&handle, KEY_COUNT).await;

        let puts = BackgroundPuts::start(handle.clone());
        let view = handle.view().expect("view is loaded");
        let first_client = handle.clone();
        let second_client = handle.clone();
        let initial_put_count = puts.count();
        let results = tokio::join!(first_client.defragment(), second_client.defragment());
        assert_eq!(results, (Ok(()), Ok(())));
        assert!(view.get(b"k000010").expect("old view is still readable").is_some());
        wait_until("more puts complete", || puts.count() > initial_put_count).await;
        puts.stop();

        let stats = handle.stats();
        let defrag_count: u64 = stats.backend_defrag.counts().iter().sum();
        assert_eq!(stats.defrag_inflight.get(), 0);
        assert!((1..=2).contains(&defrag_count), "concurrent requests may share a run");
        drop(view);

        // The old view kept its pages in use, so defragmentation had to write a new file. A file
        // grows in whole MiB, so the bound on its length is looser than that on the database size.
        let live_bytes = handle.backend().size_in_use();
        assert!(handle.backend().size() * 4 <= live_bytes * 5);
        assert!(data_dir.db_file_len() <= 2 * live_bytes);
        handle.defragment().await.expect("repeated defragmentation succeeds");
    });

    runtime.stop();
    assert_every_tenth_key_remains(&data_dir, KEY_COUNT);
}

#[test]
fn defragment_fails_on_damaged_page() {
    const KEY_COUNT: usize = 2_000;
    let data_dir = TempDataDir::new("damaged");
    let mut runtime = start_member(&data_dir, long_timeout_options());
    block_on(async {
        runtime.ready().await;
        put_keys(&runtime.handle(), KEY_COUNT, 1_000).await;
        delete_most_keys_and_compact(&runtime.handle(), KEY_COUNT / 2).await;
    });

    // Restart, so that no leaf page is cached.
    runtime.stop();
    let mut runtime = start_member(&data_dir, long_timeout_options());
    block_on(async {
        runtime.ready().await;
        let file = std::fs::OpenOptions::new()
            .write(true)
            .open(data_dir.db_path())
            .expect("database file exists");
        let bytes = std::fs::read(data_dir.db_path()).expect("database file exists");
        for (offset, _) in bytes.windows(7).enumerate().filter(|(_, key)| key == b"k001500") {
            file.write_all_at(b"x", offset as u64).expect("write succeeds");
        }

        let result = runtime.handle().defragment().await;
        assert_matches!(result, Err(RequestError::Storage(_)));
    });
    runtime.stop();
}

const QUOTA_BYTES: u64 = 8 << 20;
const DISARM_PERCENT: u64 = 60;

fn start_with_quota(data_dir: &TempDataDir) -> MemberRuntime {
    let quota_bytes = QUOTA_BYTES.cast_signed();
    let quota_auto_disarm_percent = DISARM_PERCENT;
    start_member(
        data_dir,
        RuntimeOptions { quota_bytes, quota_auto_disarm_percent, ..long_timeout_options() },
    )
}

/// Writes keys until the quota is exceeded and NOSPACE is raised. Returns the number written.
async fn exceed_quota(handle: &MemberHandle) -> usize {
    let mut key_count = 0;
    let error = loop {
        match put(handle, key_count, 4_000).await {
            Ok(()) => key_count += 1,
            Err(error) => break error,
        }
        assert!(key_count < 10_000, "the quota was not enforced");
    };

    assert_eq!(error, RequestError::Apply(ApplyError::NoSpace));
    wait_until("the alarm is raised", || !handle.alarms().list(0).is_empty()).await;
    key_count
}

#[test]
fn quota_alarm_is_disarmed_automatically_after_db_shrinks() {
    let data_dir = TempDataDir::new("quota");
    let mut runtime = start_with_quota(&data_dir);
    block_on(async {
        runtime.ready().await;
        let handle = runtime.handle();
        let key_count = exceed_quota(&handle).await;

        // Deletions, compactions and reads are still accepted.
        assert!(
            handle
                .view()
                .expect("view is loaded")
                .get(b"k000001")
                .expect("read succeeds")
                .is_some()
        );
        delete_most_keys_and_compact(&handle, key_count / 10 * 10).await;
        wait_until("the alarm is disarmed", || handle.alarms().list(0).is_empty()).await;
        assert!(handle.backend().size() <= QUOTA_BYTES / 100 * DISARM_PERCENT);
        put(&handle, 1, 4_000).await.expect("writes are accepted again");
    });
    runtime.stop();
}

/// Shrinking must continue even though the database is no longer close to its quota.
#[test]
fn db_keeps_shrinking_until_quota_alarm_is_disarmed() {
    let data_dir = TempDataDir::new("two-steps");
    let mut runtime = start_with_quota(&data_dir);
    let key_count = block_on(async {
        runtime.ready().await;
        let handle = runtime.handle();
        let key_count = exceed_quota(&handle).await;

        // Keep enough keys to fill 62% of the quota, however far the last commit exceeded it.
        handle.commit_backend().await.expect("commit succeeds");
        let keys_to_keep =
            key_count as u64 * (QUOTA_BYTES / 100 * 62) / handle.backend().size_in_use();
        delete_most_keys_and_compact(&handle, (key_count - keys_to_keep as usize) / 9 * 10).await;
        wait_until("the db is not near its quota", || {
            handle.backend().size() < QUOTA_BYTES / 100 * 80
        })
        .await;
        key_count
    });

    // Restart to end the current shrink pass, so that the member must decide to start another.
    runtime.stop();
    let mut runtime = start_with_quota(&data_dir);
    block_on(async {
        runtime.ready().await;
        let handle = runtime.handle();
        assert!(!handle.alarms().list(0).is_empty(), "the db is still too large");
        delete_most_keys_and_compact(&handle, key_count / 10 * 10).await;
        wait_until("the alarm is disarmed", || handle.alarms().list(0).is_empty()).await;
    });
    runtime.stop();
}

#[test]
fn compaction_reuses_freed_pages_instead_of_growing_file() {
    const KEY_COUNT: usize = 16_000;
    let data_dir = TempDataDir::new("room");
    let clock = Arc::new(ControlledClock::default());
    let compaction_pause = Duration::from_millis(10);
    let options =
        RuntimeOptions { compaction_batch: 200, compaction_pause, ..long_timeout_options() };
    let mut runtime =
        data_dir.start_with_clock(options, OsDisk, clock.clone()).expect("member starts");

    block_on(async {
        runtime.ready().await;
        let handle = runtime.handle();
        put_keys(&handle, KEY_COUNT, 1_000).await;
        // Every other row is overwritten, so that the compaction rewrites every page.
        put_every_nth_key(&handle, KEY_COUNT, 2, 1_000).await;
        handle.backend().commit().expect("commit succeeds");
        let initial_bytes = data_dir.db_file_len();

        let request = pb::CompactionRequest { revision: handle.revision(), physical: true };
        // Commit once after each compaction batch, regardless of the disk's speed.
        let drive_compaction = async {
            loop {
                // This entry is too large to apply inline. It wakes the apply thread,
                // which then also runs any compaction batch that is due.
                let noop_delete =
                    pb::DeleteRangeRequest { key: vec![0; 300 << 10].into(), ..Default::default() };
                handle
                    .propose(RequestField::DeleteRange, &noop_delete)
                    .await
                    .expect("delete succeeds");
                handle.commit_backend().await.expect("commit succeeds");
                clock.advance(compaction_pause);
            }
        };

        clock.freeze_after(Duration::ZERO);
        let anonymous_user = AuthInfo::default();
        tokio::select! {
            result = handle.compact(&anonymous_user, &request) => {
                result.expect("compaction completes");
            }
            () = drive_compaction => {}
        }

        let final_bytes = data_dir.db_file_len();
        assert!(
            final_bytes <= initial_bytes + initial_bytes / 8,
            "{final_bytes} of {initial_bytes} bytes"
        );
    });
    runtime.stop();
}

#[test]
fn startup_defragments_only_above_bootstrap_defrag_threshold() {
    const KEY_COUNT: usize = 4_000;
    let data_dir = TempDataDir::new("boot");
    let mut runtime = start_member(&data_dir, long_timeout_options());
    block_on(async {
        runtime.ready().await;
        put_keys(&runtime.handle(), KEY_COUNT, 1_000).await;
        // Rows that are deleted before their commit never take space in the file.
        runtime.handle().commit_backend().await.expect("commit succeeds");
        delete_most_keys_and_compact(&runtime.handle(), KEY_COUNT).await;
    });
    runtime.stop();

    let initial_bytes = data_dir.db_file_len();
    let options_with_threshold =
        |mib| RuntimeOptions { bootstrap_defrag_threshold_mib: mib, ..long_timeout_options() };
    start_member(&data_dir, options_with_threshold(100)).stop();
    assert_eq!(data_dir.db_file_len(), initial_bytes, "the free space is below the threshold");

    start_member(&data_dir, options_with_threshold(2)).stop();
    assert!(
        data_dir.db_file_len() < initial_bytes / 4,
        "{} of {initial_bytes} bytes",
        data_dir.db_file_len()
    );
    assert_every_tenth_key_remains(&data_dir, KEY_COUNT);
}

#[test]
fn physical_compaction_may_run_longer_than_request_timeout() {
    let data_dir = TempDataDir::new("physical");
    let compaction_pause = Duration::from_millis(100);
    let options =
        RuntimeOptions { compaction_batch: 8, compaction_pause, ..RuntimeOptions::default() };
    let min_duration = options.request_timeout() + Duration::from_secs(1);
    let mut runtime = start_member(&data_dir, options);

    block_on(async {
        runtime.ready().await;
        let handle = runtime.handle();
        for _ in 0..8 {
            put_keys(&handle, 100, 10).await;
        }

        let started_at = Instant::now();
        let revision = handle.revision();
        let request = pb::CompactionRequest { revision, physical: true };
        handle.compact(&AuthInfo::default(), &request).await.expect("compaction completes");
        assert!(
            started_at.elapsed() > min_duration,
            "compaction was too fast to test the timeout: {:?}",
            started_at.elapsed()
        );

        handle.backend().commit().expect("commit succeeds");
        let finished_compaction =
            handle.backend().meta().expect("read succeeds").finished_compaction;
        assert_eq!(finished_compaction, Some(revision));
    });
    runtime.stop();
}
