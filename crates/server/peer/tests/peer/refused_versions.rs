//! Peers that a member refuses because of their version, and later accepts again.
//!
//! A refused peer's streams open and end with every dial. A message that meets such a stream is
//! lost, and every stream that ends is reported as `unreachable`. The test therefore repeats its
//! messages, as raft does, and takes no such report as the fate of one message.

use std::sync::atomic::Ordering;

use mainstay_member_runtime::Transport as _;
use mainstay_raft::{Message, MessageKind};

use crate::support::{Node, cluster, numbered, wait};

#[test]
fn a_refused_peer_gets_no_messages_and_none_of_its_own_are_taken() {
    let nodes = cluster(2);
    let a = &nodes[0];
    let b = &nodes[1];
    b.fake.refuses_peers.store(true, Ordering::SeqCst);
    // A change of the membership makes a member check its peers again.
    b.update_members(&[a.as_member(), b.as_member()]);
    wait(|| a.transport.connected_for(b.id()).is_none());
    wait(|| b.transport.connected_for(a.id()).is_none());
    b.transport.send(vec![heartbeat(b, a, 1)]);
    b.fake.wait_until(|seen| seen.unreachable.contains(&a.id()).then_some(()));
    // Between two dials a message is sent as a POST, which is refused.
    let stats = a.transport.stats().of(b.id());
    wait(|| {
        a.transport.send(vec![heartbeat(a, b, 2)]);
        stats.sent_failures.get() >= 10
    });
    assert_eq!(b.fake.wait_until(|seen| Some(seen.messages.clone())), []);

    b.fake.refuses_peers.store(false, Ordering::SeqCst);
    send_until_received(a, b, 3);
    let received = send_until_received(b, a, 4);
    assert!(!received.contains(&heartbeat(b, a, 1)), "a refused message is not kept for later");
}

fn heartbeat(from: &Node, to: &Node, number: u64) -> Message {
    numbered(MessageKind::Heartbeat, from, to, number)
}

/// Sends a heartbeat until it arrives. Returns all messages that `to` has received.
fn send_until_received(from: &Node, to: &Node, number: u64) -> Vec<Message> {
    let received = || to.fake.wait_until(|seen| Some(seen.messages.clone()));
    wait(|| {
        from.transport.send(vec![heartbeat(from, to, number)]);
        received().contains(&heartbeat(from, to, number))
    });
    received()
}
