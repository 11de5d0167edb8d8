//! A member proposes a write again after a change of leader, and it is never executed twice.

use mainstay_raft::MessageKind;

use super::{assert_found, assert_safe};
use crate::bug::Bug;
use crate::properties::{Milestone, Violation};
use crate::scenario::Event::{Campaign, Heartbeat, Request, Restart, Transfer};
use crate::scenario::Scenario;

/// The old leader, the new leader or the third member gets a write during an election.
const WRITE_DURING_ELECTION: Scenario = Scenario {
    scripts: &[&[(&[1, 2, 3], Request)], &[(&[2], Campaign)]],
    network_faults: 1,
    milestones: &[Milestone::WriteProposedAgain, Milestone::OutdatedProposal],
    ..Scenario::with_voters(3)
};

#[test]
fn write_during_election_is_safe() {
    assert_safe(WRITE_DURING_ELECTION);
}

#[test]
fn write_during_election_reveals_planted_bugs() {
    assert_found(WRITE_DURING_ELECTION, Bug::TermUnchecked, Violation::ExecutedTwice);
    assert_found(WRITE_DURING_ELECTION, Bug::RetryAtLeaderChange, Violation::ExecutedTwice);
    assert_found(WRITE_DURING_ELECTION, Bug::RetryBeforeReply, Violation::ExecutedTwice);
    assert_found(WRITE_DURING_ELECTION, Bug::ProposalToFollower, Violation::ProposalMisdirected);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_write_during_election_is_safe() {
    assert_safe(Scenario { slow_disks: &[3], slow_appliers: &[3], ..WRITE_DURING_ELECTION });
}

/// The leader queues a write while it transfers its leadership.
const WRITE_DURING_TRANSFER: Scenario = Scenario {
    scripts: &[&[(&[2, 3], Request)], &[(&[1], Transfer(2))]],
    milestones: &[Milestone::WriteProposedAgain, Milestone::OutdatedProposal],
    ..Scenario::with_voters(3)
};

#[test]
fn write_during_transfer_is_safe() {
    assert_safe(WRITE_DURING_TRANSFER);
}

#[test]
fn write_during_transfer_reveals_planted_bugs() {
    assert_found(WRITE_DURING_TRANSFER, Bug::TermCheckedOnArrival, Violation::ExecutedTwice);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_write_during_transfer_is_safe() {
    assert_safe(Scenario { network_faults: 2, ..WRITE_DURING_TRANSFER });
}

/// The leader restarts and is elected again, so that it can get both copies of a write.
const WRITE_TO_RETURNING_LEADER: Scenario = Scenario {
    scripts: &[&[(&[3], Request)], &[(&[1], Restart), (&[1], Campaign)]],
    network_faults: 1,
    milestones: &[Milestone::WriteProposedAgain, Milestone::OutdatedProposal],
    ..Scenario::with_voters(3)
};

#[test]
fn write_to_returning_leader_is_safe() {
    assert_safe(WRITE_TO_RETURNING_LEADER);
}

#[test]
fn write_to_returning_leader_reveals_planted_bugs() {
    assert_found(WRITE_TO_RETURNING_LEADER, Bug::TermUnchecked, Violation::ExecutedTwice);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_write_to_returning_leader_is_safe() {
    assert_safe(Scenario { slow_disks: &[1], ..WRITE_TO_RETURNING_LEADER });
}

/// Member 3 gets no entries from the old leader, so the new leader's snapshot may hide its write.
const WRITE_BEFORE_SNAPSHOT: Scenario = Scenario {
    scripts: &[&[(&[3], Request)], &[(&[2], Campaign), (&[2], Heartbeat)]],
    connectivity: |message| {
        let is_old_append = message.kind == MessageKind::App && message.from.0 == 1;
        !(is_old_append && message.to.0 == 3)
    },
    compacts_logs: true,
    milestones: &[Milestone::SnapshotDuringWrite, Milestone::WriteProposedAgain],
    ..Scenario::with_voters(3)
};

#[test]
fn write_before_snapshot_is_safe() {
    assert_safe(WRITE_BEFORE_SNAPSHOT);
}

#[test]
fn write_before_snapshot_reveals_planted_bugs() {
    assert_found(WRITE_BEFORE_SNAPSHOT, Bug::RetryAfterSnapshot, Violation::ExecutedTwice);
}

#[test]
#[ignore = "soak: larger bounds"]
fn soak_write_before_snapshot_is_safe() {
    assert_safe(Scenario { network_faults: 1, slow_disks: &[3], ..WRITE_BEFORE_SNAPSHOT });
}
