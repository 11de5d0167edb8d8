//! Checks that every request from another member must pass.

use std::sync::Arc;

use http::header::ALLOW;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use mainstay_connections::RaftBody;

use crate::handlers::responses::{error_response, with_cluster_id};
use crate::headers::{self, SERVER_FROM, SERVER_VERSION, header_str, header_value};
use crate::peer_tasks;
use crate::shared::TransportState;

/// Checks a request's method, versions and cluster ID. Returns an error response if one is wrong.
pub(super) fn check_request<B>(
    shared: &TransportState,
    request: &Request<B>,
    method: &Method,
) -> Option<Response<RaftBody>> {
    if request.method() != method {
        let mut response = error_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
        response.headers_mut().insert(ALLOW, header_value(method));
        return Some(response);
    }

    let rejection_reason = match headers::check_compatibility(request.headers(), shared.identity())
    {
        Err(rejection_reason) => rejection_reason.to_owned(),
        Ok(()) => check_sender_version(shared, request.headers())?,
    };
    Some(with_cluster_id(
        shared,
        error_response(StatusCode::PRECONDITION_FAILED, &rejection_reason),
    ))
}

/// Returns the reason for refusing the sender's version, or `None` if it is not refused.
fn check_sender_version(shared: &TransportState, headers: &HeaderMap) -> Option<String> {
    let sender_id = headers::parse_member_id(header_str(headers, &SERVER_FROM))?;
    let version = header_str(headers, &SERVER_VERSION).parse().ok()?;
    match shared.table.load().find(sender_id) {
        Some(peer) => peer.record_version(shared, version),
        None => shared.local_member().version_refusal_reason(sender_id, version),
    }
}

/// Adds the sender of a request to the peer table, unless it is already known.
pub(super) fn register_sender<B>(shared: &Arc<TransportState>, request: &Request<B>) {
    if let Some((sender_id, urls)) = headers::parse_sender(request.headers()) {
        peer_tasks::add_unknown_sender(shared, sender_id, &urls);
    }
}
