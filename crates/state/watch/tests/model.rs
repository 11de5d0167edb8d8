//! Tests the hub against a simple model that keeps every event.
//!
//! The test randomly mixes creates, cancels, publishes, lost batches, compactions, slow streams,
//! and history reads that complete out of order. Each watcher must receive exactly the events of
//! its range since its start revision: in order, once, and only in complete revisions. No progress
//! notification may be sent too early.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};
use mainstay_testing::gate_or_soak;
use mainstay_types::KeyRange;
use mainstay_types::SplitMix64;
use mainstay_watch::{
    CreateWatcher, EventBatch, EventDemand, EventKind, HistoryChunk, HistoryError, HistoryRead,
    NeedsHistory, RowSource, WatchEvent, WatchFilters, WatchHost, WatchHub, WatchHubConfig,
    WatchReply, WatchResponseHeader, WatchStreamId,
};

const KEYS: [&str; 6] = ["a", "a/1", "a/2", "b", "b/1", "c"];
const RANGES: [(&str, &str); 8] = [
    ("a", ""),
    ("b/1", ""),
    ("a", "b"),
    ("a/", "a0"),
    ("b", "c"),
    ("a/2", "b/1"),
    ("\0", "\0"),
    ("b", "\0"),
];

/// Every event so far, and the values of every key over time.
struct ModelStore {
    revision: i64,
    compact_revision: i64,
    batches: Vec<Arc<EventBatch>>,
    values: BTreeMap<Bytes, Vec<(i64, Option<mvccpb::KeyValue>)>>,
}

impl ModelStore {
    fn value_at(&self, key: &[u8], read_revision: i64) -> Option<mvccpb::KeyValue> {
        let history = self.values.get(key)?;
        let (_, kv) = history.iter().rev().find(|(revision, _)| *revision <= read_revision)?;
        kv.clone()
    }

    fn write_random_batch(&mut self, rng: &mut SplitMix64) -> Arc<EventBatch> {
        let revision = self.revision + 1;
        let mut events = Vec::new();
        let first_key_index = rng.below(KEYS.len() as u64) as usize;
        for n in 0..1 + rng.below(3) as usize {
            let key = Bytes::from_static(KEYS[(first_key_index + n) % KEYS.len()].as_bytes());
            let old_kv = self.value_at(&key, self.revision);
            let is_delete = old_kv.is_some() && rng.below(3) == 0;
            let kv = mvccpb::KeyValue {
                key: key.clone(),
                create_revision: match &old_kv {
                    _ if is_delete => 0,
                    Some(old_kv) => old_kv.create_revision,
                    None => revision,
                },
                mod_revision: revision,
                version: if is_delete {
                    0
                } else {
                    old_kv.as_ref().map_or(1, |old_kv| old_kv.version + 1)
                },
                value: if is_delete { Bytes::new() } else { Bytes::from(format!("{revision}")) },
                lease: 0,
            };

            let kind = if is_delete { EventKind::Delete } else { EventKind::Put };
            // Only some events carry their previous value. The hub must read the others.
            let prev_kv = match old_kv {
                Some(old_kv) if rng.below(4) == 0 => Some(old_kv.encode_to_vec().into()),
                _ => None,
            };
            events.push(WatchEvent {
                kind,
                key: key.clone(),
                kv: kv.encode_to_vec().into(),
                prev_kv,
            });
            self.values.entry(key).or_default().push((revision, (!is_delete).then_some(kv)));
        }

        self.revision = revision;
        let batch = Arc::new(EventBatch { revision, events });
        self.batches.push(batch.clone());
        batch
    }

    fn read_history(
        &self,
        read: &HistoryRead,
        rng: &mut SplitMix64,
    ) -> Result<HistoryChunk, HistoryError> {
        if read.start_revision < self.compact_revision {
            return Err(HistoryError::Compacted(self.compact_revision));
        }
        assert!(read.start_revision <= self.revision, "the hub must not read future revisions");

        let mut demand_for = read.demand_lookup();
        let batches_max = 1 + rng.below(4) as usize;
        let mut batches = Vec::new();
        let mut next_revision = self.revision + 1;
        for batch in &self.batches {
            let is_in_demand = |event: &&WatchEvent| {
                demand_for(&event.key, event.kind, batch.revision) != EventDemand::Nothing
            };
            let mut events: Vec<WatchEvent> =
                batch.events.iter().filter(is_in_demand).cloned().collect();
            if batch.revision < read.start_revision || events.is_empty() {
                continue;
            }
            if batches.len() == batches_max {
                next_revision = batch.revision;
                break;
            }

            for event in &mut events {
                event.prev_kv = None;
                if demand_for(&event.key, event.kind, batch.revision) == EventDemand::EventAndPrevKv
                    && batch.revision > self.compact_revision
                {
                    let prev_kv = self.value_at(&event.key, batch.revision - 1);
                    event.prev_kv = prev_kv.map(|prev_kv| prev_kv.encode_to_vec().into());
                }
            }
            batches.push(Arc::new(EventBatch { revision: batch.revision, events }));
        }
        Ok(HistoryChunk { batches, next_revision })
    }
}

#[derive(Default)]
struct Outbox {
    queue: VecDeque<WatchReply>,
    is_full: bool,
    watchers: BTreeMap<i64, ClientWatcher>,
}

/// The state that a simulated client tracks for one of its watchers.
struct ClientWatcher {
    request: CreateWatcher,
    /// The next expected revision; `None` until the created message arrives.
    next_revision: Option<i64>,
    is_canceled: bool,
}

/// The hub's environment: the store, the clients, and counters of what the clients received.
struct ModelHost {
    store: ModelStore,
    outboxes: BTreeMap<WatchStreamId, Outbox>,
    reads: Vec<HistoryRead>,
    capacity: usize,
    event_count: usize,
    progress_count: usize,
    compaction_count: usize,
}

impl WatchHost for ModelHost {
    fn try_send(&mut self, stream: WatchStreamId, response: WatchReply) -> bool {
        let capacity = self.capacity;
        let outbox = self.outboxes.get_mut(&stream).unwrap();
        assert!(!outbox.is_full, "the hub must not send before the outbox has drained");
        outbox.is_full = outbox.queue.len() >= capacity;
        if !outbox.is_full {
            outbox.queue.push_back(response);
        }
        !outbox.is_full
    }

    fn force_send(&mut self, stream: WatchStreamId, response: WatchReply) {
        self.outboxes.get_mut(&stream).unwrap().queue.push_back(response);
    }

    fn read_prev_kv(&mut self, key: &[u8], revision: i64) -> Result<Option<Bytes>, NeedsHistory> {
        if revision < self.store.compact_revision {
            return Ok(None);
        }
        // Some values are not in the page cache.
        if (revision as usize + key.len()).is_multiple_of(7) {
            return Err(NeedsHistory);
        }
        Ok(self.store.value_at(key, revision).map(|kv| kv.encode_to_vec().into()))
    }

    fn start_history_read(&mut self, read: HistoryRead) {
        self.reads.push(read);
    }
}

/// Messages on their way from the store to the hub.
enum StoreMessage {
    Batch(Arc<EventBatch>),
    Compacted(i64),
}

/// A hub and its environment, driven by random operations.
struct HubSimulation {
    rng: SplitMix64,
    hub: WatchHub,
    host: ModelHost,
    in_flight_messages: VecDeque<StoreMessage>,
    now: Duration,
    next_stream_id: u64,
}

impl HubSimulation {
    fn new(seed: u64) -> HubSimulation {
        let mut rng = SplitMix64::new(seed);
        let host = ModelHost {
            store: ModelStore {
                revision: 1,
                compact_revision: 0,
                batches: Vec::new(),
                values: BTreeMap::new(),
            },
            outboxes: BTreeMap::new(),
            reads: Vec::new(),
            capacity: 1 + rng.below(6) as usize,
            event_count: 0,
            progress_count: 0,
            compaction_count: 0,
        };

        let progress_interval = Duration::from_secs(600);
        let config = WatchHubConfig { revision: 1, compact_revision: 0, progress_interval, seed };
        HubSimulation {
            rng,
            hub: WatchHub::new(config),
            host,
            in_flight_messages: VecDeque::new(),
            now: Duration::ZERO,
            next_stream_id: 0,
        }
    }

    fn run_random_operation(&mut self) {
        match self.rng.below(24) {
            0..=5 => {
                let batch = self.host.store.write_random_batch(&mut self.rng);
                // Sometimes a batch is lost on its way to the hub.
                if self.rng.below(20) != 0 {
                    self.in_flight_messages.push_back(StoreMessage::Batch(batch));
                }
            }
            6..=10 => self.deliver_store_message(),
            11..=12 => self.create_random_watcher(),
            13 => self.cancel_random_watcher(),
            14 => {
                if let Some(stream) = self.pick_stream() {
                    self.hub.observe_store_revision(self.host.store.revision);
                    self.hub.request_progress(stream, &mut self.host);
                }
            }
            15..=17 => self.consume_responses(),
            18..=19 => self.complete_random_read(),
            20..=21 => {
                self.hub.run_catch_up_step(&mut self.host);
            }
            22 => {
                self.now += Duration::from_secs(self.rng.below(700));
                self.hub.tick(self.now, &mut self.host);
            }
            _ => self.run_rare_operation(),
        }
    }

    fn run_rare_operation(&mut self) {
        match self.rng.below(4) {
            0 => {
                let history_len =
                    (self.host.store.revision - self.host.store.compact_revision) as u64;
                let compact_revision =
                    self.host.store.compact_revision + self.rng.below(history_len + 1) as i64;
                if compact_revision > self.host.store.compact_revision {
                    self.host.store.compact_revision = compact_revision;
                    self.in_flight_messages.push_back(StoreMessage::Compacted(compact_revision));
                }
            }
            1 => {
                // A snapshot was installed, so the pending batches never arrive.
                self.in_flight_messages.clear();
                self.skip_to_store_revision();
            }
            2 if self.next_stream_id < 6 => {
                let stream = WatchStreamId(self.next_stream_id);
                self.next_stream_id += 1;
                self.host.outboxes.insert(stream, Outbox::default());
                self.hub.open_stream(stream, self.now);
            }
            3 if self.rng.below(3) == 0 => {
                if let Some(stream) = self.pick_stream() {
                    self.hub.close_stream(stream);
                    self.host.outboxes.remove(&stream);
                }
            }
            _ => {}
        }
    }

    fn skip_to_store_revision(&mut self) {
        self.hub.on_compaction(self.host.store.compact_revision, &mut self.host);
        self.hub.skip_to(self.host.store.revision, &mut self.host);
    }

    fn pick_stream(&mut self) -> Option<WatchStreamId> {
        if self.host.outboxes.is_empty() {
            return None;
        }
        let index = self.rng.below(self.host.outboxes.len() as u64) as usize;
        self.host.outboxes.keys().nth(index).copied()
    }

    fn deliver_store_message(&mut self) {
        match self.in_flight_messages.pop_front() {
            Some(StoreMessage::Batch(batch)) if self.rng.below(10) == 0 => {
                let keys: Vec<_> = batch.events.iter().map(|event| event.key.clone()).collect();
                self.hub.publish_keys(batch.revision, &keys, &mut self.host);
            }
            Some(StoreMessage::Batch(batch)) => self.hub.publish(batch, &mut self.host),
            Some(StoreMessage::Compacted(revision)) => {
                self.hub.on_compaction(revision, &mut self.host)
            }
            None => {}
        }
    }

    fn create_random_watcher(&mut self) {
        let Some(stream) = self.pick_stream() else { return };
        let (key, end) = RANGES[self.rng.below(RANGES.len() as u64) as usize];
        let revision = self.host.store.revision;
        let start_revision = match self.rng.below(3) {
            0 => 0,
            1 => revision + self.rng.below(6) as i64,
            _ => 1 + self.rng.below(revision as u64) as i64,
        };
        let mut one_in = |n| self.rng.below(n) == 0;
        let request = CreateWatcher {
            range: KeyRange::from_wire(key.into(), end.into()),
            start_revision,
            filters: WatchFilters { no_put: one_in(5), no_delete: one_in(5) },
            prev_kv: one_in(2),
            progress_notify: one_in(2),
            fragment: one_in(3),
            watch_id: if one_in(3) { self.rng.below(5) as i64 } else { 0 },
        };

        let watchers = &mut self.host.outboxes.get_mut(&stream).unwrap().watchers;
        let mut id = request.watch_id;
        if id == 0 {
            // Use a placeholder until the `created` response reports the assigned id.
            id = -2;
            while watchers.contains_key(&id) {
                id -= 1;
            }
        } else if watchers.contains_key(&id)
            || watchers.values().any(|watcher| watcher.next_revision.is_none())
        {
            return;
        }
        watchers.insert(
            id,
            ClientWatcher { request: request.clone(), next_revision: None, is_canceled: false },
        );

        self.hub.observe_store_revision(revision);
        self.hub.create(stream, request, &mut self.host);
        // Consume responses up to the `created` response, which contains the watch id.
        while self.host.outboxes[&stream]
            .watchers
            .values()
            .any(|watcher| watcher.next_revision.is_none())
        {
            self.consume_response(stream);
        }
        self.notify_if_drained(stream);
    }

    fn cancel_random_watcher(&mut self) {
        let Some(stream) = self.pick_stream() else { return };
        let ids: Vec<i64> = self.host.outboxes[&stream].watchers.keys().copied().collect();
        let Some(&id) = ids.get(self.rng.below(ids.len() as u64 + 1) as usize) else { return };

        self.hub.cancel(stream, id, &mut self.host);
        while self.host.outboxes[&stream].watchers.contains_key(&id) {
            self.consume_response(stream);
        }
        self.notify_if_drained(stream);
    }

    fn consume_responses(&mut self) {
        let Some(stream) = self.pick_stream() else { return };
        for _ in 0..1 + self.rng.below(4) {
            if self.host.outboxes[&stream].queue.is_empty() {
                break;
            }
            self.consume_response(stream);
        }
        self.notify_if_drained(stream);
    }

    fn notify_if_drained(&mut self, stream: WatchStreamId) {
        let outbox = self.host.outboxes.get_mut(&stream).unwrap();
        if outbox.is_full && outbox.queue.len() <= self.host.capacity / 2 {
            outbox.is_full = false;
            self.hub.on_outbox_drained(stream);
        }
    }

    fn complete_random_read(&mut self) {
        if self.host.reads.is_empty() {
            return;
        }

        let index = self.rng.below(self.host.reads.len() as u64) as usize;
        let read = self.host.reads.swap_remove(index);
        let result = if read.source == RowSource::Cache && self.rng.below(4) == 0 {
            Err(HistoryError::NeedsDisk)
        } else {
            self.host.store.read_history(&read, &mut self.rng)
        };
        self.hub.complete_history_read(read.id, result, &mut self.host);
    }

    /// Receives one response as the client would, and checks it against the model.
    fn consume_response(&mut self, stream: WatchStreamId) {
        let ModelHost { store, outboxes, event_count, progress_count, compaction_count, .. } =
            &mut self.host;
        let outbox = outboxes.get_mut(&stream).unwrap();
        let response = outbox.queue.pop_front().expect("a response is queued");

        let fragments = decode_fragments(&response);
        let last_fragment = fragments.last().unwrap();
        let events: Vec<mvccpb::Event> =
            fragments.iter().flat_map(|message| message.events.clone()).collect();
        let revision = last_fragment.header.as_ref().unwrap().revision;
        let id = last_fragment.watch_id;

        if last_fragment.created {
            assert!(!last_fragment.canceled, "the model sends only valid create requests");
            let (&provisional_id, _) = outbox
                .watchers
                .iter()
                .find(|(_, watcher)| watcher.next_revision.is_none())
                .unwrap();
            let mut watcher = outbox.watchers.remove(&provisional_id).unwrap();
            let start_revision = watcher.request.start_revision;
            assert!(watcher.request.watch_id == 0 || watcher.request.watch_id == id);
            assert_eq!(revision, store.revision, "created at the store's revision");
            watcher.next_revision =
                Some(if start_revision == 0 { revision + 1 } else { start_revision });
            assert!(outbox.watchers.insert(id, watcher).is_none(), "the id is already in use");
        } else if last_fragment.canceled && last_fragment.compact_revision != 0 {
            *compaction_count += 1;
            let watcher = outbox.watchers.get_mut(&id).unwrap();
            assert!(!watcher.is_canceled);
            watcher.is_canceled = true;
            assert_eq!(revision, 0);
            assert!(last_fragment.compact_revision <= store.compact_revision);
            assert!(watcher.next_revision.unwrap() < last_fragment.compact_revision);
        } else if last_fragment.canceled {
            outbox.watchers.remove(&id).unwrap();
        } else if events.is_empty() {
            *progress_count += 1;
            for (&watch_id, watcher) in &mut outbox.watchers {
                if watcher.next_revision.is_none() || (id != -1 && watch_id != id) {
                    continue;
                }
                assert!(
                    !watcher.is_canceled && (id == -1 || watcher.request.progress_notify),
                    "{watch_id}"
                );
                assert!(watcher.request.start_revision <= revision, "the watcher has not started");
                let missed_events = undelivered_events(store, watcher, revision);
                assert!(missed_events.is_empty(), "progress at {revision} is early for {watch_id}");
                assert!(watcher.next_revision.unwrap() <= revision + 1, "progress went backwards");
                watcher.next_revision = Some(revision + 1);
            }
        } else {
            *event_count += events.len();
            let watcher = outbox.watchers.get_mut(&id).unwrap();
            assert!(!watcher.is_canceled && watcher.next_revision.is_some(), "inactive watcher");
            let last_revision = events.last().unwrap().kv.as_ref().unwrap().mod_revision;
            assert!(revision >= last_revision);
            // A client may resume from the header, so the events must be complete up to it.
            let expected_events = undelivered_events(store, watcher, revision);
            check_events(&events, &expected_events, watcher.request.prev_kv, store);
            watcher.next_revision = Some(revision + 1);
        }
    }

    /// Delivers everything that is pending. After that, no watcher may lack an event.
    fn deliver_all(&mut self) {
        while !self.in_flight_messages.is_empty() {
            self.deliver_store_message();
        }
        self.skip_to_store_revision();
        // The first tick may only begin the round for which new watchers wait.
        for _ in 0..2 {
            self.now += Duration::from_secs(1);
            self.hub.tick(self.now, &mut self.host);
        }

        for _ in 0..10_000 {
            let mut is_busy = self.hub.run_catch_up_step(&mut self.host);
            is_busy |= !self.host.reads.is_empty();
            self.complete_random_read();

            let streams: Vec<WatchStreamId> = self.host.outboxes.keys().copied().collect();
            for stream in streams {
                while !self.host.outboxes[&stream].queue.is_empty() {
                    is_busy = true;
                    self.consume_response(stream);
                }
                is_busy |= self.host.outboxes[&stream].is_full;
                self.notify_if_drained(stream);
            }
            if !is_busy {
                return self.check_all_delivered();
            }
        }
        panic!("the hub never became idle");
    }

    fn check_all_delivered(&mut self) {
        let revision = self.host.store.revision;
        assert_eq!(self.hub.revision(), revision);
        assert_eq!(self.hub.counts().slow_watchers, 0);

        let streams: Vec<WatchStreamId> = self.host.outboxes.keys().copied().collect();
        for stream in streams {
            let outbox = &self.host.outboxes[&stream];
            for (id, watcher) in outbox.watchers.iter().filter(|(_, watcher)| !watcher.is_canceled)
            {
                let missed_events = undelivered_events(&self.host.store, watcher, revision);
                assert!(missed_events.is_empty(), "watcher {id} misses {missed_events:?}");
            }

            let is_active = |watcher: &ClientWatcher| {
                !watcher.is_canceled && watcher.request.start_revision <= revision
            };
            let expects_response =
                !outbox.watchers.is_empty() && outbox.watchers.values().all(is_active);
            self.hub.request_progress(stream, &mut self.host);
            assert_eq!(self.host.outboxes[&stream].queue.len(), usize::from(expects_response));
            if expects_response {
                self.consume_response(stream);
            }
        }
    }
}

/// Encodes a response in small fragments and decodes them, checking their `fragment` flags.
fn decode_fragments(response: &WatchReply) -> Vec<pb::WatchResponse> {
    let mut fragments = Vec::new();
    response.for_each_message(WatchResponseHeader::default(), 60, |message| {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        fragments.push(pb::WatchResponse::decode(bytes.as_slice()).unwrap());
    });

    let (last_fragment, earlier_fragments) = fragments.split_last().unwrap();
    assert!(!last_fragment.fragment && earlier_fragments.iter().all(|message| message.fragment));
    fragments
}

/// Returns the events up to `last_revision` that the watcher has not received.
fn undelivered_events(
    store: &ModelStore,
    watcher: &ClientWatcher,
    last_revision: i64,
) -> Vec<(i64, WatchEvent)> {
    let CreateWatcher { range, filters, .. } = &watcher.request;
    let next_revision = watcher.next_revision.expect("the watcher was created");
    let is_selected = |event: &&WatchEvent| {
        let is_filtered_out = match event.kind {
            EventKind::Put => filters.no_put,
            EventKind::Delete => filters.no_delete,
        };
        range.contains(&event.key) && !is_filtered_out
    };

    let batches = store
        .batches
        .iter()
        .filter(|batch| batch.revision >= next_revision && batch.revision <= last_revision);
    batches
        .flat_map(|batch| {
            batch.events.iter().filter(is_selected).map(|event| (batch.revision, event.clone()))
        })
        .collect()
}

fn check_events(
    events: &[mvccpb::Event],
    expected_events: &[(i64, WatchEvent)],
    needs_prev_kv: bool,
    store: &ModelStore,
) {
    assert_eq!(events.len(), expected_events.len(), "{events:?} is not {expected_events:?}");
    for (event, (revision, expected_event)) in events.iter().zip(expected_events) {
        let kv = event.kv.as_ref().unwrap();
        assert_eq!(kv.encode_to_vec(), expected_event.kv);
        assert_eq!(event.r#type == 1, expected_event.kind == EventKind::Delete);

        let expected_prev_kv = store.value_at(&expected_event.key, revision - 1);
        let may_be_compacted = *revision <= store.compact_revision && event.prev_kv.is_none();
        if !needs_prev_kv {
            assert_eq!(event.prev_kv, None);
        } else if !may_be_compacted {
            assert_eq!(event.prev_kv, expected_prev_kv);
        }
    }
}

#[test]
fn watchers_receive_exactly_their_events_under_random_operations() {
    let mut event_count = 0;
    let mut progress_count = 0;
    let mut compaction_count = 0;
    for seed in 0..gate_or_soak(400, 1500) {
        let mut simulation = HubSimulation::new(seed);
        for _ in 0..3 {
            for _ in 0..200 {
                simulation.run_random_operation();
            }
            simulation.deliver_all();
        }
        event_count += simulation.host.event_count;
        progress_count += simulation.host.progress_count;
        compaction_count += simulation.host.compaction_count;
    }

    // The random runs must have covered all these cases.
    assert!(event_count > gate_or_soak(12_000, 50_000), "{event_count}");
    assert!(progress_count > gate_or_soak(250, 1_000), "{progress_count}");
    assert!(compaction_count > gate_or_soak(120, 500), "{compaction_count}");
}
