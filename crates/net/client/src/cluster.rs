//! Failover between the endpoints of a cluster.
//!
//! Endpoints are dialed in order. The next attempt starts as soon as one fails, or after
//! [`ClientOptions::attempt_delay`]. The first connection to receive the server's HTTP/2 SETTINGS
//! frame is used until it fails.
//!
//! - A call fails over to the next endpoint if no member can have received it. A read also fails
//!   over if its response is lost.
//! - A call also fails over if an unavailable member turns it away, which it does only while other
//!   endpoints are untried.
//! - A write that may have been applied is never sent again.
//! - When the cluster rejects a token, the client logs in again (clientv3, `retry_interceptor.go`).

use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, Full};
use mainstay_grpc::failover;
use mainstay_grpc::method::{Rpc, route};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower_service::Service as _;

use crate::connect::{ConnectError, connect_and_await_settings};
use crate::first_frame::format_error_chain;
use crate::login::{TokenCell, authenticate};
use crate::{ClientCredentials, ClientOptions};

/// Delay before retrying once every endpoint has been tried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

// Error messages that indicate an expired, stale or missing token (etcd's `rpctypes`).
const INVALID_TOKEN: &str = mainstay_grpc::errors::INVALID_AUTH_TOKEN.message;
const AUTH_OLD_REVISION: &str = mainstay_grpc::errors::AUTH_OLD_REVISION.message;
const USER_EMPTY: &str = mainstay_grpc::errors::USER_EMPTY.message;

pub(crate) type CallError = Box<dyn std::error::Error + Send + Sync>;
type CallResult = Result<Response<Body>, CallError>;

/// A connection to a cluster that fails over between its members. Shared by all clones.
#[derive(Clone)]
pub(crate) struct ClusterChannel(Arc<ClusterChannelInner>);

struct ClusterChannelInner {
    endpoints: Vec<String>,
    options: ClientOptions,
    /// Time limit for finding a reachable member, and for the retries of one call.
    timeout: Duration,
    token: TokenCell,
    state: Mutex<ConnectionState>,
}

#[derive(Default)]
struct ConnectionState {
    connection: Option<MemberConnection>,
    /// Index of the endpoint that is dialed first.
    next_endpoint: usize,
    /// Number of logins so far.
    login_count: u64,
    /// Set when a member has rejected the token: the next call logs in.
    must_log_in: bool,
}

/// The connection to the member that currently receives the calls.
#[derive(Clone)]
struct MemberConnection {
    channel: Channel,
    endpoint_index: usize,
    /// Sequence number of the login that issued the token. Also identifies the connection.
    login_id: u64,
}

impl fmt::Debug for ClusterChannel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Cluster").field(&self.0.endpoints).finish()
    }
}

/// Returns whether the connection broke, or its member cannot serve now. A retry on another member,
/// or later on this one, may succeed.
pub fn is_transient(status: &Status) -> bool {
    // A status has a source only if the local transport failed. One from a server has none.
    std::error::Error::source(status).is_some()
        || matches!(status.code(), Code::Unavailable | Code::Internal)
        || status.message() == failover::TURNED_AWAY_MESSAGE
}

impl ClusterChannel {
    /// Connects to the first member that responds, and logs in.
    ///
    /// # Errors
    /// Fails if no member responds within `timeout`, or if the login is rejected.
    pub(crate) async fn connect(
        endpoints: &[String],
        options: &ClientOptions,
        timeout: Duration,
    ) -> Result<ClusterChannel, ConnectError> {
        let cluster = ClusterChannel(Arc::new(ClusterChannelInner {
            endpoints: endpoints.to_vec(),
            options: options.clone(),
            timeout,
            token: TokenCell::default(),
            state: Mutex::default(),
        }));
        cluster.ensure_connected().await?;
        Ok(cluster)
    }

    /// Returns the current connection, after reconnecting or logging in again if necessary.
    async fn ensure_connected(&self) -> Result<MemberConnection, ConnectError> {
        let deadline = Instant::now() + self.0.timeout;
        let mut state = self.0.state.lock().await;
        if !state.must_log_in
            && let Some(connection) = &state.connection
        {
            return Ok(connection.clone());
        }

        let mut errors = EndpointErrors::default();
        loop {
            let dial_result = match state.connection.take() {
                Some(connection) => Ok((connection.endpoint_index, connection.channel)),
                None => self.dial_any_endpoint(state.next_endpoint, deadline, &mut errors).await,
            };
            match dial_result {
                Ok((endpoint_index, channel)) => match self.log_in(&channel, deadline).await {
                    Ok(()) => {
                        state.login_count += 1;
                        state.must_log_in = false;
                        let login_id = state.login_count;
                        let connection = MemberConnection { channel, endpoint_index, login_id };
                        state.connection = Some(connection.clone());
                        return Ok(connection);
                    }
                    Err(status) if is_transient(&status) => {
                        let endpoint = &self.0.endpoints[endpoint_index];
                        errors.record(endpoint, status.message().to_owned());
                        state.next_endpoint = endpoint_index + 1;
                    }
                    Err(status) => return Err(status.into()),
                },
                Err(Some(permanent_error)) => return Err(permanent_error),
                Err(None) => {}
            }

            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(ConnectError::Unreachable(errors.0));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Dials the endpoints starting at `first_index`, and returns the index and channel of the
    /// first one to respond. Returns `Err(None)` if a later attempt may succeed.
    async fn dial_any_endpoint(
        &self,
        first_index: usize,
        deadline: Instant,
        errors: &mut EndpointErrors,
    ) -> Result<(usize, Channel), Option<ConnectError>> {
        let endpoint_count = self.0.endpoints.len();
        let mut undialed_indexes =
            (0..endpoint_count).map(|offset| (first_index + offset) % endpoint_count);
        let mut attempts = JoinSet::new();
        let mut last_error = None;
        let mut has_transient_error = false;

        loop {
            if let Some(index) = undialed_indexes.next() {
                let endpoint = self.0.endpoints[index].clone();
                let options = self.0.options.clone();
                attempts.spawn(async move {
                    (index, connect_and_await_settings(&endpoint, &options, deadline).await)
                });
            }

            let remaining_time = deadline.saturating_duration_since(Instant::now());
            // After the last dial no timeout is needed: each attempt gives up at `deadline`
            // by itself, with an error that lists the unresponsive addresses.
            let next_dial_delay = if undialed_indexes.len() > 0 {
                self.0.options.attempt_delay.min(remaining_time)
            } else {
                Duration::MAX
            };

            match timeout(next_dial_delay, attempts.join_next()).await {
                Ok(Some(Ok((index, Ok(channel))))) => return Ok((index, channel)),
                Ok(Some(Ok((index, Err(error))))) => {
                    let is_past_deadline = Instant::now() >= deadline;
                    errors.record_error(&self.0.endpoints[index], &error, is_past_deadline);
                    has_transient_error |= error.is_transient();
                    last_error = Some(error);
                }
                // The dial task panicked.
                Ok(Some(Err(error))) => errors.record("the client", error.to_string()),
                // All endpoints failed. An invalid file or endpoint would fail again, so
                // retry only if at least one error was transient.
                Ok(None) => return Err(last_error.filter(|_| !has_transient_error)),
                // The delay elapsed, so dial the next endpoint in parallel.
                Err(_) => {}
            }
        }
    }

    /// Requests a token if the credentials contain a password. A member may accept a connection
    /// but never reply, so the remaining time is divided among the endpoints.
    async fn log_in(&self, channel: &Channel, deadline: Instant) -> Result<(), Status> {
        let Some(credentials) = &self.0.options.credentials else { return Ok(()) };

        let endpoint_count = u32::try_from(self.0.endpoints.len()).unwrap_or(u32::MAX);
        let remaining_time = deadline.saturating_duration_since(Instant::now());
        let login_timeout = remaining_time / endpoint_count.max(1);
        let login = authenticate(channel.clone(), credentials, endpoint_count > 1);
        let Ok(result) = timeout(login_timeout, login).await else {
            let message = "the member did not respond to the authentication request";
            return Err(Status::unavailable(message));
        };

        match result? {
            Some(token) => self.0.token.set(&token),
            None => {
                self.0.token.clear();
                Ok(())
            }
        }
    }

    /// Makes the next call use another endpoint, unless `connection` was already replaced.
    async fn discard_connection(&self, connection: &MemberConnection) {
        let mut state = self.0.state.lock().await;
        if state.connection.as_ref().is_some_and(|current| current.login_id == connection.login_id)
        {
            state.connection = None;
            state.next_endpoint = connection.endpoint_index + 1;
        }
    }

    /// Makes the next call log in again if a new token can fix the error `status`, and returns
    /// whether that is so. `login_id` identifies the login whose token was rejected, if known.
    async fn try_schedule_login(&self, status: &Status, login_id: Option<u64>) -> bool {
        // A new token can only be obtained with both a user name and a password.
        let has_password = matches!(
            &self.0.options.credentials,
            Some(ClientCredentials::Password { user, password })
                if !user.is_empty() && !password.is_empty()
        );
        match status.message() {
            INVALID_TOKEN | USER_EMPTY if has_password => {}
            // Users authenticated by certificate have no token, but their requests can
            // still carry a stale auth revision.
            AUTH_OLD_REVISION
                if !matches!(self.0.options.credentials, Some(ClientCredentials::Token(_))) => {}
            _ => return false,
        }

        let mut state = self.0.state.lock().await;
        // If another call has logged in meanwhile, the token has already been replaced.
        state.must_log_in |= login_id.is_none_or(|login_id| login_id == state.login_count);
        true
    }

    /// Returns whether a stream that failed with `status` may be reopened, with a new token or on
    /// the next endpoint.
    pub(crate) async fn can_resume(&self, status: &Status) -> bool {
        if self.try_schedule_login(status, None).await {
            return true;
        }

        if is_transient(status) {
            let connection = self.0.state.lock().await.connection.clone();
            if let Some(connection) = connection {
                self.discard_connection(&connection).await;
            }
            return true;
        }
        false
    }

    /// Sends one attempt of a call, after `attempt_count` others.
    async fn send(
        &self,
        connection: &MemberConnection,
        mut request: Request<Body>,
        attempt_count: usize,
    ) -> CallResult {
        // Once every member has turned the call away, it waits for one of them.
        let endpoint_count = self.0.endpoints.len();
        if endpoint_count > 1 && attempt_count < endpoint_count {
            request.headers_mut().insert(failover::HEADER, HeaderValue::from_static("true"));
        }
        self.0.token.add_to(request.headers_mut());
        let mut channel = connection.channel.clone();
        poll_fn(|context| channel.poll_ready(context)).await?;
        Ok(channel.call(request).await?)
    }

    /// Sends a call to the current member, retrying it where that is safe.
    pub(crate) async fn call(&self, request: Request<Body>) -> CallResult {
        let (parts, body) = request.into_parts();
        if is_client_stream(parts.uri.path()) {
            // Later messages of the stream do not exist yet, so the call cannot be repeated.
            let connection = self.ensure_connected().await.map_err(into_call_error)?;
            let result = self.send(&connection, Request::from_parts(parts, body), 0).await;
            if result.is_err() {
                self.discard_connection(&connection).await;
            }
            return result;
        }

        let message = body.collect().await?.to_bytes();
        self.call_with_retries(&parts, &message).await
    }

    /// Retries a call until it succeeds, fails permanently or runs out of time.
    async fn call_with_retries(&self, parts: &Parts, message: &Bytes) -> CallResult {
        let is_read_only = is_read_only_call(parts.uri.path(), message);
        let mut attempt_count = 0;
        // The retry timeout starts at the first failure, because some calls run for a long time
        // before they fail.
        let mut deadline = None;

        loop {
            let connection = self.ensure_connected().await.map_err(into_call_error)?;
            let body = Body::new(Full::new(message.clone()));
            let request = Request::from_parts(parts.clone(), body);
            let result = self.send(&connection, request, attempt_count).await;
            if Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + self.0.timeout) {
                return result;
            }

            attempt_count += 1;
            let has_untried_endpoints = attempt_count < self.0.endpoints.len();
            // A call that the server rejects outright has its status in the response headers.
            let status = result
                .as_ref()
                .ok()
                .and_then(|response| Status::from_header_map(response.headers()));
            let is_unavailable = status.as_ref().map(Status::code) == Some(Code::Unavailable);
            let was_turned_away =
                status.as_ref().map(Status::message) == Some(failover::TURNED_AWAY_MESSAGE);
            let should_fail_over = match &result {
                Err(error) => is_read_only || was_never_sent(error.as_ref()),
                Ok(_) => {
                    was_turned_away || (is_read_only && has_untried_endpoints && is_unavailable)
                }
            };

            if should_fail_over {
                self.discard_connection(&connection).await;
            } else {
                let Some(status) = status else { return result };
                if !self.try_schedule_login(&status, Some(connection.login_id)).await {
                    return result;
                }
            }

            if attempt_count > self.0.endpoints.len() {
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// The most recent error for each endpoint, as `(endpoint, message)` pairs.
#[derive(Default)]
struct EndpointErrors(Vec<(String, String)>);

impl EndpointErrors {
    fn record(&mut self, endpoint: &str, message: String) {
        match self.0.iter_mut().find(|(name, _)| name == endpoint) {
            Some((_, last_message)) => *last_message = message,
            None => self.0.push((endpoint.to_owned(), message)),
        }
    }

    /// Records an error, except that a timeout never replaces an earlier, more specific error.
    fn record_error(&mut self, endpoint: &str, error: &ConnectError, is_past_deadline: bool) {
        let has_earlier_error = self.0.iter().any(|(name, _)| name == endpoint);
        let is_timeout = is_past_deadline || matches!(error, ConnectError::TimedOut);
        if !has_earlier_error || !is_timeout {
            self.record(endpoint, error.to_string());
        }
    }
}

/// Converts a connection failure into the gRPC status that the caller sees.
fn into_call_error(error: ConnectError) -> CallError {
    match error {
        ConnectError::LoginRejected(status) => status.into(),
        error => {
            let mut status = Status::unavailable(error.to_string());
            status.set_source(Arc::new(error));
            status.into()
        }
    }
}

/// Returns whether the error proves that no member has received the call.
fn was_never_sent(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        // hyper only cancels requests that it has not started writing.
        if error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled)
            || error.downcast_ref::<crate::connect::ConnectionClosed>().is_some()
        {
            return true;
        }

        // With REFUSED_STREAM the server has not processed the call (RFC 9113, 8.7).
        if let Some(error) = error.downcast_ref::<h2::Error>()
            && error.is_remote()
            && error.reason() == Some(h2::Reason::REFUSED_STREAM)
        {
            return true;
        }

        cause = error.source();
    }
    false
}

/// Returns whether the client sends more than one message in this call.
fn is_client_stream(path: &str) -> bool {
    matches!(path, "/etcdserverpb.Watch/Watch" | "/etcdserverpb.Lease/LeaseKeepAlive")
}

/// Returns whether a call is a read, which may be repeated.
fn is_read_only_call(path: &str, message: &[u8]) -> bool {
    /// An empty gRPC message: just the prefix of one flag byte and four length bytes.
    const EMPTY_MESSAGE: [u8; 5] = [0; 5];

    // An alarm request without fields lists the active alarms.
    route(path).is_ok_and(|method| {
        method.is_read_only() || (method.rpc == Rpc::Alarm && message == EMPTY_MESSAGE)
    })
}

impl ConnectError {
    /// Returns whether the endpoint may work later.
    fn is_transient(&self) -> bool {
        matches!(self, Self::TimedOut | Self::Io(_) | Self::Transport(_) | Self::Unreachable(_))
    }

    /// Formats an error without tonic's wrapping, and with all of its causes.
    pub(crate) fn format_transport_error(error: &tonic::transport::Error) -> String {
        std::error::Error::source(error).map_or_else(|| error.to_string(), format_error_chain)
    }
}

#[cfg(test)]
mod tests;
