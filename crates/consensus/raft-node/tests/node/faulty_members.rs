//! An unavailable member turns writes away, and a change of leader loses none.

use mainstay_raft::{Message, MessageKind};
use mainstay_raft_node::{RaftInput, RaftNode, RefuseReason, Unavailability};
use mainstay_types::limits::ITEM_OVERHEAD_BYTES;
use mainstay_types::{Index, MemberId, Term};

use crate::cluster::TestCluster;
use crate::{followers, heartbeat, new_member, payload, propose_each_tick, take_sent_messages};

fn write(id: u64, text: &'static str, patience_ticks: Option<u64>) -> RaftInput {
    RaftInput::Propose { id, data: payload(text), patience_ticks }
}

fn start_cluster() -> TestCluster {
    let mut cluster = TestCluster::with_config(3, |config| config.catchup_entries = 1000);
    cluster.run_ticks(40);
    cluster
}

fn count_applied(cluster: &TestCluster, member: MemberId, text: &'static str) -> usize {
    cluster.applied[&member].iter().filter(|entry| entry.data == payload(text)).count()
}

fn announcing_heartbeat(leader: u64, term: u64) -> RaftInput {
    let RaftInput::Peer(message) = heartbeat(MemberId(leader), Term(term)) else { unreachable!() };
    RaftInput::Peer(Message { reject: true, ..message })
}

fn take_proposals(member: &mut RaftNode) -> Vec<Message> {
    let mut messages = take_sent_messages(member);
    messages.retain(|message| message.kind == MessageKind::Prop);
    messages
}

#[test]
fn leaderless_member_turns_away_queued_and_new_writes_of_impatient_clients() {
    let mut cluster = start_cluster();
    let leader = cluster.leader();
    let [follower, _] = followers(leader);
    cluster.broken_link = Some([leader, follower]);
    cluster.run_ticks(15);
    assert_eq!(cluster.members[&follower].unavailability(), None);

    cluster.feed(follower, write(1, "queued", Some(3)));
    cluster.feed(follower, write(2, "patient", None));
    cluster.run_ticks(7);
    assert_eq!(cluster.members[&follower].unavailability(), Some(Unavailability::NoLeader));
    assert_eq!(cluster.refusals, [(1, RefuseReason::Unavailable)]);

    cluster.feed(follower, write(3, "new", Some(3)));
    cluster.feed(follower, write(4, "held", Some(30)));
    cluster.run_ticks(3);
    assert_eq!(cluster.refusals[1..], [(3, RefuseReason::Unavailable)]);

    cluster.broken_link = None;
    cluster.run_ticks(5);
    assert_eq!(cluster.members[&follower].unavailability(), None);
    let counts =
        ["queued", "patient", "new", "held"].map(|text| count_applied(&cluster, leader, text));
    assert_eq!(counts, [0, 1, 0, 1]);
}

#[test]
fn member_with_stalled_disk_forwards_only_writes_of_patient_clients() {
    let mut cluster = start_cluster();
    let leader = cluster.leader();
    let [follower, _] = followers(leader);
    cluster.stalled_disks.push(follower);
    propose_each_tick(&mut cluster, leader, 13);
    assert_eq!(cluster.members[&follower].unavailability(), Some(Unavailability::Disk));

    cluster.feed(follower, write(100, "impatient", Some(0)));
    cluster.feed(follower, write(101, "patient", None));
    cluster.run_ticks(2);
    assert_eq!(cluster.refusals, [(100, RefuseReason::Unavailable)]);
    assert_eq!(["impatient", "patient"].map(|text| count_applied(&cluster, leader, text)), [0, 1]);
}

#[test]
fn held_and_queued_writes_share_one_size_limit() {
    let mut cluster = TestCluster::with_config(3, |config| {
        config.proposals_waiting_bytes = 2 * ITEM_OVERHEAD_BYTES;
    });
    cluster.run_ticks(40);
    let leader = cluster.leader();
    let [follower, _] = followers(leader);
    cluster.broken_link = Some([leader, follower]);
    cluster.run_ticks(30);
    assert_eq!(cluster.members[&follower].unavailability(), Some(Unavailability::NoLeader));

    cluster.feed(follower, write(1, "queued", None));
    cluster.feed(follower, write(2, "held", Some(30)));
    cluster.feed(follower, write(3, "not held", Some(30)));
    cluster.feed(follower, write(4, "not queued", None));
    cluster.run_ticks(1);

    assert_eq!(cluster.refusals, [(3, RefuseReason::Unavailable), (4, RefuseReason::NoLeader)]);
}

#[test]
fn lagging_applier_makes_member_unavailable_only_without_progress() {
    let mut cluster = start_cluster();
    let leader = cluster.leader();
    let [follower, _] = followers(leader);
    cluster.stalled_appliers.insert(follower, Vec::new());
    propose_each_tick(&mut cluster, leader, 13);
    assert_eq!(cluster.members[&follower].unavailability(), Some(Unavailability::Applier));

    for _ in 0..5 {
        let next_index = cluster.members[&follower].status().applied.next();
        cluster.feed(follower, RaftInput::Applied(next_index));
        cluster.run_ticks(5);
        assert_eq!(cluster.members[&follower].unavailability(), None);
    }
}

#[test]
fn follower_without_clients_notices_that_entries_do_not_arrive() {
    let mut cluster = start_cluster();
    let leader = cluster.leader();
    let [follower, _] = followers(leader);
    cluster.starved_member = Some(follower);
    cluster.run_ticks(50);
    assert_eq!(cluster.members[&follower].unavailability(), None, "nothing is missing yet");

    cluster.feed(leader, write(1, "large", None));
    cluster.run_ticks(22);
    assert_eq!(cluster.members[&follower].unavailability(), Some(Unavailability::Replication));

    cluster.starved_member = None;
    cluster.run_ticks(2);
    assert_eq!(cluster.members[&follower].unavailability(), None);
}

#[test]
fn follower_that_leader_cannot_hear_stays_unavailable_until_leader_responds() {
    let mut cluster = start_cluster();
    let leader = cluster.leader();
    let [follower, _] = followers(leader);
    cluster.mute_member = Some(follower);
    cluster.run_ticks(22);
    assert_eq!(cluster.members[&follower].unavailability(), Some(Unavailability::Replication));

    cluster.broken_link = Some([leader, follower]);
    for _ in 0..30 {
        cluster.run_ticks(1);
        assert!(cluster.members[&follower].unavailability().is_some());
    }
    assert_eq!(cluster.members[&follower].unavailability(), Some(Unavailability::NoLeader));

    cluster.mute_member = None;
    cluster.broken_link = None;
    cluster.run_ticks(3);
    assert_eq!(cluster.members[&follower].unavailability(), None);
}

#[test]
fn stall_keeps_its_first_reason_until_entry_is_applied() {
    let mut cluster = start_cluster();
    let leader = cluster.leader();
    let [follower, _] = followers(leader);
    cluster.stalled_disks.push(follower);
    cluster.stalled_appliers.insert(follower, Vec::new());
    propose_each_tick(&mut cluster, leader, 13);

    cluster.feed(follower, RaftInput::Persisted(cluster.last_stalled_writes[&follower]));
    cluster.run_ticks(1);
    assert_eq!(cluster.members[&follower].unavailability(), Some(Unavailability::Disk));
}

#[test]
fn reads_queue_no_further_messages_behind_stalled_disk() {
    let mut cluster = start_cluster();
    let leader = cluster.leader();
    let [follower, _] = followers(leader);
    cluster.stalled_disks.push(follower);
    propose_each_tick(&mut cluster, leader, 13);
    cluster.run_ticks(2);

    let message_count = cluster.stalled_message_count;
    for ctx in 1..=1_000 {
        cluster.feed(leader, RaftInput::ReadIndex(ctx));
        cluster.run_ticks(1);
    }
    assert_eq!(cluster.stalled_message_count, message_count);
}

#[test]
fn members_stay_available_when_all_disks_stall() {
    let mut cluster = start_cluster();
    let leader = cluster.leader();
    cluster.stalled_disks.extend(cluster.members.keys());
    propose_each_tick(&mut cluster, leader, 40);
    assert!(cluster.members.values().all(|member| member.unavailability().is_none()));
}

#[test]
fn write_forwarded_to_silent_leader_is_applied_once_under_next_leader() {
    let mut cluster = start_cluster();
    let old_leader = cluster.leader();
    let [follower, _] = followers(old_leader);
    cluster.feed(follower, write(1, "write", None));
    let delayed_proposal = cluster.in_flight.pop_back().expect("the write is forwarded");

    cluster.offline_members.push(old_leader);
    cluster.run_ticks(20);
    assert_eq!(count_applied(&cluster, follower, "write"), 1);

    cluster.offline_members.clear();
    cluster.run_ticks(5);
    cluster.in_flight.push_back(delayed_proposal);
    cluster.run_ticks(5);
    assert_eq!(count_applied(&cluster, follower, "write"), 1);
}

#[test]
fn abandoned_write_is_not_proposed_again() {
    let mut cluster = start_cluster();
    let old_leader = cluster.leader();
    let [follower, _] = followers(old_leader);
    cluster.offline_members.push(old_leader);
    cluster.feed(follower, write(1, "write", None));

    let member = cluster.members.get_mut(&follower).expect("the member exists");
    member.drop_abandoned_proposals(|id| id == 1);
    cluster.run_ticks(30);
    assert_eq!(count_applied(&cluster, follower, "write"), 0);
}

#[test]
fn proposal_has_term_only_if_leader_of_that_term_has_announced_check() {
    let mut member = new_member(3, |_| {});
    member.feed(announcing_heartbeat(2, 5));
    member.feed(write(1, "bound", None));
    // The leader changes before the flush. The new one runs upstream etcd.
    member.feed(heartbeat(MemberId(3), Term(6)));
    member.feed(write(2, "unbound", None));

    let proposals = take_proposals(&mut member);
    let headers: Vec<_> =
        proposals.iter().map(|message| (message.to, message.term, message.commit)).collect();
    assert_eq!(headers, [(MemberId(2), Term(5), Index(0)), (MemberId(3), Term(0), Index(0))]);
}

#[test]
fn unsent_bound_proposal_is_sent_again_once() {
    let mut member = new_member(3, |_| {});
    member.feed(announcing_heartbeat(2, 5));
    member.feed(write(1, "write", None));
    let first_attempt = take_proposals(&mut member).remove(0);

    member.feed(RaftInput::ReturnUnsent(first_attempt.clone()));
    assert_eq!(take_proposals(&mut member), [], "the retry waits for a tick");
    member.feed(announcing_heartbeat(3, 6));
    member.feed(RaftInput::Tick);
    let second_attempt = Message { to: MemberId(3), term: Term(6), ..first_attempt.clone() };
    assert_eq!(take_proposals(&mut member), [second_attempt]);

    // A late report about the first attempt says nothing about the second.
    member.feed(RaftInput::ReturnUnsent(first_attempt));
    member.feed(RaftInput::Tick);
    assert_eq!(take_proposals(&mut member), []);
}

/// Its connections are probably dead, and the same leader would never see the proposal.
#[test]
fn resumed_follower_holds_proposal_for_two_ticks() {
    let mut cluster = TestCluster::new(3);
    cluster.run_ticks(40);
    let [follower_id, _] = followers(cluster.leader());
    let follower = cluster.members.get_mut(&follower_id).expect("the member exists");
    let has_forwarded = |follower: &mut RaftNode| {
        take_sent_messages(follower).iter().any(|message| message.kind == MessageKind::Prop)
    };

    follower.feed(RaftInput::Resumed);
    follower.feed(write(1, "x", None));
    follower.feed(RaftInput::Tick);
    assert!(!has_forwarded(follower));

    follower.feed(RaftInput::Tick);
    assert!(has_forwarded(follower));
}
