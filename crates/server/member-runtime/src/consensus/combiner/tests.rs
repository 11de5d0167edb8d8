//! The lock with a counter behind it, which shows when a command is lost or runs on the wrong
//! thread.

use std::sync::Arc;
use std::thread;

use mainstay_env_os::OsClock;
use mainstay_testing::TIMEOUT;
use mainstay_types::MemberId;
use parking_lot::{Condvar, Mutex};

use super::{Combiner, ConsensusPart, Work};
use crate::consensus::command::{Command, Flow};
use crate::threads::part::{self, NextTurn};
use crate::threads::queue::{Receiver, bounded};

/// Results of the turns, which outlive the counter.
#[derive(Default)]
struct Tally {
    state: Mutex<Counts>,
    changed: Condvar,
}

#[derive(Default)]
struct Counts {
    /// Number of commands from each thread.
    commands: [u64; 4],
    /// Threads that have run a turn with a command, in order.
    turns: Vec<thread::ThreadId>,
    drained: bool,
    ended: bool,
}

impl Tally {
    /// Waits until `count` commands of thread `of` have been processed.
    fn wait(&self, of: usize, count: u64) {
        let mut counts = self.state.lock();
        let waited =
            self.changed.wait_while_for(&mut counts, |now| now.commands[of] < count, TIMEOUT);
        assert!(!waited.timed_out(), "command {count} of thread {of} was left in the queue");
    }
}

/// Counts the commands `Unreachable(n)` of each thread `n`.
struct Counter {
    tally: Arc<Tally>,
    commands: Receiver<Command>,
    has_capacity: bool,
    stopping: bool,
}

impl Work for Counter {
    fn run_turn(&mut self) -> Flow {
        let mut counts = self.tally.state.lock();
        let mut is_idle = true;
        while let Some(command) = self.commands.try_recv() {
            match command {
                Command::Unreachable(MemberId(thread)) => counts.commands[thread as usize] += 1,
                Command::Stop => self.stopping = true,
                _ => continue,
            }
            is_idle = false;
        }
        if !is_idle {
            counts.turns.push(thread::current().id());
            self.tally.changed.notify_all();
        }
        if self.stopping { Flow::Stop } else { Flow::Continue }
    }

    fn next_turn(&self) -> NextTurn {
        NextTurn::OnInput(None)
    }

    fn has_capacity(&self) -> bool {
        self.has_capacity
    }

    fn drain_before_stop(&mut self) {
        self.tally.state.lock().drained = true;
    }

    fn end(&mut self) {
        self.tally.state.lock().ended = true;
        self.tally.changed.notify_all();
    }
}

/// Stops the lock's own thread, also when the test has failed.
struct StopGuard<'a>(&'a Combiner);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        // A test may have stopped the thread before.
        let _ = self.0.try_send(Command::Stop);
    }
}

/// Runs `test` beside the lock's own thread, which ends afterwards.
fn with_counter(has_capacity: bool, test: impl FnOnce(&Combiner, &Tally)) -> Counts {
    let (sender, commands) = bounded(64);
    let combiner = Arc::new(Combiner::new(sender));
    let tally = Arc::new(Tally::default());
    combiner.install(Box::new(Counter {
        tally: Arc::clone(&tally),
        commands: commands.clone(),
        has_capacity,
        stopping: false,
    }));
    let mut own = ConsensusPart { combiner: Arc::clone(&combiner), commands };
    thread::scope(|scope| {
        scope.spawn(|| part::run(&mut own, &OsClock::new(), None));
        let _stop = StopGuard(&combiner);
        test(&combiner, &tally);
    });
    std::mem::take(&mut *tally.state.lock())
}

fn count(combiner: &Combiner, of: usize) {
    let command = Command::Unreachable(MemberId(of as u64));
    combiner.try_send_unannounced(command).expect("each thread has one command in the queue");
}

/// Each thread waits for its command before it queues the next one. A command that the lock holder
/// misses would stay in the queue for ever.
#[test]
fn the_lock_holder_misses_no_command() {
    const ROUNDS: u64 = 2000;
    let counts = with_counter(true, |combiner, tally| {
        combiner.restrict_to_own_thread(false);
        thread::scope(|scope| {
            for of in 0..4 {
                scope.spawn(move || {
                    for round in 1..=ROUNDS {
                        count(combiner, of);
                        combiner.run_pending();
                        tally.wait(of, round);
                    }
                });
            }
        });
    });
    assert_eq!(counts.commands, [ROUNDS; 4]);
    assert!(counts.turns.iter().any(|thread| *thread != counts.turns[0]));
    assert!(counts.drained && counts.ended);
}

#[test]
fn a_caller_leaves_work_to_the_consensus_thread_while_the_log_lags_or_the_member_stops() {
    for (has_capacity, own_thread_only) in [(false, false), (true, true)] {
        let counts = with_counter(has_capacity, |combiner, tally| {
            combiner.restrict_to_own_thread(own_thread_only);
            for round in 1..=100 {
                count(combiner, 0);
                combiner.run_pending();
                tally.wait(0, round);
            }
        });
        assert!(counts.turns.iter().all(|thread| *thread != thread::current().id()));
    }
}

#[test]
fn a_stop_that_a_caller_processes_ends_the_consensus_thread() {
    let counts = with_counter(true, |combiner, tally| {
        combiner.restrict_to_own_thread(false);
        combiner.try_send_unannounced(Command::Stop).expect("the queue is open");
        combiner.run_pending();
        let mut counts = tally.state.lock();
        let waited = tally.changed.wait_while_for(&mut counts, |now| !now.ended, TIMEOUT);
        assert!(!waited.timed_out(), "the consensus thread still sleeps");
    });
    assert!(counts.drained);
}
