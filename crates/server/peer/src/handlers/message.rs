//! POST `/raft`: receives one message of another member.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body::Body;
use http_body_util::BodyExt as _;
use mainstay_connections::RaftBody;
use mainstay_types::limits::PEER_MESSAGE_BYTES_MAX;

use crate::codec::{ChunkQueue, decode_message};
use crate::handlers::checks::{add_sender, check_request};
use crate::handlers::responses::{
    error_response, forbidden, no_content, with_cluster_id, with_connection_close,
};
use crate::headers::{SERVER_FROM, text};
use crate::shared::{Rejected, Shared};

/// How long a sender may be silent in the middle of a message (etcd: 5 s on most connections).
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// POST `/raft`: one message.
pub(super) async fn receive<B>(
    shared: &Arc<Shared>,
    request: Request<B>,
    remote: &str,
) -> Response<RaftBody>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    if let Some(refusal) = check_request(shared, &request, &Method::POST) {
        return refusal;
    }
    add_sender(shared, &request);
    let me = shared.me().1;
    let from = text(request.headers(), &SERVER_FROM).to_owned();
    let read = read_whole(shared, request.into_body()).await;
    let bytes = match read {
        Ok(bytes) => bytes,
        Err(problem) => {
            tracing::warn!(
                "local-member-id" = %me,
                "remote-addr" = remote,
                error = %problem,
                "failed to read Raft message"
            );
            return with_cluster_id(
                shared,
                error_response(StatusCode::BAD_REQUEST, "error reading raft message"),
            );
        }
    };
    let length = bytes.len() as u64;
    let message = match decode_message(bytes) {
        Ok(message) if !message.kind.is_local() => message,
        bad => {
            let problem = bad.err().map_or("of a local kind".to_owned(), |error| error.to_string());
            tracing::warn!(
                "local-member-id" = %me,
                "remote-peer-id" = from,
                "remote-addr" = remote,
                error = problem,
                "failed to unmarshal Raft message"
            );
            let text = "error unmarshalling raft message";
            return with_cluster_id(
                shared,
                with_connection_close(error_response(StatusCode::BAD_REQUEST, text)),
            );
        }
    };
    if let Some(peer) = shared.table.load().find(message.from) {
        peer.stats.received_bytes.inc_by(length);
    }
    let result = shared.receive(message);
    shared.local().process_enqueued();
    let response = match result {
        Ok(()) => no_content(),
        Err(why @ (Rejected::Removed | Rejected::Mismatch)) => forbidden(why),
        Err(Rejected::Refused(why)) => {
            tracing::warn!(
                "local-member-id" = %me,
                error = %why,
                "failed to process Raft message"
            );
            let text = "error processing raft message";
            with_connection_close(error_response(StatusCode::INTERNAL_SERVER_ERROR, text))
        }
    };
    with_cluster_id(shared, response)
}

/// Reason why the body of a request was not read.
#[derive(Debug, thiserror::Error)]
pub(super) enum BodyError {
    #[error("rafthttp: error limit exceeded")]
    TooLong,
    #[error("i/o timeout")]
    Timeout,
    /// The HTTP library failed. Only the text is kept, because the type depends on the listener.
    #[error("{text}")]
    Http { text: String },
}

/// Reads a body that holds one message, up to [`PEER_MESSAGE_BYTES_MAX`].
async fn read_whole<B>(shared: &Shared, mut body: B) -> Result<Bytes, BodyError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let mut input = ChunkQueue::default();
    let mut unfinished = shared.unfinished();
    while let Some(chunk) = next_chunk(&mut body).await? {
        input.push_copy(&chunk);
        let fits = unfinished.try_resize(input.len());
        if !fits || input.len() > PEER_MESSAGE_BYTES_MAX {
            return Err(BodyError::TooLong);
        }
    }
    let length = input.len();
    Ok(input.take(length).unwrap_or_default())
}

/// Returns the next piece of a body, or `None` at its end.
pub(super) async fn next_chunk<B>(body: &mut B) -> Result<Option<Bytes>, BodyError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    match tokio::time::timeout(READ_TIMEOUT, body.frame()).await {
        Err(_) => Err(BodyError::Timeout),
        Ok(None) => Ok(None),
        Ok(Some(Err(error))) => Err(BodyError::Http { text: error.to_string() }),
        Ok(Some(Ok(frame))) => Ok(Some(frame.into_data().unwrap_or_default())),
    }
}
