//! HTTP handlers for raft's paths on the peer listener: messages from other members, and the
//! streams that carry our messages to them (http.md 3.2, 3.3).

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
use crate::shared::Shared;
use checks::check_request;
use responses::{error_response, ok_response, with_cluster_id};

/// Handles the requests of other members.
#[derive(Clone)]
pub struct PeerHttp(pub(crate) Arc<Shared>);

impl RaftHttpHandler for PeerHttp {
    fn handle(&self, request: Request<Incoming>, remote: &str) -> RaftResponse {
        let shared = Arc::clone(&self.0);
        let remote = remote.to_owned();
        Box::pin(async move { handle(&shared, request, &remote).await })
    }
}

/// Handles a request from the address `remote`.
pub(crate) async fn handle<B>(
    shared: &Arc<Shared>,
    request: Request<B>,
    remote: &str,
) -> Response<RaftBody>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    if shared.local.get().is_none() || shared.is_stopping() {
        return error_response(StatusCode::SERVICE_UNAVAILABLE, "etcdserver: server stopped");
    }
    match request.uri().path() {
        "/raft" => message::receive(shared, request, remote).await,
        FEATURES_PATH => features_response(shared, &request),
        DB_PATH => db::handle(shared, &request, remote).await,
        TERM_PATH => term::handle(shared, &request).await,
        "/raft/snapshot" => snapshot::receive(shared, request, remote).await,
        path if path.starts_with("/raft/stream/") => stream::open(shared, &request),
        _ => error_response(StatusCode::NOT_FOUND, "404 page not found"),
    }
}

/// GET `/raft/mainstay`: features for which etcd has no query.
fn features_response<B>(shared: &Shared, request: &Request<B>) -> Response<RaftBody> {
    if let Some(refusal) = check_request(shared, request, &Method::GET) {
        return refusal;
    }
    let mut response = ok_response(queries::features_json(shared.local().features()));
    let kind = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    with_cluster_id(shared, response)
}
