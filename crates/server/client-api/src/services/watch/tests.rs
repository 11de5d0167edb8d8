//! Tests for the Watch service, using an in-memory fake for the hub and the client.

use std::assert_matches;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::Waker;

use bytes::Buf as _;
use mainstay_grpc::Code;
use mainstay_limits::memory::MemoryBudget;
use mainstay_watch::WatchResponseBody;

use super::*;
use crate::authz::Authorized;

#[derive(Default)]
struct FakeHub {
    requests: VecDeque<Option<Result<Bytes, Status>>>,
    /// Number of further commands that the hub accepts.
    capacity: usize,
    commands: Vec<WatchCommand>,
    responses: VecDeque<Option<WatchReply>>,
    sent_responses: Vec<pb::WatchResponse>,
    denied_keys: Vec<Bytes>,
    auth_change: Option<Result<(), Status>>,
}

/// Acts as the hub link, authorizer, request source and response sink of one stream.
#[derive(Clone, Default)]
struct FakeStream(Rc<RefCell<FakeHub>>);

impl WatchLink for FakeStream {
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<()> {
        if self.0.borrow().capacity > 0 { Poll::Ready(()) } else { Poll::Pending }
    }

    fn send(&mut self, command: WatchCommand) {
        let mut hub = self.0.borrow_mut();
        hub.capacity -= 1;
        hub.commands.push(command);
    }

    fn poll_next(&mut self, _: &mut Context<'_>) -> Poll<Option<WatchReply>> {
        self.0.borrow_mut().responses.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}

impl WatchAuthorizer for FakeStream {
    fn client(&self) -> mainstay_member_runtime::WatchClient {
        let memory = ClientBudget::new(&MemoryBudget::for_tests(), "");
        mainstay_member_runtime::WatchClient { name: None, memory, needs_copies: false }
    }

    fn authorize(
        &mut self,
        create: pb::WatchCreateRequest,
    ) -> Result<Authorized<pb::WatchCreateRequest>, Cow<'static, str>> {
        self.recheck(&create.key, &create.range_end)?;
        Ok(Authorized::from_member(create))
    }

    fn poll_changed(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        match self.0.borrow_mut().auth_change.take() {
            Some(outcome) => Poll::Ready(outcome),
            None => Poll::Pending,
        }
    }

    fn recheck(&self, key: &Bytes, _: &Bytes) -> Result<(), Cow<'static, str>> {
        let is_denied = self.0.borrow().denied_keys.contains(key);
        if is_denied { Err("barred".into()) } else { Ok(()) }
    }
}

impl RequestMessages for FakeStream {
    fn poll_next(&mut self, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        self.0.borrow_mut().requests.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}

impl ResponseSink for FakeStream {
    async fn send_parts(&mut self, head: Bytes, tail: MessageTail) {
        let message = pb::WatchResponse::decode(head.chain(tail)).unwrap();
        self.0.borrow_mut().sent_responses.push(message);
    }
}

/// Polls a new stream once, so that it processes all available requests and responses.
fn poll_watch_service(stream: &FakeStream) -> Poll<Result<(), Status>> {
    let make_header = || WatchResponseHeader { cluster_id: 1, member_id: 2, raft_term: 3 };
    let future =
        serve(stream.clone(), make_header, 1 << 20, stream.clone(), stream.clone(), stream.clone());
    std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

fn encode_request(request_union: RequestUnion) -> Option<Result<Bytes, Status>> {
    let request = pb::WatchRequest { request_union: Some(request_union) };
    Some(Ok(request.encode_to_vec().into()))
}

#[test]
fn watch_requests_are_converted_to_hub_commands() {
    let stream = FakeStream::default();
    let create = pb::WatchCreateRequest {
        start_revision: -4,
        filters: vec![1, 9],
        prev_kv: true,
        watch_id: 6,
        ..Default::default()
    };
    let cancel = pb::WatchCancelRequest { watch_id: 8 };
    let progress = pb::WatchProgressRequest {};
    stream.0.borrow_mut().capacity = 9;
    stream.0.borrow_mut().requests.extend([
        encode_request(RequestUnion::CreateRequest(create)),
        Some(Ok(Bytes::new())),
        encode_request(RequestUnion::CancelRequest(cancel)),
        encode_request(RequestUnion::ProgressRequest(progress)),
        None,
    ]);

    assert!(poll_watch_service(&stream).is_pending(), "a half-close must not end the stream");

    let expected_create = CreateWatcher {
        range: KeyRange::single(Bytes::from_static(b"\0")),
        start_revision: -4,
        filters: WatchFilters { no_put: false, no_delete: true },
        prev_kv: true,
        progress_notify: false,
        fragment: false,
        watch_id: 6,
    };
    let expected_commands =
        [WatchCommand::Create(expected_create), WatchCommand::Cancel(8), WatchCommand::Progress];
    assert_eq!(format!("{:?}", stream.0.borrow().commands), format!("{expected_commands:?}"));
}

#[test]
fn watch_stream_stops_reading_requests_when_hub_is_full() {
    let stream = FakeStream::default();
    stream.0.borrow_mut().capacity = 1;
    let progress_request =
        || encode_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    stream.0.borrow_mut().requests.extend([progress_request(), progress_request()]);

    assert!(poll_watch_service(&stream).is_pending());
    assert_eq!(stream.0.borrow().commands.len(), 1);
    assert_eq!(stream.0.borrow().requests.len(), 1);
}

/// The responses that were queued before the stop are still sent, each with a complete header.
#[test]
fn watch_stream_is_canceled_when_member_stops() {
    let stream = FakeStream::default();
    let hub_response =
        |watch_id, body| Some(WatchReply { watch_id, revision: 9, fragment: false, body });
    stream.0.borrow_mut().responses.extend([
        hub_response(0, WatchResponseBody::Created),
        hub_response(-1, WatchResponseBody::Progress),
        None,
    ]);

    let Poll::Ready(Err(status)) = poll_watch_service(&stream) else {
        panic!("the stream must fail when the member stops")
    };
    assert_eq!(status.code, Code::Canceled);

    let header = pb::ResponseHeader { cluster_id: 1, member_id: 2, revision: 9, raft_term: 3 };
    let hub = stream.0.borrow();
    assert!(hub.sent_responses.iter().all(|response| response.header == Some(header)));
    let created_flags: Vec<_> =
        hub.sent_responses.iter().map(|response| (response.watch_id, response.created)).collect();
    assert_eq!(created_flags, [(0, true), (-1, false)]);
}

#[test]
fn malformed_watch_request_fails_stream_with_internal_error() {
    let stream = FakeStream::default();
    stream.0.borrow_mut().capacity = 1;
    stream.0.borrow_mut().requests.push_back(Some(Ok(Bytes::from_static(b"\x0a\xff"))));

    let Poll::Ready(Err(status)) = poll_watch_service(&stream) else {
        panic!("the stream must fail")
    };
    assert_eq!(status.code, Code::Internal);
}

fn create_request(key: &'static str) -> Option<Result<Bytes, Status>> {
    let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    encode_request(RequestUnion::CreateRequest(create))
}

/// The rejection goes through the hub, so that it cannot overtake an earlier create response.
#[test]
fn denied_watch_is_rejected_in_request_order() {
    let stream = FakeStream::default();
    stream.0.borrow_mut().capacity = 9;
    stream.0.borrow_mut().denied_keys.push("theirs".into());
    stream.0.borrow_mut().requests.extend([create_request("mine"), create_request("theirs")]);

    assert!(poll_watch_service(&stream).is_pending());
    let hub = stream.0.borrow();
    assert_eq!(hub.sent_responses, []);
    assert_matches!(hub.commands[..], [WatchCommand::Create(_), WatchCommand::Refuse(_)]);
}

#[test]
fn progress_notification_is_delayed_until_revoked_watcher_is_canceled() {
    let stream = FakeStream::default();
    let hub_response =
        |watch_id, body| Some(WatchReply { watch_id, revision: 9, fragment: false, body });
    let serve_future = serve(
        stream.clone(),
        WatchResponseHeader::default,
        1,
        stream.clone(),
        stream.clone(),
        stream.clone(),
    );
    let mut serve_future = std::pin::pin!(serve_future);
    let mut update_and_poll = |update: &dyn Fn(&mut FakeHub)| {
        update(&mut stream.0.borrow_mut());
        assert!(serve_future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    };

    update_and_poll(&|hub| hub.capacity = 9);
    update_and_poll(&|hub| hub.requests.extend([create_request("a"), create_request("b")]));
    update_and_poll(&|hub| {
        hub.responses.extend([
            hub_response(0, WatchResponseBody::Created),
            hub_response(1, WatchResponseBody::Created),
        ])
    });
    // Revoke watcher 1. The progress notification that precedes its cancellation is dropped.
    update_and_poll(&|hub| {
        hub.denied_keys = vec!["b".into()];
        hub.auth_change = Some(Ok(()));
    });
    update_and_poll(&|hub| {
        hub.responses.extend([
            hub_response(-1, WatchResponseBody::Progress),
            hub_response(1, WatchResponseBody::Canceled),
        ])
    });
    update_and_poll(&|hub| hub.responses.push_back(hub_response(-1, WatchResponseBody::Progress)));

    let hub = stream.0.borrow();
    let canceled_flags: Vec<_> = hub.sent_responses[2..]
        .iter()
        .map(|response| (response.watch_id, response.canceled))
        .collect();
    assert_eq!(canceled_flags, [(1, true), (-1, false)]);
    let revoke = WatchCommand::Revoke { watch_id: 1, ordinal: 1 };
    assert_eq!(
        format!("{:?}", &hub.commands[2..]),
        format!("{:?}", [revoke, WatchCommand::Progress])
    );
}
