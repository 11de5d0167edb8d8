//! A snapshot from a leader with a different history, which Raft cannot detect.

use std::time::Duration;

use mainstay_member_runtime::simulation::{NextTurn, PartName};
use mainstay_member_runtime::{RequestField, RuntimeOptions};
use mainstay_proto::etcdserverpb as pb;

use super::cluster::SteppedCluster;

#[test]
fn snapshot_with_lower_revision_stops_member_until_restart() {
    let options = RuntimeOptions {
        snapshot_count: 8,
        snapshot_catchup_entries: 2,
        ..RuntimeOptions::default()
    };
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &options);
    let follower = (leader + 1) % 3;
    cluster.crash(follower);

    // Give the follower a directory from a cluster with the same IDs and terms, and one more put.
    let (mut twin_cluster, twin_leader) = SteppedCluster::start_and_wait_ready(3, &options);
    twin_cluster.put(twin_leader, 1).expect("put succeeds");
    twin_cluster.run_for(Duration::from_secs(5));
    cluster.nodes[follower].disk = twin_cluster.nodes[follower].disk.copy();

    // Deleting a missing key advances the log, but not the revision.
    let request = pb::DeleteRangeRequest { key: vec![b'k'; 100].into(), ..Default::default() };
    for _ in 0..120 {
        let proposal = cluster.handle(leader).propose(RequestField::DeleteRange, &request);
        cluster.block_on(proposal).expect("delete succeeds");
    }
    cluster.run_for(Duration::from_secs(5));

    cluster.nodes[follower].stalled_parts = vec![PartName::Apply];
    cluster.start(follower);
    cluster.run_until("the applier exits", |cluster| {
        cluster.part(follower, PartName::Apply).turn() == NextTurn::Never
    });
    let reason = cluster.member(follower).stop_reason().expect("member has stopped").to_string();
    assert!(reason.contains("lowers the revision from 2 to 1"), "{reason}");
    assert_eq!(cluster.handle(follower).revision(), 2);

    cluster.crash(follower);
    cluster.nodes[follower].stalled_parts.clear();
    cluster.start(follower);
    assert_eq!(cluster.handle(follower).revision(), 1);
    cluster.put(follower, 1).expect("put succeeds");
}
