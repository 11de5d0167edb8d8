//! A member loses the end of its log, and with it votes and acknowledged entries.

use mainstay_raft::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};

use super::{assert_found, assert_safe};
use crate::bug::Bug;
use crate::properties::{Milestone, Violation};
use crate::scenario::Event::{
    Campaign, Change, CommitDb, Heartbeat, LoseLog, Read, Repair, Restart, Write,
};
use crate::scenario::{Scenario, is_within};

/// The leader or a follower loses an entry that member 3 may lack. Member 3 campaigns twice.
const LOSING_ENTRY: Scenario = Scenario {
    scripts: &[
        &[(&[1], Write)],
        &[(&[1, 2], LoseLog), (&[1, 2], Repair)],
        &[(&[3], Campaign), (&[3], Campaign)],
    ],
    milestones: &[Milestone::VoteWithheld],
    ..Scenario::with_voters(3)
};

#[test]
fn losing_entry_is_safe() {
    assert_safe(LOSING_ENTRY);
}

#[test]
fn losing_entry_reveals_planted_bugs() {
    assert_found(LOSING_ENTRY, Bug::PromisesForgotten, Violation::CommittedEntryLost);
    assert_found(LOSING_ENTRY, Bug::VoteBeforeCatchUp, Violation::CommittedEntryLost);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_losing_entry_is_safe() {
    assert_safe(Scenario { network_faults: 1, ..LOSING_ENTRY });
}

/// Member 1 loses its vote, while the other two campaign.
const LOSING_VOTE: Scenario = Scenario {
    scripts: &[&[(&[1], LoseLog), (&[1], Repair)], &[(&[2], Campaign)], &[(&[3], Campaign)]],
    network_faults: 1,
    milestones: &[Milestone::VoteWithheld, Milestone::VoteAfterCatchUp],
    ..Scenario::with_voters(3)
};

#[test]
fn losing_vote_is_safe() {
    assert_safe(LOSING_VOTE);
}

#[test]
fn losing_vote_reveals_planted_bugs() {
    assert_found(LOSING_VOTE, Bug::PromisesForgotten, Violation::TwoLeaders);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_losing_vote_is_safe() {
    assert_safe(Scenario { slow_disks: &[1], ..LOSING_VOTE });
}

/// Member 2 forgets the term of a new leader, of which the old leader knows nothing.
const LOSING_TERM: Scenario = Scenario {
    scripts: &[
        &[(&[2], CommitDb), (&[2], LoseLog), (&[2], Repair), (&[2], Restart)],
        &[(&[1], Write)],
        &[(&[3], Campaign), (&[3], Campaign)],
    ],
    connectivity: |message| is_within(message, &[&[1, 2], &[2, 3]]),
    network_faults: 2,
    milestones: &[Milestone::VoteWithheld],
    ..Scenario::with_voters(3)
};

#[test]
fn losing_term_is_safe() {
    assert_safe(LOSING_TERM);
}

#[test]
fn losing_term_reveals_planted_bugs() {
    assert_found(LOSING_TERM, Bug::TermNotRaised, Violation::CommittedEntryLost);
}

/// Member 2 forgets its vote for member 5, which is two terms ahead of the others.
const LOSING_VOTE_AMONG_FIVE: Scenario = Scenario {
    setup: &[(5, Campaign, |_| false), (1, Restart, |_| true)],
    scripts: &[&[(&[5], Campaign)], &[(&[2], LoseLog), (&[2], Repair)], &[(&[1], Campaign)]],
    connectivity: |message| is_within(message, &[&[1, 2, 3, 4], &[2, 4, 5]]),
    milestones: &[Milestone::VoteWithheld],
    ..Scenario::with_voters(5)
};

#[test]
fn losing_vote_among_five_is_safe() {
    assert_safe(LOSING_VOTE_AMONG_FIVE);
}

#[test]
fn losing_vote_among_five_reveals_planted_bugs() {
    assert_found(LOSING_VOTE_AMONG_FIVE, Bug::LowestReportedTerm, Violation::CommittedEntryLost);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_losing_vote_among_five_is_safe() {
    assert_safe(Scenario { network_faults: 1, ..LOSING_VOTE_AMONG_FIVE });
}

/// Member 1 falls back to a database in which it is the only member.
const LOSING_ALL_PEERS: Scenario = Scenario {
    member_count: 3,
    setup: &[(1, Change(AddNode, 2), |_| true), (1, Change(AddNode, 3), |_| true)],
    scripts: &[
        &[(&[1], LoseLog), (&[1], Repair)],
        &[(&[2], Campaign), (&[1, 2], Campaign)],
        &[(&[1, 3], Read)],
    ],
    milestones: &[Milestone::VoteWithheld, Milestone::ConfirmedRead],
    ..Scenario::with_voters(1)
};

#[test]
fn losing_all_peers_is_safe() {
    assert_safe(LOSING_ALL_PEERS);
}

#[test]
fn losing_all_peers_reveals_planted_bugs() {
    assert_found(LOSING_ALL_PEERS, Bug::VoteBeforeCatchUp, Violation::CommittedEntryLost);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_losing_all_peers_is_safe() {
    assert_safe(Scenario { network_faults: 1, ..LOSING_ALL_PEERS });
}

/// Member 2 forgets a promotion, and would form a quorum of the old voters with member 3.
const LOSING_PROMOTION: Scenario = Scenario {
    member_count: 4,
    setup: &[(1, Change(AddLearnerNode, 4), |_| true), (1, Heartbeat, |_| true)],
    scripts: &[
        &[(&[1], Change(AddNode, 4))],
        &[(&[2], LoseLog), (&[2], Repair)],
        &[(&[3], Campaign), (&[3], Campaign)],
    ],
    connectivity: |message| is_within(message, &[&[1, 2, 3], &[1, 4]]),
    milestones: &[Milestone::VoteWithheld],
    ..Scenario::with_voters(3)
};

#[test]
fn losing_promotion_is_safe() {
    assert_safe(LOSING_PROMOTION);
}

#[test]
fn losing_promotion_reveals_planted_bugs() {
    assert_found(LOSING_PROMOTION, Bug::VoteBeforeCatchUp, Violation::CommittedEntryLost);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_losing_promotion_is_safe() {
    assert_safe(Scenario { network_faults: 1, ..LOSING_PROMOTION });
}

/// Member 4 campaigns, unaware that its removal is committed. The repair of member 2 does not ask
/// it for its term, so member 3 must ignore it, even after a restart.
const LOSING_VOTE_FOR_REMOVED_MEMBER: Scenario = Scenario {
    setup: &[
        (1, Change(RemoveNode, 4), |message| message.to.0 != 4 || !message.entries.is_empty()),
        (4, Campaign, |_| false),
        (1, Restart, |_| true),
    ],
    scripts: &[
        &[(&[4], Campaign)],
        &[(&[2], LoseLog), (&[2], Repair)],
        &[(&[3], Restart)],
        &[(&[1], Campaign)],
    ],
    connectivity: |message| is_within(message, &[&[1, 2, 3], &[2, 3, 4]]),
    slow_appliers: &[3],
    milestones: &[Milestone::RemovedMemberIgnored],
    ..Scenario::with_voters(4)
};

#[test]
fn losing_vote_for_removed_member_is_safe() {
    assert_safe(LOSING_VOTE_FOR_REMOVED_MEMBER);
}

#[test]
fn losing_vote_for_removed_member_reveals_planted_bugs() {
    assert_found(
        LOSING_VOTE_FOR_REMOVED_MEMBER,
        Bug::ReportBeforeDbCommit,
        Violation::CommittedEntryLost,
    );
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_losing_vote_for_removed_member_is_safe() {
    assert_safe(Scenario { network_faults: 1, ..LOSING_VOTE_FOR_REMOVED_MEMBER });
}
