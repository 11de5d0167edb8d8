//! Tests that watch streams receive every event exactly once, however fast or slowly they are read.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::JoinHandle;

use mainstay_backend::KeyRow;
use mainstay_env_os::{may_wait_for_disk, without_waiting_for_disk};
use mainstay_limits::ClientLimits;
use mainstay_mvcc::MvccError;
use mainstay_proto::Message as _;
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use mainstay_types::limits::{
    WATCH_COMMANDS_WAITING_MAX, WATCH_OUTBOX_RESPONSES_MAX, WATCH_QUEUE_BYTES_MAX,
};
use mainstay_types::{KeyRange, Revision};
use mainstay_watch::{WatchFilters, WatchResponseBody, WatchResponseHeader};
use parking_lot::Mutex;

use super::history::{EventIter, HistoryView};
use super::*;
use crate::threads::part;

const MIB: usize = 1 << 20;

/// A store that keeps a list of its events.
#[derive(Default)]
struct FakeStore {
    events: Mutex<Vec<MvccEvent>>,
    /// Whether previous values are missing from the page cache.
    is_cold: AtomicBool,
}

impl HistorySource for FakeStore {
    fn revision(&self) -> i64 {
        self.events.lock().last().map_or(1, |event| event.revision.main)
    }

    fn compact_revision(&self) -> i64 {
        -1
    }

    fn load_view(&self) -> Result<Arc<dyn HistoryView>, MvccError> {
        let events = self.events.lock().clone();
        Ok(Arc::new(FakeView { events, is_cold: self.is_cold.load(Ordering::Relaxed) }))
    }
}

impl FakeStore {
    fn write(&self) -> RevisionChanges {
        self.write_value(Bytes::new())
    }

    /// Writes one key, cycling through `k0` to `k9`.
    fn write_value(&self, value: Bytes) -> RevisionChanges {
        let revision = self.revision() + 1;
        let event = self.change([format!("k{}", revision % 10)], Some(value)).remove(0);
        let event =
            WatchEvent { kind: event_kind(&event), kv: event.kv(), key: event.key, prev_kv: None };
        RevisionChanges::Events(Arc::new(EventBatch { revision, events: vec![event] }))
    }

    /// Puts `keys` in one revision, or deletes them if there is no value.
    fn change(
        &self,
        keys: impl IntoIterator<Item = String>,
        value: Option<Bytes>,
    ) -> Vec<MvccEvent> {
        let mod_revision = self.revision() + 1;
        let mut events = Vec::new();
        for (sub, key) in (0..).zip(keys) {
            let kv = mvccpb::KeyValue {
                key: key.into(),
                mod_revision,
                value: value.clone().unwrap_or_default(),
                ..Default::default()
            };
            let revision = Revision::new(mod_revision, sub);
            let row =
                KeyRow { revision, tombstone: value.is_none(), value: kv.encode_to_vec().into() };
            events.push(MvccEvent::from_row(row).unwrap());
        }
        self.events.lock().extend_from_slice(&events);
        events
    }
}

/// A copy of the events of a [`FakeStore`].
struct FakeView {
    events: Vec<MvccEvent>,
    is_cold: bool,
}

impl HistoryView for FakeView {
    fn revision(&self) -> i64 {
        self.events.last().map_or(1, |event| event.revision.main)
    }

    fn read_kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, MvccError> {
        if self.is_cold && !may_wait_for_disk() {
            return Err(MvccError::NotCached);
        }
        let is_match = |event: &&MvccEvent| event.revision.main <= revision && event.key == key;
        Ok(self.events.iter().rfind(is_match).map(MvccEvent::kv))
    }

    fn events_from(&self, revision: i64) -> Result<EventIter<'_>, MvccError> {
        let first_index = self.events.partition_point(|event| event.revision.main < revision);
        Ok(Box::new(self.events[first_index..].iter().cloned().map(Ok)))
    }
}

fn open_stream(handle: &WatchHandle) -> WatchStream {
    let memory = ClientBudget::new(handle.inner.common_budget.budget(), "");
    handle.open_stream(WatchClient { name: None, memory, needs_copies: false })
}

/// Advances whenever it is read, so that no new watcher waits long for the end of a round.
#[derive(Default)]
struct HastyClock(AtomicU64);

impl Clock for HastyClock {
    fn now(&self) -> Duration {
        Duration::from_millis(self.0.fetch_add(100, Ordering::Relaxed))
    }
    fn wall(&self) -> Duration {
        Duration::ZERO
    }
}

pub(super) struct FrozenClock;

impl Clock for FrozenClock {
    fn now(&self) -> Duration {
        Duration::ZERO
    }
    fn wall(&self) -> Duration {
        Duration::ZERO
    }
}

struct UnparkWaker(std::thread::Thread);

impl Wake for UnparkWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

fn block_on_poll<T>(mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    let waker = Waker::from(Arc::new(UnparkWaker(std::thread::current())));
    let mut cx = Context::from_waker(&waker);
    loop {
        match poll(&mut cx) {
            Poll::Ready(value) => return value,
            Poll::Pending => std::thread::park(),
        }
    }
}

fn next_response(stream: &mut WatchStream) -> Option<WatchReply> {
    block_on_poll(|cx| stream.poll_next(cx))
}

/// Spins until a condition holds.
fn wait_until(mut condition: impl FnMut() -> bool) {
    while !condition() {
        std::thread::yield_now();
    }
}

/// A watch handle on a fake store.
struct WatchFixture {
    store: Arc<FakeStore>,
    stats: Arc<Stats>,
    handle: WatchHandle,
}

/// The state of the threads, which do nothing until the test steps or spawns them.
struct WatchWorkers {
    watch: WatchLoop,
    /// The `watch-read` thread, and a disk thread for each lane.
    history: Vec<JobRunner>,
}

impl WatchWorkers {
    /// Runs all workers for more turns than any test needs to become idle.
    fn settle(&mut self) {
        for _ in 0..50 {
            without_waiting_for_disk(|| self.watch.turn());
            let (cached_reads, disk_runners) = self.history.split_first_mut().unwrap();
            without_waiting_for_disk(|| cached_reads.turn());
            for runner in disk_runners {
                runner.turn();
            }
        }
    }

    fn spawn_threads(self) -> Vec<JoinHandle<()>> {
        let runners = self.history.into_iter().map(|runner| Box::new(runner) as Box<dyn Part>);
        runners.chain([Box::new(self.watch) as _]).map(spawn_worker).collect()
    }
}

fn spawn_worker(mut part: Box<dyn Part>) -> JoinHandle<()> {
    std::thread::spawn(move || part::run(&mut *part, &FrozenClock, None))
}

fn set_up_without_threads() -> (WatchFixture, WatchWorkers) {
    let store = Arc::new(FakeStore::default());
    let stats = Arc::new(Stats::default());
    let (disk_threads, disk_runners) = DiskThreads::new();
    let deps = WatchDeps {
        disk_threads,
        history: store.clone(),
        clock: Arc::new(HastyClock::default()),
        stats: stats.clone(),
        progress_interval: Duration::from_secs(600),
        seed: 1,
        hooks: Arc::new(()),
        memory: Arc::new(MemoryBudget::with_limit(ClientLimits::for_tests(), 64 * MIB)),
    };

    let (handle, watch, cached_reads) = new(deps);
    let disk_runners = disk_runners.into_iter().map(|(_, runner)| runner);
    let history = [cached_reads].into_iter().chain(disk_runners).collect();
    (WatchFixture { store, stats, handle }, WatchWorkers { watch, history })
}

fn set_up_with_threads() -> WatchFixture {
    let (fixture, workers) = set_up_without_threads();
    workers.spawn_threads();
    fixture
}

fn create_watcher_command(
    key: &'static str,
    end: &'static str,
    start_revision: i64,
) -> WatchCommand {
    WatchCommand::Create(CreateWatcher {
        range: KeyRange::from_wire(key.into(), end.into()),
        start_revision,
        filters: WatchFilters::default(),
        prev_kv: key == "k3",
        progress_notify: false,
        fragment: false,
        watch_id: 0,
    })
}

/// Reads events up to `last_revision`, and returns the mod revision of each.
fn read_revisions_until(stream: &mut WatchStream, last_revision: i64) -> Vec<i64> {
    let mut revisions = Vec::new();
    while revisions.last().is_none_or(|revision| *revision < last_revision) {
        let response = next_response(stream).expect("the stream is still open");
        response.for_each_message(WatchResponseHeader::default(), usize::MAX, |message| {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            let message = pb::WatchResponse::decode(bytes.as_slice()).unwrap();
            let kvs = message.events.into_iter().map(|event| event.kv.unwrap());
            revisions.extend(kvs.map(|kv| kv.mod_revision));
        });
    }
    revisions
}

#[test]
fn slow_watch_stream_receives_all_events() {
    let (WatchFixture { store, stats, handle }, workers) = set_up_without_threads();
    let threads = workers.spawn_threads();
    let mut stream = open_stream(&handle);
    stream.send(create_watcher_command("k", "l", 0));
    assert_eq!(next_response(&mut stream).unwrap().body, WatchResponseBody::Created);

    for _ in 0..5_000 {
        handle.publish(store.write());
    }
    wait_until(|| stats.slow_watchers.get() == 1);
    assert!(stats.pending_events.get() > 0, "events are waiting in the outbox");

    assert_eq!(read_revisions_until(&mut stream, 5_001), (2..=5_001).collect::<Vec<_>>());
    assert_eq!(stats.events.get(), 5_000);
    assert_eq!(stats.pending_events.get(), 0);

    handle.stop();
    assert_eq!(next_response(&mut stream), None);
    for thread in threads {
        thread.join().unwrap();
    }
    assert_eq!(next_response(&mut open_stream(&handle)), None, "opened after shutdown");
}

#[test]
fn events_published_without_streams_are_read_from_history() {
    let WatchFixture { store, stats, handle } = set_up_with_threads();
    for _ in 0..3_000 {
        handle.publish(store.write());
    }

    let mut stream = open_stream(&handle);
    stream.send(create_watcher_command("k3", "", 1_500));
    stream.send(WatchCommand::Progress);
    let revisions = read_revisions_until(&mut stream, 2_993);
    assert_eq!(revisions, (1_503..3_000).step_by(10).collect::<Vec<_>>());

    let late_batch = store.write();
    wait_until(|| stats.slow_watchers.get() == 0);
    handle.publish(late_batch);
    stream.send(WatchCommand::Progress);
    let mut progress = next_response(&mut stream).unwrap();
    if progress.revision == 3_001 && progress.body == WatchResponseBody::Progress {
        // The watcher had caught up before the first request, which therefore got a response too.
        progress = next_response(&mut stream).unwrap();
    }
    assert_eq!(
        (progress.watch_id, progress.revision, progress.body),
        (-1, 3_002, WatchResponseBody::Progress)
    );

    handle.publish(store.write());
    drop(stream);
    wait_until(|| stats.watch_streams.get() == 0);
    assert_eq!(stats.watchers.get(), 0);
    assert_eq!(stats.pending_events.get(), 0);
}

/// This includes revisions whose events were never queued and must be read from history.
#[test]
fn watcher_receives_exactly_the_revisions_after_its_creation() {
    let WatchFixture { store, handle, .. } = set_up_with_threads();
    let mut stream = open_stream(&handle);
    let visible_batch = store.write();
    stream.send(create_watcher_command("k", "l", 0));
    let response = next_response(&mut stream).unwrap();
    assert_eq!((response.revision, response.body), (2, WatchResponseBody::Created));

    handle.publish(visible_batch);
    handle.publish(store.write());
    assert_eq!(read_revisions_until(&mut stream, 3), [3], "revision 2 predates the watcher");

    for _ in 4..=9 {
        store.write();
    }
    handle.skip_to(9);
    assert_eq!(read_revisions_until(&mut stream, 9), (4..=9).collect::<Vec<_>>());
}

#[test]
fn fast_and_slow_watchers_receive_all_events_during_concurrent_writes() {
    const LAST_REVISION: i64 = 20_001;
    let WatchFixture { store, handle, .. } = set_up_with_threads();

    std::thread::scope(|scope| {
        for reader_index in 0..4 {
            let mut stream = open_stream(&handle);
            let store = &store;
            scope.spawn(move || {
                let start_revision = if reader_index == 0 { 1 } else { store.revision() + 1 };
                stream.send(create_watcher_command("k", "l", start_revision));

                let revisions_per_read = [1, 1_000, 3_000, 7_000][reader_index];
                let mut next_revision = start_revision.max(2);
                while next_revision <= LAST_REVISION {
                    let target_revision = (next_revision + revisions_per_read).min(LAST_REVISION);
                    wait_until(|| store.revision() >= target_revision);
                    let revisions = read_revisions_until(&mut stream, target_revision);
                    let last_revision = *revisions.last().unwrap();
                    assert_eq!(revisions, (next_revision..=last_revision).collect::<Vec<_>>());
                    next_revision = last_revision + 1;
                }
            });
        }

        while store.revision() < LAST_REVISION {
            handle.publish(store.write());
        }
    });
}

#[test]
fn event_is_delivered_to_each_of_1000_watch_streams() {
    let WatchFixture { store, handle, .. } = set_up_with_threads();
    let mut streams: Vec<WatchStream> = (0..1_000).map(|_| open_stream(&handle)).collect();
    for stream in &mut streams {
        stream.send(create_watcher_command("k", "l", 0));
        assert_eq!(next_response(stream).unwrap().body, WatchResponseBody::Created);
    }

    handle.publish(store.write());
    for stream in &mut streams {
        assert_eq!(read_revisions_until(stream, 2), [2]);
    }
}

#[test]
fn outbox_limits_queued_responses_and_pending_commands() {
    let client = WatchClient {
        name: None,
        memory: ClientBudget::new(&MemoryBudget::for_tests(), ""),
        needs_copies: false,
    };
    let outbox = Outbox::new(WATCH_OUTBOX_RESPONSES_MAX, None, client);
    let mut cx = Context::from_waker(Waker::noop());
    let new_response = || WatchReply::refused(1, "no");

    for _ in 0..WATCH_OUTBOX_RESPONSES_MAX {
        assert!(outbox.poll_ready(&mut cx).is_ready());
        assert!(outbox.try_push(new_response()));
    }
    assert!(!outbox.try_push(new_response()), "the outbox is full");
    assert!(outbox.poll_ready(&mut cx).is_pending(), "a full outbox blocks new commands");

    let mut responses = Default::default();
    assert_eq!(outbox.poll_take(&mut cx, &mut responses), Poll::Ready(true));
    assert_eq!(responses.len(), WATCH_OUTBOX_RESPONSES_MAX);

    for _ in 0..WATCH_COMMANDS_WAITING_MAX {
        assert!(outbox.poll_ready(&mut cx).is_ready());
        outbox.record_command_sent();
    }
    assert!(outbox.poll_ready(&mut cx).is_pending());
    outbox.record_command_handled();
    assert!(outbox.poll_ready(&mut cx).is_ready());

    responses.clear();
    assert_eq!(outbox.poll_take(&mut cx, &mut responses), Poll::Pending);
    drop(OutboxSender(Arc::new(outbox)));
}

#[test]
fn outboxes_shrink_under_pressure_without_losing_events() {
    let WatchFixture { store, stats, handle } = set_up_with_threads();
    let mut streams = [open_stream(&handle), open_stream(&handle)];
    for stream in &mut streams {
        stream.send(create_watcher_command("k", "l", 0));
        assert_eq!(next_response(stream).unwrap().body, WatchResponseBody::Created);
    }

    let _index = handle.inner.common_budget.force_reserve(MemoryAccount::Index, 60 * MIB);
    for _ in 0..100 {
        handle.publish(store.write());
    }
    wait_until(|| stats.slow_watchers.get() == 2);
    assert_eq!(stats.pending_events.get(), 2, "each outbox accepts one event");
    for stream in &mut streams {
        assert_eq!(read_revisions_until(stream, 101), (2..=101).collect::<Vec<_>>());
    }
}

fn drain_and_count_inputs(watch_loop: &WatchLoop) -> usize {
    std::iter::from_fn(|| watch_loop.inputs.try_recv()).count()
}

#[test]
fn stalled_watch_hub_limits_queued_bytes_without_losing_events() {
    let (WatchFixture { store, handle, .. }, mut workers) = set_up_without_threads();
    let mut stream = open_stream(&handle);
    stream.send(create_watcher_command("k", "l", 0));
    workers.watch.turn();

    let value = Bytes::from(vec![0; 1 << 20]);
    for _ in 0..(WATCH_QUEUE_BYTES_MAX >> 20) + 3 {
        handle.publish(store.write_value(value.clone()));
        assert!(handle.queued_bytes() <= WATCH_QUEUE_BYTES_MAX);
    }

    let _threads = workers.spawn_threads();
    let last_revision = store.revision();
    assert_eq!(
        read_revisions_until(&mut stream, last_revision),
        (2..=last_revision).collect::<Vec<_>>()
    );
    assert_eq!(handle.queued_bytes(), 0);
    handle.stop();
}

#[test]
fn full_queue_and_compaction_do_not_cancel_watcher_of_other_keys() {
    let (WatchFixture { store, handle, .. }, mut workers) = set_up_without_threads();
    let mut stream = open_stream(&handle);
    stream.send(create_watcher_command("other", "", 0));
    workers.settle();

    for _ in 0..WATCH_QUEUE_BYTES_MAX / MIB + 3 {
        handle.publish(store.write_value(vec![0; MIB].into()));
    }
    handle.report_compaction(store.revision());
    workers.settle();

    let events = store.change(["other".to_owned()], Some(Bytes::new()));
    handle.publish(handle.collect_changes(events.into_iter()).unwrap());
    workers.settle();
    assert_eq!(take_event_counts(&mut stream), [(0, 1)]);
}

#[test]
fn repeated_revision_and_compaction_notifications_queue_one_watch_input() {
    let (WatchFixture { handle, .. }, mut workers) = set_up_without_threads();
    let _stream = open_stream(&handle);
    workers.watch.turn();

    for revision in 2..100 {
        handle.skip_to(revision);
        handle.report_compaction(revision);
    }
    assert_eq!(drain_and_count_inputs(&workers.watch), 1);
}

#[test]
fn watch_hub_catches_up_with_store_despite_queued_commands() {
    let (WatchFixture { store, handle, .. }, mut workers) = set_up_without_threads();
    let stream = open_stream(&handle);
    handle.skip_to(store.write().revision());
    for _ in 0..2 * INPUTS_PER_BATCH {
        stream.send(WatchCommand::Progress);
    }

    workers.watch.turn();
    assert_eq!(workers.watch.worker.lock().hub.revision(), 2);
}

#[test]
fn command_of_closed_watch_stream_holds_memory_until_handled() {
    let (WatchFixture { handle, .. }, mut workers) = set_up_without_threads();
    let key: &'static str = "k".repeat(1 << 20).leak();
    open_stream(&handle).send(create_watcher_command(key, "", 0));
    let reserved_bytes = || handle.inner.common_budget.budget().used_bytes(MemoryAccount::Calls);
    assert!(reserved_bytes() > key.len());

    workers.watch.turn();
    assert_eq!(reserved_bytes(), 0);
}

/// Takes the queued responses, and returns the watch id and event count of each, except for those
/// that confirm a creation.
fn take_event_counts(stream: &mut WatchStream) -> Vec<(i64, usize)> {
    let mut counts = Vec::new();
    let mut cx = Context::from_waker(Waker::noop());
    while let Poll::Ready(Some(response)) = stream.poll_next(&mut cx) {
        if response.body != WatchResponseBody::Created {
            counts.push((response.watch_id, response.events().len()));
        }
    }
    counts
}

fn keys_below_k3(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|n| format!("k3/{n}"))
}

#[test]
fn previous_values_count_towards_history_read_byte_limit() {
    let (WatchFixture { store, handle, .. }, mut workers) = set_up_without_threads();
    store.change(keys_below_k3(4), Some(vec![0; MIB].into()));
    let mut keys = keys_below_k3(4);
    for count in [1, 2, 1] {
        store.change(keys.by_ref().take(count), None);
    }
    handle.skip_to(store.revision());

    let mut stream = open_stream(&handle);
    stream.send(create_watcher_command("k3", "k4", 3));
    workers.settle();
    let mut counts = take_event_counts(&mut stream);
    workers.settle();
    counts.extend(take_event_counts(&mut stream));
    assert_eq!(counts, [(0, 3), (0, 1)], "a revision is never split");
}

/// Deletes `count` values of 1 MiB and then puts another key. Returns a stream on which watcher 0
/// needs the deleted values, and watcher 1 needs the put.
fn watch_past_deletion(fixture: &WatchFixture, count: usize) -> WatchStream {
    let WatchFixture { store, handle, .. } = fixture;
    store.change(keys_below_k3(count), Some(vec![0; MIB].into()));
    store.change(keys_below_k3(count), None);
    handle.skip_to(store.write().revision());

    let stream = open_stream(handle);
    stream.send(create_watcher_command("k3", "k4", 3));
    stream.send(create_watcher_command("k4", "", 3));
    stream
}

#[test]
fn revision_too_large_for_memory_cancels_only_its_watcher() {
    let (fixture, mut workers) = set_up_without_threads();
    let mut stream = watch_past_deletion(&fixture, 30);
    workers.settle();
    assert_eq!(take_event_counts(&mut stream), [(0, 0), (1, 1)]);
}

#[test]
fn large_revision_waits_for_memory_without_delaying_other_watchers() {
    let (fixture, mut workers) = set_up_without_threads();
    let budget = &fixture.handle.inner.common_budget;
    let other_responses = budget.force_reserve(MemoryAccount::Responses, 20 * MIB);
    let mut stream = watch_past_deletion(&fixture, 24);
    workers.settle();
    assert_eq!(take_event_counts(&mut stream), [(1, 1)]);

    drop(other_responses);
    workers.settle();
    assert_eq!(take_event_counts(&mut stream), [(0, 24)]);
}

#[test]
fn reads_that_wait_for_memory_do_not_block_later_history_reads() {
    let (fixture, mut workers) = set_up_without_threads();
    let budget = &fixture.handle.inner.common_budget;
    let _other_responses = budget.force_reserve(MemoryAccount::Responses, 20 * MIB);
    let waiting_stream = watch_past_deletion(&fixture, 24);
    for _ in 0..mainstay_types::limits::WATCH_HISTORY_READS_MAX {
        waiting_stream.send(create_watcher_command("k3", "k4", 3));
        workers.settle();
    }

    let mut stream = open_stream(&fixture.handle);
    stream.send(create_watcher_command("k4", "", 3));
    workers.settle();
    assert_eq!(take_event_counts(&mut stream), [(0, 1)]);
}

#[test]
fn large_deletion_is_queued_as_keys_and_delivered_in_one_response() {
    let (WatchFixture { store, handle, .. }, mut workers) = set_up_without_threads();
    let mut stream = open_stream(&handle);
    stream.send(create_watcher_command("k", "l", 0));
    workers.settle();

    let events = store.change(keys_below_k3(40_000), None);
    handle.publish(handle.collect_changes(events.into_iter()).unwrap());
    assert_eq!(handle.queued_bytes(), 40_000 * size_of::<Bytes>());
    workers.settle();
    assert_eq!(take_event_counts(&mut stream), [(0, 40_000)]);
}

#[test]
fn frozen_watchers_do_not_delay_healthy_watcher() {
    let (WatchFixture { store, handle, .. }, mut workers) = set_up_without_threads();
    let mut streams: Vec<_> = (0..100).map(|_| open_stream(&handle)).collect();
    for stream in &streams {
        stream.send(create_watcher_command("k", "l", 0));
    }
    workers.settle();

    for _ in 0..10 {
        for _ in 0..2 {
            handle.publish(store.write_value(vec![0; MIB].into()));
        }
        workers.watch.turn();
        assert_eq!(take_event_counts(&mut streams[99]), [(0, 1), (0, 1)]);
    }
}

/// Each look at [`HastyClock`] uses up a time slice.
#[test]
fn slow_disk_read_delivers_whole_revisions_as_it_goes() {
    let (WatchFixture { store, handle, .. }, mut workers) = set_up_without_threads();
    store.change(keys_below_k3(4), Some(Bytes::new()));
    let mut keys = keys_below_k3(4);
    for count in [1, 2, 1] {
        store.change(keys.by_ref().take(count), None);
    }
    handle.skip_to(store.revision());
    store.is_cold.store(true, Ordering::Relaxed);

    let mut stream = open_stream(&handle);
    stream.send(create_watcher_command("k3", "k4", 3));
    workers.settle();
    assert_eq!(take_event_counts(&mut stream), [(0, 1), (0, 2), (0, 1)]);
}
