//! The committer's command queue, and the handle through which other threads send commands.

use std::mem::replace;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mainstay_backend::Backend;
use mainstay_limits::memory::MemoryBudget;
use mainstay_raft::ConfState;
use mainstay_sync::queue::{Receiver, Sender, TrySendError, bounded};
use mainstay_types::{Index, MemberId, Term};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::peers::transport::DbExport;
use crate::request::{RequestError, to_request_error};
use crate::threads::queue_counter::QueueCounter;

pub(super) type ReplySender = oneshot::Sender<Result<(), RequestError>>;
pub(super) type ExportSender = oneshot::Sender<Result<DbExport, RequestError>>;

/// Maximum number of queued client commands. The member's own threads are exempt, because they
/// queue at most one command of each kind, and one snapshot per follower.
const CLIENT_COMMANDS_MAX: usize = 512;

/// Number of pending operations that triggers a commit during a compaction. Each may rewrite a
/// page, and a concurrent sync of the log has to wait for all of those writes.
const COMPACTING_OPS_MAX: usize = 1_000;

/// Amount of pending data that triggers a commit before the batch interval expires.
#[derive(Clone)]
pub(crate) struct BatchLimit {
    /// Number of pending operations (`--backend-batch-limit`).
    pub(crate) ops: usize,
    /// The limit of the overlay while memory is free.
    pub(crate) overlay_bytes: u64,
    pub(crate) memory: Arc<MemoryBudget>,
}

impl BatchLimit {
    pub(super) fn is_reached(&self, backend: &Backend, flags: &CommitFlags) -> bool {
        let is_compacting = flags.is_compacting.load(Ordering::Acquire);
        let max_ops = if is_compacting { self.ops.min(COMPACTING_OPS_MAX) } else { self.ops };
        // Commit long before the applier has to wait.
        let max_bytes = self.overlay_bytes.min(self.memory.queue_allowance()) / 4;
        backend.pending_bytes() >= max_bytes || backend.pending_ops() >= max_ops
    }
}

/// A command for the committer thread.
pub(super) enum CommitCommand {
    /// The first rows since the last commit are pending, or the batch limit has been reached.
    RowsPending,
    /// Commit the pending rows immediately.
    Commit(ReplySender),
    /// Defragment once the compaction at this revision has finished.
    Defragment(i64, ReplySender),
    /// Save a local snapshot, so that old log segments can be purged.
    Snapshot(SnapshotRequest),
    /// Prepare a snapshot to send to this follower.
    SnapshotFor(MemberId),
    /// Commit and pin the database so that it can be copied.
    ExportDb(ExportSender),
    Stop,
}

/// The contents of a `.snap` file to save: the membership as of `index`.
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
    /// Whether the committer has been notified of pending rows since the last commit.
    pub(super) is_pending_reported: Mutex<bool>,
    /// Whether the committer has been notified that the batch limit is reached. One notification is
    /// enough, no matter how long the committer stays busy.
    pub(super) is_limit_reported: Mutex<bool>,
    /// Number of client commands in the queue.
    client_command_count: QueueCounter,
    is_compacting: AtomicBool,
    /// See [`CommitterHandle::time_per_op`].
    nanos_per_op: AtomicU64,
    /// Whether a requested defragmentation is waiting to start.
    pub(super) has_waiting_defrag: AtomicBool,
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
        let handle = CommitterHandle { commands, flags: Arc::clone(&flags), limit };
        (handle, CommitQueue { queue, flags })
    }

    /// Sets whether a compaction is deleting rows, which pauses background defragmentation.
    pub(crate) fn set_compacting(&self, is_compacting: bool) {
        self.flags.is_compacting.store(is_compacting, Ordering::Release);
    }

    /// Returns the average commit time per operation, measured during compactions.
    pub(crate) fn time_per_op(&self) -> Duration {
        Duration::from_nanos(self.flags.nanos_per_op.load(Ordering::Relaxed))
    }

    /// Returns whether a requested defragmentation is waiting for a compaction or another request.
    pub(crate) fn has_waiting_defrag(&self) -> bool {
        self.flags.has_waiting_defrag.load(Ordering::Acquire)
    }

    /// Reports that rows are pending. Called by the applier after each batch; never blocks.
    pub(crate) fn report_pending_rows(&self, backend: &Backend) {
        let mut needs_wakeup = !replace(&mut *self.flags.is_pending_reported.lock(), true);
        if self.limit.is_reached(backend, &self.flags) {
            let was_limit_reported = replace(&mut *self.flags.is_limit_reported.lock(), true);
            needs_wakeup |= !was_limit_reported;
        }

        if needs_wakeup {
            let is_duplicate =
                |command: &CommitCommand| matches!(command, CommitCommand::RowsPending);
            self.commands.send_replacing(CommitCommand::RowsPending, is_duplicate);
        }
    }

    pub(crate) async fn commit_now(&self) -> Result<(), RequestError> {
        self.request(CommitCommand::Commit).await
    }

    pub(crate) async fn defragment(&self, compact_revision: i64) -> Result<(), RequestError> {
        self.request(|reply_sender| CommitCommand::Defragment(compact_revision, reply_sender)).await
    }

    /// Queues a local snapshot, replacing any older one that is still queued.
    pub(crate) fn request_snapshot(&self, request: SnapshotRequest) {
        let is_older = |command: &CommitCommand| matches!(command, CommitCommand::Snapshot(_));
        self.commands.send_replacing(CommitCommand::Snapshot(request), is_older);
    }

    /// Requests a snapshot for a follower. An event notifies Raft of success or failure.
    pub(crate) fn request_follower_snapshot(&self, follower: MemberId) {
        let is_duplicate =
            |command: &_| matches!(command, CommitCommand::SnapshotFor(id) if *id == follower);
        self.commands.send_replacing(CommitCommand::SnapshotFor(follower), is_duplicate);
    }

    /// Stops the thread after a final commit.
    pub(crate) fn stop(&self) {
        self.commands.force_send(CommitCommand::Stop);
    }

    /// Commits pending rows, and returns the database pinned at that commit.
    pub(crate) async fn export_db(&self) -> Result<DbExport, RequestError> {
        self.request(CommitCommand::ExportDb).await
    }

    /// Queues a client command and waits for its reply.
    async fn request<T>(
        &self,
        make_command: impl FnOnce(oneshot::Sender<Result<T, RequestError>>) -> CommitCommand,
    ) -> Result<T, RequestError> {
        let (reply_sender, reply_receiver) = oneshot::channel();
        let queued_count = self.flags.client_command_count.add(1, Ordering::AcqRel);
        let send_result = if queued_count < CLIENT_COMMANDS_MAX {
            self.commands.try_send(make_command(reply_sender))
        } else {
            Err(TrySendError::Full)
        };
        if let Err(error) = send_result {
            self.flags.client_command_count.subtract(1, Ordering::AcqRel);
            return Err(to_request_error(error));
        }

        reply_receiver.await.map_err(|_| RequestError::Stopped)?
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
            self.flags.client_command_count.subtract(1, Ordering::AcqRel);
        }
        Some(command)
    }

    /// Adds a commit to the moving average of [`CommitterHandle::time_per_op`].
    pub(super) fn report_commit(&self, ops: usize, elapsed: Duration) {
        let total_nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        let nanos_per_op = total_nanos / ops.max(COMPACTING_OPS_MAX) as u64;

        let old_average = self.flags.nanos_per_op.load(Ordering::Relaxed);
        let new_average = old_average / 4 * 3 + nanos_per_op / 4;
        self.flags.nanos_per_op.store(new_average, Ordering::Relaxed);
    }

    pub(super) fn is_compacting(&self) -> bool {
        self.flags.is_compacting.load(Ordering::Acquire)
    }
}
