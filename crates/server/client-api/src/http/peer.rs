//! Peer HTTP endpoints other than the Raft transport: the member list, requests forwarded to the
//! leader, and KV hashes (http.md 3.3).

mod leases;

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Response, StatusCode};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use mainstay_grpc::errors::{self, EtcdError};
use mainstay_member_runtime::AUTHORIZED_HEADER;
use mainstay_membership as membership;
use mainstay_proto::etcdserverpb::{HashKvRequest, MemberPromoteRequest};
use mainstay_types::MemberId;
use mainstay_types::limits::PEER_REQUEST_BYTES_MAX;
use serde_json::{Value, json};

use super::request::HttpRequest;
use super::response::{
    CLUSTER_ID_HEADER, not_found, ok_response, plain_text_error, reject_unless_get, with_cluster_id,
};
use super::time::{format_rfc3339, unix_time_now};
use super::{HttpEndpoints, handle_version};
use crate::authz::{self, Authorized};
use crate::grpc::ResponseBody;
use crate::services::forward_to_leader;

const PROMOTE_PATH_PREFIX: &str = "/members/promote/";

/// Routes a request that arrived on a peer listener.
pub(super) async fn handle(http: &HttpEndpoints, request: HttpRequest) -> Response<ResponseBody> {
    match request.path() {
        "/version" => handle_version(http, &request),
        "/members" => handle_members(http, &request),
        "/members/hashkv" => handle_hash_kv(http, request).await,
        "/leases" => leases::handle_renew(http, request).await,
        "/leases/internal" => leases::handle_time_to_live(http, request).await,
        "/downgrade/enabled" => handle_downgrade_enabled(http, &request).await,
        "/raft/probing" => handle_probe(),
        path if path.starts_with(PROMOTE_PATH_PREFIX) => handle_promote(http, &request).await,
        _ => not_found(),
    }
}

/// Reasons why a request body could not be read.
enum ReadBodyError {
    TooLarge,
    Incomplete,
}

impl HttpRequest {
    /// Reads the body within `timeout`.
    async fn read_body(&mut self, timeout: Duration) -> Result<Bytes, ReadBodyError> {
        let Some(body) = self.body.take() else { return Ok(Bytes::new()) };
        let read_future = Limited::new(body, PEER_REQUEST_BYTES_MAX).collect();
        match tokio::time::timeout(timeout, read_future).await {
            Ok(Ok(body)) => Ok(body.to_bytes()),
            Ok(Err(read_error)) if read_error.is::<LengthLimitError>() => {
                Err(ReadBodyError::TooLarge)
            }
            Ok(Err(_)) | Err(_) => Err(ReadBodyError::Incomplete),
        }
    }
}

fn handle_members(http: &HttpEndpoints, request: &HttpRequest) -> Response<ResponseBody> {
    if let Some(refusal) = reject_unless_get(request) {
        return refusal;
    }
    let membership = http.member.membership();
    with_cluster_id(
        &http.member,
        ok_response("application/json", encode_members_json(membership.members())),
    )
}

/// Encodes members as Go's JSON encoder does, with IDs as unsigned 64-bit numbers.
fn encode_members_json<'a>(members: impl IntoIterator<Item = &'a membership::Member>) -> Vec<u8> {
    let mut body = vec![b'['];
    for (index, member) in members.into_iter().enumerate() {
        if index > 0 {
            body.push(b',');
        }
        body.extend_from_slice(&member.to_json());
    }
    body.extend_from_slice(b"]\n");
    body
}

/// Returns a 405 response unless the request is a POST.
fn reject_unless_post(request: &HttpRequest) -> Option<Response<ResponseBody>> {
    if request.head.method() == Method::POST {
        return None;
    }
    Some(plain_text_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed"))
}

async fn handle_promote(http: &HttpEndpoints, request: &HttpRequest) -> Response<ResponseBody> {
    if let Some(mut refusal) = reject_unless_post(request) {
        refusal.headers_mut().insert(http::header::ALLOW, HeaderValue::from_static("POST"));
        return refusal;
    }

    let id_text = request.path().strip_prefix(PROMOTE_PATH_PREFIX).unwrap_or_default();
    // The ID must be plain decimal digits, whereas `parse` would also accept a leading `+`.
    let is_decimal = id_text.bytes().all(|byte| byte.is_ascii_digit());
    let Some(id) = id_text.parse().ok().filter(|_| is_decimal) else {
        let message = format!("member {id_text} not found in cluster");
        return with_cluster_id(&http.member, plain_text_error(StatusCode::NOT_FOUND, &message));
    };

    let promote_request = MemberPromoteRequest { id };
    let headers = request.head.headers();
    let token = headers.get(http::header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let promotion = async {
        // There is no token if the sender is an older version or its client used a certificate.
        let authorized_request = match token {
            Some(token) if !token.is_empty() && !headers.contains_key(AUTHORIZED_HEADER) => {
                authz::authorize_forwarded(&http.member, token, promote_request).await?
            }
            _ => Authorized::from_member(promote_request),
        };
        forward_to_leader::promote(&http.member, &authorized_request, token).await
    };

    let response = match promotion.await {
        Ok(members) => ok_response("application/json", encode_members_json(&members)),
        Err(status) => {
            tracing::warn!(
                "member-id" = %MemberId(id),
                error = %status,
                "failed to promote a member"
            );
            promotion_error_response(&status.message)
        }
    };
    with_cluster_id(&http.member, response)
}

/// Builds the response to a failed promotion. The forwarding member matches on the exact message.
fn promotion_error_response(message: &str) -> Response<ResponseBody> {
    let is_error = |etcd_error: EtcdError| etcd_error.message == message;
    if is_error(errors::MEMBER_NOT_FOUND) {
        let body = membership::MembershipChangeError::IdNotFound.to_string();
        return plain_text_error(StatusCode::NOT_FOUND, &body);
    }
    if is_error(errors::MEMBER_NOT_LEARNER) {
        let body = membership::MembershipChangeError::NotLearner.to_string();
        return plain_text_error(StatusCode::PRECONDITION_FAILED, &body);
    }
    if is_error(errors::LEARNER_NOT_READY) {
        return plain_text_error(
            StatusCode::PRECONDITION_FAILED,
            errors::LEARNER_NOT_READY.message,
        );
    }

    let body = json!({ "message": "Internal Server Error" }).to_string();
    let mut response = ok_response("application/json", body);
    *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    response
}

fn hash_kv_request(revision: i64) -> Authorized<HashKvRequest> {
    Authorized::from_member(HashKvRequest { revision })
}

async fn handle_hash_kv(http: &HttpEndpoints, mut request: HttpRequest) -> Response<ResponseBody> {
    if let Some(refusal) = reject_unless_get(&request) {
        return refusal;
    }
    let cluster_id = http.member.identity().cluster.to_string();
    let sender_cluster_id = request.head.headers().get(CLUSTER_ID_HEADER);
    if sender_cluster_id.is_some_and(|sender_cluster_id| {
        !sender_cluster_id.is_empty() && sender_cluster_id.as_bytes() != cluster_id.as_bytes()
    }) {
        return plain_text_error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch");
    }

    let Ok(body) = request.read_body(http.member.request_timeout()).await else {
        return plain_text_error(StatusCode::BAD_REQUEST, "error reading body");
    };
    let Some(revision) = parse_requested_revision(&body) else {
        return plain_text_error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };

    let kv_hash = match http.member.hash_kv(&hash_kv_request(revision)).await {
        Ok(kv_hash) => kv_hash,
        Err(status) => {
            // Peers expect the MVCC store's error message, which has no `etcdserver: ` prefix.
            let message = status.message.strip_prefix("etcdserver: ").unwrap_or(&status.message);
            return plain_text_error(StatusCode::BAD_REQUEST, message);
        }
    };

    // Fields that are zero are omitted, as with Go's `omitempty`.
    let mut body = String::from("{\"header\":{");
    if kv_hash.revision != 0 {
        body.push_str(&format!("\"revision\":{}", kv_hash.revision));
    }
    body.push('}');
    for (name, value) in [
        ("hash", i64::from(kv_hash.hash)),
        ("compact_revision", kv_hash.compact_revision),
        ("hash_revision", kv_hash.hash_revision),
    ] {
        if value != 0 {
            body.push_str(&format!(",\"{name}\":{value}"));
        }
    }
    body.push('}');
    with_cluster_id(&http.member, ok_response("application/json", body))
}

/// Returns the revision in `{"revision":N}`, or 0 if it is missing.
fn parse_requested_revision(body: &[u8]) -> Option<i64> {
    let value: Value = serde_json::from_slice(body).ok()?;
    match value {
        Value::Null => Some(0),
        Value::Object(fields) => match fields.get("revision") {
            None | Some(Value::Null) => Some(0),
            Some(revision) => revision.as_i64(),
        },
        _ => None,
    }
}

async fn handle_downgrade_enabled(
    http: &HttpEndpoints,
    request: &HttpRequest,
) -> Response<ResponseBody> {
    if let Some(refusal) = reject_unless_get(request) {
        return refusal;
    }
    if let Err(status) = http.member.read_barrier().await {
        let message = format!("failed linearized read: {}", status.message);
        return with_cluster_id(
            &http.member,
            plain_text_error(StatusCode::INTERNAL_SERVER_ERROR, &message),
        );
    }

    let is_downgrade_enabled = http.member.membership().downgrade().enabled;
    with_cluster_id(&http.member, ok_response("text/plain", is_downgrade_enabled.to_string()))
}

fn handle_probe() -> Response<ResponseBody> {
    let body = format!("{{\"OK\":true,\"Now\":\"{}\"}}\n", format_rfc3339(unix_time_now()));
    ok_response("application/json", body)
}
