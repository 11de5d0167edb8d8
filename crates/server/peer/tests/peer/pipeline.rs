//! Messages that are sent as POST requests arrive at most once.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, mpsc};

use mainstay_member_runtime::Transport as _;
use mainstay_membership::Member;
use mainstay_raft::{Message, MessageKind};
use mainstay_types::MemberId;
use mainstay_types::limits::PEER_STREAM_QUEUE_MAX;

use crate::support::{Node, Recorded, TIMEOUT, cluster, numbered, refusing_url, wait};

/// A peer that refuses streams, accepts messages, and records their bodies.
struct RecordingPeer {
    url: String,
    bodies: mpsc::Receiver<Vec<u8>>,
}

impl RecordingPeer {
    /// Starts the peer, which answers all messages but number `hangs_up_after`, counted from 1.
    /// After reading that one, the peer closes the connection.
    fn start(hangs_up_after: usize) -> RecordingPeer {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let (say, bodies) = mpsc::channel();
        let count = Arc::new(std::sync::atomic::AtomicUsize::new(0));
        std::thread::spawn(move || {
            for socket in listener.incoming() {
                let say = say.clone();
                let count = Arc::clone(&count);
                let hang_up = move || {
                    count.fetch_add(1, std::sync::atomic::Ordering::Relaxed) + 1 == hangs_up_after
                };
                std::thread::spawn(move || serve(socket.expect("a socket"), &say, &hang_up));
            }
        });
        RecordingPeer { url, bodies }
    }

    fn next(&self) -> Vec<u8> {
        self.bodies.recv_timeout(TIMEOUT).expect("a message")
    }
}

/// Serves one connection until it ends or fails.
fn serve(socket: TcpStream, say: &mpsc::Sender<Vec<u8>>, hang_up: &dyn Fn() -> bool) {
    let mut reader = BufReader::new(socket);
    loop {
        let mut head = String::new();
        let mut length = 0;
        while !head.ends_with("\r\n\r\n") {
            let mut line = String::new();
            if !reader.read_line(&mut line).is_ok_and(|read| read > 0) {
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
        let answer = if head.starts_with("POST /raft ") {
            let hangs_up = hang_up();
            // The test may have ended.
            let _ = say.send(body);
            if hangs_up {
                return;
            }
            "HTTP/1.1 204 No Content\r\n\r\n"
        } else {
            "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"
        };
        if reader.get_mut().write_all(answer.as_bytes()).is_err() {
            return;
        }
    }
}

/// The connection was used before, so the peer seems to have closed it before the message was sent.
/// But the message had arrived.
#[test]
fn a_message_without_an_answer_is_not_sent_again() {
    let node = Node::start(1);
    let other = Node::start(2);
    let taker = RecordingPeer::start(2);
    let peer = Member { id: MemberId(2), peer_urls: vec![taker.url.clone()], ..Member::default() };
    node.update_members(&[node.as_member(), peer]);
    let send = |number| {
        node.transport.send(vec![numbered(MessageKind::Prop, &node, &other, number)]);
        taker.next()
    };
    let first = send(1);
    let stats = node.transport.stats().of(other.id());
    // Only then is the connection idle.
    wait(|| stats.sent_bytes.get() >= first.len() as u64);
    let second = send(2);
    node.fake.wait_until(|seen| seen.unreachable.contains(&other.id()).then_some(()));
    let third = send(3);
    assert!(first != second && second != third, "each of them once");
    assert!(taker.bodies.try_recv().is_err());
    assert!(node.fake.wait_until(|seen| Some(seen.unsent.is_empty())), "it may have arrived");
}

#[test]
fn proposals_that_found_nobody_are_given_back() {
    let node = Node::start(1);
    let other = Node::start(2);
    let url = refusing_url();
    let peer = Member { id: MemberId(2), peer_urls: vec![url], ..Member::default() };
    node.update_members(&[node.as_member(), peer]);
    let proposal = numbered(MessageKind::Prop, &node, &other, 1);
    node.transport.send(vec![numbered(MessageKind::Vote, &node, &other, 2), proposal.clone()]);
    let unsent = node.fake.wait_until(|seen| seen.unsent.pop());
    assert_eq!(unsent, proposal, "and nothing else");
}

#[test]
fn proposals_that_wait_for_a_stream_that_ends_are_given_back() {
    let mut nodes = cluster(2);
    let b = nodes.pop().expect("two");
    let a = nodes.pop().expect("two");
    let count = PEER_STREAM_QUEUE_MAX as u64;
    // The reader does not keep up with this loop, and then its member stops.
    let proposals = (0..count).map(|n| numbered(MessageKind::Prop, &a, &b, n));
    a.transport.send(proposals.collect());
    let id = b.id();
    let arrived = Arc::clone(&b.fake);
    b.stop();
    a.fake.wait_until(|seen| seen.gone.contains(&id).then_some(()));
    let numbers = |messages: &[Message]| -> Vec<u64> {
        messages.iter().map(|message| message.commit.0).collect()
    };
    let arrived = arrived.wait_until(|seen| Some(numbers(&seen.messages)));
    let unsent = a.fake.wait_until(|seen| Some(numbers(&seen.unsent)));
    let twice: Vec<&u64> = unsent.iter().filter(|number| arrived.contains(number)).collect();
    assert!(twice.is_empty(), "arrived and given back: {twice:?}");
}

#[test]
fn a_forwarded_message_of_a_removed_member_stops_no_other_one() {
    let follower = Node::start(1);
    let leader = Node::start(2);
    let removed = Node::start(3);
    // The leader opens no stream to a member that it does not know, so messages are posted.
    leader.update_members(&[leader.as_member()]);
    leader.fake.removed.lock().insert(removed.id());
    follower.update_members(&[follower.as_member(), leader.as_member()]);
    follower.transport.send(vec![numbered(MessageKind::ReadIndex, &removed, &leader, 1)]);
    let is_removed = |seen: &mut Recorded| seen.unreachable.pop().map(|_| seen.reported_removed);
    assert!(!follower.fake.wait_until(is_removed));
}
