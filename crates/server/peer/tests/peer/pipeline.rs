//! Messages that are sent as POST requests arrive at most once.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, mpsc};

use mainstay_member_runtime::Transport as _;
use mainstay_membership::Member;
use mainstay_raft::{Message, MessageKind};
use mainstay_types::MemberId;
use mainstay_types::limits::PEER_STREAM_QUEUE_MAX;

use crate::support::{
    TIMEOUT, TestNode, numbered_message, refusing_url, start_cluster, wait_until,
};

/// A peer that refuses streams, accepts messages, and records their bodies.
struct RecordingPeer {
    url: String,
    bodies: mpsc::Receiver<Vec<u8>>,
}

impl RecordingPeer {
    /// Starts a peer that responds to every message except `unanswered_message_number` (1-based).
    /// It reads that message and then closes the connection.
    fn start(unanswered_message_number: usize) -> RecordingPeer {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind a free port");
        let url = format!("http://{}", listener.local_addr().expect("a valid address"));
        let (body_sender, bodies) = mpsc::channel();
        let message_count = Arc::new(std::sync::atomic::AtomicUsize::new(0));

        std::thread::spawn(move || {
            for socket in listener.incoming() {
                let body_sender = body_sender.clone();
                let message_count = Arc::clone(&message_count);
                let should_hang_up = move || {
                    message_count.fetch_add(1, std::sync::atomic::Ordering::Relaxed) + 1
                        == unanswered_message_number
                };
                std::thread::spawn(move || {
                    serve_connection(
                        socket.expect("accept a connection"),
                        &body_sender,
                        &should_hang_up,
                    )
                });
            }
        });
        RecordingPeer { url, bodies }
    }

    fn next_body(&self) -> Vec<u8> {
        self.bodies.recv_timeout(TIMEOUT).expect("a message arrives")
    }
}

/// Serves one connection until it closes or fails.
fn serve_connection(
    socket: TcpStream,
    body_sender: &mpsc::Sender<Vec<u8>>,
    should_hang_up: &dyn Fn() -> bool,
) {
    let mut reader = BufReader::new(socket);
    loop {
        let mut head = String::new();
        let mut length = 0;
        while !head.ends_with("\r\n\r\n") {
            let mut line = String::new();
            if !reader.read_line(&mut line).is_ok_and(|line_len| line_len > 0) {
                return;
            }
            let (name, value) = line.split_once(':').unwrap_or_default();
            if name.eq_ignore_ascii_case("content-length") {
                length = value.trim().parse().unwrap_or(0);
            }
            head.push_str(&line);
        }

        let mut body = vec![0; length];
        if reader.read_exact(&mut body).is_err() {
            return;
        }

        let response = if head.starts_with("POST /raft ") {
            let is_hanging_up = should_hang_up();
            // The test may have finished and dropped the receiver.
            let _ = body_sender.send(body);
            if is_hanging_up {
                return;
            }
            "HTTP/1.1 204 No Content\r\n\r\n"
        } else {
            "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"
        };
        if reader.get_mut().write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}

/// When a reused connection closes, it looks as if the peer closed it while it was idle. Here the
/// message did arrive, so a retry would duplicate it.
#[test]
fn posted_message_without_response_is_not_retried() {
    let node = TestNode::start(1);
    let recipient = TestNode::start(2);
    let recording_peer = RecordingPeer::start(2);
    let peer = Member {
        id: MemberId(2),
        peer_urls: vec![recording_peer.url.clone()],
        ..Member::default()
    };
    node.update_members(&[node.as_member(), peer]);
    let send_proposal = |number| {
        node.transport.send(vec![numbered_message(MessageKind::Prop, &node, &recipient, number)]);
        recording_peer.next_body()
    };

    let first_body = send_proposal(1);
    let stats = node.transport.stats().for_peer(recipient.id());
    // The connection is back in the pool once the bytes have been counted.
    wait_until(|| stats.sent_bytes.get() >= first_body.len() as u64);

    let second_body = send_proposal(2);
    node.fake.wait_until(|calls| calls.unreachable_peers.contains(&recipient.id()).then_some(()));

    let third_body = send_proposal(3);
    assert!(first_body != second_body && second_body != third_body, "a message was sent twice");
    assert!(recording_peer.bodies.try_recv().is_err());
    assert!(
        node.fake.with_calls(|calls| calls.unsent_proposals.is_empty()),
        "a proposal that may have arrived must not be returned"
    );
}

#[test]
fn proposal_to_unreachable_peer_is_returned_unsent() {
    let node = TestNode::start(1);
    let recipient = TestNode::start(2);
    let url = refusing_url();
    let peer = Member { id: MemberId(2), peer_urls: vec![url], ..Member::default() };
    node.update_members(&[node.as_member(), peer]);

    let proposal = numbered_message(MessageKind::Prop, &node, &recipient, 1);
    node.transport
        .send(vec![numbered_message(MessageKind::Vote, &node, &recipient, 2), proposal.clone()]);
    let unsent_message = node.fake.wait_until(|calls| calls.unsent_proposals.pop());
    assert_eq!(unsent_message, proposal, "only the proposal is returned");
}

#[test]
fn closed_stream_never_returns_delivered_proposals_as_unsent() {
    let mut nodes = start_cluster(2);
    let receiver = nodes.pop().expect("the cluster has two nodes");
    let sender = nodes.pop().expect("the cluster has two nodes");

    let count = PEER_STREAM_QUEUE_MAX as u64;
    // The receiver stops before it can read all of these proposals.
    let proposals = (0..count).map(|n| numbered_message(MessageKind::Prop, &sender, &receiver, n));
    sender.transport.send(proposals.collect());
    let receiver_id = receiver.id();
    let receiver_member = Arc::clone(&receiver.fake);
    receiver.stop();
    sender.fake.wait_until(|calls| calls.exited_peers.contains(&receiver_id).then_some(()));

    let sequence_numbers = |messages: &[Message]| -> Vec<u64> {
        messages.iter().map(|message| message.commit.0).collect()
    };
    let delivered_numbers = receiver_member.with_calls(|calls| sequence_numbers(&calls.messages));
    let unsent_numbers = sender.fake.with_calls(|calls| sequence_numbers(&calls.unsent_proposals));
    let duplicates: Vec<&u64> =
        unsent_numbers.iter().filter(|number| delivered_numbers.contains(number)).collect();
    assert!(duplicates.is_empty(), "both delivered and returned: {duplicates:?}");
}

#[test]
fn follower_keeps_running_after_forwarding_message_from_removed_member() {
    let follower = TestNode::start(1);
    let leader = TestNode::start(2);
    let removed_node = TestNode::start(3);

    // The leader opens no stream to a member that it does not know, so messages are posted.
    leader.update_members(&[leader.as_member()]);
    leader.fake.removed_members.lock().insert(removed_node.id());
    follower.update_members(&[follower.as_member(), leader.as_member()]);

    follower.transport.send(vec![numbered_message(
        MessageKind::ReadIndex,
        &removed_node,
        &leader,
        1,
    )]);
    follower.fake.wait_until(|calls| calls.unreachable_peers.pop());
    assert!(!follower.fake.with_calls(|calls| calls.is_reported_removed));
}
