//! Watch stream whose responses are collected as they arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mainstay_client::ClientTransport;
use mainstay_client::stubs::etcdserverpb::watch_client::WatchClient;
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use pb::watch_request::RequestUnion;
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;
use tokio_stream::wrappers::UnboundedReceiverStream;

/// Something that a watcher received, without the fields that depend on timing.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchStreamItem {
    /// Response to a create request.
    Created(Box<pb::WatchResponse>),
    /// A single event, regardless of how it was batched.
    Event(mvccpb::Event),
    /// Response that cancels the watcher.
    Canceled(Box<pb::WatchResponse>),
    /// Description of a protocol violation that the client detected.
    Violation(String),
}

/// What a stream has received so far. All maps and sets are keyed by watch ID.
#[derive(Debug, Default)]
struct StreamState {
    items: BTreeMap<i64, Vec<WatchStreamItem>>,
    create_count: usize,
    last_create_response: Option<pb::WatchResponse>,
    live_watchers: BTreeSet<i64>,
    /// Watchers that hit a compacted revision. They stay live until the client cancels them.
    compacted_watchers: BTreeSet<i64>,
    event_counts: BTreeMap<i64, usize>,
    /// Revision of each watcher's latest event.
    last_revisions: BTreeMap<i64, i64>,
    /// Watchers whose latest response was a fragment that will be continued.
    open_fragments: BTreeSet<i64>,
    /// Highest revision in a progress response for the whole stream.
    synced_revision: i64,
    close_reason: Option<String>,
}

/// State that the reader task updates and the owner of the stream waits on.
#[derive(Debug, Default)]
struct SharedStreamState {
    state: Mutex<StreamState>,
    changed: Notify,
}

impl SharedStreamState {
    fn lock(&self) -> MutexGuard<'_, StreamState> {
        self.state.lock().expect("the lock is not poisoned")
    }
}

/// An open watch stream, with a background task that records its responses.
#[derive(Debug)]
pub(crate) struct RecordingWatchStream {
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    shared: Arc<SharedStreamState>,
    reader: AbortHandle,
}

impl Drop for RecordingWatchStream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl RecordingWatchStream {
    pub(crate) fn open(mut client: WatchClient<ClientTransport>) -> RecordingWatchStream {
        let (requests, request_receiver) = mpsc::unbounded_channel();
        let shared = Arc::new(SharedStreamState::default());
        let reader_state = Arc::clone(&shared);

        // The call does not return until the member sends its first response, which requires a
        // request, so it has to be awaited in the background.
        let reader = tokio::spawn(async move {
            let final_status =
                match client.watch(UnboundedReceiverStream::new(request_receiver)).await {
                    Err(status) => status,
                    Ok(call) => {
                        let mut responses = call.into_inner();
                        loop {
                            match responses.message().await {
                                Ok(Some(response)) => {
                                    reader_state.lock().add_response(response);
                                    reader_state.changed.notify_waiters();
                                }
                                Ok(None) => break tonic::Status::ok("no more responses"),
                                Err(status) => break status,
                            }
                        }
                    }
                };

            reader_state.lock().close_reason =
                Some(format!("{:?}: {}", final_status.code(), final_status.message()));
            reader_state.changed.notify_waiters();
        });

        RecordingWatchStream { requests, shared, reader: reader.abort_handle() }
    }

    fn send(&self, request: RequestUnion) {
        // If the stream has closed, the next wait reports it.
        let _ = self.requests.send(pb::WatchRequest { request_union: Some(request) });
    }

    /// Waits until `condition` holds. Returns false on timeout or if the stream closes first.
    async fn wait_until(
        &self,
        timeout: Duration,
        mut condition: impl FnMut(&mut StreamState) -> bool,
    ) -> bool {
        let timed_wait = tokio::time::timeout(timeout, async {
            loop {
                // Register before checking, so that no notification is missed.
                let notification = self.shared.changed.notified();
                tokio::pin!(notification);
                notification.as_mut().enable();
                {
                    let mut state = self.shared.lock();
                    if condition(&mut state) {
                        return true;
                    }
                    if state.close_reason.is_some() {
                        return false;
                    }
                }
                notification.await;
            }
        });
        timed_wait.await.unwrap_or(false)
    }

    /// Creates a watcher and returns the response, or `None` if none arrives.
    pub(crate) async fn create_watcher(
        &self,
        request: pb::WatchCreateRequest,
        timeout: Duration,
    ) -> Option<pb::WatchResponse> {
        let previous_count = self.shared.lock().create_count;
        self.send(RequestUnion::CreateRequest(request));
        if !self.wait_until(timeout, |state| state.create_count > previous_count).await {
            return None;
        }
        self.shared.lock().last_create_response.clone()
    }

    /// Cancels a watcher. Returns false if it was live and the member did not confirm in time.
    pub(crate) async fn cancel_watcher(&self, watch_id: i64, timeout: Duration) -> bool {
        let was_live = self.shared.lock().live_watchers.contains(&watch_id);
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
        if !was_live {
            return true;
        }
        self.wait_until(timeout, |state| !state.live_watchers.contains(&watch_id)).await
    }

    /// Waits until every watcher has received all events up to `revision`.
    ///
    /// A member responds to a progress request only if all watchers are synced, so this repeats
    /// the request until it gets a response. Compacted watchers never sync and are canceled first.
    pub(crate) async fn wait_until_synced(&self, revision: i64, timeout: Duration) -> bool {
        let deadline = tokio::time::Instant::now() + timeout;
        self.shared.lock().synced_revision = -1;
        let mut canceled_ids = BTreeSet::new();

        loop {
            if self.shared.lock().live_watchers.is_empty() {
                return true;
            }

            self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            let retry_interval = Duration::from_millis(25);
            let mut ids_to_cancel = BTreeSet::new();
            let progress = self.wait_until(retry_interval, |state| {
                ids_to_cancel =
                    state.compacted_watchers.difference(&canceled_ids).copied().collect();
                !ids_to_cancel.is_empty()
                    || state.live_watchers.is_empty()
                    || state.synced_revision >= revision
            });
            if progress.await && ids_to_cancel.is_empty() {
                return true;
            }

            for watch_id in ids_to_cancel {
                canceled_ids.insert(watch_id);
                self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
            }
            if tokio::time::Instant::now() > deadline || self.shared.lock().close_reason.is_some() {
                return false;
            }
        }
    }

    /// Waits until the watcher has received at least `min_count` events in total.
    pub(crate) async fn wait_for_events(
        &self,
        watch_id: i64,
        min_count: usize,
        timeout: Duration,
    ) -> bool {
        self.wait_until(timeout, |state| {
            state.event_counts.get(&watch_id).is_some_and(|count| *count >= min_count)
        })
        .await
    }

    /// Waits until some watcher has received an event at or after `revision`.
    pub(crate) async fn wait_for_revision(&self, revision: i64, timeout: Duration) -> bool {
        self.wait_until(timeout, |state| {
            state.last_revisions.values().any(|last_revision| *last_revision >= revision)
        })
        .await
    }

    pub(crate) fn is_live(&self, watch_id: i64) -> bool {
        self.shared.lock().live_watchers.contains(&watch_id)
    }

    pub(crate) fn close_reason(&self) -> Option<String> {
        self.shared.lock().close_reason.clone()
    }

    /// Removes and returns the items received since the last call, keyed by watch ID.
    pub(crate) fn drain(&self) -> BTreeMap<i64, Vec<WatchStreamItem>> {
        std::mem::take(&mut self.shared.lock().items)
    }
}

impl StreamState {
    fn add_response(&mut self, mut response: pb::WatchResponse) {
        let watch_id = response.watch_id;
        let header_revision = response.header.as_ref().map_or(0, |header| header.revision);
        if let Some(header) = &mut response.header {
            *header = pb::ResponseHeader { revision: header.revision, ..Default::default() };
        }

        if response.created {
            self.create_count += 1;
            self.last_create_response = Some(response.clone());
            if !response.canceled {
                self.live_watchers.insert(watch_id);
                self.event_counts.insert(watch_id, 0);
                self.last_revisions.remove(&watch_id);
            }
            self.push(watch_id, WatchStreamItem::Created(Box::new(response)));
        } else if response.canceled {
            if response.compact_revision == 0 {
                self.live_watchers.remove(&watch_id);
                self.compacted_watchers.remove(&watch_id);
            } else {
                self.compacted_watchers.insert(watch_id);
            }
            self.push(watch_id, WatchStreamItem::Canceled(Box::new(response)));
        } else if response.events.is_empty() {
            // A progress response. Watch ID -1 addresses the whole stream.
            if watch_id == -1 {
                self.synced_revision = self.synced_revision.max(header_revision);
            } else if !self.live_watchers.contains(&watch_id) {
                self.push(
                    watch_id,
                    WatchStreamItem::Violation("progress for an unknown watcher".to_owned()),
                );
            }
        } else {
            self.add_events(watch_id, header_revision, response);
        }
    }

    /// Records the events of a response, along with any violation of etcd's ordering guarantees.
    fn add_events(&mut self, watch_id: i64, header_revision: i64, response: pb::WatchResponse) {
        let mut last_revision = self.last_revisions.get(&watch_id).copied().unwrap_or(0);
        let first_revision = response.events[0].kv.as_ref().map_or(0, |kv| kv.mod_revision);
        if first_revision == last_revision && !self.open_fragments.contains(&watch_id) {
            self.push(
                watch_id,
                WatchStreamItem::Violation(format!(
                    "revision {first_revision} is split across two responses"
                )),
            );
        }

        self.open_fragments.remove(&watch_id);
        if response.fragment {
            self.open_fragments.insert(watch_id);
        }
        if !self.live_watchers.contains(&watch_id) {
            self.push(
                watch_id,
                WatchStreamItem::Violation("events for an unknown watcher".to_owned()),
            );
        }

        *self.event_counts.entry(watch_id).or_default() += response.events.len();
        for event in response.events {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if revision < last_revision {
                self.push(
                    watch_id,
                    WatchStreamItem::Violation(format!(
                        "revision {revision} after {last_revision}"
                    )),
                );
            }
            last_revision = revision;
            self.push(watch_id, WatchStreamItem::Event(event));
        }

        if header_revision < last_revision {
            self.push(
                watch_id,
                WatchStreamItem::Violation(format!(
                    "header.revision {header_revision} below {last_revision}"
                )),
            );
        }
        self.last_revisions.insert(watch_id, last_revision);
    }

    fn push(&mut self, watch_id: i64, item: WatchStreamItem) {
        self.items.entry(watch_id).or_default().push(item);
    }
}
