//! Tests of peers that a member refuses because of their version and later accepts again.
//!
//! A refused peer's streams open and close on every dial. A message sent on such a stream is lost,
//! and every closed stream is reported as unreachable. The test therefore resends its messages, as
//! Raft does, and does not attribute a report to any particular message.

use std::sync::atomic::Ordering;

use mainstay_member_runtime::Transport as _;
use mainstay_raft::{Message, MessageKind};

use crate::support::{TestNode, numbered_message, start_cluster, wait_until};

#[test]
fn refused_peer_version_blocks_messages_in_both_directions() {
    let nodes = start_cluster(2);
    let refused_peer = &nodes[0];
    let node = &nodes[1];

    node.fake.refuses_peers.store(true, Ordering::SeqCst);
    // A membership update makes the member check its peers' versions again.
    node.update_members(&[refused_peer.as_member(), node.as_member()]);
    wait_until(|| refused_peer.transport.connected_for(node.id()).is_none());
    wait_until(|| node.transport.connected_for(refused_peer.id()).is_none());

    node.transport.send(vec![heartbeat(node, refused_peer, 1)]);
    node.fake
        .wait_until(|calls| calls.unreachable_peers.contains(&refused_peer.id()).then_some(()));

    // Between dials, messages are sent as POST requests, which are also refused.
    let stats = refused_peer.transport.stats().for_peer(node.id());
    wait_until(|| {
        refused_peer.transport.send(vec![heartbeat(refused_peer, node, 2)]);
        stats.sent_failures.get() >= 10
    });
    assert_eq!(node.fake.with_calls(|calls| calls.messages.clone()), []);

    node.fake.refuses_peers.store(false, Ordering::SeqCst);
    send_until_received(refused_peer, node, 3);
    let received_messages = send_until_received(node, refused_peer, 4);
    assert!(
        !received_messages.contains(&heartbeat(node, refused_peer, 1)),
        "a refused message is not kept for later"
    );
}

fn heartbeat(sender: &TestNode, receiver: &TestNode, number: u64) -> Message {
    numbered_message(MessageKind::Heartbeat, sender, receiver, number)
}

/// Sends a heartbeat until it arrives. Returns all messages that `receiver` has received.
fn send_until_received(sender: &TestNode, receiver: &TestNode, number: u64) -> Vec<Message> {
    let received_messages = || receiver.fake.with_calls(|calls| calls.messages.clone());
    wait_until(|| {
        sender.transport.send(vec![heartbeat(sender, receiver, number)]);
        received_messages().contains(&heartbeat(sender, receiver, number))
    });
    received_messages()
}
