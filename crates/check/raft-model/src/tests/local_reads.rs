//! A cluster's only member reads without ReadIndex, while members join and leave.

use mainstay_raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};

use super::{assert_found, assert_safe};
use crate::bug::Bug;
use crate::properties::{Milestone, Violation};
use crate::scenario::Event::{Campaign, Change, Read, Restart, Write};
use crate::scenario::Scenario;

/// The only member adds a learner and promotes it. The new voter may take over.
const ONE_TO_TWO_VOTERS: Scenario = Scenario {
    member_count: 2,
    scripts: &[
        &[(&[1], Change(AddLearnerNode, 2)), (&[1], Change(AddNode, 2))],
        &[(&[1], Write)],
        &[(&[2], Campaign)],
        &[(&[1, 2], Read)],
    ],
    slow_appliers: &[1, 2],
    milestones: &[
        Milestone::LocalRead,
        Milestone::LocalReadRefused,
        Milestone::ShortcutWithOtherVoters,
    ],
    ..Scenario::with_voters(1)
};

#[test]
fn one_to_two_voters_is_safe() {
    assert_safe(ONE_TO_TWO_VOTERS);
}

#[test]
fn one_to_two_voters_reveals_planted_bugs() {
    assert_found(ONE_TO_TWO_VOTERS, Bug::ReadBesideLearner, Violation::StaleRead);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_one_to_two_voters_is_safe() {
    assert_safe(Scenario { slow_disks: &[1], ..ONE_TO_TWO_VOTERS });
}

/// The leader removes its follower, which may apply a later write first. The leader also restarts.
const TWO_TO_ONE_VOTER: Scenario = Scenario {
    scripts: &[
        &[(&[1], Change(RemoveNode, 2))],
        &[(&[1], Write)],
        &[(&[1], Restart)],
        &[(&[2], Campaign)],
        &[(&[1, 2], Read)],
    ],
    slow_disks: &[1],
    slow_appliers: &[1, 2],
    milestones: &[Milestone::LocalRead, Milestone::LocalReadRefused],
    ..Scenario::with_voters(2)
};

#[test]
fn two_to_one_voter_is_safe() {
    assert_safe(TWO_TO_ONE_VOTER);
}

#[test]
fn two_to_one_voter_reveals_planted_bugs() {
    assert_found(TWO_TO_ONE_VOTER, Bug::ReadBeforeCatchUp, Violation::StaleRead);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_two_to_one_voter_is_safe() {
    assert_safe(Scenario { network_faults: 1, ..TWO_TO_ONE_VOTER });
}

/// The only member adds a voter and removes itself, so that each is the only member at some time.
const REPLACING_ONLY_VOTER: Scenario = Scenario {
    member_count: 2,
    scripts: &[
        &[(&[1], Change(AddNode, 2)), (&[1], Change(RemoveNode, 1))],
        &[(&[1], Restart)],
        &[(&[1, 2], Read)],
    ],
    slow_disks: &[1, 2],
    slow_appliers: &[1, 2],
    milestones: &[Milestone::LocalRead, Milestone::LeadersWithOtherVoters],
    ..Scenario::with_voters(1)
};

#[test]
fn replacing_only_voter_is_safe() {
    assert_safe(REPLACING_ONLY_VOTER);
}

#[test]
fn replacing_only_voter_reveals_planted_bugs() {
    assert_found(REPLACING_ONLY_VOTER, Bug::ChangeReportedEarly, Violation::StaleRead);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_replacing_only_voter_is_safe() {
    assert_safe(Scenario { network_faults: 1, ..REPLACING_ONLY_VOTER });
}
