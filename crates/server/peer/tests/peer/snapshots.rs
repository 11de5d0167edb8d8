//! Tests that a snapshot either arrives completely or is discarded.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use mainstay_member_runtime::{DbCopy, Transport as _};
use mainstay_peer::codec::encode_stream_message;
use mainstay_raft::{ConfState, Message, MessageKind, Snapshot};
use mainstay_testing::TIMEOUT;
use mainstay_types::limits::{PEER_SNAPSHOT_CHUNK_BYTES, PEER_SNAPSHOTS_RECEIVED_MAX};
use mainstay_types::{Index, MemberId, Term};

use crate::support::{
    CLUSTER, SnapshotReport, TestNode, numbered_message, start_cluster, wait_until,
};

/// An in-memory database file whose reads fail beyond `readable_len` bytes.
pub(crate) struct MemoryDb {
    pub(crate) bytes: Vec<u8>,
    pub(crate) readable_len: u64,
}

impl MemoryDb {
    pub(crate) fn generate_bytes(length: usize) -> Vec<u8> {
        (0..length).map(|n| (n % 251) as u8).collect()
    }

    pub(crate) fn with_len(length: usize) -> Arc<MemoryDb> {
        Arc::new(MemoryDb { bytes: MemoryDb::generate_bytes(length), readable_len: u64::MAX })
    }
}

impl DbCopy for MemoryDb {
    fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset + out.len() as u64 > self.readable_len {
            return Err(io::Error::other("a bad sector"));
        }
        let offset = usize::try_from(offset).expect("the offset fits in usize");
        out.copy_from_slice(&self.bytes[offset..offset + out.len()]);
        Ok(())
    }
}

pub(crate) fn snapshot_message(sender: &TestNode, receiver: &TestNode) -> Message {
    let conf_state = ConfState { voters: vec![MemberId(1), MemberId(2)], ..ConfState::default() };
    let snapshot =
        Snapshot { data: "{\"v2\":true}".into(), index: Index(1_000), term: Term(6), conf_state };
    Message {
        snapshot: Some(Box::new(snapshot)),
        ..numbered_message(MessageKind::Snap, sender, receiver, 0)
    }
}

#[test]
fn send_snapshot_delivers_db_of_any_size() {
    let nodes = start_cluster(2);
    let sender = &nodes[0];
    let receiver = &nodes[1];

    for db_len in [0, 1, PEER_SNAPSHOT_CHUNK_BYTES, 5 * PEER_SNAPSHOT_CHUNK_BYTES + 17] {
        let message = snapshot_message(sender, receiver);
        sender.transport.send_snapshot(message.clone(), MemoryDb::with_len(db_len));
        let report = sender.fake.wait_until(|calls| calls.snapshots_sent.pop());
        assert_eq!(report, SnapshotReport { recipient: receiver.id(), is_success: true });

        let received_db = receiver.fake.wait_until(|calls| calls.files.pop());
        assert!(received_db == MemoryDb::generate_bytes(db_len), "the {db_len}-byte file differs");
        assert_eq!(receiver.fake.take_messages(1), [message]);
    }

    assert_eq!(sender.transport.stats().for_peer(receiver.id()).snapshots_sent.successes.get(), 4);
    assert_eq!(
        receiver.transport.stats().for_peer(sender.id()).snapshots_received.successes.get(),
        4
    );
    assert_eq!(receiver.fake.with_calls(|calls| calls.discarded_files), 0);
}

#[test]
fn snapshot_is_discarded_after_sender_read_error() {
    let nodes = start_cluster(2);
    let sender = &nodes[0];
    let receiver = &nodes[1];

    let chunk_len = PEER_SNAPSHOT_CHUNK_BYTES as u64;
    for readable_len in [0, chunk_len, 3 * chunk_len] {
        let db = MemoryDb {
            bytes: MemoryDb::generate_bytes(4 * PEER_SNAPSHOT_CHUNK_BYTES),
            readable_len,
        };
        sender.transport.send_snapshot(snapshot_message(sender, receiver), Arc::new(db));
        let report = sender.fake.wait_until(|calls| calls.snapshots_sent.pop());
        assert_eq!(report, SnapshotReport { recipient: receiver.id(), is_success: false });
    }

    receiver.fake.wait_until(|calls| (calls.discarded_files == 3).then_some(()));
    assert!(receiver.fake.with_calls(|calls| calls.files.is_empty() && calls.messages.is_empty()));
}

#[test]
fn send_snapshot_fails_when_receiver_disk_is_full() {
    let nodes = start_cluster(2);
    let sender = &nodes[0];
    let receiver = &nodes[1];

    receiver.fake.is_full.store(true, Ordering::Relaxed);
    sender.transport.send_snapshot(snapshot_message(sender, receiver), MemoryDb::with_len(1 << 20));
    assert_eq!(
        sender.fake.wait_until(|calls| calls.snapshots_sent.pop()),
        SnapshotReport { recipient: receiver.id(), is_success: false }
    );
    wait_until(|| {
        receiver.transport.stats().for_peer(sender.id()).snapshots_received.failures.get() == 1
    });
}

#[test]
fn send_snapshot_fails_for_unknown_member() {
    let sender = TestNode::start(1);
    let message = Message { to: MemberId(9), ..snapshot_message(&sender, &sender) };
    sender.transport.send_snapshot(message, MemoryDb::with_len(1));
    assert_eq!(
        sender.fake.wait_until(|calls| calls.snapshots_sent.pop()),
        SnapshotReport { recipient: MemberId(9), is_success: false }
    );
}

/// A database file so large that its transfer never finishes.
struct EndlessDb;

impl DbCopy for EndlessDb {
    fn len(&self) -> u64 {
        u64::MAX
    }

    fn read_at(&self, _: u64, out: &mut [u8]) -> io::Result<()> {
        out.fill(1);
        Ok(())
    }
}

#[test]
fn removing_peer_aborts_snapshot_transfer() {
    let nodes = start_cluster(2);
    let sender = &nodes[0];
    let receiver = &nodes[1];

    // The fake member buffers the file in memory, so the transfer must be aborted quickly.
    sender.transport.send_snapshot(snapshot_message(sender, receiver), Arc::new(EndlessDb));
    receiver.fake.wait_until(|calls| (calls.started_files == 1).then_some(()));

    sender.update_members(&[sender.as_member()]);
    assert_eq!(
        sender.fake.wait_until(|calls| calls.snapshots_sent.pop()),
        SnapshotReport { recipient: receiver.id(), is_success: false }
    );
    receiver.fake.wait_until(|calls| (calls.discarded_files == 1).then_some(()));
}

/// The raw bytes of an HTTP request with chunked transfer encoding.
struct ChunkedRequest {
    /// The request line and the headers.
    head: Vec<u8>,
    /// The encoded body.
    chunks: Vec<u8>,
}

/// Builds a snapshot POST in the form that upstream etcd sends.
fn build_chunked_request(node: &TestNode, body: &[u8]) -> ChunkedRequest {
    let head = format!(
        "POST /raft/snapshot HTTP/1.1\r\nHost: {}\r\nTransfer-Encoding: chunked\r\n\
         Content-Type: application/octet-stream\r\nX-Etcd-Cluster-ID: {CLUSTER}\r\n\
         X-Min-Cluster-Version: 3.0.0\r\nX-Server-From: 1\r\nX-Server-Version: 3.5.16\r\n\
         Connection: close\r\n\r\n",
        node.address
    );

    let mut chunks = Vec::new();
    for chunk in body.chunks(1_000) {
        chunks.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
        chunks.extend_from_slice(chunk);
        chunks.extend_from_slice(b"\r\n");
    }
    chunks.extend_from_slice(b"0\r\n\r\n");
    ChunkedRequest { head: head.into_bytes(), chunks }
}

fn connect(node: &TestNode) -> TcpStream {
    let socket = TcpStream::connect(node.address).expect("connect to the node");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set the read timeout");
    socket
}

/// POSTs `body` and returns the status.
fn post_snapshot(node: &TestNode, body: &[u8]) -> u16 {
    let ChunkedRequest { head, chunks } = build_chunked_request(node, body);
    let mut socket = connect(node);
    socket.write_all(&[head, chunks].concat()).expect("write to the socket");

    let mut response = String::new();
    socket.read_to_string(&mut response).expect("read the response");
    response.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a valid status line")
}

#[test]
fn truncated_snapshot_request_is_discarded() {
    let nodes = start_cluster(2);
    let sender = &nodes[0];
    let receiver = &nodes[1];

    let mut body = BytesMut::new();
    encode_stream_message(&snapshot_message(sender, receiver), &mut body);
    // The first chunk is preceded by a 5-byte size line.
    let message_end = body.len() + 5;
    body.extend_from_slice(&MemoryDb::generate_bytes(10_000));
    let ChunkedRequest { head, chunks } = build_chunked_request(receiver, &body);
    let total_len = chunks.len();

    // Truncate the request within the message, within the file, and around the final empty chunk.
    // The test cannot wait for a request that ends within the message, so several of those may be
    // open concurrently. Keep their number below the limit on concurrent snapshots.
    let truncated_lens = [
        0,
        9,
        message_end - 1,
        message_end + 1,
        1_200,
        5_000,
        total_len - 600,
        total_len - 5,
        total_len - 3,
    ];
    let mut started_file_count = 0;
    for truncated_len in truncated_lens {
        let mut socket = connect(receiver);
        socket.write_all(&head).expect("write to the socket");
        socket.write_all(&chunks[..truncated_len]).expect("write to the socket");
        started_file_count += usize::from(truncated_len > message_end);
        receiver.fake.wait_until(|calls| (calls.started_files == started_file_count).then_some(()));

        socket.shutdown(Shutdown::Both).expect("shut down the socket");
        receiver
            .fake
            .wait_until(|calls| (calls.discarded_files == started_file_count).then_some(()));
    }

    assert!(receiver.fake.with_calls(|calls| calls.files.is_empty() && calls.messages.is_empty()));
    let stats = receiver.transport.stats().for_peer(sender.id());
    wait_until(|| stats.snapshots_received.in_flight.get() == 0);
    assert_eq!(stats.snapshots_received.failures.get(), started_file_count as u64);

    // The same request succeeds when it is sent in full.
    assert_eq!(post_snapshot(receiver, &body), 204);
    assert!(
        receiver.fake.wait_until(|calls| calls.files.pop()) == MemoryDb::generate_bytes(10_000)
    );
    assert_eq!(receiver.fake.take_messages(1), [snapshot_message(sender, receiver)]);
}

#[test]
fn invalid_snapshot_messages_are_rejected() {
    let nodes = start_cluster(2);
    let sender = &nodes[0];
    let receiver = &nodes[1];
    let assert_rejected = |message: &Message, status| {
        let mut body = BytesMut::new();
        encode_stream_message(message, &mut body);
        assert_eq!(post_snapshot(receiver, &body), status, "{message:?}");
    };

    assert_rejected(&numbered_message(MessageKind::App, sender, receiver, 1), 400);
    assert_rejected(&numbered_message(MessageKind::Snap, sender, receiver, 1), 400);
    assert_rejected(&Message { to: MemberId(9), ..snapshot_message(sender, receiver) }, 403);

    receiver.fake.removed_members.lock().insert(MemberId(3));
    assert_rejected(&Message { from: MemberId(3), ..snapshot_message(sender, receiver) }, 403);

    assert_eq!(post_snapshot(receiver, b"short"), 400);
    // The length prefix exceeds the 64 MiB limit by one byte.
    assert_eq!(post_snapshot(receiver, &[0, 0, 0, 0, 4, 0, 0, 1]), 400);
    assert_eq!(receiver.fake.with_calls(|calls| (calls.files.len(), calls.messages.len())), (0, 0));
}

#[test]
fn snapshot_message_without_db_is_refused() {
    let nodes = start_cluster(2);
    let sender = &nodes[0];
    let receiver = &nodes[1];

    sender.transport.send(vec![snapshot_message(sender, receiver)]);
    let report = sender.fake.wait_until(|calls| calls.snapshots_sent.pop());
    assert_eq!(report, SnapshotReport { recipient: receiver.id(), is_success: false });
    assert!(receiver.fake.with_calls(|calls| calls.messages.is_empty()));
}

#[test]
fn abandoned_snapshots_count_toward_limit_while_disk_hangs() {
    let nodes = start_cluster(2);
    let sender = &nodes[0];
    let receiver = &nodes[1];
    let stats = receiver.transport.stats().for_peer(sender.id());
    let mut body = BytesMut::new();
    encode_stream_message(&snapshot_message(sender, receiver), &mut body);
    let ChunkedRequest { head, chunks } = build_chunked_request(receiver, &body);
    let request = [head, chunks].concat();

    let disk_hang = receiver.fake.disk.lock();
    for file_count in 1..=PEER_SNAPSHOTS_RECEIVED_MAX {
        let mut socket = connect(receiver);
        socket.write_all(&request).expect("write to the socket");
        receiver.fake.wait_until(|calls| (calls.started_files == file_count).then_some(()));
        drop(socket);
        wait_until(|| stats.snapshots_received.in_flight.get() == 0);
    }
    assert_eq!(post_snapshot(receiver, &body), 500);

    // The files were complete, so Raft hears of them although their sender has gone.
    drop(disk_hang);
    receiver.fake.take_messages(PEER_SNAPSHOTS_RECEIVED_MAX);
    wait_until(|| post_snapshot(receiver, &body) == 204);
}
