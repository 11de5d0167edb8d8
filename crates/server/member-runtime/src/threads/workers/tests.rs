//! Tests of the worker pool, with parts that run the closures sent to them.

use std::sync::mpsc::channel;
use std::time::Duration;

use mainstay_env_os::OsClock;
use mainstay_testing::{TIMEOUT, until};

use super::*;
use crate::threads::queue::Inbox;
use crate::threads::queue_counter::QueueCounter;

const WAIT_FOR_INPUT: NextTurn = NextTurn::OnInput(None);

type Job = Box<dyn FnOnce() -> NextTurn + Send>;

struct JobPart {
    jobs: Receiver<Job>,
    empty_turns: Arc<QueueCounter>,
}

impl Part for JobPart {
    fn turn(&mut self) -> NextTurn {
        let Some(job) = self.jobs.try_recv() else {
            self.empty_turns.add(1, Ordering::SeqCst);
            return WAIT_FOR_INPUT;
        };
        job()
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.jobs
    }
}

/// A pool of three parts. They finish when the last clone is dropped.
#[derive(Clone)]
struct TestPool {
    pool: Arc<WorkerPool>,
    inboxes: [Sender<Job>; 3],
    /// Counts the turns without a job.
    empty_turns: Arc<QueueCounter>,
}

impl TestPool {
    fn start() -> TestPool {
        let pool = WorkerPool::new(Arc::new(OsClock::new()));
        let empty_turns = Arc::new(QueueCounter::new(0));
        let inboxes = std::array::from_fn(|_| {
            let (inbox, jobs) = bounded(usize::MAX);
            let part = Box::new(JobPart { jobs, empty_turns: Arc::clone(&empty_turns) });
            pool.spawn("worker", "part", part, None).expect("thread starts");
            inbox
        });
        until("all parts are idle", || pool.slots.lock().iter().all(Option::is_some));
        TestPool { pool, inboxes, empty_turns }
    }

    fn send(&self, part: usize, job: impl FnOnce(&TestPool) -> NextTurn + Send + 'static) {
        let pool = self.clone();
        self.inboxes[part].force_send(Box::new(move || job(&pool)));
    }

    /// Keeps `part` in a turn until `latch` is open.
    fn block(&self, part: usize, latch: &Latch) {
        let latch = latch.clone();
        self.send(part, move |_| {
            latch.wait();
            WAIT_FOR_INPUT
        });
    }

    /// Opens `latch` in a turn of `part`.
    fn open(&self, part: usize, latch: &Latch) {
        let latch = latch.clone();
        self.send(part, move |_| {
            latch.open();
            WAIT_FOR_INPUT
        });
    }

    /// Passes a job from part to part, and reports the thread of each of its turns.
    fn relay(&self, part: usize, turns: usize, threads: std::sync::mpsc::Sender<ThreadId>) {
        self.send(part, move |pool| {
            threads.send(thread::current().id()).expect("the test is waiting");
            begin_handoff();
            if turns > 1 {
                pool.relay((part + 1) % 3, turns - 1, threads);
            }
            WAIT_FOR_INPUT
        });
    }
}

/// A flag that stays set.
#[derive(Clone, Default)]
struct Latch(Arc<AtomicBool>);

impl Latch {
    fn open(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    fn is_open(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    /// Has no timeout, because a panic of a worker would wake other parts and hide the failure.
    fn wait(&self) {
        while !self.is_open() {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Runs `job` in part 0, and checks that the latch is opened as a result.
fn assert_latch_opens(job: fn(&TestPool, &Latch) -> NextTurn) {
    let pool = TestPool::start();
    let latch = Latch::default();
    let job_latch = latch.clone();
    pool.send(0, move |pool| job(pool, &job_latch));
    until("the latch opens", || latch.is_open());
}

#[test]
fn handoffs_between_idle_parts_stay_on_one_thread() {
    let pool = TestPool::start();
    let (sender, receiver) = channel();
    pool.relay(0, 7, sender);

    let threads: Vec<_> = (0..7).map(|_| receiver.recv_timeout(TIMEOUT).unwrap()).collect();
    assert_eq!(threads, [threads[0]; 7]);
}

#[test]
fn part_runs_while_its_former_worker_is_stalled() {
    assert_latch_opens(|pool, latch| {
        let latch = latch.clone();
        begin_handoff();
        pool.send(1, move |pool| {
            pool.open(0, &latch);
            latch.wait();
            WAIT_FOR_INPUT
        });
        WAIT_FOR_INPUT
    });
}

#[test]
fn queued_input_does_not_wait_for_successor() {
    assert_latch_opens(|pool, latch| {
        begin_handoff();
        pool.block(1, latch);
        pool.open(0, latch);
        WAIT_FOR_INPUT
    });
}

#[test]
fn successor_does_not_wait_for_next_turn() {
    assert_latch_opens(|pool, latch| {
        begin_handoff();
        pool.open(1, latch);
        pool.block(0, latch);
        WAIT_FOR_INPUT
    });
}

#[test]
fn two_successors_run_concurrently() {
    assert_latch_opens(|pool, latch| {
        begin_handoff();
        pool.open(1, latch);
        pool.block(2, latch);
        WAIT_FOR_INPUT
    });
}

#[test]
fn other_sender_wakes_successor_of_stalled_handoff() {
    assert_latch_opens(|pool, latch| {
        begin_handoff();
        pool.open(1, latch);
        thread::scope(|scope| drop(scope.spawn(|| pool.send(1, |_| WAIT_FOR_INPUT))));
        latch.wait();
        WAIT_FOR_INPUT
    });
}

#[test]
fn handoff_wakes_part_of_another_pool_immediately() {
    assert_latch_opens(|_, latch| {
        let other_pool = TestPool::start();
        begin_handoff();
        other_pool.open(1, latch);
        latch.wait();
        WAIT_FOR_INPUT
    });
}

#[test]
fn successor_runs_after_last_turn() {
    assert_latch_opens(|pool, latch| {
        begin_handoff();
        pool.open(1, latch);
        NextTurn::Never
    });
}

#[test]
fn successor_runs_after_panic_during_handoff() {
    assert_latch_opens(|pool, latch| {
        begin_handoff();
        pool.open(1, latch);
        panic!("injected");
    });
}

#[test]
fn part_with_late_input_keeps_its_worker() {
    let pool = TestPool::start();
    let idle_part = pool.pool.slots.lock()[0].take();
    let IdlePart { mut runner, worker } = idle_part.expect("the part is idle");
    // The state after two senders have set the flags, but before they have called the wakers.
    runner.wakeup_flag.store(true, Ordering::Relaxed);
    pool.pool.slots.lock()[1].as_ref().unwrap().runner.wakeup_flag.store(true, Ordering::Relaxed);

    assert!(!pool.pool.try_swap(&mut runner, 1));
    pool.pool.slots.lock()[0] = Some(IdlePart { runner, worker });
}

#[test]
fn input_does_not_interrupt_pause() {
    let pool = TestPool::start();
    let resume_at = pool.pool.clock.now() + Duration::from_millis(50);
    let (sender, receiver) = channel();
    pool.send(0, move |_| NextTurn::At(resume_at));
    pool.send(0, move |pool| {
        sender.send(pool.pool.clock.now()).expect("the test is waiting");
        WAIT_FOR_INPUT
    });
    assert!(receiver.recv_timeout(TIMEOUT).unwrap() >= resume_at);
}

#[test]
fn deadline_expires_while_successor_is_stalled() {
    let pool = TestPool::start();
    let initial_turns = pool.empty_turns.load(Ordering::SeqCst);
    let latch = Latch::default();
    let job_latch = latch.clone();
    pool.send(0, move |pool| {
        begin_handoff();
        pool.block(1, &job_latch);
        NextTurn::OnInput(Some(pool.pool.clock.now() + Duration::from_millis(50)))
    });

    until("the deadline causes a turn", || pool.empty_turns.load(Ordering::SeqCst) > initial_turns);
    latch.open();
}

/// In each round, new input races with a swap. No later input makes up for a lost wake-up.
#[test]
fn concurrent_handoffs_lose_no_wakeup() {
    let pool = TestPool::start();
    let (sender, receiver) = channel();
    for _ in 0..5_000 {
        pool.relay(0, 2, sender.clone());
        receiver.recv_timeout(TIMEOUT).expect("the first turn runs");
        pool.relay(0, 1, sender.clone());
        for _ in 0..2 {
            receiver.recv_timeout(TIMEOUT).expect("no wake-up is lost");
        }
    }
}

#[test]
fn workers_exit_when_inboxes_close() {
    let pool = TestPool::start();
    let (sender, _receiver) = channel();
    pool.relay(0, 5, sender);

    let weak_pool = Arc::downgrade(&pool.pool);
    drop(pool);
    until("all workers and parts are gone", || weak_pool.strong_count() == 0);
}
