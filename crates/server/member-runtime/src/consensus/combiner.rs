//! Combining lock around raft (flat combining: Hendler, Incze, Shavit, Tzafrir, 2010).
//!
//! A thread with new input takes the lock if it is free, and processes the whole queue. If the lock
//! is taken, the thread sets a flag, and the holder checks the queue again before it leaves. To
//! wake a sleeping thread costs more than most of this work: a small put in a cluster took three
//! wake-ups on every member. The consensus thread keeps the ticks, and the work that other
//! threads leave to it, see [`Combiner::run_pending`].

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::consensus::command::{Command, Flow};
use crate::threads::part::{NextTurn, Part};
use crate::threads::queue::{Inbox, Receiver, Sender, TrySendError};

/// Passes over the queue before the rest is left to the consensus thread, because the caller has
/// work of its own.
const PASSES_MAX: usize = 4;

/// State behind a [`Combiner`], which works on the queued commands.
pub(crate) trait Work: Any + Send {
    /// Processes all queued commands, and everything that is due.
    fn run_turn(&mut self) -> Flow;

    /// Returns when the consensus thread needs its next turn.
    fn next_turn(&self) -> NextTurn;

    /// Returns whether the log keeps up, so that every thread may run a turn.
    fn has_capacity(&self) -> bool;

    /// Completes what earlier turns have begun, on its own thread, after a turn has returned
    /// [`Flow::Stop`].
    fn drain_before_stop(&mut self);

    /// Refuses everything that still waits. Called last, without the lock.
    fn end(&mut self);
}

/// Lock around raft's state, with the queue of commands.
pub(crate) struct Combiner {
    commands: Sender<Command>,
    proposal_bytes: AtomicU64,
    state: Mutex<Option<Box<dyn Work>>>,
    /// Whether input has arrived that the lock holder may have missed.
    pass_requested: AtomicBool,
    /// Whether only the consensus thread may take the lock.
    own_thread_only: AtomicBool,
}

impl Combiner {
    /// Creates a lock without state. No thread can work on raft before [`Combiner::install`].
    pub(crate) fn new(commands: Sender<Command>) -> Combiner {
        Combiner {
            commands,
            proposal_bytes: AtomicU64::new(0),
            state: Mutex::new(None),
            pass_requested: AtomicBool::new(false),
            own_thread_only: AtomicBool::new(true),
        }
    }

    /// Puts raft's state behind the lock.
    pub(crate) fn install(&self, work: Box<dyn Work>) {
        *self.state.lock() = Some(work);
    }

    /// Queues a command, and wakes the consensus thread.
    pub(crate) fn try_send(&self, command: Command) -> Result<(), TrySendError> {
        self.try_send_unannounced(command).inspect(|()| self.wake_if_queued())
    }

    /// Queues a command without a wake-up. The caller announces it or works on it.
    pub(crate) fn try_send_unannounced(&self, command: Command) -> Result<(), TrySendError> {
        let bytes = command.proposal_bytes();
        self.proposal_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.commands.try_send_unannounced(command).inspect_err(|_| self.count_taken(bytes))
    }

    /// Returns the bytes of the queued proposals that raft has not seen.
    pub(crate) fn proposal_bytes(&self) -> u64 {
        self.proposal_bytes.load(Ordering::Relaxed)
    }

    /// Subtracts the bytes of a proposal that raft sees now.
    pub(crate) fn count_taken(&self, bytes: u64) {
        self.proposal_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Ends the consensus thread after all queued commands.
    pub(crate) fn stop(&self) {
        self.commands.force_send(Command::Stop);
    }

    /// Wakes the consensus thread if commands are queued.
    pub(crate) fn wake_if_queued(&self) {
        self.commands.wake_if_queued();
    }

    /// Wakes the consensus thread to process the progress of other threads.
    pub(crate) fn wake(&self) {
        if self.commands.try_send(Command::Wake).is_err() {
            // The queue is full of commands without a wake-up, so the thread may still sleep.
            self.commands.wake_if_queued();
        }
    }

    /// Sets whether only the consensus thread may take the lock. A stopping member accepts no more
    /// work.
    pub(crate) fn restrict_to_own_thread(&self, reserved: bool) {
        self.own_thread_only.store(reserved, Ordering::Release);
    }

    /// Makes the lock holder check the queue again.
    pub(crate) fn request_pass(&self) {
        self.pass_requested.store(true, Ordering::SeqCst);
        // `try_lock` may read the lock without a memory barrier. The fence puts the flag before
        // that read, so that a holder that unlocks cannot miss the flag.
        fence(Ordering::SeqCst);
    }

    /// Returns whether the flag is set. Call after the lock was released.
    fn is_pass_requested(&self) -> bool {
        fence(Ordering::SeqCst);
        self.pass_requested.load(Ordering::SeqCst)
    }

    /// Processes the queue on the caller's thread if that is allowed. Otherwise the lock holder or
    /// the consensus thread does.
    pub(crate) fn run_pending(&self) {
        if self.own_thread_only.load(Ordering::Acquire) {
            return self.wake();
        }
        self.request_pass();
        for _ in 0..PASSES_MAX {
            // If the lock is taken, its holder sees the flag.
            let Some(mut guard) = self.state.try_lock() else { return };
            let Some(work) = guard.as_mut() else { return };
            if !work.has_capacity() {
                break;
            }
            self.pass_requested.swap(false, Ordering::SeqCst);
            if work.run_turn() == Flow::Stop {
                // The consensus thread finishes the stop.
                self.restrict_to_own_thread(true);
                break;
            }
            drop(guard);
            if !self.is_pass_requested() {
                return;
            }
        }
        self.wake();
    }

    /// Locks the state. Panics after [`Combiner::end`].
    pub(crate) fn lock(&self) -> MappedMutexGuard<'_, dyn Work> {
        MutexGuard::map(self.state.lock(), |state| {
            &mut **state.as_mut().expect("the state is there until its thread ends")
        })
    }

    /// Removes the state, which holds a reference to this lock and would never be freed.
    pub(crate) fn end(&self) {
        let ended = self.state.lock().take();
        if let Some(mut ended) = ended {
            ended.end();
        }
    }
}

/// The part of the consensus thread: ticks, and the turns that other threads leave to it.
pub(crate) struct ConsensusPart {
    pub(crate) combiner: Arc<Combiner>,
    pub(crate) commands: Receiver<Command>,
}

impl Part for ConsensusPart {
    fn turn(&mut self) -> NextTurn {
        let combiner = &self.combiner;
        combiner.pass_requested.swap(false, Ordering::SeqCst);
        let mut work = combiner.lock();
        if work.run_turn() == Flow::Stop {
            work.drain_before_stop();
            drop(work);
            combiner.end();
            return NextTurn::Never;
        }
        let next = work.next_turn();
        drop(work);
        if combiner.is_pass_requested() { NextTurn::Now } else { next }
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.commands
    }
}

#[cfg(test)]
mod tests;
