//! Tests of the relay between simulated clients and a simulated cluster.

use std::collections::{BTreeMap, VecDeque};

use mainstay_proto::Message as _;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_testing::gate_or_soak;
use mainstay_types::KeyRange;

use super::*;

/// Reproducible random numbers (Marsaglia's xorshift64).
struct XorShift64(u64);

impl XorShift64 {
    fn below(&mut self, count: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % count
    }
}

/// Simulated store with a stream to one relay. Like etcd, it handles requests in order, and sends
/// past events in batches.
#[derive(Default)]
struct Cluster {
    /// Key of each revision from 1 on.
    keys: Vec<u8>,
    /// Events before this revision are compacted.
    compacted: i64,
    watches: BTreeMap<i64, (KeyRange, i64)>,
    requests: VecDeque<pb::WatchRequest>,
    responses: VecDeque<pb::WatchResponse>,
}

impl Cluster {
    fn revision(&self) -> i64 {
        self.keys.len() as i64
    }

    fn head(&self, watch_id: i64) -> pb::WatchResponse {
        let header = pb::ResponseHeader { revision: self.revision(), ..Default::default() };
        pb::WatchResponse { header: Some(header), watch_id, ..Default::default() }
    }

    fn events(&self, range: &KeyRange, from: i64) -> Vec<i64> {
        let all = (1..).zip(&self.keys);
        all.filter(|(n, key)| *n >= from && range.contains(&[**key])).map(|(n, _)| n).collect()
    }

    /// Handles one request.
    fn handle_request(&mut self) {
        match self.requests.pop_front().and_then(|ask| ask.request_union) {
            Some(RequestUnion::CreateRequest(create)) => {
                let range = KeyRange::from_wire(create.key, create.range_end);
                let next = match create.start_revision {
                    0 => self.revision() + 1,
                    start => start,
                };
                assert!(self.watches.insert(create.watch_id, (range, next)).is_none());
                let created = pb::WatchResponse { created: true, ..self.head(create.watch_id) };
                self.responses.push_back(created);
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                if self.watches.remove(&cancel.watch_id).is_some() {
                    let ended = pb::WatchResponse { canceled: true, ..self.head(cancel.watch_id) };
                    self.responses.push_back(ended);
                }
            }
            Some(RequestUnion::ProgressRequest(_)) | None => {}
        }
    }

    /// Sends up to three events to a watch, or a progress response.
    fn send_events(&mut self, id: i64) {
        let Some((range, next)) = self.watches.get(&id).cloned() else { return };
        if next < self.compacted {
            let compact_revision = self.compacted;
            let ended = pb::WatchResponse { canceled: true, compact_revision, ..self.head(id) };
            self.responses.push_back(ended);
            self.watches.remove(&id);
            return;
        }
        let revisions: Vec<i64> = self.events(&range, next).into_iter().take(3).collect();
        let event = |n: &i64| {
            let key = vec![self.keys[*n as usize - 1]].into();
            Event {
                kv: Some(KeyValue { key, mod_revision: *n, ..Default::default() }),
                ..Default::default()
            }
        };
        let events = revisions.iter().map(event).collect();
        let next = revisions.last().map_or(next.max(self.revision() + 1), |last| last + 1);
        self.responses.push_back(pb::WatchResponse { events, ..self.head(id) });
        self.watches.insert(id, (range, next));
    }
}

/// Events that a client has received for one watcher.
struct ClientWatcher {
    range: KeyRange,
    /// Start revision: the requested one, or the next revision at the time of the `created`
    /// response.
    from: Option<i64>,
    revisions: Vec<i64>,
}

#[derive(Default)]
struct Client {
    watchers: BTreeMap<i64, ClientWatcher>,
    /// Watchers of a client that has left the relay and will return.
    detached: Option<Watchers>,
    next_id: i64,
}

struct World {
    rng: XorShift64,
    relay: WatchCoalescer,
    cluster: Cluster,
    clients: BTreeMap<ClientId, Client>,
    /// Number of watchers that were canceled because their revisions are compacted.
    compacted: usize,
}

impl World {
    fn deliver(&mut self) {
        for out in self.relay.take_output() {
            match out {
                Output::RequestUpstream(ask) => self.cluster.requests.push_back(ask),
                Output::Respond(client, told) => self.receive(client, &told),
                Output::Disconnect(client) => panic!("{client} was refused"),
            }
        }
    }

    fn receive(&mut self, client: ClientId, told: &ClientResponse) {
        let known = self.clients.get_mut(&client).expect("it is a client");
        let seen = known.watchers.get_mut(&told.head.watch_id).expect("it knows the id");
        if told.head.created {
            let next = told.head.header.expect("always").revision + 1;
            assert!(seen.revisions.is_empty(), "created first");
            seen.from.get_or_insert(next);
        }
        if told.head.compact_revision > 0 {
            let from = seen.from.expect("it was created");
            assert!(from < told.head.compact_revision, "it never wanted what is gone");
            known.watchers.remove(&told.head.watch_id);
            self.compacted += 1;
            return;
        }
        let events = pb::WatchResponse::decode(told.events.clone()).expect("events").events;
        seen.revisions.extend(events.iter().map(revision));
    }

    fn create(&mut self, client: ClientId) {
        let key = vec![b'a' + self.rng.below(3) as u8];
        let range_end = if self.rng.below(2) == 0 { vec![] } else { vec![key[0] + 2] };
        let start_revision = match self.rng.below(2) {
            0 => 0,
            _ => 1 + self.rng.below(self.cluster.revision() as u64 + 3) as i64,
        };
        let known = self.clients.get_mut(&client).expect("it is a client");
        let range = KeyRange::from_wire(key.clone().into(), range_end.clone().into());
        let from = (start_revision != 0).then_some(start_revision);
        known.watchers.insert(known.next_id, ClientWatcher { range, from, revisions: vec![] });
        known.next_id += 1;
        let key = key.into();
        let range_end = range_end.into();
        let request =
            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        self.relay.create(client, request);
    }

    /// Cancels a client's first watcher, and checks that no earlier event was missing.
    fn cancel(&mut self, client: ClientId) {
        let known = self.clients.get_mut(&client).expect("it is a client");
        let Some((&id, _)) = known.watchers.first_key_value() else { return };
        self.relay.cancel(client, id);
        self.deliver();
        let seen = self.clients.get_mut(&client).and_then(|known| known.watchers.remove(&id));
        let ClientWatcher { range, from, revisions } = seen.expect("it was there");
        let wanted = from.map_or(vec![], |from| self.cluster.events(&range, from));
        assert!(wanted.starts_with(&revisions), "{wanted:?} {revisions:?}");
    }

    fn step(&mut self) {
        let client = self.rng.below(4);
        let is_away = self.clients.get(&client).is_some_and(|known| known.detached.is_some());
        match self.rng.below(16) {
            0..4 => self.cluster.keys.push(b'a' + self.rng.below(5) as u8),
            4..8 => self.cluster.handle_request(),
            8..10 => {
                let leg = 1 + self.rng.below(self.relay.last_upstream_watch as u64 + 1) as i64;
                self.cluster.send_events(leg);
            }
            10..12 => {
                if let Some(answer) = self.cluster.responses.pop_front() {
                    self.relay.handle_response(answer);
                }
            }
            12 if !is_away => self.create(client),
            13 if !is_away => self.cancel(client),
            14 => match self.clients.get_mut(&client).expect("it is a client").detached.take() {
                Some(watchers) => self.relay.add_client(client, watchers),
                None => {
                    let watchers = self.relay.remove_client(client);
                    self.clients.get_mut(&client).expect("it is a client").detached =
                        Some(watchers);
                }
            },
            15 => match self.rng.below(16) {
                0 | 1 => self.reconnect(),
                2 => {
                    let revision = self.rng.below(self.cluster.revision() as u64 + 1) as i64;
                    self.cluster.compacted = self.cluster.compacted.max(revision);
                }
                _ => {}
            },
            _ => {}
        }
        self.deliver();
    }

    fn reconnect(&mut self) {
        let keys = std::mem::take(&mut self.cluster.keys);
        let compacted = self.cluster.compacted;
        self.cluster = Cluster { keys, compacted, ..Cluster::default() };
        self.relay.resume_watches();
    }

    /// Delivers all messages and events.
    fn deliver_all(&mut self) {
        for (&client, known) in &mut self.clients {
            if let Some(watchers) = known.detached.take() {
                self.relay.add_client(client, watchers);
            }
        }
        // Each round sends one batch to every watch, so this suffices for the longest history.
        for _ in 0..self.cluster.keys.len() + 8 {
            self.deliver();
            while !self.cluster.requests.is_empty() {
                self.cluster.handle_request();
            }
            let legs: Vec<i64> = self.cluster.watches.keys().copied().collect();
            legs.into_iter().for_each(|leg| self.cluster.send_events(leg));
            while let Some(answer) = self.cluster.responses.pop_front() {
                self.relay.handle_response(answer);
            }
        }
        self.deliver();
    }
}

#[test]
fn every_watcher_sees_its_events_once_and_in_order() {
    let mut shared = 0;
    let mut compacted = 0;
    for seed in 1..=gate_or_soak(500, 2_000) {
        let clients = (0..4).map(|n| (n, Client::default())).collect();
        let relay = WatchCoalescer::default();
        let rng = XorShift64(seed);
        let cluster = Cluster::default();
        let mut world = World { rng, relay, cluster, clients, compacted: 0 };
        (0..300).for_each(|_| world.step());
        world.deliver_all();
        for (client, known) in &world.clients {
            for (id, seen) in &known.watchers {
                let wanted = world.cluster.events(&seen.range, seen.from.expect("created"));
                assert_eq!(seen.revisions, wanted, "seed {seed}, client {client}, watcher {id}");
            }
        }
        // All watchers have caught up, so equal ones share one upstream watch.
        let (watchers, legs) = world.relay.counts();
        let standing: usize =
            world.relay.upstream_watches.values().map(|leg| leg.watchers.len()).sum();
        assert_eq!(watchers, standing, "seed {seed}");
        assert_eq!(legs, world.relay.by_sharing_key.len(), "seed {seed}");
        assert_eq!(legs, world.cluster.watches.len(), "seed {seed}");
        shared += watchers - legs;
        compacted += world.compacted;
    }
    let least = gate_or_soak(200, 1_000);
    assert!(shared > least && compacted > least, "{shared} {compacted}");
}

fn create(key: &'static str, watch_id: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into(), watch_id, ..Default::default() }
}

fn take_responses(relay: &mut WatchCoalescer) -> Vec<(ClientId, ClientResponse)> {
    let told = |out| match out {
        Output::Respond(client, told) => Some((client, told)),
        Output::RequestUpstream(_) | Output::Disconnect(_) => None,
    };
    relay.take_output().into_iter().filter_map(told).collect()
}

#[test]
fn ids_are_the_wanted_ones_and_a_taken_one_is_refused() {
    let mut relay = WatchCoalescer::default();
    for wanted in [0, 1, 0, 7, 7] {
        relay.create(5, create("a", wanted));
    }
    relay.handle_response(pb::WatchResponse { created: true, watch_id: 1, ..Default::default() });
    let told = take_responses(&mut relay);
    let ids: Vec<i64> = told.iter().map(|(_, told)| told.head.watch_id).collect();
    assert_eq!(ids, [NO_WATCH, 0, 1, 2, 7]);
    assert_eq!(
        (told[0].1.head.canceled, told[0].1.head.cancel_reason.as_str()),
        (true, DUPLICATE_ID)
    );
}

#[test]
fn a_refused_leg_refuses_its_watchers_and_loses_those_that_were_there() {
    let mut relay = WatchCoalescer::default();
    relay.create(1, create("a", 0));
    relay.create(2, create("a", 0));
    let refusal = pb::WatchResponse {
        watch_id: NO_WATCH,
        created: true,
        canceled: true,
        cancel_reason: "no".to_owned(),
        ..Default::default()
    };
    relay.handle_response(refusal.clone());
    let refused = take_responses(&mut relay);
    assert_eq!(refused.len(), 2);
    assert!(refused.iter().all(|(_, told)| told.head.watch_id == NO_WATCH && told.head.created));

    relay.create(1, create("a", 0));
    relay.handle_response(pb::WatchResponse { created: true, watch_id: 2, ..Default::default() });
    relay.take_output();
    // A new stream refuses the watch, so the client must reconnect to learn the reason.
    relay.resume_watches();
    relay.handle_response(refusal);
    let out = relay.take_output();
    assert!(matches!(out[..], [Output::RequestUpstream(_), Output::Disconnect(1)]), "{out:?}");
    assert_eq!(relay.counts(), (0, 0));
}

#[test]
fn a_new_watcher_is_checked_by_the_cluster_although_an_equal_watch_runs() {
    let mut relay = WatchCoalescer::default();
    let created = pb::WatchResponse { watch_id: 1, created: true, ..Default::default() };
    relay.create(1, create("secret", 0));
    relay.handle_response(created.clone());
    assert_eq!(take_responses(&mut relay).len(), 1);
    relay.create(2, pb::WatchCreateRequest { start_revision: 9, ..create("secret", 0) });
    assert!(take_responses(&mut relay).is_empty());
    relay.handle_response(pb::WatchResponse { watch_id: NO_WATCH, canceled: true, ..created });
    assert!(matches!(take_responses(&mut relay).as_slice(), [(2, told)] if told.head.canceled));
}

#[test]
fn only_who_asks_for_fragments_gets_them() {
    let mut relay = WatchCoalescer::default();
    relay.create(1, pb::WatchCreateRequest { fragment: true, ..create("a", 0) });
    relay.create(2, create("a", 0));
    relay.handle_response(pb::WatchResponse { created: true, watch_id: 1, ..Default::default() });
    take_responses(&mut relay);
    let value = Bytes::from(vec![7; 1 << 20]);
    let event = |n| Event {
        kv: Some(KeyValue { mod_revision: n, value: value.clone(), ..Default::default() }),
        ..Default::default()
    };
    let events: Vec<Event> = (1..=4).map(event).collect();
    let response = pb::WatchResponse { watch_id: 1, events: events.clone(), ..Default::default() };
    relay.handle_response(response);
    let mut got: BTreeMap<ClientId, (Vec<bool>, Vec<u8>)> = BTreeMap::new();
    for (client, told) in take_responses(&mut relay) {
        let (fragments, bytes) = got.entry(client).or_default();
        fragments.push(told.head.fragment);
        bytes.extend_from_slice(&told.events);
    }
    assert_eq!(got[&1].0, [true, true, true, false]);
    assert_eq!(got[&2].0, [false]);
    let all = pb::WatchResponse { events, ..Default::default() }.encode_to_vec();
    assert!(got[&1].1 == got[&2].1 && got[&1].1 == all);
}

#[test]
fn a_compacted_watch_is_canceled_so_that_progress_requests_are_answered_again() {
    let mut relay = WatchCoalescer::default();
    relay.create(1, pb::WatchCreateRequest { start_revision: 2, ..create("a", 0) });
    let head = pb::WatchResponse { watch_id: 1, ..Default::default() };
    relay.handle_response(pb::WatchResponse { created: true, ..head.clone() });
    relay.handle_response(pb::WatchResponse { canceled: true, compact_revision: 5, ..head });
    let Some(Output::RequestUpstream(last)) = relay.take_output().pop() else {
        panic!("the cluster gets no request");
    };
    let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 });
    assert_eq!(last.request_union, Some(cancel));
}

#[test]
fn a_resumed_watch_starts_at_an_existing_revision_unless_that_is_compacted() {
    let starts = |relay: &mut WatchCoalescer| -> Vec<i64> {
        let start = |out| match out {
            Output::RequestUpstream(request) => match request.request_union? {
                RequestUnion::CreateRequest(create) => Some(create.start_revision),
                _ => None,
            },
            other => panic!("the client notices nothing: {other:?}"),
        };
        relay.take_output().into_iter().filter_map(start).collect()
    };
    let head = |revision| Cluster { keys: vec![0; revision], ..Cluster::default() }.head(1);
    let mut relay = WatchCoalescer::default();
    relay.create(1, create("a", 0));
    relay.handle_response(pb::WatchResponse { created: true, ..head(3) });
    relay.handle_response(head(5));
    relay.take_output();
    relay.resume_watches();
    assert_eq!(starts(&mut relay), [5]);
    relay.handle_response(pb::WatchResponse { created: true, ..head(6) });
    relay.handle_response(pb::WatchResponse { canceled: true, compact_revision: 6, ..head(6) });
    assert_eq!(starts(&mut relay), [6]);
}

#[test]
fn progress_of_a_member_that_lags_does_not_set_a_watcher_back() {
    let head = |revision| Cluster { keys: vec![0; revision], ..Cluster::default() }.head(1);
    let mut relay = WatchCoalescer::default();
    let request =
        pb::WatchCreateRequest { start_revision: 18, progress_notify: true, ..create("a", 0) };
    relay.create(1, request);
    relay.handle_response(pb::WatchResponse { created: true, ..head(6) });
    relay.take_output();
    for (revision, responses) in [(16, 0), (17, 2)] {
        relay.handle_response(pb::WatchResponse { watch_id: NO_WATCH, ..head(revision) });
        relay.handle_response(head(revision));
        assert_eq!(take_responses(&mut relay).len(), responses);
    }
}
