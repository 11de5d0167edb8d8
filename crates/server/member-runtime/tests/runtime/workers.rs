//! The log, apply and watch parts of a real member share their threads.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::thread::ThreadId;
use std::time::Duration;

use mainstay_env::Clock;
use mainstay_env_os::threads::current_role;
use mainstay_env_os::{OsClock, OsDisk};
use mainstay_limits::memory::ClientBudget;
use mainstay_member_runtime::{RequestField, WatchClient};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::until;
use parking_lot::Mutex;

use crate::support::{TempDataDir, block_on, long_timeout_options};

/// Records in which roles each thread reads it.
#[derive(Default)]
struct RecordingClock {
    clock: OsClock,
    roles: Mutex<HashMap<ThreadId, BTreeSet<String>>>,
}

impl Clock for RecordingClock {
    fn now(&self) -> Duration {
        self.roles.lock().entry(std::thread::current().id()).or_default().insert(current_role());
        self.clock.now()
    }

    fn wall(&self) -> Duration {
        self.clock.wall()
    }
}

#[test]
fn one_thread_logs_applies_and_delivers_isolated_put() {
    let data_dir = TempDataDir::new("workers");
    let clock = Arc::new(RecordingClock::default());
    let options = long_timeout_options();
    let memory = ClientBudget::new(&options.memory, "test");
    let mut runtime = data_dir.start_with_clock(options, OsDisk, clock.clone()).unwrap();
    assert!(block_on(runtime.ready()));
    let handle = runtime.handle();
    let _stream = handle.watch_stream(WatchClient { name: None, memory, needs_copies: false });

    // A put that coincides with other work takes more threads.
    let request = pb::PutRequest { key: "k".into(), ..Default::default() };
    until("one thread has run all three parts", || {
        let roles_of_last_put = std::mem::take(&mut *clock.roles.lock());
        block_on(handle.propose(RequestField::Put, &request)).expect("put succeeds");
        roles_of_last_put.values().any(|roles| roles.iter().eq(["apply", "log", "watch"]))
    });
    runtime.stop();
}
