//! A member whose thread has panicked can be stopped, and loses no acknowledged write.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use mainstay_env::Clock;
use mainstay_env_os::threads::ThreadGroup;
use mainstay_env_os::{OsClock, OsDisk};
use mainstay_member_runtime::{MemberRuntime, RequestField, RuntimeOptions};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{TIMEOUT, gate_or_soak};

use crate::support::{TempDataDir, block_on, long_timeout_options};

/// Panics when the named thread has read it a number of times.
struct PanickingClock {
    clock: OsClock,
    thread_name: &'static str,
    remaining_reads: AtomicI64,
}

impl Clock for PanickingClock {
    fn now(&self) -> Duration {
        if std::thread::current().name() == Some(self.thread_name) {
            assert!(self.remaining_reads.fetch_sub(1, Ordering::Relaxed) != 0, "injected");
        }
        self.clock.now()
    }

    fn wall(&self) -> Duration {
        self.clock.wall()
    }
}

#[test]
fn panic_in_write_path_releases_member_and_keeps_acknowledged_writes() {
    let data_dir = Arc::new(TempDataDir::new("panics"));
    let mut acknowledged_revision = 0;

    for reads in 0..gate_or_soak(3, 20) {
        for thread_name in ["consensus", "log", "apply", "committer"] {
            let remaining_reads = AtomicI64::new(i64::MAX);
            let clock =
                Arc::new(PanickingClock { clock: OsClock::new(), thread_name, remaining_reads });
            let group = ThreadGroup::new(tracing::Span::none());
            let mut runtime = start_in_group(&group, &data_dir, &clock);
            assert!(block_on(runtime.ready()));
            let handle = runtime.handle();
            assert!(handle.revision() >= acknowledged_revision);

            clock.remaining_reads.store(reads * 7, Ordering::Relaxed);
            let write_until_error = async {
                let request = pb::PutRequest { key: "k".into(), ..Default::default() };
                while handle.propose(RequestField::Put, &request).await.is_ok() {
                    acknowledged_revision = handle.revision();
                }
                std::future::pending().await
            };
            let panic = block_on(async {
                tokio::select! {
                    panic = tokio::time::timeout(TIMEOUT, group.panicked()) => panic.expect(thread_name),
                    never = write_until_error => never,
                }
            });
            assert_eq!(panic.thread, thread_name);

            drop(handle);
            group.spawn("stop", || runtime.stop()).unwrap();
            group.cancel();
            assert_eq!(group.join(TIMEOUT), Ok(()), "after a panic of {thread_name}");
        }
    }
}

fn start_in_group(
    group: &ThreadGroup,
    data_dir: &Arc<TempDataDir>,
    clock: &Arc<PanickingClock>,
) -> MemberRuntime {
    let (sender, receiver) = std::sync::mpsc::channel();
    let data_dir = Arc::clone(data_dir);
    let clock = Arc::clone(clock);
    let options = RuntimeOptions { snapshot_count: 10, ..long_timeout_options() };
    let start = move || drop(sender.send(data_dir.start_with_clock(options, OsDisk, clock)));
    group.spawn("start", start).expect("thread starts");
    receiver.recv().expect("startup does not panic").expect("member starts")
}
