//! Tests with members that have valid certificates but send too much. All bodies repeat one
//! megabyte, so that only a reader that keeps too much needs memory for them.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body::Frame;
use http_body_util::BodyExt as _;
use mainstay_connections::RaftBody;
use mainstay_raft::Message;
use mainstay_types::limits::{
    PEER_MESSAGE_BYTES_MAX, PEER_REMOTES_MAX, PEER_RESPONSE_BYTES_MAX, PEER_SNAPSHOTS_RECEIVED_MAX,
};
use mainstay_types::{ClusterId, MemberId};
use tokio::task::{JoinHandle, LocalSet, spawn_local};

use crate::handlers::handle;
use crate::headers::identify_sender;
use crate::local_raft::{IncomingSnapshot, LocalRaft, ReceiveError};
use crate::peer_tasks::add_remote;
use crate::requests::client::read_response;
use crate::shared::Shared;
use crate::{Options, PeerTransport};

pub(crate) const MEGABYTE: usize = 1 << 20;
const CLUSTER: ClusterId = ClusterId(0xc1);

/// Member 1, which accepts messages and does nothing.
struct IdleMember;

impl LocalRaft for IdleMember {
    fn member(&self) -> MemberId {
        MemberId(1)
    }

    fn cluster(&self) -> ClusterId {
        CLUSTER
    }

    fn receive(&self, _: Message) -> Result<(), ReceiveError> {
        Ok(())
    }

    fn is_removed(&self, _: MemberId) -> bool {
        false
    }

    fn unreachable(&self, _: MemberId) {}

    fn peer_exited(&self, _: MemberId) {}

    fn snapshot_sent(&self, _: MemberId, _: bool) {}

    fn incoming_snapshot(&self, _: &Message) -> io::Result<Box<dyn IncomingSnapshot>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn report_removed(&self) {}
}

/// Starts a transport for member 1. The transport must be kept as long as the state is used.
pub(crate) fn start_idle() -> (Arc<PeerTransport>, Arc<Shared>) {
    let transport = PeerTransport::start(Options::new(Vec::new()), None).expect("a transport");
    transport.attach(Arc::new(IdleMember));
    let shared = Arc::clone(&transport.handler().0);
    (transport, shared)
}

/// A body with a head, and then `left` megabytes.
struct TestBody {
    head: Option<Bytes>,
    piece: Bytes,
    left: usize,
    /// Whether the body ends. Otherwise it hangs after the last megabyte.
    ends: bool,
    taken: Rc<Cell<usize>>,
}

impl TestBody {
    fn new(head: &[u8], left: usize) -> TestBody {
        let head = Some(Bytes::copy_from_slice(head));
        let piece = vec![0; MEGABYTE].into();
        TestBody { head, piece, left, ends: true, taken: Rc::default() }
    }
}

impl http_body::Body for TestBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(head) = self.head.take() {
            return Poll::Ready(Some(Ok(Frame::data(head))));
        }
        if self.left > 0 {
            self.left -= 1;
            self.taken.set(self.taken.get() + 1);
            return Poll::Ready(Some(Ok(Frame::data(self.piece.clone()))));
        }
        if self.ends { Poll::Ready(None) } else { Poll::Pending }
    }
}

/// Sends a POST request of member 2. Returns status and text of the response.
async fn post(shared: &Arc<Shared>, path: &str, body: TestBody) -> (u16, String) {
    let mut request = Request::new(body);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = path.parse().expect("a path");
    identify_sender(request.headers_mut(), "member", (CLUSTER, MemberId(2)), &[]);
    let response: Response<RaftBody> = handle(shared, request, "10.0.0.2:1").await;
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.expect("it cannot fail").to_bytes();
    (status, String::from_utf8_lossy(&body).trim_end().to_owned())
}

#[tokio::test]
async fn a_body_is_read_up_to_its_bound_and_no_further() {
    let (_transport, shared) = start_idle();
    let bound = PEER_MESSAGE_BYTES_MAX / MEGABYTE;
    let body = TestBody::new(&[], bound + 40);
    let taken = Rc::clone(&body.taken);
    let refused = post(&shared, "/raft", body).await;
    assert_eq!(refused, (400, "error reading raft message".to_owned()));
    assert_eq!(taken.get(), bound + 1);
}

#[tokio::test]
async fn incomplete_messages_of_all_peers_share_one_limit() {
    let (_transport, shared) = start_idle();
    let mut others = shared.unfinished();
    assert!(others.try_resize((1 << 30) - MEGABYTE), "there is room");
    let refused = post(&shared, "/raft", TestBody::new(&[], 3)).await;
    assert_eq!(refused, (400, "error reading raft message".to_owned()));
    // A snapshot starts with the length of its message, here nine megabytes.
    let snapshot = || TestBody::new(&(9 * MEGABYTE as u64).to_be_bytes(), 3);
    let (status, text) = post(&shared, "/raft/snapshot", snapshot()).await;
    assert_eq!((status, text.contains("peers send too much at once")), (400, true), "{text}");
    // Refused requests have returned their reserved bytes.
    drop(others);
    for _ in 0..3 {
        let (_, text) = post(&shared, "/raft/snapshot", snapshot()).await;
        assert!(text.contains("unexpected EOF"), "{text}");
    }
    let mut all = shared.unfinished();
    assert!(all.try_resize(1 << 30), "nothing else is counted any more");
}

#[tokio::test]
async fn only_a_few_snapshots_arrive_at_once() {
    let (_transport, shared) = start_idle();
    let tasks = async {
        let hold = |shared: &Arc<Shared>| -> JoinHandle<()> {
            let shared = Arc::clone(shared);
            let body = TestBody { ends: false, ..TestBody::new(&[0], 0) };
            spawn_local(async move { drop(post(&shared, "/raft/snapshot", body).await) })
        };
        let held: Vec<_> = (0..PEER_SNAPSHOTS_RECEIVED_MAX).map(|_| hold(&shared)).collect();
        while shared.incoming_snapshots.load(Ordering::Acquire) < PEER_SNAPSHOTS_RECEIVED_MAX {
            tokio::task::yield_now().await;
        }
        let (status, text) = post(&shared, "/raft/snapshot", TestBody::new(&[], 0)).await;
        assert_eq!((status, text.contains("too many snapshots arrive")), (500, true), "{text}");
        held.iter().for_each(JoinHandle::abort);
        for ended in held {
            ended.await.expect_err("it was ended");
        }
        let (status, text) = post(&shared, "/raft/snapshot", TestBody::new(&[], 0)).await;
        assert_eq!((status, text.contains("unexpected EOF")), (400, true), "{text}");
    };
    LocalSet::new().run_until(tasks).await;
}

#[tokio::test]
async fn an_answer_is_read_up_to_its_bound_and_no_further() {
    let bound = PEER_RESPONSE_BYTES_MAX / MEGABYTE;
    let body = TestBody::new(&[], bound + 40);
    let taken = Rc::clone(&body.taken);
    read_response(Response::new(body)).await.expect_err("it is too long");
    assert_eq!(taken.get(), bound + 1);
    let whole = read_response(Response::new(TestBody::new(&[], 2))).await.expect("it is not");
    assert_eq!(whole.body.len(), 2 * MEGABYTE);
}

#[test]
fn the_number_of_remotes_is_limited() {
    let (_transport, shared) = start_idle();
    for remote in 0..2 * PEER_REMOTES_MAX {
        let url = "http://127.0.0.1:1".to_owned();
        add_remote(&shared, MemberId(0x1000 + remote as u64), &[url]);
    }
    assert_eq!(shared.table.load().remotes.len(), PEER_REMOTES_MAX);
}
