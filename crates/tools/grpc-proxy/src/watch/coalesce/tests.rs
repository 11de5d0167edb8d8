//! Tests of the watch coalescer against simulated clients and a simulated cluster.

use std::collections::{BTreeMap, VecDeque};

use mainstay_proto::Message as _;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_testing::gate_or_soak;
use mainstay_types::KeyRange;

use super::*;

/// Reproducible random numbers (Marsaglia's xorshift64).
struct XorShift64(u64);

impl XorShift64 {
    fn next_below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

/// A simulated store with one watch stream. Like etcd, it handles requests in order and sends past
/// events in batches.
#[derive(Default)]
struct SimulatedCluster {
    /// The one-byte key written at each revision, starting at revision 1.
    keys: Vec<u8>,
    /// Events before this revision are compacted.
    compact_revision: i64,
    /// The key range and next revision of each watch, by watch ID.
    watches: BTreeMap<i64, (KeyRange, i64)>,
    requests: VecDeque<pb::WatchRequest>,
    responses: VecDeque<pb::WatchResponse>,
}

impl SimulatedCluster {
    fn revision(&self) -> i64 {
        self.keys.len() as i64
    }

    fn empty_response(&self, watch_id: i64) -> pb::WatchResponse {
        let header = pb::ResponseHeader { revision: self.revision(), ..Default::default() };
        pb::WatchResponse { header: Some(header), watch_id, ..Default::default() }
    }

    fn matching_revisions(&self, range: &KeyRange, start_revision: i64) -> Vec<i64> {
        (1..)
            .zip(&self.keys)
            .filter(|(revision, key)| *revision >= start_revision && range.contains(&[**key]))
            .map(|(revision, _)| revision)
            .collect()
    }

    /// Handles the oldest queued request, if there is one.
    fn handle_request(&mut self) {
        match self.requests.pop_front().and_then(|request| request.request_union) {
            Some(RequestUnion::CreateRequest(request)) => {
                let range = KeyRange::from_wire(request.key, request.range_end);
                let next_revision = match request.start_revision {
                    0 => self.revision() + 1,
                    start => start,
                };
                assert!(self.watches.insert(request.watch_id, (range, next_revision)).is_none());
                let response =
                    pb::WatchResponse { created: true, ..self.empty_response(request.watch_id) };
                self.responses.push_back(response);
            }
            Some(RequestUnion::CancelRequest(request)) => {
                if self.watches.remove(&request.watch_id).is_some() {
                    let response = pb::WatchResponse {
                        canceled: true,
                        ..self.empty_response(request.watch_id)
                    };
                    self.responses.push_back(response);
                }
            }
            Some(RequestUnion::ProgressRequest(_)) | None => {}
        }
    }

    /// Sends up to three events to a watch, or a progress response.
    fn send_events(&mut self, id: i64) {
        let Some((range, next_revision)) = self.watches.get(&id).cloned() else { return };
        if next_revision < self.compact_revision {
            let compact_revision = self.compact_revision;
            let response =
                pb::WatchResponse { canceled: true, compact_revision, ..self.empty_response(id) };
            self.responses.push_back(response);
            self.watches.remove(&id);
            return;
        }

        let revisions: Vec<i64> =
            self.matching_revisions(&range, next_revision).into_iter().take(3).collect();
        let event_at = |revision: &i64| {
            let key = vec![self.keys[*revision as usize - 1]].into();
            Event {
                kv: Some(KeyValue { key, mod_revision: *revision, ..Default::default() }),
                ..Default::default()
            }
        };

        let events = revisions.iter().map(event_at).collect();
        let next_revision = revisions
            .last()
            .map_or(next_revision.max(self.revision() + 1), |last_revision| last_revision + 1);
        self.responses.push_back(pb::WatchResponse { events, ..self.empty_response(id) });
        self.watches.insert(id, (range, next_revision));
    }
}

/// Events that a client has received for one watcher.
struct ClientWatcher {
    range: KeyRange,
    /// The requested start revision or, without one, the revision after the `created` response.
    start_revision: Option<i64>,
    revisions: Vec<i64>,
}

#[derive(Default)]
struct SimulatedClient {
    watchers: BTreeMap<i64, ClientWatcher>,
    /// The client's watchers while it is detached from the coalescer.
    detached_watchers: Option<ClientWatchers>,
    next_id: i64,
}

struct CoalescerSimulation {
    rng: XorShift64,
    coalescer: WatchCoalescer,
    cluster: SimulatedCluster,
    clients: BTreeMap<ClientId, SimulatedClient>,
    /// Number of watchers that were canceled because their revisions are compacted.
    compacted_watchers: usize,
}

impl CoalescerSimulation {
    fn deliver_output(&mut self) {
        for output in self.coalescer.take_output() {
            match output {
                CoalescerOutput::SendToBackend(request) => self.cluster.requests.push_back(request),
                CoalescerOutput::Respond(client, response) => {
                    self.receive_response(client, &response)
                }
                CoalescerOutput::Disconnect(client) => panic!("client {client} was disconnected"),
            }
        }
    }

    fn receive_response(&mut self, client: ClientId, response: &ClientResponse) {
        let client_state = self.clients.get_mut(&client).expect("the client exists");
        let watcher =
            client_state.watchers.get_mut(&response.head.watch_id).expect("the watch ID is known");

        if response.head.created {
            let next_revision = response.head.header.expect("responses have a header").revision + 1;
            assert!(watcher.revisions.is_empty(), "events arrived before the created response");
            watcher.start_revision.get_or_insert(next_revision);
        }

        if response.head.compact_revision > 0 {
            let start_revision = watcher.start_revision.expect("the watcher was created");
            assert!(
                start_revision < response.head.compact_revision,
                "canceled a watcher that needs no compacted revision"
            );
            client_state.watchers.remove(&response.head.watch_id);
            self.compacted_watchers += 1;
            return;
        }

        let events =
            pb::WatchResponse::decode(response.events.clone()).expect("events are valid").events;
        watcher.revisions.extend(events.iter().map(event_revision));
    }

    fn create_random_watcher(&mut self, client: ClientId) {
        let key = vec![b'a' + self.rng.next_below(3) as u8];
        let range_end = if self.rng.next_below(2) == 0 { vec![] } else { vec![key[0] + 2] };
        let start_revision = match self.rng.next_below(2) {
            0 => 0,
            _ => 1 + self.rng.next_below(self.cluster.revision() as u64 + 3) as i64,
        };

        let client_state = self.clients.get_mut(&client).expect("the client exists");
        let range = KeyRange::from_wire(key.clone().into(), range_end.clone().into());
        let watcher = ClientWatcher {
            range,
            start_revision: (start_revision != 0).then_some(start_revision),
            revisions: vec![],
        };
        client_state.watchers.insert(client_state.next_id, watcher);
        client_state.next_id += 1;

        let key = key.into();
        let range_end = range_end.into();
        let request =
            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        self.coalescer.create_watcher(client, request);
    }

    /// Cancels a client's first watcher, and checks that its events so far have no gaps.
    fn cancel_first_watcher(&mut self, client: ClientId) {
        let client_state = self.clients.get_mut(&client).expect("the client exists");
        let Some((&id, _)) = client_state.watchers.first_key_value() else { return };
        self.coalescer.cancel_watcher(client, id);
        self.deliver_output();

        let watcher = self
            .clients
            .get_mut(&client)
            .and_then(|client_state| client_state.watchers.remove(&id));
        let ClientWatcher { range, start_revision, revisions } =
            watcher.expect("the watcher exists");
        let expected_revisions =
            start_revision.map_or(vec![], |start| self.cluster.matching_revisions(&range, start));
        assert!(expected_revisions.starts_with(&revisions), "{expected_revisions:?} {revisions:?}");
    }

    fn run_random_step(&mut self) {
        let client = self.rng.next_below(4);
        let is_detached = self
            .clients
            .get(&client)
            .is_some_and(|client_state| client_state.detached_watchers.is_some());

        match self.rng.next_below(16) {
            0..4 => self.cluster.keys.push(b'a' + self.rng.next_below(5) as u8),
            4..8 => self.cluster.handle_request(),
            8..10 => {
                let watch_id =
                    1 + self.rng.next_below(self.coalescer.last_backend_watch_id as u64 + 1) as i64;
                self.cluster.send_events(watch_id);
            }
            10..12 => {
                if let Some(response) = self.cluster.responses.pop_front() {
                    self.coalescer.handle_response(response);
                }
            }
            12 if !is_detached => self.create_random_watcher(client),
            13 if !is_detached => self.cancel_first_watcher(client),
            14 => match self
                .clients
                .get_mut(&client)
                .expect("the client exists")
                .detached_watchers
                .take()
            {
                Some(watchers) => self.coalescer.add_client(client, watchers),
                None => {
                    let watchers = self.coalescer.remove_client(client);
                    self.clients.get_mut(&client).expect("the client exists").detached_watchers =
                        Some(watchers);
                }
            },
            15 => match self.rng.next_below(16) {
                0 | 1 => self.reconnect(),
                2 => {
                    let revision = self.rng.next_below(self.cluster.revision() as u64 + 1) as i64;
                    self.cluster.compact_revision = self.cluster.compact_revision.max(revision);
                }
                _ => {}
            },
            _ => {}
        }
        self.deliver_output();
    }

    fn reconnect(&mut self) {
        let keys = std::mem::take(&mut self.cluster.keys);
        let compact_revision = self.cluster.compact_revision;
        self.cluster = SimulatedCluster { keys, compact_revision, ..SimulatedCluster::default() };
        self.coalescer.resume_watches();
    }

    /// Reattaches all clients, and delivers all outstanding messages and events.
    fn run_until_synced(&mut self) {
        for (&client, client_state) in &mut self.clients {
            if let Some(watchers) = client_state.detached_watchers.take() {
                self.coalescer.add_client(client, watchers);
            }
        }

        // Each iteration sends every watch at least one of its remaining events, so this many
        // iterations deliver the whole history.
        for _ in 0..self.cluster.keys.len() + 8 {
            self.deliver_output();
            while !self.cluster.requests.is_empty() {
                self.cluster.handle_request();
            }
            let watch_ids: Vec<i64> = self.cluster.watches.keys().copied().collect();
            for watch_id in watch_ids {
                self.cluster.send_events(watch_id);
            }
            while let Some(response) = self.cluster.responses.pop_front() {
                self.coalescer.handle_response(response);
            }
        }
        self.deliver_output();
    }
}

#[test]
fn coalesced_watchers_receive_events_exactly_once_and_in_order() {
    let mut shared_count = 0;
    let mut compacted_count = 0;
    for seed in 1..=gate_or_soak(500, 2_000) {
        let clients = (0..4).map(|client_id| (client_id, SimulatedClient::default())).collect();
        let coalescer = WatchCoalescer::default();
        let rng = XorShift64(seed);
        let cluster = SimulatedCluster::default();
        let mut simulation =
            CoalescerSimulation { rng, coalescer, cluster, clients, compacted_watchers: 0 };

        for _ in 0..300 {
            simulation.run_random_step();
        }
        simulation.run_until_synced();

        for (client, client_state) in &simulation.clients {
            for (id, watcher) in &client_state.watchers {
                let start_revision = watcher.start_revision.expect("the watcher was created");
                let expected_revisions =
                    simulation.cluster.matching_revisions(&watcher.range, start_revision);
                assert_eq!(
                    watcher.revisions, expected_revisions,
                    "seed {seed}, client {client}, watcher {id}"
                );
            }
        }

        // All watchers have caught up, so identical watchers share one backend watch.
        let watcher_count = simulation.coalescer.watcher_count;
        let backend_watch_count = simulation.coalescer.backend_watches.len();
        let attached_count: usize =
            simulation.coalescer.backend_watches.values().map(|watch| watch.watchers.len()).sum();
        assert_eq!(watcher_count, attached_count, "seed {seed}");
        assert_eq!(backend_watch_count, simulation.coalescer.by_sharing_key.len(), "seed {seed}");
        assert_eq!(backend_watch_count, simulation.cluster.watches.len(), "seed {seed}");

        shared_count += watcher_count - backend_watch_count;
        compacted_count += simulation.compacted_watchers;
    }

    // Make sure that the random runs exercised both sharing and compaction.
    let min_count = gate_or_soak(200, 1_000);
    assert!(
        shared_count > min_count && compacted_count > min_count,
        "{shared_count} {compacted_count}"
    );
}

fn create_request(key: &'static str, watch_id: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into(), watch_id, ..Default::default() }
}

fn take_responses(coalescer: &mut WatchCoalescer) -> Vec<(ClientId, ClientResponse)> {
    let into_response = |output| match output {
        CoalescerOutput::Respond(client, response) => Some((client, response)),
        CoalescerOutput::SendToBackend(_) | CoalescerOutput::Disconnect(_) => None,
    };
    coalescer.take_output().into_iter().filter_map(into_response).collect()
}

#[test]
fn create_watcher_honors_requested_id_and_rejects_duplicate_id() {
    let mut coalescer = WatchCoalescer::default();
    for requested_id in [0, 1, 0, 7, 7] {
        coalescer.create_watcher(5, create_request("a", requested_id));
    }
    coalescer.handle_response(pb::WatchResponse {
        created: true,
        watch_id: 1,
        ..Default::default()
    });

    let responses = take_responses(&mut coalescer);
    let ids: Vec<i64> = responses.iter().map(|(_, response)| response.head.watch_id).collect();
    assert_eq!(ids, [INVALID_WATCH_ID, 0, 1, 2, 7]);
    let (_, rejection) = &responses[0];
    assert!(rejection.head.canceled);
    assert_eq!(rejection.head.cancel_reason, DUPLICATE_ID_MESSAGE);
}

/// A new watcher receives the rejection. The client of an established watcher is disconnected.
#[test]
fn watch_rejection_by_backend_is_propagated_to_clients() {
    let mut coalescer = WatchCoalescer::default();
    coalescer.create_watcher(1, create_request("a", 0));
    coalescer.create_watcher(2, create_request("a", 0));
    let rejection = pb::WatchResponse {
        watch_id: INVALID_WATCH_ID,
        created: true,
        canceled: true,
        cancel_reason: "no".to_owned(),
        ..Default::default()
    };

    coalescer.handle_response(rejection.clone());
    let responses = take_responses(&mut coalescer);
    assert_eq!(responses.len(), 2);
    assert!(
        responses.iter().all(
            |(_, response)| response.head.watch_id == INVALID_WATCH_ID && response.head.created
        )
    );

    coalescer.create_watcher(1, create_request("a", 0));
    coalescer.handle_response(pb::WatchResponse {
        created: true,
        watch_id: 2,
        ..Default::default()
    });
    coalescer.take_output();

    // The watch is rejected on a new stream, so the client must reconnect to learn the reason.
    coalescer.resume_watches();
    coalescer.handle_response(rejection);
    let output = coalescer.take_output();
    assert!(
        matches!(output[..], [CoalescerOutput::SendToBackend(_), CoalescerOutput::Disconnect(1)]),
        "{output:?}"
    );
    assert_eq!(coalescer.watcher_count, 0);
    assert!(coalescer.backend_watches.is_empty());
}

#[test]
fn new_watcher_is_authorized_by_cluster_even_if_identical_watch_exists() {
    let mut coalescer = WatchCoalescer::default();
    let created_response = pb::WatchResponse { watch_id: 1, created: true, ..Default::default() };
    coalescer.create_watcher(1, create_request("secret", 0));
    coalescer.handle_response(created_response.clone());
    assert_eq!(take_responses(&mut coalescer).len(), 1);

    coalescer.create_watcher(
        2,
        pb::WatchCreateRequest { start_revision: 9, ..create_request("secret", 0) },
    );
    assert!(take_responses(&mut coalescer).is_empty());

    coalescer.handle_response(pb::WatchResponse {
        watch_id: INVALID_WATCH_ID,
        canceled: true,
        ..created_response
    });
    let responses = take_responses(&mut coalescer);
    assert!(matches!(responses.as_slice(), [(2, response)] if response.head.canceled));
}

#[test]
fn watch_response_is_fragmented_only_for_clients_that_allow_it() {
    let mut coalescer = WatchCoalescer::default();
    coalescer
        .create_watcher(1, pb::WatchCreateRequest { fragment: true, ..create_request("a", 0) });
    coalescer.create_watcher(2, create_request("a", 0));
    coalescer.handle_response(pb::WatchResponse {
        created: true,
        watch_id: 1,
        ..Default::default()
    });
    take_responses(&mut coalescer);

    let value = Bytes::from(vec![7; 1 << 20]);
    let event_at = |revision| Event {
        kv: Some(KeyValue { mod_revision: revision, value: value.clone(), ..Default::default() }),
        ..Default::default()
    };
    let events: Vec<Event> = (1..=4).map(event_at).collect();
    let response = pb::WatchResponse { watch_id: 1, events: events.clone(), ..Default::default() };
    coalescer.handle_response(response);

    let mut fragment_flags: BTreeMap<ClientId, Vec<bool>> = BTreeMap::new();
    let mut event_bytes: BTreeMap<ClientId, Vec<u8>> = BTreeMap::new();
    for (client, response) in take_responses(&mut coalescer) {
        fragment_flags.entry(client).or_default().push(response.head.fragment);
        event_bytes.entry(client).or_default().extend_from_slice(&response.events);
    }

    assert_eq!(fragment_flags[&1], [true, true, true, false]);
    assert_eq!(fragment_flags[&2], [false]);
    let expected_bytes = pb::WatchResponse { events, ..Default::default() }.encode_to_vec();
    assert!(event_bytes[&1] == expected_bytes && event_bytes[&2] == expected_bytes);
}

#[test]
fn compacted_backend_watch_is_canceled_to_unblock_progress_requests() {
    let mut coalescer = WatchCoalescer::default();
    coalescer
        .create_watcher(1, pb::WatchCreateRequest { start_revision: 2, ..create_request("a", 0) });
    let empty_response = pb::WatchResponse { watch_id: 1, ..Default::default() };
    coalescer.handle_response(pb::WatchResponse { created: true, ..empty_response.clone() });

    coalescer.handle_response(pb::WatchResponse {
        canceled: true,
        compact_revision: 5,
        ..empty_response
    });

    let Some(CoalescerOutput::SendToBackend(last_request)) = coalescer.take_output().pop() else {
        panic!("expected a request to the cluster");
    };
    let cancel_request = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 });
    assert_eq!(last_request.request_union, Some(cancel_request));
}

#[test]
fn resumed_watch_starts_one_revision_early_unless_compacted() {
    let take_start_revisions = |coalescer: &mut WatchCoalescer| -> Vec<i64> {
        let extract_start_revision = |output| match output {
            CoalescerOutput::SendToBackend(request) => match request.request_union? {
                RequestUnion::CreateRequest(create) => Some(create.start_revision),
                _ => None,
            },
            output => panic!("unexpected output for the client: {output:?}"),
        };
        coalescer.take_output().into_iter().filter_map(extract_start_revision).collect()
    };
    let response_at = |revision| {
        SimulatedCluster { keys: vec![0; revision], ..SimulatedCluster::default() }
            .empty_response(1)
    };

    let mut coalescer = WatchCoalescer::default();
    coalescer.create_watcher(1, create_request("a", 0));
    coalescer.handle_response(pb::WatchResponse { created: true, ..response_at(3) });
    coalescer.handle_response(response_at(5));
    coalescer.take_output();

    coalescer.resume_watches();
    assert_eq!(take_start_revisions(&mut coalescer), [5]);

    coalescer.handle_response(pb::WatchResponse { created: true, ..response_at(6) });
    coalescer.handle_response(pb::WatchResponse {
        canceled: true,
        compact_revision: 6,
        ..response_at(6)
    });
    assert_eq!(take_start_revisions(&mut coalescer), [6]);
}

#[test]
fn progress_from_lagging_member_does_not_rewind_watcher() {
    let response_at = |revision| {
        SimulatedCluster { keys: vec![0; revision], ..SimulatedCluster::default() }
            .empty_response(1)
    };
    let mut coalescer = WatchCoalescer::default();
    let request = pb::WatchCreateRequest {
        start_revision: 18,
        progress_notify: true,
        ..create_request("a", 0)
    };
    coalescer.create_watcher(1, request);
    coalescer.handle_response(pb::WatchResponse { created: true, ..response_at(6) });
    coalescer.take_output();

    for (revision, expected_response_count) in [(16, 0), (17, 2)] {
        coalescer.handle_response(pb::WatchResponse {
            watch_id: INVALID_WATCH_ID,
            ..response_at(revision)
        });
        coalescer.handle_response(response_at(revision));
        assert_eq!(take_responses(&mut coalescer).len(), expected_response_count);
    }
}
