//! Tests the combiner with a command counter in place of Raft, to detect commands that are lost or
//! run on the wrong thread.

use std::sync::Arc;
use std::thread;

use mainstay_env_os::OsClock;
use mainstay_testing::TIMEOUT;
use mainstay_types::MemberId;
use parking_lot::{Condvar, Mutex};

use super::{Combiner, CombinerState, ConsensusPart};
use crate::consensus::command::{Command, Flow};
use crate::threads::part::{self, NextTurn};
use crate::threads::queue::{Receiver, bounded};

/// Records what the turns did. It outlives the [`CommandCounter`].
#[derive(Default)]
struct TurnRecorder {
    state: Mutex<TurnStats>,
    changed: Condvar,
}

#[derive(Default)]
struct TurnStats {
    /// Number of commands from each thread.
    commands: [u64; 4],
    /// Threads that have run a turn with a command, in order.
    turn_threads: Vec<thread::ThreadId>,
    is_drained: bool,
    is_shut_down: bool,
}

impl TurnRecorder {
    /// Waits until `count` commands from the given thread have been processed.
    fn wait_for_commands(&self, thread_index: usize, count: u64) {
        let mut stats = self.state.lock();
        let wait_result = self.changed.wait_while_for(
            &mut stats,
            |stats| stats.commands[thread_index] < count,
            TIMEOUT,
        );
        assert!(
            !wait_result.timed_out(),
            "command {count} of thread {thread_index} was left in the queue"
        );
    }
}

/// Counts commands per thread. Thread `n` identifies itself by sending `Unreachable(n)`.
struct CommandCounter {
    recorder: Arc<TurnRecorder>,
    commands: Receiver<Command>,
    has_capacity: bool,
    is_stopping: bool,
}

impl CombinerState for CommandCounter {
    fn run_turn(&mut self) -> Flow {
        let mut stats = self.recorder.state.lock();
        let mut is_idle = true;
        while let Some(command) = self.commands.try_recv() {
            match command {
                Command::Unreachable(MemberId(thread)) => stats.commands[thread as usize] += 1,
                Command::Stop => self.is_stopping = true,
                _ => continue,
            }
            is_idle = false;
        }

        if !is_idle {
            stats.turn_threads.push(thread::current().id());
            self.recorder.changed.notify_all();
        }
        if self.is_stopping { Flow::Stop } else { Flow::Continue }
    }

    fn next_turn(&self) -> NextTurn {
        NextTurn::OnInput(None)
    }

    fn has_capacity(&self) -> bool {
        self.has_capacity
    }

    fn drain_before_stop(&mut self) {
        self.recorder.state.lock().is_drained = true;
    }

    fn shut_down(&mut self) {
        self.recorder.state.lock().is_shut_down = true;
        self.recorder.changed.notify_all();
    }
}

/// Stops the consensus thread when dropped, even if the test panics.
struct StopGuard<'a>(&'a Combiner);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        // The test may have stopped the thread already.
        let _ = self.0.try_send(Command::Stop);
    }
}

/// Runs `test` while a consensus thread is running, and then stops that thread.
fn run_with_command_counter(
    has_capacity: bool,
    test: impl FnOnce(&Combiner, &TurnRecorder),
) -> TurnStats {
    let (sender, commands) = bounded(64);
    let combiner = Arc::new(Combiner::new(sender));
    let recorder = Arc::new(TurnRecorder::default());
    combiner.install(Box::new(CommandCounter {
        recorder: Arc::clone(&recorder),
        commands: commands.clone(),
        has_capacity,
        is_stopping: false,
    }));

    let mut consensus_part = ConsensusPart { combiner: Arc::clone(&combiner), commands };
    thread::scope(|scope| {
        scope.spawn(|| part::run(&mut consensus_part, &OsClock::new(), None));
        let _stop_guard = StopGuard(&combiner);
        test(&combiner, &recorder);
    });
    std::mem::take(&mut *recorder.state.lock())
}

fn queue_command(combiner: &Combiner, thread_index: usize) {
    let command = Command::Unreachable(MemberId(thread_index as u64));
    combiner.try_send_without_wakeup(command).expect("each thread has one command in the queue");
}

/// Each thread waits for its command before it queues the next one. A command that the lock holder
/// misses would stay in the queue forever.
#[test]
fn combiner_loses_no_commands_under_contention() {
    const ROUNDS: u64 = 2000;
    let stats = run_with_command_counter(true, |combiner, recorder| {
        combiner.restrict_to_consensus_thread(false);
        thread::scope(|scope| {
            for thread_index in 0..4 {
                scope.spawn(move || {
                    for round in 1..=ROUNDS {
                        queue_command(combiner, thread_index);
                        combiner.run_pending();
                        recorder.wait_for_commands(thread_index, round);
                    }
                });
            }
        });
    });

    assert_eq!(stats.commands, [ROUNDS; 4]);
    assert!(stats.turn_threads.iter().any(|thread| *thread != stats.turn_threads[0]));
    assert!(stats.is_drained && stats.is_shut_down);
}

#[test]
fn run_pending_defers_to_consensus_thread_when_log_lags_or_member_stops() {
    for (has_capacity, consensus_thread_only) in [(false, false), (true, true)] {
        let stats = run_with_command_counter(has_capacity, |combiner, recorder| {
            combiner.restrict_to_consensus_thread(consensus_thread_only);
            for round in 1..=100 {
                queue_command(combiner, 0);
                combiner.run_pending();
                recorder.wait_for_commands(0, round);
            }
        });
        assert!(stats.turn_threads.iter().all(|thread| *thread != thread::current().id()));
    }
}

#[test]
fn stop_processed_by_other_thread_shuts_down_consensus_thread() {
    let stats = run_with_command_counter(true, |combiner, recorder| {
        combiner.restrict_to_consensus_thread(false);
        combiner.try_send_without_wakeup(Command::Stop).expect("the queue is open");
        combiner.run_pending();

        let mut stats = recorder.state.lock();
        let wait_result =
            recorder.changed.wait_while_for(&mut stats, |stats| !stats.is_shut_down, TIMEOUT);
        assert!(!wait_result.timed_out(), "the consensus thread was not woken");
    });
    assert!(stats.is_drained);
}
