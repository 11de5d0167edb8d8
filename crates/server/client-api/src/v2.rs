//! The v2 API (`--enable-v2`) on the v3 store, for old scripts and clients.
//!
//! Each request is translated to v3 calls. A write first reads the node, and then runs a
//! transaction that succeeds only if nothing has changed since the read. The calls are checked like
//! calls from a client without a token. v2 users are not supported, so all requests are rejected
//! while authentication is enabled.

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
use pb::response_op::Response as OpResponse;

use crate::api::bytes_with_owner;
use crate::gateway::estimate_reservation_bytes;
use crate::gateway::gateway_metadata;
use crate::grpc::{ResponseBody, ResponseFrame, Service};
use crate::http::request::HttpRequest;
use crate::http::response::{plain_text_error, with_cluster_id};
use crate::http::time::unix_time_now;
use crate::local_member::LocalMember;
use crate::services::internal_client::InternalClient;
use line_stream::LineStream;
use request::{Form, KeysOperation, KeysRequest};
use response::{V2Error, V2ErrorCode, V2Event};
use tree::TreeView;
use watch::EventFilter;

const FORM_CONTENT_TYPE: &str = "application/x-www-form-urlencoded";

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
pub(crate) struct V2Api<S> {
    services: S,
    max_body_bytes: usize,
}

impl<S: Service> V2Api<S> {
    /// Creates the v2 API for values of up to `max_message_bytes`. A body may be three times
    /// as long, because percent-encoding expands each byte to at most three.
    pub(crate) fn new(services: S, max_message_bytes: usize) -> V2Api<S> {
        V2Api { services, max_body_bytes: max_message_bytes.saturating_mul(3) }
    }

    /// Routes a request whose path starts with `/v2/`.
    pub(crate) async fn handle(
        &self,
        member: &LocalMember,
        request: &mut HttpRequest,
    ) -> Response<ResponseBody> {
        let path = request.head.uri().path().to_owned();
        let strip_path_prefix = |prefix: &str| {
            let rest = path.strip_prefix(prefix)?;
            (rest.is_empty() || rest.starts_with('/')).then(|| rest.to_owned())
        };

        let response = if let Some(path) = strip_path_prefix("/v2/keys") {
            self.handle_keys(member, request, &path).await
        } else if let Some(path) = strip_path_prefix("/v2/members") {
            self.handle_members(member, request, path.trim_start_matches('/')).await
        } else {
            members::handle_info_request(member, request, &path)
        };
        with_cluster_id(member, response)
    }

    async fn handle_keys(
        &self,
        member: &LocalMember,
        request: &mut HttpRequest,
        path: &str,
    ) -> Response<ResponseBody> {
        let method = request.head.method().clone();
        if ![Method::HEAD, Method::GET, Method::PUT, Method::POST, Method::DELETE].contains(&method)
        {
            let mut refusal =
                plain_text_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
            let allowed_methods = HeaderValue::from_static("HEAD,GET,PUT,POST,DELETE");
            refusal.headers_mut().insert(ALLOW, allowed_methods);
            return refusal;
        }

        match self.execute_keys_request(member, request, &method, path).await {
            Ok(response) => with_raft_headers(member, response),
            Err(v2_error) => {
                let status = StatusCode::from_u16(v2_error.http_status()).unwrap_or_default();
                let mut response = json_response(status, v2_error.to_json_line());
                response.headers_mut().insert(ETCD_INDEX_HEADER, v2_error.index.into());
                response
            }
        }
    }

    async fn execute_keys_request(
        &self,
        member: &LocalMember,
        request: &mut HttpRequest,
        method: &Method,
        path: &str,
    ) -> Result<Response<ResponseBody>, V2Error> {
        if member.auth_enabled() {
            let cause = "Insufficient credentials: there is no v2 API while authentication is on";
            return Err(V2Error::new(V2ErrorCode::Unauthorized, cause));
        }

        let body = self.read_form_body(request).await?;
        let query = request.head.uri().query().unwrap_or_default();
        let form = Form::parse([&body[..], query.as_bytes()]);
        let KeysRequest { path, operation } = KeysRequest::parse(method, path, &form)?;

        let client = InternalClient::with_metadata(
            self.services.clone(),
            gateway_metadata(),
            &request.client,
        );
        let omits_nodes = matches!(&operation, KeysOperation::Put(put) if put.omits_nodes);
        let (mut event, revision) = match operation {
            KeysOperation::Wait { recursive, stream, since } => {
                return wait_for_event(
                    member,
                    client,
                    EventFilter { path, recursive },
                    since,
                    stream,
                );
            }
            KeysOperation::Get { recursive, quorum } => {
                let view = read_tree_view(&client, &path, true, !quorum).await?;
                let node = Some(view.get_with_children(&path, recursive)?);
                (
                    V2Event { action: response::EventAction::Get, node, prev_node: None },
                    view.revision,
                )
            }
            operation => {
                let timeout = member.request_timeout();
                let change_future =
                    tokio::time::timeout(timeout, apply_change(&client, &path, &operation));
                change_future.await.map_err(|_| internal_error(&errors::TIMEOUT.status()))??
            }
        };

        let status = if event.is_creation() { StatusCode::CREATED } else { StatusCode::OK };
        if omits_nodes {
            event.node = None;
            event.prev_node = None;
        }

        // There is no memory reservation to pass on, because the internal read has released its
        // own.
        let json = request.client.charge_response(event.to_json_line(unix_time_now()).into(), None);
        let response = json_response(status, Vec::new());
        let mut response = response.map(|_| ResponseBody::Plain(Some(ResponseFrame::plain(json))));
        response.headers_mut().insert(ETCD_INDEX_HEADER, revision.into());
        Ok(response)
    }

    /// Reads the request body if it is a URL-encoded form, and returns no bytes otherwise.
    async fn read_form_body(&self, request: &mut HttpRequest) -> Result<Bytes, V2Error> {
        let content_type = request.head.headers().get(CONTENT_TYPE);
        let has_form = content_type.is_some_and(|content_type| {
            content_type.as_bytes().starts_with(FORM_CONTENT_TYPE.as_bytes())
        });
        let body = if has_form { self.read_body(request).await } else { Ok(Bytes::new()) };
        body.map_err(|read_error| V2Error::new(V2ErrorCode::InvalidForm, read_error.to_string()))
    }

    /// Reads a complete request body, subject to the size limit and the memory budget.
    async fn read_body(&self, request: &mut HttpRequest) -> Result<Bytes, BodyError> {
        let Some(mut body) = request.body.take() else { return Ok(Bytes::new()) };
        let mut buffer = Vec::new();
        let limits = request.client.memory_budget().limits();
        let mut reservation = request.client.new_message_reservation();
        let declared_len = body.size_hint().exact().and_then(|len| usize::try_from(len).ok());

        loop {
            let bytes_to_reserve = declared_len
                .unwrap_or_else(|| estimate_reservation_bytes(buffer.len(), self.max_body_bytes));
            reservation.reserve(bytes_to_reserve.min(self.max_body_bytes)).await?;

            let next_frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx));
            let Ok(frame) =
                tokio::time::timeout(limits.get_duration(Limit::HeaderSeconds), next_frame).await
            else {
                limits.record_refusal(Limit::HeaderSeconds, "");
                return Err(BodyError::Timeout);
            };
            let Some(frame) = frame else {
                return Ok(reservation.finish(buffer.into()));
            };

            let chunk = frame
                .map_err(|error| BodyError::Http(error.into()))?
                .into_data()
                .unwrap_or_default();
            if buffer.len() + chunk.len() > self.max_body_bytes {
                return Err(BodyError::TooLarge);
            }
            reservation.record_received_bytes(chunk.len());
            buffer.extend_from_slice(&chunk);
        }
    }
}

const ETCD_INDEX_HEADER: HeaderName = HeaderName::from_static("x-etcd-index");
const RAFT_INDEX_HEADER: HeaderName = HeaderName::from_static("x-raft-index");
const RAFT_TERM_HEADER: HeaderName = HeaderName::from_static("x-raft-term");

fn json_response(status: StatusCode, json: Vec<u8>) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Plain(Some(ResponseFrame::plain(json.into()))));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn with_raft_headers(
    member: &LocalMember,
    mut response: Response<ResponseBody>,
) -> Response<ResponseBody> {
    let raft_status = member.raft_status();
    response.headers_mut().insert(RAFT_INDEX_HEADER, raft_status.committed.0.into());
    response.headers_mut().insert(RAFT_TERM_HEADER, raft_status.term.0.into());
    response
}

/// Reports a failed v3 call as a v2 `RaftInternal` error.
fn internal_error(status: &Status) -> V2Error {
    V2Error::new(V2ErrorCode::RaftInternal, status.message.as_ref())
}

/// Reads a node, its ancestor directories and optionally its descendants at a single revision.
async fn read_tree_view<S: Service>(
    client: &InternalClient<S>,
    path: &str,
    includes_descendants: bool,
    serializable: bool,
) -> Result<TreeView, V2Error> {
    let mut ranges: Vec<_> =
        tree::ancestors(path).map(|ancestor| (tree::path_to_key(ancestor), Bytes::new())).collect();
    ranges.push((tree::EVENT_KEY.into(), Bytes::new()));
    if !path.is_empty() {
        ranges.push((tree::path_to_key(path), Bytes::new()));
    }
    if includes_descendants {
        ranges.push(tree::descendant_range(path));
    }

    let to_range_op = |(key, range_end)| {
        let range = pb::RangeRequest { key, range_end, serializable, ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
    };
    let range_ops = ranges.into_iter().map(to_range_op).collect();
    let reply = client
        .txn(&pb::TxnRequest { success: range_ops, ..Default::default() })
        .await
        .map_err(|status| internal_error(&status))?;

    let kvs = reply.responses.into_iter().flat_map(|response| match response.response {
        Some(OpResponse::ResponseRange(range)) => range.kvs,
        _ => Vec::new(),
    });
    let revision = reply.header.map_or(0, |header| header.revision);
    Ok(TreeView::new(revision, unix_time_now(), kvs.collect()))
}

/// Applies a put or delete, retrying on conflicts with other clients. Returns the resulting event
/// and revision.
async fn apply_change<S: Service>(
    client: &InternalClient<S>,
    path: &str,
    operation: &KeysOperation,
) -> Result<(V2Event, i64), V2Error> {
    loop {
        let needs_empty_dir =
            matches!(operation, KeysOperation::Delete { dir: true, recursive: false, .. });
        let view = read_tree_view(client, path, needs_empty_dir, false).await?;
        let plan = match operation {
            KeysOperation::Delete { dir, recursive, previous } => {
                change::plan_delete(&view, path, *dir, *recursive, previous)?
            }
            KeysOperation::Put(put) => change::plan_put(&view, path, put)?,
            KeysOperation::Get { .. } | KeysOperation::Wait { .. } => {
                return Err(V2Error::new(V2ErrorCode::InvalidField, "a read changes nothing"));
            }
        };

        // Revoke overdue leases first, or watchers would miss the `expire` event of a node that the
        // put overwrites. A revocation may make the transaction fail, in which case the retry no
        // longer sees the expired node.
        if matches!(operation, KeysOperation::Put(_)) {
            for lease in &view.overdue_leases {
                revoke_lease(client, Some(*lease)).await;
            }
        }

        let lease = match plan.ttl {
            Some(ttl) => Some(grant_lease(client, ttl).await?),
            None => None,
        };
        match client.txn(&plan.build_txn(lease)).await {
            Ok(reply) if reply.succeeded => {
                revoke_lease(client, plan.lease_to_revoke).await;
                let revision = reply.header.map_or(0, |header| header.revision);
                return Ok((plan.into_event(revision), revision));
            }
            // Another client has made a change, or a directory has just expired.
            Ok(_) => revoke_lease(client, lease).await,
            Err(status) if status.message == errors::LEASE_NOT_FOUND.message => {
                revoke_lease(client, lease).await;
            }
            // The write may have succeeded, so keep its lease and let it expire on its own.
            Err(status) => return Err(internal_error(&status)),
        }
    }
}

async fn grant_lease<S: Service>(
    client: &InternalClient<S>,
    ttl: Duration,
) -> Result<i64, V2Error> {
    let ttl = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX).max(1);
    let request = pb::LeaseGrantRequest { ttl, id: 0 };
    let response = client
        .call_unary::<pb::LeaseGrantResponse>(Rpc::LeaseGrant, &request)
        .await
        .map_err(|status| internal_error(&status))?;
    Ok(response.id)
}

/// Revokes a lease that no node needs. If that fails, the lease expires on its own.
async fn revoke_lease<S: Service>(client: &InternalClient<S>, lease: Option<i64>) {
    if let Some(id) = lease {
        let request = pb::LeaseRevokeRequest { id };
        let _ = client.call_unary::<pb::LeaseRevokeResponse>(Rpc::LeaseRevoke, &request).await;
    }
}

/// Responds with the next matching event, or with all matching events if `is_stream` is set.
fn wait_for_event<S: Service>(
    member: &LocalMember,
    client: InternalClient<S>,
    filter: EventFilter,
    wait_index: Option<u64>,
    is_stream: bool,
) -> Result<Response<ResponseBody>, V2Error> {
    let revision = member.revision();
    let compacted_revision = member.sizes().compact_revision;
    let start_revision =
        wait_index.map_or(revision + 1, |index| i64::try_from(index).unwrap_or(i64::MAX));
    if start_revision < compacted_revision {
        let cause = format!(
            "the requested history has been cleared [{compacted_revision}/{start_revision}]"
        );
        return Err(V2Error { code: V2ErrorCode::EventIndexCleared, cause, index: revision });
    }

    let (key, range_end) = tree::full_range();
    let create_request = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision,
        prev_kv: true,
        ..Default::default()
    };

    let line_stream = LineStream::new(|sink| async move {
        let mut watch_stream = client.open_watch(create_request);
        // If the watch closes, the response finishes too, and the client sends a new request.
        while let Ok(response) = watch_stream.next().await.map(Arc::new) {
            for event in filter.matching_events(&response.events) {
                let line =
                    bytes_with_owner(event.to_json_line(unix_time_now()), Arc::clone(&response));
                sink.send(ResponseFrame::plain(line)).await;
                if !is_stream {
                    return;
                }
            }
        }
    });

    let mut response = Response::new(ResponseBody::Lines(Box::new(line_stream)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(ETCD_INDEX_HEADER, revision.into());
    Ok(response)
}
