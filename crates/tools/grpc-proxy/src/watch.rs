//! Watch streams: many streams of clients share few streams to the cluster.
//!
//! Clients with equal tokens share an upstream stream, a [`UpstreamStream`]. On it, equal watches
//! share an upstream watch (see [`coalesce`]). A broken stream resumes where it ended, and clients
//! do not notice. A client that reads too slowly is detached until it has caught up.
//!
//! A client that requests progress (as Kubernetes does) gets a stream of its own. The cluster's
//! reply applies to the whole stream, which therefore must not have other clients' watchers.
//! (etcd's proxy does not reply.)

mod coalesce;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Encoding, Status, errors};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::BOLT_KEY_BYTES_MAX;
use pb::watch_request::RequestUnion;
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::Instant;

use crate::grpc::{Body, Messages, Refusal, framed, framed_before, messages, read};
use crate::metrics::Metrics;
use crate::namespace::Namespace;
use crate::outbox::{Outbox, Reader};
use crate::upstream::{Upstream, refusal};
use coalesce::{ClientId, NO_WATCH, Output, WatchCoalescer, Watchers};

/// Pause before a broken upstream stream is reopened.
const RETRY: Duration = Duration::from_millis(100);
/// Timeout for a member with a leader, for clients that require one.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which progress is requested until the cluster replies. The cluster does not reply
/// while a watch of the stream still reads past events.
const PROGRESS_EVERY: Duration = Duration::from_millis(100);
/// Longer events are not copied for each client.
const SHARED_BYTES: usize = 4 << 10;
/// Maximum bytes of a client's request: two keys of maximum length, and a margin. If a member
/// refused a longer one, all watches of the shared stream would end.
pub(crate) const REQUEST_BYTES_MAX: usize = 4 * BOLT_KEY_BYTES_MAX;
/// Headers of a client's call that are passed on to the cluster.
const FORWARDED_HEADERS: [&str; 3] = ["token", "authorization", "hasleader"];

/// All watch streams.
pub(crate) struct Watches {
    upstream: Rc<Upstream>,
    namespace: Namespace,
    counts: Rc<Metrics>,
    upstream_streams: RefCell<BTreeMap<StreamKey, Rc<UpstreamStream>>>,
    last_client: Cell<ClientId>,
    /// Bytes that wait for all clients.
    waiting_bytes: Rc<Cell<usize>>,
}

/// Clients with equal keys may share an upstream stream.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StreamKey {
    /// Values of the headers [`FORWARDED_HEADERS`].
    headers: [Option<Bytes>; 3],
    /// The stream's only client, if the stream is not shared.
    only_client: Option<ClientId>,
}

impl StreamKey {
    fn of(headers: &HeaderMap) -> StreamKey {
        let value = |name| headers.get(name).map(|v| Bytes::copy_from_slice(v.as_bytes()));
        StreamKey { headers: FORWARDED_HEADERS.map(value), only_client: None }
    }

    fn headers(&self) -> HeaderMap {
        let mut headers = crate::grpc::own_headers();
        for (name, value) in FORWARDED_HEADERS.into_iter().zip(&self.headers) {
            // The bytes come from a valid header value, so this always succeeds.
            if let Some(Ok(value)) = value.as_ref().map(|v| http::HeaderValue::from_bytes(v)) {
                headers.insert(name, value);
            }
        }
        headers
    }

    fn wants_leader(&self) -> bool {
        self.headers[2].as_ref().is_some_and(|value| value == "true")
    }
}

/// Stream to the cluster, and its clients.
struct UpstreamStream {
    key: StreamKey,
    coalescer: RefCell<WatchCoalescer>,
    /// Queue of requests to the cluster. Each new stream has a new one.
    requests: RefCell<Rc<Outbox>>,
    clients: RefCell<BTreeMap<ClientId, Rc<Outbox>>>,
    /// Detached watchers of clients that read too slowly.
    detached: RefCell<BTreeMap<ClientId, Watchers>>,
    /// Notified when the last client has left.
    no_clients: Notify,
    /// Notified when the stream must be reopened.
    reopen: Notify,
    /// Whether the client still waits for a reply to its progress request.
    progress_pending: Cell<bool>,
}

impl Watches {
    pub(crate) fn new(
        upstream: Rc<Upstream>,
        namespace: Namespace,
        counts: Rc<Metrics>,
    ) -> Rc<Watches> {
        let (upstream_streams, last_client, waiting) = Default::default();
        Rc::new(Watches {
            upstream,
            namespace,
            counts,
            upstream_streams,
            last_client,
            waiting_bytes: waiting,
        })
    }

    /// Serves a client's stream: reads its `requests`, and puts the responses into the outbox.
    pub(crate) fn serve(self: &Rc<Self>, headers: &HeaderMap, requests: Messages) -> Rc<Outbox> {
        let outbox = self.new_outbox();
        let client = self.last_client.get() + 1;
        self.last_client.set(client);
        let upstream_stream = self.upstream_stream(StreamKey::of(headers));
        let subscriber = Subscriber {
            watches: Rc::clone(self),
            upstream_stream,
            client,
            outbox: Rc::clone(&outbox),
        };
        subscriber.subscribe(Watchers::default());
        spawn_local(subscriber.serve_client(requests));
        outbox
    }

    /// Returns a queue for messages to a client, within the limit that all clients share.
    pub(crate) fn new_outbox(&self) -> Rc<Outbox> {
        Rc::new(Outbox::sharing(&self.waiting_bytes))
    }

    /// Returns the upstream stream for this key, and opens one if there is none.
    fn upstream_stream(self: &Rc<Self>, key: StreamKey) -> Rc<UpstreamStream> {
        if let Some(upstream_stream) = self.upstream_streams.borrow().get(&key) {
            return Rc::clone(upstream_stream);
        }
        let upstream_stream = Rc::new(UpstreamStream {
            key: key.clone(),
            coalescer: RefCell::default(),
            requests: RefCell::default(),
            clients: RefCell::default(),
            detached: RefCell::default(),
            no_clients: Notify::new(),
            reopen: Notify::new(),
            progress_pending: Cell::new(false),
        });
        self.upstream_streams.borrow_mut().insert(key, Rc::clone(&upstream_stream));
        spawn_local(Rc::clone(self).run(Rc::clone(&upstream_stream)));
        upstream_stream
    }

    /// Keeps an upstream stream open as long as it has clients.
    async fn run(self: Rc<Self>, upstream_stream: Rc<UpstreamStream>) {
        // Time since which no stream has received a response.
        let mut lost: Option<Instant> = None;
        while !upstream_stream.clients.borrow().is_empty() {
            let has_response = Cell::new(false);
            let Some(ended) = self.run_stream(&upstream_stream, &has_response).await else {
                continue;
            };
            if has_response.get() {
                lost = None;
            }
            let since = *lost.get_or_insert_with(Instant::now);
            let status = ended.status();
            let is_over = upstream_stream.key.wants_leader() && since.elapsed() >= LEADER_TIMEOUT;
            if is_final(&status) || is_over {
                let refusal = if is_over { errors::NO_LEADER.status().into() } else { ended };
                upstream_stream
                    .clients
                    .borrow()
                    .values()
                    .for_each(|outbox| outbox.end(refusal.0.clone()));
                break;
            }
            tracing::debug!(error = %status, "restarting a watch stream");
            tokio::time::sleep(RETRY).await;
        }
        // There is no await point since the check for clients, so none can have been added.
        self.upstream_streams.borrow_mut().remove(&upstream_stream.key);
    }

    /// Runs one stream until it ends. Returns the cluster's status, or `None` when the stream must
    /// be reopened or is no longer needed.
    async fn run_stream(
        &self,
        upstream_stream: &UpstreamStream,
        has_response: &Cell<bool>,
    ) -> Option<Refusal> {
        let asks = Rc::<Outbox>::default();
        *upstream_stream.requests.borrow_mut() = Rc::clone(&asks);
        let body = Body::Requests(Reader::new(&asks));
        self.with_coalescer(upstream_stream, WatchCoalescer::resume_watches);
        let path = Rpc::Watch.method().path;
        let sending = async {
            let response = self.upstream.send(path, upstream_stream.key.headers(), body).await?;
            if response.headers().contains_key("grpc-status") {
                return Ok(refusal(response.headers()));
            }
            let bytes_max = self.upstream.options().receive_bytes_max;
            let mut messages =
                messages(response.into_body(), (Encoding::Identity, bytes_max), Default::default());
            while let Some(message) = messages.next().await? {
                has_response.set(true);
                let mut response: pb::WatchResponse = read(message)?;
                let kvs = response.events.iter_mut();
                let kvs = kvs.flat_map(|event| event.kv.iter_mut().chain(&mut event.prev_kv));
                self.namespace.strip(kvs);
                self.with_coalescer(upstream_stream, |coalescer| {
                    coalescer.handle_response(response)
                });
            }
            Ok(refusal(&messages.trailers().unwrap_or_default()))
        };
        let reminding = async {
            loop {
                tokio::time::sleep(PROGRESS_EVERY).await;
                if upstream_stream.progress_pending.get() {
                    self.with_coalescer(upstream_stream, WatchCoalescer::ask_progress);
                }
            }
        };
        let ended = tokio::select! {
            // Biased: once one of the first two is notified, later responses must not be delivered.
            biased;
            () = upstream_stream.no_clients.notified() => None,
            () = upstream_stream.reopen.notified() => None,
            ended = sending => Some(ended.unwrap_or_else(|refusal: Refusal| refusal)),
            () = reminding, if upstream_stream.key.only_client.is_some() => None,
        };
        // HTTP/2 closes a stream when both sides have ended it. A member that waits for its
        // responses to be read does not notice the end before that.
        asks.abort();
        ended
    }

    /// Runs `decide` on the stream's relay, and sends the resulting messages to the cluster and the
    /// clients.
    fn with_coalescer<T>(
        &self,
        upstream_stream: &UpstreamStream,
        decide: impl FnOnce(&mut WatchCoalescer) -> T,
    ) -> T {
        let mut coalescer = upstream_stream.coalescer.borrow_mut();
        let before = coalescer.counts();
        let result = decide(&mut coalescer);
        let (asks, clients, mut sent) =
            (upstream_stream.requests.borrow(), upstream_stream.clients.borrow(), 0);
        loop {
            let out = coalescer.take_output();
            if out.is_empty() {
                break;
            }
            let mut behind = Vec::new();
            for out in out {
                match out {
                    Output::RequestUpstream(ask) => asks.push(framed(&[&ask.encode_to_vec()])),
                    Output::Respond(client, refusal) => {
                        let Some(outbox) = clients.get(&client) else { continue };
                        sent += u64::from(!refusal.events.is_empty());
                        let head = refusal.head.encode_to_vec();
                        if refusal.events.len() < SHARED_BYTES {
                            outbox.push(framed(&[&head, &refusal.events]));
                        } else {
                            outbox.push(framed_before(&head, refusal.events.len()));
                            outbox.push(refusal.events);
                        }
                        if refusal.head.created {
                            outbox.wake_writers();
                        } else if refusal.head.watch_id == NO_WATCH {
                            upstream_stream.progress_pending.set(false);
                        }
                        if outbox.is_full() {
                            behind.push(client);
                        }
                    }
                    Output::Disconnect(client) => {
                        let text = "the watch must be restarted";
                        let lost = Refusal::from(Status::new(Code::Unavailable, text));
                        if let Some(outbox) = clients.get(&client) {
                            outbox.end(lost.0);
                        }
                    }
                }
            }
            for client in behind {
                let mut resting = upstream_stream.detached.borrow_mut();
                resting.entry(client).or_insert_with(|| coalescer.remove_client(client));
            }
        }
        self.counts.events_coalescing.inc_by(sent.saturating_sub(1));
        let shared = |(watchers, upstream_ids): (usize, usize)| (watchers - upstream_ids) as i64;
        self.counts.watchers_coalescing.inc_by(shared(coalescer.counts()) - shared(before));
        result
    }
}

/// Returns whether a status ends the client's stream. After other errors, another member may
/// succeed (Go's client has this rule).
fn is_final(status: &Status) -> bool {
    let may_pass = [Code::Ok, Code::Unavailable, Code::Internal, Code::Canceled];
    !may_pass.contains(&status.code)
}

/// A client on its upstream stream.
struct Subscriber {
    watches: Rc<Watches>,
    upstream_stream: Rc<UpstreamStream>,
    client: ClientId,
    outbox: Rc<Outbox>,
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.unsubscribe();
    }
}

impl Subscriber {
    fn subscribe(&self, watchers: Watchers) {
        self.upstream_stream.clients.borrow_mut().insert(self.client, Rc::clone(&self.outbox));
        self.watches.with_coalescer(&self.upstream_stream, |coalescer| {
            coalescer.add_client(self.client, watchers)
        });
    }

    fn unsubscribe(&self) -> Watchers {
        let watchers = self.watches.with_coalescer(&self.upstream_stream, |coalescer| {
            coalescer.remove_client(self.client)
        });
        let resting = self.upstream_stream.detached.borrow_mut().remove(&self.client);
        let mut clients = self.upstream_stream.clients.borrow_mut();
        clients.remove(&self.client);
        if clients.is_empty() {
            self.upstream_stream.no_clients.notify_one();
        }
        resting.unwrap_or(watchers)
    }

    /// Serves the client until it has left.
    async fn serve_client(mut self, mut requests: Messages) {
        let mut is_asking = true;
        let mut received = None;
        while !self.outbox.is_reader_dropped() {
            if !self.outbox.is_full() {
                self.reattach();
            }
            let is_resting = self.upstream_stream.detached.borrow().contains_key(&self.client);
            let asks = Rc::clone(&self.upstream_stream.requests.borrow());
            let is_busy = asks.is_full();
            let is_creating = self.upstream_stream.coalescer.borrow().is_creating(self.client);
            if !is_resting
                && !is_creating
                && !is_busy
                && let Some(request) = received.take()
            {
                if let Err(refusal) = self.handle_request(request) {
                    return self.outbox.end(refusal.0);
                }
                continue;
            }
            tokio::select! {
                () = self.outbox.drained() => {}
                () = asks.drained(), if is_busy => {}
                request = requests.next(), if is_asking && received.is_none() => match request {
                    Ok(Some(request)) => received = Some(request),
                    // The client has ended its requests, but still reads responses.
                    Ok(None) => is_asking = false,
                    Err(status) => return self.outbox.end(Refusal::from(status).0),
                },
            }
        }
    }

    /// Attaches the client's watchers again if they were detached.
    fn reattach(&self) {
        let Some(watchers) = self.upstream_stream.detached.borrow_mut().remove(&self.client) else {
            return;
        };
        self.watches.with_coalescer(&self.upstream_stream, |coalescer| {
            coalescer.add_client(self.client, watchers)
        });
        if self.upstream_stream.key.only_client.is_some() {
            // A progress response that is in transit does not apply to these watchers.
            self.upstream_stream.reopen.notify_one();
        }
    }

    fn handle_request(&mut self, request: Bytes) -> Result<(), Refusal> {
        let request: pb::WatchRequest = read(request)?;
        let client = self.client;
        match request.request_union {
            Some(RequestUnion::CreateRequest(mut create)) => {
                let namespace = &self.watches.namespace;
                namespace.range(&mut create.key, &mut create.range_end);
                self.watches.with_coalescer(&self.upstream_stream, |coalescer| {
                    coalescer.create(client, create)
                });
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.watches.with_coalescer(&self.upstream_stream, |coalescer| {
                    coalescer.cancel(client, cancel.watch_id)
                });
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                if self.upstream_stream.key.only_client.is_none() {
                    self.use_own_stream();
                }
                self.upstream_stream.progress_pending.set(true);
                self.watches.with_coalescer(&self.upstream_stream, WatchCoalescer::ask_progress);
            }
            None => {}
        }
        Ok(())
    }

    /// Moves the client to an upstream stream of its own.
    fn use_own_stream(&mut self) {
        let key = StreamKey { only_client: Some(self.client), ..self.upstream_stream.key.clone() };
        let upstream_stream = self.watches.upstream_stream(key);
        let watchers = self.unsubscribe();
        self.upstream_stream = upstream_stream;
        self.subscribe(watchers);
    }
}
