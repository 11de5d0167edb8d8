//! Log thread: writes the WAL, the only disk write that a request waits for.
//!
//! All pending entries are merged into one write and one `fdatasync`. [`write_checker`] and
//! [`writer`] list the invariants of these writes.
//!
//! Raft never waits for this thread, and limits the queue by itself: queued entries count toward
//! its backlog, and it repeats no message that is already waiting.

pub(crate) mod progress;
#[cfg(test)]
mod tests;
mod write_checker;
mod writer;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mainstay_failpoints::fail_point;
use mainstay_raft::WriteId;
use mainstay_sync::queue::{Inbox, Receiver, Sender, bounded};
use mainstay_types::Index;
use mainstay_wal::{SnapshotRecord, WalError};
use parking_lot::Mutex;

use crate::consensus::raft_lock::RaftLock;
use crate::peers::transport::Transport;
use crate::threads::part::{NextTurn, Part};
use crate::threads::queue_counter::QueueCounter;
use crate::threads::stop::StopSignal;
use progress::SyncProgress;
pub(crate) use write_checker::LogWriteChecker;
use writer::PersistBatch;
pub(crate) use writer::{LogStorage, LogWriter, PersistRequest, warn_about_slow_sync};

/// Number of queued commands beyond which a request to sync the commit index is dropped.
const QUEUED_COMMANDS_MAX: usize = 4096;
/// Delay before a write to a full disk is retried.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

enum LogCommand {
    Persist(PersistRequest),
    Snapshot { record: SnapshotRecord, on_recorded: Box<dyn FnOnce() + Send> },
    SyncCommitIndex,
    Stop,
}

/// Sends commands to the log thread.
#[derive(Clone)]
pub(crate) struct LogHandle {
    commands: Sender<LogCommand>,
    log: Arc<SharedLogState>,
}

/// State that the log thread shares with its handles.
struct SharedLogState {
    queued_bytes: QueueCounter,
    progress: Arc<SyncProgress>,
    /// Index of the oldest entry that a follower needs, or `u64::MAX`.
    oldest_needed_index: Arc<AtomicU64>,
    /// Identifies the newest durable write, until Raft takes it.
    persisted_write_id: Mutex<Option<WriteId>>,
    /// Whether the member is stopping, so that writes no longer wait for disk space.
    is_stopping: AtomicBool,
}

impl LogHandle {
    fn new(
        progress: Arc<SyncProgress>,
        oldest_needed_index: Arc<AtomicU64>,
    ) -> (LogHandle, Receiver<LogCommand>) {
        let (commands, receiver) = bounded(QUEUED_COMMANDS_MAX);
        let log = Arc::new(SharedLogState {
            progress,
            oldest_needed_index,
            queued_bytes: QueueCounter::new(0),
            persisted_write_id: Mutex::new(None),
            is_stopping: AtomicBool::new(false),
        });
        (LogHandle { commands, log }, receiver)
    }

    /// Queues a write.
    pub(crate) fn persist(&self, persist: PersistRequest) {
        self.log.queued_bytes.add(persist.memory_bytes() as usize, Ordering::Relaxed);
        self.log.progress.record_submitted();
        self.commands.force_send(LogCommand::Persist(persist));
    }

    /// Returns the memory of the queued writes, in bytes.
    pub(crate) fn queued_bytes(&self) -> u64 {
        self.log.queued_bytes.load(Ordering::Relaxed) as u64
    }

    /// Returns whether the log thread has exited.
    pub(crate) fn has_exited(&self) -> bool {
        self.commands.is_closed()
    }

    /// Returns the tracker of pending and slow writes.
    pub(crate) fn progress(&self) -> &SyncProgress {
        &self.log.progress
    }

    /// Queues a snapshot record. The thread writes it, purges the segments that the snapshot
    /// covers, and then calls `on_recorded`.
    pub(crate) fn record_snapshot(
        &self,
        record: SnapshotRecord,
        on_recorded: Box<dyn FnOnce() + Send>,
    ) {
        // Snapshots require newly applied entries, so they cannot pile up while the log hangs.
        self.commands.force_send(LogCommand::Snapshot { record, on_recorded });
    }

    /// Keeps the segments with entries from `index` on, as long as the disk has enough space.
    pub(crate) fn retain_entries_from(&self, index: Option<Index>) {
        self.log
            .oldest_needed_index
            .store(index.map_or(u64::MAX, |index| index.0), Ordering::Relaxed);
    }

    /// Syncs a commit index that would otherwise wait for the next entry.
    pub(crate) fn sync_commit_index(&self) {
        // If the queue is full, the queued entries will sync the commit index anyway.
        let _ = self.commands.try_send(LogCommand::SyncCommitIndex);
    }

    /// Returns the ID of the newest write that became durable since the last call, if any.
    pub(crate) fn take_persisted_write_id(&self) -> Option<WriteId> {
        self.log.persisted_write_id.lock().take()
    }

    /// Abandons writes that fail on a full disk from now on, because the member is stopping.
    /// None of them has been acknowledged.
    pub(crate) fn stop_waiting_for_space(&self) {
        self.log.is_stopping.store(true, Ordering::Release);
    }

    /// Stops the thread once it has executed all queued commands.
    pub(crate) fn stop(&self) {
        self.commands.force_send(LogCommand::Stop);
    }
}

fn to_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Logs a fatal WAL error, and returns the reason for stopping the member.
fn report_save_failure(error: &WalError) -> String {
    tracing::error!(error = %error, "failed to save Raft hard state and entries");
    format!("failed to save Raft hard state and entries: {error}")
}

/// The [`Part`] that runs on the log thread.
pub(crate) struct LogWriteLoop {
    writer: LogWriter,
    checker: LogWriteChecker,
    stop: StopSignal,
    transport: Arc<dyn Transport>,
    log: Arc<SharedLogState>,
    commands: Receiver<LogCommand>,
    consensus: Arc<RaftLock>,
    /// The batch being written. It stays here for a retry if the disk is full.
    batch: Option<PersistBatch>,
    /// Called when the snapshot record of the batch is durable.
    on_recorded: Option<Box<dyn FnOnce() + Send>>,
    /// A dequeued command that cannot join the batch, and must run after it.
    postponed_command: Option<LogCommand>,
}

impl LogWriteLoop {
    /// Creates the log thread's state and a handle to it.
    pub(crate) fn new(
        writer: LogWriter,
        checker: LogWriteChecker,
        stop: StopSignal,
        consensus: Arc<RaftLock>,
        transport: Arc<dyn Transport>,
    ) -> (LogHandle, LogWriteLoop) {
        let (handle, commands) =
            LogHandle::new(Arc::clone(&writer.progress), Arc::clone(&writer.oldest_needed_index));
        let part = LogWriteLoop {
            writer,
            checker,
            stop,
            transport,
            log: Arc::clone(&handle.log),
            commands,
            consensus,
            batch: None,
            on_recorded: None,
            postponed_command: None,
        };
        (handle, part)
    }

    fn try_turn(&mut self) -> Result<NextTurn, WalError> {
        if self.batch.is_none() {
            self.fill_batch();
        }
        self.write_batch()?;

        if matches!(self.postponed_command, Some(LogCommand::Stop)) {
            return self.writer.sync_at_shutdown().map(|()| NextTurn::Never);
        }

        // This does not wait for an idle moment, because a slow disk never has one.
        self.writer.prepare_next_segment();
        if self.postponed_command.is_some() || !self.commands.is_empty() {
            return Ok(NextTurn::Now);
        }
        Ok(NextTurn::OnInput(self.writer.segment_preallocation_time()))
    }

    /// Merges queued commands into one batch. A leader's snapshot must come first in its batch, and
    /// the record of a local snapshot gets a batch of its own.
    fn fill_batch(&mut self) {
        while let Some(command) = self.postponed_command.take().or_else(|| self.commands.try_recv())
        {
            match command {
                LogCommand::Persist(persist)
                    if persist.snapshot.is_none() || self.batch.is_none() =>
                {
                    self.checker.record(&persist);
                    self.batch.get_or_insert_default().add(persist);
                }
                LogCommand::Snapshot { record, on_recorded } if self.batch.is_none() => {
                    self.batch.get_or_insert_default().local_snapshot = Some(record);
                    self.on_recorded = Some(on_recorded);
                    return;
                }
                LogCommand::SyncCommitIndex => self.batch.get_or_insert_default().must_sync = true,
                command => {
                    self.postponed_command = Some(command);
                    return;
                }
            }
        }
    }

    /// Makes the batch durable, and only then sends its messages and notifies Raft.
    fn write_batch(&mut self) -> Result<(), WalError> {
        let log = &*self.log;
        if let Some(batch) = &mut self.batch {
            self.writer.save(batch)?;
        }
        if let Some(on_recorded) = self.on_recorded.take() {
            on_recorded();
        }

        let Some(PersistBatch { then_send, last_write_id: Some(write_id), count, bytes, .. }) =
            self.batch.take()
        else {
            return Ok(());
        };
        if !then_send.is_empty() {
            fail_point!("raftBeforeFollowerSend");
            self.transport.send(then_send);
        }

        *log.persisted_write_id.lock() = Some(write_id);
        log.queued_bytes.subtract(bytes as usize, Ordering::Relaxed);
        log.progress.record_durable(count);
        self.consensus.process_pending_work();
        Ok(())
    }
}

impl Part for LogWriteLoop {
    fn turn(&mut self) -> NextTurn {
        match self.try_turn() {
            Ok(next_turn) => next_turn,
            Err(error) if !error.may_retry() => {
                self.stop.fail(report_save_failure(&error));
                NextTurn::Never
            }
            Err(error) if self.log.is_stopping.load(Ordering::Acquire) => {
                tracing::warn!(%error, "the member is stopping without disk space for its pending entries; none of \
                     them was acknowledged");
                NextTurn::Never
            }
            Err(_) => NextTurn::At(self.writer.clock.now() + FULL_DISK_RETRY_INTERVAL),
        }
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.commands
    }
}
