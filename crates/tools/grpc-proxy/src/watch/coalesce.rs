//! State of one upstream stream: the watchers of its clients, and the upstream watches that they
//! share.
//!
//! Equal watchers share an upstream watch, a [`UpstreamWatch`], once they have reached the same
//! revision. The module has no clock and no sockets. Requests and responses go in, messages come
//! out, and so the tests can play both the clients and the cluster.
//!
//! Each upstream watch has received all events up to revision `at`, and each watcher needs the
//! events from revision `next` on. A watcher may join any watch with `at < next`, which skips the
//! events that the watcher has seen. When one watch has caught up with another, its watchers move
//! over and it ends. No watcher joins a watch that still reads past events, because the others
//! would wait for these.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::Event;
use mainstay_proto::prost::encoding;
use mainstay_types::limits::{GRPC_OVERHEAD_BYTES, REQUEST_BYTES_DEFAULT};
use pb::watch_request::RequestUnion;

/// Id of a client's stream.
pub(super) type ClientId = u64;
/// Id of an upstream watch. The proxy assigns these ids, from 1 on.
type UpstreamWatchId = i64;

/// Id in the response to a watch that was refused (clientv3, `InvalidWatchID`), and to a progress
/// request.
pub(super) const NO_WATCH: i64 = -1;
/// Clients that allow fragments get more bytes of events than this in several messages (etcd's
/// default of `--max-request-bytes`, with gRPC's overhead).
const FRAGMENT_BYTES: usize = (REQUEST_BYTES_DEFAULT + GRPC_OVERHEAD_BYTES) as usize;
/// Number of the field `events` in a response.
const EVENTS_FIELD: u32 = 11;
/// Maximum number of equal upstream watches that are checked for a new watcher. There are few,
/// unless clients watch the same keys from very many revisions.
const CANDIDATES_MAX: usize = 16;
/// etcd's error for a watch id in use.
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Watchers with equal values may share an upstream watch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SharingKey {
    key: Bytes,
    range_end: Bytes,
    prev_kv: bool,
    filters: Vec<i32>,
}

/// Watcher of a client.
#[derive(Clone, Debug)]
struct Watcher {
    sharing_key: SharingKey,
    /// First revision whose events the watcher still needs; 0 until the cluster has replied with
    /// its revision.
    next: i64,
    /// Whether the client has received the `created` response.
    created: bool,
    progress_notify: bool,
    fragment: bool,
    upstream_watch: UpstreamWatchId,
}

impl Watcher {
    /// Returns whether a client that resumes behind `revision` would get events twice. Such a
    /// watcher must not get that revision as its progress.
    fn is_ahead_of(&self, revision: i64) -> bool {
        self.next > revision.saturating_add(1)
    }
}

/// Watchers of one client, by the client's ids.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    by_id: BTreeMap<i64, Watcher>,
    /// Lowest id that was never assigned automatically.
    unused: i64,
    /// Id of the watcher that was requested last.
    newest: i64,
}

impl Watchers {
    /// Returns the id of a new watcher: `wanted`, or a free one if that is 0 (etcd, `watchStream`).
    /// Returns `None` if `wanted` is in use.
    fn name(&mut self, wanted: i64) -> Option<i64> {
        if wanted != 0 {
            return (!self.by_id.contains_key(&wanted)).then_some(wanted);
        }
        while self.by_id.contains_key(&self.unused) {
            self.unused += 1;
        }
        self.unused += 1;
        Some(self.unused - 1)
    }
}

/// Watch on the upstream stream.
#[derive(Debug)]
struct UpstreamWatch {
    sharing_key: SharingKey,
    /// Start revision in the request; 0 for future events only.
    start: i64,
    /// All events up to this revision have arrived; `None` until the cluster has replied.
    at: Option<i64>,
    /// Revision of the store at the time of the reply. Events up to this revision are past ones.
    past: i64,
    watchers: BTreeSet<(ClientId, i64)>,
}

impl UpstreamWatch {
    /// Returns whether all past events have arrived.
    fn is_synced(&self) -> bool {
        self.at.is_some_and(|at| at >= self.past)
    }
}

/// Outgoing message.
#[derive(Debug)]
pub(super) enum Output {
    /// Request to the cluster.
    RequestUpstream(pb::WatchRequest),
    /// Response to a client.
    Respond(ClientId, ClientResponse),
    /// Ends a client's stream, because the cluster refuses one of its watchers on a new upstream
    /// stream. The client reconnects with another token, or gets the reason.
    Disconnect(ClientId),
}

/// Response in two parts, because many clients share the events.
#[derive(Debug)]
pub(super) struct ClientResponse {
    /// All fields except the events.
    pub(super) head: pb::WatchResponse,
    /// Encoded events, in a buffer that all their receivers share.
    pub(super) events: Bytes,
}

/// Watchers of clients with equal keys, and the upstream watches that they share.
#[derive(Debug, Default)]
pub(super) struct WatchCoalescer {
    clients: BTreeMap<ClientId, Watchers>,
    upstream_watches: BTreeMap<UpstreamWatchId, UpstreamWatch>,
    by_sharing_key: BTreeMap<SharingKey, BTreeSet<UpstreamWatchId>>,
    /// Upstream watches without a reply yet. The cluster replies in the order of the requests.
    unconfirmed: VecDeque<UpstreamWatchId>,
    last_upstream_watch: UpstreamWatchId,
    /// Number of watchers on all upstream watches.
    watcher_count: usize,
    /// Header of the last response.
    header: pb::ResponseHeader,
    /// Highest compacted revision that the cluster has named.
    compacted: i64,
    output: Vec<Output>,
}

impl WatchCoalescer {
    /// Returns the messages since the last call, in order.
    pub(super) fn take_output(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.output)
    }

    /// Returns the number of watchers and of upstream watches.
    pub(super) fn counts(&self) -> (usize, usize) {
        (self.watcher_count, self.upstream_watches.len())
    }

    /// Adds a client, with the watchers from its previous stream.
    pub(super) fn add_client(&mut self, client: ClientId, watchers: Watchers) {
        let Watchers { by_id, unused, newest } = watchers;
        self.clients.insert(client, Watchers { by_id: BTreeMap::new(), unused, newest });
        for (id, watcher) in by_id {
            self.attach(client, id, watcher);
        }
    }

    /// Removes a client and returns its watchers.
    pub(super) fn remove_client(&mut self, client: ClientId) -> Watchers {
        let mut watchers = self.clients.remove(&client).unwrap_or_default();
        for (&id, watcher) in &mut watchers.by_id {
            if let Some(upstream) =
                self.upstream_watches.get(&watcher.upstream_watch).filter(|_| watcher.created)
            {
                // Skip the revisions that the upstream watch has passed: they have no events, and
                // may be compacted by now.
                watcher.next = watcher.next.max(upstream.at.map_or(upstream.start, |at| at + 1));
            }
            self.detach(watcher.upstream_watch, client, id);
        }
        watchers
    }

    /// Returns whether the client's last create request is not answered yet. Its next request must
    /// wait, because only the order ties a response to a create request.
    pub(super) fn is_creating(&self, client: ClientId) -> bool {
        let newest = self.clients.get(&client).and_then(|it| it.by_id.get(&it.newest));
        newest.is_some_and(|watcher| !watcher.created)
    }

    /// Adds a watcher for a client's request.
    pub(super) fn create(&mut self, client: ClientId, request: pb::WatchCreateRequest) {
        let watchers = self.clients.entry(client).or_default();
        let Some(id) = watchers.name(request.watch_id) else {
            let refused = pb::WatchResponse {
                watch_id: NO_WATCH,
                created: true,
                canceled: true,
                cancel_reason: DUPLICATE_ID.to_owned(),
                ..self.head()
            };
            return self.respond(client, refused);
        };
        watchers.newest = id;
        // Copy the keys, because the buffer they arrived in may hold more.
        let copied = |key: Bytes| Bytes::copy_from_slice(&key);
        let mut filters = request.filters;
        filters.sort_unstable();
        filters.dedup();
        let watcher = Watcher {
            sharing_key: SharingKey {
                key: copied(request.key),
                range_end: copied(request.range_end),
                prev_kv: request.prev_kv,
                filters,
            },
            next: request.start_revision,
            created: false,
            progress_notify: request.progress_notify,
            fragment: request.fragment,
            upstream_watch: 0,
        };
        self.attach(client, id, watcher);
    }

    /// Cancels a client's watcher.
    pub(super) fn cancel(&mut self, client: ClientId, id: i64) {
        let watchers = self.clients.get_mut(&client);
        let Some(watcher) = watchers.and_then(|watchers| watchers.by_id.remove(&id)) else {
            return;
        };
        self.detach(watcher.upstream_watch, client, id);
        let ended = pb::WatchResponse { watch_id: id, canceled: true, ..self.head() };
        self.respond(client, ended);
    }

    /// Requests progress for the whole stream, which must have only one client.
    pub(super) fn ask_progress(&mut self) {
        self.request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    /// Requests all upstream watches again on a new stream.
    pub(super) fn resume_watches(&mut self) {
        self.unconfirmed.clear();
        self.output.retain(|out| matches!(out, Output::Respond(..)));
        let upstream_ids: Vec<UpstreamWatchId> = self.upstream_watches.keys().copied().collect();
        for id in upstream_ids {
            if let Some(upstream) = self.upstream_watches.get_mut(&id)
                && let Some(at) = upstream.at.take()
            {
                let clients = &self.clients;
                let next = |(client, id): &(ClientId, i64)| clients.get(client)?.by_id.get(id);
                let wanted = upstream.watchers.iter().filter_map(next).map(|watcher| watcher.next);
                upstream.start = wanted.min().unwrap_or(0).max(at + 1);
            }
            self.request_watch(id, true);
        }
    }

    /// Handles a response of the cluster.
    pub(super) fn handle_response(&mut self, response: pb::WatchResponse) {
        if let Some(header) = response.header {
            self.header = header;
        }
        if response.created {
            if let Some(id) = self.unconfirmed.pop_front() {
                self.handle_created(id, response);
            }
        } else if response.canceled {
            self.handle_canceled(response.watch_id, response);
        } else if !response.events.is_empty() {
            self.handle_events(response.watch_id, response);
        } else if response.watch_id == NO_WATCH {
            // A reply to `ask_progress` applies to all upstream watches.
            for upstream in
                self.upstream_watches.values_mut().filter(|upstream| upstream.at.is_some())
            {
                upstream.at = upstream.at.max(Some(self.header.revision));
            }
            for (&client, watchers) in &self.clients {
                if !watchers.by_id.values().any(|it| it.is_ahead_of(self.header.revision)) {
                    let response = ClientResponse { head: response.clone(), events: Bytes::new() };
                    self.output.push(Output::Respond(client, response));
                }
            }
        } else {
            self.handle_progress(response.watch_id, &response);
        }
    }

    /// Adds a watcher to a matching upstream watch, or to a new one.
    fn attach(&mut self, client: ClientId, id: i64, mut watcher: Watcher) {
        let known = self
            .by_sharing_key
            .get(&watcher.sharing_key)
            .into_iter()
            .flatten()
            .take(CANDIDATES_MAX);
        let fits = |upstream: &UpstreamWatch| match upstream.at {
            // Only the cluster can tell whether a new watcher's token still has the right.
            Some(at) => watcher.created && at < watcher.next && upstream.is_synced(),
            None => upstream.start == watcher.next,
        };
        let fitting =
            known.copied().find(|upstream| self.upstream_watches.get(upstream).is_some_and(fits));
        watcher.upstream_watch = fitting.unwrap_or_else(|| self.create_upstream_watch(&watcher));
        let Some(upstream) = self.upstream_watches.get_mut(&watcher.upstream_watch) else { return };
        upstream.watchers.insert((client, id));
        self.watcher_count += 1;
        self.clients.entry(client).or_default().by_id.insert(id, watcher);
    }

    /// Creates an upstream watch that starts where the watcher does.
    fn create_upstream_watch(&mut self, watcher: &Watcher) -> UpstreamWatchId {
        self.last_upstream_watch += 1;
        let id = self.last_upstream_watch;
        let sharing_key = watcher.sharing_key.clone();
        self.by_sharing_key.entry(sharing_key.clone()).or_default().insert(id);
        let start = watcher.next;
        let watchers = BTreeSet::new();
        let upstream = UpstreamWatch { sharing_key, start, at: None, past: 0, watchers };
        self.upstream_watches.insert(id, upstream);
        self.request_watch(id, watcher.created);
        id
    }

    fn request_watch(&mut self, id: UpstreamWatchId, is_resumed: bool) {
        let Some(upstream) = self.upstream_watches.get(&id) else { return };
        // A member answers no progress request while a watch starts at a future revision. So a
        // resumed watch repeats one revision, whose events its watchers skip.
        let repeats = is_resumed && upstream.start > self.compacted.max(1);
        let sharing_key = upstream.sharing_key.clone();
        let create = pb::WatchCreateRequest {
            key: sharing_key.key,
            range_end: sharing_key.range_end,
            start_revision: upstream.start - i64::from(repeats),
            // Progress responses move the start revision forward while no events arrive. Otherwise
            // it might be compacted before the stream is reopened.
            progress_notify: true,
            filters: sharing_key.filters,
            prev_kv: sharing_key.prev_kv,
            watch_id: id,
            fragment: false,
        };
        self.unconfirmed.push_back(id);
        self.request(RequestUnion::CreateRequest(create));
    }

    /// Removes a watcher from its upstream watch, which is canceled when it has no watchers left.
    fn detach(&mut self, id: UpstreamWatchId, client: ClientId, watcher: i64) {
        let Some(upstream) = self.upstream_watches.get_mut(&id) else { return };
        self.watcher_count -= usize::from(upstream.watchers.remove(&(client, watcher)));
        if upstream.watchers.is_empty() {
            self.remove_upstream_watch(id);
            self.request(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: id }));
        }
    }

    fn remove_upstream_watch(&mut self, id: UpstreamWatchId) -> Option<UpstreamWatch> {
        let upstream = self.upstream_watches.remove(&id)?;
        if let Some(upstream_ids) = self.by_sharing_key.get_mut(&upstream.sharing_key) {
            upstream_ids.remove(&id);
            if upstream_ids.is_empty() {
                self.by_sharing_key.remove(&upstream.sharing_key);
            }
        }
        Some(upstream)
    }

    /// Handles the `created` response of an upstream watch, which may also be a refusal.
    fn handle_created(&mut self, id: UpstreamWatchId, response: pb::WatchResponse) {
        if response.canceled {
            return self.handle_canceled(id, response);
        }
        // A watch that is no longer in the table is being canceled already.
        let Some(upstream) = self.upstream_watches.get_mut(&id) else { return };
        let at = if upstream.start == 0 {
            self.header.revision
        } else {
            upstream.start.saturating_sub(1)
        };
        (upstream.at, upstream.past) = (Some(at), self.header.revision);
        for &(client, number) in &upstream.watchers {
            let Some(watcher) = watcher(&mut self.clients, client, number) else { continue };
            if watcher.next == 0 {
                watcher.next = at + 1;
            }
            if !std::mem::replace(&mut watcher.created, true) {
                let head = pb::WatchResponse { watch_id: number, ..response.clone() };
                self.output
                    .push(Output::Respond(client, ClientResponse { head, events: Bytes::new() }));
            }
        }
        self.join(id);
    }

    /// Removes an upstream watch that the cluster has canceled or refused.
    fn handle_canceled(&mut self, id: UpstreamWatchId, response: pb::WatchResponse) {
        let Some(upstream) = self.remove_upstream_watch(id) else { return };
        self.watcher_count -= upstream.watchers.len();
        self.compacted = self.compacted.max(response.compact_revision);
        for (client, number) in upstream.watchers {
            let watchers = self.clients.get_mut(&client);
            let gone = watchers.and_then(|watchers| watchers.by_id.remove(&number));
            let Some(mut watcher) = gone else { continue };
            watcher.next = watcher.next.max(upstream.start);
            if response.compact_revision > 0 && watcher.next >= response.compact_revision {
                // Only other watchers need the compacted revisions, so this one moves to a new
                // watch.
                self.attach(client, number, watcher);
            } else if response.created && watcher.created {
                self.output.push(Output::Disconnect(client));
            } else {
                let mut head = response.clone();
                if response.watch_id == id {
                    head.watch_id = number;
                }
                self.respond(client, head);
            }
        }
        // A member keeps an ended watch until it is canceled, and answers no progress request
        // meanwhile. The cancel comes last, or progress could pass the watchers that have moved.
        if !response.created {
            self.request(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: id }));
        }
    }

    /// Passes events on to the watchers that need them.
    fn handle_events(&mut self, id: UpstreamWatchId, mut response: pb::WatchResponse) {
        let Some(upstream) = self.upstream_watches.get_mut(&id) else { return };
        let events = std::mem::take(&mut response.events);
        let last = events.last().map_or(0, revision);
        upstream.at = upstream.at.max(Some(last));
        let encoded = Encoded::of(&events);
        for &(client, number) in &upstream.watchers {
            let Some(watcher) = watcher(&mut self.clients, client, number) else { continue };
            let seen = events.partition_point(|event| revision(event) < watcher.next);
            if seen == events.len() {
                continue;
            }
            watcher.next = last + 1;
            let pieces = encoded.pieces(seen, watcher.fragment);
            let count = pieces.len();
            for (n, events) in pieces.into_iter().enumerate() {
                let fragment = n + 1 < count;
                let head = pb::WatchResponse { watch_id: number, fragment, ..response.clone() };
                self.output.push(Output::Respond(client, ClientResponse { head, events }));
            }
        }
        self.join(id);
    }

    /// Handles a progress response: no matching events up to the header's revision.
    fn handle_progress(&mut self, id: UpstreamWatchId, response: &pb::WatchResponse) {
        let Some(upstream) = self.upstream_watches.get_mut(&id) else { return };
        upstream.at = upstream.at.max(Some(self.header.revision));
        for &(client, number) in &upstream.watchers {
            let watcher = watcher(&mut self.clients, client, number);
            if watcher.is_some_and(|it| it.progress_notify && !it.is_ahead_of(self.header.revision))
            {
                let head = pb::WatchResponse { watch_id: number, ..response.clone() };
                self.output
                    .push(Output::Respond(client, ClientResponse { head, events: Bytes::new() }));
            }
        }
        self.join(id);
    }

    /// Moves the watchers of an upstream watch to an equal one that is not ahead, and cancels the
    /// first.
    fn join(&mut self, id: UpstreamWatchId) {
        let Some(upstream) = self.upstream_watches.get(&id) else { return };
        let fits = |other: &UpstreamWatchId| {
            let found = self.upstream_watches.get(other);
            *other != id && found.is_some_and(|other| other.is_synced() && other.at <= upstream.at)
        };
        let others = self
            .by_sharing_key
            .get(&upstream.sharing_key)
            .into_iter()
            .flatten()
            .take(CANDIDATES_MAX);
        let Some(other) = others.copied().find(fits) else { return };
        let Some(UpstreamWatch { watchers, at: Some(at), .. }) = self.remove_upstream_watch(id)
        else {
            return;
        };
        self.request(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: id }));
        for &(client, number) in &watchers {
            if let Some(watcher) = watcher(&mut self.clients, client, number) {
                watcher.upstream_watch = other;
                watcher.next = watcher.next.max(at + 1);
            }
        }
        if let Some(other) = self.upstream_watches.get_mut(&other) {
            other.watchers.extend(watchers);
        }
    }

    fn head(&self) -> pb::WatchResponse {
        pb::WatchResponse { header: Some(self.header), ..pb::WatchResponse::default() }
    }

    fn respond(&mut self, client: ClientId, head: pb::WatchResponse) {
        self.output.push(Output::Respond(client, ClientResponse { head, events: Bytes::new() }));
    }

    fn request(&mut self, request: RequestUnion) {
        self.output
            .push(Output::RequestUpstream(pb::WatchRequest { request_union: Some(request) }));
    }
}

fn watcher(
    clients: &mut BTreeMap<ClientId, Watchers>,
    client: ClientId,
    id: i64,
) -> Option<&mut Watcher> {
    clients.get_mut(&client)?.by_id.get_mut(&id)
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Events as encoded in a response.
struct Encoded {
    bytes: Bytes,
    /// Start of each event, and end of the last.
    bounds: Vec<usize>,
}

impl Encoded {
    fn of(events: &[Event]) -> Encoded {
        let mut bytes = BytesMut::new();
        let mut bounds = vec![0];
        for event in events {
            encoding::message::encode(EVENTS_FIELD, event, &mut bytes);
            bounds.push(bytes.len());
        }
        Encoded { bytes: bytes.freeze(), bounds }
    }

    /// Returns the encoded events from index `from` on, with `fragments` in pieces of about
    /// [`FRAGMENT_BYTES`].
    fn pieces(&self, from: usize, fragments: bool) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        let mut begin = self.bounds[from];
        for pair in self.bounds[from..].windows(2) {
            if fragments && pair[0] > begin && pair[1] - begin > FRAGMENT_BYTES {
                pieces.push(self.bytes.slice(begin..pair[0]));
                begin = pair[0];
            }
        }
        pieces.push(self.bytes.slice(begin..));
        pieces
    }
}

#[cfg(test)]
mod tests;
