//! Invalid requests and streams from a peer are rejected and have no other effect.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use mainstay_member_runtime::Transport as _;
use mainstay_peer::codec::encode_message;
use mainstay_raft::{Entry, Message, MessageKind};
use mainstay_testing::TIMEOUT;
use mainstay_types::limits::PEER_REMOTES_MAX;
use mainstay_types::{Index, MemberId, Term};

use crate::support::{
    CLUSTER, FakeMember, TestListener, TestNode, numbered_message, start_cluster, wait_until,
};

/// An HTTP response as read from the socket.
struct RawResponse {
    status: u16,
    /// The status line and headers, in lowercase.
    head: String,
    body: String,
}

/// Sends a request on a new connection. `headers` override the defaults of the same name, and an
/// empty value omits that header.
fn send_request(
    node: &TestNode,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> RawResponse {
    let mut header_lines = String::new();
    let cluster = CLUSTER.to_string();
    let default_headers = [
        ("Host", "member"),
        ("X-Server-From", "1"),
        ("X-Server-Version", "3.5.16"),
        ("X-Min-Cluster-Version", "3.0.0"),
        ("X-Etcd-Cluster-ID", cluster.as_str()),
        ("X-Raft-To", "2"),
        ("Connection", "close"),
    ];

    for (name, default_value) in default_headers {
        let value = headers
            .iter()
            .find(|(override_name, _)| *override_name == name)
            .map_or(default_value, |(_, value)| *value);
        if !value.is_empty() {
            header_lines.push_str(&format!("{name}: {value}\r\n"));
        }
    }
    for (name, value) in headers.iter().filter(|(name, _)| *name == "X-PeerURLs") {
        header_lines.push_str(&format!("{name}: {value}\r\n"));
    }

    let length = body.len();
    let request =
        format!("{method} {path} HTTP/1.1\r\n{header_lines}Content-Length: {length}\r\n\r\n");
    let mut socket = TcpStream::connect(node.address).expect("connect to the node");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set the read timeout");
    socket.write_all(&[request.as_bytes(), body].concat()).expect("write to the socket");

    let mut bytes = Vec::new();
    socket.read_to_end(&mut bytes).expect("read the response");
    let response = String::from_utf8(bytes).expect("valid UTF-8");
    let (head, body) = response.split_once("\r\n\r\n").expect("complete response headers");
    let status =
        head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a valid status line");
    RawResponse { status, head: head.to_ascii_lowercase(), body: body.to_owned() }
}

#[track_caller]
fn assert_response(response: &RawResponse, status: u16, body: &str) {
    assert_eq!((response.status, response.body.as_str()), (status, body));
}

const APPEND_STREAM_PATH: &str = "/raft/stream/msgapp/1";
const MESSAGE_STREAM_PATH: &str = "/raft/stream/message/1";

#[test]
fn invalid_stream_requests_get_same_errors_as_in_etcd() {
    let nodes = start_cluster(2);
    let node = &nodes[1];

    for path in [APPEND_STREAM_PATH, MESSAGE_STREAM_PATH] {
        let response = send_request(node, "POST", path, &[], b"");
        assert_response(&response, 405, "Method Not Allowed\n");
        assert!(response.head.contains("\r\nallow: get"));

        let response = send_request(node, "GET", path, &[("X-Server-Version", "2.3.0")], b"");
        assert_response(&response, 412, "incompatible version\n");
        assert!(response.head.contains("\r\nx-server-version: 3.7.5"));
        assert!(response.head.contains("\r\nx-etcd-cluster-id: c1"));
        assert!(response.head.contains("\r\ncontent-type: text/plain; charset=utf-8"));
        assert!(response.head.contains("\r\nx-content-type-options: nosniff"));

        let response = send_request(node, "GET", path, &[("X-Server-Version", "")], b"");
        assert_response(&response, 412, "incompatible version\n");

        let response = send_request(node, "GET", path, &[("X-Etcd-Cluster-ID", "c2")], b"");
        assert_response(&response, 412, "cluster ID mismatch\n");

        let response = send_request(node, "GET", path, &[("X-Raft-To", "3")], b"");
        assert_response(&response, 412, "to field mismatch\n");
    }

    for path in ["/raft/stream/other/1", "/raft/stream/msgapp", "/raft/stream/msgapp/1/2"] {
        assert_response(&send_request(node, "GET", path, &[], b""), 404, "invalid path\n");
    }
    for path in ["/raft/stream/msgapp/", "/raft/stream/message/xyz", "/raft/stream/message/-1"] {
        assert_response(&send_request(node, "GET", path, &[], b""), 404, "invalid from\n");
    }
    assert_response(
        &send_request(node, "GET", "/raft/elsewhere", &[], b""),
        404,
        "404 page not found\n",
    );

    let response = send_request(node, "GET", "/raft/stream/message/77", &[], b"");
    assert_response(&response, 404, "error sender not found\n");

    node.fake.removed_members.lock().insert(MemberId(0x55));
    let response = send_request(node, "GET", "/raft/stream/message/55", &[], b"");
    assert_response(&response, 410, "removed member\n");
}

fn encode_to_bytes(message: &Message) -> BytesMut {
    let mut out = BytesMut::new();
    encode_message(message, &mut out);
    out
}

#[test]
fn raft_post_delivers_valid_message_and_rejects_invalid_ones() {
    let nodes = start_cluster(2);
    let sender = &nodes[0];
    let receiver = &nodes[1];
    let valid_message = numbered_message(MessageKind::Vote, sender, receiver, 1);
    let post_message =
        |message: &Message| send_request(receiver, "POST", "/raft", &[], &encode_to_bytes(message));

    let response = post_message(&valid_message);
    assert_response(&response, 204, "");
    assert!(response.head.contains("\r\nx-etcd-cluster-id: c1"));
    assert_eq!(receiver.fake.take_messages(1), std::slice::from_ref(&valid_message));

    let response = send_request(receiver, "GET", "/raft", &[], b"");
    assert_response(&response, 405, "Method Not Allowed\n");
    assert!(response.head.contains("\r\nallow: post"));

    let response = send_request(
        receiver,
        "POST",
        "/raft",
        &[("X-Etcd-Cluster-ID", "1")],
        &encode_to_bytes(&valid_message),
    );
    assert_response(&response, 412, "cluster ID mismatch\n");
    assert_response(
        &send_request(receiver, "POST", "/raft", &[], b"\x08"),
        400,
        "error unmarshalling raft message\n",
    );

    // An empty message decodes as `MsgHup`, which a member only sends to itself.
    assert_response(
        &send_request(receiver, "POST", "/raft", &[], b""),
        400,
        "error unmarshalling raft message\n",
    );

    let response = post_message(&Message { to: MemberId(9), ..valid_message.clone() });
    assert_response(&response, 403, r#"{"message":"cannot process message to mismatch member"}"#);
    assert!(response.head.contains("\r\ncontent-type: application/json"));

    receiver.fake.removed_members.lock().insert(MemberId(5));
    let response = post_message(&Message { from: MemberId(5), ..valid_message.clone() });
    assert_response(&response, 403, r#"{"message":"cannot process message from removed member"}"#);

    receiver.fake.is_full.store(true, Ordering::Relaxed);
    let response = post_message(&valid_message);
    assert_response(&response, 500, "error processing raft message\n");
    assert!(response.head.contains("\r\nconnection: close"));
    receiver.fake.is_full.store(false, Ordering::Relaxed);

    // Terms and indexes that no cluster can reach are rejected.
    let huge_value = u64::MAX - 1;
    let make_entries =
        |term, index| vec![Entry { term: Term(term), index: Index(index), ..Entry::default() }];
    for invalid_message in [
        Message { term: Term(huge_value), ..valid_message.clone() },
        Message { log_term: Term(huge_value), ..valid_message.clone() },
        Message { index: Index(huge_value), ..valid_message.clone() },
        Message { commit: Index(huge_value), ..valid_message.clone() },
        Message { reject_hint: Index(huge_value), ..valid_message.clone() },
        Message { entries: make_entries(huge_value, 1), ..valid_message.clone() },
        Message { entries: make_entries(1, huge_value), ..valid_message.clone() },
    ] {
        let response = post_message(&invalid_message);
        assert_response(&response, 400, "error unmarshalling raft message\n");
        assert!(response.head.contains("\r\nconnection: close"));
    }

    assert!(receiver.fake.with_calls(|calls| calls.messages.is_empty()));
}

/// The URLs of an unknown sender are not stored if they are invalid, or if the peer table is full.
#[test]
fn reply_to_unknown_sender_fails_if_its_urls_were_not_stored() {
    let nodes = start_cluster(2);
    let node = &nodes[1];
    let listener = TestListener::bind();
    let reply_kind = MessageKind::PreVoteResp;
    let url = listener.url();

    for sender_number in 0..2 * PEER_REMOTES_MAX {
        let sender_id = format!("{:x}", 0x1000 + sender_number);
        let headers = [("X-Server-From", sender_id.as_str()), ("X-PeerURLs", url.as_str())];
        let path = format!("/raft/stream/message/{sender_id}");
        assert_response(
            &send_request(node, "GET", &path, &headers, b""),
            404,
            "error sender not found\n",
        );
    }

    // The last sender exceeded the limit, so its URL was not stored and a reply cannot reach it.
    let last_sender = MemberId(0x1000 + (2 * PEER_REMOTES_MAX - 1) as u64);
    node.transport
        .send(vec![Message { to: last_sender, ..numbered_message(reply_kind, node, node, 1) }]);
    node.fake.wait_until(|calls| (calls.unreachable_peers == [last_sender]).then_some(()));

    // Invalid URLs cannot be used for replies.
    for urls in ["nonsense", "http://a:1,nonsense", "http://:1"] {
        let headers = [("X-Server-From", "777"), ("X-PeerURLs", urls)];
        send_request(node, "GET", "/raft/stream/message/777", &headers, b"");
    }
    node.fake.with_calls(|calls| calls.unreachable_peers.clear());
    node.transport
        .send(vec![Message { to: MemberId(0x777), ..numbered_message(reply_kind, node, node, 1) }]);
    node.fake.wait_until(|calls| (calls.unreachable_peers == [MemberId(0x777)]).then_some(()));
}

/// Starts a peer that responds to each request with status 200 and `body` as a single chunk.
fn start_fake_peer(body: &'static [u8]) -> (String, std::thread::JoinHandle<()>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a free port");
    let url = format!("http://{}", listener.local_addr().expect("a valid address"));
    let thread = std::thread::spawn(move || {
        // Both streams dial several times. One thread per connection keeps them independent.
        for _ in 0..6 {
            let Ok((socket, _)) = listener.accept() else { return };
            std::thread::spawn(move || send_malformed_stream(socket, body));
        }
    });
    (url, thread)
}

fn send_malformed_stream(mut socket: TcpStream, body: &[u8]) {
    let _ = socket.set_read_timeout(Some(TIMEOUT));
    let mut request = Vec::new();
    let mut byte = [0];
    while !request.ends_with(b"\r\n\r\n") && socket.read_exact(&mut byte).is_ok() {
        request.push(byte[0]);
    }

    let length = body.len();
    let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
    let head = format!("{head}{length:x}\r\n");
    let _ = socket.write_all(&[head.as_bytes(), body, b"\r\n"].concat());

    // Wait for the stream reader to close the connection.
    let _ = socket.read(&mut byte);
}

#[test]
fn malformed_streams_are_closed_without_delivering_messages() {
    let malformed_bodies: [&[u8]; 5] = [
        b"\x07 no such type, and no such length either",
        &[0xff; 64],
        &[2, 0, 0, 0, 0, 0, 0, 0, 2, 8, 99, 0, 0, 0, 0],
        &[0, 0, 0, 0, 0, 0, 0, 2, 8, 1],
        &[1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1, 0xff],
    ];

    for body in malformed_bodies {
        let node = TestNode::start_with_listener(
            TestListener::bind(),
            FakeMember::new(1, CLUSTER),
            None,
            None,
        );
        let (url, thread) = start_fake_peer(body);
        let mut peer = node.as_member();
        peer.id = MemberId(2);
        peer.peer_urls = vec![url];
        node.update_members(&[node.as_member(), peer]);

        let stats = node.transport.stats().for_peer(MemberId(2));
        wait_until(|| stats.received_failures.get() >= 2);
        assert!(node.fake.with_calls(|calls| calls.messages.is_empty()));

        node.update_members(&[node.as_member()]);
        drop(node);
        drop(thread);
    }
}
