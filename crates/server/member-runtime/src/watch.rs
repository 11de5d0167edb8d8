//! Runs the watch hub ([`WatchHub`]), which matches events to watchers.
//!
//! Only the watch thread runs the hub. Events from the applier and commands from streams reach it
//! in order through a single queue. It puts responses into one bounded outbox per stream, which the
//! stream's task drains. Old revisions for unsynced watchers are read by [other
//! threads](history_jobs), so that they never delay new events.
//!
//! Publishing never blocks the applier: events that do not fit in the queue are read from history
//! later. Queued commands and large responses count towards the memory budget.

pub(crate) mod history;
mod history_jobs;
mod outbox;
mod response_memory;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use mainstay_env::Clock;
use mainstay_limits::memory::{
    ClientBudget, MemoryAccount, MemoryBudget, MemoryReservation, PendingReservation,
};
use mainstay_mvcc::MvccEvent;
use mainstay_sync::queue::{Inbox, Receiver, Sender, bounded};
use mainstay_types::limits::{
    SMALL_MESSAGE_BYTES_MAX, WATCH_OUTBOX_RESPONSES_MAX, WATCH_QUEUE_BYTES_MAX, WATCHER_BYTES,
};
use mainstay_watch::{
    CreateWatcher, EventBatch, HistoryChunk, HistoryError, HistoryRead, HistoryReadId,
    NeedsHistory, WatchEvent, WatchHost, WatchHub, WatchHubConfig, WatchReply, WatchResponseBody,
    WatchStreamId, WatcherState,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::hooks::{RuntimeHooks, SafetyStep, Tunable};
use crate::replies::mailbox;
use crate::stats::Stats;
use crate::threads::disk_threads::DiskThreads;
use crate::threads::jobs::{JobQueue, JobRunner};
use crate::threads::part::{NextTurn, Part};
use crate::threads::queue_counter::QueueCounter;
use history::{HistorySource, event_kind};
use history_jobs::{HistoryJob, HistoryJobs, HistoryReader};
use outbox::{Outbox, OutboxSender};
pub use response_memory::WatchClient;
use response_memory::{CHECK_INTERVAL, COPY_FACTOR, ResponseMemory};

/// A command that a client sends on its watch stream.
#[derive(Clone, Debug)]
pub enum WatchCommand {
    /// Watch a range.
    Create(CreateWatcher),
    /// Reject a create request with the given reason.
    Refuse(Cow<'static, str>),
    /// Stop the watcher with this id.
    Cancel(i64),
    /// Stop a watcher that has lost its permission, unless the client has stopped it already.
    Revoke {
        /// The watcher's id, which the client may since have reused for another watcher.
        watch_id: i64,
        /// Number of watchers that the stream has created before this one.
        ordinal: u64,
    },
    /// Request a progress notification that covers all of the stream's watchers.
    Progress,
    /// Close the stream for its client to resume elsewhere, if [`WatchHub::move_stream`] allows it.
    Move,
}

impl WatchCommand {
    /// Returns the length of the command's keys.
    fn key_bytes(&self) -> usize {
        let WatchCommand::Create(CreateWatcher { range, .. }) = self else { return 0 };
        range.key_bytes()
    }
}

/// Dependencies of the watch threads.
pub(crate) struct WatchDeps {
    /// Reads the published store.
    pub(crate) history: Arc<dyn HistorySource>,
    pub(crate) disk_threads: DiskThreads,
    /// Clock for progress notifications.
    pub(crate) clock: Arc<dyn Clock>,
    /// Metrics of streams, watchers and events.
    pub(crate) stats: Arc<Stats>,
    /// `--watch-progress-notify-interval`.
    pub(crate) progress_interval: Duration,
    /// Seed for the jitter of progress notifications.
    pub(crate) seed: u64,
    pub(crate) hooks: Arc<dyn RuntimeHooks>,
    pub(crate) memory: Arc<MemoryBudget>,
}

/// What the watch thread is told about one revision.
pub(crate) enum RevisionChanges {
    Events(Arc<EventBatch>),
    /// The keys of events that do not fit in the queue. Their watchers read them from history.
    Keys {
        revision: i64,
        keys: Vec<Bytes>,
        memory_bytes: usize,
    },
}

impl RevisionChanges {
    pub(crate) fn revision(&self) -> i64 {
        match self {
            RevisionChanges::Events(batch) => batch.revision,
            RevisionChanges::Keys { revision, .. } => *revision,
        }
    }

    fn memory_bytes(&self) -> usize {
        match self {
            RevisionChanges::Events(batch) => batch.memory_bytes(),
            RevisionChanges::Keys { memory_bytes, .. } => *memory_bytes,
        }
    }

    fn without_values(self) -> RevisionChanges {
        let RevisionChanges::Events(batch) = self else { return self };

        // The original keys share their buffers with the values.
        let keys: Vec<_> =
            batch.events.iter().map(|event| Bytes::copy_from_slice(&event.key)).collect();
        let key_bytes: usize = keys.iter().map(|key| size_of::<Bytes>() + key.len()).sum();
        let memory_bytes = size_of::<WatchInput>() + key_bytes;
        RevisionChanges::Keys { revision: batch.revision, keys, memory_bytes }
    }
}

enum WatchInput {
    Changes(RevisionChanges),
    /// Check for a compaction, and for revisions that were not queued. Queued at most once.
    Check,
    Open(WatchStreamId, OutboxSender, MemoryReservation),
    Command(WatchStreamId, WatchCommand, MemoryReservation),
    /// A full outbox has free space again. Queued at most once per open stream.
    Drained(WatchStreamId),
    /// Queued once for each `Open`.
    Close(WatchStreamId),
    History(HistoryReadId, Result<HistoryChunk, HistoryError>, Option<MemoryReservation>),
    /// A history read has to wait for memory.
    HistoryWaiting(HistoryJob, PendingReservation),
    /// List the watchers in [`WATCHERS_PER_PAGE`] slots of the hub, starting at the given slot.
    ListWatchers(usize, oneshot::Sender<Option<WatcherPage>>),
    Stop,
}

/// One page of the list of watchers, each with the name of its client.
pub type WatcherPage = Vec<(Option<Arc<str>>, WatcherState)>;

/// Maximum number of watchers listed per request, so that a long list does not delay events.
const WATCHERS_PER_PAGE: usize = 2_048;

/// Sends events and commands to the watch thread; cheap to clone.
#[derive(Clone)]
pub(crate) struct WatchHandle {
    inner: Arc<WatchHandleInner>,
}

struct WatchHandleInner {
    inputs: Sender<WatchInput>,
    next_stream_id: AtomicU64,
    /// Limit for [`SharedWatchState::batch_bytes`].
    batch_bytes_max: usize,
    /// Is charged for memory that belongs to no single client.
    common_budget: ClientBudget,
    stats: Arc<Stats>,
    state: Arc<SharedWatchState>,
    /// Lets the simulator inspect the hub. The reference is weak so that the worker is dropped when
    /// the watch thread exits, which closes every stream.
    worker: Weak<Mutex<HubWorker>>,
    hooks: Arc<dyn RuntimeHooks>,
}

/// Counters and flags shared by the applier, the streams and the watch thread.
#[derive(Default)]
struct SharedWatchState {
    /// Bytes of the batches in the queue.
    batch_bytes: QueueCounter,
    notices: Mutex<StoreNotices>,
}

/// The changes of the store that bypass the queue, and what decides whether they need a wake-up.
#[derive(Default)]
struct StoreNotices {
    /// Number of open streams. While there are none, batches are not queued at all.
    stream_count: usize,
    /// Whether the queue contains a [`WatchInput::Check`].
    is_check_queued: bool,
    /// The revision of a compaction that the hub has not been notified of yet, or 0.
    pending_compaction: i64,
    /// The newest revision whose batch was not queued.
    skipped_to: i64,
}

/// Creates the watch handle, and the [`Part`]s of the `watch` and `watch-read` threads. They run
/// until [`WatchHandle::stop`] is called.
pub(crate) fn new(deps: WatchDeps) -> (WatchHandle, WatchLoop, JobRunner) {
    let WatchDeps { history, disk_threads, clock, stats, progress_interval, seed, hooks, memory } =
        deps;
    // The senders keep the queue bounded: batches, commands and reads each have their own limit.
    let (inputs, input_queue) = bounded(usize::MAX);
    let (cached_reads, cached_read_runner) = JobQueue::new();
    let state = Arc::new(SharedWatchState::default());

    let revision = history.revision();
    let compact_revision = history.compact_revision();
    let common_budget = ClientBudget::new(&memory, "watchers");
    let small_response_bytes =
        hooks.tune(Tunable::SmallWatchResponseBytes, SMALL_MESSAGE_BYTES_MAX as u64);

    let reader = Arc::new(HistoryReader {
        history: Arc::clone(&history),
        clock: Arc::clone(&clock),
        budget: common_budget.clone(),
        hooks: Arc::clone(&hooks),
        hub_inputs: inputs.clone(),
    });

    let worker = Arc::new(Mutex::new(HubWorker {
        hub: WatchHub::new(WatchHubConfig { revision, compact_revision, progress_interval, seed }),
        host: HubHost {
            memory: ResponseMemory::new(small_response_bytes as usize, common_budget.clone()),
            outboxes: BTreeMap::new(),
            history,
            jobs: HistoryJobs { reader, cached_reads, disk_threads, waiting_jobs: Vec::new() },
            stats: Arc::clone(&stats),
            hooks: Arc::clone(&hooks),
        },
        clock,
        stats: Arc::clone(&stats),
        shared: Arc::clone(&state),
    }));

    let next_stream_id = AtomicU64::new(0);
    let weak_worker = Arc::downgrade(&worker);
    let batch_bytes_max =
        hooks.tune(Tunable::WatchQueueBytes, WATCH_QUEUE_BYTES_MAX as u64) as usize;
    let inner = WatchHandleInner {
        inputs,
        next_stream_id,
        batch_bytes_max,
        common_budget,
        stats,
        state,
        worker: weak_worker,
        hooks,
    };

    let handle = WatchHandle { inner: Arc::new(inner) };
    (handle, WatchLoop { worker, inputs: input_queue }, cached_read_runner)
}

impl WatchHandle {
    /// Converts the events of one entry for [`WatchHandle::publish`], if there are any.
    pub(crate) fn collect_changes(
        &self,
        events: impl Iterator<Item = MvccEvent> + Clone,
    ) -> Option<RevisionChanges> {
        let mut batch = EventBatch { revision: 0, events: Vec::with_capacity(1) };
        let mut deletion_bytes = 0;
        for event in events.clone() {
            batch.revision = event.revision.main;
            let kind = event_kind(&event);
            let watch_event = WatchEvent { kind, kv: event.kv(), key: event.key, prev_kv: None };

            // Unlike puts, deletions are not limited by the size of a request.
            if event.deleted {
                deletion_bytes += watch_event.memory_bytes();
            }
            if event.deleted && !self.has_room_for_deletions(deletion_bytes) {
                let keys: Vec<_> = events.map(|event| event.key).collect();
                // The keys point into the revision's rows.
                let memory_bytes = size_of_val(keys.as_slice());
                return Some(RevisionChanges::Keys {
                    revision: batch.revision,
                    keys,
                    memory_bytes,
                });
            }
            batch.events.push(watch_event);
        }
        (!batch.events.is_empty()).then(|| RevisionChanges::Events(Arc::new(batch)))
    }

    /// Returns whether the events of a deletion may take `bytes`. If not, its watchers have to read
    /// them from the history, where a compaction can overtake them.
    fn has_room_for_deletions(&self, bytes: usize) -> bool {
        let queue_room = self.inner.batch_bytes_max.saturating_sub(self.queued_bytes()) / 4 * 3;
        let memory_room = self.inner.common_budget.budget().free_bytes() / 16;
        bytes <= queue_room.min(memory_room).max(self.inner.batch_bytes_max / 8)
    }

    /// Queues the events of the next revision for the watch thread. Call it after publishing the
    /// view that contains them. Never blocks.
    pub(crate) fn publish(&self, changes: RevisionChanges) {
        let shared = &self.inner.state;
        if shared.notices.lock().stream_count == 0 {
            self.skip_to(changes.revision());
            return;
        }

        // Only the applier publishes, so the queue cannot grow between the check and the addition.
        let changes = if self.has_room_for(&changes) { changes } else { changes.without_values() };
        if !self.has_room_for(&changes) {
            self.skip_to(changes.revision());
            return;
        }

        shared.batch_bytes.add(changes.memory_bytes(), Ordering::Relaxed);
        self.send(WatchInput::Changes(changes));
    }

    /// Returns whether `changes` fit in the queue. Events leave room for keys, because a skipped
    /// revision sends all watchers to the history, where a compaction can overtake them.
    fn has_room_for(&self, changes: &RevisionChanges) -> bool {
        let budget = self.inner.common_budget.budget();
        let (bytes_max, is_memory_short) = match changes {
            RevisionChanges::Events(_) => {
                (self.inner.batch_bytes_max / 4 * 3, budget.is_under_pressure())
            }
            RevisionChanges::Keys { .. } => (self.inner.batch_bytes_max, budget.is_full()),
        };

        let queued_bytes = self.queued_bytes();
        queued_bytes + changes.memory_bytes() <= bytes_max
            && (!is_memory_short || queued_bytes <= budget.guaranteed_bytes())
    }

    /// Returns the total size of the events queued for the watch thread, which never exceeds
    /// [`Tunable::WatchQueueBytes`].
    pub(crate) fn queued_bytes(&self) -> usize {
        self.inner.state.batch_bytes.load(Ordering::Relaxed)
    }

    /// Returns the revision that the hub has reached, if no watcher lags behind it.
    pub(crate) fn synced_revision(&self) -> Option<i64> {
        let worker = self.inner.worker.upgrade()?;
        let hub = &worker.lock().hub;
        (hub.counts().slow_watchers == 0).then(|| hub.revision())
    }

    /// Reports that the published view has reached `revision` without its events being queued, as
    /// happens after a snapshot or when the queue is full. Watchers read those events from history.
    pub(crate) fn skip_to(&self, revision: i64) {
        let mut notices = self.inner.state.notices.lock();
        notices.skipped_to = notices.skipped_to.max(revision);
        // A stream that opens later wakes the watch thread, which then reads `skipped_to`.
        if notices.stream_count > 0 {
            self.queue_store_check(notices);
        }
    }

    /// Reports that the revisions below `revision` have been compacted in the published view.
    pub(crate) fn report_compaction(&self, revision: i64) {
        if self.inner.hooks.has_planted_bug(SafetyStep::ReportCompaction) {
            return;
        }

        let mut notices = self.inner.state.notices.lock();
        notices.pending_compaction = notices.pending_compaction.max(revision);
        self.queue_store_check(notices);
    }

    fn queue_store_check(&self, mut notices: MutexGuard<'_, StoreNotices>) {
        let was_queued = std::mem::replace(&mut notices.is_check_queued, true);
        drop(notices);
        if !was_queued {
            self.send(WatchInput::Check);
        }
    }

    /// Opens a stream, preferably on the thread that will read from it. Dropping the stream closes
    /// it.
    pub(crate) fn open_stream(&self, client: WatchClient) -> WatchStream {
        let id = WatchStreamId(self.inner.next_stream_id.fetch_add(1, Ordering::Relaxed));
        let responses_max =
            self.inner.hooks.tune(Tunable::OutboxResponses, WATCH_OUTBOX_RESPONSES_MAX as u64);
        let reservation = client.memory.force_reserve(MemoryAccount::Calls, WATCHER_BYTES);
        let outbox = Arc::new(Outbox::new(responses_max as usize, mailbox::current(), client));

        self.inner.state.notices.lock().stream_count += 1;
        // If the watch thread has exited, the `OutboxSender` is dropped, which closes the stream.
        self.send(WatchInput::Open(id, OutboxSender(Arc::clone(&outbox)), reservation));
        WatchStream { id, handle: self.clone(), outbox, buffered_responses: Default::default() }
    }

    /// Requests one page of the list of watchers. The reply is `None` if `page` is past the end.
    pub(crate) fn list_watchers(&self, page: usize) -> oneshot::Receiver<Option<WatcherPage>> {
        let (reply_sender, reply_receiver) = oneshot::channel();
        self.send(WatchInput::ListWatchers(page * WATCHERS_PER_PAGE, reply_sender));
        reply_receiver
    }

    /// Stops both watch threads and closes every stream.
    pub(crate) fn stop(&self) {
        self.send(WatchInput::Stop);
    }

    fn send(&self, input: WatchInput) {
        // The input is dropped if the watch thread has exited, which closes every stream.
        self.inner.inputs.force_send(input);
    }
}

/// The client-facing end of a watch stream, owned by a single task.
pub struct WatchStream {
    id: WatchStreamId,
    handle: WatchHandle,
    outbox: Arc<Outbox>,
    /// Responses taken from the outbox but not yet returned to the caller.
    buffered_responses: std::collections::VecDeque<WatchReply>,
}

impl WatchStream {
    /// Passes a command to the hub. Wait for [`WatchStream::poll_ready`] first, to apply
    /// backpressure to a client that sends faster than it reads.
    pub fn send(&self, command: WatchCommand) {
        self.outbox.record_command_sent();
        // Reserve memory for the command itself, which may stay queued after its stream closes.
        let reservation = self
            .outbox
            .client
            .memory
            .force_reserve(MemoryAccount::Calls, WATCHER_BYTES + command.key_bytes());
        self.handle.send(WatchInput::Command(self.id, command, reservation));
    }

    /// Returns `Ready` if the stream can accept another command.
    pub fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.outbox.poll_ready(cx)
    }

    /// Returns the next response, or `None` once the member has stopped. This is cancel safe: no
    /// response is lost if the caller stops polling.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<WatchReply>> {
        if self.buffered_responses.is_empty() {
            let was_full = ready!(self.outbox.poll_take(cx, &mut self.buffered_responses));
            self.record_delivered_events();
            if was_full {
                self.handle.send(WatchInput::Drained(self.id));
            }
        }

        Poll::Ready(self.buffered_responses.pop_front())
    }

    fn record_delivered_events(&self) {
        let delivered_count: u64 = self.buffered_responses.iter().map(event_count).sum();
        let stats = &self.handle.inner.stats;
        stats.events.inc_by(delivered_count);
        stats.pending_events.dec_by(delivered_count as i64);
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.handle.inner.state.notices.lock().stream_count -= 1;
        self.handle.send(WatchInput::Close(self.id));
    }
}

/// Connects the watch hub to the outboxes, the store and the metrics.
struct HubHost {
    outboxes: BTreeMap<WatchStreamId, OutboxSender>,
    memory: ResponseMemory,
    history: Arc<dyn HistorySource>,
    jobs: HistoryJobs,
    stats: Arc<Stats>,
    hooks: Arc<dyn RuntimeHooks>,
}

impl HubHost {
    /// Adjusts the gauge of events in outboxes. Events must be added before they are queued,
    /// because the stream's task may subtract them immediately afterwards.
    fn adjust_pending_events(&self, events: u64, sign: i64) {
        if events > 0 {
            self.stats.pending_events.inc_by(sign * events as i64);
        }
    }

    /// Closes a stream. Events that are left in the outbox no longer count as pending.
    fn close(&mut self, stream: WatchStreamId) {
        self.memory.remove(stream);
        if let Some(outbox) = self.outboxes.remove(&stream) {
            let dropped_events = outbox.drain().iter().map(event_count).sum();
            self.adjust_pending_events(dropped_events, -1);
        }
    }
}

fn event_count(response: &WatchReply) -> u64 {
    response.events().len() as u64
}

impl WatchHost for HubHost {
    fn try_send(&mut self, stream: WatchStreamId, mut response: WatchReply) -> bool {
        let Some(outbox) = self.outboxes.get(&stream) else { return true };
        if let WatchResponseBody::Events(events) = &mut response.body
            && !self.memory.reserve(stream, response.watch_id, &outbox.client, events)
        {
            return false;
        }

        let new_event_count = event_count(&response);
        self.adjust_pending_events(new_event_count, 1);
        let is_queued = outbox.try_push(response);
        if !is_queued {
            self.adjust_pending_events(new_event_count, -1);
        }
        is_queued || self.hooks.has_planted_bug(SafetyStep::ReportFullOutbox)
    }

    fn force_send(&mut self, stream: WatchStreamId, response: WatchReply) {
        if let Some(outbox) = self.outboxes.get(&stream) {
            self.adjust_pending_events(event_count(&response), 1);
            outbox.push(response);
        }
    }

    fn read_prev_kv(&mut self, key: &[u8], revision: i64) -> Result<Option<Bytes>, NeedsHistory> {
        let prev_kv = self.history.load_view().and_then(|view| view.read_kv_at(key, revision));
        prev_kv.map_err(|_| NeedsHistory)
    }

    fn start_history_read(&mut self, read: HistoryRead) {
        let mut outboxes = read.streams.iter().filter_map(|stream| self.outboxes.get(stream));
        let needs_copies = outboxes.any(|outbox| outbox.client.needs_copies);
        let memory_factor = if needs_copies { COPY_FACTOR } else { 1 };
        self.jobs.start(HistoryJob { read, memory_factor }, None);
    }
}

/// The hub, together with everything that the watch thread needs to run it.
struct HubWorker {
    hub: WatchHub,
    host: HubHost,
    clock: Arc<dyn Clock>,
    stats: Arc<Stats>,
    shared: Arc<SharedWatchState>,
}

/// The [`Part`] that runs the watch hub on the watch thread.
pub(crate) struct WatchLoop {
    worker: Arc<Mutex<HubWorker>>,
    inputs: Receiver<WatchInput>,
}

/// Maximum number of inputs handled in a row, so that timers and unsynced watchers are not starved.
const INPUTS_PER_BATCH: u64 = 256;

impl Part for WatchLoop {
    fn turn(&mut self) -> NextTurn {
        let worker = &mut *self.worker.lock();
        let inputs_max = worker.host.hooks.tune(Tunable::WatchInputs, INPUTS_PER_BATCH) as usize;
        for input in std::iter::from_fn(|| self.inputs.try_recv()).take(inputs_max) {
            if !worker.handle_input(input) {
                return NextTurn::Never;
            }
        }

        let HubWorker { hub, host, shared, clock, .. } = worker;
        // Skip ahead only when no batches are queued, or their events would be read from history.
        // Do not wait for an empty queue, because commands may keep arriving.
        if shared.batch_bytes.load(Ordering::Relaxed) == 0 {
            let skipped_to = shared.notices.lock().skipped_to;
            hub.skip_to(skipped_to, host);
        }

        let now = clock.now();
        for stream in host.memory.poll_grants(now) {
            if !host.hooks.has_planted_bug(SafetyStep::ResumeWaitingStream) {
                hub.on_outbox_drained(stream);
            }
        }

        host.jobs.poll_waiting_jobs();
        hub.tick(now, host);
        let has_more_work = hub.run_catch_up_step(host);
        let next_turn = if has_more_work {
            NextTurn::Now
        } else {
            let next_poll = (!host.jobs.waiting_jobs.is_empty()).then_some(now + CHECK_INTERVAL);
            let deadlines = [hub.next_deadline(), host.memory.next_deadline(), next_poll];
            NextTurn::OnInput(deadlines.into_iter().flatten().min())
        };
        worker.update_gauges();
        next_turn
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.inputs
    }
}

impl HubWorker {
    /// Handles one input. Returns `false` if the thread should exit.
    fn handle_input(&mut self, input: WatchInput) -> bool {
        match input {
            WatchInput::Changes(changes) => {
                self.shared.batch_bytes.subtract(changes.memory_bytes(), Ordering::Relaxed);
                match changes {
                    RevisionChanges::Events(batch) => self.hub.publish(batch, &mut self.host),
                    RevisionChanges::Keys { revision, keys, .. } => {
                        self.hub.publish_keys(revision, &keys, &mut self.host)
                    }
                }
            }
            WatchInput::Check => {
                let mut notices = self.shared.notices.lock();
                notices.is_check_queued = false;
                let compact_revision = std::mem::take(&mut notices.pending_compaction);
                drop(notices);

                if compact_revision > 0 {
                    self.hub.on_compaction(compact_revision, &mut self.host);
                }
            }
            WatchInput::Open(stream, outbox, _reservation) => {
                self.host.outboxes.insert(stream, outbox);
                self.hub.open_stream(stream, self.clock.now());
            }
            WatchInput::Command(stream, command, _reservation) => {
                self.handle_command(stream, command)
            }
            WatchInput::Drained(stream) => self.hub.on_outbox_drained(stream),
            WatchInput::Close(stream) => {
                self.hub.close_stream(stream);
                self.host.close(stream);
            }
            WatchInput::History(id, result, reservation) => {
                self.host.memory.chunk_reservation = reservation;
                self.hub.complete_history_read(id, result, &mut self.host);
                self.host.memory.chunk_reservation = None;
            }
            WatchInput::HistoryWaiting(job, pending_reservation) => {
                self.hub.on_history_read_waiting(job.read.id);
                self.host.jobs.waiting_jobs.push((job, pending_reservation));
            }
            WatchInput::ListWatchers(first_slot, reply_sender) => {
                let client_name = |stream| self.host.outboxes.get(&stream)?.client.name.clone();
                let with_client_name =
                    |watcher: WatcherState| (client_name(watcher.stream), watcher);
                let watchers =
                    self.hub.watchers_in_slots(first_slot..first_slot + WATCHERS_PER_PAGE);
                let page = watchers.map(|watchers| watchers.map(with_client_name).collect());
                // Sending fails only if the caller was cancelled.
                let _ = reply_sender.send(page);
            }
            WatchInput::Stop => return false,
        }
        true
    }

    fn handle_command(&mut self, stream: WatchStreamId, command: WatchCommand) {
        // Clients may already have read revisions whose batches are still queued, so the hub must
        // treat those revisions as past.
        self.hub.observe_store_revision(self.host.history.revision());

        match command {
            WatchCommand::Create(create) => self.hub.create(stream, create, &mut self.host),
            WatchCommand::Refuse(reason) => {
                self.hub.reject_create_request(stream, reason, &mut self.host)
            }
            WatchCommand::Cancel(id) => self.hub.cancel(stream, id, &mut self.host),
            WatchCommand::Revoke { watch_id, ordinal } => {
                self.hub.revoke_watcher(stream, watch_id, ordinal, &mut self.host);
            }
            WatchCommand::Progress => {
                if self.host.hooks.has_planted_bug(SafetyStep::KeepOldestProgressRequest) {
                    self.hub.drop_progress_requests(stream);
                }
                self.hub.request_progress(stream, &mut self.host);
            }
            WatchCommand::Move => self.hub.move_stream(stream, &mut self.host),
        }

        if let Some(outbox) = self.host.outboxes.get(&stream) {
            outbox.record_command_handled();
        }
    }

    fn update_gauges(&self) {
        let counts = self.hub.counts();
        let to_gauge_value = |count| i64::try_from(count).unwrap_or(i64::MAX);
        self.stats.watch_streams.set(to_gauge_value(counts.streams));
        self.stats.watchers.set(to_gauge_value(counts.watchers));
        self.stats.slow_watchers.set(to_gauge_value(counts.slow_watchers));
    }
}
