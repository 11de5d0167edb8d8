//! Connections to the cluster's members, over which calls are distributed round-robin.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::rt::Executor;
use hyper_util::rt::{TokioIo, TokioTimer};
use mainstay_client::{ClientOptions, ConnectError, Dialer, FRAME_BYTES_MAX};
use mainstay_connections::{
    AdmissionControl, ConnectionAdmission, MessageReservation, STREAM_WINDOW_BYTES,
};
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, MessageEncoding, Status, failover, timeout};
use mainstay_limits::memory::MemoryBudget;
use mainstay_proto::Message;
use mainstay_types::limits::RESET_CALLS_MAX;
use tokio::sync::{Notify, Semaphore};
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::Instant;

use crate::grpc::{
    ErrorTrailers, ProxyBody, connection_lost_status, decode_message, default_grpc_headers,
    message_reader,
};

/// Timeout for connecting to a member. The value matches etcd's proxy.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial delay of the exponential backoff between attempts to connect to a member.
const REDIAL_DELAY_MIN: Duration = Duration::from_millis(100);
const REDIAL_DELAY_MAX: Duration = Duration::from_secs(3);
/// The connection's flow control window. It is effectively unlimited, because otherwise one client
/// that does not read its response would block all others.
const CONNECTION_WINDOW: u32 = i32::MAX as u32;
/// How long a call continues after its client has canceled it. Canceling immediately could slow
/// down all clients: they share one connection, and members throttle an unauthenticated connection
/// that resets many unprocessed calls. The delay is short, because a canceled lock request must not
/// acquire the lock.
const CANCEL_DELAY: Duration = Duration::from_millis(100);
/// Replaces [`CANCEL_DELAY`] for small `KV` calls, which always finish on their own. A member that
/// stalls for less than this time does not find a burst of stream resets when it resumes.
const KV_CANCEL_DELAY: Duration = Duration::from_secs(10);
/// Maximum size of a request that qualifies for [`KV_CANCEL_DELAY`]. It is small, because a
/// canceled request no longer counts against any memory budget.
const CANCELED_KV_BYTES_MAX: usize = 8 << 10;
/// Limits how many canceled calls may use [`KV_CANCEL_DELAY`] concurrently.
static CANCELED_KV_CALLS: Semaphore = Semaphore::const_new(RESET_CALLS_MAX / 8);
const TIMEOUT_HEADER: &str = "grpc-timeout";
/// Timeout for the proxy's own calls. The value matches clientv3's endpoint sync.
const INTERNAL_CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Connections to all members, which reconnect automatically.
pub(crate) struct BackendCluster {
    options: ClientOptions,
    /// `None` disables keepalive pings; `Some(true)` pings idle connections too.
    keepalive_pings: Option<bool>,
    members: RefCell<Vec<Rc<BackendMember>>>,
    next_index: Cell<usize>,
    /// Notified when any member has connected.
    member_connected: Rc<Notify>,
    /// Accounts for the memory of responses until they have been copied for their clients.
    pub(crate) admission: Rc<ConnectionAdmission>,
}

struct BackendMember {
    endpoint: String,
    dialer: Dialer,
    /// The current connection, which may have closed since.
    sender: RefCell<Option<SendRequest<ProxyBody>>>,
    task: RefCell<Option<AbortHandle>>,
}

/// A member and its connection.
type SelectedMember = (Rc<BackendMember>, SendRequest<ProxyBody>);

impl Drop for BackendCluster {
    fn drop(&mut self) {
        for member in self.members.borrow().iter() {
            member.disconnect();
        }
    }
}

impl BackendCluster {
    /// Starts connecting to all `endpoints`. If `keepalive_pings` is set, members are pinged at
    /// the interval in `options`; `Some(true)` pings idle connections too.
    ///
    /// # Errors
    /// Fails if an endpoint or a certificate is invalid.
    pub(crate) fn start(
        endpoints: &[String],
        options: ClientOptions,
        keepalive_pings: Option<bool>,
        budget: &Arc<MemoryBudget>,
    ) -> Result<BackendCluster, ConnectError> {
        let control = AdmissionControl::new(Arc::clone(budget), 1, Duration::ZERO);
        let admission = Rc::new(ConnectionAdmission::new(&Arc::new(control), ""));
        admission.mark_trusted();

        let backend = BackendCluster {
            options,
            keepalive_pings,
            members: RefCell::default(),
            next_index: Cell::new(0),
            member_connected: Rc::default(),
            admission,
        };
        backend.set_endpoints(endpoints)?;
        Ok(backend)
    }

    /// Returns the endpoints of the members.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.members.borrow().iter().map(|member| member.endpoint.clone()).collect()
    }

    /// Returns the endpoint whose metrics the proxy serves: the first connected member, or the
    /// first member if none is connected.
    ///
    /// This ignores the round-robin order, because counters would jump if consecutive scrapes
    /// reached different members. etcd's proxy also keeps to one member.
    pub(crate) fn metrics_endpoint(&self) -> Option<String> {
        let members = self.members.borrow();
        let member =
            members.iter().find(|member| member.open_sender().is_some()).or(members.first())?;
        Some(member.endpoint.clone())
    }

    pub(crate) fn options(&self) -> &ClientOptions {
        &self.options
    }

    /// Connects to new endpoints, and drops the connections to removed ones.
    ///
    /// # Errors
    /// Fails without changing anything if an endpoint or a certificate is invalid.
    pub(crate) fn set_endpoints(&self, endpoints: &[String]) -> Result<(), ConnectError> {
        let mut members = Vec::new();
        for endpoint in endpoints {
            let existing_member =
                self.members.borrow().iter().find(|member| member.endpoint == *endpoint).cloned();
            members.push(match existing_member {
                Some(existing_member) => existing_member,
                None => Rc::new(BackendMember {
                    endpoint: endpoint.clone(),
                    dialer: Dialer::new(endpoint, &self.options)?,
                    sender: RefCell::default(),
                    task: RefCell::default(),
                }),
            });
        }

        for member in &members {
            let mut task = member.task.borrow_mut();
            if task.is_none() {
                tracing::info!(endpoint = member.endpoint, "added an endpoint");
                let connection_loop = keep_connected(
                    Rc::clone(member),
                    Rc::clone(&self.member_connected),
                    self.options.clone(),
                    self.keepalive_pings,
                );
                *task = Some(spawn_local(connection_loop).abort_handle());
            }
        }

        for old_member in self.members.replace(members) {
            if !endpoints.contains(&old_member.endpoint) {
                tracing::info!(endpoint = old_member.endpoint, "removed an endpoint");
                old_member.disconnect();
            }
        }
        Ok(())
    }

    /// Selects the next connected member in round-robin order, for a call with these `headers`.
    ///
    /// If there is none, it waits, like etcd's proxy. An error would fail writes during a short
    /// restart, and let clients retry without a pause. The wait is deducted from the call's timeout.
    ///
    /// # Errors
    /// Fails when that timeout expires. A client that is frozen or cut off cannot cancel the call,
    /// and its write must not overwrite later ones once the cluster is back.
    async fn select_member(&self, headers: &mut HeaderMap) -> Result<SelectedMember, Status> {
        if let Some(member) = self.try_select_member() {
            return Ok(member);
        }

        let wait_for_member = async {
            loop {
                self.member_connected.notified().await;
                if let Some(member) = self.try_select_member() {
                    return member;
                }
            }
        };
        let timeout_header = headers.get(TIMEOUT_HEADER);
        let Some(Ok(call_timeout)) = timeout_header.map(|value| timeout::parse(value.as_bytes()))
        else {
            return Ok(wait_for_member.await);
        };

        let started_at = Instant::now();
        let result = tokio::time::timeout(call_timeout, wait_for_member).await;
        let remaining_time = call_timeout.checked_sub(started_at.elapsed());
        let (Ok(member), Some(remaining_time)) = (result, remaining_time) else {
            return Err(Status::deadline_exceeded());
        };
        headers.insert(TIMEOUT_HEADER, timeout::encode(remaining_time));
        Ok(member)
    }

    fn try_select_member(&self) -> Option<SelectedMember> {
        let members = self.members.borrow();
        (0..members.len()).find_map(|_| {
            let index = self.next_index.get() % members.len();
            self.next_index.set(index + 1);
            Some((Rc::clone(&members[index]), members[index].open_sender()?))
        })
    }

    /// Sends a call to the next member that is available. If all turn it away, it waits for one of
    /// them. At most one member executes it.
    pub(crate) async fn send(
        &self,
        path: &str,
        headers: HeaderMap,
        body: ProxyBody,
    ) -> Result<Response<Incoming>, Status> {
        // A stream of requests cannot be repeated. Nor may a member move a watch stream, because its
        // clients have not asked for that, and a compaction could overtake them meanwhile.
        let member_count = self.members.borrow().len();
        let (ProxyBody::Buffered { head, rest, .. }, 2..) = (&body, member_count) else {
            return Ok(self.send_to_next_member(path, headers, body).await?.1);
        };
        for _ in 0..member_count {
            let mut headers = headers.clone();
            headers.insert(failover::HEADER, HeaderValue::from_static("true"));
            let body =
                ProxyBody::Buffered { head: head.clone(), rest: rest.clone(), trailers: None };
            let (member, response) = self.send_to_next_member(path, headers, body).await?;

            let message = response.headers().get("grpc-message");
            if message.is_none_or(|message| message != failover::TURNED_AWAY_MESSAGE) {
                return Ok(response);
            }
            self.continue_after(&member);
        }
        Ok(self.send_to_next_member(path, headers, body).await?.1)
    }

    /// Makes the member that follows `member` the next one. Other calls have moved the rotation on,
    /// so it could otherwise select the same member again.
    fn continue_after(&self, member: &Rc<BackendMember>) {
        let index = self.members.borrow().iter().position(|other| Rc::ptr_eq(other, member));
        self.next_index.set(index.map_or(0, |index| index + 1));
    }

    /// Sends a call to the next connected member, and returns that member and its response.
    async fn send_to_next_member(
        &self,
        path: &str,
        headers: HeaderMap,
        body: ProxyBody,
    ) -> Result<(Rc<BackendMember>, Response<Incoming>), Status> {
        let has_small_body = matches!(
            &body,
            ProxyBody::Buffered { head, rest, .. } if head.len() + rest.len() <= CANCELED_KV_BYTES_MAX
        );
        let is_small_kv_call = path.starts_with("/etcdserverpb.KV/") && has_small_body;
        let mut request = Request::new(body);
        *request.method_mut() = http::Method::POST;
        *request.headers_mut() = headers;

        loop {
            let (member, mut sender) = self.select_member(request.headers_mut()).await?;
            *request.uri_mut() = request_uri(&member.dialer, path)
                .map_err(|error| Status::internal(error.to_string()))?;

            let response_future = Box::pin(sender.try_send_request(request));
            let call = PendingCall { response: Some(response_future), is_small_kv_call };
            match call.await {
                Ok(response) => return Ok((member, response)),
                Err(mut error) => match error.take_message() {
                    // The request was never sent, so it is safe to try another member.
                    Some(unsent_request) => request = unsent_request,
                    None => return Err(connection_lost_status(&error.into_error())),
                },
            }
            tokio::task::yield_now().await;
        }
    }

    async fn read_unary_response(&self, response: Response<Incoming>) -> Result<Bytes, CallError> {
        if response.headers().contains_key("grpc-status") {
            return Err(CallError::Rejected(extract_trailers(response.headers())));
        }

        let mut messages = message_reader(
            response.into_body(),
            MessageEncoding::Identity,
            self.options.receive_bytes_max,
            MessageReservation::for_responses(&self.admission),
        );
        let mut last_message = None;
        while let Some(message) = messages.next().await.map_err(CallError::Transport)? {
            last_message = Some(message);
        }

        let trailers = messages.take_trailers().unwrap_or_default();
        match last_message {
            Some(last_message) if trailers.get("grpc-status").is_some_and(|code| code == "0") => {
                Ok(last_message)
            }
            _ => Err(CallError::Rejected(extract_trailers(&trailers))),
        }
    }

    /// Sends a unary call on the proxy's own behalf, without a client's token.
    ///
    /// # Errors
    /// Fails if the cluster rejects the call or does not respond in time.
    pub(crate) async fn send_internal_request<R: Message + Default>(
        &self,
        rpc: Rpc,
        request: &impl Message,
    ) -> Result<R, ErrorTrailers> {
        let request = request.encode_to_vec().into();
        let headers = default_grpc_headers();
        let call = self.send_unary(rpc.method().path, &headers, &request, false);
        let result = tokio::time::timeout(INTERNAL_CALL_TIMEOUT, call).await;
        decode_message(result.unwrap_or_else(|_| Err(Status::deadline_exceeded().into()))?)
    }

    /// Sends a unary call. If `is_retryable` is set and the connection breaks, the call is retried
    /// on the next member.
    ///
    /// # Errors
    /// Fails if the message is too large, the cluster rejects it, or the connection breaks.
    pub(crate) async fn send_unary(
        &self,
        path: &str,
        headers: &HeaderMap,
        message: &Bytes,
        is_retryable: bool,
    ) -> Result<Bytes, ErrorTrailers> {
        let mut remaining_retries = if is_retryable { self.members.borrow().len() } else { 0 };
        let bytes_max = self.options.send_bytes_max;
        if message.len() > bytes_max {
            let reason = format!(
                "trying to send message larger than max ({} vs. {bytes_max})",
                message.len()
            );
            return Err(Status::new(Code::ResourceExhausted, reason).into());
        }

        loop {
            let body = ProxyBody::request(message.clone());
            let transport_error = match self.send(path, headers.clone(), body).await {
                Ok(response) => match self.read_unary_response(response).await {
                    Err(CallError::Transport(status)) => status,
                    Err(CallError::Rejected(trailers)) => return Err(trailers),
                    Ok(message) => return Ok(message),
                },
                Err(status) => status,
            };
            if remaining_retries == 0 || transport_error.code != Code::Unavailable {
                return Err(transport_error.into());
            }
            remaining_retries -= 1;
        }
    }
}

/// Distinguishes a response that could not be read from an error that the member returned.
enum CallError {
    Transport(Status),
    Rejected(ErrorTrailers),
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Incoming>, SendError>>>>;
type SendError = TrySendError<Request<ProxyBody>>;

/// A call that awaits its response. If dropped, the call continues for [`CANCEL_DELAY`].
struct PendingCall {
    response: Option<ResponseFuture>,
    /// Whether the call may continue for [`KV_CANCEL_DELAY`] instead.
    is_small_kv_call: bool,
}

impl Future for PendingCall {
    type Output = Result<Response<Incoming>, SendError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(response_future) = &mut self.response else { return Poll::Pending };
        let poll = response_future.as_mut().poll(cx);
        if poll.is_ready() {
            self.response = None;
        }
        poll
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if let Some(response_future) = self.response.take() {
            let permit = CANCELED_KV_CALLS.try_acquire().ok().filter(|_| self.is_small_kv_call);
            let delay = if permit.is_some() { KV_CANCEL_DELAY } else { CANCEL_DELAY };
            spawn_local(async move {
                // The client is gone, so the response is discarded.
                let _ = tokio::time::timeout(delay, response_future).await;
                drop(permit);
            });
        }
    }
}

/// Extracts the `grpc-*` headers of a finished call, to be forwarded to the client.
pub(crate) fn extract_trailers(headers: &HeaderMap) -> ErrorTrailers {
    let mut trailers: HeaderMap = headers
        .iter()
        .filter(|(name, _)| name.as_str().starts_with("grpc-"))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    if !trailers.contains_key("grpc-status") {
        let message = "the member ended the call without a status";
        trailers.extend(mainstay_grpc::encode_trailers(&Err(Status::internal(message))));
    }
    ErrorTrailers(trailers)
}

impl BackendMember {
    /// Returns the connection, unless it is closed.
    fn open_sender(&self) -> Option<SendRequest<ProxyBody>> {
        self.sender.borrow().clone().filter(|sender| !sender.is_closed())
    }

    fn disconnect(&self) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
        self.sender.take();
    }
}

/// Keeps a member connected until it is removed.
async fn keep_connected(
    member: Rc<BackendMember>,
    member_connected: Rc<Notify>,
    options: ClientOptions,
    keepalive_pings: Option<bool>,
) {
    let endpoint = &member.endpoint;
    let mut redial_delay = REDIAL_DELAY_MIN;
    let mut last_dial_error = None;
    loop {
        let started_at = Instant::now();
        let mut was_connection_stable = false;
        match connect(&member.dialer, &options, keepalive_pings).await {
            Ok((sender, connection)) => {
                last_dial_error = None;
                member.sender.replace(Some(sender));
                member_connected.notify_waiters();

                let result = connection.await;
                member.sender.take();
                was_connection_stable = started_at.elapsed() > REDIAL_DELAY_MAX;
                let error = result
                    .err()
                    .map_or("the connection was closed".to_owned(), |error| error.to_string());
                tracing::warn!(endpoint, error, "lost the connection to a member");
            }
            Err(error) => {
                // Clients only wait meanwhile, so the log must give the reason.
                let error = error.to_string();
                if last_dial_error.as_ref() != Some(&error) {
                    tracing::warn!(endpoint, error, "a member does not respond");
                }
                last_dial_error = Some(error);
            }
        }

        // Redial immediately if the connection had been working for a while.
        if was_connection_stable {
            redial_delay = REDIAL_DELAY_MIN;
        } else {
            tokio::time::sleep(redial_delay).await;
            redial_delay = (redial_delay * 2).min(REDIAL_DELAY_MAX);
        }
    }
}

/// Why a connection to a member could not be established.
#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error(transparent)]
    Socket(#[from] std::io::Error),
    #[error(transparent)]
    Http2(#[from] hyper::Error),
    #[error(transparent)]
    Uri(#[from] http::Error),
    /// The member closed the connection without an error.
    #[error("")]
    Closed,
    #[error("the member does not respond")]
    Timeout,
}

/// A future that drives an HTTP/2 connection until it closes.
type ConnectionFuture = Pin<Box<dyn Future<Output = hyper::Result<()>>>>;

async fn connect(
    dialer: &Dialer,
    options: &ClientOptions,
    keepalive_pings: Option<bool>,
) -> Result<(SendRequest<ProxyBody>, ConnectionFuture), DialError> {
    let deadline = Instant::now() + DIAL_TIMEOUT;
    let connect_and_probe = async {
        let socket = dialer.dial(deadline).await?;
        let mut builder = http2::Builder::new(LocalExecutor);
        builder
            .timer(TokioTimer::new())
            // Clients that cancel calls must not end the connection for others.
            .max_local_error_reset_streams(None)
            .max_concurrent_reset_streams(RESET_CALLS_MAX / 2)
            .max_frame_size(FRAME_BYTES_MAX)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(keepalive_pings.map(|_| options.keepalive_time))
            .keep_alive_timeout(options.keepalive_timeout)
            .keep_alive_while_idle(keepalive_pings.unwrap_or(false));
        let (mut sender, connection) = builder.handshake(TokioIo::new(socket)).await?;

        // Probe the connection with a call, because the kernel accepts connections even for a
        // frozen process. Any response counts as success.
        let mut request = Request::new(ProxyBody::request(Bytes::new()));
        *request.method_mut() = http::Method::POST;
        *request.headers_mut() = default_grpc_headers();
        *request.uri_mut() = request_uri(dialer, Rpc::HealthCheck.method().path)?;

        let mut connection = Box::pin(connection);
        tokio::select! {
            result = &mut connection => {
                return Err(result.err().map_or(DialError::Closed, DialError::Http2));
            }
            response = sender.send_request(request) => response?,
        };
        Ok((sender, connection as ConnectionFuture))
    };

    tokio::time::timeout_at(deadline, connect_and_probe).await.unwrap_or(Err(DialError::Timeout))
}

fn request_uri(dialer: &Dialer, path: &str) -> Result<Uri, http::Error> {
    let (scheme, authority) = dialer.scheme_and_authority();
    Uri::builder().scheme(scheme).authority(authority).path_and_query(path).build()
}

/// Executor that runs hyper's tasks on the current thread.
#[derive(Clone, Copy)]
pub(crate) struct LocalExecutor;

impl<F: Future + 'static> Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        // Box the future first, because it can be large and spawning moves it several times.
        let future = Box::pin(future);
        spawn_local(async move {
            future.await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn call_waits_for_unreachable_cluster_until_its_timeout() {
        let test = async {
            let endpoints = ["127.0.0.1:1".to_owned()];
            let budget = MemoryBudget::for_tests();
            let backend =
                BackendCluster::start(&endpoints, ClientOptions::default(), None, &budget)
                    .expect("the endpoint is valid");
            let mut headers = HeaderMap::new();
            headers.insert(TIMEOUT_HEADER, HeaderValue::from_static("50m"));

            let result = backend.select_member(&mut headers).await;

            assert_eq!(result.err(), Some(Status::deadline_exceeded()));
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }

    #[tokio::test]
    async fn proxy_serves_metrics_of_first_connected_member() {
        let test = async {
            // The client's side of the handshake completes without a response from the server.
            let (client_io, _server_io) = tokio::io::duplex(1 << 16);
            let handshake = http2::handshake(LocalExecutor, TokioIo::new(client_io));
            let (sender, _connection) = handshake.await.expect("the preface fits in the buffer");

            // Nothing below awaits, so the tasks that dial the members never change their state.
            let endpoints = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"].map(str::to_owned);
            let options = ClientOptions::default();
            let backend =
                BackendCluster::start(&endpoints, options, None, &MemoryBudget::for_tests())
                    .expect("the endpoints are valid");
            assert_eq!(backend.metrics_endpoint().as_ref(), Some(&endpoints[0]));

            let members = backend.members.borrow().clone();
            members[1].sender.replace(Some(sender.clone()));
            members[2].sender.replace(Some(sender));

            // Calls advance the round-robin order, which must not affect the choice.
            for _ in 0..endpoints.len() {
                assert_eq!(backend.metrics_endpoint().as_ref(), Some(&endpoints[1]));
                assert!(backend.try_select_member().is_some());
            }
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}
