//! Disk space of a running member: the file shrinks during traffic, a defragmentation blocks no
//! request, and a member clears its own quota alarm if configured.

use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mainstay_apply::{ApplyError, AuthInfo};
use mainstay_backend::bolt::Reader;
use mainstay_env_os::OsDisk;
use mainstay_events::{EventKind, Events};
use mainstay_member_runtime::{Driver, Handle, Options, RequestError, RequestField};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;

use crate::clock::SkippingClock;
use crate::support::{Scratch, block_on, patient};

fn start(scratch: &Scratch, options: Options) -> Driver {
    scratch.start(options, OsDisk).expect("starts")
}

async fn put(handle: &Handle, n: usize, bytes: usize) -> Result<(), RequestError> {
    let put = pb::PutRequest {
        key: format!("k{n:06}").into(),
        value: vec![n as u8; bytes].into(),
        ..Default::default()
    };
    handle.propose(RequestField::Put, &put).await.map(drop)
}

/// Puts `keys` keys, a hundred in each transaction.
async fn fill(handle: &Handle, keys: usize, bytes: usize) {
    fill_each(handle, keys, 1, bytes).await;
}

/// Puts every `step`th of `keys` keys.
async fn fill_each(handle: &Handle, keys: usize, step: usize, bytes: usize) {
    for first in (0..keys).step_by(100 * step) {
        let put = |n: usize| pb::PutRequest {
            key: format!("k{n:06}").into(),
            value: vec![n as u8; bytes].into(),
            ..Default::default()
        };
        let ops = (first..first + 100 * step)
            .step_by(step)
            .map(|n| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(n))) });
        let txn = pb::TxnRequest { success: ops.collect(), ..Default::default() };
        handle.propose(RequestField::Txn, &txn).await.expect("a transaction");
    }
}

/// Deletes all but one key in ten and compacts.
async fn delete_most(handle: &Handle, keys: usize) {
    for first in (0..keys).step_by(10) {
        let delete = pb::DeleteRangeRequest {
            key: format!("k{:06}", first + 1).into(),
            range_end: format!("k{:06}", first + 10).into(),
            ..Default::default()
        };
        handle.propose(RequestField::DeleteRange, &delete).await.expect("a deletion");
    }
    let revision = handle.view().revision();
    let compact = pb::CompactionRequest { revision, physical: true };
    handle.compact(&AuthInfo::default(), &compact).await.expect("a compaction");
}

/// Waits until `holds` returns true.
async fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < TIMEOUT, "{what}: not in {TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Checks that the file is undamaged and holds one key in ten.
fn check(scratch: &Scratch, keys: usize) {
    let reader = Reader::open(&OsDisk, &scratch.db()).expect("a bolt file");
    assert_eq!(reader.check().expect("read"), []);
    drop(reader);
    let driver = start(scratch, patient());
    let view = driver.handle().view();
    for n in 0..keys {
        let found = view.get(format!("k{n:06}").as_bytes()).expect("read").is_some();
        assert_eq!(found, n % 10 == 0, "key {n}");
    }
    driver.stop();
}

/// Puts one key again and again while a test runs.
struct BackgroundPuts {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicUsize>,
    thread: std::thread::JoinHandle<()>,
}

impl BackgroundPuts {
    fn start(handle: Handle) -> BackgroundPuts {
        let stop = Arc::new(AtomicBool::new(false));
        let done = Arc::new(AtomicUsize::new(0));
        let until = Arc::clone(&stop);
        let count = Arc::clone(&done);
        let thread = std::thread::spawn(move || {
            block_on(async {
                while !until.load(Ordering::Relaxed) {
                    put(&handle, 0, 100).await.expect("a put beside it");
                    count.fetch_add(1, Ordering::Relaxed);
                    // Where a sync costs nothing, the new revisions would fill the freed space.
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            });
        });
        BackgroundPuts { stop, done, thread }
    }

    fn count(&self) -> usize {
        self.done.load(Ordering::Relaxed)
    }

    fn end(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("every put was answered");
    }
}

#[test]
fn deleted_space_is_freed_while_puts_go_on() {
    const KEYS: usize = 20_000;
    let scratch = Scratch::new("back");
    let (sender, recorded) = std::sync::mpsc::channel();
    let events = Events::new(move |event| drop(sender.send(event)));
    let mut driver = start(&scratch, Options { events, ..patient() });
    block_on(async {
        driver.ready().await;
        let handle = driver.handle();
        fill(&handle, KEYS, 4_000).await;
        handle.commit_backend().await.expect("a commit");
        let full = handle.backend().size();
        assert!(full > 75 << 20, "{full} bytes");
        let puts = BackgroundPuts::start(handle.clone());
        let before = puts.count();
        delete_most(&handle, KEYS).await;
        let backend = handle.backend();
        let begun = Instant::now();
        wait_until("the file is small", || {
            let live = backend.size_in_use();
            if begun.elapsed() > TIMEOUT - Duration::from_secs(1) {
                let sizes = (scratch.db_bytes(), backend.size(), live);
                eprintln!("file, size, in use: {sizes:?}, {:?}", backend.shrink_progress());
            }
            live < full / 4 && backend.size() * 4 <= live * 5 && scratch.db_bytes() * 4 <= live * 5
        })
        .await;
        assert!(puts.count() > before, "puts went on");
        puts.end();
        let is_recorded =
            || recorded.try_iter().any(|event| event.kind == EventKind::Defragmentation);
        wait_until("the event of the defragmentation", is_recorded).await;
    });
    driver.stop();
    check(&scratch, KEYS);
}

#[test]
fn a_defragmentation_stops_nobody() {
    const KEYS: usize = 10_000;
    let scratch = Scratch::new("defragment");
    let mut driver = start(&scratch, patient());
    block_on(async {
        driver.ready().await;
        let handle = driver.handle();
        // The file is too small for the member to shrink it without a request.
        fill(&handle, KEYS, 1_000).await;
        delete_most(&handle, KEYS).await;
        let puts = BackgroundPuts::start(handle.clone());
        let view = handle.view();
        let one = handle.clone();
        let other = handle.clone();
        let before = puts.count();
        let both = async { tokio::join!(one.defragment(), other.defragment()) };
        assert_eq!(both.await, (Ok(()), Ok(())));
        assert!(view.get(b"k000010").expect("an old view reads on").is_some());
        wait_until("puts go on", || puts.count() > before).await;
        puts.end();
        let stats = handle.stats();
        let counted: u64 = stats.backend_defrag.counts().iter().sum();
        assert_eq!(stats.defrag_inflight.get(), 0);
        assert!((1..=2).contains(&counted), "requests that wait together share a run");
        drop(view);
        // The old view was in the way, so the file was rewritten. It then grows by whole MiB.
        let live = handle.backend().size_in_use();
        assert!(handle.backend().size() * 4 <= live * 5 && scratch.db_bytes() <= 2 * live);
        handle.defragment().await.expect("nothing to do");
    });
    driver.stop();
    check(&scratch, KEYS);
}

#[test]
fn a_defragmentation_that_meets_a_damaged_page_fails() {
    const KEYS: usize = 2_000;
    let scratch = Scratch::new("damaged");
    let mut driver = start(&scratch, patient());
    block_on(async {
        driver.ready().await;
        fill(&driver.handle(), KEYS, 1_000).await;
        delete_most(&driver.handle(), KEYS / 2).await;
    });
    // After a restart no leaf is in the cache.
    driver.stop();
    let mut driver = start(&scratch, patient());
    block_on(async {
        driver.ready().await;
        let file = std::fs::OpenOptions::new().write(true).open(scratch.db()).expect("a db");
        let bytes = std::fs::read(scratch.db()).expect("a db");
        for (at, _) in bytes.windows(7).enumerate().filter(|(_, key)| key == b"k001500") {
            file.write_all_at(b"x", at as u64).expect("written");
        }
        let result = driver.handle().defragment().await;
        assert!(matches!(result, Err(RequestError::Storage(_))), "{result:?}");
    });
    driver.stop();
}

const QUOTA: u64 = 8 << 20;
const DISARM_PERCENT: u64 = 60;

fn start_with_quota(scratch: &Scratch) -> Driver {
    let quota_bytes = QUOTA.cast_signed();
    let quota_auto_disarm_percent = DISARM_PERCENT;
    start(scratch, Options { quota_bytes, quota_auto_disarm_percent, ..patient() })
}

/// Puts keys until the quota refuses one and the alarm is raised. Returns the number of keys.
async fn exceed_quota(handle: &Handle) -> usize {
    let mut keys = 0;
    let refused = loop {
        match put(handle, keys, 4_000).await {
            Ok(()) => keys += 1,
            Err(error) => break error,
        }
        assert!(keys < 10_000, "the quota holds");
    };
    assert_eq!(refused, RequestError::Apply(ApplyError::NoSpace));
    wait_until("the alarm is raised", || !handle.alarms().list(0).is_empty()).await;
    keys
}

#[test]
fn a_member_out_of_its_quota_helps_itself_when_it_may() {
    let scratch = Scratch::new("quota");
    let mut driver = start_with_quota(&scratch);
    block_on(async {
        driver.ready().await;
        let handle = driver.handle();
        let keys = exceed_quota(&handle).await;
        // Deletions, compactions and reads are still accepted.
        assert!(handle.view().get(b"k000001").expect("read").is_some());
        delete_most(&handle, keys / 10 * 10).await;
        wait_until("the alarm is disarmed", || handle.alarms().list(0).is_empty()).await;
        assert!(handle.backend().size() <= QUOTA / 100 * DISARM_PERCENT);
        put(&handle, 1, 4_000).await.expect("there is room again");
    });
    driver.stop();
}

#[test]
fn a_db_with_an_alarm_shrinks_further_when_it_is_no_longer_near_its_quota() {
    let scratch = Scratch::new("two-steps");
    let mut driver = start_with_quota(&scratch);
    let keys = block_on(async {
        driver.ready().await;
        let handle = driver.handle();
        let keys = exceed_quota(&handle).await;
        // Keys with 62 % of the quota remain, however far the last commit has exceeded it.
        handle.commit_backend().await.expect("a commit");
        let kept = keys as u64 * (QUOTA / 100 * 62) / handle.backend().size_in_use();
        delete_most(&handle, (keys - kept as usize) / 9 * 10).await;
        wait_until("the db is not near its quota", || handle.backend().size() < QUOTA / 100 * 80)
            .await;
        keys
    });
    // A pass that is still running would go on by itself.
    driver.stop();
    let mut driver = start_with_quota(&scratch);
    block_on(async {
        driver.ready().await;
        let handle = driver.handle();
        assert!(!handle.alarms().list(0).is_empty(), "the db is still too large");
        delete_most(&handle, keys / 10 * 10).await;
        wait_until("the alarm is disarmed", || handle.alarms().list(0).is_empty()).await;
    });
    driver.stop();
}

#[test]
fn a_compaction_writes_to_the_room_that_it_makes() {
    const KEYS: usize = 16_000;
    let scratch = Scratch::new("room");
    let clock = Arc::new(SkippingClock::default());
    let pause = Duration::from_millis(10);
    let options = Options { compaction_batch: 200, compaction_pause: pause, ..patient() };
    let mut driver = scratch.start_with_clock(options, OsDisk, clock.clone()).expect("starts");
    block_on(async {
        driver.ready().await;
        let handle = driver.handle();
        fill(&handle, KEYS, 1_000).await;
        // Every other row is overwritten, so that the compaction rewrites every page.
        fill_each(&handle, KEYS, 2, 1_000).await;
        handle.backend().commit().expect("a commit");
        let full = scratch.db_bytes();
        let request = pb::CompactionRequest { revision: handle.view().revision(), physical: true };
        // One commit follows each slice, however slow the disk is.
        let slices = async {
            loop {
                // An entry of this size is applied by the apply thread, before a slice that is due.
                let unknown =
                    pb::DeleteRangeRequest { key: vec![0; 300 << 10].into(), ..Default::default() };
                handle.propose(RequestField::DeleteRange, &unknown).await.expect("a turn");
                handle.commit_backend().await.expect("a commit");
                clock.step(pause);
            }
        };
        clock.hold_after(Duration::ZERO);
        let nobody = AuthInfo::default();
        tokio::select! {
            done = handle.compact(&nobody, &request) => drop(done.expect("its end")),
            () = slices => {}
        }
        let after = scratch.db_bytes();
        assert!(after <= full + full / 8, "{after} of {full} bytes");
    });
    driver.stop();
}

#[test]
fn a_start_rewrites_the_file_when_that_frees_enough() {
    const KEYS: usize = 4_000;
    let scratch = Scratch::new("boot");
    let mut driver = start(&scratch, patient());
    block_on(async {
        driver.ready().await;
        fill(&driver.handle(), KEYS, 1_000).await;
        // Rows that are deleted before their commit never take space in the file.
        driver.handle().commit_backend().await.expect("a commit");
        delete_most(&driver.handle(), KEYS).await;
    });
    driver.stop();
    let full = scratch.db_bytes();
    let options = |mib| Options { bootstrap_defrag_threshold_mib: mib, ..patient() };
    start(&scratch, options(100)).stop();
    assert_eq!(scratch.db_bytes(), full, "that would free too little");
    start(&scratch, options(2)).stop();
    assert!(scratch.db_bytes() < full / 4, "{} of {full} bytes", scratch.db_bytes());
    check(&scratch, KEYS);
}

#[test]
fn a_physical_compaction_is_answered_at_its_end_however_long_it_takes() {
    let scratch = Scratch::new("physical");
    let pause = Duration::from_millis(100);
    let options = Options { compaction_batch: 8, compaction_pause: pause, ..Options::default() };
    let longer = options.request_timeout() + Duration::from_secs(1);
    let mut driver = start(&scratch, options);
    block_on(async {
        driver.ready().await;
        let handle = driver.handle();
        for _ in 0..8 {
            fill(&handle, 100, 10).await;
        }
        let begun = Instant::now();
        let revision = handle.view().revision();
        let request = pb::CompactionRequest { revision, physical: true };
        handle.compact(&AuthInfo::default(), &request).await.expect("its end");
        assert!(begun.elapsed() > longer, "a test of nothing: {:?}", begun.elapsed());
        handle.backend().commit().expect("a commit");
        let finished = handle.backend().meta().expect("read").finished_compaction;
        assert_eq!(finished, Some(revision));
    });
    driver.stop();
}
