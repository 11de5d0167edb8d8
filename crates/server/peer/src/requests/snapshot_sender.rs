//! Sends a snapshot to a peer as a single POST: the Raft message, followed by the database file.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use mainstay_member_runtime::DbCopy;
use mainstay_raft::Message;
use mainstay_types::{Index, MemberId, format_bytes};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::codec::encode_stream_message;
use crate::disk_jobs::DbChunkReader;
use crate::peer::Peer;
use crate::requests::client::{FullResponse, RequestBody, read_response, to_io_error};
use crate::requests::pipeline::check_response;
use crate::shared::TransportState;

/// How long a transfer may stall (etcd has no limit).
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a peer may take to make the complete file durable (etcd has no limit).
const PEER_SYNC_TIMEOUT: Duration = Duration::from_mins(2);
/// Timeout for reading the response body (`snapResponseReadTimeout` in etcd).
const RESPONSE_BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between progress log messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Reports the outcome of a snapshot transfer to Raft when dropped. A guard is needed because the
/// sending task may be canceled at any point.
pub(crate) struct SnapshotReportGuard {
    shared: Arc<TransportState>,
    peer: MemberId,
    is_success: bool,
}

impl SnapshotReportGuard {
    pub(crate) fn new(shared: &Arc<TransportState>, peer: MemberId) -> SnapshotReportGuard {
        SnapshotReportGuard { shared: Arc::clone(shared), peer, is_success: false }
    }
}

impl Drop for SnapshotReportGuard {
    fn drop(&mut self) {
        if let Some(local) = self.shared.local.get() {
            local.report_snapshot_sent(self.peer, self.is_success);
        }
    }
}

/// Sends a snapshot, and records the outcome in `report_guard`.
pub(crate) async fn send_snapshot(
    shared: Arc<TransportState>,
    peer: Arc<Peer>,
    message: Message,
    db: Arc<dyn DbCopy>,
    mut report_guard: SnapshotReportGuard,
) {
    let start_time = Instant::now();
    let index = message.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.index);
    let remote_id = peer.id;
    let db_len = db.len();
    tracing::info!(
        "snapshot-index" = index.0,
        "remote-peer-id" = %remote_id,
        bytes = db_len,
        size = format_bytes(db_len),
        "sending database snapshot"
    );

    let transfer_guard = peer.stats.snapshots_sent.begin_transfer();
    let result = post_snapshot(&shared, &peer, &message, db).await;
    match &result {
        Ok(()) => {
            transfer_guard.record_success(start_time.elapsed());
            peer.stats.sent_bytes.inc_by(db_len);
            peer.status.activate();
            tracing::info!(
                "snapshot-index" = index.0,
                "remote-peer-id" = %remote_id,
                bytes = db_len,
                size = format_bytes(db_len),
                "sent database snapshot"
            );
        }
        Err(error) => {
            drop(transfer_guard);
            peer.stats.sent_failures.inc();
            tracing::warn!(
                "snapshot-index" = index.0,
                "remote-peer-id" = %remote_id,
                bytes = db_len,
                size = format_bytes(db_len),
                error = %error,
                "failed to send database snapshot"
            );
            peer.status.deactivate("post", "sendMsgSnap", &error.to_string());
            shared.report_unreachable(remote_id);
        }
    }

    report_guard.is_success = result.is_ok();
}

async fn post_snapshot(
    shared: &TransportState,
    peer: &Peer,
    message: &Message,
    db: Arc<dyn DbCopy>,
) -> io::Result<()> {
    let Some(origin) = peer.url_picker.pick() else {
        return Err(io::Error::other("the peer has no URL"));
    };
    let mut encoded_message = BytesMut::new();
    encode_stream_message(message, &mut encoded_message);

    let request_future = async {
        // Disable the TCP write timeout, because the peer stops reading while it syncs the file.
        let mut connection = shared.dialer.without_write_timeout().connect(&origin).await?;
        let (body_sender, body_receiver) = mpsc::channel(1);
        let body = RequestBody::Streaming(body_receiver);
        let mut request =
            Peer::build_request(shared, &origin, Method::POST, "/raft/snapshot", body);
        let content_type = HeaderValue::from_static("application/octet-stream");
        request.headers_mut().insert(CONTENT_TYPE, content_type);

        let write_future =
            write_request_body(shared, peer, encoded_message.freeze(), db, body_sender);
        let response_future = connection.send(request);
        let response = send_body_and_await_response(write_future, response_future).await?;
        tokio::time::timeout(RESPONSE_BODY_TIMEOUT, read_response(response))
            .await
            .map_err(|_| timeout_error("the response is incomplete"))?
    };

    let response: io::Result<FullResponse> = request_future.await;
    let result = response.and_then(|response| check_response(shared, peer, message, &response));
    if result.is_err() {
        peer.url_picker.mark_unreachable(&origin);
    }
    result
}

fn timeout_error(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, reason)
}

/// Writes the body while waiting for the response, because a peer may reject the snapshot before it
/// has received the entire body.
async fn send_body_and_await_response<T>(
    write_future: impl Future<Output = io::Result<()>>,
    response_future: impl Future<Output = hyper::Result<T>>,
) -> io::Result<T> {
    let mut response_future = std::pin::pin!(response_future);
    tokio::select! {
        biased;
        response = &mut response_future => return response.map_err(to_io_error),
        write_result = write_future => write_result?,
    }

    tokio::time::timeout(PEER_SYNC_TIMEOUT, response_future)
        .await
        .map_err(|_| timeout_error("no answer"))?
        .map_err(to_io_error)
}

/// Writes the message and the database to the request body at the peer's pace. A read error aborts
/// the body, so that the peer discards the file.
async fn write_request_body(
    shared: &TransportState,
    peer: &Peer,
    encoded_message: Bytes,
    db: Arc<dyn DbCopy>,
    body_sender: mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    let remote_id = peer.id;
    let db_len = db.len();
    let mut db_reader = DbChunkReader::new(shared.local_member(), db);

    let mut sent_bytes = 0;
    let mut last_log_time = Instant::now();
    let mut next_chunk: Option<io::Result<Bytes>> = Some(Ok(encoded_message));
    while let Some(chunk) = next_chunk {
        let clone_error = |error: &io::Error| io::Error::new(error.kind(), error.to_string());
        let read_error = chunk.as_ref().err().map(clone_error);
        let chunk_len = chunk.as_ref().map_or(0, Bytes::len);

        match tokio::time::timeout(STALL_TIMEOUT, body_sender.send(chunk)).await {
            Err(_) => return Err(timeout_error("the peer stopped accepting data")),
            // The body was dropped. Let the response or connection error report the cause.
            Ok(Err(_)) => std::future::pending().await,
            Ok(Ok(())) => {}
        }
        if let Some(error) = read_error {
            return Err(error);
        }

        sent_bytes += chunk_len as u64;
        if last_log_time.elapsed() >= PROGRESS_INTERVAL {
            last_log_time = Instant::now();
            tracing::info!(
                "remote-peer-id" = %remote_id,
                sent = sent_bytes,
                bytes = db_len,
                "still sending database snapshot"
            );
        }
        next_chunk = db_reader.next_chunk().await.transpose();
    }
    Ok(())
}
