//! POST `/raft`: receives a single Raft message from another member.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body::Body;
use http_body_util::BodyExt as _;
use mainstay_connections::RaftBody;
use mainstay_types::limits::PEER_MESSAGE_BYTES_MAX;

use crate::codec::{ChunkQueue, decode_message};
use crate::handlers::checks::{check_request, register_sender};
use crate::handlers::responses::{
    error_response, forbidden_response, no_content_response, with_cluster_id, with_connection_close,
};
use crate::headers::{SERVER_FROM, header_str};
use crate::shared::{DeliveryError, TransportState};

/// How long a sender may be silent in the middle of a message (etcd: 5 s on most connections).
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Decodes the message in the request body and delivers it to Raft.
pub(super) async fn handle_request<B>(
    shared: &Arc<TransportState>,
    request: Request<B>,
    remote_addr: &str,
) -> Response<RaftBody>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    if let Some(rejection) = check_request(shared, &request, &Method::POST) {
        return rejection;
    }
    register_sender(shared, &request);

    let local_id = shared.member_id();
    let sender_id = header_str(request.headers(), &SERVER_FROM).to_owned();
    let bytes = match read_message_body(shared, request.into_body()).await {
        Ok(bytes) => bytes,
        Err(error) => {
            tracing::warn!(
                "local-member-id" = %local_id,
                "remote-addr" = remote_addr,
                error = %error,
                "failed to read Raft message"
            );
            return with_cluster_id(
                shared,
                error_response(StatusCode::BAD_REQUEST, "error reading raft message"),
            );
        }
    };

    let body_len = bytes.len() as u64;
    let message = match decode_message(bytes) {
        Ok(message) if !message.kind.is_local() => message,
        delivery_result => {
            let error = delivery_result
                .err()
                .map_or("of a local kind".to_owned(), |error| error.to_string());
            tracing::warn!(
                "local-member-id" = %local_id,
                "remote-peer-id" = sender_id,
                "remote-addr" = remote_addr,
                error = error,
                "failed to unmarshal Raft message"
            );
            let reason = "error unmarshalling raft message";
            return with_cluster_id(
                shared,
                with_connection_close(error_response(StatusCode::BAD_REQUEST, reason)),
            );
        }
    };
    if let Some(peer) = shared.table.load().find(message.from) {
        peer.stats.received_bytes.inc_by(body_len);
    }

    let delivery_result = shared.receive(message);
    shared.local_member().process_enqueued();
    let response = match delivery_result {
        Ok(()) => no_content_response(),
        Err(error @ (DeliveryError::SenderRemoved | DeliveryError::WrongRecipient)) => {
            forbidden_response(error)
        }
        Err(DeliveryError::Refused(error)) => {
            tracing::warn!(
                "local-member-id" = %local_id,
                error = %error,
                "failed to process Raft message"
            );
            let reason = "error processing raft message";
            with_connection_close(error_response(StatusCode::INTERNAL_SERVER_ERROR, reason))
        }
    };
    with_cluster_id(shared, response)
}

/// The reason why a request body could not be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum BodyError {
    #[error("rafthttp: error limit exceeded")]
    TooLong,
    #[error("i/o timeout")]
    Timeout,
    /// An HTTP error. Only its message is kept, because its type depends on the listener.
    #[error("{message}")]
    Http { message: String },
}

/// Reads a body that holds one message, up to [`PEER_MESSAGE_BYTES_MAX`].
async fn read_message_body<B>(shared: &TransportState, mut body: B) -> Result<Bytes, BodyError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let mut input = ChunkQueue::default();
    let mut memory_reservation = shared.new_memory_reservation();
    while let Some(chunk) = next_chunk(&mut body).await? {
        input.push_copy(&chunk);
        let is_within_budget = memory_reservation.try_resize(input.len());
        if !is_within_budget || input.len() > PEER_MESSAGE_BYTES_MAX {
            return Err(BodyError::TooLong);
        }
    }

    let length = input.len();
    Ok(input.take(length).unwrap_or_default())
}

/// Returns the next chunk of `body`, or `None` at its end.
pub(super) async fn next_chunk<B>(body: &mut B) -> Result<Option<Bytes>, BodyError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    match tokio::time::timeout(READ_TIMEOUT, body.frame()).await {
        Err(_) => Err(BodyError::Timeout),
        Ok(None) => Ok(None),
        Ok(Some(Err(error))) => Err(BodyError::Http { message: error.to_string() }),
        Ok(Some(Ok(frame))) => Ok(Some(frame.into_data().unwrap_or_default())),
    }
}
