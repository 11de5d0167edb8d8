//! A member that fails stops by itself, tells its host why, and leaves other members running.

use std::assert_matches;
use std::io;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_embed::{Etcd, ShutdownError, StartError, StopCause};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{TestDirectory, until_some};

use crate::support::{
    call, config, has_key, list_members, new_runtime, put, start, start_cluster, try_put,
};

/// Member names, each with the log message at which that member panics.
const PANICS: [(&str, &str); 4] = [
    ("panics-in-startup", "now serving peer/client/metrics"),
    ("panics-in-shutdown", "closing etcd server"),
    ("panics-in-task", "starting defragment"),
    ("panics-in-thread", "storing new hash"),
];

/// While this is locked, the member named `stalls-in-shutdown` cannot shut down.
pub(crate) static SHUTDOWN_STALL: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// A log destination that injects [`PANICS`] and [`SHUTDOWN_STALL`]. Each line contains the span of
/// its member.
pub(crate) struct FaultyLog;

impl FaultyLog {
    pub(crate) fn install() {
        static ONCE: Once = Once::new();
        ONCE.call_once(|| {
            tracing_subscriber::fmt().with_ansi(false).with_writer(|| FaultyLog).init()
        });
    }
}

impl io::Write for FaultyLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // After a panic, the subscriber repeats the line in front of the thread's next one.
        static INJECTED: [AtomicBool; PANICS.len()] =
            [const { AtomicBool::new(false) }; PANICS.len()];

        let line = String::from_utf8_lossy(bytes);
        if line.contains("stalls-in-shutdown") && line.contains("closing etcd server") {
            drop(SHUTDOWN_STALL.lock());
        }
        for ((name, message), is_injected) in PANICS.into_iter().zip(&INJECTED) {
            let span = format!("etcd{{name={name:?}}}");
            if line.contains(&span) && line.contains(message) {
                assert!(is_injected.swap(true, Ordering::Relaxed), "injected");
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn panic_in_thread_or_task_stops_only_its_member() {
    FaultyLog::install();
    let dir = TestDirectory::new("embed-panic");
    let bystander = start(config(dir.path(), "bystander", &[]));

    for (name, expected_thread) in
        [("panics-in-task", "shard-"), ("panics-in-thread", "compact-hash")]
    {
        let etcd = start(config(dir.path(), name, &[]));
        put(&etcd, "key");
        call(&etcd, async |client| {
            client.maintenance().defragment(pb::DefragmentRequest {}).await?;
            client.kv().compact(pb::CompactionRequest { revision: 2, physical: true }).await
        });

        let cause = until_some("the member stops", || etcd.stop_cause());
        let StopCause::Panicked(message) = &cause else { panic!("{cause:?}") };
        assert!(message.contains(&format!("on thread {expected_thread}")), "{message}");
        assert!(message.ends_with(": injected"), "{message}");
        assert!(!try_put(&etcd, "after-panic"));
        assert_eq!(etcd.shutdown_blocking(), Err(ShutdownError::Failed(cause)));

        let renamed = config(dir.path(), name, &["--name=recovered"]);
        assert!(has_key(&start(renamed), "key"));
        put(&bystander, name);
    }
    assert_eq!(bystander.shutdown_blocking(), Ok(()));
}

#[test]
fn panic_during_startup_or_shutdown_releases_data_directory() {
    FaultyLog::install();
    let dir = TestDirectory::new("embed-control-panic");

    let result = Etcd::start_blocking(config(dir.path(), "a", &["--name=panics-in-startup"]));
    assert_matches!(result, Err(StartError::Panicked(_)));

    let result = start(config(dir.path(), "a", &["--name=panics-in-shutdown"])).shutdown_blocking();
    assert_matches!(result, Err(ShutdownError::Failed(StopCause::Panicked(_))));

    put(&start(config(dir.path(), "a", &[])), "key");
}

#[test]
fn fatal_disk_error_is_reported_to_host() {
    let dir = TestDirectory::new("embed-fatal");
    let etcd = start(config(dir.path(), "a", &["--snapshot-count=20"]));

    std::fs::rename(dir.path().join("a/member/snap"), dir.path().join("moved")).unwrap();
    let cause = until_some("saving a snapshot fails", || {
        try_put(&etcd, "key");
        etcd.stop_cause()
    });

    assert_matches!(&cause, StopCause::Failed(message) if message.contains("snap"));
    assert_eq!(new_runtime().block_on(etcd.stopped()), cause);
    assert_eq!(new_runtime().block_on(etcd.ready()), Err(cause.clone()));
    assert_eq!(etcd.shutdown_blocking(), Err(ShutdownError::Failed(cause)));
}

#[test]
fn removed_member_stops_without_error() {
    let dir = TestDirectory::new("embed-removed");
    let args = ["--strict-reconfig-check=false"];
    let mut members = start_cluster(["a", "b", "c"].map(|name| config(dir.path(), name, &args)));
    let removed_member = members.remove(0);
    let id = list_members(&members[0]).iter().find(|member| member.name == "a").unwrap().id;

    let cause = until_some("the member stops", || {
        call(&members[0], async |client| {
            client.cluster().member_remove(pb::MemberRemoveRequest { id }).await
        });
        removed_member.stop_cause()
    });

    assert_eq!(cause, StopCause::Removed);
    assert_eq!(removed_member.shutdown_blocking(), Ok(()));
    put(&members[0], "key");
}
