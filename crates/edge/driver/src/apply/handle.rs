//! Orders for the apply thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mainstay_apply::Machine;
use mainstay_raft::{Entry, Snapshot};

use crate::request::{RequestError, to_request_error};
use crate::threads::queue::{Receiver, Sender, TrySendError, bounded};

/// Most queued commands. Raft pauses before the queue is full.
const QUEUE_MAX: usize = 1024;

/// Most queued questions. The remaining space is for commands that must not be refused, so that
/// threads that work on raft do not wait for it.
const QUERIES_MAX: usize = QUEUE_MAX / 2;

/// Function that reads the machine between two entries.
pub(crate) type StateQuery = Box<dyn FnOnce(&Machine) + Send>;

/// Order for the apply thread.
pub(crate) enum ApplyCommand {
    Apply(Vec<Entry>),
    Query(StateQuery),
    TakeSnapshot,
    /// Install a leader's snapshot, which is on the disk.
    InstallSnapshot(Snapshot),
    /// Check whether a slice of a compaction is due.
    CheckCompaction,
    /// Publish the view again, because its rows may be in the file by now.
    PublishView,
    Stop,
}

/// Sends commands to the apply thread.
#[derive(Clone)]
pub(crate) struct ApplyHandle {
    commands: Sender<ApplyCommand>,
    /// Orders that are queued or being executed. Other entries must not overtake them.
    queued: Arc<AtomicUsize>,
    /// Number of queued questions.
    queued_queries: Arc<AtomicUsize>,
}

impl ApplyHandle {
    pub(crate) fn new() -> (ApplyHandle, Receiver<ApplyCommand>) {
        let (commands, queue) = bounded(QUEUE_MAX);
        (ApplyHandle { commands, queued: Arc::default(), queued_queries: Arc::default() }, queue)
    }

    /// Returns how many commands are queued or being executed.
    pub(crate) fn queued(&self) -> usize {
        self.queued.load(Ordering::Acquire)
    }

    /// Returns whether the queue will soon be full.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.commands.is_nearly_full()
    }

    pub(crate) fn apply(&self, entries: Vec<Entry>) {
        self.queued.fetch_add(1, Ordering::AcqRel);
        // The queue is closed only after the thread has stopped and recorded the reason.
        let _ = self.commands.send(ApplyCommand::Apply(entries));
    }

    /// Makes the apply thread check whether a slice of a compaction is due.
    pub(super) fn check_compaction(&self) {
        // A full queue means that the thread is awake and will check by itself.
        let _ = self.commands.try_send(ApplyCommand::CheckCompaction);
    }

    /// Counts an order of [`ApplyHandle::queued`] as executed.
    pub(super) fn count_executed(&self) {
        self.queued.fetch_sub(1, Ordering::AcqRel);
    }

    /// Counts a question as taken from the queue.
    pub(super) fn count_query_taken(&self) {
        self.queued_queries.fetch_sub(1, Ordering::AcqRel);
    }

    pub(crate) fn install(&self, snapshot: Snapshot) {
        self.queued.fetch_add(1, Ordering::AcqRel);
        // The queue is closed only after a stop.
        let _ = self.commands.send(ApplyCommand::InstallSnapshot(snapshot));
    }

    pub(crate) fn take_snapshot(&self) {
        // The queue is closed only after a stop.
        let _ = self.commands.send(ApplyCommand::TakeSnapshot);
    }

    pub(crate) fn query(&self, question: StateQuery) -> Result<(), RequestError> {
        let asked = if self.queued_queries.fetch_add(1, Ordering::AcqRel) < QUERIES_MAX {
            self.commands.try_send(ApplyCommand::Query(question))
        } else {
            Err(TrySendError::Full)
        };
        asked.map_err(|error| {
            self.queued_queries.fetch_sub(1, Ordering::AcqRel);
            to_request_error(error)
        })
    }

    /// Publishes a view of the newest commit, because older views hold pages of the file.
    pub(crate) fn publish_view(&self) {
        // A full queue means that entries wait, which soon publish a view.
        let _ = self.commands.try_send(ApplyCommand::PublishView);
    }

    pub(crate) fn stop(&self) {
        // The queue is closed only after a stop.
        let _ = self.commands.send(ApplyCommand::Stop);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::QUEUED_COMMANDS_MAX;

    /// The apply thread may itself work on raft. If questions filled its queue, the thread would
    /// wait for space that only it can free.
    #[test]
    fn questions_leave_room_for_entries() {
        let (handle, queue) = ApplyHandle::new();
        let ask = || handle.query(Box::new(|_| {}));
        let answered = (0..2 * QUEUE_MAX).filter(|_| ask().is_ok()).count();
        assert_eq!(answered, QUERIES_MAX);
        for _ in 0..QUEUED_COMMANDS_MAX {
            assert_eq!(
                handle.commands.try_send(ApplyCommand::CheckCompaction),
                Ok(()),
                "there is room for entries"
            );
        }
        assert!(matches!(queue.recv(), Ok(ApplyCommand::Query(_))));
    }
}
