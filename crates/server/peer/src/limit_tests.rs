//! Tests of the limits that protect a member from authenticated peers that send too much.
//!
//! Every body repeats one shared megabyte, so it only uses memory if the reader buffers it.

use std::cell::Cell;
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
use mainstay_member_runtime::MemberIdentity;
use mainstay_raft::Message;
use mainstay_types::limits::{
    PEER_MESSAGE_BYTES_MAX, PEER_REMOTES_MAX, PEER_RESPONSE_BYTES_MAX, PEER_SNAPSHOTS_RECEIVED_MAX,
};
use mainstay_types::{ClusterId, MemberId};
use tokio::task::{JoinHandle, LocalSet, spawn_local};

use crate::handlers::route_request;
use crate::headers::insert_sender_headers;
use crate::local_raft::{IncomingSnapshot, LocalRaft, PeerReceiveError};
use crate::peer_tasks::add_unknown_sender;
use crate::requests::client::read_response;
use crate::shared::TransportState;
use crate::{PeerTransport, PeerTransportOptions};

pub(crate) const MEGABYTE: usize = 1 << 20;
const CLUSTER: ClusterId = ClusterId(0xc1);

/// A member with ID 1 that accepts and ignores all messages.
struct IdleMember;

impl LocalRaft for IdleMember {
    fn member_id(&self) -> MemberId {
        MemberId(1)
    }

    fn cluster_id(&self) -> ClusterId {
        CLUSTER
    }

    fn receive(&self, _: Message) -> Result<(), PeerReceiveError> {
        Ok(())
    }

    fn is_removed(&self, _: MemberId) -> bool {
        false
    }

    fn report_unreachable(&self, _: MemberId) {}

    fn report_peer_exited(&self, _: MemberId) {}

    fn report_snapshot_sent(&self, _: MemberId, _: bool) {}

    fn run_on_disk_thread(&self, job: Box<dyn FnOnce() + Send>) -> crate::DiskJobFuture {
        std::thread::spawn(job);
        Box::pin(std::future::ready(()))
    }

    fn create_snapshot_file(&self, _: &Message) -> io::Result<Box<dyn IncomingSnapshot>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn report_removed(&self) {}
}

/// Starts a transport for an [`IdleMember`]. Keep the transport alive while using its state.
pub(crate) fn start_idle_transport() -> (Arc<PeerTransport>, Arc<TransportState>) {
    let transport = PeerTransport::start(PeerTransportOptions::new(Vec::new()), None)
        .expect("start the transport");
    transport.attach(Arc::new(IdleMember));
    let shared = Arc::clone(&transport.handler().0);
    (transport, shared)
}

/// A body that yields `prefix` and then `remaining_megabytes` megabytes of zeros.
struct TestBody {
    prefix: Option<Bytes>,
    chunk: Bytes,
    remaining_megabytes: usize,
    /// Whether the body ends. Otherwise it hangs after the last megabyte.
    has_end: bool,
    megabytes_read: Rc<Cell<usize>>,
}

impl TestBody {
    fn new(prefix: &[u8], remaining_megabytes: usize) -> TestBody {
        let prefix = Some(Bytes::copy_from_slice(prefix));
        let chunk = vec![0; MEGABYTE].into();
        TestBody {
            prefix,
            chunk,
            remaining_megabytes,
            has_end: true,
            megabytes_read: Rc::default(),
        }
    }
}

impl http_body::Body for TestBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        if let Some(prefix) = self.prefix.take() {
            return Poll::Ready(Some(Ok(Frame::data(prefix))));
        }
        if self.remaining_megabytes > 0 {
            self.remaining_megabytes -= 1;
            self.megabytes_read.set(self.megabytes_read.get() + 1);
            return Poll::Ready(Some(Ok(Frame::data(self.chunk.clone()))));
        }
        if self.has_end { Poll::Ready(None) } else { Poll::Pending }
    }
}

/// Sends a POST request as member 2. Returns the response status and body.
async fn send_post(shared: &Arc<TransportState>, path: &str, body: TestBody) -> (u16, String) {
    let mut request = Request::new(body);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = path.parse().expect("a valid path");
    let sender = MemberIdentity { cluster: CLUSTER, member: MemberId(2) };
    insert_sender_headers(request.headers_mut(), "member", sender, &[]);

    let response: Response<RaftBody> = route_request(shared, request, "10.0.0.2:1").await;
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.expect("the body is infallible").to_bytes();
    (status, String::from_utf8_lossy(&body).trim_end().to_owned())
}

#[tokio::test]
async fn raft_post_stops_reading_body_at_size_limit() {
    let (_transport, shared) = start_idle_transport();
    let limit_megabytes = PEER_MESSAGE_BYTES_MAX / MEGABYTE;
    let body = TestBody::new(&[], limit_megabytes + 40);
    let megabytes_read = Rc::clone(&body.megabytes_read);

    let response = send_post(&shared, "/raft", body).await;
    assert_eq!(response, (400, "error reading raft message".to_owned()));
    assert_eq!(megabytes_read.get(), limit_megabytes + 1);
}

#[tokio::test]
async fn incomplete_messages_from_all_peers_share_memory_budget() {
    let (_transport, shared) = start_idle_transport();
    let mut memory_held_by_other_peers = shared.new_memory_reservation();
    assert!(
        memory_held_by_other_peers.try_resize((1 << 30) - MEGABYTE),
        "the budget has enough capacity"
    );

    let response = send_post(&shared, "/raft", TestBody::new(&[], 3)).await;
    assert_eq!(response, (400, "error reading raft message".to_owned()));

    // A snapshot starts with the length of its message, here nine megabytes.
    let snapshot_body = || TestBody::new(&(9 * MEGABYTE as u64).to_be_bytes(), 3);
    let (status, response_body) = send_post(&shared, "/raft/snapshot", snapshot_body()).await;
    assert_eq!(status, 400, "{response_body}");
    assert!(response_body.contains("peers send too much at once"), "{response_body}");

    // Rejected requests must release the memory that they reserved.
    drop(memory_held_by_other_peers);
    for _ in 0..3 {
        let (_, response_body) = send_post(&shared, "/raft/snapshot", snapshot_body()).await;
        assert!(response_body.contains("unexpected EOF"), "{response_body}");
    }

    let mut memory_reservation = shared.new_memory_reservation();
    assert!(memory_reservation.try_resize(1 << 30), "a reservation has leaked");
}

#[tokio::test]
async fn concurrent_incoming_snapshots_are_limited() {
    let (_transport, shared) = start_idle_transport();
    let scenario = async {
        let start_stalled_transfer = |shared: &Arc<TransportState>| -> JoinHandle<()> {
            let shared = Arc::clone(shared);
            let body = TestBody { has_end: false, ..TestBody::new(&[0], 0) };
            spawn_local(async move {
                send_post(&shared, "/raft/snapshot", body).await;
            })
        };
        let transfers: Vec<_> =
            (0..PEER_SNAPSHOTS_RECEIVED_MAX).map(|_| start_stalled_transfer(&shared)).collect();
        while shared.incoming_snapshots.load(Ordering::Acquire) < PEER_SNAPSHOTS_RECEIVED_MAX {
            tokio::task::yield_now().await;
        }

        let (status, response_body) =
            send_post(&shared, "/raft/snapshot", TestBody::new(&[], 0)).await;
        assert_eq!(status, 500, "{response_body}");
        assert!(response_body.contains("too many snapshots arrive"), "{response_body}");

        // Aborting the transfers releases their permits.
        for transfer in &transfers {
            transfer.abort();
        }
        for transfer in transfers {
            transfer.await.expect_err("the task was aborted");
        }
        let (status, response_body) =
            send_post(&shared, "/raft/snapshot", TestBody::new(&[], 0)).await;
        assert_eq!(status, 400, "{response_body}");
        assert!(response_body.contains("unexpected EOF"), "{response_body}");
    };
    LocalSet::new().run_until(scenario).await;
}

#[tokio::test]
async fn oversized_peer_response_is_rejected_at_size_limit() {
    let limit_megabytes = PEER_RESPONSE_BYTES_MAX / MEGABYTE;
    let body = TestBody::new(&[], limit_megabytes + 40);
    let megabytes_read = Rc::clone(&body.megabytes_read);
    read_response(Response::new(body)).await.expect_err("the body exceeds the limit");
    assert_eq!(megabytes_read.get(), limit_megabytes + 1);

    let response = read_response(Response::new(TestBody::new(&[], 2)))
        .await
        .expect("the body is within the limit");
    assert_eq!(response.body.len(), 2 * MEGABYTE);
}

#[test]
fn peer_table_limits_number_of_unknown_senders() {
    let (_transport, shared) = start_idle_transport();
    for remote_number in 0..2 * PEER_REMOTES_MAX {
        let url = "http://127.0.0.1:1".to_owned();
        add_unknown_sender(&shared, MemberId(0x1000 + remote_number as u64), &[url]);
    }
    assert_eq!(shared.table.load().remotes.len(), PEER_REMOTES_MAX);
}
