//! GET `/raft/stream/KIND/FROM`: opens a stream that carries this member's messages to a peer.

use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Response, StatusCode};
use mainstay_connections::RaftBody;
use mainstay_types::ETCD_VERSION;

use crate::handlers::checks::check_request;
use crate::handlers::responses::{error_response, with_cluster_id};
use crate::headers::{self, RAFT_TO, SERVER_VERSION, header_str, header_value};
use crate::peer_tasks;
use crate::shared::TransportState;
use crate::streams::StreamKind;
use crate::streams::writer::StreamWriter;

/// Opens a stream by responding with a body that stays open indefinitely.
pub(super) fn handle_request<B>(
    shared: &Arc<TransportState>,
    request: &Request<B>,
) -> Response<RaftBody> {
    if let Some(rejection) = check_request(shared, request, &Method::GET) {
        return with_server_version(rejection);
    }

    let response = attach_stream(shared, request).unwrap_or_else(|rejection| *rejection);
    with_server_version(with_cluster_id(shared, response))
}

fn attach_stream<B>(
    shared: &Arc<TransportState>,
    request: &Request<B>,
) -> Result<Response<RaftBody>, Box<Response<RaftBody>>> {
    let reject = |status, reason: &str| Box::new(error_response(status, reason));
    let local_id = shared.member_id();

    let (kind, sender_hex) = parse_stream_path(request.uri().path())
        .ok_or_else(|| reject(StatusCode::NOT_FOUND, "invalid path"))?;
    let Some(sender_id) = headers::parse_member_id(sender_hex) else {
        tracing::warn!(
            "local-member-id" = %local_id,
            path = sender_hex,
            "failed to parse path into ID"
        );
        return Err(reject(StatusCode::NOT_FOUND, "invalid from"));
    };

    if shared.local_member().is_removed(sender_id) {
        tracing::warn!(
            "local-member-id" = %local_id,
            "remote-peer-id-from" = %sender_id,
            "rejected stream from remote peer because it was removed"
        );
        return Err(reject(StatusCode::GONE, "removed member"));
    }

    let reject_unknown_sender = || {
        if let Some((_, urls)) = headers::parse_sender(request.headers()) {
            peer_tasks::add_unknown_sender(shared, sender_id, &urls);
        }
        tracing::warn!(
            "local-member-id" = %local_id,
            "remote-peer-id-from" = %sender_id,
            "cluster-id" = %shared.cluster_id(),
            "failed to find remote peer in cluster"
        );
        reject(StatusCode::NOT_FOUND, "error sender not found")
    };
    let peer = shared.peer(sender_id).ok_or_else(reject_unknown_sender)?;

    let recipient = header_str(request.headers(), &RAFT_TO);
    if recipient != local_id.to_string() {
        tracing::warn!(
            "local-member-id" = %local_id,
            "remote-peer-id-header" = recipient,
            "remote-peer-id-from" = %sender_id,
            "cluster-id" = %shared.cluster_id(),
            "ignored streaming request; ID mismatch"
        );
        return Err(reject(StatusCode::PRECONDITION_FAILED, "to field mismatch"));
    }

    let election_timeout_ms = header_str(request.headers(), &headers::ELECTION_TIMEOUT).parse();
    *peer.election_timeout.lock() = election_timeout_ms.ok().map(Duration::from_millis);

    let body =
        StreamWriter::attach(Arc::clone(shared), peer, kind).ok_or_else(reject_unknown_sender)?;
    Ok(Response::new(Box::pin(body)))
}

/// Splits a stream path into the stream kind and the requester's unparsed member ID.
fn parse_stream_path(path: &str) -> Option<(StreamKind, &str)> {
    [StreamKind::Append, StreamKind::Message].into_iter().find_map(|kind| {
        let sender_hex = path.strip_prefix(kind.path())?.strip_prefix('/')?;
        (!sender_hex.contains('/')).then_some((kind, sender_hex))
    })
}

fn with_server_version(mut response: Response<RaftBody>) -> Response<RaftBody> {
    response.headers_mut().insert(SERVER_VERSION, header_value(ETCD_VERSION));
    response
}
