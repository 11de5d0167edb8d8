//! Runs the watch hub, which passes events to the watch streams.
//!
//! The applier passes events for a few watchers through the hub itself. All other input reaches the
//! watch thread through one queue, in order. Responses go to one bounded outbox per
//! stream, which the stream's task empties. A second thread reads old revisions, so that a disk
//! never delays new events. Publishing never waits: events that do not fit into the queue are read
//! from history later. Queued commands and large responses count in the memory budget.

pub(crate) mod history;
mod outbox;
mod response_memory;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use mainstay_env::Clock;
use mainstay_limits::memory::{Account, Budget, Client, Reservation};
use mainstay_types::limits::{SMALL_MESSAGE_BYTES_MAX, WATCH_OUTBOX_RESPONSES_MAX, WATCHER_BYTES};
use mainstay_watch::{
    Body, Config, Create, EventBatch, HistoryError, HistoryRead, HistorySlice, Hub, Port,
    PreviousError, ReadId, Response, StreamId, WatcherState,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::hooks::{Hooks, Setting, Step};
use crate::options::ByteLimits;
use crate::replies::mailbox;
use crate::stats::Stats;
use crate::threads::part::{NextTurn, Part};
use crate::threads::queue::{Inbox, Receiver, Sender, bounded};
use history::{HistorySource, PreviousBytes};
use outbox::{Outbox, OutboxEnd};
use response_memory::ResponseMemory;
pub use response_memory::WatchClient;

/// Command of a client to its watch stream.
#[derive(Clone, Debug)]
pub enum WatchCommand {
    /// Watch a range.
    Create(Create),
    /// Answer a create request with a refusal for this reason.
    Refuse(Cow<'static, str>),
    /// Stop the watcher with this id.
    Cancel(i64),
    /// Stop a watcher that has lost its permission, unless the client has stopped it already.
    Revoke {
        /// The watcher's id, which the client may have given to another watcher by now.
        watch_id: i64,
        /// Number of watchers that the stream has created before this one.
        ordinal: u64,
    },
    /// Report how far all watchers are.
    Progress,
}

impl WatchCommand {
    /// Returns the length of the command's keys.
    fn key_bytes(&self) -> usize {
        let WatchCommand::Create(Create { range, .. }) = self else { return 0 };
        range.key_bytes()
    }
}

/// Dependencies of the watch threads.
pub(crate) struct WatchDeps {
    /// Reads the published store.
    pub(crate) history: Arc<dyn HistorySource>,
    /// Clock for progress notifications.
    pub(crate) clock: Arc<dyn Clock>,
    /// Metrics of streams, watchers and events.
    pub(crate) stats: Arc<Stats>,
    /// `--watch-progress-notify-interval`.
    pub(crate) progress_interval: Duration,
    /// Seed for the jitter of progress notifications.
    pub(crate) seed: u64,
    pub(crate) hooks: Arc<dyn Hooks>,
    pub(crate) limits: ByteLimits,
}

enum Input {
    Batch(Arc<EventBatch>),
    /// Check for a compaction, and for revisions that were not queued. Queued at most once.
    Check,
    Open(StreamId, OutboxEnd, Reservation),
    Command(StreamId, WatchCommand, Reservation),
    /// Queued at most once for each stream that the hub knows.
    Drained(StreamId),
    /// Queued once for each `Open`.
    Close(StreamId),
    History(ReadId, Result<HistorySlice, HistoryError>),
    /// Report the watchers of [`REPORT_SLOTS`] slots, from this one on.
    Report(usize, oneshot::Sender<Option<Watchers>>, Reservation),
    Stop,
}

/// Some watchers, each with the name of its client.
pub type Watchers = Vec<(Option<Arc<str>>, WatcherState)>;

/// Watchers that the watch thread reports between two events.
const REPORT_SLOTS: usize = 2_048;

/// Sends events and commands to the watch thread; cheap to clone.
#[derive(Clone)]
pub(crate) struct WatchHandle {
    front: Arc<HandleInner>,
}

struct HandleInner {
    inputs: Sender<Input>,
    next_stream: AtomicU64,
    /// Limit for [`HubState::batch_bytes`].
    batch_bytes_max: usize,
    /// Limit for [`HubState::waiting_bytes`].
    waiting_bytes_max: usize,
    /// The client of streams without a connection.
    own_client: WatchClient,
    stats: Arc<Stats>,
    state: Arc<HubState>,
    /// Lets the simulator look at the hub. Ends with the watch thread, which closes every stream.
    worker: Weak<Mutex<Worker>>,
    hooks: Arc<dyn Hooks>,
}

/// State shared by the publishers and the watch thread.
#[derive(Default)]
struct HubState {
    /// Number of open streams. Without any, batches are not even queued.
    streams: AtomicUsize,
    /// Bytes of the batches in the queue.
    batch_bytes: AtomicUsize,
    /// Whether the queue has an [`Input::Check`].
    is_check_queued: AtomicBool,
    /// The revision of a compaction that the hub does not know yet, or 0.
    compacted: AtomicI64,
    /// The newest revision whose batch was not queued.
    skipped_to: AtomicI64,
    /// Bytes of responses that wait in all streams.
    waiting_bytes: Arc<AtomicUsize>,
}

/// Creates the two parts, which end when [`WatchHandle::stop`] is called.
pub(crate) fn new(deps: WatchDeps) -> (WatchHandle, WatchPart, HistoryPart) {
    let WatchDeps { history, clock, stats, progress_interval, seed, hooks, limits } = deps;
    // The senders bound both queues: batches, commands and reads each have their limit.
    let (inputs, input_queue) = bounded(usize::MAX);
    let (reads, read_queue) = bounded(usize::MAX);
    let state = Arc::new(HubState::default());
    let revision = history.revision();
    let compact_revision = history.compact_revision();
    let own_bytes = hooks.tune(Setting::WatchResponseBytes, 1 << 30) as usize;
    let memory = Client::new(&Arc::new(Budget::sharing(own_bytes, own_bytes)), "");
    let own_client = WatchClient { name: None, memory, needs_copies: false };
    let small_bytes = hooks.tune(Setting::SmallWatchResponseBytes, SMALL_MESSAGE_BYTES_MAX as u64);
    let previous_bytes = PreviousBytes::new(limits.previous_values as usize);
    let worker = Arc::new(Mutex::new(Worker {
        hub: Hub::new(Config { revision, compact_revision, progress_interval, seed }),
        port: HubPort {
            memory: ResponseMemory::new(small_bytes as usize),
            previous_bytes,
            outboxes: BTreeMap::new(),
            history: Arc::clone(&history),
            reads,
            stats: Arc::clone(&stats),
            hooks: Arc::clone(&hooks),
        },
        clock,
        stats: Arc::clone(&stats),
        shared: Arc::clone(&state),
    }));
    let next_stream = AtomicU64::new(0);
    let weak = Arc::downgrade(&worker);
    let batch_bytes_max = hooks.tune(Setting::WatchQueueBytes, limits.watch_queue) as usize;
    let front = HandleInner {
        inputs,
        next_stream,
        batch_bytes_max,
        waiting_bytes_max: limits.watch_outboxes as usize,
        own_client,
        stats,
        state,
        worker: weak,
        hooks,
    };
    let handle = WatchHandle { front: Arc::new(front) };
    let reader = HistoryPart { history, reads: read_queue, previous_bytes, hub: handle.clone() };
    (handle, WatchPart { worker, inputs: input_queue }, reader)
}

impl WatchHandle {
    /// Queues the events of the next revision for the watch thread. Call it after publishing the
    /// view that shows them. Never waits.
    pub(crate) fn publish(&self, batch: Arc<EventBatch>) {
        let shared = &self.front.state;
        if shared.streams.load(Ordering::SeqCst) == 0 {
            return self.skip_to(batch.revision);
        }
        // Only the applier publishes, so the queue cannot grow between the check and the addition.
        let bytes = batch.bytes();
        if self.queued_bytes() + bytes > self.front.batch_bytes_max {
            return self.skip_to(batch.revision);
        }
        shared.batch_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.send(Input::Batch(batch));
    }

    /// Returns the bytes of events that wait for the watch thread. They never exceed
    /// [`Setting::WatchQueueBytes`].
    pub(crate) fn queued_bytes(&self) -> usize {
        self.front.state.batch_bytes.load(Ordering::Relaxed)
    }

    /// Returns the revision that the hub has reached, if no watcher lags behind it.
    pub(crate) fn synced_revision(&self) -> Option<i64> {
        let worker = self.front.worker.upgrade()?;
        let hub = &worker.lock().hub;
        (hub.counts().slow_watchers == 0).then(|| hub.revision())
    }

    /// Reports that revisions up to this one are in the published view but were not offered,
    /// because a snapshot was installed or the queue is full. Watchers read them from history.
    pub(crate) fn skip_to(&self, revision: i64) {
        let shared = &self.front.state;
        shared.skipped_to.fetch_max(revision, Ordering::SeqCst);
        // The watch thread checks the value stored above after it has seen a new stream. So either
        // this load sees the stream, or the thread sees the value.
        if shared.streams.load(Ordering::SeqCst) > 0 {
            self.request_check();
        }
    }

    /// Reports that revisions below this one are gone from the published view.
    pub(crate) fn compacted(&self, revision: i64) {
        if !self.front.hooks.skips(Step::ReportCompaction) {
            self.front.state.compacted.fetch_max(revision, Ordering::SeqCst);
            self.request_check();
        }
    }

    fn request_check(&self) {
        if !self.front.state.is_check_queued.swap(true, Ordering::SeqCst) {
            self.send(Input::Check);
        }
    }

    /// Opens a stream, preferably on the thread that will read from it. Dropping the stream closes
    /// it.
    pub(crate) fn open_stream(&self, client: Option<WatchClient>) -> WatchStream {
        let id = StreamId(self.front.next_stream.fetch_add(1, Ordering::Relaxed));
        let waiting = (Arc::clone(&self.front.state.waiting_bytes), self.front.waiting_bytes_max);
        let most =
            self.front.hooks.tune(Setting::OutboxResponses, WATCH_OUTBOX_RESPONSES_MAX as u64);
        let client = client.unwrap_or_else(|| self.front.own_client.clone());
        let queued = client.memory.count(Account::Calls, WATCHER_BYTES);
        let outbox = Arc::new(Outbox::new(waiting, most as usize, mailbox::current(), client));
        self.front.state.streams.fetch_add(1, Ordering::SeqCst);
        // If the thread has ended, the outbox end is dropped with the message, which closes the
        // stream.
        self.send(Input::Open(id, OutboxEnd(Arc::clone(&outbox)), queued));
        WatchStream { id, handle: self.clone(), outbox, taken: Default::default() }
    }

    /// Asks for the `nth` part of all watchers, which is `None` behind the last. Returns `None` if
    /// too many such requests are queued.
    pub(crate) fn report(&self, nth: usize) -> Option<oneshot::Receiver<Option<Watchers>>> {
        let memory = &self.front.own_client.memory;
        let queued = memory.try_reserve(Account::Calls, REPORT_SLOTS * WATCHER_BYTES)?;
        let (slot, answer) = oneshot::channel();
        self.send(Input::Report(nth * REPORT_SLOTS, slot, queued));
        Some(answer)
    }

    /// Ends the threads and every stream.
    pub(crate) fn stop(&self) {
        self.send(Input::Stop);
    }

    fn send(&self, input: Input) {
        // Fails only when the thread has ended, and then every stream is closed.
        let _ = self.front.inputs.send(input);
    }
}

/// One watch stream, held by one task.
pub struct WatchStream {
    id: StreamId,
    handle: WatchHandle,
    outbox: Arc<Outbox>,
    /// Responses that were taken from the outbox in one go.
    taken: std::collections::VecDeque<Response>,
}

impl WatchStream {
    /// Passes a command to the hub. Wait for [`WatchStream::poll_ready`] first, which bounds a
    /// client that sends faster than it reads.
    pub fn send(&self, command: WatchCommand) {
        self.outbox.command_sent();
        // A command outlasts a stream that is closed while the hub is busy.
        let reservation =
            self.outbox.client.memory.count(Account::Calls, WATCHER_BYTES + command.key_bytes());
        self.handle.send(Input::Command(self.id, command, reservation));
    }

    /// Ready while the stream accepts another command.
    pub fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.outbox.poll_ready(cx)
    }

    /// Returns the next response, or `None` when the member stops. No response is lost when the
    /// caller stops polling half-way.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Response>> {
        if self.taken.is_empty() {
            match self.outbox.poll_take(cx, &mut self.taken) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(drained) => {
                    self.count_taken();
                    if drained {
                        self.handle.send(Input::Drained(self.id));
                    }
                }
            }
        }
        let response = self.taken.pop_front();
        self.outbox.release_bytes(response.iter());
        Poll::Ready(response)
    }

    fn count_taken(&self) {
        let events: u64 = self.taken.iter().map(events_of).sum();
        let stats = &self.handle.front.stats;
        stats.events.inc_by(events);
        stats.pending_events.dec_by(events as i64);
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.outbox.release_bytes(self.taken.iter());
        self.handle.front.state.streams.fetch_sub(1, Ordering::SeqCst);
        self.handle.send(Input::Close(self.id));
    }
}

/// I/O of the watch hub: the outboxes, the store and the metrics.
struct HubPort {
    outboxes: BTreeMap<StreamId, OutboxEnd>,
    memory: ResponseMemory,
    previous_bytes: PreviousBytes,
    history: Arc<dyn HistorySource>,
    reads: Sender<HistoryRead>,
    stats: Arc<Stats>,
    hooks: Arc<dyn Hooks>,
}

impl HubPort {
    /// Adjusts the number of events in outboxes. Events are added before they are queued, because
    /// the task that takes them subtracts them.
    fn adjust_pending(&self, events: u64, sign: i64) {
        if events > 0 {
            self.stats.pending_events.inc_by(sign * events as i64);
        }
    }

    /// Closes a stream. Events that are left in the outbox no longer count as pending.
    fn close(&mut self, stream: StreamId) {
        self.memory.remove(stream);
        if let Some(end) = self.outboxes.remove(&stream) {
            self.adjust_pending(end.0.drain().iter().map(events_of).sum(), -1);
        }
    }
}

fn events_of(response: &Response) -> u64 {
    response.events().len() as u64
}

impl Port for HubPort {
    fn try_send(&mut self, stream: StreamId, mut response: Response) -> bool {
        let Some(end) = self.outboxes.get(&stream) else { return true };
        if let Body::Events(events) = &mut response.body
            && !self.memory.reserve((stream, response.watch_id), &end.0.client, events)
        {
            return false;
        }
        let events = events_of(&response);
        self.adjust_pending(events, 1);
        let taken = end.0.offer(response);
        if !taken {
            self.adjust_pending(events, -1);
        }
        taken || self.hooks.skips(Step::ReportFullOutbox)
    }

    fn push(&mut self, stream: StreamId, response: Response) {
        if let Some(end) = self.outboxes.get(&stream) {
            self.adjust_pending(events_of(&response), 1);
            end.0.push(response);
        }
    }

    fn previous(&mut self, key: &[u8], revision: i64) -> Result<Option<Bytes>, PreviousError> {
        Ok(self.previous_bytes.add(revision, self.history.previous(key, revision)?)?)
    }

    fn read(&mut self, read: HistoryRead) {
        // The reader thread ends only after this thread has dropped the sender.
        let _ = self.reads.send(read);
    }
}

struct Worker {
    hub: Hub,
    port: HubPort,
    clock: Arc<dyn Clock>,
    stats: Arc<Stats>,
    shared: Arc<HubState>,
}

/// The part of the thread that reads old revisions.
pub(crate) struct HistoryPart {
    history: Arc<dyn HistorySource>,
    reads: Receiver<HistoryRead>,
    previous_bytes: PreviousBytes,
    hub: WatchHandle,
}

impl Part for HistoryPart {
    fn turn(&mut self) -> NextTurn {
        if let Some(mut read) = self.reads.try_recv() {
            let hooks = &self.hub.front.hooks;
            read.revisions_max =
                hooks.tune(Setting::HistoryRevisions, read.revisions_max as u64) as usize;
            let mut result = self.history.read(&read, self.previous_bytes);
            hooks.history(&mut result);
            self.hub.send(Input::History(read.id, result));
        }
        NextTurn::OnInput(None)
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.reads
    }
}

/// The part of the watch thread.
pub(crate) struct WatchPart {
    worker: Arc<Mutex<Worker>>,
    inputs: Receiver<Input>,
}

/// Inputs that are handled before everything else is checked.
const INPUTS_PER_TURN: u64 = 256;

impl Part for WatchPart {
    fn turn(&mut self) -> NextTurn {
        let worker = &mut *self.worker.lock();
        let most = worker.port.hooks.tune(Setting::WatchInputs, INPUTS_PER_TURN) as usize;
        for input in std::iter::from_fn(|| self.inputs.try_recv()).take(most) {
            if !worker.handle(input) {
                return NextTurn::Never;
            }
        }
        let Worker { hub, port, shared, clock, .. } = worker;
        // Queued batches come first, or they would be read from history. Commands may never end.
        if shared.batch_bytes.load(Ordering::Relaxed) == 0 {
            hub.skip_to(shared.skipped_to.load(Ordering::SeqCst), port);
        }
        let now = clock.now();
        port.previous_bytes.reset();
        for stream in port.memory.check(now) {
            if !port.hooks.skips(Step::ResumeWaitingStream) {
                hub.outbox_drained(stream);
            }
        }
        hub.tick(now, port);
        let next = if hub.work(port) {
            NextTurn::Now
        } else {
            NextTurn::OnInput(
                hub.next_deadline().into_iter().chain(port.memory.next_deadline()).min(),
            )
        };
        worker.update_gauges();
        next
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.inputs
    }
}

impl Worker {
    /// Handles one input. Returns `false` to end the thread.
    fn handle(&mut self, input: Input) -> bool {
        match input {
            Input::Batch(batch) => {
                self.shared.batch_bytes.fetch_sub(batch.bytes(), Ordering::Relaxed);
                self.hub.publish(batch, &mut self.port);
            }
            Input::Check => {
                // Cleared first, so that a later change queues another check.
                self.shared.is_check_queued.store(false, Ordering::SeqCst);
                let compacted = self.shared.compacted.swap(0, Ordering::SeqCst);
                if compacted > 0 {
                    self.hub.compacted(compacted, &mut self.port);
                }
            }
            Input::Open(stream, end, _reservation) => {
                self.port.outboxes.insert(stream, end);
                self.hub.open_stream(stream, self.clock.now());
            }
            Input::Command(stream, command, _reservation) => self.command(stream, command),
            Input::Drained(stream) => self.hub.outbox_drained(stream),
            Input::Close(stream) => {
                self.hub.close_stream(stream);
                self.port.close(stream);
            }
            Input::History(id, result) => self.hub.history_done(id, result, &mut self.port),
            Input::Report(first, slot, _reservation) => {
                let client = |stream| self.port.outboxes.get(&stream)?.0.client.name.clone();
                let watchers = self.hub.watchers_in(first..first + REPORT_SLOTS);
                // A cancelled caller has dropped its receiver.
                let _ =
                    slot.send(watchers.map(|all| all.map(|it| (client(it.stream), it)).collect()));
            }
            Input::Stop => return false,
        }
        true
    }

    fn command(&mut self, stream: StreamId, command: WatchCommand) {
        // Revisions that clients may have read count as past, even if their batch is still queued.
        self.hub.observe_store(self.port.history.revision());
        match command {
            WatchCommand::Create(create) => self.hub.create(stream, create, &mut self.port),
            WatchCommand::Refuse(reason) => self.hub.refuse(stream, reason, &mut self.port),
            WatchCommand::Cancel(id) => self.hub.cancel(stream, id, &mut self.port),
            WatchCommand::Revoke { watch_id, ordinal } => {
                self.hub.revoke(stream, watch_id, ordinal, &mut self.port);
            }
            WatchCommand::Progress => {
                if self.port.hooks.skips(Step::KeepOldestProgressRequest) {
                    self.hub.drop_progress_requests(stream);
                }
                self.hub.progress_request(stream, &mut self.port);
            }
        }
        if let Some(end) = self.port.outboxes.get(&stream) {
            end.0.command_done();
        }
    }

    fn update_gauges(&self) {
        let numbers = self.hub.counts();
        let gauge = |n| i64::try_from(n).unwrap_or(i64::MAX);
        self.stats.watch_streams.set(gauge(numbers.streams));
        self.stats.watchers.set(gauge(numbers.watchers));
        self.stats.slow_watchers.set(gauge(numbers.slow_watchers));
    }
}
