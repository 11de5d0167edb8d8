//! Sends a snapshot to a peer: the message, then the db file, in one POST.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use mainstay_member_runtime::DbCopy;
use mainstay_raft::Message;
use mainstay_types::limits::{PEER_SNAPSHOT_CHUNK_BYTES, PEER_SNAPSHOT_CHUNKS_WAITING_MAX};
use mainstay_types::{Index, MemberId, format_bytes};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::codec::encode_plain;
use crate::peer::Peer;
use crate::requests::client::{FullResponse, RequestBody, read_response, to_io_error};
use crate::requests::pipeline::check_response;
use crate::shared::Shared;

/// How long a transfer may stall (etcd has no limit).
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a peer may take to make the complete file durable (etcd has no limit).
const DURABLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the rest of the response (etcd, `snapResponseReadTimeout`).
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two log lines about the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Guard that reports the outcome of a snapshot to raft when it is dropped. The task that sends may
/// be dropped at any point.
pub(crate) struct SnapshotReportGuard {
    shared: Arc<Shared>,
    peer: MemberId,
    ok: bool,
}

impl SnapshotReportGuard {
    pub(crate) fn new(shared: &Arc<Shared>, peer: MemberId) -> SnapshotReportGuard {
        SnapshotReportGuard { shared: Arc::clone(shared), peer, ok: false }
    }
}

impl Drop for SnapshotReportGuard {
    fn drop(&mut self) {
        if let Some(local) = self.shared.local.get() {
            local.snapshot_sent(self.peer, self.ok);
        }
    }
}

/// Sends a snapshot, and records the outcome in `report`.
pub(crate) async fn send(
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    message: Message,
    db: Arc<dyn DbCopy>,
    mut report: SnapshotReportGuard,
) {
    let began = Instant::now();
    let index = message.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.index);
    let remote = peer.id;
    let bytes = db.len();
    tracing::info!(
        "snapshot-index" = index.0,
        "remote-peer-id" = %remote,
        bytes,
        size = format_bytes(bytes),
        "sending database snapshot"
    );
    let transfer = peer.stats.snapshots_sent.begin();
    let result = post(&shared, &peer, &message, db).await;
    match &result {
        Ok(()) => {
            transfer.done(began.elapsed());
            peer.stats.sent_bytes.inc_by(bytes);
            peer.status.activate();
            tracing::info!(
                "snapshot-index" = index.0,
                "remote-peer-id" = %remote,
                bytes,
                size = format_bytes(bytes),
                "sent database snapshot"
            );
        }
        Err(error) => {
            drop(transfer);
            peer.stats.sent_failures.inc();
            tracing::warn!(
                "snapshot-index" = index.0,
                "remote-peer-id" = %remote,
                bytes,
                size = format_bytes(bytes),
                error = %error,
                "failed to send database snapshot"
            );
            peer.status.deactivate("post", "sendMsgSnap", &error.to_string());
            shared.unreachable(remote);
        }
    }
    report.ok = result.is_ok();
}

async fn post(
    shared: &Shared,
    peer: &Peer,
    message: &Message,
    db: Arc<dyn DbCopy>,
) -> io::Result<()> {
    let Some(origin) = peer.picker.pick() else {
        return Err(io::Error::other("the peer has no URL"));
    };
    let mut head = BytesMut::new();
    encode_plain(message, &mut head);
    let answer = async {
        // The peer reads nothing while it syncs, and Linux counts that as a write that times out.
        let mut connection = shared.dialer.without_write_timeout().connect(&origin).await?;
        let (parts, body) = mpsc::channel(1);
        let body = RequestBody::Parts(body);
        let mut request = Peer::request(shared, &origin, Method::POST, "/raft/snapshot", body);
        let kind = HeaderValue::from_static("application/octet-stream");
        request.headers_mut().insert(CONTENT_TYPE, kind);
        let feeding = feed(peer, head.freeze(), db, parts);
        let sending = connection.send(request);
        let response = send_while_feeding(feeding, sending).await?;
        let reading = tokio::time::timeout(ANSWER_TIMEOUT, read_response(response)).await;
        reading.map_err(|_| timed_out("the response is incomplete"))?
    };
    let answer: io::Result<FullResponse> = answer.await;
    let result = answer.and_then(|answer| check_response(shared, peer, message, &answer));
    if result.is_err() {
        peer.picker.unreachable(&origin);
    }
    result
}

fn timed_out(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, what)
}

/// Feeds the body while waiting for the response. A peer may respond before it has the whole body,
/// to refuse the rest.
async fn send_while_feeding<T>(
    feeding: impl Future<Output = io::Result<()>>,
    sending: impl Future<Output = hyper::Result<T>>,
) -> io::Result<T> {
    let mut sending = std::pin::pin!(sending);
    tokio::select! {
        biased;
        response = &mut sending => return response.map_err(to_io_error),
        fed = feeding => fed?,
    }
    let response = tokio::time::timeout(DURABLE_TIMEOUT, sending).await;
    response.map_err(|_| timed_out("no answer"))?.map_err(to_io_error)
}

/// Adds the pieces to the body, as fast as the peer takes them. A read error cuts the body off, so
/// that the peer discards the file.
async fn feed(
    peer: &Peer,
    head: Bytes,
    db: Arc<dyn DbCopy>,
    parts: mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    let remote = peer.id;
    let bytes = db.len();
    let (read, mut chunks) = mpsc::channel(PEER_SNAPSHOT_CHUNKS_WAITING_MAX);
    tokio::task::spawn_blocking(move || read_all(&*db, &read));
    let mut fed = 0;
    let mut logged_at = Instant::now();
    let mut next: Option<io::Result<Bytes>> = Some(Ok(head));
    while let Some(chunk) = next {
        let problem = |error: &io::Error| io::Error::new(error.kind(), error.to_string());
        let failed = chunk.as_ref().err().map(problem);
        let length = chunk.as_ref().map_or(0, Bytes::len);
        match tokio::time::timeout(STALL_TIMEOUT, parts.send(chunk)).await {
            Err(_) => return Err(timed_out("the peer stopped accepting data")),
            // The response, or the error of the connection, gives the reason.
            Ok(Err(_)) => std::future::pending().await,
            Ok(Ok(())) => {}
        }
        if let Some(error) = failed {
            return Err(error);
        }
        fed += length as u64;
        if logged_at.elapsed() >= PROGRESS_INTERVAL {
            logged_at = Instant::now();
            tracing::info!("remote-peer-id" = %remote, sent = fed, bytes, "still sending database snapshot");
        }
        next = chunks.recv().await;
    }
    Ok(())
}

/// Reads the file, on a thread that may block. Stops when the receiver is gone.
fn read_all(db: &dyn DbCopy, chunks: &mpsc::Sender<io::Result<Bytes>>) {
    let mut at = 0;
    let length = db.len();
    while at < length {
        let wanted = (length - at).min(PEER_SNAPSHOT_CHUNK_BYTES as u64);
        let mut chunk =
            BytesMut::zeroed(usize::try_from(wanted).unwrap_or(PEER_SNAPSHOT_CHUNK_BYTES));
        let read = db.read_at(at, &mut chunk).map(|()| chunk.freeze());
        let failed = read.is_err();
        if chunks.blocking_send(read).is_err() || failed {
            return;
        }
        at += wanted;
    }
}
