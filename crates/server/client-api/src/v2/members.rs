//! Members and statistics of the v2 API.

use std::fmt::Write as _;

use http::{Method, Response, StatusCode};
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Status, errors};
use mainstay_membership as membership;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::MemberId;
use serde_json::{Value, json};

use super::{BodyError, V2, json_response};
use crate::gateway::gateway_metadata;
use crate::grpc::{Body, Service};
use crate::http::request::HttpRequest;
use crate::http::response::{error, with_type};
use crate::member::MemberApi;
use crate::services::internal_client::InternalClient;

impl<S: Service> V2<S> {
    /// Answers a request for all members, for the member with this id, or for `leader`.
    pub(super) async fn members<M: MemberApi>(
        &self,
        member: &M,
        asked: &mut HttpRequest,
        name: &str,
    ) -> Response<Body> {
        if member.auth_enabled() {
            return error_response(StatusCode::UNAUTHORIZED, "Insufficient credentials");
        }
        if asked.request.method() == Method::GET {
            return listed(member, name);
        }
        let calls =
            InternalClient::with_metadata(self.services.clone(), gateway_metadata(), &asked.client);
        let id = u64::from_str_radix(name, 16).ok();
        let urls = match *asked.request.method() {
            Method::DELETE => Ok(Vec::new()),
            _ => self.read(asked).await.and_then(|body| urls(&body)),
        };
        let peer_ur_ls = match urls {
            Ok(urls) => urls,
            Err(why) => return error_response(StatusCode::BAD_REQUEST, &why.to_string()),
        };
        let done = match (asked.request.method(), id) {
            (&Method::POST, None) if name.is_empty() => {
                let request = pb::MemberAddRequest { peer_ur_ls, is_learner: false };
                let added = calls.unary::<pb::MemberAddResponse>(Rpc::MemberAdd, &request).await;
                return match added {
                    Ok(added) => json_response(StatusCode::CREATED, line(&added_member(added))),
                    Err(status) => from_status(&status),
                };
            }
            (&Method::DELETE, Some(id)) => {
                let request = pb::MemberRemoveRequest { id };
                let removed = calls.unary::<pb::MemberRemoveResponse>(Rpc::MemberRemove, &request);
                removed.await.map(drop)
            }
            (&Method::PUT, Some(id)) => {
                let request = pb::MemberUpdateRequest { id, peer_ur_ls };
                let updated = calls.unary::<pb::MemberUpdateResponse>(Rpc::MemberUpdate, &request);
                updated.await.map(drop)
            }
            _ => return error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed"),
        };
        match done {
            Ok(()) => {
                let mut response = Response::new(Body::Empty);
                *response.status_mut() = StatusCode::NO_CONTENT;
                response
            }
            Err(status) => from_status(&status),
        }
    }
}

/// Returns the peer URLs in a body.
fn urls(body: &[u8]) -> Result<Vec<String>, BodyError> {
    let fields: Value = serde_json::from_slice(body)?;
    let urls = fields["peerURLs"].as_array().map(Vec::as_slice).unwrap_or_default();
    let urls: Vec<_> = urls.iter().filter_map(|url| url.as_str().map(str::to_owned)).collect();
    if urls.is_empty() { Err(BodyError::NoPeerUrls) } else { Ok(urls) }
}

fn line(value: &Value) -> Vec<u8> {
    let mut text = value.to_string();
    text.push('\n');
    text.into()
}

fn error_response(status: StatusCode, why: &str) -> Response<Body> {
    json_response(status, line(&json!({ "message": why })))
}

/// Converts an error of the v3 API to a v2 response.
fn from_status(status: &Status) -> Response<Body> {
    let text = status.message.as_ref();
    let code = if text == errors::MEMBER_NOT_FOUND.text {
        StatusCode::NOT_FOUND
    } else if [errors::MEMBER_EXIST.text, errors::PEER_URL_EXIST.text].contains(&text) {
        StatusCode::CONFLICT
    } else {
        StatusCode::INTERNAL_SERVER_ERROR
    };
    error_response(code, text)
}

fn member_json(member: &membership::Member) -> Value {
    json!({
        "id": member.id.to_string(),
        "name": member.name,
        "peerURLs": member.peer_urls,
        "clientURLs": member.client_urls,
    })
}

fn added_member(added: pb::MemberAddResponse) -> Value {
    let added = added.member.unwrap_or_default();
    let id = MemberId(added.id).to_string();
    json!({ "id": id, "name": "", "peerURLs": added.peer_ur_ls, "clientURLs": [] })
}

fn listed<M: MemberApi>(member: &M, name: &str) -> Response<Body> {
    let cluster = member.membership();
    let leader = member.raft_status().leader;
    match name {
        "" => {
            let members: Vec<_> = cluster.members().map(member_json).collect();
            json_response(StatusCode::OK, line(&json!({ "members": members })))
        }
        "leader" => match cluster.members().find(|member| member.id == leader) {
            Some(leader) => json_response(StatusCode::OK, line(&member_json(leader))),
            None => error_response(StatusCode::SERVICE_UNAVAILABLE, "During election"),
        },
        _ => error_response(StatusCode::NOT_FOUND, "Not found"),
    }
}

/// Answers requests for other paths than keys and members.
pub(super) fn handle_other<M: MemberApi>(
    member: &M,
    asked: &HttpRequest,
    path: &str,
) -> Response<Body> {
    if asked.request.method() != Method::GET {
        return error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    }
    let cluster = member.membership();
    let own = member.identity().member;
    let leader = member.raft_status().leader;
    match path {
        "/v2/machines" => {
            let mut text = String::new();
            for url in cluster.members().flat_map(|member| &member.client_urls) {
                let separator = if text.is_empty() { "" } else { ", " };
                let _ = write!(text, "{separator}{url}");
            }
            with_type("text/plain; charset=utf-8", text)
        }
        "/v2/stats/self" => {
            let name = cluster.members().find(|member| member.id == own).map(|member| &member.name);
            let state = if leader == own { "StateLeader" } else { "StateFollower" };
            let stats = json!({
                "name": name, "id": own.to_string(), "state": state,
                "leaderInfo": { "leader": leader.to_string() },
            });
            json_response(StatusCode::OK, line(&stats))
        }
        _ => error(StatusCode::NOT_FOUND, "404 page not found"),
    }
}
