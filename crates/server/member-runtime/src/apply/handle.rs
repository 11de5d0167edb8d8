//! Commands for the apply thread.
//!
//! Sending never blocks, because the sender may hold the Raft lock or be the apply thread itself.
//! The queue is still bounded: Raft limits the size of the unapplied entries, and the queue holds
//! at most one command of each other kind.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_apply::IndexCheckpoint;
use mainstay_raft::{Entry, Snapshot};
use mainstay_sync::queue::{Receiver, Sender, bounded};
use mainstay_types::Index;
use parking_lot::Mutex;

use crate::hooks::{RuntimeHooks, SafetyStep};

/// Where the applier leaves a checkpoint of the key index for the index writer to collect.
pub(crate) type CheckpointSlot = Arc<Mutex<Option<IndexCheckpoint>>>;

/// A command for the apply thread.
pub(crate) enum ApplyCommand {
    Apply(Vec<Entry>),
    TakeSnapshot,
    /// Take a checkpoint of the key index.
    TakeIndexCheckpoint(CheckpointSlot),
    /// Install a snapshot from the leader whose database is already on disk.
    InstallSnapshot(Snapshot),
    /// Republish the view, because its rows may have been committed to the file since.
    PublishView,
    Stop,
}

/// Sends commands to the apply thread.
#[derive(Clone)]
pub(crate) struct ApplyHandle {
    commands: Sender<ApplyCommand>,
    is_stopping: Arc<AtomicBool>,
}

impl ApplyHandle {
    pub(crate) fn new() -> (ApplyHandle, Receiver<ApplyCommand>) {
        let (commands, queue) = bounded(usize::MAX);
        (ApplyHandle { commands, is_stopping: Arc::default() }, queue)
    }

    /// Returns the number of queued commands that carry neither entries nor a snapshot.
    pub(crate) fn control_command_count(&self) -> usize {
        use ApplyCommand::{Apply, InstallSnapshot};
        self.commands.count(|command| !matches!(command, Apply(_) | InstallSnapshot(_)))
    }

    pub(crate) fn apply(&self, entries: Vec<Entry>) {
        self.commands.force_send(ApplyCommand::Apply(entries));
    }

    /// Queues a snapshot, replacing the queued entries and snapshots that it covers. Returns the
    /// indexes of the replaced snapshots.
    ///
    /// The covered entries no longer count towards Raft's backlog, so they would otherwise
    /// accumulate without limit while the applier is stuck.
    pub(crate) fn install_snapshot(
        &self,
        snapshot: Snapshot,
        hooks: &dyn RuntimeHooks,
    ) -> Vec<Index> {
        use ApplyCommand::{Apply, InstallSnapshot};

        if hooks.has_planted_bug(SafetyStep::DropCoveredEntries) {
            self.commands.force_send(InstallSnapshot(snapshot));
            return Vec::new();
        }

        let is_covered = |command: &ApplyCommand| matches!(command, Apply(_) | InstallSnapshot(_));
        let replaced_commands = self.commands.send_replacing(InstallSnapshot(snapshot), is_covered);

        let snapshot_index = |command| match command {
            InstallSnapshot(snapshot) => Some(snapshot.index),
            _ => None,
        };
        replaced_commands.into_iter().filter_map(snapshot_index).collect()
    }

    pub(crate) fn take_snapshot(&self) {
        self.send_deduplicated(ApplyCommand::TakeSnapshot);
    }

    /// Requests a view of the latest commit, because older views pin pages of the file.
    pub(crate) fn publish_view(&self, hooks: &dyn RuntimeHooks) {
        if hooks.has_planted_bug(SafetyStep::MergePublishView) {
            self.commands.force_send(ApplyCommand::PublishView);
            return;
        }

        self.send_deduplicated(ApplyCommand::PublishView);
    }

    pub(crate) fn take_index_checkpoint(&self, slot: CheckpointSlot) {
        self.send_deduplicated(ApplyCommand::TakeIndexCheckpoint(slot));
    }

    /// Queues a command, replacing any queued command of the same kind.
    fn send_deduplicated(&self, command: ApplyCommand) {
        let kind = std::mem::discriminant(&command);
        self.commands.send_replacing(command, |queued| std::mem::discriminant(queued) == kind);
    }

    /// Stops the thread after the queued commands, which then run without waiting for the
    /// committer.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
        self.commands.force_send(ApplyCommand::Stop);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }
}
