//! HTTP handlers for the `/raft` paths of the peer listener. They receive messages from other
//! members and serve the streams that carry messages to them (http.md 3.2, 3.3).

mod checks;
mod db;
mod message;
mod responses;
mod snapshot;
mod stream;
mod term;

use std::sync::Arc;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body::Body;
use hyper::body::Incoming;
use mainstay_connections::{RaftBody, RaftHttpHandler, RaftResponse};

use crate::paths::{DB_PATH, FEATURES_PATH, TERM_PATH};
use crate::requests::queries;
use crate::shared::TransportState;
use checks::check_request;
use responses::{error_response, ok_response, with_cluster_id};

/// Serves the `/raft` requests of other members.
#[derive(Clone)]
pub struct PeerHttpHandler(pub(crate) Arc<TransportState>);

impl RaftHttpHandler for PeerHttpHandler {
    fn handle(&self, request: Request<Incoming>, remote_addr: &str) -> RaftResponse {
        let shared = Arc::clone(&self.0);
        let remote_addr = remote_addr.to_owned();
        Box::pin(async move { route_request(&shared, request, &remote_addr).await })
    }
}

/// Dispatches a request to the handler for its path.
pub(crate) async fn route_request<B>(
    shared: &Arc<TransportState>,
    request: Request<B>,
    remote_addr: &str,
) -> Response<RaftBody>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    if shared.local.get().is_none() || shared.is_stopping() {
        return error_response(StatusCode::SERVICE_UNAVAILABLE, "etcdserver: server stopped");
    }

    match request.uri().path() {
        "/raft" => message::handle_request(shared, request, remote_addr).await,
        FEATURES_PATH => features_response(shared, &request),
        DB_PATH => db::handle_request(shared, &request, remote_addr).await,
        TERM_PATH => term::handle_request(shared, &request).await,
        "/raft/snapshot" => snapshot::handle_request(shared, request, remote_addr).await,
        path if path.starts_with("/raft/stream/") => stream::handle_request(shared, &request),
        _ => error_response(StatusCode::NOT_FOUND, "404 page not found"),
    }
}

/// Handles GET `/raft/mainstay`, which reports features that upstream has no way to query.
fn features_response<B>(shared: &TransportState, request: &Request<B>) -> Response<RaftBody> {
    if let Some(rejection) = check_request(shared, request, &Method::GET) {
        return rejection;
    }

    let mut response = ok_response(queries::features_json(shared.local_member().features()));
    let content_type = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    with_cluster_id(shared, response)
}
