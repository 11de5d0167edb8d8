//! Tests the Raft lock with a command counter in place of Raft, to detect commands that are lost or
//! run on the wrong thread.

use std::sync::Arc;
use std::thread;

use mainstay_env_os::OsClock;
use mainstay_env_os::threads::catch_panic;
use mainstay_sync::queue::{Receiver, bounded};
use mainstay_testing::TIMEOUT;
use mainstay_types::MemberId;
use parking_lot::{Condvar, Mutex};

use super::{CommandProcessor, ConsensusLoop, RaftLock};
use crate::consensus::command::{Command, LoopControl};
use crate::threads::part::{self, NextTurn};

/// Records which commands were processed, and where. It outlives the [`CommandCounter`].
#[derive(Default)]
struct CommandRecorder {
    state: Mutex<CommandStats>,
    changed: Condvar,
}

#[derive(Default)]
struct CommandStats {
    /// Number of commands from each thread.
    commands: [u64; 4],
    /// The thread that processed each non-empty batch of commands, in order.
    processing_threads: Vec<thread::ThreadId>,
    is_drained: bool,
    is_shut_down: bool,
}

impl CommandRecorder {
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
    recorder: Arc<CommandRecorder>,
    commands: Receiver<Command>,
    is_stopping: bool,
}

impl CommandProcessor for CommandCounter {
    fn run_turn(&mut self) -> LoopControl {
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
            stats.processing_threads.push(thread::current().id());
            self.recorder.changed.notify_all();
        }
        if self.is_stopping { LoopControl::Stop } else { LoopControl::Continue }
    }

    fn next_turn(&self) -> NextTurn {
        NextTurn::OnInput(None)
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
struct StopGuard<'a>(&'a RaftLock);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        // The test may have stopped the thread already.
        let _ = self.0.try_send(Command::Stop);
    }
}

/// Runs `test` while a consensus thread is running, and then stops that thread.
fn run_with_command_counter(test: impl FnOnce(&RaftLock, &CommandRecorder)) -> CommandStats {
    let (sender, commands) = bounded(64);
    let raft_lock = Arc::new(RaftLock::new(sender));
    let recorder = Arc::new(CommandRecorder::default());
    raft_lock.install(Box::new(CommandCounter {
        recorder: Arc::clone(&recorder),
        commands: commands.clone(),
        is_stopping: false,
    }));

    let mut consensus_loop = ConsensusLoop { raft_lock: Arc::clone(&raft_lock), commands };
    thread::scope(|scope| {
        scope.spawn(|| catch_panic(|| part::run(&mut consensus_loop, &OsClock::new(), None)));
        let _stop_guard = StopGuard(&raft_lock);
        test(&raft_lock, &recorder);
    });
    std::mem::take(&mut *recorder.state.lock())
}

fn queue_command(raft_lock: &RaftLock, thread_index: usize) {
    let command = Command::Unreachable(MemberId(thread_index as u64));
    raft_lock.try_send_without_wakeup(command).expect("each thread has one command in the queue");
}

/// Each thread waits for its command before it queues the next one. A command that the lock holder
/// misses would stay in the queue forever.
#[test]
fn raft_lock_loses_no_commands_under_contention() {
    const COMMANDS_PER_THREAD: u64 = 2000;
    let stats = run_with_command_counter(|raft_lock, recorder| {
        raft_lock.restrict_to_consensus_thread(false);
        thread::scope(|scope| {
            for thread_index in 0..4 {
                scope.spawn(move || {
                    for sent_count in 1..=COMMANDS_PER_THREAD {
                        queue_command(raft_lock, thread_index);
                        raft_lock.process_pending_work();
                        recorder.wait_for_commands(thread_index, sent_count);
                    }
                });
            }
        });
    });

    assert_eq!(stats.commands, [COMMANDS_PER_THREAD; 4]);
    assert!(stats.processing_threads.iter().any(|thread| *thread != stats.processing_threads[0]));
    assert!(stats.is_drained && stats.is_shut_down);
}

#[test]
fn only_consensus_thread_runs_raft_while_lock_is_restricted() {
    let stats = run_with_command_counter(|raft_lock, recorder| {
        raft_lock.restrict_to_consensus_thread(true);
        for sent_count in 1..=100 {
            queue_command(raft_lock, 0);
            raft_lock.process_pending_work();
            recorder.wait_for_commands(0, sent_count);
        }
    });
    assert!(stats.processing_threads.iter().all(|thread| *thread != thread::current().id()));
}

#[test]
fn consensus_thread_exits_when_another_thread_processes_stop_command() {
    let stats = run_with_command_counter(|raft_lock, recorder| {
        raft_lock.restrict_to_consensus_thread(false);
        raft_lock.try_send_without_wakeup(Command::Stop).expect("the queue is open");
        raft_lock.process_pending_work();

        let mut stats = recorder.state.lock();
        let wait_result =
            recorder.changed.wait_while_for(&mut stats, |stats| !stats.is_shut_down, TIMEOUT);
        assert!(!wait_result.timed_out(), "the consensus thread was not woken");
    });
    assert!(stats.is_drained);
}

#[test]
fn panic_during_turn_keeps_all_threads_from_running_raft_again() {
    let stats = run_with_command_counter(|raft_lock, _| {
        raft_lock.restrict_to_consensus_thread(false);
        // Whichever thread processes this command panics, because its index is out of range.
        queue_command(raft_lock, 99);
        let _ = catch_panic(|| raft_lock.process_pending_work());

        let _ = raft_lock.try_send(Command::Unreachable(MemberId(0)));
        let _ = catch_panic(|| raft_lock.process_pending_work());
    });

    assert_eq!(stats.commands, [0; 4]);
    assert!(!stats.is_drained);
}
