//! State of one backend stream: the watchers of its clients, and the backend watches that they
//! share.
//!
//! Identical watchers share a [`BackendWatch`] once they have reached the same revision. The
//! module has no clock and does no I/O: requests and responses go in and messages come out, so
//! tests can play both the clients and the cluster.
//!
//! A backend watch has received all events up to its `received_revision`, and a watcher needs
//! the events from its `next_revision` on. A watcher may join any watch for which
//! `received_revision < next_revision`, and skips the events that it has already seen. When one
//! watch catches up with another, its watchers move over and it is canceled. No watcher joins an
//! unsynced watch, because it would have to wait for past events that it does not need.
//!
//! A backend watch is *confirmed* once its `created` response has arrived, and *synced* once it has
//! received all events from before its creation.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::Event;
use mainstay_proto::prost::encoding;
use mainstay_types::limits::{GRPC_OVERHEAD_BYTES, REQUEST_BYTES_DEFAULT};
use pb::watch_request::RequestUnion;

/// Identifies a client's watch stream.
pub(super) type ClientId = u64;
/// Identifies a backend watch. The proxy assigns these IDs, starting at 1.
type BackendWatchId = i64;

/// The watch ID in the response to a rejected create request or to a progress request (clientv3,
/// `InvalidWatchID`).
pub(super) const INVALID_WATCH_ID: i64 = -1;
/// Size above which events are split into fragments, for clients that allow it. This is etcd's
/// default `--max-request-bytes` plus the gRPC overhead.
const FRAGMENT_BYTES: usize = (REQUEST_BYTES_DEFAULT + GRPC_OVERHEAD_BYTES) as usize;
/// The protobuf field number of `events` in `WatchResponse`.
const EVENTS_FIELD_NUMBER: u32 = 11;
/// Maximum number of identical backend watches that are considered for sharing. There are few,
/// unless clients watch the same keys from many different revisions.
const CANDIDATES_MAX: usize = 16;
/// etcd's error message for a watch ID that is already in use.
const DUPLICATE_ID_MESSAGE: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// The options that must match for watchers to share a backend watch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WatchSharingKey {
    key: Bytes,
    range_end: Bytes,
    prev_kv: bool,
    filters: Vec<i32>,
}

/// A watch as its client sees it.
#[derive(Clone, Debug)]
struct Watcher {
    sharing_key: WatchSharingKey,
    /// The first revision whose events the watcher still needs. For a watcher without a start
    /// revision, this is 0 until the cluster reports its current revision.
    next_revision: i64,
    /// Whether the client has received the `created` response.
    is_created: bool,
    progress_notify: bool,
    fragment: bool,
    backend_watch_id: BackendWatchId,
}

impl Watcher {
    /// Returns whether resuming just after `revision` would deliver events twice. If so, that
    /// revision must not be reported to the watcher as progress.
    fn is_ahead_of(&self, revision: i64) -> bool {
        self.next_revision > revision.saturating_add(1)
    }
}

/// The watchers of one client, by the watch IDs that the client uses.
#[derive(Debug, Default)]
pub(super) struct ClientWatchers {
    by_id: BTreeMap<i64, Watcher>,
    /// The next candidate for an automatically assigned ID.
    next_auto_id: i64,
    /// The ID of the most recently requested watcher.
    last_requested_id: i64,
    /// Number of progress requests without a response. The cluster may send more responses, because
    /// the proxy repeats the requests.
    unanswered_progress_requests: u64,
}

impl ClientWatchers {
    /// Returns `requested_id`, or a free ID if it is 0 (etcd, `watchStream`). Returns `None` if
    /// `requested_id` is already in use.
    fn allocate_id(&mut self, requested_id: i64) -> Option<i64> {
        if requested_id != 0 {
            return (!self.by_id.contains_key(&requested_id)).then_some(requested_id);
        }

        while self.by_id.contains_key(&self.next_auto_id) {
            self.next_auto_id += 1;
        }
        self.next_auto_id += 1;
        Some(self.next_auto_id - 1)
    }
}

/// A watch on the cluster that serves one or more watchers.
#[derive(Debug)]
struct BackendWatch {
    sharing_key: WatchSharingKey,
    /// The first revision to watch, or 0 for future events only.
    start_revision: i64,
    /// All events up to this revision have arrived. `None` until the cluster confirms the watch.
    received_revision: Option<i64>,
    /// The store's revision when the cluster confirmed the watch. The watch is synced once it
    /// has received the events up to this revision.
    revision_at_creation: i64,
    watchers: BTreeSet<(ClientId, i64)>,
}

impl BackendWatch {
    /// Returns whether all past events have arrived.
    fn is_synced(&self) -> bool {
        self.received_revision.is_some_and(|revision| revision >= self.revision_at_creation)
    }
}

/// A message that the owner of the coalescer must send.
#[derive(Debug)]
pub(super) enum CoalescerOutput {
    /// Send a request to the cluster.
    SendToBackend(pb::WatchRequest),
    /// Send a response to a client.
    Respond(ClientId, ClientResponse),
    /// Close a client's stream, because the cluster rejected one of its watchers on a new backend
    /// stream. On reconnecting, the client either uses a new token or learns the reason.
    Disconnect(ClientId),
}

/// A watch response whose events are kept separate, so that many clients can share them.
#[derive(Debug)]
pub(super) struct ClientResponse {
    /// All fields except the events.
    pub(super) head: pb::WatchResponse,
    /// Encoded events, in a buffer that all their receivers share.
    pub(super) events: Bytes,
}

/// Maps the watchers of all clients on one backend stream to shared backend watches.
#[derive(Debug, Default)]
pub(super) struct WatchCoalescer {
    clients: BTreeMap<ClientId, ClientWatchers>,
    backend_watches: BTreeMap<BackendWatchId, BackendWatch>,
    by_sharing_key: BTreeMap<WatchSharingKey, BTreeSet<BackendWatchId>>,
    /// Backend watches that await their `created` response, which arrive in request order.
    unconfirmed_watches: VecDeque<BackendWatchId>,
    last_backend_watch_id: BackendWatchId,
    /// Number of watchers on all backend watches.
    watcher_count: usize,
    /// Header of the last response.
    header: pb::ResponseHeader,
    /// The highest compaction revision that the cluster has reported.
    compact_revision: i64,
    output: Vec<CoalescerOutput>,
}

impl WatchCoalescer {
    /// Returns the messages produced since the last call, in order.
    pub(super) fn take_output(&mut self) -> Vec<CoalescerOutput> {
        std::mem::take(&mut self.output)
    }

    /// Returns how many watchers need no backend watch of their own, because they share one.
    pub(super) fn coalesced_watcher_count(&self) -> usize {
        self.watcher_count - self.backend_watches.len()
    }

    /// Adds a client, with the watchers from its previous stream.
    pub(super) fn add_client(&mut self, client: ClientId, mut watchers: ClientWatchers) {
        let by_id = std::mem::take(&mut watchers.by_id);
        self.clients.insert(client, watchers);
        for (id, watcher) in by_id {
            self.attach_watcher(client, id, watcher);
        }
    }

    /// Removes a client and returns its watchers.
    pub(super) fn remove_client(&mut self, client: ClientId) -> ClientWatchers {
        let mut watchers = self.clients.remove(&client).unwrap_or_default();
        for (&id, watcher) in &mut watchers.by_id {
            if let Some(backend_watch) =
                self.backend_watches.get(&watcher.backend_watch_id).filter(|_| watcher.is_created)
            {
                // Skip the revisions that the backend watch has passed: they have no events for
                // this watcher, and may have been compacted by the time it resumes.
                watcher.next_revision = watcher.next_revision.max(
                    backend_watch
                        .received_revision
                        .map_or(backend_watch.start_revision, |revision| revision + 1),
                );
            }
            self.detach_watcher(watcher.backend_watch_id, client, id);
        }
        watchers
    }

    /// Returns whether the client's last create request awaits its response. If so, its next
    /// request must wait, because clients match `created` responses to requests by order alone.
    pub(super) fn has_pending_create(&self, client: ClientId) -> bool {
        let last_watcher = self
            .clients
            .get(&client)
            .and_then(|watchers| watchers.by_id.get(&watchers.last_requested_id));
        last_watcher.is_some_and(|watcher| !watcher.is_created)
    }

    /// Handles a client's create request.
    pub(super) fn create_watcher(&mut self, client: ClientId, request: pb::WatchCreateRequest) {
        let pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            progress_notify,
            mut filters,
            prev_kv,
            watch_id,
            fragment,
        } = request;

        let watchers = self.clients.entry(client).or_default();
        let Some(id) = watchers.allocate_id(watch_id) else {
            let rejection = pb::WatchResponse {
                watch_id: INVALID_WATCH_ID,
                created: true,
                canceled: true,
                cancel_reason: DUPLICATE_ID_MESSAGE.to_owned(),
                ..self.empty_response()
            };
            self.respond(client, rejection);
            return;
        };
        watchers.last_requested_id = id;

        // Copy the keys, so that the watcher does not keep a larger receive buffer alive.
        let copy_key = |key: Bytes| Bytes::copy_from_slice(&key);
        filters.sort_unstable();
        filters.dedup();
        let watcher = Watcher {
            sharing_key: WatchSharingKey {
                key: copy_key(key),
                range_end: copy_key(range_end),
                prev_kv,
                filters,
            },
            next_revision: start_revision,
            is_created: false,
            progress_notify,
            fragment,
            backend_watch_id: 0,
        };
        self.attach_watcher(client, id, watcher);
    }

    /// Handles a client's cancel request. An unknown ID is ignored.
    pub(super) fn cancel_watcher(&mut self, client: ClientId, id: i64) {
        let watchers = self.clients.get_mut(&client);
        let Some(watcher) = watchers.and_then(|watchers| watchers.by_id.remove(&id)) else {
            return;
        };
        self.detach_watcher(watcher.backend_watch_id, client, id);
        let response = pb::WatchResponse { watch_id: id, canceled: true, ..self.empty_response() };
        self.respond(client, response);
    }

    /// Handles the progress request of a client, which must be the only one of the stream.
    pub(super) fn request_progress(&mut self, client: ClientId) {
        self.clients.entry(client).or_default().unanswered_progress_requests += 1;
        self.repeat_progress_request();
    }

    /// Asks the cluster for the progress of the whole stream.
    pub(super) fn repeat_progress_request(&mut self) {
        self.send_to_backend(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    /// Recreates all backend watches on a new stream, each from where it left off.
    pub(super) fn resume_watches(&mut self) {
        self.unconfirmed_watches.clear();
        self.output.retain(|output| matches!(output, CoalescerOutput::Respond(..)));

        let backend_watch_ids: Vec<BackendWatchId> = self.backend_watches.keys().copied().collect();
        for id in backend_watch_ids {
            if let Some(backend_watch) = self.backend_watches.get_mut(&id)
                && let Some(received_revision) = backend_watch.received_revision.take()
            {
                let clients = &self.clients;
                let min_needed_revision = backend_watch
                    .watchers
                    .iter()
                    .filter_map(|(client, watcher_id)| clients.get(client)?.by_id.get(watcher_id))
                    .map(|watcher| watcher.next_revision)
                    .min()
                    .unwrap_or(0);
                backend_watch.start_revision = min_needed_revision.max(received_revision + 1);
            }
            self.send_create_request(id, true);
        }
    }

    /// Handles a response from the cluster.
    pub(super) fn handle_response(&mut self, response: pb::WatchResponse) {
        if let Some(header) = response.header {
            self.header = header;
        }

        if response.created {
            if let Some(id) = self.unconfirmed_watches.pop_front() {
                self.handle_created(id, response);
            }
        } else if response.canceled {
            self.handle_canceled(response.watch_id, response);
        } else if !response.events.is_empty() {
            self.handle_events(response.watch_id, response);
        } else if response.watch_id == INVALID_WATCH_ID {
            self.handle_stream_progress(&response);
        } else {
            self.handle_progress(response.watch_id, &response);
        }
    }

    /// Adds a watcher to a matching backend watch, or to a new one.
    fn attach_watcher(&mut self, client: ClientId, id: i64, mut watcher: Watcher) {
        let candidate_ids = self
            .by_sharing_key
            .get(&watcher.sharing_key)
            .into_iter()
            .flatten()
            .take(CANDIDATES_MAX);
        let can_join = |backend_watch: &BackendWatch| match backend_watch.received_revision {
            // A new watcher cannot join a confirmed watch, because only the cluster can check
            // that its token still has permission.
            Some(revision) => {
                watcher.is_created && revision < watcher.next_revision && backend_watch.is_synced()
            }
            None => backend_watch.start_revision == watcher.next_revision,
        };
        let shared_watch_id = candidate_ids.copied().find(|backend_watch_id| {
            self.backend_watches.get(backend_watch_id).is_some_and(can_join)
        });
        watcher.backend_watch_id = match shared_watch_id {
            Some(backend_watch_id) => backend_watch_id,
            None => self.create_backend_watch(&watcher),
        };

        let Some(backend_watch) = self.backend_watches.get_mut(&watcher.backend_watch_id) else {
            return;
        };
        backend_watch.watchers.insert((client, id));
        self.watcher_count += 1;
        self.clients.entry(client).or_default().by_id.insert(id, watcher);
    }

    /// Creates a backend watch that starts where the watcher does.
    fn create_backend_watch(&mut self, watcher: &Watcher) -> BackendWatchId {
        self.last_backend_watch_id += 1;
        let id = self.last_backend_watch_id;
        let sharing_key = watcher.sharing_key.clone();
        self.by_sharing_key.entry(sharing_key.clone()).or_default().insert(id);

        let start_revision = watcher.next_revision;
        let watchers = BTreeSet::new();
        let backend_watch = BackendWatch {
            sharing_key,
            start_revision,
            received_revision: None,
            revision_at_creation: 0,
            watchers,
        };
        self.backend_watches.insert(id, backend_watch);
        self.send_create_request(id, watcher.is_created);
        id
    }

    fn send_create_request(&mut self, id: BackendWatchId, is_resumed: bool) {
        let Some(backend_watch) = self.backend_watches.get(&id) else { return };

        // A member ignores progress requests while any watch starts at a future revision. A
        // resumed watch therefore starts one revision early, and its watchers skip those events.
        let starts_early =
            is_resumed && backend_watch.start_revision > self.compact_revision.max(1);
        let sharing_key = backend_watch.sharing_key.clone();
        let create_request = pb::WatchCreateRequest {
            key: sharing_key.key,
            range_end: sharing_key.range_end,
            start_revision: backend_watch.start_revision - i64::from(starts_early),
            // Progress responses move the start revision forward while no events arrive. Otherwise
            // it might be compacted before the stream is reopened.
            progress_notify: true,
            filters: sharing_key.filters,
            prev_kv: sharing_key.prev_kv,
            watch_id: id,
            fragment: false,
        };

        self.unconfirmed_watches.push_back(id);
        self.send_to_backend(RequestUnion::CreateRequest(create_request));
    }

    /// Removes a watcher from its backend watch, which is canceled when it has no watchers left.
    fn detach_watcher(&mut self, id: BackendWatchId, client: ClientId, watcher_id: i64) {
        let Some(backend_watch) = self.backend_watches.get_mut(&id) else { return };
        if backend_watch.watchers.remove(&(client, watcher_id)) {
            self.watcher_count -= 1;
        }
        if backend_watch.watchers.is_empty() {
            self.remove_backend_watch(id);
            self.send_to_backend(RequestUnion::CancelRequest(pb::WatchCancelRequest {
                watch_id: id,
            }));
        }
    }

    fn remove_backend_watch(&mut self, id: BackendWatchId) -> Option<BackendWatch> {
        let backend_watch = self.backend_watches.remove(&id)?;
        if let Some(backend_watch_ids) = self.by_sharing_key.get_mut(&backend_watch.sharing_key) {
            backend_watch_ids.remove(&id);
            if backend_watch_ids.is_empty() {
                self.by_sharing_key.remove(&backend_watch.sharing_key);
            }
        }
        Some(backend_watch)
    }

    /// Handles the `created` response of a backend watch, which may also be a rejection.
    fn handle_created(&mut self, id: BackendWatchId, response: pb::WatchResponse) {
        if response.canceled {
            return self.handle_canceled(id, response);
        }

        // An unknown ID belongs to a watch whose cancel request has already been sent.
        let Some(backend_watch) = self.backend_watches.get_mut(&id) else { return };
        let received_revision = if backend_watch.start_revision == 0 {
            self.header.revision
        } else {
            backend_watch.start_revision.saturating_sub(1)
        };
        backend_watch.received_revision = Some(received_revision);
        backend_watch.revision_at_creation = self.header.revision;

        for &(client, watcher_id) in &backend_watch.watchers {
            let Some(watcher) = find_watcher_mut(&mut self.clients, client, watcher_id) else {
                continue;
            };
            if watcher.next_revision == 0 {
                watcher.next_revision = received_revision + 1;
            }
            if !watcher.is_created {
                watcher.is_created = true;
                let head = pb::WatchResponse { watch_id: watcher_id, ..response.clone() };
                self.output.push(CoalescerOutput::Respond(
                    client,
                    ClientResponse { head, events: Bytes::new() },
                ));
            }
        }

        self.try_merge_watch(id);
    }

    /// Removes a backend watch that the cluster has canceled or rejected.
    fn handle_canceled(&mut self, id: BackendWatchId, response: pb::WatchResponse) {
        let Some(backend_watch) = self.remove_backend_watch(id) else { return };
        self.watcher_count -= backend_watch.watchers.len();
        self.compact_revision = self.compact_revision.max(response.compact_revision);

        for (client, watcher_id) in backend_watch.watchers {
            let watchers = self.clients.get_mut(&client);
            let removed_watcher = watchers.and_then(|watchers| watchers.by_id.remove(&watcher_id));
            let Some(mut watcher) = removed_watcher else { continue };
            watcher.next_revision = watcher.next_revision.max(backend_watch.start_revision);
            if response.compact_revision > 0 && watcher.next_revision >= response.compact_revision {
                // This watcher needs no compacted revision, so it can move to another watch.
                self.attach_watcher(client, watcher_id, watcher);
            } else if response.created && watcher.is_created {
                self.output.push(CoalescerOutput::Disconnect(client));
            } else {
                let mut head = response.clone();
                if response.watch_id == id {
                    head.watch_id = watcher_id;
                }
                self.respond(client, head);
            }
        }

        // A member keeps a terminated watch until it is canceled, and ignores progress requests
        // until then. Send the cancel request after the create requests for the moved watchers,
        // so that the member cannot report progress before those watchers have caught up.
        if !response.created {
            self.send_to_backend(RequestUnion::CancelRequest(pb::WatchCancelRequest {
                watch_id: id,
            }));
        }
    }

    /// Forwards events to the watchers that have not seen them yet.
    fn handle_events(&mut self, id: BackendWatchId, mut response: pb::WatchResponse) {
        let Some(backend_watch) = self.backend_watches.get_mut(&id) else { return };
        let events = std::mem::take(&mut response.events);
        let last_revision = events.last().map_or(0, event_revision);
        backend_watch.received_revision = backend_watch.received_revision.max(Some(last_revision));

        let encoded_events = EncodedEvents::from_events(&events);
        for &(client, watcher_id) in &backend_watch.watchers {
            let Some(watcher) = find_watcher_mut(&mut self.clients, client, watcher_id) else {
                continue;
            };
            let delivered_event_count =
                events.partition_point(|event| event_revision(event) < watcher.next_revision);
            if delivered_event_count == events.len() {
                continue;
            }

            watcher.next_revision = last_revision + 1;
            let fragments = encoded_events.fragments(delivered_event_count, watcher.fragment);
            let fragment_count = fragments.len();
            for (index, events) in fragments.into_iter().enumerate() {
                let has_more_fragments = index + 1 < fragment_count;
                let head = pb::WatchResponse {
                    watch_id: watcher_id,
                    fragment: has_more_fragments,
                    ..response.clone()
                };
                self.output.push(CoalescerOutput::Respond(client, ClientResponse { head, events }));
            }
        }

        self.try_merge_watch(id);
    }

    /// Handles a progress notification, which means that all events up to its revision were sent.
    fn handle_progress(&mut self, id: BackendWatchId, response: &pb::WatchResponse) {
        let Some(backend_watch) = self.backend_watches.get_mut(&id) else { return };
        backend_watch.received_revision =
            backend_watch.received_revision.max(Some(self.header.revision));

        for &(client, watcher_id) in &backend_watch.watchers {
            let watcher = find_watcher_mut(&mut self.clients, client, watcher_id);
            if watcher.is_some_and(|watcher| {
                watcher.progress_notify && !watcher.is_ahead_of(self.header.revision)
            }) {
                let head = pb::WatchResponse { watch_id: watcher_id, ..response.clone() };
                self.output.push(CoalescerOutput::Respond(
                    client,
                    ClientResponse { head, events: Bytes::new() },
                ));
            }
        }

        self.try_merge_watch(id);
    }

    /// Handles the response to a progress request, which applies to all backend watches. Only a
    /// client that has asked receives it, because others may crash on its watch ID.
    fn handle_stream_progress(&mut self, response: &pb::WatchResponse) {
        let revision = self.header.revision;
        for backend_watch in self.backend_watches.values_mut() {
            if let Some(received_revision) = &mut backend_watch.received_revision {
                *received_revision = revision.max(*received_revision);
            }
        }

        for (&client, watchers) in &mut self.clients {
            // The cluster sent the response before it knew of an unconfirmed watch.
            let is_covered = |watcher: &Watcher| {
                let backend_watch = self.backend_watches.get(&watcher.backend_watch_id);
                let is_confirmed =
                    backend_watch.is_some_and(|watch| watch.received_revision.is_some());
                (is_confirmed || !watcher.is_created) && !watcher.is_ahead_of(revision)
            };
            if watchers.unanswered_progress_requests > 0 && watchers.by_id.values().all(is_covered)
            {
                watchers.unanswered_progress_requests -= 1;
                let response = ClientResponse { head: response.clone(), events: Bytes::new() };
                self.output.push(CoalescerOutput::Respond(client, response));
            }
        }
    }

    /// Merges watch `id` into an identical synced watch that is not ahead of it, if there is one:
    /// moves its watchers over and cancels it.
    fn try_merge_watch(&mut self, id: BackendWatchId) {
        let Some(backend_watch) = self.backend_watches.get(&id) else { return };
        let can_merge_into = |target_id: &BackendWatchId| {
            let target = self.backend_watches.get(target_id);
            *target_id != id
                && target.is_some_and(|target| {
                    target.is_synced()
                        && target.received_revision <= backend_watch.received_revision
                })
        };
        let candidate_ids = self
            .by_sharing_key
            .get(&backend_watch.sharing_key)
            .into_iter()
            .flatten()
            .take(CANDIDATES_MAX);
        let Some(target_id) = candidate_ids.copied().find(can_merge_into) else { return };

        let Some(BackendWatch { watchers, received_revision: Some(received_revision), .. }) =
            self.remove_backend_watch(id)
        else {
            return;
        };
        self.send_to_backend(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: id }));

        for &(client, watcher_id) in &watchers {
            if let Some(watcher) = find_watcher_mut(&mut self.clients, client, watcher_id) {
                watcher.backend_watch_id = target_id;
                watcher.next_revision = watcher.next_revision.max(received_revision + 1);
            }
        }
        if let Some(target) = self.backend_watches.get_mut(&target_id) {
            target.watchers.extend(watchers);
        }
    }

    fn empty_response(&self) -> pb::WatchResponse {
        pb::WatchResponse { header: Some(self.header), ..pb::WatchResponse::default() }
    }

    fn respond(&mut self, client: ClientId, head: pb::WatchResponse) {
        self.output
            .push(CoalescerOutput::Respond(client, ClientResponse { head, events: Bytes::new() }));
    }

    fn send_to_backend(&mut self, request: RequestUnion) {
        self.output.push(CoalescerOutput::SendToBackend(pb::WatchRequest {
            request_union: Some(request),
        }));
    }
}

fn find_watcher_mut(
    clients: &mut BTreeMap<ClientId, ClientWatchers>,
    client: ClientId,
    id: i64,
) -> Option<&mut Watcher> {
    clients.get_mut(&client)?.by_id.get_mut(&id)
}

fn event_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Events encoded as the `events` field of a `WatchResponse`.
struct EncodedEvents {
    bytes: Bytes,
    /// The start offset of each event in `bytes`, followed by the end of the last event.
    offsets: Vec<usize>,
}

impl EncodedEvents {
    fn from_events(events: &[Event]) -> EncodedEvents {
        let mut bytes = BytesMut::new();
        let mut offsets = vec![0];
        for event in events {
            encoding::message::encode(EVENTS_FIELD_NUMBER, event, &mut bytes);
            offsets.push(bytes.len());
        }
        EncodedEvents { bytes: bytes.freeze(), offsets }
    }

    /// Returns the events from `first_index` on. If `should_split` is set, they are split between
    /// events into fragments of about [`FRAGMENT_BYTES`].
    fn fragments(&self, first_index: usize, should_split: bool) -> Vec<Bytes> {
        let mut fragments = Vec::new();
        let mut fragment_start = self.offsets[first_index];
        for bounds in self.offsets[first_index..].windows(2) {
            let event_start = bounds[0];
            let event_end = bounds[1];
            if should_split
                && event_start > fragment_start
                && event_end - fragment_start > FRAGMENT_BYTES
            {
                fragments.push(self.bytes.slice(fragment_start..event_start));
                fragment_start = event_start;
            }
        }
        fragments.push(self.bytes.slice(fragment_start..));
        fragments
    }
}

#[cfg(test)]
mod tests;
