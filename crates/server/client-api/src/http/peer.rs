//! HTTP endpoints for other members, outside raft: member list, requests to the leader, and hashes
//! (http.md 3.3).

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
use super::response::{CLUSTER_ID, error, not_found, only_get, with_cluster_id, with_type};
use super::time::{rfc3339, since_epoch};
use super::{Http, version};
use crate::authz::{self, Authorized};
use crate::grpc::Body;
use crate::member::MemberApi;
use crate::services::forward_to_leader;

const PROMOTE: &str = "/members/promote/";

/// Answers a request on the peer listener.
pub(super) async fn handle<M: MemberApi>(http: &Http<M>, asked: HttpRequest) -> Response<Body> {
    match asked.path() {
        "/version" => version(http, &asked),
        "/members" => members(http, &asked),
        "/members/hashkv" => hash_kv(http, asked).await,
        "/leases" => leases::renew(http, asked).await,
        "/leases/internal" => leases::times(http, asked).await,
        "/downgrade/enabled" => downgrade_enabled(http, &asked).await,
        "/raft/probing" => probing(),
        path if path.starts_with(PROMOTE) => promote(http, &asked).await,
        _ => not_found(),
    }
}

/// Reasons to refuse a body.
enum BadBody {
    TooLarge,
    Broken,
}

impl HttpRequest {
    /// Reads the body within `timeout`.
    async fn read(&mut self, timeout: Duration) -> Result<Bytes, BadBody> {
        let Some(body) = self.body.take() else { return Ok(Bytes::new()) };
        let reading = Limited::new(body, PEER_REQUEST_BYTES_MAX).collect();
        match tokio::time::timeout(timeout, reading).await {
            Ok(Ok(body)) => Ok(body.to_bytes()),
            Ok(Err(why)) if why.is::<LengthLimitError>() => Err(BadBody::TooLarge),
            Ok(Err(_)) | Err(_) => Err(BadBody::Broken),
        }
    }
}

fn members<M: MemberApi>(http: &Http<M>, asked: &HttpRequest) -> Response<Body> {
    if let Some(refusal) = only_get(asked) {
        return refusal;
    }
    let cluster = http.member.membership();
    with_cluster_id(&http.member, with_type("application/json", members_json(cluster.members())))
}

/// Formats members like Go's encoder: ids are numbers up to 2^64-1.
fn members_json<'a>(members: impl IntoIterator<Item = &'a membership::Member>) -> Vec<u8> {
    let mut body = vec![b'['];
    for (n, member) in members.into_iter().enumerate() {
        if n > 0 {
            body.push(b',');
        }
        body.extend_from_slice(&member.to_json());
    }
    body.extend_from_slice(b"]\n");
    body
}

/// Refuses every method but POST.
fn only_post(asked: &HttpRequest) -> Option<Response<Body>> {
    let refusal = || error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    (asked.request.method() != Method::POST).then(refusal)
}

async fn promote<M: MemberApi>(http: &Http<M>, asked: &HttpRequest) -> Response<Body> {
    if let Some(mut refusal) = only_post(asked) {
        refusal.headers_mut().insert(http::header::ALLOW, HeaderValue::from_static("POST"));
        return refusal;
    }
    let id = asked.path().strip_prefix(PROMOTE).unwrap_or_default();
    // The id is decimal, without a sign.
    let number = id.bytes().all(|b| b.is_ascii_digit()).then(|| id.parse().ok()).flatten();
    let Some(number) = number else {
        let text = format!("member {id} not found in cluster");
        return with_cluster_id(&http.member, error(StatusCode::NOT_FOUND, &text));
    };
    let request = MemberPromoteRequest { id: number };
    let headers = asked.request.headers();
    let token = headers.get(http::header::AUTHORIZATION).and_then(|it| it.to_str().ok());
    let promotion = async {
        // Older members, and those with a user from a certificate, send no token.
        let request =
            match token.filter(|it| !it.is_empty() && !headers.contains_key(AUTHORIZED_HEADER)) {
                Some(token) => authz::authorize_forwarded(&http.member, token, request).await?,
                None => Authorized::from_member(request),
            };
        forward_to_leader::promote(&http.member, &request, token).await
    };
    let response = match promotion.await {
        Ok(members) => with_type("application/json", members_json(&members)),
        Err(status) => {
            tracing::warn!(
                "member-id" = %MemberId(number),
                error = %status,
                "failed to promote a member"
            );
            promotion_error(&status.message)
        }
    };
    with_cluster_id(&http.member, response)
}

/// Returns the error for a failed promotion. The asking members compare these texts.
fn promotion_error(message: &str) -> Response<Body> {
    let is_error = |known: EtcdError| known.text == message;
    if is_error(errors::MEMBER_NOT_FOUND) {
        let text = membership::ValidateError::IdNotFound.to_string();
        return error(StatusCode::NOT_FOUND, &text);
    }
    if is_error(errors::MEMBER_NOT_LEARNER) {
        let text = membership::ValidateError::NotLearner.to_string();
        return error(StatusCode::PRECONDITION_FAILED, &text);
    }
    if is_error(errors::LEARNER_NOT_READY) {
        return error(StatusCode::PRECONDITION_FAILED, errors::LEARNER_NOT_READY.text);
    }
    let body = json!({ "message": "Internal Server Error" }).to_string();
    let mut response = with_type("application/json", body);
    *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    response
}

fn hash_request(revision: i64) -> Authorized<HashKvRequest> {
    Authorized::from_member(HashKvRequest { revision })
}

async fn hash_kv<M: MemberApi>(http: &Http<M>, mut asked: HttpRequest) -> Response<Body> {
    if let Some(refusal) = only_get(&asked) {
        return refusal;
    }
    let cluster = http.member.identity().cluster.to_string();
    let theirs = asked.request.headers().get(CLUSTER_ID);
    if theirs.is_some_and(|theirs| !theirs.is_empty() && theirs.as_bytes() != cluster.as_bytes()) {
        return error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch");
    }
    let Ok(body) = asked.read(http.member.settings().request_timeout).await else {
        return error(StatusCode::BAD_REQUEST, "error reading body");
    };
    let Some(revision) = wanted_revision(&body) else {
        return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };
    let hashed = match http.member.hash_kv(&hash_request(revision)).await {
        Ok(hashed) => hashed,
        Err(status) => {
            // Other members expect the store's text, without this prefix.
            let text = status.message.strip_prefix("etcdserver: ").unwrap_or(&status.message);
            return error(StatusCode::BAD_REQUEST, text);
        }
    };
    let mut body = String::from("{\"header\":{");
    if hashed.revision != 0 {
        body.push_str(&format!("\"revision\":{}", hashed.revision));
    }
    body.push('}');
    for (name, value) in [
        ("hash", i64::from(hashed.hash)),
        ("compact_revision", hashed.compact_revision),
        ("hash_revision", hashed.hash_revision),
    ] {
        if value != 0 {
            body.push_str(&format!(",\"{name}\":{value}"));
        }
    }
    body.push('}');
    with_cluster_id(&http.member, with_type("application/json", body))
}

/// Returns the revision in `{"revision":N}`, or 0 if it is missing.
fn wanted_revision(body: &[u8]) -> Option<i64> {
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

async fn downgrade_enabled<M: MemberApi>(http: &Http<M>, asked: &HttpRequest) -> Response<Body> {
    if let Some(refusal) = only_get(asked) {
        return refusal;
    }
    if let Err(status) = http.member.linearizable().await {
        let text = format!("failed linearized read: {}", status.message);
        return with_cluster_id(&http.member, error(StatusCode::INTERNAL_SERVER_ERROR, &text));
    }
    let enabled = http.member.membership().downgrade().enabled;
    with_cluster_id(&http.member, with_type("text/plain", enabled.to_string()))
}

fn probing() -> Response<Body> {
    let body = format!("{{\"OK\":true,\"Now\":\"{}\"}}\n", rfc3339(since_epoch()));
    with_type("application/json", body)
}
