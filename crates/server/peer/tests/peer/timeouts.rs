//! `--raft-read-timeout` and `--raft-write-timeout`, for peers that send or read nothing, and the
//! local address of connections.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use mainstay_member_runtime::Transport as _;
use mainstay_membership::Member;
use mainstay_peer::Options;
use mainstay_raft::{Entry, MessageKind};
use mainstay_types::MemberId;

use crate::snapshots::{Db, snapshot};
use crate::support::{CLUSTER, FakeMember, Listener, Node, Recorded, numbered, wait};

const SHORT: Duration = Duration::from_millis(300);
/// Longer than any test.
const LONG: Duration = Duration::from_secs(3_600);
/// Time after which a POST fails, whatever the write timeout is.
const POST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a snapshot may stall.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

fn with_timeouts(timeout: Duration) -> Node {
    let tune = |options| Options { read_timeout: timeout, write_timeout: timeout, ..options };
    Node::start_with_options(Listener::open(), FakeMember::new(1, CLUSTER), None, None, tune)
}

/// Makes `listener` member 2.
fn set_peer(node: &Node, listener: &TcpListener) {
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let peer = Member { id: MemberId(2), peer_urls: vec![url], ..Member::default() };
    node.update_members(&[node.as_member(), peer]);
}

/// Gate `SetMemberLocalAddr`.
#[test]
fn connections_leave_from_the_address_that_was_given() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let from: IpAddr = "127.0.0.9".parse().expect("an address");
    let tune = |options| Options { local_addr: Some(from), ..options };
    let node =
        Node::start_with_options(Listener::open(), FakeMember::new(1, CLUSTER), None, None, tune);
    set_peer(&node, &listener);
    let (_, remote) = listener.accept().expect("it dials");
    assert_eq!(remote.ip(), from);
}

/// Accepts streams and says nothing on them; counts how many it was asked for.
fn accept_streams(listener: TcpListener) -> Arc<AtomicUsize> {
    let count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&count);
    std::thread::spawn(move || {
        let mut kept: Vec<TcpStream> = Vec::new();
        while let Ok((mut socket, _)) = listener.accept() {
            let mut head = Vec::new();
            let mut byte = [0];
            while !head.ends_with(b"\r\n\r\n") && socket.read_exact(&mut byte).is_ok() {
                head.push(byte[0]);
            }
            if head.starts_with(b"GET /raft/stream/") {
                let answer = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
                socket.write_all(answer).expect("sent");
                kept.push(socket);
                counted.fetch_add(1, Ordering::Relaxed);
            }
        }
    });
    count
}

/// Two nodes run side by side, because the flags are tested and not the machine's speed.
#[test]
fn silent_streams_are_closed_after_the_read_timeout() {
    let [short, long] = [SHORT, LONG].map(|timeout| {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let node = with_timeouts(timeout);
        set_peer(&node, &listener);
        (node, accept_streams(listener))
    });
    // Both streams, and each of them three more times.
    wait(|| short.1.load(Ordering::Relaxed) >= 8);
    wait(|| long.1.load(Ordering::Relaxed) == 2);
    let stats = |node: &Node| node.transport.stats().of(MemberId(2)).disconnected.get();
    wait(|| stats(&short.0) >= 1);
    assert_eq!(stats(&long.0), 0);
}

#[test]
fn connections_that_take_no_bytes_are_closed_after_the_write_timeout() {
    let other = Node::start(2);
    let [short, long] = [SHORT, LONG].map(|timeout| {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let node = with_timeouts(timeout);
        set_peer(&node, &listener);
        (node, listener)
    });
    let send = |node: &Node| {
        let mut message = numbered(MessageKind::App, node, &other, 1);
        // More than the kernel takes.
        message.entries = vec![Entry { data: vec![7; 48 << 20].into(), ..Entry::default() }];
        node.transport.send(vec![message]);
    };
    let failures =
        |seen: &Recorded| seen.unreachable.iter().filter(|id| **id == other.id()).count();
    let begun = Instant::now();
    send(&long.0);
    for times in 1..=3 {
        send(&short.0);
        short.0.fake.wait_until(|seen| (failures(seen) >= times).then_some(()));
    }
    let failed = long.0.fake.wait_until(|seen| Some(failures(seen)));
    assert!(failed == 0 || begun.elapsed() >= POST_TIMEOUT);
}

/// A follower reads nothing while it syncs a part of the snapshot.
#[test]
fn a_snapshot_outlasts_the_write_timeout() {
    let node = with_timeouts(SHORT);
    let other = Node::start(2);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    set_peer(&node, &listener);
    let begun = Instant::now();
    node.transport.send_snapshot(snapshot(&node, &other), Db::whole(16 << 20));
    // Messages that run into the write timeout tell that it has passed.
    for times in 1..=3 {
        let mut message = numbered(MessageKind::App, &node, &other, 1);
        message.entries = vec![Entry { data: vec![7; 16 << 20].into(), ..Entry::default() }];
        node.transport.send(vec![message]);
        node.fake.wait_until(|seen| (seen.unreachable.len() >= times).then_some(()));
    }
    let has_ended = node.fake.wait_until(|seen| Some(!seen.snapshots_sent.is_empty()));
    assert!(!has_ended || begun.elapsed() >= STALL_TIMEOUT);
}
