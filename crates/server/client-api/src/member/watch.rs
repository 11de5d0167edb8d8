//! The Watch service: passes a client's requests to the member's watch hub, and the hub's responses
//! to the client.
//!
//! Each stream is one future, which reads requests only while the hub's outbox has space. So a
//! client that sends requests without reading responses is paused.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use mainstay_connections::too_many_calls;
use mainstay_failpoints::fail_delay;
use mainstay_grpc::{Status, errors};
use mainstay_limits::memory::{Account, Client, Reservation};
use mainstay_member_runtime::WatchCommand;
use mainstay_proto::Message as _;
use mainstay_proto::etcdserverpb::{self as pb, watch_create_request::FilterType};
use mainstay_types::KeyRange;
use mainstay_types::limits::WATCHER_BYTES;
use mainstay_watch::{Body, Create, Filters, Header, NO_WATCHER, Response, Tail};
use pb::watch_request::RequestUnion;

use crate::api::{RequestMessages, ResponseSink};
use crate::member::WatchAuthorizer;

/// Connection to the member's watch hub for one stream. Dropping it closes the stream.
pub(crate) trait WatchLink {
    /// Ready while the hub accepts another request.
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()>;
    /// Sends a request to the hub.
    fn send(&mut self, command: WatchCommand);
    /// Returns the next response, or `None` when the member stops.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Response>>;
    /// Records in the metrics that a response with `events` events was sent since `begun`.
    fn sent(&self, _kind: ResponseKind, _events: usize, _begun: Instant) {}
}

/// Kind of a response, for the histograms of etcd's send loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseKind {
    Events,
    Control,
    Progress,
}

fn kind_of(response: &Response) -> ResponseKind {
    match response.body {
        Body::Events(_) => ResponseKind::Events,
        Body::Progress => ResponseKind::Progress,
        Body::Created
        | Body::Refused(_)
        | Body::Canceled
        | Body::Compacted(_)
        | Body::Failed(_) => ResponseKind::Control,
    }
}

/// Serves one stream until the client resets it or the member stops. The stream continues after the
/// client has closed its side (semantics 6.17). `header` makes the header of each response.
/// Responses longer than `fragment_bytes` are split for watchers that accept fragments
/// (`--max-request-bytes` and 512 KiB).
///
/// # Errors
/// A request that cannot be decoded, or `watch canceled` when the member stops.
pub(crate) async fn serve(
    mut link: impl WatchLink,
    header: impl Fn() -> Header,
    fragment_bytes: usize,
    mut authorizer: impl WatchAuthorizer,
    mut requests: impl RequestMessages,
    mut responses: impl ResponseSink,
) -> Result<(), Status> {
    let mut writer = Writer::default();
    let mut turns = FairPoll { responses: 0, open: true };
    let mut watched = PermittedRanges::default();
    let memory = authorizer.client().map(|client| client.memory).unwrap_or_default();
    loop {
        match poll_fn(|cx| turns.poll(cx, &mut link, &mut authorizer, &mut requests)).await {
            StreamEvent::Changed(outcome) => {
                outcome?;
                watched.recheck(&authorizer, &mut link);
            }
            StreamEvent::Request(None) => turns.open = false,
            StreamEvent::Request(Some(request)) => {
                if let Some(command) =
                    parse_request(request?, &mut authorizer, &mut watched, &memory)?
                {
                    link.send(command);
                }
            }
            StreamEvent::Response(None) => return Err(errors::WATCH_CANCELED.status()),
            StreamEvent::Response(Some(mut response)) => {
                // A revocation and this event may both have been applied since the last check.
                if let Poll::Ready(outcome) =
                    poll_fn(|cx| Poll::Ready(authorizer.poll_changed(cx))).await
                {
                    outcome?;
                    watched.recheck(&authorizer, &mut link);
                }
                if !watched.allow_response(&mut response, &mut link) {
                    continue;
                }
                if watched.needs_recheck && response.body == Body::Created {
                    watched.recheck_ids(
                        response.watch_id..=response.watch_id,
                        &authorizer,
                        &mut link,
                    );
                }
                if let Some(delay) = fail_delay!("beforeSendWatchResponse") {
                    tokio::time::sleep(delay).await;
                }
                let begun = Instant::now();
                response.messages(header(), fragment_bytes, |message| writer.add(message));
                for (head, tail) in writer.messages.drain(..) {
                    responses.send_parts(head, tail).await;
                }
                link.sent(kind_of(&response), response.events().len(), begun);
            }
        }
    }
}

enum StreamEvent {
    Changed(Result<(), Status>),
    Request(Option<Result<Bytes, Status>>),
    Response(Option<Response>),
}

/// Number of responses that are sent before the next check for a request. Most streams have many
/// events and no requests, and a check costs as much as sending a response.
const RESPONSES_PER_REQUEST: u32 = 16;

/// Alternates between requests and responses, so that neither starves the other.
struct FairPoll {
    /// Number of responses since the last check for requests.
    responses: u32,
    /// Whether the client's side is still open.
    open: bool,
}

impl FairPoll {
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
            return Poll::Ready(StreamEvent::Changed(outcome));
        }
        let asks_first = self.responses >= RESPONSES_PER_REQUEST;
        for asks in [asks_first, !asks_first] {
            self.responses = if asks { 0 } else { self.responses + 1 };
            let turn = if !asks {
                link.poll_next(cx).map(StreamEvent::Response)
            } else if self.open && link.poll_ready(cx).is_ready() {
                requests.poll_next(cx).map(StreamEvent::Request)
            } else {
                Poll::Pending
            };
            if turn.is_ready() {
                return turn;
            }
        }
        Poll::Pending
    }
}

/// Encodes the heads of messages into one growing buffer. Events are shared and not copied.
/// Otherwise, ten thousand watchers that read the same history would each hold a copy.
#[derive(Default)]
struct Writer {
    buffer: BytesMut,
    messages: Vec<(Bytes, Tail)>,
}

impl Writer {
    fn add(&mut self, message: mainstay_watch::Message<'_>) {
        message.encode_head(&mut self.buffer);
        self.messages.push((self.buffer.split().freeze(), message.tail()));
    }
}

/// Ranges of a stream's watchers, which are checked again when permissions change.
#[derive(Default)]
struct PermittedRanges {
    /// Ranges of requested watchers, in the order in which the hub will answer.
    requested: VecDeque<Option<Range>>,
    /// The ordinal and the range of each watcher. See [`WatchCommand::Revoke`].
    watchers: BTreeMap<i64, (u64, Range)>,
    /// Number of watchers that were ever created.
    created: u64,
    /// Watchers that were cancelled for missing permissions, and the reason for the client.
    revoked: BTreeMap<i64, Cow<'static, str>>,
    /// Whether some requested watchers were authorized before the last change of permissions.
    needs_recheck: bool,
}

struct Range {
    key: Bytes,
    end: Bytes,
    /// The memory of the watcher.
    _reservation: Reservation,
}

impl PermittedRanges {
    /// Checks the permission of every watcher, and cancels those that have lost it.
    fn recheck(&mut self, authorizer: &impl WatchAuthorizer, link: &mut impl WatchLink) {
        self.recheck_ids(i64::MIN..=i64::MAX, authorizer, link);
    }

    fn recheck_ids(
        &mut self,
        ids: RangeInclusive<i64>,
        authorizer: &impl WatchAuthorizer,
        link: &mut impl WatchLink,
    ) {
        let revoked = &mut self.revoked;
        let lost = self.watchers.extract_if(ids, |&watch_id, (_, range)| {
            let outcome = authorizer.recheck(&range.key, &range.end);
            outcome.map_err(|reason| revoked.insert(watch_id, reason)).is_err()
        });
        for (watch_id, (ordinal, _)) in lost {
            link.send(WatchCommand::Revoke { watch_id, ordinal });
        }
        // Requested watchers are checked once the hub has created them.
        self.needs_recheck = !self.requested.is_empty();
    }

    /// Updates the ranges after a response. Returns `false` if the client may no longer see the
    /// response.
    fn allow_response(&mut self, response: &mut Response, link: &mut impl WatchLink) -> bool {
        match &response.body {
            Body::Created => {
                if let Some(Some(range)) = self.requested.pop_front() {
                    self.watchers.insert(response.watch_id, (self.created, range));
                }
                self.created += 1;
            }
            Body::Refused(_) => drop(self.requested.pop_front()),
            Body::Canceled | Body::Compacted(_) | Body::Failed(_) => {
                self.watchers.remove(&response.watch_id);
                if let Some(reason) = self.revoked.remove(&response.watch_id) {
                    response.body = Body::Failed(reason);
                }
            }
            // The notification would cover the withheld events of a revoked watcher. The hub
            // handles the repeated request after it has removed that watcher.
            Body::Progress if response.watch_id == NO_WATCHER && !self.revoked.is_empty() => {
                link.send(WatchCommand::Progress);
                return false;
            }
            Body::Events(_) | Body::Progress => {
                return !self.revoked.contains_key(&response.watch_id);
            }
        }
        true
    }
}

/// Decodes and authorizes a request. Returns `None` for an empty request, which is ignored.
fn parse_request(
    request: Bytes,
    authorizer: &mut impl WatchAuthorizer,
    watched: &mut PermittedRanges,
    memory: &Client,
) -> Result<Option<WatchCommand>, Status> {
    let request = pb::WatchRequest::decode(request).map_err(|error| {
        Status::internal(format!("grpc: failed to unmarshal the received message: {error}"))
    })?;
    let ask = match request.request_union {
        None => return Ok(None),
        // etcd checks for a negative revision first, and then the permission.
        Some(RequestUnion::CreateRequest(create)) if create.start_revision < 0 => {
            watched.requested.push_back(None);
            WatchCommand::Create(translate_create(create))
        }
        Some(RequestUnion::CreateRequest(create)) => match authorizer.authorize(create) {
            // Only the order ties a refusal to its request, so the hub sends this response too.
            Err(reason) => {
                watched.requested.push_back(None);
                WatchCommand::Refuse(reason)
            }
            Ok(create) => {
                let (mut create, _) = create.into_parts();
                let bytes = WATCHER_BYTES + create.key.len() + create.range_end.len();
                let Some(_reservation) = memory.try_reserve(Account::Calls, bytes) else {
                    watched.requested.push_back(None);
                    return Ok(Some(WatchCommand::Refuse(too_many_calls(memory).message)));
                };
                // A slice would keep the whole request in memory as long as the watcher lives.
                create.key = Bytes::copy_from_slice(&create.key);
                create.range_end = Bytes::copy_from_slice(&create.range_end);
                let key = create.key.clone();
                let end = create.range_end.clone();
                watched.requested.push_back(Some(Range { key, end, _reservation }));
                WatchCommand::Create(translate_create(create))
            }
        },
        Some(RequestUnion::CancelRequest(cancel)) => WatchCommand::Cancel(cancel.watch_id),
        Some(RequestUnion::ProgressRequest(_)) => WatchCommand::Progress,
    };
    Ok(Some(ask))
}

fn translate_create(create: pb::WatchCreateRequest) -> Create {
    let filters = |filter: FilterType| create.filters.contains(&(filter as i32));
    let filters =
        Filters { no_put: filters(FilterType::Noput), no_delete: filters(FilterType::Nodelete) };
    // An empty key means the smallest key (semantics 6.1).
    let key = if create.key.is_empty() { Bytes::from_static(b"\0") } else { create.key };
    Create {
        range: KeyRange::from_wire(key, create.range_end),
        start_revision: create.start_revision,
        filters,
        prev_kv: create.prev_kv,
        progress_notify: create.progress_notify,
        fragment: create.fragment,
        watch_id: create.watch_id,
    }
}

#[cfg(test)]
mod tests;
