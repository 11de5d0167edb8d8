//! Tests of which appends a follower acknowledges.

use mainstay_raft::MessageKind;
use mainstay_raft_node::RaftInput;
use mainstay_types::MemberId;

use crate::cluster::TestCluster;
use crate::payload;

fn cluster_with_proposal() -> TestCluster {
    let mut cluster = TestCluster::new(3);
    cluster.feed(MemberId(1), RaftInput::Campaign);
    cluster.run_ticks(3);
    cluster
        .feed(MemberId(1), RaftInput::Propose { id: 1, data: payload("a"), patience_ticks: None });
    cluster
}

/// Delivers messages without ticks, except those from `muted_member`. Returns the number of
/// acknowledgments that were sent.
fn deliver_messages(cluster: &mut TestCluster, muted_member: Option<MemberId>) -> usize {
    let mut ack_count = 0;
    while let Some(message) = cluster.in_flight.pop_front() {
        ack_count += usize::from(message.kind == MessageKind::AppResp);
        if Some(message.from) != muted_member {
            cluster.feed(message.to, RaftInput::Peer(message));
        }
    }
    ack_count
}

#[test]
fn follower_acknowledges_entry_once_and_applies_it_without_heartbeat() {
    let mut cluster = cluster_with_proposal();
    assert_eq!(deliver_messages(&mut cluster, None), 2);
    for entries in cluster.applied.values() {
        assert_eq!(entries.last().expect("entries were applied").data, "a");
    }
}

#[test]
fn lost_acknowledgment_is_repeated_after_next_heartbeat() {
    let mut cluster = cluster_with_proposal();
    deliver_messages(&mut cluster, Some(MemberId(3)));

    // A transfer completes only once the leader knows that its successor has all entries.
    cluster.run_ticks(1);
    cluster.feed(MemberId(1), RaftInput::TransferLeader(MemberId(3)));
    assert_eq!(cluster.in_flight[0].kind, MessageKind::TimeoutNow);
}
