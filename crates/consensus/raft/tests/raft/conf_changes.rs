//! Tests of configuration changes: invariants, and the round trip through a snapshot.

use mainstay_raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode, UpdateNode};
use mainstay_raft::ConfChangeTransition::{Auto, JointExplicit, JointImplicit};
use mainstay_raft::{
    ConfChangeKind, ConfChangeSingle, ConfChangeTransition, ConfChangeV2, ConfState, HardState,
    InitialRaftLog, Raft, RaftConfig, RaftStartError,
};
use mainstay_types::MemberId;
use proptest::prelude::*;

fn start(state: ConfState) -> Result<Raft, RaftStartError> {
    Raft::new(RaftConfig::new(MemberId(1)), HardState::default(), state, InitialRaftLog::default())
}

pub(crate) fn member_ids(ids: &[u64]) -> Vec<MemberId> {
    ids.iter().copied().map(MemberId).collect()
}

fn start_with_three_voters() -> Raft {
    let state = ConfState { voters: member_ids(&[1, 2, 3]), ..ConfState::default() };
    start(state).expect("the configuration is valid")
}

fn any_conf_change() -> impl Strategy<Value = ConfChangeV2> {
    let kind =
        prop_oneof![Just(AddNode), Just(RemoveNode), Just(AddLearnerNode), Just(UpdateNode),];
    let single_change =
        (kind, 0u64..6).prop_map(|(kind, node)| ConfChangeSingle { kind, node: MemberId(node) });
    let transition = prop_oneof![Just(Auto), Just(JointImplicit), Just(JointExplicit),];

    (transition, prop::collection::vec(single_change, 0..4)).prop_map(|(transition, changes)| {
        ConfChangeV2 { transition, changes, ..ConfChangeV2::default() }
    })
}

proptest! {
    #[test]
    fn reachable_configurations_round_trip_through_conf_state(
        changes in prop::collection::vec(any_conf_change(), 1..12),
    ) {
        let mut raft = start_with_three_voters();
        for change in changes {
            let old_state = raft.conf_state();
            let state = raft.apply_conf_change(change).unwrap_or(old_state);
            prop_assert_eq!(&raft.conf_state(), &state);
            let restored = start(state.clone()).unwrap();
            prop_assert_eq!(restored.conf_state(), state);
            prop_assert_eq!(restored.status().is_learner, raft.status().is_learner);
        }
    }

    #[test]
    fn simple_conf_change_alters_at_most_one_voter(change in any_conf_change()) {
        if let Ok(state) = start_with_three_voters().apply_conf_change(change)
            && state.voters_outgoing.is_empty()
        {
            let changed_voters =
                (1..6).filter(|id| state.voters.contains(&MemberId(*id)) != (*id <= 3));
            prop_assert!(changed_voters.count() <= 1);
        }
    }
}

#[test]
fn start_rejects_inconsistent_conf_state() {
    let is_rejected = |state: ConfState| start(state).is_err();
    let voters = member_ids(&[1, 2]);

    assert!(is_rejected(ConfState {
        voters: voters.clone(),
        learners: member_ids(&[2]),
        ..ConfState::default()
    }));
    assert!(is_rejected(ConfState {
        voters: voters.clone(),
        learners_next: member_ids(&[3]),
        ..ConfState::default()
    }));
    assert!(is_rejected(ConfState {
        voters: voters.clone(),
        auto_leave: true,
        ..ConfState::default()
    }));
    assert!(is_rejected(ConfState { learners: member_ids(&[1]), ..ConfState::default() }));
    assert!(is_rejected(ConfState { voters: member_ids(&[0, 1]), ..ConfState::default() }));
    assert!(!is_rejected(ConfState { voters, ..ConfState::default() }));
}

#[test]
fn conf_change_cannot_remove_last_voter() {
    let state = ConfState { voters: member_ids(&[1]), ..ConfState::default() };
    let mut raft = start(state).expect("the configuration is valid");
    let changes = vec![ConfChangeSingle { kind: RemoveNode, node: MemberId(1) }];
    let removal = ConfChangeV2 { changes, ..ConfChangeV2::default() };

    assert!(raft.apply_conf_change(removal).is_err());
}

pub(crate) fn build_change(
    transition: ConfChangeTransition,
    steps: &[(ConfChangeKind, u64)],
) -> ConfChangeV2 {
    let changes =
        steps.iter().map(|&(kind, id)| ConfChangeSingle { kind, node: MemberId(id) }).collect();
    ConfChangeV2 { transition, changes, ..ConfChangeV2::default() }
}

/// Models the configuration after `change`, once any joint configuration has been left.
fn predict_final_state(mut state: ConfState, change: &ConfChangeV2) -> ConfState {
    for step in &change.changes {
        if step.node == MemberId::NONE || step.kind == UpdateNode {
            continue;
        }
        for (list, kind) in [(&mut state.voters, AddNode), (&mut state.learners, AddLearnerNode)] {
            list.retain(|id| *id != step.node);
            if step.kind == kind {
                list.push(step.node);
                list.sort_unstable();
            }
        }
    }
    state
}

fn check_against_model(old_state: &ConfState, change: &ConfChangeV2) {
    let final_state = predict_final_state(old_state.clone(), change);
    let mut raft = start(old_state.clone()).expect("the configuration is valid");
    let mut result = raft.apply_conf_change(change.clone());
    if final_state.voters.is_empty() {
        assert_eq!(result, Err("no voter would be left"), "{change:?}");
        assert_eq!(&raft.conf_state(), old_state);
        return;
    }

    if change.transition != Auto || change.changes.len() > 1 {
        // The demotion of an outgoing voter is deferred.
        let (learners_next, learners) =
            final_state.learners.iter().partition(|id| old_state.voters.contains(id));
        let joint_state = ConfState {
            voters: final_state.voters.clone(),
            voters_outgoing: old_state.voters.clone(),
            learners,
            learners_next,
            auto_leave: change.transition != JointExplicit,
        };
        assert_eq!(result, Ok(joint_state), "{change:?}");

        for transition in [Auto, JointImplicit, JointExplicit] {
            assert!(raft.apply_conf_change(build_change(transition, &[(AddNode, 9)])).is_err());
        }
        result = raft.apply_conf_change(ConfChangeV2::default());
    }

    assert_eq!(result, Ok(final_state), "{change:?}");
    assert!(raft.apply_conf_change(ConfChangeV2::default()).is_err());
}

/// The first step can produce every standing, on which the second one then acts.
#[test]
fn every_conf_change_of_one_or_two_steps_matches_model() {
    let steps: Vec<_> = (0..=4)
        .flat_map(|id| [AddNode, AddLearnerNode, RemoveNode, UpdateNode].map(|kind| (kind, id)))
        .collect();

    for voters in [member_ids(&[1]), member_ids(&[1, 2])] {
        let state = ConfState { voters, learners: member_ids(&[3]), ..ConfState::default() };
        for transition in [Auto, JointImplicit, JointExplicit] {
            for &first in &steps {
                check_against_model(&state, &build_change(transition, &[first]));
                for &second in &steps {
                    check_against_model(&state, &build_change(transition, &[first, second]));
                }
            }
        }
    }
}
