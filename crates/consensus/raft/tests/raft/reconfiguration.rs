//! Tests of configuration changes in a running cluster (raft.md 9.3 and 11).

use mainstay_raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};
use mainstay_raft::ConfChangeTransition::{Auto, JointExplicit, JointImplicit};
use mainstay_raft::{ConfChange, ConfChangeV2, EntryKind, ProposeError, Role};
use mainstay_types::MemberId;

use crate::cluster::Cluster;
use crate::conf_changes::{build_change, member_ids};

/// Proposes `changes` on node 1, and returns the kinds of the entries that it then applies.
fn commit_changes(cluster: &mut Cluster, changes: &[&ConfChangeV2]) -> Vec<EntryKind> {
    let old_count = cluster.node(MemberId(1)).applied.len();
    for change in changes {
        cluster.raft(1).propose_conf_change_v2(change).expect("the input is valid");
    }
    cluster.settle();
    cluster.node(MemberId(1)).applied[old_count..].iter().map(|entry| entry.kind).collect()
}

/// Returns a cluster led by node 1, with outgoing voters 1, 2, 3 and incoming voters 1, 4, 5.
fn new_joint_cluster() -> Cluster {
    let mut cluster = Cluster::new(5, 3, |_| {}).with_leader(1);
    let steps = [(AddNode, 4), (AddNode, 5), (RemoveNode, 2), (RemoveNode, 3)];
    commit_changes(&mut cluster, &[&build_change(JointExplicit, &steps)]);
    cluster
}

#[test]
fn change_in_first_encoding_reaches_all_members() {
    let mut cluster = Cluster::new(3, 2, |_| {}).with_leader(1);
    let change = ConfChange { kind: AddNode, node: MemberId(3), ..ConfChange::default() };
    cluster.raft(2).propose_conf_change(&change).expect("the input is valid");
    cluster.settle();

    for node in cluster.nodes.values() {
        assert_eq!(node.raft.conf_state().voters, member_ids(&[1, 2, 3]));
    }
}

#[test]
fn transition_decides_whether_joint_configuration_is_entered_and_left() {
    for transition in [Auto, JointImplicit, JointExplicit] {
        for steps in [&[(AddNode, 4)][..], &[(AddNode, 4), (AddLearnerNode, 2)]] {
            let mut cluster = Cluster::new(4, 3, |_| {}).with_leader(1);
            let mut kinds = commit_changes(&mut cluster, &[&build_change(transition, steps)]);
            if transition == JointExplicit {
                assert_eq!(cluster.raft(1).conf_state().voters_outgoing, member_ids(&[1, 2, 3]));
                kinds.extend(commit_changes(&mut cluster, &[&ConfChangeV2::default()]));
            }

            let entry_count = if transition == Auto && steps.len() == 1 { 1 } else { 2 };
            assert_eq!(kinds, vec![EntryKind::ConfChangeV2; entry_count]);
            for node in cluster.nodes.values() {
                let conf = node.raft.conf_state();
                assert!(conf.voters.contains(&MemberId(4)));
                assert!(conf.voters_outgoing.is_empty());
                assert_eq!(conf.learners.contains(&MemberId(2)), steps.len() == 2);
            }
        }
    }
}

#[test]
fn joint_configuration_needs_both_majorities_to_commit_and_read() {
    for silent_bits in 0..16 {
        let silent_ids: Vec<u64> =
            (2..=5).filter(|id| silent_bits & (1 << (id - 2)) != 0).collect();
        let mut cluster = new_joint_cluster();
        cluster.raft(1).propose("x".into()).expect("the input is valid");
        cluster.raft(1).read_index(9).expect("the input is valid");
        cluster.settle_without(&silent_ids);

        let has_quorum = !silent_ids.starts_with(&[2, 3]) && !silent_ids.ends_with(&[4, 5]);
        let status = cluster.raft(1).status();
        assert_eq!(status.commit == status.last, has_quorum, "{silent_ids:?}");
        assert_eq!(cluster.node(MemberId(1)).reads.len(), usize::from(has_quorum));
    }
}

#[test]
fn change_that_is_early_or_does_not_fit_becomes_empty_entry() {
    let mut cluster = Cluster::new(3, 3, |_| {}).with_leader(1);
    let enter = build_change(JointExplicit, &[(AddLearnerNode, 3)]);
    let leave = ConfChangeV2::default();

    for (misfit, fit) in [(&leave, &enter), (&enter, &leave)] {
        let kinds = commit_changes(&mut cluster, &[misfit, fit, fit]);
        assert_eq!(kinds, [EntryKind::Normal, EntryKind::ConfChangeV2, EntryKind::Normal]);
    }
    for entry in &cluster.node(MemberId(1)).applied {
        assert!(entry.kind != EntryKind::Normal || entry.data.is_empty());
    }
}

#[test]
fn removed_leader_refuses_proposals_and_steps_down_only_if_configured() {
    for (steps_down, error) in [(false, ProposeError::Removed), (true, ProposeError::NoLeader)] {
        for transition in [Auto, JointImplicit, JointExplicit] {
            let mut cluster = Cluster::new(3, 3, |config| config.step_down_on_removal = steps_down)
                .with_leader(1);
            commit_changes(&mut cluster, &[&build_change(transition, &[(RemoveNode, 1)])]);
            if transition == JointExplicit {
                assert_eq!(cluster.raft(1).role(), Role::Leader);
                commit_changes(&mut cluster, &[&ConfChangeV2::default()]);
            }

            assert_eq!(cluster.raft(1).role() == Role::Follower, steps_down);
            assert_eq!(cluster.raft(1).propose("x".into()), Err(error));
            assert_eq!(cluster.raft(2).conf_state().voters, member_ids(&[2, 3]));
        }
    }
}

#[test]
fn transfer_to_incoming_voter_succeeds_with_both_majorities() {
    for silent_ids in [&[3][..], &[2, 3]] {
        let mut cluster = new_joint_cluster();
        cluster.raft(1).transfer_leader(MemberId(5));
        cluster.settle_without(silent_ids);

        let expected = if silent_ids.len() == 1 { Role::Leader } else { Role::Candidate };
        assert_eq!(cluster.raft(5).role(), expected);
    }
}
