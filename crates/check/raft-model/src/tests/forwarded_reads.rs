//! A leader answers forwarded reads without heartbeats, while voters and leaders change.

use mainstay_raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};
use mainstay_raft::MessageKind;

use super::{assert_found, assert_safe};
use crate::bug::Bug;
use crate::properties::{Milestone, Violation};
use crate::scenario::Event::{Campaign, Change, Heartbeat, Read, Write};
use crate::scenario::{Scenario, is_within};

/// Three voters elect a new leader during a write.
const LEADER_CHANGE: Scenario = Scenario {
    scripts: &[&[(&[1], Write)], &[(&[2], Campaign)], &[(&[1, 2, 3], Read)]],
    network_faults: 1,
    milestones: &[Milestone::ShortcutTaken, Milestone::OutdatedResponse, Milestone::ConfirmedRead],
    ..Scenario::with_voters(3)
};

#[test]
fn leader_change_is_safe() {
    assert_safe(LEADER_CHANGE);
}

#[test]
fn leader_change_reveals_planted_bugs() {
    assert_found(LEADER_CHANGE, Bug::ReadWithoutRound, Violation::StaleRead);
    assert_found(LEADER_CHANGE, Bug::ReadBeforeTermCommit, Violation::StaleRead);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_leader_change_is_safe() {
    assert_safe(Scenario { network_faults: 2, ..LEADER_CHANGE });
}

/// The leader removes a follower, while either follower campaigns.
const THREE_TO_TWO_VOTERS: Scenario = Scenario {
    scripts: &[&[(&[1], Change(RemoveNode, 3))], &[(&[2, 3], Campaign)], &[(&[1, 2, 3], Read)]],
    slow_appliers: &[1],
    milestones: &[
        Milestone::ShortcutWithOtherVoters,
        Milestone::ShortcutRefused,
        Milestone::LeadersWithOtherVoters,
    ],
    ..Scenario::with_voters(3)
};

#[test]
fn three_to_two_voters_is_safe() {
    assert_safe(THREE_TO_TWO_VOTERS);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_three_to_two_voters_is_safe() {
    assert_safe(Scenario { slow_appliers: &[1, 2, 3], ..THREE_TO_TWO_VOTERS });
}

/// The leader of three voters removes itself, and keeps answering reads.
const REMOVING_LEADER: Scenario = Scenario {
    scripts: &[&[(&[1], Change(RemoveNode, 1))], &[(&[2], Campaign)], &[(&[1, 2, 3], Read)]],
    slow_appliers: &[1],
    milestones: &[
        Milestone::ShortcutWithOtherVoters,
        Milestone::ShortcutRefused,
        Milestone::LeadersWithOtherVoters,
    ],
    ..Scenario::with_voters(3)
};

#[test]
fn removing_leader_is_safe() {
    assert_safe(REMOVING_LEADER);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_removing_leader_is_safe() {
    assert_safe(Scenario { network_faults: 1, ..REMOVING_LEADER });
}

/// The leader removes both followers, which may fall two changes behind.
const THREE_TO_ONE_VOTER: Scenario = Scenario {
    scripts: &[
        &[(&[1], Change(RemoveNode, 3)), (&[1], Change(RemoveNode, 2))],
        &[(&[2, 3], Campaign)],
        &[(&[1, 2], Read)],
    ],
    connectivity: |message| is_within(message, &[&[1, 2], &[2, 3]]),
    slow_appliers: &[1, 2],
    milestones: &[
        Milestone::LocalRead,
        Milestone::ShortcutWithOtherVoters,
        Milestone::LeadersWithOtherVoters,
    ],
    ..Scenario::with_voters(3)
};

#[test]
fn three_to_one_voter_is_safe() {
    assert_safe(THREE_TO_ONE_VOTER);
}

#[test]
fn three_to_one_voter_reveals_planted_bugs() {
    assert_found(THREE_TO_ONE_VOTER, Bug::ChangeReportedEarly, Violation::MemberHalted);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_three_to_one_voter_is_safe() {
    assert_safe(Scenario { network_faults: 1, ..THREE_TO_ONE_VOTER });
}

/// A learner that reaches only the old leader is promoted, while the other voters hold an election.
const THREE_TO_FOUR_VOTERS: Scenario = Scenario {
    member_count: 4,
    setup: &[(1, Change(AddLearnerNode, 4), |_| true), (1, Heartbeat, |_| true)],
    scripts: &[&[(&[1], Change(AddNode, 4))], &[(&[2], Campaign)], &[(&[3, 4], Read)]],
    connectivity: |message| is_within(message, &[&[1, 2, 3], &[1, 4]]),
    slow_appliers: &[1],
    milestones: &[
        Milestone::ShortcutWithOtherVoters,
        Milestone::ShortcutRefused,
        Milestone::LeadersWithOtherVoters,
    ],
    ..Scenario::with_voters(3)
};

#[test]
fn three_to_four_voters_is_safe() {
    assert_safe(THREE_TO_FOUR_VOTERS);
}

#[test]
fn three_to_four_voters_reveals_planted_bugs() {
    assert_found(THREE_TO_FOUR_VOTERS, Bug::LearnerConfirmsRead, Violation::StaleRead);
    assert_found(THREE_TO_FOUR_VOTERS, Bug::HalfConfirmsRead, Violation::StaleRead);
}

/// The leader removes member 4. Members 2 and 3 may apply that first, and then form a quorum.
const FOUR_TO_THREE_VOTERS: Scenario = Scenario {
    scripts: &[&[(&[1], Change(RemoveNode, 4))], &[(&[2], Campaign)], &[(&[3, 4], Read)]],
    connectivity: |message| is_within(message, &[&[1, 2, 3], &[1, 4]]),
    slow_appliers: &[1],
    milestones: &[
        Milestone::ShortcutWithOtherVoters,
        Milestone::ShortcutRefused,
        Milestone::LeadersWithOtherVoters,
    ],
    ..Scenario::with_voters(4)
};

#[test]
fn four_to_three_voters_is_safe() {
    assert_safe(FOUR_TO_THREE_VOTERS);
}

#[test]
fn four_to_three_voters_reveals_planted_bugs() {
    assert_found(FOUR_TO_THREE_VOTERS, Bug::HalfConfirmsRead, Violation::StaleRead);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_four_to_three_voters_is_safe() {
    assert_safe(Scenario { slow_appliers: &[1, 2], ..FOUR_TO_THREE_VOTERS });
}

/// Two learners are promoted. Members 1 and 2 are a quorum before that, and the other three
/// afterwards. Member 2 hears nothing of the changes.
const THREE_TO_FIVE_VOTERS: Scenario = Scenario {
    member_count: 5,
    setup: &[
        (1, Change(AddLearnerNode, 4), |_| true),
        (1, Change(AddLearnerNode, 5), |_| true),
        (1, Heartbeat, |_| true),
    ],
    scripts: &[
        &[(&[1], Change(AddNode, 4)), (&[1], Change(AddNode, 5)), (&[3], Campaign)],
        &[(&[2], Read)],
    ],
    connectivity: |message| {
        let is_append = message.kind == MessageKind::App;
        is_within(message, &[&[1, 3, 4], &[3, 5]]) || (is_within(message, &[&[1, 2]]) && !is_append)
    },
    slow_appliers: &[1],
    milestones: &[
        Milestone::ShortcutTaken,
        Milestone::ShortcutRefused,
        Milestone::LeadersWithOtherVoters,
    ],
    ..Scenario::with_voters(3)
};

#[test]
fn three_to_five_voters_is_safe() {
    assert_safe(THREE_TO_FIVE_VOTERS);
}

#[test]
fn three_to_five_voters_reveals_planted_bugs() {
    assert_found(THREE_TO_FIVE_VOTERS, Bug::HalfConfirmsRead, Violation::StaleRead);
    assert_found(THREE_TO_FIVE_VOTERS, Bug::ChangeReportedEarly, Violation::StaleRead);
}
