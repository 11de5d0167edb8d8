//! The clients of a load that watch. They record what they send and receive, and check nothing.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mainstay_proto::etcdserverpb as pb;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::clients::{Connection, POLL_INTERVAL, RETRY_PAUSE, Shared};
use super::history::{KEY_PREFIX, Keys, ResponseKind, WatchMessage, WatchStream, WatchedEvents};
use super::options::Pace;
use super::wire;

/// How long the moving watcher stays on one member.
const WATCH_TIME_PER_MEMBER: Duration = Duration::from_secs(3);
/// The watch ID of the response to a progress request.
const NO_WATCHER: i64 = -1;

/// An open watch stream, whose messages are added to the history.
struct RecordedStream<'a> {
    connection: &'a Connection,
    /// The index in `History::watch_streams`.
    index: usize,
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    responses: tonic::Streaming<pb::WatchResponse>,
}

impl<'a> RecordedStream<'a> {
    async fn open(
        connection: &'a Connection,
        creates: Vec<pb::WatchCreateRequest>,
    ) -> anyhow::Result<RecordedStream<'a>> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let mut messages = Vec::new();
        for request in creates.into_iter().map(RequestUnion::CreateRequest) {
            requests.send(pb::WatchRequest { request_union: Some(request.clone()) })?;
            messages.push(WatchMessage::Request(request));
        }

        let client = connection.client().await?;
        let response = client.watch().watch(UnboundedReceiverStream::new(receiver)).await?;
        // A member can change its implementation in a restart, so ask for each stream.
        let server = wire::identify_server(client).await?;

        let streams = &mut connection.shared.state().history.watch_streams;
        let index = streams.len();
        streams.push(WatchStream { member: connection.member, server, messages });
        Ok(RecordedStream { connection, index, requests, responses: response.into_inner() })
    }

    fn send(&self, request: RequestUnion) {
        let message = WatchMessage::Request(request.clone());
        self.connection.shared.state().history.watch_streams[self.index].messages.push(message);
        // If the stream has ended, `receive` reports that.
        let _ = self.requests.send(pb::WatchRequest { request_union: Some(request) });
    }

    async fn receive(&mut self) -> anyhow::Result<pb::WatchResponse> {
        let response = self.responses.message().await?.context("the watch was closed")?;
        let events = response.events.iter().map(wire::shorten_event).collect();
        let shortened = pb::WatchResponse { events, ..response.clone() };

        let mut state = self.connection.shared.state();
        let compact_revision = state.requested_compaction.max(state.history.initial_revision);
        let message = WatchMessage::Response { response: shortened, compact_revision };
        state.history.watch_streams[self.index].messages.push(message);

        let member = self.connection.member;
        if response.compact_revision != 0 {
            state.count_response(member, ResponseKind::WatchCompacted);
        } else if response.watch_id == NO_WATCHER && !response.created {
            state.count_response(member, ResponseKind::Progress);
        }
        Ok(response)
    }
}

fn create_request(keys: Keys, start_revision: i64) -> pb::WatchCreateRequest {
    let Keys { start, end } = keys;
    let key = start.into();
    let range_end = end.into();
    pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() }
}

/// Returns a request for a key that nothing writes.
fn quiet_key_request(start_revision: i64) -> pb::WatchCreateRequest {
    create_request(Keys::single(format!("{KEY_PREFIX}quiet")), start_revision)
}

/// Returns a request for the first group of keys, with their previous values.
fn key_group_request(start_revision: i64) -> pb::WatchCreateRequest {
    let keys = Keys::with_prefix(&format!("{KEY_PREFIX}00/"));
    pb::WatchCreateRequest { prev_kv: true, ..create_request(keys, start_revision) }
}

/// Returns the watchers of a stream. The first one, which gets the ID 0, watches all keys.
fn stream_requests(start_revision: i64, stream_number: usize) -> Vec<pb::WatchCreateRequest> {
    let all_keys = Keys { start: "\0".to_owned(), end: "\0".to_owned() };
    let filters = match stream_number % 3 {
        0 => Vec::new(),
        1 => vec![FilterType::Noput as i32],
        _ => vec![FilterType::Nodelete as i32],
    };
    let mut requests = vec![
        create_request(all_keys, start_revision),
        pb::WatchCreateRequest { filters, ..key_group_request(start_revision) },
        quiet_key_request(0),
        quiet_key_request(0),
    ];

    // A member treats a stream differently if all its watchers want notifications.
    let notified_count = if stream_number.is_multiple_of(2) { 1 } else { requests.len() };
    for request in requests.iter_mut().rev().take(notified_count) {
        request.progress_notify = true;
    }
    requests
}

impl Connection {
    /// Watches this member, and resumes after the last event whenever the stream fails.
    pub(super) async fn run_watcher(self: Arc<Self>) {
        let mut revision = self.shared.state().history.initial_revision;
        loop {
            let _ = self.watch(&mut revision, None).await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Records the events after `revision`, and advances it, until it reaches `final_revision` or a
    /// watcher is canceled.
    pub(super) async fn watch(
        &self,
        revision: &mut i64,
        final_revision: Option<i64>,
    ) -> anyhow::Result<()> {
        let stream_number = self.shared.state().history.watch_streams.len();
        let mut creates = stream_requests(*revision + 1, stream_number);
        if final_revision.is_some() {
            // Other watchers could report revisions after the end of the history.
            creates.truncate(1);
        }
        let mut stream = RecordedStream::open(self, creates).await?;

        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        // The moving watcher may be ahead of its member, and etcd 3.5.16 would then report an old
        // revision as progress. An event shows that the member has caught up.
        let mut wants_progress = self.shared.options.pace != Pace::Background;
        while final_revision.is_none_or(|final_revision| *revision < final_revision) {
            tokio::select! {
                _ = ticks.tick(), if wants_progress => {
                    stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
                }
                response = stream.receive() => {
                    let response = response?;
                    if response.canceled && self.shared.options.pace == Pace::Overlapping {
                        // The watcher of another member has recorded the compacted events.
                        *revision = response.compact_revision.max(*revision);
                    }
                    ensure!(!response.canceled, "the watch was canceled after revision {revision}");
                    if response.watch_id == 0 && !response.events.is_empty() {
                        wants_progress = true;
                        *revision = self.record_events(response);
                    }
                }
            }
        }
        Ok(())
    }

    /// Records the events of a watcher of all keys, and returns the revision of the last one.
    fn record_events(&self, response: pb::WatchResponse) -> i64 {
        let events: Vec<_> = response.events.iter().map(wire::parse_event).collect();
        let revision = events.last().expect("the response has events").revision;

        let mut state = self.shared.state();
        state.watched_revision = revision;
        state.count_response(self.member, ResponseKind::Events);
        let received_at = self.shared.start.elapsed();
        state.history.watched_events.push(WatchedEvents { received_at, events });
        revision
    }

    /// Watches from just before and after `compact_revision`. Like Go's client, it confirms a
    /// cancellation with a cancel request.
    async fn watch_around_compaction(&self, compact_revision: i64) -> anyhow::Result<()> {
        let creates = vec![
            key_group_request(compact_revision - 1),
            quiet_key_request(compact_revision - 1),
            quiet_key_request(compact_revision),
            // etcd 3.5.16 can lose a deletion at the revision of the compaction itself.
            key_group_request(compact_revision + 1),
        ];
        let mut stream = RecordedStream::open(self, creates).await?;
        loop {
            let pb::WatchResponse { watch_id, compact_revision, .. } = stream.receive().await?;
            if compact_revision != 0 {
                stream.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
            }
        }
    }
}

/// Watches each member in turn, and always resumes after the last event.
pub(super) async fn run_moving_watcher(shared: Arc<Shared>) {
    let mut revision = shared.state().history.initial_revision;
    for turn in 0..usize::MAX {
        if let Some(connection) = shared.pick_member(turn) {
            let _ = timeout(WATCH_TIME_PER_MEMBER, connection.watch(&mut revision, None)).await;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Watches from around each new compaction, on each member in turn. A member may apply the
/// compaction before, during or after that.
pub(super) async fn run_late_watcher(shared: Arc<Shared>) {
    let mut watched_compaction = shared.options.initial_revision;
    for turn in 0..usize::MAX {
        let compact_revision = shared.state().requested_compaction;
        if compact_revision > watched_compaction
            && let Some(connection) = shared.pick_member(turn)
        {
            watched_compaction = compact_revision;
            let watch = connection.watch_around_compaction(compact_revision);
            let _ = timeout(POLL_INTERVAL, watch).await;
        }
        sleep(RETRY_PAUSE).await;
    }
}
