//! Checks that some thread sees every input to a combining lock, with a counter in place of Raft.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use loom::sync::atomic::AtomicUsize;
use loom::thread;

use super::check;
use crate::CombiningLock;
use crate::queue::{Inbox, Receiver, Sender, bounded};

/// Input that bypasses the queue, as the applied index does. Only the lock orders its accesses.
struct Progress {
    reported: AtomicUsize,
    seen: CombiningLock<usize>,
}

impl Progress {
    fn new() -> Arc<Progress> {
        Arc::new(Progress { reported: AtomicUsize::new(0), seen: CombiningLock::new(0) })
    }

    fn run_pass(&self, seen: &mut usize) -> ControlFlow<()> {
        *seen = self.reported.load(Relaxed);
        ControlFlow::Continue(())
    }

    fn report(&self) {
        self.reported.fetch_add(1, Relaxed);
        self.seen.combine(4, |seen| self.run_pass(seen), || panic!("more passes than inputs"));
    }
}

#[test]
fn holder_sees_input_of_threads_that_find_lock_taken() {
    check(|| {
        let progress = Progress::new();
        let reporters = [Arc::clone(&progress), Arc::clone(&progress)]
            .map(|progress| thread::spawn(move || progress.report()));

        progress.report();
        for reporter in reporters {
            reporter.join().unwrap();
        }
        assert_eq!(*progress.seen.lock(), 3);
    });
}

#[test]
fn owner_sees_input_that_arrives_during_its_pass() {
    check(|| {
        let progress = Progress::new();
        let shared_progress = Arc::clone(&progress);
        let reporter = thread::spawn(move || shared_progress.report());

        while progress.seen.run_owner_pass(|seen| progress.run_pass(seen)).needs_recheck {}
        reporter.join().unwrap();
        assert_eq!(*progress.seen.lock(), 1);
    });
}

enum Command {
    Work,
    Wake,
}

/// A lock with a queue and a sleeping owner. It stops once all expected work has been processed.
struct Service {
    remaining_work: CombiningLock<usize>,
    sender: Sender<Command>,
    receiver: Receiver<Command>,
}

impl Service {
    fn run_pass(&self, remaining_work: &mut usize) -> ControlFlow<()> {
        while let Some(command) = self.receiver.try_recv() {
            if matches!(command, Command::Work) {
                *remaining_work -= 1;
            }
        }
        if *remaining_work == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn submit(&self) {
        self.sender.try_send_without_wakeup(Command::Work).expect("the queue has capacity");
        let wake_owner = || self.sender.force_send(Command::Wake);
        self.remaining_work.combine(1, |work| self.run_pass(work), wake_owner);
    }

    fn run_owner(&self) {
        loop {
            let outcome = self.remaining_work.run_owner_pass(|work| self.run_pass(work));
            if outcome.result.is_break() {
                return;
            }
            if !outcome.needs_recheck {
                self.receiver.wait(None);
            }
        }
    }
}

#[test]
fn owner_wakes_for_leftover_work_and_for_shutdown() {
    check(|| {
        let (sender, receiver) = bounded(4);
        let service = Arc::new(Service { remaining_work: CombiningLock::new(2), sender, receiver });
        let clients = [Arc::clone(&service), Arc::clone(&service)]
            .map(|service| thread::spawn(move || service.submit()));

        service.run_owner();
        for client in clients {
            client.join().unwrap();
        }
    });
}
