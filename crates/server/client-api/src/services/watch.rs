//! The Watch service: passes a client's requests to the member's watch hub, and the hub's responses
//! to the client.
//!
//! The *watch hub* tracks all watchers of the member, and queues the responses for each stream in
//! an *outbox*. Each stream is one future, which reads requests only while its outbox has space.
//! This applies backpressure to a client that sends requests without reading the responses.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use mainstay_connections::reject_excess_call;
use mainstay_failpoints::fail_delay;
use mainstay_grpc::{Status, errors, failover};
use mainstay_limits::memory::{ClientBudget, MemoryAccount, MemoryReservation};
use mainstay_member_runtime::{WatchCommand, WatchStream};
use mainstay_proto::Message as _;
use mainstay_proto::etcdserverpb::{self as pb, watch_create_request::FilterType};
use mainstay_types::KeyRange;
use mainstay_types::limits::{GRPC_OVERHEAD_BYTES, WATCHER_BYTES};
use mainstay_watch::{
    CreateWatcher, MessageTail, NO_WATCHER, WatchFilters, WatchReply, WatchResponseBody,
    WatchResponseHeader,
};
use pb::watch_request::RequestUnion;

use super::Services;
use super::watch_failover::StallTimer;
use crate::api::{RequestMessages, ResponseSink};
use crate::authz::{StreamAuth, WatchAuthorizer};
use crate::local_member::LocalMember;

impl Services {
    /// Connects a stream to the member's watch hub, and serves it until the client cancels it.
    /// If `is_movable`, a stalled member may close it.
    pub(super) fn watch(
        &self,
        is_movable: bool,
        stream_auth: StreamAuth,
        requests: impl RequestMessages,
        responses: impl ResponseSink,
    ) -> impl Future<Output = Result<(), Status>> {
        let member = self.member();
        let link = RuntimeWatchLink {
            stream: member.open_watch_stream(stream_auth.client()),
            member,
            stall_timer: is_movable.then(|| StallTimer::new(member.unavailability())),
        };
        let make_header = move || {
            let identity = member.identity();
            WatchResponseHeader {
                cluster_id: identity.cluster.0,
                member_id: identity.member.0,
                raft_term: member.raft_status().term.0,
            }
        };

        let fragment_bytes = (member.options().max_request_bytes + GRPC_OVERHEAD_BYTES) as usize;
        serve(link, make_header, fragment_bytes, stream_auth, requests, responses)
    }
}

/// Connection to the member's watch hub for one stream. Dropping it closes the stream.
trait WatchLink {
    /// Returns `Ready` when the hub can accept another request.
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()>;

    /// Sends a request to the hub.
    fn send(&mut self, command: WatchCommand);

    /// Returns the next response, or `None` when the member stops.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<WatchReply>>;

    /// Records metrics for a response whose sending started at `start` and has just finished.
    fn record_send(&self, _kind: ResponseKind, _event_count: usize, _start: Instant) {}
}

/// Connects one Watch stream to the runtime's watch hub and send metrics.
struct RuntimeWatchLink<'a> {
    stream: WatchStream,
    member: &'a LocalMember,
    /// Is absent if the stream must stay on this member.
    stall_timer: Option<StallTimer>,
}

impl WatchLink for RuntimeWatchLink<'_> {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.stream.poll_ready(cx)
    }

    fn send(&mut self, command: WatchCommand) {
        self.stream.send(command);
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<WatchReply>> {
        while self.stall_timer.as_mut().is_some_and(|timer| timer.poll_tick(cx).is_ready()) {
            if self.member.has_leader() && self.stream.poll_ready(cx).is_ready() {
                self.stream.send(WatchCommand::Move);
            }
        }
        self.stream.poll_next(cx)
    }

    fn record_send(&self, kind: ResponseKind, event_count: usize, start: Instant) {
        let stats = self.member.stats();
        let elapsed = start.elapsed();
        match kind {
            ResponseKind::Events => {
                stats.watch_send.observe(elapsed);
                stats
                    .watch_send_per_event
                    .observe_value(elapsed.as_secs_f64() / event_count as f64);
            }
            ResponseKind::Control => stats.watch_send_control.observe(elapsed),
            ResponseKind::Progress => stats.watch_send_progress.observe(elapsed),
        }
    }
}

/// Selects which of etcd's watch send-loop histograms a response is recorded in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResponseKind {
    Events,
    Control,
    Progress,
}

fn classify_response(response: &WatchReply) -> ResponseKind {
    match response.body {
        WatchResponseBody::Events(_) => ResponseKind::Events,
        WatchResponseBody::Progress => ResponseKind::Progress,
        WatchResponseBody::Created
        | WatchResponseBody::Refused(_)
        | WatchResponseBody::Canceled
        | WatchResponseBody::Compacted(_)
        | WatchResponseBody::Failed(_)
        | WatchResponseBody::Moved => ResponseKind::Control,
    }
}

/// Serves one stream until the client resets it or the member stops. The stream continues after the
/// client has closed its side (semantics 6.17). Responses longer than `fragment_bytes`
/// (`--max-request-bytes` plus 512 KiB) are split for watchers that accept fragments.
///
/// # Errors
/// Fails if a request cannot be decoded or the caller's credential becomes invalid. Returns
/// `watch canceled` when the member stops, and `Unavailable` when the stream is moved.
async fn serve(
    mut link: impl WatchLink,
    make_header: impl Fn() -> WatchResponseHeader,
    fragment_bytes: usize,
    mut authorizer: impl WatchAuthorizer,
    mut requests: impl RequestMessages,
    mut responses: impl ResponseSink,
) -> Result<(), Status> {
    let mut encoder = MessageEncoder::default();
    let mut poller = FairPoller { consecutive_responses: 0, is_request_side_open: true };
    let mut permissions = WatcherPermissions::default();
    let memory_budget = authorizer.client().memory;

    loop {
        match poll_fn(|cx| poller.poll(cx, &mut link, &mut authorizer, &mut requests)).await {
            StreamEvent::AuthChanged(outcome) => {
                outcome?;
                permissions.recheck(&authorizer, &mut link);
            }
            StreamEvent::Request(None) => poller.is_request_side_open = false,
            StreamEvent::Request(Some(request)) => {
                if let Some(command) =
                    parse_request(request?, &mut authorizer, &mut permissions, &memory_budget)?
                {
                    link.send(command);
                }
            }
            StreamEvent::Response(None) => return Err(errors::WATCH_CANCELED.status()),
            StreamEvent::Response(Some(WatchReply { body: WatchResponseBody::Moved, .. })) => {
                return Err(failover::watch_closed_status());
            }
            StreamEvent::Response(Some(mut response)) => {
                // Poll for auth changes again: since the last poll, the member may have applied
                // both a permission revocation and the write that caused this event.
                if let Poll::Ready(outcome) =
                    poll_fn(|cx| Poll::Ready(authorizer.poll_changed(cx))).await
                {
                    outcome?;
                    permissions.recheck(&authorizer, &mut link);
                }

                if !permissions.filter_response(&mut response, &mut link) {
                    continue;
                }
                if permissions.needs_recheck && response.body == WatchResponseBody::Created {
                    permissions.recheck_watchers(
                        response.watch_id..=response.watch_id,
                        &authorizer,
                        &mut link,
                    );
                }

                if let Some(delay) = fail_delay!("beforeSendWatchResponse") {
                    tokio::time::sleep(delay).await;
                }
                let start = Instant::now();
                response.for_each_message(make_header(), fragment_bytes, |message| {
                    encoder.encode(message)
                });
                for (head, tail) in encoder.messages.drain(..) {
                    responses.send_parts(head, tail).await;
                }
                link.record_send(classify_response(&response), response.events().len(), start);
            }
        }
    }
}

enum StreamEvent {
    AuthChanged(Result<(), Status>),
    Request(Option<Result<Bytes, Status>>),
    Response(Option<WatchReply>),
}

/// Number of responses that are sent before the next check for a request. Most streams have many
/// events and no requests, and a check costs as much as sending a response.
const RESPONSES_PER_REQUEST_POLL: u32 = 16;

/// Alternates between requests and responses, so that neither starves the other.
struct FairPoller {
    /// Number of responses since the last check for requests.
    consecutive_responses: u32,
    /// Whether the client's side is still open.
    is_request_side_open: bool,
}

impl FairPoller {
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        link: &mut impl WatchLink,
        authorizer: &mut impl WatchAuthorizer,
        requests: &mut impl RequestMessages,
    ) -> Poll<StreamEvent> {
        // Permission changes come first, because later events must not be sent before the
        // permissions are checked again.
        if let Poll::Ready(outcome) = authorizer.poll_changed(cx) {
            return Poll::Ready(StreamEvent::AuthChanged(outcome));
        }

        let requests_have_priority = self.consecutive_responses >= RESPONSES_PER_REQUEST_POLL;
        for should_poll_requests in [requests_have_priority, !requests_have_priority] {
            self.consecutive_responses =
                if should_poll_requests { 0 } else { self.consecutive_responses + 1 };
            let event = if !should_poll_requests {
                link.poll_next(cx).map(StreamEvent::Response)
            } else if self.is_request_side_open && link.poll_ready(cx).is_ready() {
                requests.poll_next(cx).map(StreamEvent::Request)
            } else {
                Poll::Pending
            };
            if event.is_ready() {
                return event;
            }
        }
        Poll::Pending
    }
}

/// Encodes the per-watcher part of each message into one growing buffer. The events are shared
/// rather than copied, or ten thousand watchers of the same history would each hold a copy.
#[derive(Default)]
struct MessageEncoder {
    buffer: BytesMut,
    messages: Vec<(Bytes, MessageTail)>,
}

impl MessageEncoder {
    fn encode(&mut self, message: mainstay_watch::WatchMessage<'_>) {
        message.encode_head(&mut self.buffer);
        self.messages.push((self.buffer.split().freeze(), message.tail()));
    }
}

/// Ranges of a stream's watchers, which are checked again when permissions change.
#[derive(Default)]
struct WatcherPermissions {
    /// The ranges of pending create requests, in the order in which the hub will respond. `None`
    /// stands for a request that is going to be rejected.
    pending_ranges: VecDeque<Option<WatchedRange>>,
    /// The watchers that the hub has created, by watch ID.
    watchers: BTreeMap<i64, ActiveWatcher>,
    /// Total number of watchers created on this stream, which is also the next ordinal.
    created_count: u64,
    /// The cancel reason of each revoked watcher whose cancellation the hub has yet to confirm.
    revocations: BTreeMap<i64, Cow<'static, str>>,
    /// Whether any pending watcher was authorized before the last permission change.
    needs_recheck: bool,
}

struct ActiveWatcher {
    /// Number of watchers created on the stream before this one. Unlike a watch ID, it is never
    /// reused. See [`WatchCommand::Revoke`].
    ordinal: u64,
    range: WatchedRange,
}

struct WatchedRange {
    key: Bytes,
    end: Bytes,
    /// Charges the watcher to the client's memory budget.
    _reservation: MemoryReservation,
}

impl WatcherPermissions {
    /// Checks the permission of every watcher, and cancels those that have lost it.
    fn recheck(&mut self, authorizer: &impl WatchAuthorizer, link: &mut impl WatchLink) {
        self.recheck_watchers(i64::MIN..=i64::MAX, authorizer, link);
    }

    fn recheck_watchers(
        &mut self,
        ids: RangeInclusive<i64>,
        authorizer: &impl WatchAuthorizer,
        link: &mut impl WatchLink,
    ) {
        let revoked_watchers = self.watchers.extract_if(ids, |&watch_id, watcher| {
            let range = &watcher.range;
            let Err(reason) = authorizer.recheck(&range.key, &range.end) else { return false };
            self.revocations.insert(watch_id, reason);
            true
        });
        for (watch_id, watcher) in revoked_watchers {
            link.send(WatchCommand::Revoke { watch_id, ordinal: watcher.ordinal });
        }

        // Pending watchers are checked once the hub has created them.
        self.needs_recheck = !self.pending_ranges.is_empty();
    }

    /// Updates the ranges after a response. Returns `false` if the client may no longer see the
    /// response.
    fn filter_response(&mut self, response: &mut WatchReply, link: &mut impl WatchLink) -> bool {
        match &response.body {
            WatchResponseBody::Created => {
                if let Some(Some(range)) = self.pending_ranges.pop_front() {
                    let watcher = ActiveWatcher { ordinal: self.created_count, range };
                    self.watchers.insert(response.watch_id, watcher);
                }
                self.created_count += 1;
            }
            WatchResponseBody::Refused(_) => {
                self.pending_ranges.pop_front();
            }
            WatchResponseBody::Canceled
            | WatchResponseBody::Compacted(_)
            | WatchResponseBody::Failed(_) => {
                self.watchers.remove(&response.watch_id);
                if let Some(reason) = self.revocations.remove(&response.watch_id) {
                    response.body = WatchResponseBody::Failed(reason);
                    // The watcher lacks events, so the header must claim no revision.
                    response.revision = 0;
                }
            }
            // A stream-wide progress notification claims that all watchers have received their
            // events, but those of a revoked watcher were withheld. Drop it and request a new one,
            // which the hub handles after it has removed that watcher.
            WatchResponseBody::Progress
                if response.watch_id == NO_WATCHER && !self.revocations.is_empty() =>
            {
                link.send(WatchCommand::Progress);
                return false;
            }
            WatchResponseBody::Events(_) | WatchResponseBody::Progress => {
                return !self.revocations.contains_key(&response.watch_id);
            }
            WatchResponseBody::Moved => {}
        }
        true
    }
}

/// Decodes and authorizes a request. Returns `None` for an empty request, which is ignored.
fn parse_request(
    request: Bytes,
    authorizer: &mut impl WatchAuthorizer,
    permissions: &mut WatcherPermissions,
    memory_budget: &ClientBudget,
) -> Result<Option<WatchCommand>, Status> {
    let request = pb::WatchRequest::decode(request).map_err(|error| {
        Status::internal(format!("grpc: failed to unmarshal the received message: {error}"))
    })?;

    let pb::WatchRequest { request_union } = request;
    let command = match request_union {
        None => return Ok(None),
        // etcd checks for a negative revision first, and then the permission.
        Some(RequestUnion::CreateRequest(create)) if create.start_revision < 0 => {
            permissions.pending_ranges.push_back(None);
            WatchCommand::Create(convert_create_request(create))
        }
        Some(RequestUnion::CreateRequest(create)) => match authorizer.authorize(create) {
            // Clients match create responses by order, so rejections also go through the hub.
            Err(reason) => {
                permissions.pending_ranges.push_back(None);
                WatchCommand::Refuse(reason)
            }
            Ok(create) => {
                let (mut create, _) = create.into_parts();
                let watcher_bytes = WATCHER_BYTES + create.key.len() + create.range_end.len();
                let Some(reservation) =
                    memory_budget.try_reserve(MemoryAccount::Calls, watcher_bytes)
                else {
                    permissions.pending_ranges.push_back(None);
                    return Ok(Some(WatchCommand::Refuse(
                        reject_excess_call(memory_budget).message,
                    )));
                };

                // Copy the keys, or they would keep the whole request in memory for the lifetime of
                // the watcher.
                create.key = Bytes::copy_from_slice(&create.key);
                create.range_end = Bytes::copy_from_slice(&create.range_end);
                let key = create.key.clone();
                let end = create.range_end.clone();
                permissions.pending_ranges.push_back(Some(WatchedRange {
                    key,
                    end,
                    _reservation: reservation,
                }));
                WatchCommand::Create(convert_create_request(create))
            }
        },
        Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })) => {
            WatchCommand::Cancel(watch_id)
        }
        Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})) => WatchCommand::Progress,
    };
    Ok(Some(command))
}

fn convert_create_request(create: pb::WatchCreateRequest) -> CreateWatcher {
    let pb::WatchCreateRequest {
        key,
        range_end,
        start_revision,
        progress_notify,
        filters: filter_numbers,
        prev_kv,
        watch_id,
        fragment,
    } = create;

    let mut filters = WatchFilters { no_put: false, no_delete: false };
    for number in filter_numbers {
        match FilterType::try_from(number) {
            Ok(FilterType::Noput) => filters.no_put = true,
            Ok(FilterType::Nodelete) => filters.no_delete = true,
            Err(_) => {}
        }
    }

    // An empty key means the smallest key (semantics 6.1).
    let key = if key.is_empty() { Bytes::from_static(b"\0") } else { key };
    CreateWatcher {
        range: KeyRange::from_wire(key, range_end),
        start_revision,
        filters,
        prev_kv,
        progress_notify,
        fragment,
        watch_id,
    }
}

#[cfg(test)]
mod tests;
