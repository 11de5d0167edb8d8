//! Orders for the committer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mainstay_backend::Backend;
use mainstay_raft::ConfState;
use mainstay_types::{Index, MemberId, Term};
use tokio::sync::oneshot;

use crate::peers::transport::DbExport;
use crate::request::{RequestError, to_request_error};
use crate::threads::queue::{Receiver, Sender, TrySendError, bounded};

pub(super) type ReplySender = oneshot::Sender<Result<(), RequestError>>;
pub(super) type ExportSender = oneshot::Sender<Result<DbExport, RequestError>>;

/// Most queued commands of clients; more are refused. The member's own threads queue at most one
/// command of each kind, and two for each follower.
const CLIENT_COMMANDS_MAX: usize = 512;

/// Most operations of a commit during a compaction. Each may rewrite a page, and a sync of the log
/// waits for all of them.
const COMPACTING_OPS_MAX: usize = 1_000;

/// Amount of pending rows at which a commit does not wait for its interval.
#[derive(Clone, Copy)]
pub(crate) struct BatchLimit {
    /// `--backend-batch-limit`.
    pub(crate) ops: usize,
    pub(crate) bytes: u64,
}

impl BatchLimit {
    pub(super) fn is_reached(self, backend: &Backend, flags: &CommitFlags) -> bool {
        let is_compacting = flags.compacting.load(Ordering::Acquire);
        let ops = if is_compacting { self.ops.min(COMPACTING_OPS_MAX) } else { self.ops };
        backend.pending_bytes() >= self.bytes || backend.pending_ops() >= ops
    }
}

/// Order for the committer.
pub(super) enum CommitCommand {
    /// Rows are pending for the first time since the last commit, or more of them than the limit.
    RowsPending,
    Commit(ReplySender),
    /// Defragment once the rows of the compaction at this revision are deleted.
    Defragment(i64, ReplySender),
    Snapshot(SnapshotRequest),
    /// Make a snapshot for this follower.
    SnapshotFor(MemberId),
    /// Give the db to a member that has lost its own.
    ExportDb(ExportSender),
    Stop,
}

/// Membership of the replicated state at an index, as a `.snap` file holds it.
#[derive(Clone)]
pub(crate) struct SnapshotRequest {
    pub(crate) index: Index,
    pub(crate) term: Term,
    pub(crate) conf_state: ConfState,
    /// The v2 store as JSON.
    pub(crate) data: Bytes,
}

/// State that the committer shares with the threads that send it commands.
#[derive(Default)]
pub(super) struct CommitFlags {
    pub(super) notified: AtomicBool,
    /// Whether the committer was notified that the limit is reached. One order is enough, however
    /// long the committer is busy.
    pub(super) notified_full: AtomicBool,
    /// Number of queued commands of clients.
    client_commands: AtomicUsize,
    compacting: AtomicBool,
    /// See [`CommitterHandle::time_per_op`].
    nanos_per_op: AtomicU64,
    /// Whether a requested defragmentation waits for its turn.
    pub(super) defrag_waits: AtomicBool,
}

/// Sends commands to the committer.
#[derive(Clone)]
pub(crate) struct CommitterHandle {
    commands: Sender<CommitCommand>,
    flags: Arc<CommitFlags>,
    limit: BatchLimit,
}

impl CommitterHandle {
    pub(crate) fn new(limit: BatchLimit) -> (CommitterHandle, CommitQueue) {
        let (commands, queue) = bounded(usize::MAX);
        let flags = Arc::<CommitFlags>::default();
        (
            CommitterHandle { commands, flags: Arc::clone(&flags), limit },
            CommitQueue { queue, flags },
        )
    }

    /// Sets whether a compaction is deleting rows. Meanwhile the file is not shrunk in the
    /// background.
    pub(crate) fn set_compacting(&self, is: bool) {
        self.flags.compacting.store(is, Ordering::Release);
    }

    /// Returns the time that recent commits during a compaction took for each operation.
    pub(crate) fn time_per_op(&self) -> Duration {
        Duration::from_nanos(self.flags.nanos_per_op.load(Ordering::Relaxed))
    }

    /// Returns whether a client's defragmentation waits, for a compaction or for another client's.
    pub(crate) fn has_waiting_defrag(&self) -> bool {
        self.flags.defrag_waits.load(Ordering::Acquire)
    }

    /// Reports that rows are pending. Called by the applier after each turn; never blocks.
    pub(crate) fn report_pending(&self, backend: &Backend) {
        let first = !self.flags.notified.swap(true, Ordering::AcqRel);
        let full = self.limit.is_reached(backend, &self.flags)
            && !self.flags.notified_full.swap(true, Ordering::AcqRel);
        if first || full {
            let is_same = |queued: &CommitCommand| matches!(queued, CommitCommand::RowsPending);
            self.commands.send_replacing(CommitCommand::RowsPending, is_same);
        }
    }

    pub(crate) async fn commit_now(&self) -> Result<(), RequestError> {
        self.request(CommitCommand::Commit).await
    }

    pub(crate) async fn defragment(&self, compacted: i64) -> Result<(), RequestError> {
        self.request(|slot| CommitCommand::Defragment(compacted, slot)).await
    }

    /// Queues a snapshot, in place of an older one that still waits.
    pub(crate) fn snapshot(&self, state: SnapshotRequest) {
        let is_older = |queued: &CommitCommand| matches!(queued, CommitCommand::Snapshot(_));
        self.commands.send_replacing(CommitCommand::Snapshot(state), is_older);
    }

    /// Makes a snapshot for a follower. An event tells raft when it is ready, or that it failed.
    pub(crate) fn snapshot_for(&self, to: MemberId) {
        let is_same =
            |queued: &CommitCommand| matches!(queued, CommitCommand::SnapshotFor(id) if *id == to);
        self.commands.send_replacing(CommitCommand::SnapshotFor(to), is_same);
    }

    /// Ends the thread after a last commit.
    pub(crate) fn stop(&self) {
        self.commands.force_send(CommitCommand::Stop);
    }

    /// Commits pending rows, and returns the db pinned at that commit.
    pub(crate) async fn export_db(&self) -> Result<DbExport, RequestError> {
        self.request(CommitCommand::ExportDb).await
    }

    async fn request<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<T, RequestError>>) -> CommitCommand,
    ) -> Result<T, RequestError> {
        let (slot, answer) = oneshot::channel();
        let asked =
            if self.flags.client_commands.fetch_add(1, Ordering::AcqRel) < CLIENT_COMMANDS_MAX {
                self.commands.try_send(command(slot))
            } else {
                Err(TrySendError::Full)
            };
        asked.map_err(|error| {
            self.flags.client_commands.fetch_sub(1, Ordering::AcqRel);
            to_request_error(error)
        })?;
        answer.await.map_err(|_| RequestError::Stopped)?
    }
}

/// Receiving end of a [`CommitterHandle`].
pub(crate) struct CommitQueue {
    pub(super) queue: Receiver<CommitCommand>,
    pub(super) flags: Arc<CommitFlags>,
}

impl CommitQueue {
    /// Returns the next command, if there is one.
    pub(super) fn try_recv(&self) -> Option<CommitCommand> {
        use CommitCommand::{Commit, Defragment, ExportDb};
        let command = self.queue.try_recv()?;
        if matches!(command, Commit(_) | Defragment(..) | ExportDb(_)) {
            self.flags.client_commands.fetch_sub(1, Ordering::AcqRel);
        }
        Some(command)
    }

    /// Adds a commit to the moving average of [`CommitterHandle::time_per_op`].
    pub(super) fn report_commit(&self, ops: usize, took: Duration) {
        let nanos =
            u64::try_from(took.as_nanos()).unwrap_or(u64::MAX) / ops.max(COMPACTING_OPS_MAX) as u64;
        let average = &self.flags.nanos_per_op;
        average.store(average.load(Ordering::Relaxed) / 4 * 3 + nanos / 4, Ordering::Relaxed);
    }

    pub(super) fn is_compacting(&self) -> bool {
        self.flags.compacting.load(Ordering::Acquire)
    }
}
