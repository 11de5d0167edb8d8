//! Hooks through which the simulator observes a running member and plants bugs in it.
//!
//! In production the hooks are `()`, which does nothing.
//!
//! A *planted bug* omits one [`SafetyStep`], to verify that the simulator detects the resulting
//! failure. When reading the rest of this crate, treat every `has_planted_bug(..)` call as `false`:
//! in a build without failpoints, such as a release, it is a constant.

use mainstay_apply::{AppliedEntry, StateMachine};
use mainstay_raft::Entry;
use mainstay_raft_node::{Effect, RaftInput, RaftNode};
use mainstay_watch::{HistoryChunk, HistoryError};

/// Callbacks through which the simulator observes and alters a running member.
pub trait RuntimeHooks: Send + Sync {
    /// Intercepts an input to Raft. Returns the input to deliver, or `None` to drop it.
    fn intercept_input(&self, _raft_node: &mut RaftNode, input: RaftInput) -> Option<RaftInput> {
        Some(input)
    }

    /// Inspects or modifies Raft's effects before they are executed.
    fn intercept_effects(&self, _raft_node: &mut RaftNode, _effects: &mut Vec<Effect>) {}

    /// Called with the result of an entry, before its rows are appended to the backend.
    fn before_append_rows(
        &self,
        _state_machine: &StateMachine,
        _entry: &Entry,
        _applied: &AppliedEntry,
    ) {
    }

    /// Called after the rows of an entry have been appended to the backend.
    fn after_append_rows(&self, _state_machine: &StateMachine) {}

    /// Inspects or modifies the result of a history read before the watch hub receives it.
    fn intercept_history(&self, _result: &mut Result<HistoryChunk, HistoryError>) {}

    /// Returns the value to use instead of `default`. Simulated members have little data and few
    /// clients, so they would never reach the default limits.
    fn tune(&self, _tunable: Tunable, default: u64) -> u64 {
        default
    }

    /// Returns whether to plant a bug by omitting the given step.
    fn omits_step(&self, _step: SafetyStep) -> bool {
        false
    }
}

impl dyn RuntimeHooks + '_ {
    /// Returns whether the simulator has planted the bug that omits `step`.
    pub(crate) fn has_planted_bug(&self, step: SafetyStep) -> bool {
        mainstay_failpoints::IS_COMPILED_IN && self.omits_step(step)
    }
}

impl RuntimeHooks for () {}

/// A limit that the simulator may override.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tunable {
    /// Maximum number of responses queued for one watch stream.
    OutboxResponses,
    /// Maximum bytes of events queued for the watch thread. Read once at startup.
    WatchQueueBytes,
    /// Maximum size of a watch response that needs no memory reservation. Read once at startup.
    SmallWatchResponseBytes,
    /// Maximum number of inputs that the watch thread handles per batch.
    WatchInputs,
    /// Maximum number of revisions per history read.
    HistoryRevisions,
    /// Bytes moved per commit during defragmentation.
    DefragSliceBytes,
    /// Minimum free bytes that a requested defragmentation leaves in the file.
    DefragSlackBytes,
    /// Free bytes that must remain beside a copy, for a defragmentation to begin with a rewrite.
    DefragSpareBytes,
    /// Minimum number of rows between two checkpoints of the key index.
    CheckpointRows,
    /// Number of expired leases revoked per batch.
    Revocations,
    /// Bytes of entries per WAL read for a follower.
    LogReadBytes,
}

/// A step that is required for correctness. The simulator plants a bug by omitting one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SafetyStep {
    /// Assert that the log thread has synced the entries that are sent to the applier.
    ApplyOnlyDurableEntries,
    /// Commit a received snapshot before writing the entries that follow it.
    CommitReceivedSnapshot,
    /// Restart with the vote that the WAL has saved.
    RestoreVote,
    /// Restart with the last entry that the WAL has saved.
    RestoreLastEntry,
    /// Write the `.snap` file before recording it in the WAL.
    SaveSnapFile,
    /// Commit the database before copying it for a follower.
    CommitBeforeSnapshot,
    /// Notify the watch hub of a compaction.
    ReportCompaction,
    /// Notify the watch hub that a full outbox has rejected a response.
    ReportFullOutbox,
    /// Notify the watch hub that a stream that was waiting for memory can resume.
    ResumeWaitingStream,
    /// Use ReadIndex for linearizable reads if the only voter has learners.
    CountLearners,
    /// Confirm the leadership before renewing a lease.
    ConfirmLeader,
    /// Reset the lease countdown when the leader changes.
    RestartCountdown,
    /// Renew a known lease without waiting for the applier.
    RenewBeforeApplied,
    /// Wait for the applier before responding that a lease does not exist.
    CatchUpForUnknownLease,
    /// Check the permissions for a lease renewal without waiting for the applier.
    CheckRenewalImmediately,
    /// When renewing a lease, also clear a lease checkpoint that is proposed but not yet applied.
    ClearProposedCheckpoint,
    /// Pause the applier while too many rows are waiting for a database commit.
    WaitForDb,
    /// Drop the queued entries that a leader's snapshot covers.
    DropCoveredEntries,
    /// Keep at most one `PublishView` command in the applier's queue.
    MergePublishView,
    /// Disarm the full-disk alarm once a quorum has free space.
    DisarmFullDisk,
    /// Keep a pending progress request when its stream sends another one.
    KeepOldestProgressRequest,
    /// Postpone index checkpoints while a compaction is running.
    CheckpointAfterCompaction,
    /// Extend a lease when its renewal arrives, before a quorum has confirmed the leader.
    RenewOnArrival,
    /// Drop a proposal that is waiting in Raft when its caller gives up.
    DropAbandonedProposals,
    /// Withhold heartbeat responses until a received snapshot is in the WAL.
    WithholdHeartbeatResponses,
    /// Do not record a local snapshot after a newer one from the leader.
    DropLateSnapshotRecord,
    /// Publish the view before a change of users or roles.
    PublishViewBeforeUsers,
    /// Notify the committer of rows corrected during startup or snapshot installation.
    ReportCorrectedRows,
    /// Sync the commit index when the writes pause.
    SyncCommitAfterPause,
}
