//! Checks that a waiter and a releaser cannot miss each other.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use loom::sync::atomic::AtomicBool;
use loom::thread;

use super::check;
use crate::WaiterCounts;

#[derive(Default)]
struct Resource {
    is_free: AtomicBool,
    waiters: WaiterCounts<1>,
}

#[test]
fn waiter_sees_release_or_releaser_sees_waiter() {
    check(|| {
        let resource = Arc::new(Resource::default());
        let held_resource = Arc::clone(&resource);
        let releaser = thread::spawn(move || {
            held_resource.is_free.store(true, Relaxed);
            held_resource.waiters.has_waiters_after_release(|_| true)
        });

        resource.waiters.set(0, 1);
        let has_seen_release = resource.is_free.load(Relaxed);
        let has_seen_waiter = releaser.join().unwrap();
        assert!(has_seen_release || has_seen_waiter);
    });
}
