//! Orders for the apply thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use mainstay_raft::{Entry, Snapshot};

use crate::threads::queue::{Receiver, Sender, bounded};

/// Most queued commands. Raft pauses before the queue is full.
const QUEUE_MAX: usize = 1024;

/// Order for the apply thread.
pub(crate) enum ApplyCommand {
    Apply(Vec<Entry>),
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
}

impl ApplyHandle {
    pub(crate) fn new() -> (ApplyHandle, Receiver<ApplyCommand>) {
        let (commands, queue) = bounded(QUEUE_MAX);
        (ApplyHandle { commands, queued: Arc::default() }, queue)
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

    pub(crate) fn install(&self, snapshot: Snapshot) {
        self.queued.fetch_add(1, Ordering::AcqRel);
        // The queue is closed only after a stop.
        let _ = self.commands.send(ApplyCommand::InstallSnapshot(snapshot));
    }

    pub(crate) fn take_snapshot(&self) {
        // The queue is closed only after a stop.
        let _ = self.commands.send(ApplyCommand::TakeSnapshot);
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
