//! Tests for the Watch service, with a fake hub made of two queues.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::Waker;

use bytes::Buf as _;
use mainstay_grpc::Code;
use mainstay_watch::Body;

use super::*;
use crate::authz::Authorized;

#[derive(Default)]
struct FakeHub {
    requests: VecDeque<Option<Result<Bytes, Status>>>,
    capacity: usize,
    asked: Vec<WatchCommand>,
    responses: VecDeque<Option<Response>>,
    sent: Vec<pb::WatchResponse>,
    denied: Vec<Bytes>,
    change: Option<Result<(), Status>>,
}

#[derive(Clone, Default)]
struct FakeStream(Rc<RefCell<FakeHub>>);

impl WatchLink for FakeStream {
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<()> {
        if self.0.borrow().capacity > 0 { Poll::Ready(()) } else { Poll::Pending }
    }
    fn send(&mut self, ask: WatchCommand) {
        let mut desk = self.0.borrow_mut();
        desk.capacity -= 1;
        desk.asked.push(ask);
    }
    fn poll_next(&mut self, _: &mut Context<'_>) -> Poll<Option<Response>> {
        self.0.borrow_mut().responses.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}

impl WatchAuthorizer for FakeStream {
    fn client(&self) -> Option<mainstay_member_runtime::WatchClient> {
        None
    }

    fn authorize(
        &mut self,
        create: pb::WatchCreateRequest,
    ) -> Result<Authorized<pb::WatchCreateRequest>, Cow<'static, str>> {
        self.recheck(&create.key, &create.range_end)?;
        Ok(Authorized::from_member(create))
    }
    fn poll_changed(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        match self.0.borrow_mut().change.take() {
            Some(outcome) => Poll::Ready(outcome),
            None => Poll::Pending,
        }
    }
    fn recheck(&self, key: &Bytes, _: &Bytes) -> Result<(), Cow<'static, str>> {
        let barred = self.0.borrow().denied.iter().any(|barred| barred == key);
        if barred { Err("barred".into()) } else { Ok(()) }
    }
}

impl RequestMessages for FakeStream {
    fn poll_next(&mut self, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        self.0.borrow_mut().requests.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}

impl ResponseSink for FakeStream {
    async fn send_parts(&mut self, head: Bytes, tail: Tail) {
        let message = pb::WatchResponse::decode(head.chain(tail)).unwrap();
        self.0.borrow_mut().sent.push(message);
    }
}

/// Polls a new stream once, so that it processes all available requests and responses.
fn poll(end: &FakeStream) -> Poll<Result<(), Status>> {
    let header = || Header { cluster_id: 1, member_id: 2, raft_term: 3 };
    let future = serve(end.clone(), header, 1 << 20, end.clone(), end.clone(), end.clone());
    std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

fn request(union: RequestUnion) -> Option<Result<Bytes, Status>> {
    let request = pb::WatchRequest { request_union: Some(union) };
    Some(Ok(request.encode_to_vec().into()))
}

#[test]
fn requests_mean_what_etcd_means() {
    let end = FakeStream::default();
    let create = pb::WatchCreateRequest {
        start_revision: -4,
        filters: vec![1, 9],
        prev_kv: true,
        watch_id: 6,
        ..Default::default()
    };
    let cancel = pb::WatchCancelRequest { watch_id: 8 };
    let progress = pb::WatchProgressRequest {};
    end.0.borrow_mut().capacity = 9;
    end.0.borrow_mut().requests.extend([
        request(RequestUnion::CreateRequest(create)),
        Some(Ok(Bytes::new())),
        request(RequestUnion::CancelRequest(cancel)),
        request(RequestUnion::ProgressRequest(progress)),
        None,
    ]);
    assert!(poll(&end).is_pending(), "the client's half-close ends nothing");
    let want = Create {
        range: KeyRange::single(Bytes::from_static(b"\0")),
        start_revision: -4,
        filters: Filters { no_put: false, no_delete: true },
        prev_kv: true,
        progress_notify: false,
        fragment: false,
        watch_id: 6,
    };
    let want = [WatchCommand::Create(want), WatchCommand::Cancel(8), WatchCommand::Progress];
    assert_eq!(format!("{:?}", end.0.borrow().asked), format!("{want:?}"));
}

#[test]
fn requests_wait_while_the_client_does_not_read() {
    let end = FakeStream::default();
    end.0.borrow_mut().capacity = 1;
    let progress = || request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    end.0.borrow_mut().requests.extend([progress(), progress()]);
    assert!(poll(&end).is_pending());
    assert_eq!(end.0.borrow().asked.len(), 1);
    assert_eq!(end.0.borrow().requests.len(), 1);
}

#[test]
fn responses_carry_the_header_and_end_with_the_member() {
    let end = FakeStream::default();
    let response = |watch_id, body| Some(Response { watch_id, revision: 9, fragment: false, body });
    end.0.borrow_mut().responses.extend([
        response(0, Body::Created),
        response(-1, Body::Progress),
        None,
    ]);
    let Poll::Ready(Err(status)) = poll(&end) else { panic!("the member has stopped") };
    assert_eq!(status.code, Code::Canceled);
    let header = pb::ResponseHeader { cluster_id: 1, member_id: 2, revision: 9, raft_term: 3 };
    let desk = end.0.borrow();
    assert!(desk.sent.iter().all(|sent| sent.header == Some(header)));
    assert_eq!(
        desk.sent.iter().map(|sent| (sent.watch_id, sent.created)).collect::<Vec<_>>(),
        [(0, true), (-1, false)]
    );
}

#[test]
fn a_request_that_cannot_be_read_ends_the_stream() {
    let end = FakeStream::default();
    end.0.borrow_mut().capacity = 1;
    end.0.borrow_mut().requests.push_back(Some(Ok(Bytes::from_static(b"\x0a\xff"))));
    let Poll::Ready(Err(status)) = poll(&end) else { panic!("it must end") };
    assert_eq!(status.code, Code::Internal);
}

fn create(key: &'static str) -> Option<Result<Bytes, Status>> {
    let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    request(RequestUnion::CreateRequest(create))
}

#[test]
fn a_refusal_does_not_overtake_the_hub() {
    let end = FakeStream::default();
    end.0.borrow_mut().capacity = 9;
    end.0.borrow_mut().denied.push("theirs".into());
    end.0.borrow_mut().requests.extend([create("mine"), create("theirs")]);
    assert!(poll(&end).is_pending());
    let hub = end.0.borrow();
    assert_eq!(hub.sent, []);
    assert!(matches!(hub.asked[..], [WatchCommand::Create(_), WatchCommand::Refuse(_)]));
}

#[test]
fn progress_does_not_cover_the_withheld_events_of_a_revoked_watcher() {
    let end = FakeStream::default();
    let response = |watch_id, body| Some(Response { watch_id, revision: 9, fragment: false, body });
    let serving = serve(end.clone(), Header::default, 1, end.clone(), end.clone(), end.clone());
    let mut serving = std::pin::pin!(serving);
    let mut step = |change: &dyn Fn(&mut FakeHub)| {
        change(&mut end.0.borrow_mut());
        assert!(serving.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    };
    step(&|hub| hub.capacity = 9);
    step(&|hub| hub.requests.extend([create("a"), create("b")]));
    step(&|hub| hub.responses.extend([response(0, Body::Created), response(1, Body::Created)]));
    step(&|hub| (hub.denied, hub.change) = (vec!["b".into()], Some(Ok(()))));
    step(&|hub| hub.responses.extend([response(-1, Body::Progress), response(1, Body::Canceled)]));
    step(&|hub| hub.responses.push_back(response(-1, Body::Progress)));
    let hub = end.0.borrow();
    let sent: Vec<_> = hub.sent[2..].iter().map(|sent| (sent.watch_id, sent.canceled)).collect();
    assert_eq!(sent, [(1, true), (-1, false)]);
    let revoke = WatchCommand::Revoke { watch_id: 1, ordinal: 1 };
    assert_eq!(format!("{:?}", &hub.asked[2..]), format!("{:?}", [revoke, WatchCommand::Progress]));
}
