//! The [`CombiningLock`] around Raft.
//!
//! Raft does not run on one fixed thread. A thread with new input takes the lock if it is free and
//! processes the whole queue. Otherwise it sets a flag, which makes the lock holder check the queue
//! again. This avoids wake-ups, which cost more than most of the work itself: a small put would
//! otherwise need three of them on every member.
//!
//! These threads run Raft by calling [`RaftLock::process_pending_work`]:
//!
//! - A client-serving thread, after it has queued proposals or reads (`MemberHandle::run_mailbox`).
//! - The peer transport, after it has queued incoming messages (`MemberHandle::process_enqueued`).
//! - The log thread, after it has persisted a batch.
//! - The apply thread, after it has applied entries or installed a snapshot.
//!
//! The consensus thread ([`ConsensusLoop`]) wakes up for ticks, for commands sent with a wake-up,
//! and for the work that `process_pending_work` leaves to it.

use std::any::Any;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_raft::{Message, MessageKind};
use mainstay_raft_node::take_maintenance;
use mainstay_sync::CombiningLock;
use mainstay_sync::queue::{Inbox, Receiver, Sender, TrySendError};
use mainstay_types::limits::PEER_INBOX_BYTES_MAX;
use parking_lot::{MappedMutexGuard, MutexGuard};

use crate::consensus::command::{Command, LoopControl};
use crate::request::is_maintenance;
use crate::storage::snapshot_cleanup::ReceivedDbClaim;
use crate::threads::part::{NextTurn, Part};
use crate::threads::queue_counter::QueueCounter;

/// Maximum number of passes over the queue in [`RaftLock::process_pending_work`]. The rest is
/// left to the consensus thread, because the caller has its own work to do.
const PASSES_MAX: usize = 4;
/// Number of commands by which maintenance may exceed the capacity of the queue.
const MAINTENANCE_COMMANDS_MAX: usize = 4096;

/// The state that a [`RaftLock`] protects, which processes the queued commands.
pub(crate) trait CommandProcessor: Any + Send {
    /// Processes the queued commands and any expired timers.
    fn run_turn(&mut self) -> LoopControl;

    /// Returns when the consensus thread must next call [`Self::run_turn`].
    fn next_turn(&self) -> NextTurn;

    /// Finishes the work in progress. Called on the consensus thread after [`Self::run_turn`] has
    /// returned [`LoopControl::Stop`].
    fn drain_before_stop(&mut self);

    /// Fails all requests that are still waiting. Called last, without holding the lock.
    fn shut_down(&mut self);
}

/// The lock around Raft's state, together with its command queue.
pub(crate) struct RaftLock {
    commands: Sender<Command>,
    proposal_bytes: QueueCounter,
    peer_message_bytes: QueueCounter,
    /// Taken out during a turn, so that a panic drops it instead of leaving it half updated for the
    /// next thread.
    state: CombiningLock<Option<Box<dyn CommandProcessor>>>,
    /// Whether only the consensus thread may take the lock.
    consensus_thread_only: AtomicBool,
}

impl RaftLock {
    /// Creates a lock without state. No thread can run Raft before [`RaftLock::install`].
    pub(crate) fn new(commands: Sender<Command>) -> RaftLock {
        RaftLock {
            commands,
            proposal_bytes: QueueCounter::new(0),
            peer_message_bytes: QueueCounter::new(0),
            state: CombiningLock::new(None),
            consensus_thread_only: AtomicBool::new(true),
        }
    }

    /// Sets the state that the lock protects.
    pub(crate) fn install(&self, state: Box<dyn CommandProcessor>) {
        *self.state.lock() = Some(state);
    }

    /// Queues a command for the member's own work, even if clients have filled the queue, and wakes
    /// the consensus thread.
    pub(crate) fn try_send(&self, command: Command) -> Result<(), TrySendError> {
        self.try_send_with_reserve(command, MAINTENANCE_COMMANDS_MAX)?;
        self.wake_if_queued();
        Ok(())
    }

    /// Queues a command without a wake-up. The caller must ensure that some thread processes it.
    pub(crate) fn try_send_without_wakeup(&self, command: Command) -> Result<(), TrySendError> {
        self.try_send_with_reserve(command, 0)
    }

    fn try_send_with_reserve(&self, command: Command, reserve: usize) -> Result<(), TrySendError> {
        let bytes = command.proposal_bytes();
        self.proposal_bytes.add(bytes as usize, Ordering::Relaxed);
        self.commands
            .try_send_with_reserve(command, reserve)
            .inspect_err(|_| self.release_proposal_bytes(bytes))
    }

    /// Returns the total size of the queued proposals that Raft has not seen yet.
    pub(crate) fn proposal_bytes(&self) -> u64 {
        self.proposal_bytes.load(Ordering::Relaxed) as u64
    }

    /// Subtracts the size of a proposal that is no longer waiting for Raft.
    pub(crate) fn release_proposal_bytes(&self, bytes: u64) {
        self.proposal_bytes.subtract(bytes as usize, Ordering::Relaxed);
    }

    /// Queues a message without a wake-up, unless the queued messages already exceed
    /// [`PEER_INBOX_BYTES_MAX`], or a `queue_allowance` for each of four peers. Forwarded
    /// maintenance is queued even if the rest of its message is not.
    pub(crate) fn try_send_peer_message(
        &self,
        mut message: Message,
        db_claim: Option<ReceivedDbClaim>,
        queue_allowance: usize,
    ) -> Result<(), TrySendError> {
        let send = |message, db_claim, bytes_max, reserve| {
            let bytes = message_bytes(&message);
            let queued_bytes = self.peer_message_bytes.add(bytes, Ordering::Relaxed);
            let result = if queued_bytes > bytes_max {
                Err(TrySendError::Full)
            } else {
                self.try_send_with_reserve(Command::Peer { message, bytes, db_claim }, reserve)
            };
            result.inspect_err(|_| self.release_peer_message_bytes(bytes))
        };

        if message.kind == MessageKind::Prop
            && let Some(maintenance) = take_maintenance(&mut message, is_maintenance)
        {
            // Other messages may have been queued while the allowance was at its maximum.
            send(maintenance, None, 2 * PEER_INBOX_BYTES_MAX, MAINTENANCE_COMMANDS_MAX)?;
            if message.entries.is_empty() {
                return Ok(());
            }
        }
        send(message, db_claim, PEER_INBOX_BYTES_MAX.min(queue_allowance.saturating_mul(4)), 0)
    }

    /// Subtracts the size of a peer message that is no longer waiting for Raft.
    pub(super) fn release_peer_message_bytes(&self, bytes: usize) {
        self.peer_message_bytes.subtract(bytes, Ordering::Relaxed);
    }

    /// Stops the consensus thread once the queued commands have been processed.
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
            // The thread may be asleep despite the full queue, if no command came with a wake-up.
            self.commands.wake_if_queued();
        }
    }

    /// Sets whether only the consensus thread may take the lock, as during startup and shutdown.
    pub(crate) fn restrict_to_consensus_thread(&self, is_restricted: bool) {
        self.consensus_thread_only.store(is_restricted, Ordering::Release);
    }

    /// Makes the lock holder check the queue again.
    pub(crate) fn request_queue_recheck(&self) {
        self.state.request_recheck();
    }

    /// Processes the queue on the calling thread, without ever waiting for the lock.
    ///
    /// If the lock is taken, its holder does the work instead. The consensus thread takes over if
    /// the member is starting or stopping, or after [`PASSES_MAX`] passes.
    pub(crate) fn process_pending_work(&self) {
        if self.consensus_thread_only.load(Ordering::Acquire) {
            self.wake();
            return;
        }

        self.state.combine(PASSES_MAX, |slot| self.run_pass(slot), || self.wake());
    }

    /// Runs one turn of Raft. Breaks if the consensus thread has to take over.
    fn run_pass(&self, slot: &mut Option<Box<dyn CommandProcessor>>) -> ControlFlow<()> {
        let Some(mut state) = slot.take() else {
            return ControlFlow::Break(());
        };

        let control = state.run_turn();
        *slot = Some(state);
        if control == LoopControl::Stop {
            // The consensus thread completes the shutdown.
            self.restrict_to_consensus_thread(true);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    /// Locks the state. Panics if Raft has stopped.
    pub(crate) fn lock(&self) -> MappedMutexGuard<'_, dyn CommandProcessor> {
        MutexGuard::map(self.state.lock(), |state| {
            &mut **state.as_mut().expect("the state exists until the consensus thread exits")
        })
    }

    /// Shuts down and drops the state, which breaks its reference cycle with this lock.
    pub(crate) fn shut_down(&self) {
        let state = self.state.lock().take();
        if let Some(mut state) = state {
            state.shut_down();
        }
    }
}

/// Returns the memory that a queued message uses.
fn message_bytes(message: &Message) -> usize {
    const MESSAGE_OVERHEAD_BYTES: usize = 256;

    let entry_bytes: usize = message.entries.iter().map(|entry| entry.data.len() + 64).sum();
    let snapshot_bytes = message.snapshot.as_ref().map_or(0, |snapshot| snapshot.data.len());
    MESSAGE_OVERHEAD_BYTES + entry_bytes + snapshot_bytes + message.context.len()
}

/// The consensus thread's [`Part`]. It handles ticks and work left by other threads.
pub(crate) struct ConsensusLoop {
    pub(crate) raft_lock: Arc<RaftLock>,
    pub(crate) commands: Receiver<Command>,
}

impl Part for ConsensusLoop {
    fn turn(&mut self) -> NextTurn {
        let mut stopped_state = None;
        let outcome = self.raft_lock.state.run_owner_pass(|slot| {
            let mut state = slot.take()?;
            if state.run_turn() == LoopControl::Stop {
                state.drain_before_stop();
                stopped_state = Some(state);
                return None;
            }

            let next_turn = state.next_turn();
            *slot = Some(state);
            Some(next_turn)
        });

        if let Some(mut state) = stopped_state {
            state.shut_down();
        }
        match outcome.result {
            None => NextTurn::Never,
            Some(_) if outcome.needs_recheck => NextTurn::Now,
            Some(next_turn) => next_turn,
        }
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.commands
    }
}

#[cfg(test)]
mod tests;
