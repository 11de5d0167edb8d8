//! Orders for the committer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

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
/// command of each kind, and one for each follower.
const CLIENT_COMMANDS_MAX: usize = 512;

/// Amount of pending rows at which a commit does not wait for its interval.
#[derive(Clone, Copy)]
pub(crate) struct BatchLimit {
    /// `--backend-batch-limit`.
    pub(crate) ops: usize,
    pub(crate) bytes: u64,
}

impl BatchLimit {
    pub(super) fn is_reached(self, backend: &Backend) -> bool {
        backend.pending_bytes() >= self.bytes || backend.pending_ops() >= self.ops
    }
}

/// Order for the committer.
pub(super) enum CommitCommand {
    /// Rows are pending for the first time since the last commit, or more of them than the limit.
    RowsPending,
    Commit(ReplySender),
    Defragment(ReplySender),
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

/// Sends commands to the committer.
#[derive(Clone)]
pub(crate) struct CommitterHandle {
    commands: Sender<CommitCommand>,
    notified: Arc<AtomicBool>,
    /// Whether the committer was notified that the limit is reached. One order is enough, however
    /// long the committer is busy.
    notified_full: Arc<AtomicBool>,
    /// Number of queued commands of clients.
    client_commands: Arc<AtomicUsize>,
    compacting: Arc<AtomicBool>,
    limit: BatchLimit,
}

impl CommitterHandle {
    pub(crate) fn new(limit: BatchLimit) -> (CommitterHandle, CommitQueue) {
        let (commands, queue) = bounded(usize::MAX);
        let gathering = Arc::new(AtomicBool::new(false));
        let full = Arc::new(AtomicBool::new(false));
        let asked = Arc::new(AtomicUsize::new(0));
        let compacting = Arc::new(AtomicBool::new(false));
        let handle = CommitterHandle {
            commands,
            notified: gathering,
            notified_full: full,
            client_commands: asked,
            compacting,
            limit,
        };
        let CommitterHandle {
            notified: gathering,
            notified_full: full,
            client_commands: asked,
            compacting,
            ..
        } = handle.clone();
        (
            handle,
            CommitQueue {
                queue,
                notified: gathering,
                notified_full: full,
                client_commands: asked,
                compacting,
            },
        )
    }

    /// Sets whether a compaction is deleting rows. Meanwhile the file is shrunk only if a client
    /// asks for it.
    pub(crate) fn set_compacting(&self, is: bool) {
        self.compacting.store(is, Ordering::Release);
    }

    /// Reports that rows are pending. Called by the applier after each turn; never blocks.
    pub(crate) fn report_pending(&self, backend: &Backend) {
        let first = !self.notified.swap(true, Ordering::AcqRel);
        let full =
            self.limit.is_reached(backend) && !self.notified_full.swap(true, Ordering::AcqRel);
        if first || full {
            let is_same = |queued: &CommitCommand| matches!(queued, CommitCommand::RowsPending);
            self.commands.send_replacing(CommitCommand::RowsPending, is_same);
        }
    }

    pub(crate) async fn commit_now(&self) -> Result<(), RequestError> {
        self.request(CommitCommand::Commit).await
    }

    pub(crate) async fn defragment(&self) -> Result<(), RequestError> {
        self.request(CommitCommand::Defragment).await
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
        command: fn(oneshot::Sender<Result<T, RequestError>>) -> CommitCommand,
    ) -> Result<T, RequestError> {
        let (slot, answer) = oneshot::channel();
        let asked = if self.client_commands.fetch_add(1, Ordering::AcqRel) < CLIENT_COMMANDS_MAX {
            self.commands.try_send(command(slot))
        } else {
            Err(TrySendError::Full)
        };
        asked.map_err(|error| {
            self.client_commands.fetch_sub(1, Ordering::AcqRel);
            to_request_error(error)
        })?;
        answer.await.map_err(|_| RequestError::Stopped)?
    }
}

/// Receiving end of a [`CommitterHandle`].
pub(crate) struct CommitQueue {
    pub(super) queue: Receiver<CommitCommand>,
    pub(super) notified: Arc<AtomicBool>,
    pub(super) notified_full: Arc<AtomicBool>,
    pub(super) client_commands: Arc<AtomicUsize>,
    pub(super) compacting: Arc<AtomicBool>,
}

impl CommitQueue {
    /// Returns the next command, if there is one.
    pub(super) fn try_recv(&self) -> Option<CommitCommand> {
        use CommitCommand::{Commit, Defragment, ExportDb};
        let command = self.queue.try_recv()?;
        if matches!(command, Commit(_) | Defragment(_) | ExportDb(_)) {
            self.client_commands.fetch_sub(1, Ordering::AcqRel);
        }
        Some(command)
    }

    pub(super) fn is_compacting(&self) -> bool {
        self.compacting.load(Ordering::Acquire)
    }
}
