//! POST `/raft/snapshot`: receives a message, then a db file to the end of the body.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body::Body;
use mainstay_connections::RaftBody;
use mainstay_limits::Limit;
use mainstay_member_runtime::peer_stats::PeerStats;
use mainstay_raft::{Message, MessageKind};
use mainstay_types::limits::{
    PEER_SNAPSHOT_CHUNKS_WAITING_MAX, PEER_SNAPSHOT_GRACE_SECONDS, PEER_SNAPSHOT_MESSAGE_BYTES_MAX,
    PEER_SNAPSHOTS_RECEIVED_MAX,
};
use mainstay_types::{Index, MemberId, format_bytes};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::codec::{ChunkQueue, PlainDecoder, StreamItem};
use crate::handlers::checks::{add_sender, check_request};
use crate::handlers::message::{BodyError, next_chunk};
use crate::handlers::responses::{error_response, forbidden, no_content, with_cluster_id};
use crate::local_raft::LocalRaft;
use crate::shared::{Rejected, Shared};

/// Message to the thread that writes the file. Without [`Piece::End`] the file is discarded.
enum Piece {
    Bytes(Bytes),
    End,
}

pub(super) async fn receive<B>(
    shared: &Arc<Shared>,
    request: Request<B>,
    remote: &str,
) -> Response<RaftBody>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let unknown = || shared.stats.of(MemberId::NONE).snapshots_received.failed.inc();
    if let Some(refusal) = check_request(shared, &request, &Method::POST) {
        unknown();
        return refusal;
    }
    add_sender(shared, &request);
    let Some(_permit) = TransferPermit::acquire(shared) else {
        unknown();
        let text = "failed to save KV snapshot (too many snapshots arrive)";
        return with_cluster_id(shared, error_response(StatusCode::INTERNAL_SERVER_ERROR, text));
    };
    let response = receive_snapshot(shared, request.into_body(), remote).await;
    with_cluster_id(shared, response)
}

/// One of the limited number of concurrent transfers.
struct TransferPermit<'a>(&'a Shared);

impl<'a> TransferPermit<'a> {
    fn acquire(shared: &'a Shared) -> Option<TransferPermit<'a>> {
        let permit = TransferPermit(shared);
        let before = shared.incoming_snapshots.fetch_add(1, Ordering::AcqRel);
        (before < PEER_SNAPSHOTS_RECEIVED_MAX).then_some(permit)
    }
}

impl Drop for TransferPermit<'_> {
    fn drop(&mut self) {
        self.0.incoming_snapshots.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Receives the message, then the file, then passes the message to raft.
async fn receive_snapshot<B>(shared: &Arc<Shared>, mut body: B, remote: &str) -> Response<RaftBody>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let began = Instant::now();
    let me = shared.me().1;
    let mut input = ChunkQueue::default();
    let message = match read_message(shared, &mut body, &mut input).await {
        Ok(message) => message,
        Err(problem) => {
            tracing::warn!(
                "local-member-id" = %me,
                "remote-addr" = remote,
                error = %problem,
                "failed to decode Raft message"
            );
            let text = format!("failed to decode raft message ({problem})");
            return error_response(StatusCode::BAD_REQUEST, &text);
        }
    };
    let stats = stats_of(shared, message.from);
    let transfer = stats.snapshots_received.begin();
    if let Err(refusal) = check_message(shared, &message) {
        return *refusal;
    }
    let from = message.from;
    let index = index_of(&message);
    tracing::info!(
        "local-member-id" = %me,
        "remote-snapshot-sender-id" = %from,
        "incoming-snapshot-index" = index.0,
        "receiving database snapshot"
    );
    let (bytes, saved) = match save(shared, message, body, input).await {
        Ok(saved) => saved,
        Err(problem) => {
            tracing::warn!(
                "local-member-id" = %me,
                "remote-snapshot-sender-id" = %from,
                "incoming-snapshot-index" = index.0,
                error = %problem,
                "failed to save incoming database snapshot"
            );
            let text = format!("failed to save KV snapshot ({problem})");
            return error_response(StatusCode::INTERNAL_SERVER_ERROR, &text);
        }
    };
    stats.received_bytes.inc_by(bytes);
    tracing::info!(
        "local-member-id" = %me,
        "remote-snapshot-sender-id" = %from,
        "incoming-snapshot-index" = index.0,
        "incoming-snapshot-size-bytes" = bytes,
        "incoming-snapshot-size" = format_bytes(bytes),
        "download-took" = ?began.elapsed(),
        "received and saved database snapshot"
    );
    match saved.deliver() {
        Ok(()) => {
            transfer.done(began.elapsed());
            no_content()
        }
        Err(refusal) => *refusal,
    }
}

fn index_of(message: &Message) -> Index {
    message.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.index)
}

/// Checks the message before the db is received, which may have gigabytes.
fn check_message(shared: &Shared, message: &Message) -> Result<(), Box<Response<RaftBody>>> {
    if message.kind != MessageKind::Snap || index_of(message) == Index(0) {
        tracing::warn!(
            "local-member-id" = %shared.me().1,
            "remote-snapshot-sender-id" = %message.from,
            "message-type" = ?message.kind,
            "unexpected Raft message type"
        );
        return Err(Box::new(error_response(StatusCode::BAD_REQUEST, "wrong raft message type")));
    }
    shared.check_message(message).map_err(|why| Box::new(forbidden(why)))
}

/// Returns the metrics of a sender. All unknown senders share one set.
fn stats_of(shared: &Shared, from: MemberId) -> Arc<PeerStats> {
    let table = shared.table.load();
    table.find(from).map_or_else(|| shared.stats.of(MemberId::NONE), |peer| Arc::clone(&peer.stats))
}

/// Reason why a snapshot was not received.
#[derive(Debug, thiserror::Error)]
enum SnapshotError {
    #[error("a heartbeat")]
    Heartbeat,
    #[error("unexpected EOF")]
    Eof,
    #[error("the snapshot arrives too slowly")]
    TooSlow,
    #[error("the writer has panicked")]
    Panicked,
    #[error("peers send too much at once")]
    OverBudget,
    /// The writer has ended early. Its own error, if it has one, says why.
    #[error("the file was not taken whole")]
    NotTaken,
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error(transparent)]
    Malformed(#[from] crate::codec::Malformed),
    #[error(transparent)]
    Write(#[from] io::Error),
}

async fn read_message<B>(
    shared: &Shared,
    body: &mut B,
    input: &mut ChunkQueue,
) -> Result<Message, SnapshotError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let mut unfinished = shared.unfinished();
    let mut decoder = PlainDecoder::new(PEER_SNAPSHOT_MESSAGE_BYTES_MAX);
    loop {
        match decoder.decode(input)? {
            Some(StreamItem::Message(message)) => return Ok(message),
            Some(StreamItem::Heartbeat) => return Err(SnapshotError::Heartbeat),
            None => {}
        }
        let chunk = next_chunk(body).await?.ok_or(SnapshotError::Eof)?;
        input.push(chunk);
        unfinished.try_resize(input.len()).then_some(()).ok_or(SnapshotError::OverBudget)?;
    }
}

/// The message of a snapshot whose file is on the disk. Raft gets the message even if the sender has
/// given up meanwhile, because nothing else would install or remove the file.
struct SavedSnapshot(Arc<Shared>, Option<Message>);

impl SavedSnapshot {
    fn deliver(mut self) -> Result<(), Box<Response<RaftBody>>> {
        self.1.take().map_or(Ok(()), |message| deliver(&self.0, message))
    }
}

impl Drop for SavedSnapshot {
    fn drop(&mut self) {
        if let Some(message) = self.1.take() {
            // The connection that would carry a refusal is gone.
            let _ = deliver(&self.0, message);
        }
    }
}

/// Passes the file from the network to a thread that may block. Returns its length.
async fn save<B>(
    shared: &Arc<Shared>,
    message: Message,
    mut body: B,
    mut input: ChunkQueue,
) -> Result<(u64, SavedSnapshot), SnapshotError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let (pieces, waiting) = mpsc::channel(PEER_SNAPSHOT_CHUNKS_WAITING_MAX);
    let shared = Arc::clone(shared);
    let writing = tokio::task::spawn_blocking(move || {
        let written = write_all(&**shared.local(), &message, waiting);
        written.map(|bytes| (bytes, SavedSnapshot(shared, Some(message))))
    });
    let carrying = async {
        for chunk in input.drain() {
            pieces.send(Piece::Bytes(chunk)).await.map_err(|_| SnapshotError::NotTaken)?;
        }
        let began = Instant::now();
        let mut arrived = 0;
        while let Some(chunk) = next_chunk(&mut body).await? {
            arrived += chunk.len() as u64;
            if is_too_slow(arrived, began.elapsed().as_secs()) {
                Limit::SnapshotRate.refuse("");
                return Err(SnapshotError::TooSlow);
            }
            pieces.send(Piece::Bytes(chunk)).await.map_err(|_| SnapshotError::NotTaken)?;
        }
        pieces.send(Piece::End).await.map_err(|_| SnapshotError::NotTaken)
    };
    let carried = carrying.await;
    drop(pieces);
    let written = writing.await.map_err(|_| SnapshotError::Panicked)?;
    match (carried, written) {
        (Ok(()), Ok(saved)) => Ok(saved),
        // The error is the network's, unless the writer gave up first.
        (Ok(()) | Err(SnapshotError::NotTaken), Err(problem)) => Err(problem.into()),
        (Err(problem), _) => Err(problem),
    }
}

/// Returns whether a transfer with `bytes` in `seconds` is so slow that it only keeps others out.
fn is_too_slow(bytes: u64, seconds: u64) -> bool {
    seconds > PEER_SNAPSHOT_GRACE_SECONDS && bytes / seconds < Limit::SnapshotRate.get()
}

/// Writes the file. Without [`Piece::End`] the file is discarded.
fn write_all(
    local: &dyn LocalRaft,
    message: &Message,
    mut waiting: mpsc::Receiver<Piece>,
) -> io::Result<u64> {
    let mut file = local.incoming_snapshot(message)?;
    let mut bytes = 0;
    loop {
        match waiting.blocking_recv() {
            Some(Piece::Bytes(chunk)) => {
                file.write(&chunk)?;
                bytes += chunk.len() as u64;
            }
            Some(Piece::End) => {
                file.finish()?;
                return Ok(bytes);
            }
            None => return Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

fn deliver(shared: &Shared, message: Message) -> Result<(), Box<Response<RaftBody>>> {
    let result = shared.receive(message);
    shared.local().process_enqueued();
    result.map_err(|why| {
        Box::new(match why {
            Rejected::Removed | Rejected::Mismatch => forbidden(why),
            Rejected::Refused(why) => {
                let me = shared.me().1;
                tracing::warn!("local-member-id" = %me, error = %why, "failed to process Raft message");
                let text = format!("failed to process raft message ({why})");
                error_response(StatusCode::INTERNAL_SERVER_ERROR, &text)
            }
        })
    })
}

#[cfg(test)]
mod tests {
    use super::is_too_slow;

    #[test]
    fn only_what_is_slow_for_long_is_too_slow() {
        assert!(!is_too_slow(0, 60));
        assert!(is_too_slow(60 << 10, 61));
        assert!(!is_too_slow(1 << 20, 61));
        assert!(is_too_slow(100 << 20, 100 << 10));
    }
}
