//! Receives the cluster's changes without ever making etcd read a long history.
//!
//! For a watcher that lags, upstream etcd decodes the whole backlog every 100 ms, while it holds the
//! lock that writes need. Three rules keep that backlog short:
//!
//! - Watching starts at the current revision, before the snapshot is taken. Changes wait in a
//!   bounded queue, so the watch never waits for the copy.
//! - Every watch has a short deadline, and is replaced before it expires. etcd enforces the
//!   deadline itself, even if this process is suspended or the network stalls.
//! - Each replacement reports the current revision. A feed that lags stops instead of catching up.

use std::convert::Infallible;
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

use super::compare::ALL;
use super::outcome::End;
use super::resources::MemoryLimit;
use crate::watch::{cancel_reason, stale_token};

/// Time after which etcd cancels a watch.
const WATCH_DEADLINE: Duration = Duration::from_secs(3);
/// Interval at which the watch is replaced.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of past revisions to request. etcd buffers as many for any watch stream.
const REPLAY_REVISIONS_MAX: i64 = 128;
/// Maximum number of requests for the same past revisions.
const REPLAYS_MAX: u32 = 3;
/// Backlog at which a watch is canceled ahead of its deadline.
const BACKLOG_BYTES_MAX: u64 = 16 << 20;
/// Approximate memory of an event or a queue entry, in addition to its encoded size.
const OVERHEAD_BYTES: usize = 256;

/// An encoded response, and its share of the queue's capacity.
type Queued = (Bytes, OwnedSemaphorePermit);

/// The task that fills the queue. Dropping it cancels the watch.
pub(super) struct Feed(JoinSet<End>);

/// The receiving end of the queue.
pub(super) struct Changes(mpsc::UnboundedReceiver<Queued>);

impl Feed {
    /// Starts to queue every change after the current revision.
    pub(super) async fn start(client: Client, memory: MemoryLimit) -> Result<(Feed, Changes), End> {
        let watch = Watch::open(&client, 0, memory.message_bytes()).await;
        let watch = watch.map_err(End::from_source)?;
        let (queue, changes) = mpsc::unbounded_channel();
        let receiver = Receiver {
            client,
            memory,
            queue,
            capacity: Arc::new(Semaphore::new(memory.queue_bytes())),
            revision: watch.created_at,
            revision_bytes: 0,
            replays: 0,
        };

        let mut task = JoinSet::new();
        task.spawn(receiver.run(watch));
        Ok((Feed(task), Changes(changes)))
    }

    /// Waits until the feed stops, and returns the reason.
    pub(super) async fn stopped(&mut self) -> End {
        let end = self.0.join_next().await.and_then(Result::ok);
        end.unwrap_or_else(|| End::Failed("the watch stopped unexpectedly".to_owned()))
    }
}

impl Changes {
    /// Returns the events of the next revisions. Waits forever if the feed has stopped.
    pub(super) async fn next(&mut self) -> Vec<Event> {
        let Some((encoded, _permit)) = self.0.recv().await else {
            return std::future::pending().await;
        };
        pb::WatchResponse::decode(encoded).expect("the feed encoded this response").events
    }
}

/// A watch on all keys, which is canceled when it is dropped.
pub(super) struct Watch {
    pub(super) responses: Streaming<pb::WatchResponse>,
    /// The member's revision when it created the watch.
    created_at: i64,
    /// Keeps the request stream open. HTTP/2 resets a stream only once both halves are dropped.
    _requests: mpsc::Sender<pb::WatchRequest>,
}

impl Watch {
    /// Watches from `start_revision`, or from the next revision if that is 0.
    pub(super) async fn open(
        client: &Client,
        start_revision: i64,
        message_bytes_max: usize,
    ) -> Result<Watch, Status> {
        // No fragments: etcd needs minutes of CPU time to split the deletion of 150,000 keys.
        let create = pb::WatchCreateRequest {
            key: ALL,
            range_end: ALL,
            start_revision,
            ..Default::default()
        };
        let create = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        let (sender, requests) = mpsc::channel(1);
        let mut request =
            tonic::Request::new(tokio_stream::once(create).chain(ReceiverStream::new(requests)));
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        request.set_timeout(WATCH_DEADLINE);

        let mut service = client.watch().max_decoding_message_size(message_bytes_max);
        let mut responses = service.watch(request).await?.into_inner();
        let created = responses.message().await?.ok_or_else(stream_closed)?;
        if created.canceled {
            let status = stale_token(client, &created).await;
            return Err(status.unwrap_or_else(|| Status::aborted(cancel_reason(&created))));
        }
        let created_at = created.header.unwrap_or_default().revision;
        Ok(Watch { responses, created_at, _requests: sender })
    }
}

fn stream_closed() -> Status {
    Status::unavailable("the member closed the stream")
}

/// Why a watch is no longer read.
enum Interruption {
    /// The call failed. Another watch may be able to continue.
    Call(Status),
    Final(End),
}

impl From<Status> for Interruption {
    fn from(status: Status) -> Interruption {
        match status.code() {
            // tonic's code for a message above the size limit.
            Code::OutOfRange => restart("a watch response was too large for --memory"),
            _ => Interruption::Call(status),
        }
    }
}

fn restart(reason: impl Into<String>) -> Interruption {
    Interruption::Final(End::Restart(reason.into()))
}

fn lagging(revisions: i64) -> Interruption {
    restart(format!("the trial fell {revisions} revisions behind the cluster"))
}

struct Receiver {
    client: Client,
    memory: MemoryLimit,
    queue: mpsc::UnboundedSender<Queued>,
    /// Free bytes in the queue.
    capacity: Arc<Semaphore>,
    /// The last revision received.
    revision: i64,
    /// Moving average of the size of a revision.
    revision_bytes: u64,
    /// Number of times that the revisions after `revision` were requested again.
    replays: u32,
}

impl Receiver {
    async fn run(mut self, watch: Watch) -> End {
        let mut result = self.receive(watch).await;
        loop {
            let status = match result {
                Err(Interruption::Final(end)) => return end,
                Err(Interruption::Call(status)) => status,
            };
            let has_expired = matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled);
            if !self.client.can_resume(&status).await && !has_expired {
                return status.into();
            }

            sleep(RENEW_INTERVAL / 5).await;
            result = self.resume().await;
        }
    }

    async fn open(&self, start_revision: i64) -> Result<Watch, Status> {
        Watch::open(&self.client, start_revision, self.memory.message_bytes()).await
    }

    /// Continues after a failed watch, provided that only a few revisions were missed.
    async fn resume(&mut self) -> Result<Infallible, Interruption> {
        let start = Instant::now();
        let mut watch = self.open(0).await?;
        let lag = watch.created_at.saturating_sub(self.revision);
        if lag > REPLAY_REVISIONS_MAX || self.replays >= REPLAYS_MAX {
            return Err(lagging(lag));
        }
        if start.elapsed() > WATCH_DEADLINE {
            return Err(Status::deadline_exceeded("the measured lag is out of date").into());
        }

        if lag > 0 {
            // etcd may have lost the deletions at its compaction revision (etcd#18089). Starting
            // one revision early makes it reject the watch in that case.
            watch = self.open(self.revision).await?;
            self.replays += 1;
        }
        self.receive(watch).await
    }

    /// Reads `watch` and its replacements.
    async fn receive(&mut self, mut watch: Watch) -> Result<Infallible, Interruption> {
        let mut replacement: Option<Watch> = None;
        loop {
            let renew_at = Instant::now() + RENEW_INTERVAL;
            while Instant::now() < renew_at {
                if let Some(next) = replacement.take_if(|next| next.created_at <= self.revision) {
                    watch = next;
                }
                if let Ok(response) = timeout_at(renew_at, watch.responses.message()).await {
                    self.enqueue(response?.ok_or_else(stream_closed)?)?;
                }
            }

            // Nothing is read until the lag is known, because a blocked watcher costs etcd little.
            let next = self.open(0).await?;
            let lag = next.created_at.saturating_sub(self.revision);
            let backlog_bytes = lag.unsigned_abs().saturating_mul(self.revision_bytes);
            if lag > REPLAY_REVISIONS_MAX && backlog_bytes > BACKLOG_BYTES_MAX {
                return Err(lagging(lag));
            }
            replacement = Some(next);
        }
    }

    fn enqueue(&mut self, mut response: pb::WatchResponse) -> Result<(), Interruption> {
        if response.compact_revision > 0 {
            return Err(restart("the copy has fallen behind a compaction"));
        }
        if response.canceled {
            return Err(Status::aborted(cancel_reason(&response)).into());
        }

        // A watch overlaps with its replacement.
        response.events.retain(|event| revision_of(event) > self.revision);
        if response.events.is_empty() {
            return Ok(());
        }
        for events in response.events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
            let bytes: usize =
                events.iter().map(|event| event.encoded_len() + OVERHEAD_BYTES).sum();
            self.revision_bytes = (15 * self.revision_bytes + bytes as u64) / 16;
            self.revision = revision_of(&events[0]);
        }
        self.replays = 0;

        // Decoded events would keep receive buffers of unknown size alive.
        let encoded = response.encode_to_vec();
        let bytes = u32::try_from(encoded.len() + OVERHEAD_BYTES).unwrap_or(u32::MAX);
        let Ok(permit) = Arc::clone(&self.capacity).try_acquire_many_owned(bytes) else {
            return Err(restart("the changes waiting for the copy exceeded a quarter of --memory"));
        };
        // This fails only when the copy is no longer followed.
        let _ = self.queue.send((encoded.into(), permit));
        Ok(())
    }
}

pub(super) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
