//! GET `/raft/stream/KIND/FROM`: opens a stream that carries our messages to another member.

use std::sync::Arc;

use http::{Method, Request, Response, StatusCode};
use mainstay_connections::RaftBody;
use mainstay_types::ETCD_VERSION;

use crate::handlers::checks::check_request;
use crate::handlers::responses::{error_response, with_cluster_id};
use crate::headers::{self, RAFT_TO, SERVER_VERSION, text, value};
use crate::peer_tasks;
use crate::shared::Shared;
use crate::streams::StreamKind;
use crate::streams::writer::StreamWriter;

/// GET `/raft/stream/KIND/FROM`: opens a stream, whose body never ends.
pub(super) fn open<B>(shared: &Arc<Shared>, request: &Request<B>) -> Response<RaftBody> {
    if let Some(refusal) = check_request(shared, request, &Method::GET) {
        return with_version(refusal);
    }
    let response = attach_stream(shared, request).unwrap_or_else(|refusal| *refusal);
    with_version(with_cluster_id(shared, response))
}

fn attach_stream<B>(
    shared: &Arc<Shared>,
    request: &Request<B>,
) -> Result<Response<RaftBody>, Box<Response<RaftBody>>> {
    let refused = |status, text: &str| Box::new(error_response(status, text));
    let me = shared.me().1;
    let (kind, from) = parse_stream(request.uri().path())
        .ok_or_else(|| refused(StatusCode::NOT_FOUND, "invalid path"))?;
    let Some(from) = headers::member_id(from) else {
        tracing::warn!("local-member-id" = %me, path = from, "failed to parse path into ID");
        return Err(refused(StatusCode::NOT_FOUND, "invalid from"));
    };
    if shared.local().is_removed(from) {
        tracing::warn!(
            "local-member-id" = %me,
            "remote-peer-id-from" = %from,
            "rejected stream from remote peer because it was removed"
        );
        return Err(refused(StatusCode::GONE, "removed member"));
    }
    let unknown = || {
        if let Some((_, urls)) = headers::sender(request.headers()) {
            peer_tasks::add_remote(shared, from, &urls);
        }
        tracing::warn!(
            "local-member-id" = %me,
            "remote-peer-id-from" = %from,
            "cluster-id" = %shared.me().0,
            "failed to find remote peer in cluster"
        );
        refused(StatusCode::NOT_FOUND, "error sender not found")
    };
    let peer = shared.peer(from).ok_or_else(unknown)?;
    let to = text(request.headers(), &RAFT_TO);
    if to != me.to_string() {
        tracing::warn!(
            "local-member-id" = %me,
            "remote-peer-id-header" = to,
            "remote-peer-id-from" = %from,
            "cluster-id" = %shared.me().0,
            "ignored streaming request; ID mismatch"
        );
        return Err(refused(StatusCode::PRECONDITION_FAILED, "to field mismatch"));
    }
    let body = StreamWriter::attach(Arc::clone(shared), peer, kind).ok_or_else(unknown)?;
    Ok(Response::new(Box::pin(body)))
}

/// Returns the kind of a stream, and the text of the requesting member's id.
fn parse_stream(path: &str) -> Option<(StreamKind, &str)> {
    [StreamKind::App, StreamKind::Plain].into_iter().find_map(|kind| {
        let from = path.strip_prefix(kind.path())?.strip_prefix('/')?;
        (!from.contains('/')).then_some((kind, from))
    })
}

fn with_version(mut response: Response<RaftBody>) -> Response<RaftBody> {
    response.headers_mut().insert(SERVER_VERSION, value(ETCD_VERSION));
    response
}
