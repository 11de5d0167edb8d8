//! Connections to the members of the cluster, and calls that go to the members in turn.

use std::cell::{Cell, RefCell};
use std::convert::identity;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::rt::Executor;
use hyper_util::rt::{TokioIo, TokioTimer};
use mainstay_client::{ConnectError, Dialer, Options};
use mainstay_connections::{Admission, AdmissionControl, MessageReservation, stream_window};
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Code, Encoding, Status};
use mainstay_limits::memory::Budget;
use mainstay_proto::Message;
use mainstay_types::limits::RESET_CALLS_MAX;
use tokio::sync::{Notify, Semaphore};
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::Instant;

use crate::grpc::{Body, Refusal, framed, lost, messages, own_headers, read};

/// Timeout for connecting to a member, and for a call that waits for a connection (as for Go's
/// client in etcd's proxy).
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// First and longest pause before a member that did not answer is dialed again.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));
/// Flow control window of a connection. It has no effective limit, or a client that does not read
/// its response would block all others.
const CONNECTION_WINDOW: u32 = i32::MAX as u32;
/// Time for which a call continues after its client has canceled it. Members slow down untrusted
/// connections that reset many unprocessed calls, and all clients share the connection. The time is
/// short, because a canceled lock request must not get the lock.
const CANCEL_DELAY: Duration = Duration::from_millis(100);
/// The same for small calls of the KV service, which end by themselves. A member that pauses for
/// less than this time finds no resets behind such calls.
const KV_CANCEL_DELAY: Duration = Duration::from_secs(10);
/// Maximum length of a request that gets [`KV_CANCEL_DELAY`]. No budget counts it any more.
const CANCELED_KV_BYTES_MAX: usize = 8 << 10;
/// Permits of the canceled calls that get [`KV_CANCEL_DELAY`].
static CANCELED_KV_CALLS: Semaphore = Semaphore::const_new(RESET_CALLS_MAX / 8);
/// Timeout for the proxy's own calls (as for a sync in clientv3).
const OWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Connections to all members, which reconnect by themselves.
pub(crate) struct Upstream {
    options: Options,
    /// Whether members are pinged also without calls in progress; `None` never pings.
    pings: Option<bool>,
    members: RefCell<Vec<Rc<UpstreamMember>>>,
    next: Cell<usize>,
    /// Holds the memory of replies, until they are copied for their clients.
    admission: Rc<Admission>,
}

struct UpstreamMember {
    endpoint: String,
    dialer: Dialer,
    link: RefCell<Connection>,
    /// Notified when the state of the link changes.
    changed: Rc<Notify>,
    task: RefCell<Option<AbortHandle>>,
}

/// A member and its connection.
type SelectedMember = (Rc<UpstreamMember>, SendRequest<Body>);

enum Connection {
    Dialling,
    Up(SendRequest<Body>),
    /// The last connection failed, for this reason.
    Failed(String),
}

impl Drop for Upstream {
    fn drop(&mut self) {
        self.members.borrow().iter().for_each(|member| member.disconnect());
    }
}

impl Upstream {
    /// Starts to connect to all of `endpoints`. With `pings`, the members are pinged as `options`
    /// say; if the value is true, also without calls in progress.
    ///
    /// # Errors
    /// An endpoint or a certificate cannot be used.
    pub(crate) fn start(
        endpoints: &[String],
        options: Options,
        pings: Option<bool>,
        budget: &Arc<Budget>,
    ) -> Result<Upstream, ConnectError> {
        let members = RefCell::default();
        let turn = Cell::new(0);
        let control = AdmissionControl::new(Arc::clone(budget), 1, Duration::ZERO);
        let admission = Rc::new(Admission::new(&Arc::new(control), ""));
        admission.mark_trusted();
        let upstream = Upstream { options, pings, members, next: turn, admission };
        upstream.set_endpoints(endpoints)?;
        Ok(upstream)
    }

    /// Returns the endpoints of the members.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.members.borrow().iter().map(|member| member.endpoint.clone()).collect()
    }

    /// Returns a number that grows with every call.
    pub(crate) fn next_number(&self) -> usize {
        self.next.get()
    }

    /// Returns the connection options.
    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    /// Connects to new endpoints, and drops the connections to removed ones.
    ///
    /// # Errors
    /// An endpoint or a certificate cannot be used. Then nothing changes.
    pub(crate) fn set_endpoints(&self, endpoints: &[String]) -> Result<(), ConnectError> {
        let mut members = Vec::new();
        let changed = self.members.borrow().first().map(|member| Rc::clone(&member.changed));
        let changed = changed.unwrap_or_default();
        for endpoint in endpoints {
            let known = self.members.borrow().iter().find(|m| m.endpoint == *endpoint).cloned();
            members.push(match known {
                Some(known) => known,
                None => Rc::new(UpstreamMember {
                    endpoint: endpoint.clone(),
                    dialer: Dialer::new(endpoint, &self.options)?,
                    link: RefCell::new(Connection::Dialling),
                    changed: Rc::clone(&changed),
                    task: RefCell::default(),
                }),
            });
        }
        let window = stream_window(self.admission.client().budget());
        for member in &members {
            let mut task = member.task.borrow_mut();
            let keeping =
                || keep_connected(Rc::clone(member), self.options.clone(), (self.pings, window));
            task.get_or_insert_with(|| spawn_local(keeping()).abort_handle());
        }
        for old in self.members.replace(members) {
            if !endpoints.contains(&old.endpoint) {
                old.disconnect();
            }
        }
        Ok(())
    }

    /// Returns a connection to the next member in turn. While no member is connected, waits for
    /// those that are being dialed.
    async fn next(&self) -> Result<SelectedMember, Status> {
        let waiting = async {
            loop {
                // Subscribe before the check, so that no change is missed.
                let changed = self.members.borrow().first().map(|m| Rc::clone(&m.changed));
                let changed = changed.as_ref().map(|changed| changed.notified());
                match self.pick() {
                    Ok(Some(found)) => return Ok(found),
                    Ok(None) => {}
                    Err(status) => return Err(status),
                }
                match changed {
                    Some(changed) => changed.await,
                    None => return Err(Status::new(Code::Unavailable, "there are no endpoints")),
                }
            }
        };
        let timeout = tokio::time::timeout(DIAL_TIMEOUT, waiting).await;
        let silent = |_| Err(Status::new(Code::Unavailable, "no member of the cluster responds"));
        timeout.map_or_else(silent, identity)
    }

    /// Returns the next connected member, or `None` while some are being dialed.
    fn pick(&self) -> Result<Option<SelectedMember>, Status> {
        let members = self.members.borrow();
        let mut why = String::new();
        let mut is_dialling = false;
        for _ in 0..members.len() {
            let turn = self.next.get() % members.len();
            self.next.set(turn + 1);
            match &*members[turn].link.borrow() {
                Connection::Up(sender) if !sender.is_closed() => {
                    return Ok(Some((Rc::clone(&members[turn]), sender.clone())));
                }
                // The connection is closed, but the member's task has not noticed yet.
                Connection::Up(_) | Connection::Dialling => is_dialling = true,
                Connection::Failed(error) => why = format!("{}: {error}", members[turn].endpoint),
            }
        }
        if is_dialling {
            return Ok(None);
        }
        let text = format!("no member of the cluster responds; {why}");
        Err(Status::new(Code::Unavailable, text))
    }

    /// Sends a call to the first member that accepts it. The call is never sent to two members.
    pub(crate) async fn send(
        &self,
        path: &str,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Response<Incoming>, Status> {
        let is_small_kv = path.starts_with("/etcdserverpb.KV/")
            && matches!(&body, Body::Whole(Some(bytes), _) if bytes.len() <= CANCELED_KV_BYTES_MAX);
        let mut request = Request::new(body);
        *request.method_mut() = http::Method::POST;
        *request.headers_mut() = headers;
        loop {
            let (member, mut sender) = self.next().await?;
            *request.uri_mut() =
                uri(&member.dialer, path).map_err(|e| Status::internal(e.to_string()))?;
            let answering = Box::pin(sender.try_send_request(request));
            let call = PendingCall { response: Some(answering), is_small_kv };
            match call.await {
                Ok(response) => return Ok(response),
                Err(mut error) => match error.take_message() {
                    // The request was not sent, so another member may get it.
                    Some(unsent) => request = unsent,
                    None => return Err(lost(&error.into_error())),
                },
            }
            tokio::task::yield_now().await;
        }
    }

    async fn one_message(&self, response: Response<Incoming>) -> Result<Bytes, CallError> {
        if response.headers().contains_key("grpc-status") {
            return Err(CallError::Refused(refusal(response.headers())));
        }
        let form = (Encoding::Identity, self.options.receive_bytes_max);
        let mut messages = messages(
            response.into_body(),
            form,
            MessageReservation::for_responses(&self.admission),
        );
        let mut answer = None;
        while let Some(message) = messages.next().await.map_err(CallError::Lost)? {
            answer = Some(message);
        }
        let trailers = messages.trailers().unwrap_or_default();
        match answer {
            Some(answer) if trailers.get("grpc-status").is_some_and(|code| code == "0") => {
                Ok(answer)
            }
            _ => Err(CallError::Refused(refusal(&trailers))),
        }
    }

    /// Sends a call of the proxy itself, without a client's token.
    ///
    /// # Errors
    /// The cluster refuses the call, or does not reply in time.
    pub(crate) async fn request<A: Message + Default>(
        &self,
        rpc: Rpc,
        request: &impl Message,
    ) -> Result<A, Refusal> {
        let request = request.encode_to_vec().into();
        let headers = own_headers();
        let asking = self.unary(rpc.method().path, &headers, &request, false);
        let answer = tokio::time::timeout(OWN_TIMEOUT, asking).await;
        read(answer.unwrap_or_else(|_| Err(Status::deadline_exceeded().into()))?)
    }

    /// Sends a call with one message and one reply. If the call is repeatable and the member's
    /// connection breaks, the next member gets it.
    ///
    /// # Errors
    /// The cluster refuses the call.
    pub(crate) async fn unary(
        &self,
        path: &str,
        headers: &HeaderMap,
        message: &Bytes,
        may_repeat: bool,
    ) -> Result<Bytes, Refusal> {
        let mut left = if may_repeat { self.members.borrow().len() } else { 0 };
        let max = self.options.send_bytes_max;
        if message.len() > max {
            let text =
                format!("trying to send message larger than max ({} vs. {max})", message.len());
            return Err(Status::new(Code::ResourceExhausted, text).into());
        }
        loop {
            let body = Body::Whole(Some(framed(&[message])), None);
            let refused = match self.send(path, headers.clone(), body).await {
                Ok(response) => match self.one_message(response).await {
                    Err(CallError::Lost(status)) => status,
                    Err(CallError::Refused(refusal)) => return Err(refusal),
                    Ok(message) => return Ok(message),
                },
                Err(status) => status,
            };
            if left == 0 || refused.code != Code::Unavailable {
                return Err(refused.into());
            }
            left -= 1;
        }
    }
}

/// Reason why a call failed.
enum CallError {
    Lost(Status),
    Refused(Refusal),
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Incoming>, Unsent>>>>;
type Unsent = TrySendError<Request<Body>>;

/// Call without a reply yet. If it is dropped, the call continues for [`CANCEL_DELAY`].
struct PendingCall {
    response: Option<ResponseFuture>,
    /// Whether the call may continue for [`KV_CANCEL_DELAY`] instead.
    is_small_kv: bool,
}

impl Future for PendingCall {
    type Output = Result<Response<Incoming>, Unsent>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(answering) = &mut self.response else { return Poll::Pending };
        let answer = answering.as_mut().poll(cx);
        if answer.is_ready() {
            self.response = None;
        }
        answer
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if let Some(answering) = self.response.take() {
            let permit = CANCELED_KV_CALLS.try_acquire().ok().filter(|_| self.is_small_kv);
            let delay = if permit.is_some() { KV_CANCEL_DELAY } else { CANCEL_DELAY };
            spawn_local(async move {
                // The client is gone, so the reply is dropped.
                let _ = tokio::time::timeout(delay, answering).await;
                drop(permit);
            });
        }
    }
}

/// Returns the gRPC headers of a failed call, for the client.
pub(crate) fn refusal(headers: &HeaderMap) -> Refusal {
    let named = |name: &http::HeaderName| name.as_str().starts_with("grpc-");
    let kept = headers.iter().filter(|(name, _)| named(name));
    let mut kept: HeaderMap = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
    if !kept.contains_key("grpc-status") {
        let text = "the member ended the call without a status";
        kept.extend(mainstay_grpc::trailers(&Err(Status::internal(text))));
    }
    Refusal(kept)
}

impl UpstreamMember {
    fn set(&self, link: Connection) {
        *self.link.borrow_mut() = link;
        self.changed.notify_waiters();
    }

    fn disconnect(&self) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
        self.set(Connection::Failed("the endpoint is no longer used".to_owned()));
    }
}

/// Keeps a member connected until it is removed.
async fn keep_connected(
    member: Rc<UpstreamMember>,
    options: Options,
    (pings, window): (Option<bool>, u32),
) {
    let mut pause = RETRY.0;
    loop {
        let begun = Instant::now();
        let mut was_there = false;
        let error = match connect(&member.dialer, &options, pings, window).await {
            Ok((sender, connection)) => {
                member.set(Connection::Up(sender));
                let ended = connection.await;
                was_there = begun.elapsed() > RETRY.1;
                let error =
                    ended.err().map_or("the connection was closed".to_owned(), |e| e.to_string());
                let endpoint = &member.endpoint;
                tracing::warn!(endpoint, error, "lost the connection to a member");
                error
            }
            Err(error) => {
                let error = error.to_string();
                tracing::debug!(endpoint = member.endpoint, error, "a member does not respond");
                error
            }
        };
        // Redial at once after a connection that worked for a while.
        if was_there {
            pause = RETRY.0;
            member.set(Connection::Dialling);
        } else {
            member.set(Connection::Failed(error));
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY.1);
        }
    }
}

/// Reason why a connection to a member did not come up.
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

/// Task that drives a connection.
type Running = Pin<Box<dyn Future<Output = hyper::Result<()>>>>;
type Connected = (SendRequest<Body>, Running);

async fn connect(
    dialer: &Dialer,
    options: &Options,
    pings: Option<bool>,
    window: u32,
) -> Result<Connected, DialError> {
    let deadline = Instant::now() + DIAL_TIMEOUT;
    let connecting = async {
        let socket = dialer.dial(deadline).await?;
        let mut builder = http2::Builder::new(LocalExecutor);
        builder
            .timer(TokioTimer::new())
            // Clients that cancel calls must not end the connection for others.
            .max_local_error_reset_streams(None)
            .max_concurrent_reset_streams(RESET_CALLS_MAX / 2)
            .initial_stream_window_size(window)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(pings.map(|_| options.keepalive_time))
            .keep_alive_timeout(options.keepalive_timeout)
            .keep_alive_while_idle(pings.unwrap_or(false));
        let handshake = builder.handshake(TokioIo::new(socket)).await;
        let (mut sender, connection) = handshake?;
        // Test the connection with a call, because the system also accepts connections for a frozen
        // process. Any reply will do.
        let mut request = Request::new(Body::Whole(Some(framed(&[])), None));
        *request.method_mut() = http::Method::POST;
        *request.headers_mut() = own_headers();
        *request.uri_mut() = uri(dialer, Rpc::HealthCheck.method().path)?;
        let mut connection = Box::pin(connection);
        tokio::select! {
            ended = &mut connection => {
                return Err(ended.err().map_or(DialError::Closed, DialError::Http2));
            }
            answered = sender.send_request(request) => answered?,
        };
        Ok((sender, connection as Running))
    };
    let connected = tokio::time::timeout_at(deadline, connecting).await;
    connected.unwrap_or(Err(DialError::Timeout))
}

fn uri(dialer: &Dialer, path: &str) -> Result<Uri, http::Error> {
    let (scheme, authority) = dialer.origin();
    let uri = Uri::builder().scheme(scheme).authority(authority).path_and_query(path);
    uri.build()
}

/// Executor that runs hyper's tasks on the current thread.
#[derive(Clone, Copy)]
pub(crate) struct LocalExecutor;

impl<F: Future + 'static> Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        // Box the future first: a request's may be as large as a connection's, and is moved several
        // times.
        let future = Box::pin(future);
        spawn_local(async move {
            future.await;
        });
    }
}
