//! Checks that every request of another member has to pass.

use std::sync::Arc;

use http::header::ALLOW;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use mainstay_connections::RaftBody;

use crate::handlers::responses::{error_response, with_cluster_id};
use crate::headers::{self, SERVER_FROM, SERVER_VERSION, text, value};
use crate::peer_tasks;
use crate::shared::Shared;

/// Checks method, versions and cluster of a request. Returns the refusal if a check fails.
pub(super) fn check_request<B>(
    shared: &Shared,
    request: &Request<B>,
    method: &Method,
) -> Option<Response<RaftBody>> {
    if request.method() != method {
        let mut response = error_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
        response.headers_mut().insert(ALLOW, value(method));
        return Some(response);
    }
    let text = match headers::check(request.headers(), shared.me()) {
        Err(text) => text.to_owned(),
        Ok(()) => version_refusal(shared, request.headers())?,
    };
    Some(with_cluster_id(shared, error_response(StatusCode::PRECONDITION_FAILED, &text)))
}

/// Returns why this member refuses every request of the sender, if it does.
fn version_refusal(shared: &Shared, headers: &HeaderMap) -> Option<String> {
    let from = headers::member_id(text(headers, &SERVER_FROM))?;
    let version = text(headers, &SERVER_VERSION).parse().ok()?;
    match shared.table.load().find(from) {
        Some(peer) => peer.record_version(shared, version),
        None => shared.local().version_refusal(from, version),
    }
}

/// Adds the sender of a request to the known peers, if it is not a member yet.
pub(super) fn add_sender<B>(shared: &Arc<Shared>, request: &Request<B>) {
    if let Some((from, urls)) = headers::sender(request.headers()) {
        peer_tasks::add_remote(shared, from, &urls);
    }
}
