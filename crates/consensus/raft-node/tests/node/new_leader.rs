//! Tests of proposals that arrive just after a leadership transfer.

use mainstay_raft_node::{Effect, RaftInput};
use mainstay_types::MemberId;

use crate::cluster::TestCluster;
use crate::remove_node_change;

#[test]
fn membership_change_waits_until_new_leader_has_applied_earlier_terms() {
    for is_forwarded in [false, true] {
        let mut cluster = TestCluster::new(3);
        cluster.run_ticks(40);
        let old_leader = cluster.leader();
        let new_leader = MemberId(old_leader.0 % 3 + 1);

        cluster.stalled_appliers.insert(new_leader, Vec::new());
        cluster.feed(
            old_leader,
            RaftInput::Propose { id: 1, data: "write".into(), patience_ticks: None },
        );
        cluster.feed(old_leader, RaftInput::TransferLeader(new_leader));
        cluster.run_ticks(1);
        assert_eq!(cluster.leader(), new_leader);

        let proposer = if is_forwarded { old_leader } else { new_leader };
        let change = remove_node_change(old_leader);
        cluster.feed(proposer, RaftInput::ProposeConfChange { id: 2, change });
        cluster.run_ticks(1);
        let backlog = cluster.stalled_appliers.remove(&new_leader).unwrap();
        cluster.execute_effect(new_leader, Effect::Apply(backlog));
        cluster.run_ticks(2);

        let voters = cluster.members[&new_leader].conf_state().voters;
        assert!(!voters.contains(&old_leader), "forwarded: {is_forwarded}");
    }
}
