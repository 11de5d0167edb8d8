//! Orders for the apply thread.
//!
//! A sender never waits, because it may hold raft's lock or be the apply thread itself. The queued
//! entries are those of raft's backlog, and at most one order of each other kind is queued.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_raft::{Entry, Snapshot};
use mainstay_types::Index;

use crate::hooks::{Hooks, Step};
use crate::threads::queue::{Receiver, Sender, bounded};

/// Order for the apply thread.
pub(crate) enum ApplyCommand {
    Apply(Vec<Entry>),
    TakeSnapshot,
    /// Take a checkpoint of the key index.
    TakeIndexCheckpoint,
    /// Install a leader's snapshot, which is on the disk.
    InstallSnapshot(Snapshot),
    /// Publish the view again, because its rows may be in the file by now.
    PublishView,
    Stop,
}

/// Sends commands to the apply thread.
#[derive(Clone)]
pub(crate) struct ApplyHandle {
    commands: Sender<ApplyCommand>,
    stopping: Arc<AtomicBool>,
}

impl ApplyHandle {
    pub(crate) fn new() -> (ApplyHandle, Receiver<ApplyCommand>) {
        let (commands, queue) = bounded(usize::MAX);
        (ApplyHandle { commands, stopping: Arc::default() }, queue)
    }

    /// Returns the number of queued orders that have neither entries nor a snapshot.
    pub(crate) fn other_orders(&self) -> usize {
        use ApplyCommand::{Apply, InstallSnapshot};
        self.commands.count(|queued| !matches!(queued, Apply(_) | InstallSnapshot(_)))
    }

    pub(crate) fn apply(&self, entries: Vec<Entry>) {
        self.commands.force_send(ApplyCommand::Apply(entries));
    }

    /// Queues a snapshot in place of the entries and snapshots that it covers, and returns the
    /// indexes of those snapshots. Raft's backlog no longer counts the entries, so they would pile up
    /// behind an applier that is stuck.
    pub(crate) fn install(&self, snapshot: Snapshot, hooks: &dyn Hooks) -> Vec<Index> {
        use ApplyCommand::{Apply, InstallSnapshot};
        let drops = !hooks.skips(Step::DropCoveredEntries);
        let is_covered =
            |queued: &ApplyCommand| drops && matches!(queued, Apply(_) | InstallSnapshot(_));
        let covered = self.commands.send_replacing(InstallSnapshot(snapshot), is_covered);
        let index_of = |command| match command {
            InstallSnapshot(snapshot) => Some(snapshot.index),
            _ => None,
        };
        covered.into_iter().filter_map(index_of).collect()
    }

    pub(crate) fn take_snapshot(&self) {
        self.send_once(ApplyCommand::TakeSnapshot);
    }

    /// Publishes a view of the newest commit, because older views hold pages of the file.
    pub(crate) fn publish_view(&self, hooks: &dyn Hooks) {
        if hooks.skips(Step::MergePublishView) {
            return self.commands.force_send(ApplyCommand::PublishView);
        }
        self.send_once(ApplyCommand::PublishView);
    }

    pub(crate) fn take_index_checkpoint(&self) {
        self.send_once(ApplyCommand::TakeIndexCheckpoint);
    }

    /// Queues a command, in place of one of the same kind.
    fn send_once(&self, command: ApplyCommand) {
        let kind = std::mem::discriminant(&command);
        self.commands.send_replacing(command, |queued| std::mem::discriminant(queued) == kind);
    }

    /// Ends the thread after all queued commands, which no longer wait for the db.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        self.commands.force_send(ApplyCommand::Stop);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }
}
