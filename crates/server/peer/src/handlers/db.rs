//! GET `/raft/mainstay/db`: sends this member's db to another Mainstay member that has lost its
//! own. The response has the bytes of the file at one moment, followed by their SHA-256.
//!
//! The query `?look` requests only the head of the response. The requesting member is identified by
//! its header, as on all of raft's paths. The listener's certificates authenticate it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use aws_lc_rs::digest::{self, SHA256};
use bytes::{Bytes, BytesMut};
use http::{Method, Request, Response, StatusCode};
use http_body::{Frame, SizeHint};
use mainstay_connections::RaftBody;
use mainstay_member_runtime::DbCopy;
use mainstay_types::limits::{
    PEER_DB_TRANSFERS_MAX, PEER_SNAPSHOT_CHUNK_BYTES, PEER_SNAPSHOT_CHUNKS_WAITING_MAX,
};
use mainstay_types::{MemberId, format_bytes};
use tokio::sync::mpsc;

use crate::handlers::checks::check_request;
use crate::handlers::responses::{error_response, ok_response, with_cluster_id};
use crate::headers::{self, DB_BYTES, DB_INDEX, DB_LEADER, DB_TERM, SERVER_FROM, text, value};
use crate::paths::{CHECKSUM_BYTES, STATUS_QUERY};
use crate::shared::Shared;

/// How long a transfer may stall.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Handles the request.
pub(super) async fn handle<B>(
    shared: &Arc<Shared>,
    request: &Request<B>,
    remote: &str,
) -> Response<RaftBody> {
    if let Some(refusal) = check_request(shared, request, &Method::GET) {
        return refusal;
    }
    let response = match requesting_member(shared, request) {
        Err(refusal) => *refusal,
        Ok(_) if request.uri().query() == Some(STATUS_QUERY) => status_response(shared),
        Ok(requester) => send_db(shared, requester, remote).await,
    };
    with_cluster_id(shared, response)
}

/// Returns the requesting member, which must be another member of the cluster.
pub(super) fn requesting_member<B>(
    shared: &Shared,
    request: &Request<B>,
) -> Result<MemberId, Box<Response<RaftBody>>> {
    let from = headers::member_id(text(request.headers(), &SERVER_FROM));
    let from = from.unwrap_or(MemberId::NONE);
    if shared.local().is_removed(from) {
        return Err(Box::new(error_response(StatusCode::GONE, "removed member")));
    }
    match shared.peer(from) {
        Some(_) => Ok(from),
        None => {
            Err(Box::new(error_response(StatusCode::FORBIDDEN, "not a member of this cluster")))
        }
    }
}

fn status_response(shared: &Shared) -> Response<RaftBody> {
    let (leader, applied) = shared.local().leader_and_applied();
    let mut response = ok_response(Bytes::new());
    let head = response.headers_mut();
    head.insert(DB_LEADER, value(leader));
    head.insert(DB_INDEX, value(applied));
    response
}

async fn send_db(shared: &Arc<Shared>, requester: MemberId, remote: &str) -> Response<RaftBody> {
    let Some(permit) = TransferPermit::acquire(shared) else {
        let text = "too many members fetch this db; try again";
        return error_response(StatusCode::SERVICE_UNAVAILABLE, text);
    };
    let offer = match shared.local().export_db().await {
        Ok(offer) => offer,
        Err(why) => return error_response(StatusCode::INTERNAL_SERVER_ERROR, &why.to_string()),
    };
    let index = offer.index;
    let term = offer.term;
    let bytes = offer.copy.len();
    tracing::info!(
        "remote-peer-id" = %requester,
        "remote-addr" = remote,
        "applied-index" = index.0,
        bytes,
        size = format_bytes(bytes),
        "sending the database to a member that has lost its own"
    );
    let mut response = Response::new(body(offer.copy, permit));
    let head = response.headers_mut();
    head.insert(DB_INDEX, value(index));
    head.insert(DB_TERM, value(term));
    head.insert(DB_BYTES, value(bytes));
    response
}

/// One of the limited number of concurrent transfers.
struct TransferPermit(Arc<Shared>);

impl TransferPermit {
    fn acquire(shared: &Arc<Shared>) -> Option<TransferPermit> {
        let permit = TransferPermit(Arc::clone(shared));
        let before = shared.db_exports.fetch_add(1, Ordering::AcqRel);
        (before < PEER_DB_TRANSFERS_MAX).then_some(permit)
    }
}

impl Drop for TransferPermit {
    fn drop(&mut self) {
        self.0.db_exports.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Returns the file as a body. A thread that may block reads it as fast as the receiver takes it.
/// After a read error or a stall the body breaks off, because the transfer pins the file.
fn body(copy: Arc<dyn DbCopy>, permit: TransferPermit) -> RaftBody {
    let left = copy.len() + CHECKSUM_BYTES;
    let (read, mut chunks) = mpsc::channel(PEER_SNAPSHOT_CHUNKS_WAITING_MAX);
    let (parts, taken) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        if let Err(why) = read_all(&*copy, &read) {
            tracing::warn!(error = %why, "failed to send the database to a member");
        }
    });
    tokio::task::spawn_local(async move {
        let _permit = permit;
        while let Some(chunk) = chunks.recv().await {
            let taking = tokio::time::timeout(STALL_TIMEOUT, parts.send(chunk)).await;
            if !matches!(taking, Ok(Ok(()))) {
                return;
            }
        }
    });
    Box::pin(DbBody { parts: taken, left })
}

/// Reads the file and computes its checksum. Stops when the receiver is gone.
fn read_all(copy: &dyn DbCopy, chunks: &mpsc::Sender<Bytes>) -> io::Result<()> {
    let mut sum = digest::Context::new(&SHA256);
    let mut at = 0;
    let length = copy.len();
    while at < length {
        let wanted = (length - at).min(PEER_SNAPSHOT_CHUNK_BYTES as u64);
        let bytes = usize::try_from(wanted).unwrap_or(PEER_SNAPSHOT_CHUNK_BYTES);
        let mut chunk = BytesMut::zeroed(bytes);
        copy.read_at(at, &mut chunk)?;
        sum.update(&chunk);
        if chunks.blocking_send(chunk.freeze()).is_err() {
            return Ok(());
        }
        at += wanted;
    }
    // The receiver may be gone.
    let _ = chunks.blocking_send(Bytes::copy_from_slice(sum.finish().as_ref()));
    Ok(())
}

/// The body of the response.
struct DbBody {
    parts: mpsc::Receiver<Bytes>,
    left: u64,
}

impl http_body::Body for DbBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.parts.poll_recv(cx).map(|part| {
            part.map(|part| {
                self.left = self.left.saturating_sub(part.len() as u64);
                Ok(Frame::data(part))
            })
        })
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}
