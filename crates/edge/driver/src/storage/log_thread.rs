//! Log writer: the only synchronous write of a request. All pending entries become one write and
//! one fdatasync.
//!
//! The log thread writes entries while they are replicated. Where no follower waits, and on
//! followers, the thread that works on raft may write them itself, see
//! [`LogHandle::persist_inline`].

pub(crate) mod progress;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use mainstay_env::{Clock, Disk};
use mainstay_failpoints::fail_point;
use mainstay_raft::{Entry, HardState, Mark, Message, Snapshot};
use mainstay_types::Index;
use mainstay_types::limits::LOG_RESERVE_BYTES;
use mainstay_wal::{SnapshotMark, Step, Wal, WalError, snap};
use parking_lot::{Mutex, MutexGuard};

use crate::consensus::combiner::Combiner;
use crate::consensus::command::ThreadKind;
use crate::peers::transport::Transport;
use crate::stats::Stats;
use crate::storage::space_monitor::{DiskUser, SpaceMonitor};
use crate::threads::queue::{Receiver, RecvError, Sender, bounded};
use crate::threads::stop::StopSignal;
use progress::{SLOW_SYNC, SyncProgress};

/// Most queued persists. The consensus thread blocks when the queue is full, because it cannot
/// continue without its log. The log thread never waits for the consensus thread.
const QUEUE_MAX: usize = 4096;
/// A write that takes longer than this leaves the next ones to the log thread, for [`SLOW_FOR`].
const SLOW_WRITE: Duration = Duration::from_millis(20);
const SLOW_FOR: Duration = Duration::from_secs(5);
/// Time between two attempts to prepare a segment on a full disk.
const SEGMENT_RETRY: Duration = Duration::from_secs(1);
/// Time between two attempts to write a record on a full disk.
const RECORD_RETRY: Duration = Duration::from_millis(100);
/// Most bytes of a record beside the entry's own.
const RECORD_OVERHEAD_BYTES: u64 = 256;

/// Entries and hard state that must be durable before raft learns of `mark`.
#[derive(Default)]
pub(crate) struct Persist {
    /// Snapshot that replaces the log, stored before everything else.
    pub(crate) snapshot: Option<Box<Snapshot>>,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) must_sync: bool,
    pub(crate) mark: Mark,
    /// Messages that may leave once this persist and all before it are durable.
    pub(crate) then_send: Vec<Message>,
}

impl Persist {
    /// Returns the most bytes that this persist can take in the log.
    fn bytes(&self) -> u64 {
        let entry = |entry: &Entry| entry.data.len() as u64 + RECORD_OVERHEAD_BYTES;
        // One record of hard state before the entries, and one after them.
        2 * RECORD_OVERHEAD_BYTES + self.entries.iter().map(entry).sum::<u64>()
    }
}

enum LogCommand {
    Persist(Persist),
    Snapshot {
        mark: SnapshotMark,
        done: Box<dyn FnOnce() + Send>,
    },
    /// Check whether a segment has to be prepared.
    CheckSegment,
    Stop,
}

/// Sends commands to the log thread, or writes on the caller's thread.
#[derive(Clone)]
pub(crate) struct LogHandle {
    commands: Sender<LogCommand>,
    log: Arc<SharedLog>,
}

/// State shared by all threads that write the log.
struct SharedLog {
    writer: Mutex<LogWriter>,
    /// Persists that are queued but not yet written. Other persists must not overtake them.
    queued: AtomicUsize,
    progress: Arc<SyncProgress>,
    persisted: Mutex<Option<Mark>>,
    /// Until when the disk counts as slow, in milliseconds of the member's clock.
    slow_until_ms: AtomicU64,
    clock: Arc<dyn Clock>,
    /// Whether the member is stopping, so that writes no longer wait for disk space.
    stopping: Arc<AtomicBool>,
    stop: StopSignal,
    transport: Arc<dyn Transport>,
}

impl LogHandle {
    /// Queues a persist.
    pub(crate) fn persist(&self, persist: Persist) {
        self.log.queued.fetch_add(1, Ordering::AcqRel);
        self.log.progress.count_submitted();
        // The queue is closed only after the thread has stopped and recorded the reason.
        let _ = self.commands.send(LogCommand::Persist(persist));
    }

    /// Returns how many persists are queued but not yet written.
    pub(crate) fn queued(&self) -> usize {
        self.log.queued.load(Ordering::Acquire)
    }

    /// Returns how far the log is behind the writes that it was given.
    pub(crate) fn progress(&self) -> &SyncProgress {
        &self.log.progress
    }

    /// Returns whether recent writes were fast.
    pub(crate) fn is_disk_fast(&self) -> bool {
        millis(self.log.clock.now()) >= self.log.slow_until_ms.load(Ordering::Relaxed)
    }

    /// Writes on the caller's thread and returns the mark, which is durable then. If other persists
    /// wait or the log is busy, the persist is queued instead.
    ///
    /// Two thread wake-ups cost more than the write. A lone voter can write here because it has no
    /// follower to talk to, and a follower because its leader waits for nothing else.
    ///
    /// A write that might wait for disk space is always queued.
    pub(crate) fn persist_inline(&self, persist: Persist) -> Option<Mark> {
        let free = self.log.queued.load(Ordering::Acquire) == 0 && persist.snapshot.is_none();
        let writer = free.then(|| self.log.writer.try_lock()).flatten();
        let Some(mut writer) = writer.filter(|writer| writer.wal.fits(persist.bytes())) else {
            self.persist(persist);
            return None;
        };
        let mark = persist.mark;
        let mut batch = PersistBatch::from(persist);
        let begun = self.log.clock.now();
        writer.may_wait.store(false, Ordering::Relaxed);
        self.log.progress.count_submitted();
        match writer.save(&batch) {
            Ok(()) => self.log.progress.complete(1),
            Err(error) if error.is_full() => {
                // The file system had promised the space. The WAL still has the records, and the
                // log thread may wait for space.
                let then_send = std::mem::take(&mut batch.then_send);
                self.log.progress.complete(1);
                self.persist(Persist { must_sync: true, mark, then_send, ..Persist::default() });
                return None;
            }
            Err(error) => {
                self.log.stop.fail(save_failed(&error));
                return None;
            }
        }
        let ended = self.log.clock.now();
        if ended.saturating_sub(begun) > SLOW_WRITE {
            self.log.slow_until_ms.store(millis(ended + SLOW_FOR), Ordering::Relaxed);
        }
        if !batch.then_send.is_empty() {
            fail_point!("raftBeforeFollowerSend");
            self.log.transport.send(batch.then_send);
        }
        if writer.wants_segment() {
            // A full queue means that the thread is awake and will check by itself.
            let _ = self.commands.try_send(LogCommand::CheckSegment);
        }
        Some(mark)
    }

    /// Writes a snapshot record, removes the segments that the snapshot covers, then calls `done`.
    pub(crate) fn snapshot(&self, mark: SnapshotMark, done: Box<dyn FnOnce() + Send>) {
        // The queue is closed only after a stop.
        let _ = self.commands.send(LogCommand::Snapshot { mark, done });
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
        // The queue is closed only after a stop.
        let _ = self.commands.send(LogCommand::Stop);
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Handles a full disk. Returns whether to retry the write, and may sleep before that.
fn handle_full_disk(
    space: &SpaceMonitor,
    may_wait: &AtomicBool,
    stopping: &AtomicBool,
    error: &WalError,
) -> bool {
    if space.release_reserve(DiskUser::Log) {
        return true;
    }
    space.refresh();
    if space.set_log_waiting(true) {
        tracing::warn!(
            %error,
            "free-bytes" = space.free(),
            "no space on the disk for the log: nothing is acknowledged until there is"
        );
    }
    let waits = may_wait.load(Ordering::Relaxed) && !stopping.load(Ordering::Acquire);
    if waits {
        std::thread::sleep(RECORD_RETRY);
    }
    waits
}

/// Logs etcd's warning, because alerts search for its text and fields. The path is an addition.
pub(crate) fn warn_of_slow_sync(took: Duration, path: &Path) {
    tracing::warn!(
        took = ?took,
        "expected-duration" = ?SLOW_SYNC,
        path = %path.display(),
        "slow fdatasync"
    );
}

fn save_failed(error: &WalError) -> String {
    tracing::error!(error = %error, "failed to save Raft hard state and entries");
    format!("failed to save Raft hard state and entries: {error}")
}

/// The WAL, with its metrics and the state of its disk.
pub(crate) struct LogWriter {
    wal: Wal,
    max_wals: usize,
    disk: Arc<dyn Disk>,
    snap_dir: PathBuf,
    clock: Arc<dyn Clock>,
    stats: Arc<Stats>,
    space: SpaceMonitor,
    /// When to retry a segment that did not fit.
    retry_at: Duration,
    /// Whether a write has failed. Any later write would leave a gap.
    failed: bool,
    /// Whether the thread that writes now may wait for disk space.
    may_wait: Arc<AtomicBool>,
    /// See [`LogHandle::stop_waiting_for_space`].
    stop_waiting: Arc<AtomicBool>,
    progress: Arc<SyncProgress>,
}

impl LogWriter {
    /// Creates a writer for `wal`, with the state of its disk, the folder of `.snap` files, and the
    /// number of segments to keep.
    pub(crate) fn new(
        wal: Wal,
        (space, snap_dir, max_wals): (SpaceMonitor, PathBuf, usize),
        disk: Arc<dyn Disk>,
        clock: &Arc<dyn Clock>,
        stats: &Arc<Stats>,
    ) -> LogWriter {
        let (clock, stats) = (Arc::clone(clock), Arc::clone(stats));
        LogWriter {
            wal,
            max_wals,
            disk,
            snap_dir,
            clock,
            stats,
            space,
            retry_at: Duration::ZERO,
            failed: false,
            may_wait: Arc::default(),
            stop_waiting: Arc::default(),
            progress: Arc::default(),
        }
        .with_full_disk_handler()
    }

    /// Registers the handler for a full disk.
    fn with_full_disk_handler(mut self) -> LogWriter {
        let (space, may_wait) = (self.space.clone(), Arc::clone(&self.may_wait));
        let stop_waiting = Arc::clone(&self.stop_waiting);
        self.wal.when_full(Box::new(move |error| {
            handle_full_disk(&space, &may_wait, &stop_waiting, error)
        }));
        self
    }

    fn save(&mut self, batch: &PersistBatch) -> Result<(), WalError> {
        if self.failed {
            return Err(WalError::Stopped);
        }
        self.wal.grow_only(self.space.is_reserve_used_up());
        let saved = self.timed(|writer| writer.save_all(batch));
        match &saved {
            Ok(()) if self.space.set_log_waiting(false) => {
                tracing::info!(
                    "there is space for the log again: the waiting entries are on the disk"
                );
            }
            // After a full disk the records are neither lost nor durable, and the write is retried.
            Err(error) if error.is_full() => {}
            done => self.failed = done.is_err(),
        }
        saved
    }

    /// Runs `work`, which writes, and warns if the disk was slow.
    fn timed<T>(&mut self, work: impl FnOnce(&mut LogWriter) -> T) -> T {
        let begun = self.clock.now();
        self.progress.begin(begun);
        let done = work(self);
        let ended = self.clock.now();
        let took = ended.saturating_sub(begun);
        // Time spent waiting for disk space says nothing about the disk's speed.
        if self.progress.end(ended, took) && !self.space.is_log_waiting() {
            warn_of_slow_sync(took, self.wal.dir());
        }
        done
    }

    fn save_all(&mut self, batch: &PersistBatch) -> Result<(), WalError> {
        if let Some(snapshot) = &batch.snapshot {
            fail_point!("raftBeforeSaveSnap");
            self.install_snapshot(snapshot, batch.hard_state)?;
            fail_point!("raftAfterSaveSnap");
        }
        fail_point!("raftBeforeSave");
        self.wal.save(batch.hard_state.as_ref(), &batch.entries, batch.must_sync)?;
        fail_point!("raftAfterSave");
        if let Some(snapshot) = &batch.snapshot {
            self.release_to(snapshot.index)?;
            fail_point!("raftAfterWALRelease");
        }
        Ok(())
    }

    /// Starts to measure the writes of the log.
    fn observe_syncs(&mut self) {
        let (clock, stats) = (Arc::clone(&self.clock), Arc::clone(&self.stats));
        let mut begun = Duration::ZERO;
        self.wal.observe(Box::new(move |step| {
            let now = clock.now();
            let took = now.saturating_sub(std::mem::replace(&mut begun, now));
            match step {
                Step::Write => {}
                Step::Sync(bytes) => {
                    fail_point!("walBeforeSync");
                    stats.wal_write.observe(took);
                    stats.wal_write_bytes.add(i64::try_from(bytes).unwrap_or(i64::MAX));
                }
                Step::Done => {
                    fail_point!("walAfterSync");
                    stats.wal_fsync.observe(took);
                }
            }
        }));
    }

    fn wants_segment(&self) -> bool {
        !self.wal.has_prepared_segment() && self.clock.now() >= self.retry_at
    }

    /// Writes the commit index at a clean stop, if no entry has carried it to the disk.
    fn end(&mut self) -> Result<(), WalError> {
        self.wal.save(None, &[], true)
    }

    fn record_snapshot(&mut self, mark: &SnapshotMark) -> Result<(), WalError> {
        self.timed(|writer| writer.write_snapshot(mark))
    }

    fn write_snapshot(&mut self, mark: &SnapshotMark) -> Result<(), WalError> {
        let state = self.wal.hard_state();
        if state.commit < mark.index {
            // Applied entries are committed. If the log did not say so, the next start after a
            // crash would skip this snapshot (disk.md 2.5).
            let state = HardState { commit: mark.index, ..state };
            self.wal.save(Some(&state), &[], false)?;
        }
        fail_point!("raftBeforeWALSaveSnaphot");
        self.wal.save_snapshot(mark)?;
        self.release_to(mark.index)
    }

    /// Stores a leader's snapshot, which replaces the log so far. The db of the snapshot is on the
    /// disk already.
    fn install_snapshot(
        &mut self,
        snapshot: &Snapshot,
        hard_state: Option<HardState>,
    ) -> Result<(), WalError> {
        while let Err(error) = snap::save(&*self.disk, &self.snap_dir, snapshot) {
            let again = error.is_full()
                && handle_full_disk(&self.space, &self.may_wait, &self.stop_waiting, &error);
            if !again {
                return Err(error);
            }
        }
        let mark = SnapshotMark {
            index: snapshot.index,
            term: snapshot.term,
            conf_state: Some(snapshot.conf_state.clone()),
        };
        self.wal.save_received(&mark, hard_state)?;
        tracing::info!(
            snapshot.index = snapshot.index.0,
            snapshot.term = snapshot.term.0,
            "saved a snapshot of the leader"
        );
        Ok(())
    }

    fn release_to(&mut self, index: Index) -> Result<(), WalError> {
        self.wal.release_to(index)?;
        if self.max_wals > 0 {
            self.wal.purge(self.max_wals)?;
        }
        Ok(())
    }

    fn prepare_next(&mut self) {
        self.wal.grow_only(self.space.is_reserve_used_up());
        if !self.wants_segment() {
            return;
        }
        let Err(error) = self.timed(|writer| writer.wal.prepare_next()) else {
            if self.space.set_log_full(false) {
                tracing::info!("there is space for the next WAL segment again");
            }
            return;
        };
        // Not fatal: the switch to the next segment tries again, and reports a failure.
        self.retry_at = self.clock.now() + SEGMENT_RETRY;
        if !error.is_full() {
            tracing::warn!(error = %error, "failed to prepare the next WAL segment");
        } else if self.wal.spare_bytes() < LOG_RESERVE_BYTES && self.space.set_log_full(true) {
            tracing::warn!(error = %error, "no space on the disk for the next WAL segment");
        }
    }
}

/// Parts of the log thread, before it starts.
pub(crate) struct LogThread {
    writer: LogWriter,
    stop: StopSignal,
    consensus: Arc<Combiner>,
    transport: Arc<dyn Transport>,
}

impl LogThread {
    pub(crate) fn new(
        writer: LogWriter,
        stop: StopSignal,
        consensus: Arc<Combiner>,
        transport: Arc<dyn Transport>,
    ) -> LogThread {
        LogThread { writer, stop, consensus, transport }
    }

    /// Starts the thread.
    pub(crate) fn start(mut self) -> std::io::Result<(LogHandle, JoinHandle<()>)> {
        self.writer.observe_syncs();
        let (commands, queue) = bounded(QUEUE_MAX);
        let (clock, stop_waiting) =
            (Arc::clone(&self.writer.clock), Arc::clone(&self.writer.stop_waiting));
        let progress = Arc::clone(&self.writer.progress);
        let log = Arc::new(SharedLog {
            slow_until_ms: AtomicU64::new(0),
            clock,
            writer: Mutex::new(self.writer),
            queued: AtomicUsize::new(0),
            progress,
            persisted: Mutex::new(None),
            stopping: stop_waiting,
            stop: self.stop,
            transport: self.transport,
        });
        let handle = LogHandle { commands, log: Arc::clone(&log) };
        let consensus = self.consensus;
        let join = std::thread::Builder::new()
            .name("log".into())
            .spawn(move || run(&log, &queue, &consensus))?;
        Ok((handle, join))
    }
}

fn run(log: &SharedLog, queue: &Receiver<LogCommand>, consensus: &Combiner) {
    loop {
        // The next segment is prepared while the thread is idle.
        let first = match queue.try_recv() {
            Some(command) => command,
            None => {
                log.writer.lock().prepare_next();
                let wanting = !log.writer.lock().wal.has_prepared_segment();
                match if wanting { queue.recv_timeout(SEGMENT_RETRY) } else { queue.recv() } {
                    Ok(command) => command,
                    Err(RecvError::Timeout) => continue,
                    Err(RecvError::Closed) => return,
                }
            }
        };
        match log.process_commands(first, queue, consensus) {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) if error.is_full() && log.stopping.load(Ordering::Acquire) => {
                tracing::warn!(%error, "the member stops without disk space for its pending entries; none of them was acknowledged");
                return;
            }
            Err(error) => {
                log.stop.fail(save_failed(&error));
                return;
            }
        }
    }
}

impl SharedLog {
    /// Executes all queued commands, with one sync for all persists. Returns `false` after a stop.
    fn process_commands(
        &self,
        first: LogCommand,
        queue: &Receiver<LogCommand>,
        consensus: &Combiner,
    ) -> Result<bool, WalError> {
        let mut batch = PersistBatch::default();
        let mut next = Some(first);
        while let Some(command) = next {
            match command {
                LogCommand::Persist(persist) => {
                    if persist.snapshot.is_some() {
                        self.flush(std::mem::take(&mut batch), consensus)?;
                    }
                    batch.add(persist);
                }
                LogCommand::Snapshot { mark, done } => {
                    self.flush(std::mem::take(&mut batch), consensus)?;
                    self.lock_may_wait().record_snapshot(&mark)?;
                    done();
                }
                LogCommand::CheckSegment => {}
                LogCommand::Stop => {
                    self.flush(batch, consensus)?;
                    self.lock_may_wait().end()?;
                    return Ok(false);
                }
            }
            next = queue.try_recv();
        }
        self.flush(batch, consensus)?;
        Ok(true)
    }

    /// Locks the writer for the log thread, which may wait for disk space.
    fn lock_may_wait(&self) -> MutexGuard<'_, LogWriter> {
        let writer = self.writer.lock();
        writer.may_wait.store(true, Ordering::Relaxed);
        writer
    }

    fn flush(&self, batch: PersistBatch, consensus: &Combiner) -> Result<(), WalError> {
        let Some(mark) = batch.mark else { return Ok(()) };
        self.lock_may_wait().save(&batch)?;
        if !batch.then_send.is_empty() {
            fail_point!("raftBeforeFollowerSend");
            self.transport.send(batch.then_send);
        }
        *self.persisted.lock() = Some(mark);
        self.queued.fetch_sub(batch.count, Ordering::AcqRel);
        self.progress.complete(batch.count);
        consensus.run_pending(ThreadKind::Log);
        Ok(())
    }
}

/// Several persists, merged into one write.
#[derive(Default)]
struct PersistBatch {
    snapshot: Option<Box<Snapshot>>,
    hard_state: Option<HardState>,
    entries: Vec<Entry>,
    must_sync: bool,
    then_send: Vec<Message>,
    mark: Option<Mark>,
    count: usize,
}

impl From<Persist> for PersistBatch {
    fn from(persist: Persist) -> PersistBatch {
        let mut batch = PersistBatch::default();
        batch.add(persist);
        batch
    }
}

impl PersistBatch {
    fn add(&mut self, persist: Persist) {
        self.hard_state = persist.hard_state.or(self.hard_state.take());
        if self.entries.is_empty() {
            self.entries = persist.entries;
        } else {
            self.entries.extend(persist.entries);
        }
        // A persist with a snapshot comes first, so no other snapshot was merged before it.
        self.snapshot = persist.snapshot.or(self.snapshot.take());
        self.then_send.extend(persist.then_send);
        self.must_sync |= persist.must_sync;
        self.mark = Some(persist.mark);
        self.count += 1;
    }
}
