//! Multiplexes the watch streams of many clients onto a few streams to the cluster.
//!
//! Clients with the same token share a [`BackendStream`], on which identical watches share one
//! backend watch (see [`coalesce`]). A broken stream resumes where it left off, without clients
//! noticing. A client that reads too slowly is detached until its outbox has drained.
//! Its watchers receive no events while detached, and afterwards resume where they stopped.
//!
//! A client that requests progress (as Kubernetes does) gets a dedicated stream. The progress
//! response applies to the whole stream, which therefore must not carry other clients' watchers.
//! etcd's proxy does not respond to progress requests at all.

mod coalesce;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, MessageEncoding, Status};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::BOLT_KEY_BYTES_MAX;
use pb::watch_request::RequestUnion;
use tokio::sync::Notify;
use tokio::task::spawn_local;

use crate::backend::{BackendCluster, extract_trailers};
use crate::grpc::{
    ErrorTrailers, IncomingMessages, ProxyBody, decode_message, frame_message, frame_message_head,
    message_reader,
};
use crate::metrics::ProxyMetrics;
use crate::namespace::Namespace;
use crate::outbox::{Outbox, OutboxReader};
use coalesce::{ClientId, ClientWatchers, CoalescerOutput, INVALID_WATCH_ID, WatchCoalescer};

/// Delay before a broken backend stream is reopened.
const REOPEN_DELAY: Duration = Duration::from_millis(100);
/// Interval at which a progress request is repeated until the cluster responds. The cluster
/// ignores the request while any watch on the stream is unsynced.
const PROGRESS_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Encoded events of at least this size are shared between clients instead of being copied.
const ZERO_COPY_BYTES_MIN: usize = 4 << 10;
/// Maximum size of a client's request: two keys of maximum length, plus a margin. If a member
/// rejected a larger request, all watches on the shared stream would fail.
pub(crate) const REQUEST_BYTES_MAX: usize = 4 * BOLT_KEY_BYTES_MAX;
/// The request headers that are forwarded to the cluster. As with etcd's proxy, `hasleader` is not,
/// so a watch outlasts the isolation of its member.
const FORWARDED_HEADERS: [&str; 2] = ["token", "authorization"];

/// Handles the `Watch` service, and owns all watch streams to the cluster.
pub(crate) struct WatchProxy {
    backend: Rc<BackendCluster>,
    namespace: Namespace,
    metrics: Rc<ProxyMetrics>,
    backend_streams: RefCell<BTreeMap<StreamKey, Rc<BackendStream>>>,
    last_client_id: Cell<ClientId>,
    /// Total bytes queued in the outboxes of all clients.
    queued_bytes: Rc<Cell<usize>>,
}

/// Identifies a backend stream. Clients with the same `StreamKey` share the stream.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StreamKey {
    /// The values of [`FORWARDED_HEADERS`], in the same order.
    headers: [Option<Bytes>; 2],
    /// The stream's only client, if the stream is not shared.
    dedicated_client: Option<ClientId>,
}

impl StreamKey {
    fn from_headers(headers: &HeaderMap) -> StreamKey {
        let copy_header =
            |name| headers.get(name).map(|value| Bytes::copy_from_slice(value.as_bytes()));
        StreamKey { headers: FORWARDED_HEADERS.map(copy_header), dedicated_client: None }
    }

    fn headers(&self) -> HeaderMap {
        let mut headers = crate::grpc::default_grpc_headers();
        for (name, value) in FORWARDED_HEADERS.into_iter().zip(&self.headers) {
            // The bytes come from a valid header value, so this always succeeds.
            if let Some(Ok(value)) =
                value.as_ref().map(|value| http::HeaderValue::from_bytes(value))
            {
                headers.insert(name, value);
            }
        }
        headers
    }
}

/// A watch stream to the cluster, and the clients that it serves.
struct BackendStream {
    key: StreamKey,
    coalescer: RefCell<WatchCoalescer>,
    /// The queue of requests to the cluster, which is replaced when the stream is reopened.
    requests: RefCell<Rc<Outbox>>,
    clients: RefCell<BTreeMap<ClientId, Rc<Outbox>>>,
    /// Detached watchers of clients that read too slowly.
    detached_watchers: RefCell<BTreeMap<ClientId, ClientWatchers>>,
    /// Notified when the last client has left.
    no_clients: Notify,
    /// Notified when the stream must be reopened.
    reopen_requested: Notify,
    /// Whether the client is still waiting for the response to its progress request.
    is_progress_pending: Cell<bool>,
}

impl WatchProxy {
    pub(crate) fn new(
        backend: Rc<BackendCluster>,
        namespace: Namespace,
        metrics: Rc<ProxyMetrics>,
    ) -> Rc<WatchProxy> {
        Rc::new(WatchProxy {
            backend,
            namespace,
            metrics,
            backend_streams: RefCell::default(),
            last_client_id: Cell::new(0),
            queued_bytes: Rc::default(),
        })
    }

    /// Spawns a task that serves a client's `requests`, and returns the outbox for its responses.
    pub(crate) fn serve(
        self: &Rc<Self>,
        headers: &HeaderMap,
        requests: IncomingMessages,
    ) -> Rc<Outbox> {
        let outbox = self.new_outbox();
        let client = self.last_client_id.get() + 1;
        self.last_client_id.set(client);

        let backend_stream = self.get_or_open_stream(StreamKey::from_headers(headers));
        let subscriber = WatchSubscriber {
            watches: Rc::clone(self),
            backend_stream,
            client,
            outbox: Rc::clone(&outbox),
        };
        subscriber.subscribe(ClientWatchers::default());
        spawn_local(subscriber.serve_client(requests));
        outbox
    }

    /// Returns a queue for messages to a client, within the limit that all clients share.
    pub(crate) fn new_outbox(&self) -> Rc<Outbox> {
        Rc::new(Outbox::with_shared_limit(&self.queued_bytes))
    }

    /// Returns the backend stream for this key, and opens one if there is none.
    fn get_or_open_stream(self: &Rc<Self>, key: StreamKey) -> Rc<BackendStream> {
        if let Some(backend_stream) = self.backend_streams.borrow().get(&key) {
            return Rc::clone(backend_stream);
        }

        let backend_stream = Rc::new(BackendStream {
            key: key.clone(),
            coalescer: RefCell::default(),
            requests: RefCell::default(),
            clients: RefCell::default(),
            detached_watchers: RefCell::default(),
            no_clients: Notify::new(),
            reopen_requested: Notify::new(),
            is_progress_pending: Cell::new(false),
        });
        self.backend_streams.borrow_mut().insert(key, Rc::clone(&backend_stream));
        spawn_local(Rc::clone(self).keep_stream_open(Rc::clone(&backend_stream)));
        backend_stream
    }

    /// Keeps a backend stream open as long as it has clients.
    async fn keep_stream_open(self: Rc<Self>, backend_stream: Rc<BackendStream>) {
        while !backend_stream.clients.borrow().is_empty() {
            let Some(trailers) = self.run_stream(&backend_stream).await else { continue };

            let status = trailers.status();
            if is_fatal_status(&status) {
                for outbox in backend_stream.clients.borrow().values() {
                    outbox.close(trailers.0.clone());
                }
                break;
            }

            tracing::debug!(error = %status, "restarting a watch stream");
            tokio::time::sleep(REOPEN_DELAY).await;
        }

        // No client can have joined since the last check, because nothing was awaited in between.
        self.backend_streams.borrow_mut().remove(&backend_stream.key);
    }

    /// Opens one stream and runs it until it closes. Returns its trailers, or `None` if the stream
    /// must be reopened or is no longer needed.
    async fn run_stream(&self, backend_stream: &BackendStream) -> Option<ErrorTrailers> {
        let backend_requests = Rc::<Outbox>::default();
        *backend_stream.requests.borrow_mut() = Rc::clone(&backend_requests);
        let body = ProxyBody::Requests(OutboxReader::new(&backend_requests));
        self.with_coalescer(backend_stream, WatchCoalescer::resume_watches);

        let path = Rpc::Watch.method().path;
        let receive_responses = async {
            let response = self.backend.send(path, backend_stream.key.headers(), body).await?;
            if response.headers().contains_key("grpc-status") {
                return Ok(extract_trailers(response.headers()));
            }

            let bytes_max = self.backend.options().receive_bytes_max;
            let mut messages = message_reader(
                response.into_body(),
                MessageEncoding::Identity,
                bytes_max,
                Default::default(),
            );
            while let Some(message) = messages.next().await? {
                let mut response: pb::WatchResponse = decode_message(message)?;
                let kvs = response
                    .events
                    .iter_mut()
                    .flat_map(|event| event.kv.iter_mut().chain(&mut event.prev_kv));
                self.namespace.strip_kvs(kvs);
                self.with_coalescer(backend_stream, |coalescer| {
                    coalescer.handle_response(response)
                });
            }
            Ok(extract_trailers(&messages.take_trailers().unwrap_or_default()))
        };

        let repeat_progress = async {
            loop {
                tokio::time::sleep(PROGRESS_RETRY_INTERVAL).await;
                if backend_stream.is_progress_pending.get() && !backend_requests.is_full() {
                    self.with_coalescer(backend_stream, WatchCoalescer::repeat_progress_request);
                }
            }
        };

        let trailers = tokio::select! {
            // Once the stream is unused or due to be reopened, deliver no further responses.
            biased;
            () = backend_stream.no_clients.notified() => None,
            () = backend_stream.reopen_requested.notified() => None,
            result = receive_responses => Some(result.unwrap_or_else(|error: ErrorTrailers| error)),
            () = repeat_progress, if backend_stream.key.dedicated_client.is_some() => None,
        };

        // HTTP/2 closes a stream only when both sides have finished. A member that is waiting
        // for its responses to be read would not notice otherwise, so close the request side.
        backend_requests.abort();
        trailers
    }

    /// Runs `update` on the stream's coalescer, and sends the resulting messages to the cluster
    /// and the clients.
    fn with_coalescer<T>(
        &self,
        backend_stream: &BackendStream,
        update: impl FnOnce(&mut WatchCoalescer) -> T,
    ) -> T {
        let mut coalescer = backend_stream.coalescer.borrow_mut();
        let previous_coalesced_count = coalescer.coalesced_watcher_count();
        let result = update(&mut coalescer);

        let backend_requests = backend_stream.requests.borrow();
        let clients = backend_stream.clients.borrow();
        let mut event_response_count = 0;
        // Detaching a slow client can produce more output, so repeat until there is none.
        loop {
            let outputs = coalescer.take_output();
            if outputs.is_empty() {
                break;
            }

            let mut slow_clients = Vec::new();
            for output in outputs {
                match output {
                    CoalescerOutput::SendToBackend(request) => {
                        backend_requests.push(frame_message(&[&request.encode_to_vec()]))
                    }
                    CoalescerOutput::Respond(client, response) => {
                        let Some(outbox) = clients.get(&client) else { continue };
                        event_response_count += u64::from(!response.events.is_empty());
                        let head = response.head.encode_to_vec();
                        if response.events.len() < ZERO_COPY_BYTES_MIN {
                            outbox.push(frame_message(&[&head, &response.events]));
                        } else {
                            outbox.push(frame_message_head(&head, response.events.len()));
                            outbox.push(response.events);
                        }

                        if response.head.created {
                            // The client's next request may be waiting for this response.
                            outbox.wake_writers();
                        } else if response.head.watch_id == INVALID_WATCH_ID {
                            backend_stream.is_progress_pending.set(false);
                        }
                        if outbox.is_full() {
                            slow_clients.push(client);
                        }
                    }
                    CoalescerOutput::Disconnect(client) => {
                        let message = "the watch must be restarted";
                        let error = ErrorTrailers::from(Status::new(Code::Unavailable, message));
                        if let Some(outbox) = clients.get(&client) {
                            outbox.close(error.0);
                        }
                    }
                }
            }

            for client in slow_clients {
                let mut detached_watchers = backend_stream.detached_watchers.borrow_mut();
                detached_watchers.entry(client).or_insert_with(|| coalescer.remove_client(client));
            }
        }

        self.metrics.events_coalescing.inc_by(event_response_count.saturating_sub(1));
        let coalesced_delta =
            coalescer.coalesced_watcher_count() as i64 - previous_coalesced_count as i64;
        self.metrics.watchers_coalescing.inc_by(coalesced_delta);
        result
    }
}

/// Returns whether `status` must be passed to the clients. As in clientv3, all other errors are
/// retried, because another member may succeed.
fn is_fatal_status(status: &Status) -> bool {
    let retryable_codes = [Code::Ok, Code::Unavailable, Code::Internal, Code::Canceled];
    !retryable_codes.contains(&status.code)
}

/// A client's subscription to a backend stream, which is removed when dropped.
struct WatchSubscriber {
    watches: Rc<WatchProxy>,
    backend_stream: Rc<BackendStream>,
    client: ClientId,
    outbox: Rc<Outbox>,
}

impl Drop for WatchSubscriber {
    fn drop(&mut self) {
        self.unsubscribe();
    }
}

impl WatchSubscriber {
    fn subscribe(&self, watchers: ClientWatchers) {
        self.backend_stream.clients.borrow_mut().insert(self.client, Rc::clone(&self.outbox));
        self.watches.with_coalescer(&self.backend_stream, |coalescer| {
            coalescer.add_client(self.client, watchers)
        });
    }

    fn unsubscribe(&self) -> ClientWatchers {
        let watchers = self
            .watches
            .with_coalescer(&self.backend_stream, |coalescer| coalescer.remove_client(self.client));
        let detached_watchers =
            self.backend_stream.detached_watchers.borrow_mut().remove(&self.client);

        let mut clients = self.backend_stream.clients.borrow_mut();
        clients.remove(&self.client);
        if clients.is_empty() {
            self.backend_stream.no_clients.notify_one();
        }
        detached_watchers.unwrap_or(watchers)
    }

    /// Handles the client's requests until it disconnects.
    async fn serve_client(mut self, mut requests: IncomingMessages) {
        let mut is_client_sending = true;
        let mut pending_request = None;
        while !self.outbox.is_reader_dropped() {
            if !self.outbox.is_full() {
                self.reattach_watchers();
            }

            let is_detached =
                self.backend_stream.detached_watchers.borrow().contains_key(&self.client);
            let backend_requests = Rc::clone(&self.backend_stream.requests.borrow());
            let is_backend_queue_full = backend_requests.is_full();
            let has_pending_create =
                self.backend_stream.coalescer.borrow().has_pending_create(self.client);
            if !is_detached
                && !has_pending_create
                && !is_backend_queue_full
                && let Some(request) = pending_request.take()
            {
                if let Err(trailers) = self.handle_request(request) {
                    self.outbox.close(trailers.0);
                    return;
                }
                continue;
            }

            let can_read_request = is_client_sending && pending_request.is_none();
            tokio::select! {
                () = self.outbox.wait_until_drained() => {}
                () = backend_requests.wait_until_drained(), if is_backend_queue_full => {}
                result = requests.next(), if can_read_request => match result {
                    Ok(Some(request)) => pending_request = Some(request),
                    // The client has half-closed the stream, but still reads responses.
                    Ok(None) => is_client_sending = false,
                    Err(status) => {
                        self.outbox.close(ErrorTrailers::from(status).0);
                        return;
                    }
                },
            }
        }
    }

    /// Attaches the client's watchers again if they were detached.
    fn reattach_watchers(&self) {
        let Some(watchers) =
            self.backend_stream.detached_watchers.borrow_mut().remove(&self.client)
        else {
            return;
        };

        self.watches.with_coalescer(&self.backend_stream, |coalescer| {
            coalescer.add_client(self.client, watchers)
        });
        if self.backend_stream.key.dedicated_client.is_some() {
            // A progress response in transit does not cover the reattached watchers, so reopen
            // the stream to discard it.
            self.backend_stream.reopen_requested.notify_one();
        }
    }

    fn handle_request(&mut self, request: Bytes) -> Result<(), ErrorTrailers> {
        let pb::WatchRequest { request_union } = decode_message(request)?;
        let client = self.client;
        match request_union {
            Some(RequestUnion::CreateRequest(mut create_request)) => {
                let namespace = &self.watches.namespace;
                namespace.prefix_range(&mut create_request.key, &mut create_request.range_end);
                self.watches.with_coalescer(&self.backend_stream, |coalescer| {
                    coalescer.create_watcher(client, create_request)
                });
            }
            Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })) => {
                self.watches.with_coalescer(&self.backend_stream, |coalescer| {
                    coalescer.cancel_watcher(client, watch_id)
                });
            }
            Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})) => {
                if self.backend_stream.key.dedicated_client.is_none() {
                    self.move_to_dedicated_stream();
                }
                self.backend_stream.is_progress_pending.set(true);
                self.watches.with_coalescer(&self.backend_stream, |coalescer| {
                    coalescer.request_progress(client)
                });
            }
            None => {}
        }
        Ok(())
    }

    /// Moves the client to a backend stream of its own.
    fn move_to_dedicated_stream(&mut self) {
        let key =
            StreamKey { dedicated_client: Some(self.client), ..self.backend_stream.key.clone() };
        let backend_stream = self.watches.get_or_open_stream(key);
        let watchers = self.unsubscribe();
        self.backend_stream = backend_stream;
        self.subscribe(watchers);
    }
}
