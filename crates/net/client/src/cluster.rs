//! Calls to a cluster with several endpoints: each one goes to a member that answers.
//!
//! All endpoints are dialed in turn. The next dial starts when one has failed, or after
//! [`Options::attempt_delay`]. The first connection whose HTTP/2 SETTINGS arrive is used until it
//! fails.
//!
//! - A call moves to the next endpoint when no member can have received it. A read also moves when
//!   its reply is lost.
//! - A write that may have been applied is never sent again.
//! - When the cluster rejects a token, the client logs in again (clientv3, `retry_interceptor.go`).

use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower_service::Service as _;

use crate::connect::{ConnectError, connect_ready};
use crate::first_frame::causes;
use crate::login::{TokenCell, authenticate};
use crate::{Login, Options};

/// Pause between two rounds over all endpoints.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// Errors of a token that has expired or is outdated (etcd's `rpctypes`).
const INVALID_TOKEN: &str = mainstay_grpc::errors::INVALID_AUTH_TOKEN.text;
const OLD_REVISION: &str = mainstay_grpc::errors::AUTH_OLD_REVISION.text;
const NO_USER: &str = mainstay_grpc::errors::USER_EMPTY.text;

pub(crate) type CallError = Box<dyn std::error::Error + Send + Sync>;
type CallResult = Result<Response<Body>, CallError>;

/// Connection to the members of a cluster, which all clones share.
#[derive(Clone)]
pub(crate) struct Cluster(Arc<Shared>);

struct Shared {
    endpoints: Vec<String>,
    options: Options,
    /// Timeout of the search for a member, and of all attempts of one call.
    timeout: Duration,
    token: TokenCell,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    link: Option<Link>,
    /// Index of the endpoint that is dialed first.
    next: usize,
    /// Number of logins so far.
    logins: u64,
    /// Set when a member has rejected the token: the next call logs in.
    must_log_in: bool,
}

/// Connection to the member in use.
#[derive(Clone)]
struct Link {
    channel: Channel,
    endpoint: usize,
    /// Number of the login whose token this connection uses. Each connection has another number.
    login: u64,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Cluster").field(&self.0.endpoints).finish()
    }
}

/// Returns whether the connection broke, or its member cannot serve now. A retry on another member,
/// or later on this one, may succeed.
pub fn is_transient(status: &Status) -> bool {
    // Only local errors have a source: a status from a server has none.
    std::error::Error::source(status).is_some()
        || matches!(status.code(), Code::Unavailable | Code::Internal)
}

impl Cluster {
    /// Connects to the first member that answers, and logs in.
    ///
    /// # Errors
    /// No member answers within `timeout`, or the login is refused.
    pub(crate) async fn connect(
        endpoints: &[String],
        options: &Options,
        timeout: Duration,
    ) -> Result<Cluster, ConnectError> {
        let cluster = Cluster(Arc::new(Shared {
            endpoints: endpoints.to_vec(),
            options: options.clone(),
            timeout,
            token: TokenCell::default(),
            state: Mutex::default(),
        }));
        cluster.link().await?;
        Ok(cluster)
    }

    /// Returns the connection in use, or connects to the next member that answers.
    async fn link(&self) -> Result<Link, ConnectError> {
        let end = Instant::now() + self.0.timeout;
        let mut state = self.0.state.lock().await;
        if let Some(link) = state.link.as_ref().filter(|_| !state.must_log_in) {
            return Ok(link.clone());
        }
        let mut failed = EndpointErrors::default();
        loop {
            let reached = match state.link.take() {
                Some(link) => Ok((link.endpoint, link.channel)),
                None => self.dial_first(state.next, end, &mut failed).await,
            };
            match reached {
                Ok((endpoint, channel)) => match self.log_in(&channel, end).await {
                    Ok(()) => {
                        state.logins += 1;
                        state.must_log_in = false;
                        let link = Link { channel, endpoint, login: state.logins };
                        state.link = Some(link.clone());
                        return Ok(link);
                    }
                    Err(status) if is_transient(&status) => {
                        failed.record(&self.0.endpoints[endpoint], status.message().to_owned());
                        state.next = endpoint + 1;
                    }
                    Err(status) => return Err(status.into()),
                },
                Err(Some(fatal)) => return Err(fatal),
                Err(None) => {}
            }
            if Instant::now() + ROUND_PAUSE >= end {
                return Err(ConnectError::Unreachable(failed.0));
            }
            sleep(ROUND_PAUSE).await;
        }
    }

    /// Dials all endpoints from `next` on, until one answers. The error is `None` when a later
    /// attempt may succeed.
    async fn dial_first(
        &self,
        next: usize,
        end: Instant,
        failed: &mut EndpointErrors,
    ) -> Result<(usize, Channel), Option<ConnectError>> {
        let count = self.0.endpoints.len();
        let mut waiting = (0..count).map(|n| (next + n) % count);
        let mut dialled = JoinSet::new();
        let mut last = None;
        let mut is_passing = false;
        loop {
            if let Some(at) = waiting.next() {
                let endpoint = self.0.endpoints[at].clone();
                let options = self.0.options.clone();
                dialled.spawn(async move { (at, connect_ready(&endpoint, &options, end).await) });
            }
            let left = end.saturating_duration_since(Instant::now());
            // Every attempt is over at `end`, and then names the addresses that were silent.
            let wait = if waiting.len() > 0 {
                self.0.options.attempt_delay.min(left)
            } else {
                Duration::MAX
            };
            match timeout(wait, dialled.join_next()).await {
                Ok(Some(Ok((at, Ok(channel))))) => return Ok((at, channel)),
                Ok(Some(Ok((at, Err(error))))) => {
                    failed.record_error(&self.0.endpoints[at], &error, Instant::now() >= end);
                    is_passing |= error.is_transient();
                    last = Some(error);
                }
                // A task of the client has panicked.
                Ok(Some(Err(error))) => failed.record("the client", error.to_string()),
                // All endpoints have failed. An invalid file or endpoint fails again, so only other
                // errors are worth a retry.
                Ok(None) => return Err(last.filter(|_| !is_passing)),
                Err(_) => {}
            }
        }
    }

    /// Requests a token if the login has a password. Some members accept a connection but never
    /// reply, so each endpoint gets only a share of the time.
    async fn log_in(&self, channel: &Channel, end: Instant) -> Result<(), Status> {
        let Some(login) = &self.0.options.login else { return Ok(()) };
        let endpoints = u32::try_from(self.0.endpoints.len()).unwrap_or(u32::MAX);
        let share = end.saturating_duration_since(Instant::now()) / endpoints.max(1);
        let late = |_| {
            Err(Status::unavailable("the member did not respond to the authentication request"))
        };
        let token = timeout(share, authenticate(channel.clone(), login)).await;
        match token.unwrap_or_else(late)? {
            Some(token) => self.0.token.set(&token),
            None => {
                self.0.token.clear();
                Ok(())
            }
        }
    }

    /// Gives up this connection, if it is still in use.
    async fn drop_link(&self, link: &Link) {
        let mut state = self.0.state.lock().await;
        if state.link.as_ref().is_some_and(|used| used.login == link.login) {
            state.link = None;
            state.next = link.endpoint + 1;
        }
    }

    /// Returns whether a new login can replace the token that `status` rejects. If so, the next
    /// call logs in.
    async fn needs_new_login(&self, status: &Status, shown: Option<u64>) -> bool {
        // Without a name and a password there is no login, and no other token.
        let has_password = matches!(&self.0.options.login, Some(Login::Password { user, password })
            if !user.is_empty() && !password.is_empty());
        match status.message() {
            INVALID_TOKEN | NO_USER if has_password => {}
            // Users who are identified by their certificate have no token, but their auth revision
            // gets old, too.
            OLD_REVISION if !matches!(self.0.options.login, Some(Login::Token(_))) => {}
            _ => return false,
        }
        let mut state = self.0.state.lock().await;
        // Another call may have logged in meanwhile.
        state.must_log_in |= shown.is_none_or(|shown| shown == state.logins);
        true
    }

    /// Returns whether a stream that ended with `status` may be reopened, with a new token or at
    /// the next endpoint.
    pub(crate) async fn can_resume(&self, status: &Status) -> bool {
        if self.needs_new_login(status, None).await {
            return true;
        }
        if is_transient(status) {
            let link = self.0.state.lock().await.link.clone();
            if let Some(link) = link {
                self.drop_link(&link).await;
            }
            return true;
        }
        false
    }

    async fn send(&self, link: &Link, mut request: Request<Body>) -> CallResult {
        self.0.token.add_to(request.headers_mut());
        let mut channel = link.channel.clone();
        poll_fn(|context| channel.poll_ready(context)).await?;
        Ok(channel.call(request).await?)
    }

    /// Sends a call to a member.
    pub(crate) async fn call(&self, request: Request<Body>) -> CallResult {
        let (parts, body) = request.into_parts();
        if is_client_stream(parts.uri.path()) {
            // Later messages of the stream do not exist yet, so the call cannot be repeated.
            let link = self.link().await.map_err(status)?;
            let answer = self.send(&link, Request::from_parts(parts, body)).await;
            if answer.is_err() {
                self.drop_link(&link).await;
            }
            return answer;
        }
        let message = body.collect().await?.to_bytes();
        self.repeat(&parts, &message).await
    }

    /// Repeats a call until it succeeds or fails for good.
    async fn repeat(&self, parts: &Parts, message: &Bytes) -> CallResult {
        let reads = is_read(parts.uri.path(), message);
        // The time limit starts with the first failure, because some calls run long before they
        // fail.
        let mut attempt = 0;
        let mut end = None;
        loop {
            let link = self.link().await.map_err(status)?;
            let body = Body::new(Full::new(message.clone()));
            let answer = self.send(&link, Request::from_parts(parts.clone(), body)).await;
            if Instant::now() >= *end.get_or_insert_with(|| Instant::now() + self.0.timeout) {
                return answer;
            }
            attempt += 1;
            let has_others = attempt < self.0.endpoints.len();
            let goes_on = match &answer {
                Err(error) => reads || was_never_sent(error.as_ref()),
                Ok(_) => false,
            };
            let refusal = answer.as_ref().ok().and_then(|a| Status::from_header_map(a.headers()));
            let is_idle = |status: &Status| status.code() == Code::Unavailable;
            if goes_on || reads && has_others && refusal.as_ref().is_some_and(is_idle) {
                self.drop_link(&link).await;
            } else {
                let Some(refusal) = refusal else { return answer };
                if !self.needs_new_login(&refusal, Some(link.login)).await {
                    return answer;
                }
            }
            if attempt > self.0.endpoints.len() {
                sleep(ROUND_PAUSE).await;
            }
        }
    }
}

/// Last error of each endpoint.
#[derive(Default)]
struct EndpointErrors(Vec<(String, String)>);

impl EndpointErrors {
    fn record(&mut self, endpoint: &str, why: String) {
        match self.0.iter_mut().find(|(known, _)| known == endpoint) {
            Some((_, last)) => *last = why,
            None => self.0.push((endpoint.to_owned(), why)),
        }
    }

    /// Records an error. A timeout, or an attempt that `is_cut_short`, does not replace an earlier,
    /// more precise error.
    fn record_error(&mut self, endpoint: &str, error: &ConnectError, is_cut_short: bool) {
        let is_known = self.0.iter().any(|(known, _)| known == endpoint);
        if !is_known || !(is_cut_short || matches!(error, ConnectError::NoReply)) {
            self.record(endpoint, error.to_string());
        }
    }
}

/// Converts the error of a call that reached no member.
fn status(error: ConnectError) -> CallError {
    match error {
        ConnectError::Refused(status) => status.into(),
        error => {
            let mut status = Status::unavailable(error.to_string());
            status.set_source(Arc::new(error));
            status.into()
        }
    }
}

/// Returns whether the error proves that no member has received the call.
fn was_never_sent(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        // Hyper cancels only calls that it has not begun to write.
        if error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled)
            || error.downcast_ref::<crate::connect::Closed>().is_some()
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
        next = error.source();
    }
    false
}

/// Returns whether the client sends more than one message in this call.
fn is_client_stream(path: &str) -> bool {
    matches!(path, "/etcdserverpb.Watch/Watch" | "/etcdserverpb.Lease/LeaseKeepAlive")
}

/// Returns whether a call is a read, which may be repeated.
fn is_read(path: &str, message: &[u8]) -> bool {
    /// The prefix of a message in gRPC: one byte of flags and four of length.
    const EMPTY: [u8; 5] = [0; 5];
    let Some((service, method)) = path.trim_start_matches('/').split_once('/') else {
        return false;
    };
    match service {
        "etcdserverpb.KV" => matches!(method, "Range" | "RangeStream"),
        "etcdserverpb.Lease" => matches!(method, "LeaseTimeToLive" | "LeaseLeases"),
        "etcdserverpb.Cluster" => method == "MemberList",
        // An alarm request without fields lists the active alarms.
        "etcdserverpb.Maintenance" if method == "Alarm" => message == EMPTY,
        "etcdserverpb.Maintenance" => {
            matches!(method, "Status" | "Hash" | "HashKV" | "Snapshot")
        }
        "etcdserverpb.Auth" => {
            matches!(method, "AuthStatus" | "UserGet" | "UserList" | "RoleGet" | "RoleList")
        }
        _ => false,
    }
}

impl ConnectError {
    /// Returns whether the endpoint may work later.
    fn is_transient(&self) -> bool {
        matches!(self, Self::NoReply | Self::Lost(_) | Self::Transport(_) | Self::Unreachable(_))
    }

    /// Formats an error without tonic's wrapping, and with all of its causes.
    pub(crate) fn plain(error: &tonic::transport::Error) -> String {
        std::error::Error::source(error).map_or_else(|| error.to_string(), causes)
    }
}

#[cfg(test)]
mod tests;
