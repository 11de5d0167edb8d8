//! Members and statistics of the v2 API.

use std::fmt::Write as _;

use http::{Method, Response, StatusCode};
use mainstay_grpc::method::Rpc;
use mainstay_grpc::{Status, errors};
use mainstay_membership as membership;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::MemberId;
use serde_json::{Value, json};

use super::{BodyError, V2Api, json_response};
use crate::gateway::gateway_metadata;
use crate::grpc::{ResponseBody, Service};
use crate::http::request::HttpRequest;
use crate::http::response::{ok_response, plain_text_error};
use crate::local_member::LocalMember;
use crate::services::internal_client::InternalClient;

impl<S: Service> V2Api<S> {
    /// Serves `/v2/members/NAME`, where `name` is empty, a hexadecimal member ID, or `leader`.
    pub(super) async fn handle_members(
        &self,
        member: &LocalMember,
        request: &mut HttpRequest,
        name: &str,
    ) -> Response<ResponseBody> {
        if member.auth_enabled() {
            return error_response(StatusCode::UNAUTHORIZED, "Insufficient credentials");
        }
        if request.head.method() == Method::GET {
            return handle_get_members(member, name);
        }

        let client = InternalClient::with_metadata(
            self.services.clone(),
            gateway_metadata(),
            &request.client,
        );
        let id = u64::from_str_radix(name, 16).ok();
        let parse_result = match *request.head.method() {
            Method::DELETE => Ok(Vec::new()),
            _ => self.read_body(request).await.and_then(|body| parse_peer_urls(&body)),
        };
        let peer_urls = match parse_result {
            Ok(peer_urls) => peer_urls,
            Err(body_error) => {
                return error_response(StatusCode::BAD_REQUEST, &body_error.to_string());
            }
        };

        let result = match (request.head.method(), id) {
            (&Method::POST, None) if name.is_empty() => {
                let add_request = pb::MemberAddRequest { peer_ur_ls: peer_urls, is_learner: false };
                let add_result =
                    client.call_unary::<pb::MemberAddResponse>(Rpc::MemberAdd, &add_request).await;
                return match add_result {
                    Ok(response) => json_response(
                        StatusCode::CREATED,
                        to_json_line(&added_member_json(response)),
                    ),
                    Err(status) => status_to_response(&status),
                };
            }
            (&Method::DELETE, Some(id)) => {
                let remove_request = pb::MemberRemoveRequest { id };
                client
                    .call_unary::<pb::MemberRemoveResponse>(Rpc::MemberRemove, &remove_request)
                    .await
                    .map(drop)
            }
            (&Method::PUT, Some(id)) => {
                let update_request = pb::MemberUpdateRequest { id, peer_ur_ls: peer_urls };
                client
                    .call_unary::<pb::MemberUpdateResponse>(Rpc::MemberUpdate, &update_request)
                    .await
                    .map(drop)
            }
            _ => return plain_text_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed"),
        };

        match result {
            Ok(()) => {
                let mut response = Response::new(ResponseBody::Empty);
                *response.status_mut() = StatusCode::NO_CONTENT;
                response
            }
            Err(status) => status_to_response(&status),
        }
    }
}

/// Parses the `peerURLs` field of a JSON body, which must contain at least one URL.
fn parse_peer_urls(body: &[u8]) -> Result<Vec<String>, BodyError> {
    let fields: Value = serde_json::from_slice(body)?;
    let url_values = fields["peerURLs"].as_array().map(Vec::as_slice).unwrap_or_default();
    let urls: Vec<_> =
        url_values.iter().filter_map(|url| url.as_str().map(str::to_owned)).collect();
    if urls.is_empty() { Err(BodyError::NoPeerUrls) } else { Ok(urls) }
}

fn to_json_line(value: &Value) -> Vec<u8> {
    let mut text = value.to_string();
    text.push('\n');
    text.into()
}

fn error_response(status: StatusCode, message: &str) -> Response<ResponseBody> {
    json_response(status, to_json_line(&json!({ "message": message })))
}

/// Converts an error of the v3 API to a v2 response.
fn status_to_response(status: &Status) -> Response<ResponseBody> {
    let message = status.message.as_ref();
    let http_status = if message == errors::MEMBER_NOT_FOUND.message {
        StatusCode::NOT_FOUND
    } else if [errors::MEMBER_EXIST.message, errors::PEER_URL_EXIST.message].contains(&message) {
        StatusCode::CONFLICT
    } else {
        StatusCode::INTERNAL_SERVER_ERROR
    };
    error_response(http_status, message)
}

fn member_json(member: &membership::Member) -> Value {
    json!({
        "id": member.id.to_string(),
        "name": member.name,
        "peerURLs": member.peer_urls,
        "clientURLs": member.client_urls,
    })
}

fn added_member_json(response: pb::MemberAddResponse) -> Value {
    let member = response.member.unwrap_or_default();
    let id = MemberId(member.id).to_string();
    json!({ "id": id, "name": "", "peerURLs": member.peer_ur_ls, "clientURLs": [] })
}

fn handle_get_members(member: &LocalMember, name: &str) -> Response<ResponseBody> {
    let membership = member.membership();
    let leader = member.raft_status().leader;
    match name {
        "" => {
            let members: Vec<_> = membership.members().map(member_json).collect();
            json_response(StatusCode::OK, to_json_line(&json!({ "members": members })))
        }
        "leader" => match membership.members().find(|member| member.id == leader) {
            Some(leader) => json_response(StatusCode::OK, to_json_line(&member_json(leader))),
            None => error_response(StatusCode::SERVICE_UNAVAILABLE, "During election"),
        },
        _ => error_response(StatusCode::NOT_FOUND, "Not found"),
    }
}

/// Serves `/v2/machines` and `/v2/stats/self`, and responds with 404 to any other path.
pub(super) fn handle_info_request(
    member: &LocalMember,
    request: &HttpRequest,
    path: &str,
) -> Response<ResponseBody> {
    if request.head.method() != Method::GET {
        return plain_text_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    }

    let membership = member.membership();
    let local_id = member.identity().member;
    let leader = member.raft_status().leader;
    match path {
        "/v2/machines" => {
            let mut text = String::new();
            for url in membership.members().flat_map(|member| &member.client_urls) {
                let separator = if text.is_empty() { "" } else { ", " };
                let _ = write!(text, "{separator}{url}");
            }
            ok_response("text/plain; charset=utf-8", text)
        }
        "/v2/stats/self" => {
            let name = membership
                .members()
                .find(|member| member.id == local_id)
                .map(|member| &member.name);
            let state = if leader == local_id { "StateLeader" } else { "StateFollower" };
            let stats = json!({
                "name": name, "id": local_id.to_string(), "state": state,
                "leaderInfo": { "leader": leader.to_string() },
            });
            json_response(StatusCode::OK, to_json_line(&stats))
        }
        _ => plain_text_error(StatusCode::NOT_FOUND, "404 page not found"),
    }
}
