//! Receives the cluster's changes without ever making etcd read a long history.
//!
//! For a lagging watcher, upstream etcd decodes the whole backlog every 100 ms while holding the
//! lock that writes need. Three rules keep that backlog short:
//!
//! - Watching starts at the current revision, before the snapshot is taken. Changes wait in a
//!   bounded queue, so the watch never waits for the copy.
//! - Every watch has a short deadline, and is replaced before it expires. etcd enforces the
//!   deadline itself, even if this process is suspended or the network stalls.
//! - Each new watch reports the cluster's revision, which reveals the lag. If the lag is too large,
//!   the feed stops instead of catching up.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_client::Client;
use mainstay_proto::mvccpb::Event;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status, Streaming};

use super::compare::NUL_KEY;
use super::outcome::TrialError;
use super::resources::MemoryLimit;
use crate::watch::{cancel_reason, detect_stale_token};

/// Time after which etcd cancels a watch.
const WATCH_DEADLINE: Duration = Duration::from_secs(3);
/// Interval at which the watch is replaced.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of past revisions to request. This matches etcd's buffer for a watch stream.
const REPLAY_REVISIONS_MAX: i64 = 128;
/// Maximum number of requests for the same past revisions.
const REPLAYS_MAX: u32 = 3;
/// Estimated size of the unreceived events at which a watch is canceled ahead of its deadline.
const BACKLOG_BYTES_MAX: u64 = 16 << 20;
/// Approximate memory overhead of an event or a queue entry, beyond its encoded size.
const OVERHEAD_BYTES: usize = 256;

/// An encoded watch response, which occupies queue capacity until it is dropped.
struct QueuedResponse {
    payload: Bytes,
    _permit: OwnedSemaphorePermit,
}

/// A handle to the task that queues the cluster's changes. Dropping it cancels the watch.
pub(super) struct ChangeFeed(JoinSet<TrialError>);

/// The receiving end of the queue that a [`ChangeFeed`] fills.
pub(super) struct ChangeReceiver(mpsc::UnboundedReceiver<QueuedResponse>);

impl ChangeFeed {
    /// Starts queueing every change after the current revision.
    pub(super) async fn start(
        client: Client,
        memory_limit: MemoryLimit,
    ) -> Result<(ChangeFeed, ChangeReceiver), TrialError> {
        let watch = KeyspaceWatch::open(&client, 0, memory_limit.max_watch_response_bytes())
            .await
            .map_err(TrialError::from_source)?;
        let (queue, changes) = mpsc::unbounded_channel();
        let feed_task = FeedTask {
            client,
            memory_limit,
            queue,
            queue_capacity: Arc::new(Semaphore::new(memory_limit.change_queue_bytes())),
            revision: watch.creation_revision,
            mean_revision_bytes: 0,
            replay_count: 0,
        };

        let mut tasks = JoinSet::new();
        tasks.spawn(feed_task.run(watch));
        Ok((ChangeFeed(tasks), ChangeReceiver(changes)))
    }

    /// Waits until the feed stops, and returns the reason.
    pub(super) async fn stopped(&mut self) -> TrialError {
        let error = self.0.join_next().await.and_then(Result::ok);
        error.unwrap_or_else(|| TrialError::Failed("the watch stopped unexpectedly".to_owned()))
    }
}

impl ChangeReceiver {
    /// Returns the events of the next revisions. Waits forever if the feed has stopped.
    pub(super) async fn next(&mut self) -> Vec<Event> {
        let Some(response) = self.0.recv().await else {
            return std::future::pending().await;
        };
        pb::WatchResponse::decode(response.payload).expect("the feed encoded this response").events
    }
}

/// A watch on all keys, which is canceled when it is dropped.
pub(super) struct KeyspaceWatch {
    pub(super) responses: Streaming<pb::WatchResponse>,
    /// The member's revision when it created the watch.
    creation_revision: i64,
    /// Keeps the request stream open. HTTP/2 resets a stream only once both halves are dropped.
    _requests: mpsc::Sender<pb::WatchRequest>,
}

impl KeyspaceWatch {
    /// Watches from `start_revision`, or from the next revision if that is 0.
    pub(super) async fn open(
        client: &Client,
        start_revision: i64,
        message_bytes_max: usize,
    ) -> Result<KeyspaceWatch, Status> {
        // Do not request fragments: etcd needs minutes of CPU time to split the deletion of
        // 150,000 keys.
        let create_request = pb::WatchCreateRequest {
            key: NUL_KEY,
            range_end: NUL_KEY,
            start_revision,
            ..Default::default()
        };
        let watch_request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create_request)),
        };

        let (sender, requests) = mpsc::channel(1);
        let mut request = tonic::Request::new(
            tokio_stream::once(watch_request).chain(ReceiverStream::new(requests)),
        );
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        request.set_timeout(WATCH_DEADLINE);

        let mut service = client.watch().max_decoding_message_size(message_bytes_max);
        let mut responses = service.watch(request).await?.into_inner();
        let create_response = responses.message().await?.ok_or_else(stream_closed_error)?;
        if create_response.canceled {
            let status = detect_stale_token(client, &create_response).await;
            return Err(status.unwrap_or_else(|| Status::aborted(cancel_reason(&create_response))));
        }

        let creation_revision = create_response.header.unwrap_or_default().revision;
        Ok(KeyspaceWatch { responses, creation_revision, _requests: sender })
    }
}

fn stream_closed_error() -> Status {
    Status::unavailable("the member closed the stream")
}

/// The reason why reading from a watch stopped.
enum WatchError {
    /// The call failed. Another watch may be able to continue.
    Rpc(Status),
    /// The feed cannot continue.
    Fatal(TrialError),
}

impl From<Status> for WatchError {
    fn from(status: Status) -> WatchError {
        match status.code() {
            // tonic's code for a message above the size limit.
            Code::OutOfRange => restart_error("a watch response was too large for --memory"),
            _ => WatchError::Rpc(status),
        }
    }
}

fn restart_error(reason: impl Into<String>) -> WatchError {
    WatchError::Fatal(TrialError::Restart(reason.into()))
}

fn lag_error(revisions: i64) -> WatchError {
    restart_error(format!("the trial fell {revisions} revisions behind the cluster"))
}

/// The background task that keeps a watch open and queues its events.
struct FeedTask {
    client: Client,
    memory_limit: MemoryLimit,
    queue: mpsc::UnboundedSender<QueuedResponse>,
    /// Free bytes in the queue.
    queue_capacity: Arc<Semaphore>,
    /// The last revision received.
    revision: i64,
    /// Moving average of the size of a revision.
    mean_revision_bytes: u64,
    /// Number of times that the revisions after `revision` were requested again.
    replay_count: u32,
}

impl FeedTask {
    async fn run(mut self, watch: KeyspaceWatch) -> TrialError {
        let mut result = self.receive_events(watch).await;
        loop {
            let status = match result {
                Err(WatchError::Fatal(error)) => return error,
                Err(WatchError::Rpc(status)) => status,
            };
            let has_expired = matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled);
            if !self.client.can_resume(&status).await && !has_expired {
                return status.into();
            }

            sleep(RENEW_INTERVAL / 5).await;
            result = self.resume().await;
        }
    }

    async fn open(&self, start_revision: i64) -> Result<KeyspaceWatch, Status> {
        KeyspaceWatch::open(
            &self.client,
            start_revision,
            self.memory_limit.max_watch_response_bytes(),
        )
        .await
    }

    /// Continues after a failed watch, provided that only a few revisions were missed.
    async fn resume(&mut self) -> Result<!, WatchError> {
        let start_time = Instant::now();
        let mut watch = self.open(0).await?;
        let lag_revisions = watch.creation_revision.saturating_sub(self.revision);
        if lag_revisions > REPLAY_REVISIONS_MAX || self.replay_count >= REPLAYS_MAX {
            return Err(lag_error(lag_revisions));
        }
        if start_time.elapsed() > WATCH_DEADLINE {
            return Err(Status::deadline_exceeded("the measured lag is out of date").into());
        }

        if lag_revisions > 0 {
            // If etcd has compacted at exactly the first missed revision, it may have lost that
            // revision's deletions (etcd#18089). Start one revision earlier, so that etcd rejects
            // the watch as compacted instead of silently omitting events.
            watch = self.open(self.revision).await?;
            self.replay_count += 1;
        }
        self.receive_events(watch).await
    }

    /// Queues the events of `watch`, replacing the watch regularly before its deadline.
    async fn receive_events(&mut self, mut watch: KeyspaceWatch) -> Result<!, WatchError> {
        let mut replacement: Option<KeyspaceWatch> = None;
        loop {
            let renewal_time = Instant::now() + RENEW_INTERVAL;
            while Instant::now() < renewal_time {
                // Switch to the new watch only after the old one has delivered every revision up to
                // the new watch's start, so that no event is missed.
                if let Some(next_watch) =
                    replacement.take_if(|next_watch| next_watch.creation_revision <= self.revision)
                {
                    watch = next_watch;
                }
                if let Ok(response) = timeout_at(renewal_time, watch.responses.message()).await {
                    self.enqueue(response?.ok_or_else(stream_closed_error)?)?;
                }
            }

            // Stop reading from the old watch while the new one measures the lag. Leaving a watcher
            // blocked in the meantime costs etcd little.
            let next_watch = self.open(0).await?;
            let lag_revisions = next_watch.creation_revision.saturating_sub(self.revision);
            let backlog_bytes =
                lag_revisions.unsigned_abs().saturating_mul(self.mean_revision_bytes);
            if lag_revisions > REPLAY_REVISIONS_MAX && backlog_bytes > BACKLOG_BYTES_MAX {
                return Err(lag_error(lag_revisions));
            }
            replacement = Some(next_watch);
        }
    }

    fn enqueue(&mut self, mut response: pb::WatchResponse) -> Result<(), WatchError> {
        if response.compact_revision > 0 {
            return Err(restart_error("the copy has fallen behind a compaction"));
        }
        if response.canceled {
            return Err(Status::aborted(cancel_reason(&response)).into());
        }

        // Drop duplicates, which occur because a watch overlaps with its replacement.
        response.events.retain(|event| event_revision(event) > self.revision);
        if response.events.is_empty() {
            return Ok(());
        }

        for events in response.events.chunk_by(|a, b| event_revision(a) == event_revision(b)) {
            let revision_bytes: usize =
                events.iter().map(|event| event.encoded_len() + OVERHEAD_BYTES).sum();
            self.mean_revision_bytes = (15 * self.mean_revision_bytes + revision_bytes as u64) / 16;
            self.revision = event_revision(&events[0]);
        }
        self.replay_count = 0;

        // Queue a re-encoded copy: decoded events would pin receive buffers of unknown size.
        let payload = response.encode_to_vec();
        let entry_bytes = u32::try_from(payload.len() + OVERHEAD_BYTES).unwrap_or(u32::MAX);
        let Ok(permit) = Arc::clone(&self.queue_capacity).try_acquire_many_owned(entry_bytes)
        else {
            return Err(restart_error(
                "the changes waiting for the copy exceeded a quarter of --memory",
            ));
        };
        // Sending fails only if replication to the copy has already stopped.
        let _ = self.queue.send(QueuedResponse { payload: payload.into(), _permit: permit });
        Ok(())
    }
}

pub(super) fn event_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
