//! Log writer: the only synchronous write of a request. All pending entries become one write and
//! one fdatasync.

pub(crate) mod progress;
#[cfg(test)]
mod tests;
mod writer;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use mainstay_failpoints::fail_point;
use mainstay_raft::Mark;
use mainstay_types::Index;
use mainstay_wal::{SnapshotMark, WalError};
use parking_lot::Mutex;

use crate::consensus::combiner::Combiner;
use crate::peers::transport::Transport;
use crate::threads::part::{NextTurn, Part, earliest};
use crate::threads::queue::{Inbox, Receiver, Sender, bounded};
use crate::threads::stop::StopSignal;
use progress::SyncProgress;
use writer::PersistBatch;
pub(crate) use writer::{LogWriter, Persist, warn_of_slow_sync};

/// Most queued persists. Raft pauses at a full queue, because it cannot continue without its log.
const QUEUE_MAX: usize = 4096;
/// Time between two attempts to write a record on a full disk.
const RECORD_RETRY: Duration = Duration::from_millis(100);

enum LogCommand {
    Persist { persist: Persist, next_round: Option<Duration> },
    Snapshot { mark: SnapshotMark, done: Box<dyn FnOnce() + Send> },
    SyncCommitIndex,
    Stop,
}

/// Sends commands to the log thread.
#[derive(Clone)]
pub(crate) struct LogHandle {
    commands: Sender<LogCommand>,
    log: Arc<SharedLog>,
}

/// State that the log thread shares with its handles.
struct SharedLog {
    /// Persists that are queued but not yet written.
    queued: AtomicUsize,
    queued_bytes: AtomicU64,
    progress: Arc<SyncProgress>,
    kept_from: Arc<AtomicU64>,
    persisted: Mutex<Option<Mark>>,
    /// Whether the member is stopping, so that writes no longer wait for disk space.
    stopping: AtomicBool,
}

impl LogHandle {
    /// Queues a persist. The log thread runs a turn of raft at `next_round`: that thread is awake
    /// for each round anyway, so its timer costs no further wake-up.
    pub(crate) fn persist(&self, persist: Persist, next_round: Option<Duration>) {
        self.log.queued.fetch_add(1, Ordering::AcqRel);
        self.log.queued_bytes.fetch_add(persist.bytes(), Ordering::Relaxed);
        self.log.progress.count_submitted();
        self.commands.force_send(LogCommand::Persist { persist, next_round });
    }

    /// Returns how many persists are queued but not yet written.
    pub(crate) fn queued(&self) -> usize {
        self.log.queued.load(Ordering::Acquire)
    }

    /// Returns the bytes of these persists.
    pub(crate) fn queued_bytes(&self) -> u64 {
        self.log.queued_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether too many persists are queued, or more than `bytes_max`.
    pub(crate) fn is_full(&self, bytes_max: u64) -> bool {
        (self.queued() >= QUEUE_MAX || self.queued_bytes() > bytes_max) && !self.has_ended()
    }

    /// Returns whether the log thread has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.commands.is_closed()
    }

    /// Returns how far the log is behind the writes that it was given.
    pub(crate) fn progress(&self) -> &SyncProgress {
        &self.log.progress
    }

    /// Writes a snapshot record, removes the segments that the snapshot covers, then calls `done`.
    pub(crate) fn snapshot(&self, mark: SnapshotMark, done: Box<dyn FnOnce() + Send>) {
        // Only applied entries lead to a snapshot, so few records wait for a log that hangs.
        self.commands.force_send(LogCommand::Snapshot { mark, done });
    }

    /// Keeps the segments from the entry at `index` on, while the disk has room for them.
    pub(crate) fn keep_from(&self, index: Option<Index>) {
        self.log.kept_from.store(index.map_or(u64::MAX, |index| index.0), Ordering::Relaxed);
    }

    /// Syncs a commit index that would otherwise wait for the next entry.
    pub(crate) fn sync_commit_index(&self) {
        // A full queue holds entries, which take the commit index with them.
        let _ = self.commands.try_send(LogCommand::SyncCommitIndex);
    }

    /// Returns the newest durable mark of the queued persists, if there is one since the last call.
    pub(crate) fn take_persisted(&self) -> Option<Mark> {
        self.log.persisted.lock().take()
    }

    /// Gives up all writes that find no disk space from now on, because the member is stopping.
    /// None of them was acknowledged.
    pub(crate) fn stop_waiting_for_space(&self) {
        self.log.stopping.store(true, Ordering::Release);
    }

    /// Ends the thread after all queued commands.
    pub(crate) fn stop(&self) {
        self.commands.force_send(LogCommand::Stop);
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn save_failed(error: &WalError) -> String {
    tracing::error!(error = %error, "failed to save Raft hard state and entries");
    format!("failed to save Raft hard state and entries: {error}")
}

/// The part of the log thread.
pub(crate) struct LogPart {
    writer: LogWriter,
    stop: StopSignal,
    transport: Arc<dyn Transport>,
    log: Arc<SharedLog>,
    commands: Receiver<LogCommand>,
    consensus: Arc<Combiner>,
    /// The next write. A batch outlasts its turn only while the disk is full.
    batch: Option<PersistBatch>,
    /// Called when the snapshot record of the batch is durable.
    on_recorded: Option<Box<dyn FnOnce() + Send>>,
    /// Command that was taken from the queue, but has to follow the batch.
    postponed: Option<LogCommand>,
    next_round: Option<Duration>,
}

impl LogPart {
    /// Creates the part, with its handle.
    pub(crate) fn new(
        writer: LogWriter,
        stop: StopSignal,
        consensus: Arc<Combiner>,
        transport: Arc<dyn Transport>,
    ) -> (LogHandle, LogPart) {
        let (sender, commands) = bounded(QUEUE_MAX);
        let log = Arc::new(SharedLog {
            progress: Arc::clone(&writer.progress),
            kept_from: Arc::clone(&writer.kept_from),
            queued: AtomicUsize::new(0),
            queued_bytes: AtomicU64::new(0),
            persisted: Mutex::new(None),
            stopping: AtomicBool::new(false),
        });
        let handle = LogHandle { commands: sender, log: Arc::clone(&log) };
        let part = LogPart {
            writer,
            stop,
            transport,
            log,
            commands,
            consensus,
            batch: None,
            on_recorded: None,
            postponed: None,
            next_round: None,
        };
        (handle, part)
    }

    fn try_turn(&mut self) -> Result<NextTurn, WalError> {
        if self.next_round.take_if(|due| *due <= self.writer.clock.now()).is_some() {
            self.consensus.run_pending();
        }
        if self.batch.is_none() {
            self.fill_batch();
        }
        self.write_batch()?;
        match self.postponed {
            Some(LogCommand::Stop) => self.writer.end().map(|()| NextTurn::Never),
            None if self.commands.is_empty() => {
                // The next segment is prepared while the thread is idle.
                self.writer.prepare_next();
                Ok(NextTurn::OnInput(earliest(self.next_round, self.writer.segment_due())))
            }
            _ => Ok(NextTurn::Now),
        }
    }

    /// Merges queued commands into one write. A leader's snapshot begins a write, and the record of
    /// an own snapshot is written alone.
    fn fill_batch(&mut self) {
        while let Some(command) = self.postponed.take().or_else(|| self.commands.try_recv()) {
            match command {
                LogCommand::Persist { persist, next_round }
                    if persist.snapshot.is_none() || self.batch.is_none() =>
                {
                    self.batch.get_or_insert_default().add(persist);
                    self.next_round = next_round.or(self.next_round);
                }
                LogCommand::Snapshot { mark, done } if self.batch.is_none() => {
                    self.batch.get_or_insert_default().record = Some(mark);
                    self.on_recorded = Some(done);
                    return;
                }
                LogCommand::SyncCommitIndex => self.batch.get_or_insert_default().must_sync = true,
                later => {
                    self.postponed = Some(later);
                    return;
                }
            }
        }
    }

    /// Makes the batch durable. Only then its messages leave, and raft learns of its mark.
    fn write_batch(&mut self) -> Result<(), WalError> {
        let log = &*self.log;
        if let Some(batch) = &mut self.batch {
            self.writer.save(batch)?;
        }
        if let Some(done) = self.on_recorded.take() {
            done();
        }
        let Some(PersistBatch { then_send, mark: Some(mark), count, bytes, .. }) =
            self.batch.take()
        else {
            return Ok(());
        };
        if !then_send.is_empty() {
            fail_point!("raftBeforeFollowerSend");
            self.transport.send(then_send);
        }
        *log.persisted.lock() = Some(mark);
        log.queued.fetch_sub(count, Ordering::AcqRel);
        log.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        log.progress.complete(count);
        self.consensus.run_pending();
        Ok(())
    }
}

impl Part for LogPart {
    fn turn(&mut self) -> NextTurn {
        match self.try_turn() {
            Ok(next) => next,
            Err(error) if !error.may_retry() => {
                self.stop.fail(save_failed(&error));
                NextTurn::Never
            }
            Err(error) if self.log.stopping.load(Ordering::Acquire) => {
                tracing::warn!(%error, "the member is stopping without disk space for its pending entries; none of \
                     them was acknowledged");
                NextTurn::Never
            }
            Err(_) => NextTurn::At(self.writer.clock.now() + RECORD_RETRY),
        }
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.commands
    }
}
