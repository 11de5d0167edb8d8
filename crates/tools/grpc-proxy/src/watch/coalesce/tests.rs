//! Tests of the watch coalescer against simulated clients and a simulated cluster.

use std::assert_matches;
use std::collections::{BTreeMap, VecDeque};

use mainstay_proto::Message as _;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_testing::gate_or_soak;
use mainstay_types::KeyRange;
use mainstay_watch_protocol::{Rule, Server, StoreHistory, StreamChecker};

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
    /// Each revision writes a one-byte key.
    history: StoreHistory,
    /// Whether a batch of past events has the store's revision in its header, as in upstream etcd.
    has_early_headers: bool,
    /// The key range and next revision of each watch, by watch ID.
    watches: BTreeMap<i64, (KeyRange, i64)>,
    /// The watches that a compaction has ended, and that the proxy has yet to cancel.
    terminated_watches: BTreeSet<i64>,
    requests: VecDeque<pb::WatchRequest>,
    responses: VecDeque<pb::WatchResponse>,
}

impl SimulatedCluster {
    fn revision(&self) -> i64 {
        self.history.revision
    }

    fn put(&mut self, key: u8) {
        let mod_revision = self.revision() + 1;
        let kv = KeyValue { key: vec![key].into(), mod_revision, ..Default::default() };
        let event = Event { kv: Some(kv), ..Default::default() };
        self.history.record_revision(mod_revision, vec![event]);
    }

    fn empty_response(&self, watch_id: i64) -> pb::WatchResponse {
        empty_response_at(watch_id, self.revision())
    }

    fn matching_events(&self, range: &KeyRange, start_revision: i64) -> Vec<Event> {
        (start_revision..=self.revision())
            .flat_map(|revision| self.history.events(revision).unwrap_or_default())
            .filter(|event| event.kv.as_ref().is_some_and(|kv| range.contains(&kv.key)))
            .cloned()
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
                self.terminated_watches.remove(&request.watch_id);
                if self.watches.remove(&request.watch_id).is_some() {
                    let response = pb::WatchResponse {
                        canceled: true,
                        ..self.empty_response(request.watch_id)
                    };
                    self.responses.push_back(response);
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => self.send_stream_progress(),
            None => {}
        }
    }

    /// Notifies the whole stream of the current revision, if all watches have reached it.
    fn send_stream_progress(&mut self) {
        let is_synced = |(range, next_revision): &(KeyRange, i64)| {
            *next_revision <= self.revision() + 1
                && self.matching_events(range, *next_revision).is_empty()
        };
        if self.has_compacted_watch() || !self.watches.values().all(is_synced) {
            return;
        }

        for (_, next_revision) in self.watches.values_mut() {
            *next_revision = self.history.revision + 1;
        }
        self.responses.push_back(self.empty_response(INVALID_WATCH_ID));
    }

    fn has_compacted_watch(&self) -> bool {
        let mut next_revisions = self.watches.values().map(|(_, next_revision)| *next_revision);
        !self.terminated_watches.is_empty()
            || next_revisions.any(|revision| revision < self.history.compact_revision)
    }

    /// Sends up to three events to a watch, or a progress response.
    fn send_events(&mut self, id: i64) {
        let Some((range, next_revision)) = self.watches.get(&id).cloned() else { return };
        let compact_revision = self.history.compact_revision;
        if next_revision < compact_revision {
            let response =
                pb::WatchResponse { canceled: true, compact_revision, ..self.empty_response(id) };
            self.responses.push_back(response);
            self.watches.remove(&id);
            self.terminated_watches.insert(id);
            return;
        }

        let mut events = self.matching_events(&range, next_revision);
        events.truncate(3);
        let last_revision = events.last().map_or(self.revision(), event_revision);
        let header_revision = if self.has_early_headers { self.revision() } else { last_revision };
        let response = pb::WatchResponse { events, ..empty_response_at(id, header_revision) };
        self.responses.push_back(response);
        self.watches.insert(id, (range, next_revision.max(last_revision + 1)));
    }
}

fn empty_response_at(watch_id: i64, revision: i64) -> pb::WatchResponse {
    let header = pb::ResponseHeader { revision, ..Default::default() };
    pb::WatchResponse { header: Some(header), watch_id, ..Default::default() }
}

struct SimulatedClient {
    checker: StreamChecker,
    /// The watchers that have been created and not canceled.
    watch_ids: BTreeSet<i64>,
    /// The client's watchers while it is detached from the coalescer.
    detached_watchers: Option<ClientWatchers>,
}

impl SimulatedClient {
    fn new() -> SimulatedClient {
        let checker = StreamChecker::new(Server::Mainstay);
        SimulatedClient { checker, watch_ids: BTreeSet::new(), detached_watchers: None }
    }
}

struct CoalescerSimulation {
    seed: u64,
    rng: XorShift64,
    coalescer: WatchCoalescer,
    cluster: SimulatedCluster,
    clients: BTreeMap<ClientId, SimulatedClient>,
    /// Number of watchers that were canceled because their revisions are compacted.
    compacted_watchers: usize,
    /// Number of responses to progress requests.
    stream_notifications: usize,
}

impl CoalescerSimulation {
    fn new(seed: u64) -> CoalescerSimulation {
        let has_early_headers = seed.is_multiple_of(2);
        CoalescerSimulation {
            seed,
            rng: XorShift64(seed),
            coalescer: WatchCoalescer::default(),
            cluster: SimulatedCluster { has_early_headers, ..SimulatedCluster::default() },
            clients: (0..4).map(|client| (client, SimulatedClient::new())).collect(),
            compacted_watchers: 0,
            stream_notifications: 0,
        }
    }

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
        let mut message = response.head.clone();
        message.merge(response.events.clone()).expect("events are valid");

        let client_state = self.clients.get_mut(&client).expect("the client exists");
        if let Err(violation) = client_state.checker.check_response(&self.cluster.history, &message)
        {
            // The proxy forwards the headers of the cluster, but must not rely on them.
            let is_forwarded =
                self.cluster.has_early_headers && violation.rule == Rule::HeadersMatchEvents;
            assert!(is_forwarded, "seed {}, client {client}: {violation}", self.seed);
        }

        if message.canceled {
            client_state.watch_ids.remove(&message.watch_id);
        } else if message.created {
            client_state.watch_ids.insert(message.watch_id);
        }
        self.compacted_watchers += usize::from(message.compact_revision > 0);
        self.stream_notifications += usize::from(message.watch_id == INVALID_WATCH_ID);
    }

    fn send_request(&mut self, client: ClientId, request: RequestUnion) {
        let client_state = self.clients.get_mut(&client).expect("the client exists");
        client_state.checker.record_request(request.clone());
        match request {
            RequestUnion::CreateRequest(create) => self.coalescer.create_watcher(client, create),
            RequestUnion::CancelRequest(cancel) => {
                self.coalescer.cancel_watcher(client, cancel.watch_id);
            }
            RequestUnion::ProgressRequest(_) => self.coalescer.request_progress(client),
        }
    }

    fn create_random_watcher(&mut self, client: ClientId) {
        // Nothing writes the key `z`.
        let key = b"abcz"[self.rng.next_below(4) as usize];
        let range_end = if self.rng.next_below(2) == 0 { vec![] } else { vec![key + 2] };
        let start_revision = match self.rng.next_below(2) {
            0 => 0,
            _ => 1 + self.rng.next_below(self.cluster.revision() as u64 + 3) as i64,
        };

        let request = pb::WatchCreateRequest {
            key: vec![key].into(),
            range_end: range_end.into(),
            start_revision,
            progress_notify: self.rng.next_below(2) == 0,
            ..Default::default()
        };
        self.send_request(client, RequestUnion::CreateRequest(request));
    }

    fn cancel_first_watcher(&mut self, client: ClientId) {
        let Some(&watch_id) = self.clients[&client].watch_ids.first() else { return };
        self.send_request(client, RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
    }

    /// Requests progress for the first client. The proxy would give it a stream of its own, but
    /// sharing one shows that the response reaches no other client.
    fn request_progress(&mut self) {
        if self.can_send(0) {
            self.send_request(0, RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        }
    }

    /// Returns whether the proxy would read the next request of `client`.
    fn can_send(&self, client: ClientId) -> bool {
        self.clients[&client].detached_watchers.is_none()
            && !self.coalescer.has_pending_create(client)
    }

    fn run_random_step(&mut self) {
        let client = self.rng.next_below(4);
        match self.rng.next_below(16) {
            0..4 => self.cluster.put(b'a' + self.rng.next_below(5) as u8),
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
            12 if self.can_send(client) => self.create_random_watcher(client),
            13 if self.can_send(client) => self.cancel_first_watcher(client),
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
                    let history = &mut self.cluster.history;
                    history.compact_revision = history.compact_revision.max(revision);
                }
                3..7 => self.request_progress(),
                7..10 => self.coalescer.repeat_progress_request(),
                _ => {}
            },
            _ => {}
        }
        self.deliver_output();
    }

    fn reconnect(&mut self) {
        let SimulatedCluster { history, has_early_headers, .. } = std::mem::take(&mut self.cluster);
        self.cluster = SimulatedCluster { history, has_early_headers, ..Default::default() };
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
        for _ in 0..self.cluster.revision() + 8 {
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
fn coalesced_streams_follow_watch_protocol() {
    let mut shared_count = 0;
    let mut compacted_count = 0;
    let mut notification_count = 0;
    for seed in 1..=gate_or_soak(500, 2_000) {
        let mut simulation = CoalescerSimulation::new(seed);
        for _ in 0..500 {
            simulation.run_random_step();
        }
        simulation.run_until_synced();

        for (client, client_state) in &simulation.clients {
            let result = client_state.checker.check_complete(&simulation.cluster.history);
            assert_eq!(result, Ok(()), "seed {seed}, client {client}");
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
        notification_count += simulation.stream_notifications;
    }

    // Make sure that the random runs exercised sharing, compaction and progress requests.
    let counts = [shared_count, compacted_count, notification_count];
    assert!(counts.iter().all(|count| *count > gate_or_soak(200, 1_000)), "{counts:?}");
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
    assert_matches!(responses.as_slice(), [(2, response)] if response.head.canceled);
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
    let response_at = |revision| empty_response_at(1, revision);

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
    let response_at = |revision| empty_response_at(1, revision);
    let mut coalescer = WatchCoalescer::default();
    let request = pb::WatchCreateRequest {
        start_revision: 18,
        progress_notify: true,
        ..create_request("a", 0)
    };
    coalescer.create_watcher(1, request);
    coalescer.handle_response(pb::WatchResponse { created: true, ..response_at(6) });
    coalescer.request_progress(1);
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

/// The cluster sent the notification before it knew the new watch, so it does not cover its events.
#[test]
fn stream_progress_is_withheld_while_resumed_watch_is_unconfirmed() {
    let mut coalescer = WatchCoalescer::default();
    coalescer.create_watcher(1, create_request("a", 0));
    coalescer.handle_response(pb::WatchResponse { created: true, ..empty_response_at(1, 3) });
    coalescer.request_progress(1);

    let watchers = coalescer.remove_client(1);
    let event = Event {
        kv: Some(KeyValue { key: "a".into(), mod_revision: 4, ..Default::default() }),
        ..Default::default()
    };
    coalescer.handle_response(pb::WatchResponse { events: vec![event], ..empty_response_at(1, 4) });
    coalescer.add_client(1, watchers);
    coalescer.take_output();

    coalescer.handle_response(empty_response_at(INVALID_WATCH_ID, 4));
    assert!(take_responses(&mut coalescer).is_empty());
}
