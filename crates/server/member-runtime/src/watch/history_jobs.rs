//! Runs the hub's history reads as jobs of other threads.
//!
//! A job takes the newest view when it starts, and releases it when it ends. One that lacks memory
//! returns to the watch thread, so it waits without a view and without occupying a thread.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mainstay_env::Clock;
use mainstay_limits::memory::{ClientBudget, MemoryAccount, MemoryReservation, PendingReservation};
use mainstay_mvcc::MvccError;
use mainstay_sync::queue::Sender;
use mainstay_watch::{DiskQueue, HistoryChunk, HistoryError, HistoryRead, RowSource};

use super::WatchInput;
use super::history::{ChunkOutcome, HistorySource, UNRESERVED_BYTES_MAX, read_chunk};
use crate::hooks::{RuntimeHooks, Tunable};
use crate::threads::disk_threads::{DiskLane, DiskThreads};
use crate::threads::jobs::JobQueue;

/// How long a read from the disk continues before it ends its chunk at the next revision. Its
/// watchers then get their first events, and the watchers behind it get their turn.
const DISK_READ_TIME_SLICE: Duration = Duration::from_millis(25);

/// A history read on its way through the threads.
pub(super) struct HistoryJob {
    pub(super) read: HistoryRead,
    /// The memory to reserve for a large revision, as a multiple of what the read itself needs.
    pub(super) memory_factor: usize,
}

/// The watch thread's side of the history reads.
pub(super) struct HistoryJobs {
    pub(super) reader: Arc<HistoryReader>,
    /// The queue of the `watch-read` thread.
    pub(super) cached_reads: JobQueue,
    pub(super) disk_threads: DiskThreads,
    /// Reads of large revisions that are waiting for memory.
    pub(super) waiting_jobs: Vec<(HistoryJob, PendingReservation)>,
}

impl HistoryJobs {
    /// Queues a job for the thread that suits its source. The hub limits the number of jobs.
    pub(super) fn start(&self, job: HistoryJob, reservation: Option<MemoryReservation>) {
        let queue = match job.read.source {
            RowSource::Cache => &self.cached_reads,
            RowSource::Disk(DiskQueue::Live) => self.disk_threads.lane(DiskLane::LiveWatchers),
            RowSource::Disk(DiskQueue::Replay) => self.disk_threads.lane(DiskLane::Replays),
        };
        let reader = Arc::clone(&self.reader);
        queue.spawn(move || reader.run(job, reservation));
    }

    /// Restarts the waiting jobs that have received their memory.
    pub(super) fn poll_waiting_jobs(&mut self) {
        let mut cx = Context::from_waker(Waker::noop());
        for (job, mut pending_reservation) in std::mem::take(&mut self.waiting_jobs) {
            match Pin::new(&mut pending_reservation).poll(&mut cx) {
                Poll::Pending => self.waiting_jobs.push((job, pending_reservation)),
                Poll::Ready(Ok(reservation)) => self.start(job, Some(reservation)),
                Poll::Ready(Err(_)) => {
                    self.reader.complete(&job, Err(revision_too_large_error()), None);
                }
            }
        }
    }
}

/// What every job needs in order to read a chunk and to pass it to the hub.
pub(super) struct HistoryReader {
    pub(super) history: Arc<dyn HistorySource>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) budget: ClientBudget,
    pub(super) hooks: Arc<dyn RuntimeHooks>,
    pub(super) hub_inputs: Sender<WatchInput>,
}

impl HistoryReader {
    fn run(&self, mut job: HistoryJob, mut reservation: Option<MemoryReservation>) {
        job.read.revisions_max =
            self.hooks.tune(Tunable::HistoryRevisions, job.read.revisions_max as u64) as usize;
        let deadline = self.clock.now() + DISK_READ_TIME_SLICE;
        let is_out_of_time = || job.read.source != RowSource::Cache && self.clock.now() > deadline;

        let view = match self.history.load_view() {
            Ok(view) => view,
            Err(error) => return self.complete(&job, Err(self.to_history_error(error)), None),
        };
        let result = loop {
            let bytes_max = reservation.as_ref().map_or(UNRESERVED_BYTES_MAX, |reservation| {
                reservation.bytes() / job.memory_factor
            });
            let needed_bytes = match read_chunk(&*view, &job.read, bytes_max, is_out_of_time) {
                Ok(ChunkOutcome::NeedsMemory(bytes)) => bytes * job.memory_factor,
                Ok(ChunkOutcome::Complete(chunk)) => break Ok(chunk),
                Err(error) => break Err(self.to_history_error(error)),
            };

            self.budget.budget().measure();
            reservation = self.budget.try_reserve(MemoryAccount::Responses, needed_bytes);
            if reservation.is_some() {
                continue;
            }
            if job.read.is_divisible() {
                // The hub divides the read, so that watchers of other keys do not have to wait.
                break Err(revision_too_large_error());
            }

            let pending_reservation = self.budget.reserve(MemoryAccount::Responses, needed_bytes);
            self.hub_inputs.force_send(WatchInput::HistoryWaiting(job, pending_reservation));
            return;
        };
        self.complete(&job, result, reservation);
    }

    fn to_history_error(&self, error: MvccError) -> HistoryError {
        match error {
            MvccError::NotCached => HistoryError::NeedsDisk,
            MvccError::Compacted => HistoryError::Compacted(self.history.compact_revision()),
            MvccError::FutureRevision
            | MvccError::IndexUnloaded
            | MvccError::Backend(_)
            | MvccError::Undecodable(_)
            | MvccError::Row { .. } => HistoryError::Failed(error.to_string()),
        }
    }

    fn complete(
        &self,
        job: &HistoryJob,
        mut result: Result<HistoryChunk, HistoryError>,
        reservation: Option<MemoryReservation>,
    ) {
        self.hooks.intercept_history(&mut result);
        self.hub_inputs.force_send(WatchInput::History(job.read.id, result, reservation));
    }
}

fn revision_too_large_error() -> HistoryError {
    let reason = "mainstay: the events and previous values of one revision do not fit in the \
                  memory limit (--limits=memory-bytes): watch fewer keys, without prev_kv, or \
                  from a later revision";
    HistoryError::Failed(reason.to_owned())
}
