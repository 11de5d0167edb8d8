//! The v2 API (`--enable-v2`) on the v3 store, for old scripts and clients.
//!
//! Each request becomes calls of the v3 API. A change reads the node, and then runs a transaction
//! that succeeds only if nothing has changed since the read. The calls go through the same checks
//! as those of a client without a token. v2 has no users here, so all requests are refused while
//! authentication is on.

mod change;
mod line_stream;
mod members;
mod request;
mod response;
mod tree;
mod watch;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, Method, Response, StatusCode};
use http_body::Body as _;
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Status, errors};
use mainstay_limits::Limit;
use mainstay_proto::etcdserverpb as pb;
use pb::response_op::Response as Answered;

use crate::api::bytes_with_source;
use crate::gateway::gateway_metadata;
use crate::gateway::unknown_length;
use crate::grpc::{Body, Frame, Service};
use crate::http::request::HttpRequest;
use crate::http::response::{error, with_cluster_id};
use crate::http::time::since_epoch;
use crate::member::MemberApi;
use crate::services::internal_client::InternalClient;
use line_stream::LineStream;
use request::{Form, Operation, Request};
use response::{Code, Event, V2Error};
use tree::View;
use watch::EventFilter;

const FORM: &str = "application/x-www-form-urlencoded";

/// Reason why the body of a request is refused.
#[derive(Debug, thiserror::Error)]
enum BodyError {
    #[error("the request body was not received")]
    Timeout,
    #[error("http: request body too large")]
    TooLarge,
    #[error("peerURLs: at least one URL is needed")]
    NoPeerUrls,
    #[error(transparent)]
    Admission(#[from] Status),
    #[error(transparent)]
    Http(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// The v2 API of one shard.
pub(crate) struct V2<S> {
    services: S,
    /// Maximum length of a request body in bytes.
    body_max: usize,
}

impl<S: Service> V2<S> {
    /// Makes the API for values of up to `message` bytes. An escaped byte in a form takes three
    /// bytes.
    pub(crate) fn new(services: S, message: usize) -> V2<S> {
        V2 { services, body_max: message.saturating_mul(3) }
    }

    /// Answers a request below `/v2/`.
    pub(crate) async fn handle<M: MemberApi>(
        &self,
        member: &M,
        asked: &mut HttpRequest,
    ) -> Response<Body> {
        let path = asked.request.uri().path().to_owned();
        let below = |prefix: &str| {
            let rest = path.strip_prefix(prefix)?;
            (rest.is_empty() || rest.starts_with('/')).then(|| rest.to_owned())
        };
        let response = if let Some(path) = below("/v2/keys") {
            self.keys(member, asked, &path).await
        } else if let Some(path) = below("/v2/members") {
            self.members(member, asked, path.trim_start_matches('/')).await
        } else {
            members::handle_other(member, asked, &path)
        };
        with_cluster_id(member, response)
    }

    async fn keys<M: MemberApi>(
        &self,
        member: &M,
        asked: &mut HttpRequest,
        path: &str,
    ) -> Response<Body> {
        let method = asked.request.method().clone();
        if ![Method::HEAD, Method::GET, Method::PUT, Method::POST, Method::DELETE].contains(&method)
        {
            let mut refusal = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
            let allowed = HeaderValue::from_static("HEAD,GET,PUT,POST,DELETE");
            refusal.headers_mut().insert(ALLOW, allowed);
            return refusal;
        }
        match self.request(member, asked, &method, path).await {
            Ok(response) => with_position(member, response),
            Err(wrong) => {
                let status = StatusCode::from_u16(wrong.status()).unwrap_or_default();
                let mut response = json_response(status, wrong.text());
                response.headers_mut().insert(INDEX, wrong.index.into());
                response
            }
        }
    }

    async fn request<M: MemberApi>(
        &self,
        member: &M,
        asked: &mut HttpRequest,
        method: &Method,
        path: &str,
    ) -> Result<Response<Body>, V2Error> {
        if member.auth_enabled() {
            let why = "Insufficient credentials: there is no v2 API while authentication is on";
            return Err(V2Error::new(Code::Unauthorized, why));
        }
        let body = self.body(asked).await?;
        let query = asked.request.uri().query().unwrap_or_default();
        let form = Form::read([&body[..], query.as_bytes()]);
        let Request { path, operation } = Request::read(method, path, &form)?;
        let calls =
            InternalClient::with_metadata(self.services.clone(), gateway_metadata(), &asked.client);
        let silent = matches!(&operation, Operation::Put(put) if put.silent);
        let (mut event, revision) = match operation {
            Operation::Wait { recursive, stream, since } => {
                return wait_for_event(
                    member,
                    calls,
                    EventFilter { path, recursive },
                    since,
                    stream,
                );
            }
            Operation::Get { recursive, quorum } => {
                let view = read_view(&calls, &path, true, !quorum).await?;
                let node = Some(view.listed(&path, recursive)?);
                (Event { action: response::Action::Get, node, prev: None }, view.revision)
            }
            operation => {
                let timeout = member.settings().request_timeout;
                let changing = tokio::time::timeout(timeout, change(&calls, &path, &operation));
                changing.await.map_err(|_| internal_error(&errors::TIMEOUT.status()))??
            }
        };
        let status = if event.has_created() { StatusCode::CREATED } else { StatusCode::OK };
        if silent {
            (event.node, event.prev) = (None, None);
        }
        // The read has waited for the budget, and has returned its reservation since.
        let text = asked.client.unread(event.text(since_epoch()).into(), None);
        let response = json_response(status, Vec::new());
        let mut response = response.map(|_| Body::Plain(Some(Frame::plain(text))));
        response.headers_mut().insert(INDEX, revision.into());
        Ok(response)
    }

    /// Reads the form in a request body, if there is one.
    async fn body(&self, asked: &mut HttpRequest) -> Result<Bytes, V2Error> {
        let kind = asked.request.headers().get(CONTENT_TYPE);
        let has_form = kind.is_some_and(|kind| kind.as_bytes().starts_with(FORM.as_bytes()));
        let body = if has_form { self.read(asked).await } else { Ok(Bytes::new()) };
        body.map_err(|why| V2Error::new(Code::InvalidForm, why.to_string()))
    }

    /// Reads a complete body, within the limits for its length and for all incomplete bodies.
    async fn read(&self, asked: &mut HttpRequest) -> Result<Bytes, BodyError> {
        let Some(mut body) = asked.body.take() else { return Ok(Bytes::new()) };
        let mut text = Vec::new();
        let mut held = asked.client.reservation();
        let announced = body.size_hint().exact().and_then(|len| usize::try_from(len).ok());
        loop {
            let length = announced.unwrap_or_else(|| unknown_length(text.len(), self.body_max));
            held.reserve(length.min(self.body_max)).await?;
            let next = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx));
            let frame = tokio::time::timeout(Limit::HeaderSeconds.time(), next).await;
            let frame = frame.inspect_err(|_| Limit::HeaderSeconds.refuse(""));
            let Some(frame) = frame.map_err(|_| BodyError::Timeout)? else {
                return Ok(held.finish(text.into()));
            };
            let piece = frame
                .map_err(|error| BodyError::Http(error.into()))?
                .into_data()
                .unwrap_or_default();
            if text.len() + piece.len() > self.body_max {
                return Err(BodyError::TooLarge);
            }
            held.count_received(piece.len());
            text.extend_from_slice(&piece);
        }
    }
}

const INDEX: HeaderName = HeaderName::from_static("x-etcd-index");
const RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
const RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");

/// Returns a JSON response.
fn json_response(status: StatusCode, text: Vec<u8>) -> Response<Body> {
    let mut response = Response::new(Body::Plain(Some(Frame::plain(text.into()))));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn with_position<M: MemberApi>(member: &M, mut response: Response<Body>) -> Response<Body> {
    let raft_status = member.raft_status();
    response.headers_mut().insert(RAFT_INDEX, raft_status.committed.0.into());
    response.headers_mut().insert(RAFT_TERM, raft_status.term.0.into());
    response
}

/// Converts an error that the client has not caused.
fn internal_error(status: &Status) -> V2Error {
    V2Error::new(Code::RaftInternal, status.message.as_ref())
}

/// Reads a node with the directories above it. If `below`, also reads everything below it.
async fn read_view<S: Service>(
    calls: &InternalClient<S>,
    path: &str,
    below: bool,
    serializable: bool,
) -> Result<View, V2Error> {
    let mut ranges: Vec<_> =
        tree::above(path).map(|above| (tree::key_of(above), Bytes::new())).collect();
    ranges.push((tree::EVENT.into(), Bytes::new()));
    if !path.is_empty() {
        ranges.push((tree::key_of(path), Bytes::new()));
    }
    if below {
        ranges.push(tree::below(path));
    }
    let read = |(key, range_end)| {
        let range = pb::RangeRequest { key, range_end, serializable, ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
    };
    let success = ranges.into_iter().map(read).collect();
    let reply = calls.txn(&pb::TxnRequest { success, ..Default::default() }).await;
    let reply = reply.map_err(|status| internal_error(&status))?;
    let kvs = reply.responses.into_iter().flat_map(|response| match response.response {
        Some(Answered::ResponseRange(range)) => range.kvs,
        _ => Vec::new(),
    });
    let revision = reply.header.map_or(0, |header| header.revision);
    Ok(View::new(revision, since_epoch(), kvs.collect()))
}

/// Makes a change, and retries while other clients change the same nodes. Returns its event and
/// revision.
async fn change<S: Service>(
    calls: &InternalClient<S>,
    path: &str,
    operation: &Operation,
) -> Result<(Event, i64), V2Error> {
    loop {
        let empties = matches!(operation, Operation::Delete { dir: true, recursive: false, .. });
        let view = read_view(calls, path, empties, false).await?;
        let plan = match operation {
            Operation::Delete { dir, recursive, previous } => {
                change::delete(&view, path, *dir, *recursive, previous)?
            }
            Operation::Put(put) => change::put(&view, path, put)?,
            Operation::Get { .. } | Operation::Wait { .. } => {
                return Err(V2Error::new(Code::InvalidField, "a read changes nothing"));
            }
        };
        // Watchers get no `expire` for a node whose key is replaced. If a revocation succeeds, the
        // transaction may fail, and the next view lacks the node.
        for lease in view.overdue.iter().filter(|_| matches!(operation, Operation::Put(_))) {
            revoke(calls, Some(*lease)).await;
        }
        let lease = match plan.ttl {
            Some(ttl) => Some(grant(calls, ttl).await?),
            None => None,
        };
        match calls.txn(&plan.transaction(lease)).await {
            Ok(reply) if reply.succeeded => {
                revoke(calls, plan.released).await;
                let revision = reply.header.map_or(0, |header| header.revision);
                return Ok((plan.done(revision), revision));
            }
            // Another client has made a change, or a directory has just expired.
            Ok(_) => revoke(calls, lease).await,
            Err(status) if status.message == errors::LEASE_NOT_FOUND.text => {
                revoke(calls, lease).await;
            }
            // The change may have succeeded, so its lease stays and expires on its own.
            Err(status) => return Err(internal_error(&status)),
        }
    }
}

async fn grant<S: Service>(calls: &InternalClient<S>, ttl: Duration) -> Result<i64, V2Error> {
    let ttl = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX).max(1);
    let request = pb::LeaseGrantRequest { ttl, id: 0 };
    let granted = calls.unary::<pb::LeaseGrantResponse>(Rpc::LeaseGrant, &request).await;
    Ok(granted.map_err(|status| internal_error(&status))?.id)
}

/// Revokes a lease that no node needs. If that fails, the lease expires on its own.
async fn revoke<S: Service>(calls: &InternalClient<S>, lease: Option<i64>) {
    if let Some(id) = lease {
        let request = pb::LeaseRevokeRequest { id };
        let _ = calls.unary::<pb::LeaseRevokeResponse>(Rpc::LeaseRevoke, &request).await;
    }
}

/// Answers with the next event, or with a stream of all events.
fn wait_for_event<M: MemberApi, S: Service>(
    member: &M,
    calls: InternalClient<S>,
    wanted: EventFilter,
    since: Option<u64>,
    stream: bool,
) -> Result<Response<Body>, V2Error> {
    let revision = member.revision();
    let compacted = member.sizes().compacted;
    let since = since.map_or(revision + 1, |since| i64::try_from(since).unwrap_or(i64::MAX));
    if since < compacted {
        let cause = format!("the requested history has been cleared [{compacted}/{since}]");
        return Err(V2Error { code: Code::EventIndexCleared, cause, index: revision });
    }
    let (key, range_end) = tree::everything();
    let create = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: since,
        prev_kv: true,
        ..Default::default()
    };
    let feed = LineStream::new(|lines| async move {
        let mut watching = calls.open_watch(create);
        // If the watch ends, the response ends too, and the client sends a new request.
        while let Ok(response) = watching.next().await.map(Arc::new) {
            for event in wanted.matching_events(&response.events) {
                let line = bytes_with_source(event.text(since_epoch()), Arc::clone(&response));
                lines.send(Frame::plain(line)).await;
                if !stream {
                    return;
                }
            }
        }
    });
    let mut response = Response::new(Body::Lines(Box::new(feed)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(INDEX, revision.into());
    Ok(response)
}
