//! Serves one connection, from its first byte to its last.

use std::convert::Infallible;
use std::error::Error as _;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::header::CONNECTION;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use mainstay_connections::{
    Accepted, Admission, AuthorityFilter, ClientStream, CoalescedWrites, Counted, FloodGuard,
    GoAway, InFlightCount, ListenerKind, OpenRequest, PingPolicy, PollTick, Protocol, RequestBody,
    Shutdown, UnreadBody, is_raft, limit_http2, serve_http1, stream_window,
};
use mainstay_limits::memory::Budget;
use mainstay_tls::run_until_revoked;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use super::shard_context::ShardContext;
use crate::api::ClientConn;
use crate::grpc::{self, Body};
use crate::http::request::HttpRequest;
use crate::http::upgrade::Upgrade;
use crate::member::MemberApi;

/// Time limit for sending the last bytes to a client.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the connection of a refused, untrusted client stays open without being read. A client
/// that floods the server waits for the end before it connects again. Without the delay it would
/// return at once, and each attempt costs as much as hundreds of requests.
const REFUSED_LINGER: Duration = Duration::from_secs(1);
/// Time for which a probe may keep a spare place of its listener.
const SPARE_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves a connection until it ends.
pub(crate) async fn serve<M: MemberApi>(shard: Rc<ShardContext<M>>, accepted: Accepted) {
    let Accepted {
        mut io,
        protocol,
        listener,
        common_name,
        revocation_guard,
        permit,
        is_spare,
        admission,
    } = accepted;
    if io.register().is_err() {
        return;
    }
    let tls = matches!(io, ClientStream::Tls(_));
    let admission = Rc::new(admission);
    let client = Rc::new(ClientConn {
        address: admission.remote().to_owned(),
        tls,
        common_name,
        admission: Rc::clone(&admission),
        name: Default::default(),
    });
    let context = Rc::new(ConnectionContext {
        shard,
        listener,
        client,
        admission: Rc::clone(&admission),
        is_spare,
        calls: InFlightCount::default(),
    });
    // Boxed, because each of the futures around this one would store it again.
    let serving = Box::pin(run_protocol(context, protocol, io));
    let serving = pin!(run_until_revoked(revocation_guard.as_ref(), serving));
    let serving = admission.run(serving);
    if is_spare {
        let _ = tokio::time::timeout(SPARE_TIMEOUT, serving).await;
    } else {
        serving.await;
    }
    drop(permit);
}

async fn run_protocol<M: MemberApi>(
    context: Rc<ConnectionContext<M>>,
    protocol: Protocol,
    io: ClientStream,
) {
    // Errors of one connection are caused by its client, so they are logged at debug level only.
    let outcome = match protocol {
        Protocol::Http2 => run_http2(context, io).await,
        Protocol::Http1 | Protocol::Tls => run_http1(context, io).await,
        Protocol::Closed => Ok(()),
    };
    if let Err(error) = outcome {
        tracing::debug!(error = %error, "connection ended");
    }
}

async fn run_http2<M: MemberApi>(
    context: Rc<ConnectionContext<M>>,
    io: ClientStream,
) -> hyper::Result<()> {
    let shutdown = context.shard.shutdown.clone();
    let budget = context.admission.client().budget();
    let builder = http2_builder(&context.shard, budget);
    let window = stream_window(budget);
    let goaway = GoAway::default();
    // grpc-go limits pings only on connections that it serves itself. Encrypted connections that
    // also serve HTTP belong to Go's HTTP server, which has no limit.
    let counts_pings = match context.listener {
        ListenerKind::Client => !context.client.tls,
        ListenerKind::ClientGrpc => true,
        ListenerKind::ClientHttp | ListenerKind::Metrics | ListenerKind::Peer => false,
    };
    let min_time = context.shard.keepalive.min_time;
    let pings =
        counts_pings.then(|| PingPolicy::new(min_time, context.calls.clone(), goaway.clone()));
    let tick = PollTick::default();
    let admission = Rc::clone(&context.admission);
    let guarded = FloodGuard::http2(io, Rc::clone(&admission), tick.clone(), pings);
    // Boxed, because hyper and tokio move the future of a call four times before its first poll.
    let service = service_fn(move |request| Box::pin(http2_request(Rc::clone(&context), request)));
    let mut writes = CoalescedWrites::new(AuthorityFilter::new(guarded), window);
    let io = TokioIo::new(writes.clone());
    let outcome = {
        let connection = pin!(builder.serve_connection(io, service));
        drive(connection, &writes, &tick, &shutdown).await
    };
    let frame = goaway.frame();
    if let Some(frame) = &frame {
        let sending = async {
            writes.write_all(frame).await?;
            poll_fn(|cx| writes.poll_write_buffer(cx)).await
        };
        let _ = tokio::time::timeout(FINAL_WRITE_TIMEOUT, sending).await;
    }
    if outcome.as_ref().is_err_and(is_refusal) && !admission.is_trusted() {
        // The received data is freed, so it no longer counts against the limit while the connection
        // waits.
        admission.mark_idle();
        let _ = tokio::time::timeout(REFUSED_LINGER, shutdown.wait()).await;
    }
    if frame.is_some() {
        let _ = tokio::time::timeout(FINAL_WRITE_TIMEOUT, writes.shutdown()).await;
    }
    outcome
}

/// Returns whether a connection ended because the server refused the client's data, and not because
/// the client disconnected.
fn is_refusal(error: &hyper::Error) -> bool {
    let io = error.source().and_then(|source| source.downcast_ref::<io::Error>());
    io.is_none_or(|io| io.kind() == io::ErrorKind::Other)
}

/// Serves HTTP/1, and then the protocol to which a request has switched the connection.
async fn run_http1<M: MemberApi>(
    context: Rc<ConnectionContext<M>>,
    io: ClientStream,
) -> hyper::Result<()> {
    let shutdown = context.shard.shutdown.clone();
    let upgrade = Upgrade::default();
    let slot = upgrade.clone();
    let admission = Rc::clone(&context.admission);
    let header_timeout = context.shard.header_timeout;
    // Only peer connections are closed after an idle time, as in etcd.
    let idles = context.listener != ListenerKind::Peer;
    let guarded = FloodGuard::http1(io, Rc::clone(&admission));
    let service = service_fn(move |request| {
        Box::pin(http1_request(Rc::clone(&context), Some(slot.clone()), request))
    });
    let writes = CoalescedWrites::new(guarded, stream_window(admission.client().budget()));
    let ended = serve_http1(writes.clone(), service, header_timeout, idles, async |connection| {
        drive(connection, &writes, &PollTick::default(), &shutdown).await
    });
    let (outcome, mut io, read) = ended.await;
    drop(writes);
    outcome?;
    match upgrade.take() {
        None => {
            let shutdown = poll_fn(|cx| Pin::new(&mut io).poll_shutdown(cx));
            let _ = tokio::time::timeout(FINAL_WRITE_TIMEOUT, shutdown).await;
        }
        Some(session) => {
            if let Some(io) = io.into_inner() {
                session(Box::new(io), read).await;
            }
        }
    }
    Ok(())
}

/// State that all requests of a connection share.
struct ConnectionContext<M> {
    shard: Rc<ShardContext<M>>,
    listener: ListenerKind,
    client: Rc<ClientConn>,
    admission: Rc<Admission>,
    /// Whether the connection is a probe beyond the limit of connections.
    is_spare: bool,
    /// gRPC calls that have not ended.
    calls: InFlightCount,
}

impl<M: MemberApi> ConnectionContext<M> {
    /// Trusts a client with a valid token before its request is read. Without authentication the
    /// request has to be complete.
    fn check_access(&self, headers: &HeaderMap) {
        let member = &self.shard.http.member;
        self.admission.set_access(!member.auth_enabled());
        let names = ["token", "grpc-metadata-token", "authorization"];
        let of_websocket = crate::gateway::metadata_of_websocket(headers);
        let token = names.into_iter().find_map(|name| headers.get(name));
        let token = token.or(of_websocket.get("authorization")).and_then(|it| it.to_str().ok());
        let token = token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token));
        if token.is_some_and(|token| member.auth_enabled() && member.token_owner(token).is_some()) {
            self.admission.mark_trusted();
        }
    }

    /// Looks at the headers of a new request. Returns whether a successful response would make the
    /// client trusted. While authentication is on, that needs a certificate: many requests succeed
    /// for everybody. The services trust a client whose login or token they accept.
    fn begin_request(&self, headers: &HeaderMap) -> bool {
        if !self.admission.is_trusted() {
            self.check_access(headers);
        }
        !self.admission.is_trusted()
            && (!self.shard.http.member.auth_enabled() || self.client.common_name.is_some())
    }
}

async fn http2_request<M: MemberApi>(
    context: Rc<ConnectionContext<M>>,
    request: Request<Incoming>,
) -> Result<Response<Counted<Body>>, Infallible> {
    let proves_access = context.begin_request(request.headers());
    let open = match OpenRequest::begin(&context.admission, &request) {
        Ok(open) => Some(open),
        Err(status) => {
            let is_grpc = grpc::is_grpc(request.headers());
            let code = if is_grpc { StatusCode::OK } else { StatusCode::TOO_MANY_REQUESTS };
            return Ok(grpc::error_response(code, &status).map(|body| Counted::new(body, None)));
        }
    };
    let shard = &context.shard;
    let grpc = match context.listener {
        // Without TLS, all HTTP/2 requests are gRPC, as behind etcd's connection multiplexer.
        ListenerKind::Client => !context.client.tls || grpc::is_grpc(request.headers()),
        ListenerKind::ClientGrpc => true,
        ListenerKind::ClientHttp | ListenerKind::Metrics | ListenerKind::Peer => false,
    };
    if grpc {
        let call = context.calls.enter();
        // With TLS gRPC is a part of etcd's HTTP server, which needs no name.
        let needs_name = !context.client.tls || context.listener == ListenerKind::ClientGrpc;
        let services = &shard.services;
        let counters = &shard.counters;
        let mut response = match grpc::refuse_without_name(&request).filter(|_| needs_name) {
            Some(refusal) => refusal,
            None => {
                let client = &context.client;
                grpc::serve(services, shard.message_bytes, counters, client, request).await
            }
        };
        if let Body::Stream(streaming) = response.body_mut() {
            streaming.count_in_flight(call);
        }
        // A refused call has its status in the headers.
        if proves_access && !response.headers().contains_key("grpc-status") {
            context.admission.mark_trusted();
        }
        return Ok(response.map(|body| Counted::new(body, open)));
    }
    // Boxed, because otherwise the future of every gRPC call would be as large as this one.
    let response = Box::pin(http1_request(context, None, request)).await?;
    Ok(response.map(|body| Counted::new(body, open)))
}

async fn http1_request<M: MemberApi>(
    context: Rc<ConnectionContext<M>>,
    upgrade: Option<Upgrade>,
    request: Request<Incoming>,
) -> Result<Response<Body>, Infallible> {
    let proves_access = context.begin_request(request.headers());
    let one_at_a_time = request.version() < Version::HTTP_2;
    let _open = one_at_a_time.then(|| OpenRequest::begin(&context.admission, &request));
    let unread = UnreadBody::default();
    let mut response = handle_http(&context, upgrade, request, &unread).await;
    if one_at_a_time {
        unread.drain_before(&mut response, context.shard.drain_timeout).await;
        if context.is_spare {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }
    if proves_access && response.status().is_success() {
        context.admission.mark_trusted();
    }
    Ok(response)
}

async fn handle_http<M: MemberApi>(
    context: &ConnectionContext<M>,
    upgrade: Option<Upgrade>,
    request: Request<Incoming>,
    unread: &UnreadBody,
) -> Response<Body> {
    if context.listener == ListenerKind::Peer
        && is_raft(request.uri().path())
        && let Some(raft) = &context.shard.raft
    {
        context.admission.set_exempt(true);
        let response = raft.handle(request, &context.client.address).await;
        context.admission.set_exempt(false);
        let open = context.shard.raft_responses.enter();
        return response.map(|body| Body::Raft(body, open));
    }
    let (parts, body) = request.into_parts();
    let body = Some(RequestBody::new(body, &parts.headers, unread));
    let request = Request::from_parts(parts, ());
    let listener = context.listener;
    let client = Rc::clone(&context.client);
    let request = HttpRequest { listener, client, request, body, upgrade };
    crate::http::handle(&context.shard.http, request).await
}

fn http2_builder<M: MemberApi>(
    shard: &ShardContext<M>,
    budget: &Budget,
) -> http2::Builder<LocalExecutor> {
    let mut builder = http2::Builder::new(LocalExecutor);
    let keepalive = shard.keepalive;
    limit_http2(&mut builder, budget, shard.max_concurrent_streams);
    builder
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .keep_alive_interval(keepalive.interval)
        .keep_alive_timeout(keepalive.timeout);
    builder
}

/// Common interface of hyper's HTTP/1 and HTTP/2 connections.
trait Connection {
    /// Whether the output of the last poll may be part of a response that the client still reads.
    const ENDS_WITH_RESPONSE: bool;

    /// Runs the connection to its end. For HTTP/1, the caller has to close the socket.
    fn poll_run(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<hyper::Result<()>>;
    fn start_shutdown(self: Pin<&mut Self>);
}

impl<I, S, B> Connection for http1::Connection<I, S>
where
    S: hyper::service::HttpService<Incoming, ResBody = B>,
    S::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    I: hyper::rt::Read + hyper::rt::Write + Unpin,
    B: http_body::Body + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    S: Unpin,
    S::Future: Unpin,
{
    const ENDS_WITH_RESPONSE: bool = true;

    fn poll_run(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.get_mut().poll_without_shutdown(cx)
    }

    fn start_shutdown(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

impl<I, S, B, E> Connection for http2::Connection<I, S, E>
where
    S: hyper::service::HttpService<Incoming, ResBody = B>,
    S::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    I: hyper::rt::Read + hyper::rt::Write + Unpin,
    B: http_body::Body + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    E: hyper::rt::bounds::Http2ServerConnExec<S::Future, B>,
{
    const ENDS_WITH_RESPONSE: bool = false;

    fn poll_run(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.poll(cx)
    }

    fn start_shutdown(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

/// Polls hyper, and sends all of its output in one write after each poll.
async fn drive<C, IO>(
    mut connection: Pin<&mut C>,
    io: &CoalescedWrites<IO>,
    tick: &PollTick,
    shutdown: &Shutdown,
) -> hyper::Result<()>
where
    C: Connection,
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let mut stopping = pin!(shutdown.wait());
    let mut watched = false;
    let mut winding_down = false;
    let outcome = poll_fn(|cx| {
        tick.begin();
        if !watched || (shutdown.is_set() && !winding_down) {
            // One poll registers the waker for the shutdown. Later polls check a flag, which is
            // cheaper.
            watched = true;
            if stopping.as_mut().poll(cx).is_ready() || shutdown.is_set() {
                winding_down = true;
                connection.as_mut().start_shutdown();
            }
        }
        let outcome = connection.as_mut().poll_run(cx);
        match io.poll_write_buffer(cx) {
            // A failed write ends the connection. hyper would see the error only at its next read.
            Poll::Ready(Err(_)) => Poll::Ready(Ok(())),
            Poll::Ready(Ok(())) | Poll::Pending => outcome,
        }
    })
    .await;
    // Sends the output of the last poll.
    let writing = poll_fn(|cx| io.poll_write_buffer(cx));
    if C::ENDS_WITH_RESPONSE && outcome.is_ok() {
        // With `Connection: close`, a slow client gets as much time as without.
        let _ = writing.await;
    } else {
        let _ = tokio::time::timeout(FINAL_WRITE_TIMEOUT, writing).await;
    }
    outcome
}

/// Runs hyper's tasks on the current thread.
#[derive(Clone, Copy)]
struct LocalExecutor;

impl<F: Future<Output = ()> + 'static> Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        // The task lives as long as its call, and no task awaits it. An async block around the
        // future would store it twice and copy it once more.
        drop(tokio::task::spawn_local(future));
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn a_client_that_pauses_gets_the_whole_last_response_of_its_connection() {
        let (io, mut client) = tokio::io::duplex(256);
        let (_trigger, shutdown) = Shutdown::pair();
        let body = "x".repeat(10_000);
        let serving = async {
            let writes = CoalescedWrites::new(io, u32::MAX);
            let respond = |_| std::future::ready(Ok::<_, io::Error>(Response::new(body.clone())));
            let io = hyper_util::rt::TokioIo::new(writes.clone());
            let connection = pin!(http1::Builder::new().serve_connection(io, service_fn(respond)));
            drive(connection, &writes, &PollTick::default(), &shutdown).await.expect("served");
        };
        let reading = async {
            client.write_all(b"GET / HTTP/1.1\r\nconnection: close\r\n\r\n").await.expect("sent");
            tokio::time::sleep(6 * FINAL_WRITE_TIMEOUT).await;
            let mut response = String::new();
            client.read_to_string(&mut response).await.expect("read");
            response
        };
        assert!(tokio::join!(serving, reading).1.ends_with(&body));
    }
}
