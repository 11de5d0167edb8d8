//! Hooks through which the simulator observes a running member, and plants bugs in it.
//!
//! A real member runs with `()`, whose hooks do nothing.

use mainstay_apply::{Applied, Machine};
use mainstay_raft::Entry;
use mainstay_raft_node::{Effect, Input, MemberCore};
use mainstay_watch::{HistoryError, HistorySlice};

/// Callbacks of a running member. Each runs inside the turn of a part.
pub trait Hooks: Send + Sync {
    /// Receives an input before raft does, and returns the input that raft gets.
    fn input(&self, _member: &mut MemberCore, input: Input) -> Option<Input> {
        Some(input)
    }

    /// Receives effects before they are executed.
    fn effects(&self, _member: &mut MemberCore, _effects: &mut Vec<Effect>) {}

    /// Receives the result of an entry before its rows go to the backend.
    fn before_rows(&self, _machine: &Machine, _entry: &Entry, _applied: &Applied) {}

    /// Receives the state after the rows of an entry went to the backend.
    fn after_rows(&self, _machine: &Machine) {}

    /// Receives old revisions before the watch hub does.
    fn history(&self, _result: &mut Result<HistorySlice, HistoryError>) {}

    /// Returns the value to use in place of `usual`. Simulated members have little data and few
    /// clients, and would never reach the usual values.
    fn tune(&self, _setting: Setting, usual: u64) -> u64 {
        usual
    }

    /// Returns whether to leave a step out.
    #[cfg(feature = "simulation")]
    fn leaves_out(&self, _step: Step) -> bool {
        false
    }
}

impl dyn Hooks + '_ {
    /// Returns whether to leave a step out.
    #[cfg(feature = "simulation")]
    pub(crate) fn skips(&self, step: Step) -> bool {
        self.leaves_out(step)
    }

    /// Returns false, so that the programs that ship contain no planted bug.
    #[cfg(not(feature = "simulation"))]
    pub(crate) fn skips(&self, _step: Step) -> bool {
        false
    }
}

impl Hooks for () {}

/// A value that the simulator may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// Microseconds between two rounds of a leader.
    RoundIntervalMicros,
    /// Most responses that wait for a watch stream.
    OutboxResponses,
    /// Most bytes of events that wait for the watch thread. Read once, at the start.
    WatchQueueBytes,
    /// Most bytes of large watch responses that are unread. Read once, at the start.
    WatchResponseBytes,
    /// Most bytes of a watch response without a reservation. Read once, at the start.
    SmallWatchResponseBytes,
    /// Most inputs of one turn of the watch thread.
    WatchInputs,
    /// Most revisions of one read for watchers.
    HistoryRevisions,
    /// Bytes that one commit moves while the db file shrinks.
    DefragSliceBytes,
    /// Least free bytes that a requested defragmentation leaves in the file.
    DefragSlackBytes,
    /// Least rows between two checkpoints of the key index.
    CheckpointRows,
    /// Revocations in a batch of expired leases.
    Revocations,
    /// Bytes of entries in one read of the log files for a follower.
    LogReadBytes,
}

/// A step that the simulator may leave out. Without any of them, a member is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Tell the log thread when the next round is due.
    HandOverRoundTimer,
    /// Make a received snapshot count before writing the entries behind it.
    CommitReceivedSnapshot,
    /// Write the `.snap` file before the log's record of it.
    SaveSnapFile,
    /// Commit the db before copying it for a follower.
    CommitBeforeSnapshot,
    /// Tell the watch hub of a compaction.
    ReportCompaction,
    /// Tell the watch hub that an outbox has refused a response.
    ReportFullOutbox,
    /// Tell the watch hub that a stream which waited for memory may go on.
    ResumeWaitingStream,
    /// Read through raft while a lone voter has learners.
    CountLearners,
    /// Confirm the leadership before renewing a lease.
    ConfirmLeader,
    /// End the countdown of leases when the leader changes.
    RestartCountdown,
    /// Renew a known lease without waiting for the applier.
    RenewBeforeApplied,
    /// Wait for the applier before answering that a lease does not exist.
    CatchUpForUnknownLease,
    /// Check the keys of a lease without waiting for the applier.
    CheckRenewalAtOnce,
    /// Clear a checkpoint that is proposed but not applied, before renewing its lease.
    ClearProposedCheckpoint,
    /// Wait for the committer while too many rows are not in the db file.
    WaitForDb,
    /// Drop the queued entries that a leader's snapshot covers.
    DropCoveredEntries,
    /// Keep at most one order to publish the view in the applier's queue.
    MergePublishView,
    /// Disarm the alarm for full disks once a quorum has room.
    DisarmFullDisk,
    /// Keep a waiting progress request when its stream makes another one.
    KeepOldestProgressRequest,
    /// Take no checkpoint of the key index while a compaction runs.
    CheckpointAfterCompaction,
    /// Extend a lease when its renewal arrives, before a quorum has confirmed the leader.
    RenewOnArrival,
    /// Drop a proposal that waits in raft when its caller leaves.
    DropAbandonedProposals,
    /// Answer no heartbeat until the log has a received snapshot.
    WithholdHeartbeatResponses,
    /// Record no own snapshot behind a newer one of the leader.
    DropLateSnapshotRecord,
    /// Publish the view before a change of users or roles.
    PublishViewBeforeUsers,
    /// Tell the committer of rows that no entry has written.
    ReportCorrectedRows,
    /// Sync the commit index when the writes pause.
    SyncCommitAfterPause,
}
