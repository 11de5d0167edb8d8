//! POST `/raft/snapshot`: receives a Raft message, followed by a database file.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body::Body;
use mainstay_connections::RaftBody;
use mainstay_env_os::threads;
use mainstay_limits::{ClientLimits, Limit};
use mainstay_member_runtime::peer_stats::PeerStats;
use mainstay_raft::{Message, MessageKind};
use mainstay_types::limits::{
    PEER_SNAPSHOT_CHUNKS_WAITING_MAX, PEER_SNAPSHOT_GRACE_SECONDS, PEER_SNAPSHOT_MESSAGE_BYTES_MAX,
    PEER_SNAPSHOTS_RECEIVED_MAX,
};
use mainstay_types::{Index, MemberId, format_bytes};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::codec::{ChunkQueue, MessageStreamDecoder, PeerStreamItem};
use crate::disk_jobs::run_on_disk_thread;
use crate::handlers::checks::{check_request, register_sender};
use crate::handlers::message::{BodyError, next_chunk};
use crate::handlers::responses::{
    error_response, forbidden_response, no_content_response, with_cluster_id,
};
use crate::local_raft::LocalRaft;
use crate::shared::{DeliveryError, TransportState};

/// A command for the task that writes the database file.
enum FileWriterCommand {
    Append(Bytes),
    Finish,
}

pub(super) async fn handle_request<B>(
    shared: &Arc<TransportState>,
    request: Request<B>,
    remote_addr: &str,
) -> Response<RaftBody>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let count_unknown_sender_failure =
        || shared.stats.for_peer(MemberId::NONE).snapshots_received.failures.inc();
    if let Some(rejection) = check_request(shared, &request, &Method::POST) {
        count_unknown_sender_failure();
        return rejection;
    }
    register_sender(shared, &request);

    let Some(permit) = SnapshotTransferPermit::acquire(shared) else {
        count_unknown_sender_failure();
        let reason = "failed to save KV snapshot (too many snapshots arrive)";
        return with_cluster_id(shared, error_response(StatusCode::INTERNAL_SERVER_ERROR, reason));
    };

    let response = receive_snapshot(shared, permit, request.into_body(), remote_addr).await;
    with_cluster_id(shared, response)
}

/// A permit for one of at most [`PEER_SNAPSHOTS_RECEIVED_MAX`] concurrent transfers.
///
/// The thread that writes the file holds it. That thread outlives the request while the disk hangs,
/// and the leader's retries must not add more threads.
struct SnapshotTransferPermit(Arc<TransportState>);

impl SnapshotTransferPermit {
    fn acquire(shared: &Arc<TransportState>) -> Option<SnapshotTransferPermit> {
        // If the limit is exceeded, dropping the permit undoes the increment.
        let permit = SnapshotTransferPermit(Arc::clone(shared));
        let active_transfers = shared.incoming_snapshots.fetch_add(1, Ordering::AcqRel);
        (active_transfers < PEER_SNAPSHOTS_RECEIVED_MAX).then_some(permit)
    }
}

impl Drop for SnapshotTransferPermit {
    fn drop(&mut self) {
        self.0.incoming_snapshots.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Reads the message, saves the database file, and then delivers the message to Raft.
async fn receive_snapshot<B>(
    shared: &Arc<TransportState>,
    permit: SnapshotTransferPermit,
    mut body: B,
    remote_addr: &str,
) -> Response<RaftBody>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let start_time = Instant::now();
    let local_id = shared.member_id();
    let mut input = ChunkQueue::default();
    let message = match read_snapshot_message(shared, &mut body, &mut input).await {
        Ok(message) => message,
        Err(error) => {
            tracing::warn!(
                "local-member-id" = %local_id,
                "remote-addr" = remote_addr,
                error = %error,
                "failed to decode Raft message"
            );
            let reason = format!("failed to decode raft message ({error})");
            return error_response(StatusCode::BAD_REQUEST, &reason);
        }
    };

    let stats = sender_stats(shared, message.from);
    let transfer_guard = stats.snapshots_received.begin_transfer();
    if let Err(rejection) = check_message(shared, &message) {
        return *rejection;
    }

    let sender_id = message.from;
    let index = snapshot_index(&message);
    tracing::info!(
        "local-member-id" = %local_id,
        "remote-snapshot-sender-id" = %sender_id,
        "incoming-snapshot-index" = index.0,
        "receiving database snapshot"
    );

    let saved_snapshot = match save_and_deliver(shared, permit, message, body, input).await {
        Ok(saved_snapshot) => saved_snapshot,
        Err(error) => {
            tracing::warn!(
                "local-member-id" = %local_id,
                "remote-snapshot-sender-id" = %sender_id,
                "incoming-snapshot-index" = index.0,
                error = %error,
                "failed to save incoming database snapshot"
            );
            let reason = format!("failed to save KV snapshot ({error})");
            return error_response(StatusCode::INTERNAL_SERVER_ERROR, &reason);
        }
    };

    stats.received_bytes.inc_by(saved_snapshot.db_len);
    match saved_snapshot.delivery_result {
        Ok(()) => {
            transfer_guard.record_success(start_time.elapsed());
            no_content_response()
        }
        Err(error) => rejection_response(shared, error),
    }
}

fn snapshot_index(message: &Message) -> Index {
    message.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.index)
}

/// Validates the message before receiving the database, which may be gigabytes in size.
fn check_message(
    shared: &TransportState,
    message: &Message,
) -> Result<(), Box<Response<RaftBody>>> {
    if message.kind != MessageKind::Snap || snapshot_index(message) == Index(0) {
        tracing::warn!(
            "local-member-id" = %shared.member_id(),
            "remote-snapshot-sender-id" = %message.from,
            "message-type" = ?message.kind,
            "unexpected Raft message type"
        );
        return Err(Box::new(error_response(StatusCode::BAD_REQUEST, "wrong raft message type")));
    }

    shared.check_message(message).map_err(|error| Box::new(forbidden_response(error)))
}

/// Returns the metrics of a sender. All unknown senders share one set.
fn sender_stats(shared: &TransportState, sender_id: MemberId) -> Arc<PeerStats> {
    let table = shared.table.load();
    table
        .find(sender_id)
        .map_or_else(|| shared.stats.for_peer(MemberId::NONE), |peer| Arc::clone(&peer.stats))
}

/// The reason why receiving a snapshot failed.
#[derive(Debug, thiserror::Error)]
enum SnapshotReceiveError {
    #[error("a heartbeat")]
    Heartbeat,
    #[error("unexpected EOF")]
    Eof,
    #[error("the snapshot arrives too slowly")]
    TooSlow,
    #[error("the writer has panicked")]
    WriterPanicked,
    #[error("peers send too much at once")]
    OverBudget,
    /// The writer exited early. Its own error, if any, gives the cause.
    #[error("the file was not taken whole")]
    WriterStopped,
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error(transparent)]
    Malformed(#[from] crate::codec::PeerProtocolError),
    #[error(transparent)]
    Write(#[from] io::Error),
}

async fn read_snapshot_message<B>(
    shared: &TransportState,
    body: &mut B,
    input: &mut ChunkQueue,
) -> Result<Message, SnapshotReceiveError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let mut memory_reservation = shared.new_memory_reservation();
    let mut decoder = MessageStreamDecoder::new(PEER_SNAPSHOT_MESSAGE_BYTES_MAX);
    loop {
        match decoder.decode(input)? {
            Some(PeerStreamItem::Message(message)) => return Ok(message),
            Some(PeerStreamItem::Heartbeat) => return Err(SnapshotReceiveError::Heartbeat),
            None => {}
        }

        let chunk = next_chunk(body).await?.ok_or(SnapshotReceiveError::Eof)?;
        input.push(chunk);
        if !memory_reservation.try_resize(input.len()) {
            return Err(SnapshotReceiveError::OverBudget);
        }
    }
}

/// A snapshot whose database file has been saved to disk.
struct SavedSnapshot {
    /// Length of the database file, in bytes.
    db_len: u64,
    delivery_result: Result<(), DeliveryError>,
}

/// Streams the database file to [`run_writer`], whose task outlives a canceled request.
async fn save_and_deliver<B>(
    shared: &Arc<TransportState>,
    permit: SnapshotTransferPermit,
    message: Message,
    mut body: B,
    mut input: ChunkQueue,
) -> Result<SavedSnapshot, SnapshotReceiveError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let (command_sender, command_receiver) = mpsc::channel(PEER_SNAPSHOT_CHUNKS_WAITING_MAX);
    let limits = shared.memory.limits();
    let shared = Arc::clone(shared);
    let writer_task = threads::spawn_local(async move {
        let _permit = permit;
        run_writer(shared, message, command_receiver).await
    });

    let forward_chunks = async {
        for chunk in input.drain() {
            command_sender
                .send(FileWriterCommand::Append(chunk))
                .await
                .map_err(|_| SnapshotReceiveError::WriterStopped)?;
        }

        let start_time = Instant::now();
        let mut received_bytes = 0;
        while let Some(chunk) = next_chunk(&mut body).await? {
            received_bytes += chunk.len() as u64;
            if is_transfer_too_slow(limits, received_bytes, start_time.elapsed().as_secs()) {
                limits.record_refusal(Limit::SnapshotRate, "");
                return Err(SnapshotReceiveError::TooSlow);
            }
            command_sender
                .send(FileWriterCommand::Append(chunk))
                .await
                .map_err(|_| SnapshotReceiveError::WriterStopped)?;
        }
        command_sender
            .send(FileWriterCommand::Finish)
            .await
            .map_err(|_| SnapshotReceiveError::WriterStopped)
    };
    let forward_result = forward_chunks.await;
    drop(command_sender);

    let write_result = writer_task.await.map_err(|_| SnapshotReceiveError::WriterPanicked)?;
    match (forward_result, write_result) {
        (Ok(()), Ok(saved_snapshot)) => Ok(saved_snapshot),
        // Report the network error, unless the writer failed first.
        (Ok(()) | Err(SnapshotReceiveError::WriterStopped), Err(error)) => Err(error.into()),
        (Err(error), _) => Err(error),
    }
}

/// Returns whether a transfer is so slow that it should be aborted to free its permit.
fn is_transfer_too_slow(limits: &ClientLimits, received_bytes: u64, elapsed_secs: u64) -> bool {
    elapsed_secs > PEER_SNAPSHOT_GRACE_SECONDS
        && received_bytes / elapsed_secs < limits.get(Limit::SnapshotRate)
}

/// Makes the file durable, and then delivers the message. Both use the disk.
///
/// Raft needs the message even if the sender has disconnected, because nothing else would install
/// or remove the file.
async fn run_writer(
    shared: Arc<TransportState>,
    message: Message,
    command_receiver: mpsc::Receiver<FileWriterCommand>,
) -> io::Result<SavedSnapshot> {
    let start_time = std::time::Instant::now();
    let local_member = Arc::clone(shared.local_member());
    let db_len = write_db_file(&local_member, message.clone(), command_receiver).await?;
    tracing::info!(
        "local-member-id" = %shared.member_id(),
        "remote-snapshot-sender-id" = %message.from,
        "incoming-snapshot-index" = snapshot_index(&message).0,
        "incoming-snapshot-size-bytes" = db_len,
        "incoming-snapshot-size" = format_bytes(db_len),
        "download-took" = ?start_time.elapsed(),
        "received and saved database snapshot"
    );

    let deliver = move || {
        let delivery_result = shared.receive_snapshot(message);
        shared.local_member().process_enqueued();
        Ok(SavedSnapshot { db_len, delivery_result })
    };
    run_on_disk_thread(&*local_member, deliver).await
}

/// Writes the file and returns its length. The file is discarded if the channel closes before
/// [`FileWriterCommand::Finish`] arrives.
async fn write_db_file(
    local_member: &Arc<dyn LocalRaft>,
    message: Message,
    mut command_receiver: mpsc::Receiver<FileWriterCommand>,
) -> io::Result<u64> {
    let file_owner = Arc::clone(local_member);
    let create_file = move || file_owner.create_snapshot_file(&message);
    let mut file = run_on_disk_thread(&**local_member, create_file).await?;

    let mut written_bytes = 0;
    loop {
        match command_receiver.recv().await {
            Some(FileWriterCommand::Append(chunk)) => {
                written_bytes += chunk.len() as u64;
                let append = move || file.write(&chunk).map(|()| file);
                file = run_on_disk_thread(&**local_member, append).await?;
            }
            Some(FileWriterCommand::Finish) => {
                run_on_disk_thread(&**local_member, move || file.finish()).await?;
                return Ok(written_bytes);
            }
            None => {
                let discard = move || {
                    drop(file);
                    Err(io::ErrorKind::UnexpectedEof.into())
                };
                return run_on_disk_thread(&**local_member, discard).await;
            }
        }
    }
}

/// Returns the response to a snapshot that was saved, but whose message was not accepted.
fn rejection_response(shared: &TransportState, error: DeliveryError) -> Response<RaftBody> {
    match error {
        DeliveryError::SenderRemoved | DeliveryError::WrongRecipient => forbidden_response(error),
        DeliveryError::Refused(error) => {
            tracing::warn!(
                "local-member-id" = %shared.member_id(),
                error = %error,
                "failed to process Raft message"
            );
            let reason = format!("failed to process raft message ({error})");
            error_response(StatusCode::INTERNAL_SERVER_ERROR, &reason)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ClientLimits, is_transfer_too_slow};

    #[test]
    fn slow_snapshot_transfer_is_aborted_only_after_grace_period() {
        let limits = ClientLimits::for_tests();
        assert!(!is_transfer_too_slow(&limits, 0, 60));
        assert!(is_transfer_too_slow(&limits, 60 << 10, 61));
        assert!(!is_transfer_too_slow(&limits, 1 << 20, 61));
        assert!(is_transfer_too_slow(&limits, 100 << 20, 100 << 10));
    }
}
