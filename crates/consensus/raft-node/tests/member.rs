//! The member state machine, alone and in a cluster of three.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use mainstay_raft::{
    ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState, LogStart, Mark, Message,
    MessageKind, Role, Snapshot,
};
use mainstay_raft_node::{Effect, Input, MemberConfig, MemberCore, RefuseReason};
use mainstay_types::limits::ITEM_OVERHEAD_BYTES;
use mainstay_types::{Index, MemberId, Term};

const ME: MemberId = MemberId(1);

fn voters(count: u64) -> ConfState {
    ConfState { voters: (1..=count).map(MemberId).collect(), ..ConfState::default() }
}

fn member(count: u64, configure: impl Fn(&mut MemberConfig)) -> MemberCore {
    let mut config = MemberConfig::new(ME);
    configure(&mut config);
    MemberCore::new(config, HardState::default(), voters(count), LogStart::default())
        .expect("it fits")
}

fn data(text: &str) -> Bytes {
    Bytes::from(text.to_owned())
}

/// Executes effects of storage until none is left. Returns all other effects.
fn complete_storage(member: &mut MemberCore) -> Vec<Effect> {
    let mut rest = Vec::new();
    loop {
        let mut effects = Vec::new();
        member.flush(&mut effects);
        if effects.is_empty() {
            return rest;
        }
        for effect in effects {
            match effect {
                Effect::Persist { mark, .. } => member.feed(Input::Persisted(mark)),
                Effect::Apply(entries) => {
                    let last = entries.last().expect("never empty").index;
                    member.feed(Input::Applied(last));
                }
                other => rest.push(other),
            }
        }
    }
}

fn new_leader(configure: impl Fn(&mut MemberConfig)) -> MemberCore {
    let mut member = member(1, configure);
    complete_storage(&mut member);
    assert!(member.is_lone_leader());
    member
}

#[test]
fn a_lone_voter_leads_after_one_write() {
    let mut member = member(1, |_| {});
    let mut effects = Vec::new();
    member.flush(&mut effects);
    let [Effect::LeaderChanged { .. } | Effect::Persist { .. }] = effects.as_slice() else {
        panic!("{effects:?}");
    };
    member.feed(Input::Persisted(Mark(1)));
    assert_eq!(member.status().role, Role::Leader);
    assert!(!member.is_lone_leader(), "nothing of its term is committed");
    let rest = complete_storage(&mut member);
    assert!(
        matches!(rest.as_slice(), [Effect::LeaderChanged { leader: Some(ME), .. }]),
        "{rest:?}"
    );
    assert!(member.is_lone_leader());
}

#[test]
fn a_turn_of_proposals_is_one_persist() {
    let mut member = new_leader(|_| {});
    for id in 0..100 {
        member.feed(Input::Propose { id, data: data("x") });
    }
    let mut effects = Vec::new();
    member.flush(&mut effects);
    let [Effect::Persist { entries, must_sync: true, mark, .. }] = effects.as_slice() else {
        panic!("{effects:?}");
    };
    assert_eq!(entries.len(), 100);
    member.feed(Input::Persisted(*mark));
    effects.clear();
    member.flush(&mut effects);
    let [Effect::Apply(entries)] = effects.as_slice() else { panic!("{effects:?}") };
    assert_eq!(entries.len(), 100);
}

#[test]
fn snapshots_come_when_enough_was_applied_and_one_at_a_time() {
    let mut member = new_leader(|config| {
        config.snapshot_count = 10;
        config.catchup_entries = 5;
    });
    let mut taken = Vec::new();
    for id in 0..400 {
        member.feed(Input::Propose { id, data: data("x") });
        for effect in complete_storage(&mut member) {
            match effect {
                Effect::TakeSnapshot { index } => taken.push(index),
                other => panic!("{other:?}"),
            }
        }
        // The first snapshot is reported late.
        if taken.len() > 1 || id == 30 {
            let index = *taken.last().expect("it was asked for");
            member.feed(Input::SnapshotTaken { index });
            let released = complete_storage(&mut member);
            assert!(matches!(released.as_slice(), [Effect::ReleaseLog { to }] if *to == index));
        }
    }
    assert_eq!(taken[0], Index(11));
    assert!(taken[1] > Index(31), "not before the first was done: {taken:?}");
    assert!(taken.windows(2).all(|pair| pair[1].0 >= pair[0].0 + 11), "{taken:?}");
    let status = member.status();
    assert!(status.first > Index(250) && status.last.0 - status.first.0 >= 5, "{status:?}");
}

#[test]
fn proposals_are_refused_when_apply_lags() {
    let mut member = new_leader(|config| config.apply_backlog_max = 10);
    for id in 0..12 {
        member.feed(Input::Propose { id, data: data("x") });
    }
    // Durable and committed, but not applied.
    let mut effects = Vec::new();
    member.flush(&mut effects);
    let Some(Effect::Persist { mark, .. }) = effects.first() else { panic!("{effects:?}") };
    member.feed(Input::Persisted(*mark));
    member.feed(Input::Propose { id: 99, data: data("y") });
    effects.clear();
    member.flush(&mut effects);
    let refused = Effect::Refuse { id: 99, reason: RefuseReason::ApplyBacklog };
    assert_eq!(format!("{:?}", effects[0]), format!("{refused:?}"));
}

#[test]
fn proposals_wait_for_a_leader_but_not_forever() {
    let mut member = member(3, |config| {
        config.proposal_timeout_ticks = 3;
        config.proposals_waiting_bytes = 2 * ITEM_OVERHEAD_BYTES;
    });
    for id in 1..=3 {
        member.feed(Input::Propose { id, data: data("x") });
    }
    let refusals = |effects: Vec<Effect>| -> Vec<u64> {
        let id = |effect| match effect {
            Effect::Refuse { id, reason: RefuseReason::NoLeader } => Some(id),
            _ => None,
        };
        effects.into_iter().filter_map(id).collect()
    };
    assert_eq!(refusals(complete_storage(&mut member)), [3], "no room");
    member.feed(Input::Tick);
    member.feed(Input::Tick);
    assert!(refusals(complete_storage(&mut member)).is_empty());
    member.feed(Input::Tick);
    assert_eq!(refusals(complete_storage(&mut member)), [1, 2]);
    // Once there is a leader, waiting proposals are forwarded to it.
    member.feed(Input::Propose { id: 4, data: data("z") });
    let kind = mainstay_raft::MessageKind::Heartbeat;
    let beat = Message { kind, from: MemberId(2), to: ME, term: Term(5), ..Message::default() };
    member.feed(Input::Peer(beat));
    let sent: Vec<Message> = complete_storage(&mut member)
        .into_iter()
        .filter_map(
            |effect| if let Effect::Send(messages) = effect { Some(messages) } else { None },
        )
        .flatten()
        .collect();
    assert!(sent.iter().any(|m| m.entries.iter().any(|entry| entry.data == "z")), "{sent:?}");
}

#[test]
fn a_peers_nonsense_is_told() {
    let mut member = new_leader(|_| {});
    let kind = mainstay_raft::MessageKind::Hup;
    member.feed(Input::Peer(Message { kind, from: MemberId(2), ..Message::default() }));
    assert!(matches!(complete_storage(&mut member).as_slice(), [Effect::Ignored { .. }]));
}

#[test]
fn a_lone_leader_reads_at_once() {
    let mut member = new_leader(|config| config.read_epoch = u64::MAX - 1);
    member.feed(Input::Propose { id: 1, data: data("x") });
    complete_storage(&mut member);
    member.feed(Input::ReadIndex(7));
    let effects = complete_storage(&mut member);
    assert!(
        matches!(effects.as_slice(), [Effect::ReadReady { ctx: 7, index: Index(2) }]),
        "{effects:?}"
    );
}

#[test]
fn a_change_and_its_refusal_by_the_state_machine() {
    let mut member = new_leader(|_| {});
    let change = ConfChange {
        kind: ConfChangeKind::AddLearnerNode,
        node: MemberId(2),
        ..ConfChange::default()
    };
    member.feed(Input::ProposeConfChange { id: 1, change: change.clone() });
    complete_storage(&mut member);
    // The state machine refuses the change, so raft gets a no-op.
    let index = Index(2);
    let refused = ConfChange { node: MemberId::NONE, ..change.clone() };
    member.feed(Input::ConfChangeApplied { index, change: refused });
    assert_eq!(member.conf_state(), voters(1));
    member.feed(Input::ConfChangeApplied { index, change });
    assert_eq!(member.conf_state().learners, [MemberId(2)]);
}

#[test]
fn a_change_that_is_applied_late_does_not_alter_the_voters_of_a_snapshot() {
    let mut member = member(2, |_| {});
    let index = Index(50);
    let term = Term(3);
    let snapshot = Snapshot { index, term, conf_state: voters(3), data: Bytes::new() };
    let kind = MessageKind::Snap;
    let from = MemberId(2);
    let snapshot = Some(Box::new(snapshot));
    member.feed(Input::Peer(Message { kind, from, to: ME, term, snapshot, ..Message::default() }));
    let kind = ConfChangeKind::AddLearnerNode;
    let change = ConfChange { kind, node: MemberId(3), ..ConfChange::default() };
    member.feed(Input::ConfChangeApplied { index: Index(7), change });
    assert_eq!(member.conf_state(), voters(3));
}

/// Limit of the unapplied entries in a [`TestCluster`].
const BACKLOG_BYTES: u64 = 1 << 20;

#[test]
fn a_quorum_whose_appliers_lag_makes_proposals_wait_and_loses_none() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let large = Bytes::from(vec![7; 100_000]);
    net.lagging = (1..=3).map(MemberId).filter(|id| *id != leader).map(|id| (id, vec![])).collect();
    for id in 0..40 {
        net.feed(leader, Input::Propose { id, data: large.clone() });
        net.run(1);
    }
    assert!(net.members.values().all(|member| member.memory().unapplied < 2 * BACKLOG_BYTES));
    assert!(net.members[&leader].memory().proposals > BACKLOG_BYTES);
    for (id, entries) in std::mem::take(&mut net.lagging) {
        net.execute_effect(id, Effect::Apply(entries));
    }
    net.run(20);
    assert_eq!(net.refused, []);
    assert_eq!(net.applied[&leader].iter().filter(|entry| entry.data == large).count(), 40);
}

/// A rejection would make the leader send the dropped entries again after every heartbeat.
#[test]
fn a_follower_with_a_full_backlog_rejects_nothing_until_it_has_room() {
    let mut member = member(3, |config| config.raft.max_unapplied_bytes = 100);
    let kind = MessageKind::App;
    let from = MemberId(2);
    let term = Term(1);
    let append = Message { kind, from, to: ME, term, ..Message::default() };
    let large = Entry { term, index: Index(1), data: vec![7; 200].into(), ..Entry::default() };
    member.feed(Input::Peer(Message { entries: vec![large], commit: Index(1), ..append.clone() }));
    let rejections = |member: &mut MemberCore| {
        member.feed(Input::Peer(Message { index: Index(5), log_term: term, ..append.clone() }));
        let mut effects = Vec::new();
        member.flush(&mut effects);
        let messages = effects.into_iter().flat_map(|effect| match effect {
            Effect::Send(messages) | Effect::Persist { then_send: messages, .. } => messages,
            _ => Vec::new(),
        });
        messages.filter(|message| message.reject).count()
    };
    assert_eq!(rejections(&mut member), 0);
    member.feed(Input::Persisted(Mark(1)));
    complete_storage(&mut member);
    assert_eq!(rejections(&mut member), 1);
}

#[test]
fn large_entries_leave_memory_before_their_number_says_so() {
    let mut member = new_leader(|config| config.catchup_bytes = 10_000);
    for id in 0..20 {
        member.feed(Input::Propose { id, data: Bytes::from(vec![7; 4_000]) });
        complete_storage(&mut member);
    }
    assert_eq!(member.memory().applied, 2 * (4_000 + ITEM_OVERHEAD_BYTES));
}

fn removal(node: MemberId) -> ConfChange {
    ConfChange { kind: ConfChangeKind::RemoveNode, node, ..ConfChange::default() }
}

/// The removed member stops. A leader that forgot the commit in a crash would need its vote.
#[test]
fn a_removal_takes_effect_nowhere_before_the_leader_has_synced_its_commit() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let removed = (1..=3).map(MemberId).find(|id| *id != leader).expect("three members");
    net.stuck.push(leader);
    net.feed(leader, Input::ProposeConfChange { id: 5, change: removal(removed) });
    net.run(8);
    let status = net.members[&leader].status();
    assert_eq!(status.commit, status.last, "the followers are a quorum");
    assert!(net.members.values().all(|member| member.conf_state() == voters(3)));
}

#[test]
fn a_start_knows_that_a_change_before_another_one_is_committed() {
    let change = |index, node| Entry {
        term: Term(2),
        index: Index(index),
        kind: EntryKind::ConfChange,
        data: removal(MemberId(node)).encode(),
    };
    let start = LogStart { entries: vec![change(1, 5), change(2, 4)], ..LogStart::default() };
    let state = HardState { term: Term(2), ..HardState::default() };
    let member = MemberCore::new(MemberConfig::new(ME), state, voters(5), start).expect("it fits");
    assert_eq!(member.status().commit, Index(1));
}

#[test]
fn proposals_during_a_transfer_are_kept_for_the_next_leader() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    net.down.extend((1..=3).map(MemberId).filter(|id| *id != leader));
    let to = net.down[0];
    net.feed(leader, Input::TransferLeader(to));
    net.feed(leader, Input::Propose { id: 5, data: data("kept") });
    assert_eq!(net.refused, [], "neither refused nor lost");
    net.down.clear();
    net.run(40);
    let kept = |entries: &Vec<Entry>| entries.iter().filter(|e| e.data == data("kept")).count();
    assert!(net.applied.values().all(|entries| kept(entries) == 1), "applied once everywhere");
}

/// A leader whose disk hangs would delay every write, even if the others have stored it. A member
/// applies only entries that are in its own log.
#[test]
fn a_leader_whose_disk_hangs_at_the_commit_of_a_change_hands_over() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let kind = ConfChangeKind::AddLearnerNode;
    let change = ConfChange { kind, node: MemberId(9), ..ConfChange::default() };
    net.down.push(MemberId(9));
    net.feed(leader, Input::ProposeConfChange { id: 5, change });
    net.stuck.push(leader);
    net.run(40);
    assert_ne!(net.leader(), leader);
    assert_eq!(net.members[&net.leader()].conf_state().learners, [MemberId(9)]);
}

#[test]
fn one_of_two_voters_keeps_leading_until_its_own_removal_is_applied() {
    let mut net = TestCluster::new(2);
    net.run(40);
    let leader = net.leader();
    net.lagging.insert(leader, Vec::new());
    net.feed(leader, Input::ProposeConfChange { id: 5, change: removal(leader) });
    let other = MemberId(3 - leader.0);
    net.feed(leader, Input::TransferLeader(other));
    assert_eq!(net.members[&leader].status().transferee, None);
    net.run(5);
    assert!(net.members[&other].is_lone_leader());
}

#[test]
fn one_of_two_voters_hands_over_while_another_change_waits_for_its_applier() {
    let mut net = TestCluster::new(2);
    net.run(40);
    let leader = net.leader();
    let kind = ConfChangeKind::AddLearnerNode;
    net.lagging.insert(leader, Vec::new());
    net.down.push(MemberId(9));
    let change = ConfChange { kind, node: MemberId(9), ..ConfChange::default() };
    net.feed(leader, Input::ProposeConfChange { id: 5, change });
    net.run(5);
    net.feed(leader, Input::TransferLeader(MemberId(3 - leader.0)));
    net.run(5);
    assert_ne!(net.leader(), leader);
}

fn followers(leader: MemberId) -> [MemberId; 2] {
    [leader.0 % 3 + 1, (leader.0 + 1) % 3 + 1].map(MemberId)
}

/// Runs `ticks` ticks, with a proposal to `member` before each.
fn write_for(net: &mut TestCluster, member: MemberId, ticks: u64) {
    for id in 0..ticks {
        net.feed(member, Input::Propose { id, data: data("x") });
        net.run(1);
    }
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_although_it_hears_one_follower_only() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let [near, far] = followers(leader);
    net.cut = Some([leader, far]);
    net.run(30);
    net.stuck.push(leader);
    write_for(&mut net, near, 15);
    assert_eq!(net.leader(), near);
    assert_eq!(net.applied[&far].iter().filter(|entry| entry.data == data("x")).count(), 15);
}

#[test]
fn a_leader_whose_disk_is_needed_for_the_election_of_a_successor_stays() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let [near, far] = followers(leader);
    let term = net.members[&leader].status().term;
    net.down.push(far);
    net.run(30);
    net.stuck.push(leader);
    write_for(&mut net, near, 60);
    assert_eq!((net.leader(), net.members[&near].status().term), (leader, term));
}

#[test]
fn a_leader_that_was_paused_passes_the_first_proposals_to_its_successor() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let paused = net.leader();
    net.down.push(paused);
    let frozen = net.members.remove(&paused).expect("it exists");
    net.run(40);
    net.members.insert(paused, frozen);
    net.down.clear();
    net.feed(paused, Input::Resumed);
    net.feed(paused, Input::Propose { id: 1, data: data("x") });
    net.run(5);
    assert!(net.applied[&paused].iter().any(|entry| entry.data == data("x")));
}

#[test]
fn a_follower_whose_disk_hangs_does_not_campaign() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let [slow, _] = followers(leader);
    net.stuck.push(slow);
    write_for(&mut net, leader, 1);
    net.down.push(leader);
    for _ in 0..40 {
        net.run(1);
        assert_eq!(net.members[&slow].status().role, Role::Follower);
    }
}

#[test]
fn a_stall_of_all_disks_moves_no_leader_even_if_the_followers_stall_later() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    net.stuck.push(leader);
    write_for(&mut net, leader, 3);
    net.stuck.extend(followers(leader));
    for _ in 0..60 {
        write_for(&mut net, leader, 1);
        let status = net.members[&leader].status();
        assert_eq!((status.role, status.transferee), (Role::Leader, None));
    }
}

#[test]
fn a_leader_whose_applier_lags_hands_over_only_to_a_voter_whose_applier_does_not() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let [_, fit] = followers(leader);
    net.lagging.extend((1..=3).map(|id| (MemberId(id), Vec::new())));
    write_for(&mut net, leader, 1);
    net.run(60);
    assert_eq!(net.leader(), leader, "the entry is slow on every member");
    let entries = net.lagging.remove(&fit).expect("it has lagged");
    net.execute_effect(fit, Effect::Apply(entries));
    net.run(13);
    assert_eq!(net.leader(), fit);
}

#[test]
fn only_the_leader_finds_that_a_full_disk_is_needed() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let [full, healthy] = followers(leader);
    let findings = |net: &mut TestCluster| {
        net.run(12);
        [leader, full].map(|id| net.members[&id].needs_full_disk())
    };
    net.feed(full, Input::DiskFull(true));
    net.cut = Some([full, healthy]);
    assert_eq!(findings(&mut net), [Some(false), None]);
    net.down.push(healthy);
    assert_eq!(findings(&mut net), [Some(true), None]);
    net.feed(full, Input::DiskFull(false));
    assert_eq!(findings(&mut net), [Some(false), None]);
}

#[test]
fn a_member_with_a_longer_election_timeout_campaigns_later() {
    let mut net = TestCluster::configured(3, |config| {
        config.raft.election_tick = if config.raft.id == ME { 15 } else { 10 };
    });
    net.run(40);
    let leader = net.leader();
    net.down.push(leader);
    followers(leader).into_iter().for_each(|id| net.feed(id, Input::PeerExited(leader)));
    net.run(3);
    let other = MemberId(5 - leader.0);
    assert_eq!(net.members[&ME].status().leader, Some(other));
}

#[test]
fn a_proposal_in_the_turn_that_loses_the_leader_does_not_stay_in_raft() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let follower = net.members.get_mut(&followers(leader)[0]).expect("a member");
    follower.feed(Input::Propose { id: 1, data: data("x") });
    follower.feed(Input::PeerExited(leader));
    let sent = sent_messages(follower);
    assert!(sent.iter().any(|it| it.kind == MessageKind::Prop && it.to == leader), "{sent:?}");
}

#[test]
fn one_of_two_voters_keeps_leading_while_its_disk_hangs() {
    let mut net = TestCluster::new(2);
    net.run(40);
    let leader = net.leader();
    net.feed(leader, Input::ProposeConfChange { id: 5, change: removal(leader) });
    net.stuck.push(leader);
    net.run(60);
    assert_eq!(net.leader(), leader, "only a leader tells the other voter of the removal");
}

#[test]
fn a_former_leader_passes_on_what_waited_for_its_full_backlog() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let next = MemberId(leader.0 % 3 + 1);
    net.lagging.insert(leader, Vec::new());
    net.feed(leader, Input::Propose { id: 1, data: vec![7; BACKLOG_BYTES as usize].into() });
    net.run(2);
    net.feed(next, Input::Propose { id: 2, data: data("held") });
    net.run(2);
    let is_applied = |net: &TestCluster| net.applied[&next].iter().any(|e| e.data == data("held"));
    assert!(!is_applied(&net));
    net.feed(leader, Input::TransferLeader(next));
    net.run(5);
    assert!(is_applied(&net));
}

#[test]
fn a_leader_whose_disk_does_not_answer_hands_over() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    net.stuck.push(leader);
    net.run(60);
    assert_eq!(net.leader(), leader, "it has nothing to write");
    net.feed(leader, Input::Propose { id: 5, data: data("slow") });
    net.run(9);
    assert_eq!(net.leader(), leader, "a disk may take a while");
    net.run(3);
    let next = net.leader();
    assert_ne!(next, leader);
    let slow = |entries: &Vec<Entry>| entries.iter().filter(|e| e.data == data("slow")).count();
    assert_eq!(slow(&net.applied[&next]), 1);
}

#[test]
fn proposals_forwarded_by_the_next_leader_come_back_to_it() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let to = *net.members.keys().find(|id| **id != leader).expect("two follow");
    net.feed(leader, Input::TransferLeader(to));
    let entries = vec![Entry { data: data("sent"), ..Entry::default() }];
    let kind = MessageKind::Prop;
    let sent = Message { kind, from: to, to: leader, entries, ..Message::default() };
    net.feed(leader, Input::Peer(sent));
    net.run(40);
    assert_eq!(net.leader(), to);
    let count = |entries: &Vec<Entry>| entries.iter().filter(|e| e.data == data("sent")).count();
    assert!(net.applied.values().all(|entries| count(entries) == 1), "applied once everywhere");
}

/// Returns the messages that the member sends now.
fn sent_messages(member: &mut MemberCore) -> Vec<Message> {
    let send = |effect| if let Effect::Send(messages) = effect { messages } else { Vec::new() };
    complete_storage(member).into_iter().flat_map(send).collect()
}

/// Returns a heartbeat of a leader.
fn heartbeat(leader: MemberId, term: Term) -> Input {
    let kind = MessageKind::Heartbeat;
    Input::Peer(Message { kind, from: leader, to: ME, term, ..Message::default() })
}

#[test]
fn a_repeated_read_has_a_new_context() {
    let mut member = member(3, |_| {});
    let mut requests = Vec::new();
    member.feed(Input::ReadIndex(1));
    for _ in 0..7 {
        member.feed(heartbeat(MemberId(2), Term(5)));
        member.feed(Input::Tick);
        requests.extend(sent_messages(&mut member));
    }
    requests.retain(|message| message.kind == MessageKind::ReadIndex);
    assert_ne!(requests[0], requests[1]);
}

#[test]
fn a_read_is_asked_of_the_next_leader_as_soon_as_there_is_one() {
    let asked = |messages: Vec<Message>| -> Vec<MemberId> {
        let reads = messages.into_iter().filter(|m| m.kind == MessageKind::ReadIndex);
        reads.map(|message| message.to).collect()
    };
    let mut member = member(3, |_| {});
    member.feed(Input::ReadIndex(1));
    assert_eq!(asked(sent_messages(&mut member)), [], "there is no leader");
    let former = MemberId(2);
    let next = MemberId(3);
    member.feed(heartbeat(former, Term(5)));
    assert_eq!(asked(sent_messages(&mut member)), [former]);
    member.feed(heartbeat(former, Term(5)));
    assert_eq!(asked(sent_messages(&mut member)), [], "once");
    member.feed(heartbeat(next, Term(6)));
    assert_eq!(
        asked(sent_messages(&mut member)),
        [next],
        "the former leader may have died with it"
    );
    // The member campaigns, and then gets another heartbeat of that leader.
    while member.status().leader.is_some() {
        member.feed(Input::Tick);
    }
    complete_storage(&mut member);
    member.feed(heartbeat(next, Term(6)));
    assert_eq!(asked(sent_messages(&mut member)), [next]);
}

#[test]
fn proposals_for_a_former_leader_wait_for_the_next() {
    let mut member = member(3, |_| {});
    member.feed(heartbeat(MemberId(2), Term(5)));
    // Another member campaigns, so there is no leader for a while.
    let kind = MessageKind::Vote;
    let context = Bytes::from_static(b"CampaignTransfer");
    let from = MemberId(3);
    let term = Term(6);
    member.feed(Input::Peer(Message { kind, from, to: ME, term, context, ..Message::default() }));
    complete_storage(&mut member);
    assert_eq!(member.status().leader, None);
    let proposal = |from, text| {
        let entries = vec![Entry { data: data(text), ..Entry::default() }];
        let kind = MessageKind::Prop;
        Input::Peer(Message { kind, from, to: ME, entries, ..Message::default() })
    };
    member.feed(proposal(MemberId(2), "early"));
    assert_eq!(sent_messages(&mut member), []);
    member.feed(heartbeat(MemberId(3), term));
    // From the current leader, which sent the proposal before it was elected.
    member.feed(proposal(MemberId(3), "late"));
    let passed_on: Vec<(MemberId, Bytes)> = (sent_messages(&mut member).into_iter())
        .filter(|message| message.kind == MessageKind::Prop)
        .flat_map(|m| m.entries.into_iter().map(move |entry| (m.to, entry.data)))
        .collect();
    assert_eq!(passed_on, [(MemberId(3), data("early")), (MemberId(3), data("late"))]);
}

/// The proposals were never sent, so no other member can bring them into the log.
#[test]
fn proposals_that_did_not_get_through_are_made_again() {
    let mut member = member(3, |_| {});
    member.feed(heartbeat(MemberId(2), Term(5)));
    member.feed(Input::Propose { id: 1, data: data("first") });
    let proposals = |member: &mut MemberCore| {
        let all = sent_messages(member).into_iter();
        all.filter(|message| message.kind == MessageKind::Prop).collect::<Vec<Message>>()
    };
    let first = proposals(&mut member).remove(0);
    member.feed(Input::ReturnUnsent(first.clone()));
    assert_eq!(proposals(&mut member), [], "not at once to one that may be gone");
    member.feed(Input::Tick);
    let again = proposals(&mut member).remove(0);
    assert_eq!((again.to, &again.entries), (MemberId(2), &first.entries));
    // The next leader gets the proposal at once.
    member.feed(Input::ReturnUnsent(again));
    member.feed(heartbeat(MemberId(3), Term(6)));
    let last = proposals(&mut member).remove(0);
    assert_eq!((last.to, &last.entries), (MemberId(3), &first.entries));
    // The attempts end when the client has given up.
    let mut again = last.clone();
    let mut tries = 0;
    loop {
        member.feed(Input::ReturnUnsent(again));
        member.feed(heartbeat(MemberId(3), Term(6)));
        member.feed(Input::Tick);
        let Some(next) = proposals(&mut member).pop() else { break };
        (again, tries) = (next, tries + 1);
        assert!(tries < 100, "it goes on for ever");
    }
    assert!(tries > 50, "{tries}");
    // Proposals that another member sent are not repeated here.
    member.feed(Input::ReturnUnsent(Message { from: MemberId(2), ..last }));
    member.feed(Input::Tick);
    assert_eq!(proposals(&mut member), []);
}

/// Members with perfect disks, whose connections can be cut.
struct TestCluster {
    members: BTreeMap<MemberId, MemberCore>,
    in_flight: VecDeque<Message>,
    down: Vec<MemberId>,
    /// Members whose disks do not answer.
    stuck: Vec<MemberId>,
    /// Two members without a link between them.
    cut: Option<[MemberId; 2]>,
    /// Members whose state machines do not work, each with the entries that wait.
    lagging: BTreeMap<MemberId, Vec<Entry>>,
    applied: BTreeMap<MemberId, Vec<Entry>>,
    installed: BTreeMap<MemberId, Index>,
    reads: Vec<(MemberId, u64, Index)>,
    refused: Vec<(u64, RefuseReason)>,
    snapshots_sent: usize,
}

impl TestCluster {
    fn new(count: u64) -> TestCluster {
        TestCluster::configured(count, |_| {})
    }

    fn configured(count: u64, configure: impl Fn(&mut MemberConfig)) -> TestCluster {
        let members = (1..=count).map(|id| {
            let mut config = MemberConfig::new(MemberId(id));
            config.catchup_entries = 5;
            config.snapshot_count = 50;
            config.raft.max_unapplied_bytes = BACKLOG_BYTES;
            config.read_epoch = id << 32;
            configure(&mut config);
            let conf = voters(count);
            let start = LogStart {
                snapshot_index: Index(1),
                snapshot_term: Term(1),
                ..LogStart::default()
            };
            let hard_state = HardState { term: Term(1), commit: Index(1), ..HardState::default() };
            (MemberId(id), MemberCore::new(config, hard_state, conf, start).expect("it fits"))
        });
        TestCluster {
            members: members.collect(),
            in_flight: VecDeque::new(),
            down: Vec::new(),
            stuck: Vec::new(),
            cut: None,
            lagging: BTreeMap::new(),
            applied: BTreeMap::new(),
            installed: BTreeMap::new(),
            reads: Vec::new(),
            refused: Vec::new(),
            snapshots_sent: 0,
        }
    }

    fn leader(&self) -> MemberId {
        let leads = |(_, member): &(&MemberId, &MemberCore)| member.status().role == Role::Leader;
        *self.members.iter().find(leads).expect("someone leads").0
    }

    fn feed(&mut self, id: MemberId, input: Input) {
        let mut effects = Vec::new();
        let member = self.members.get_mut(&id).expect("it exists");
        member.handle(input, &mut effects);
        for effect in effects {
            self.execute_effect(id, effect);
        }
    }

    fn execute_effect(&mut self, id: MemberId, effect: Effect) {
        match effect {
            Effect::Persist { .. } if self.stuck.contains(&id) => {}
            Effect::Persist { snapshot, mark, then_send, .. } => {
                self.in_flight.extend(then_send);
                self.feed(id, Input::Persisted(mark));
                if let Some(snapshot) = snapshot {
                    self.installed.insert(id, snapshot.index);
                    self.applied.remove(&id);
                    self.feed(id, Input::Applied(snapshot.index));
                }
            }
            Effect::Send(messages) => self.in_flight.extend(messages),
            Effect::Apply(entries) if self.lagging.contains_key(&id) => {
                self.lagging.entry(id).or_default().extend(entries);
            }
            Effect::Apply(entries) => {
                let last = entries.last().expect("never empty").index;
                for entry in entries {
                    if entry.kind == EntryKind::ConfChange {
                        let change = ConfChange::decode(&entry.data).expect("it was encoded here");
                        self.feed(id, Input::ConfChangeApplied { index: entry.index, change });
                    }
                    self.applied.entry(id).or_default().push(entry);
                }
                self.feed(id, Input::Applied(last));
            }
            Effect::ReadReady { ctx, index } => self.reads.push((id, ctx, index)),
            Effect::Refuse { id, reason } => self.refused.push((id, reason)),
            Effect::TakeSnapshot { index } => self.feed(id, Input::SnapshotTaken { index }),
            Effect::SendSnapshot { to } => self.send_snapshot(id, to),
            Effect::ReadLog(read) => {
                let stored = self.applied[&id].iter().filter(|entry| entry.index >= read.from);
                let entries = stored.take_while(|entry| entry.index <= read.last.0).take(2);
                self.feed(id, Input::LogRead(read, entries.cloned().collect()));
            }
            Effect::ReleaseLog { .. }
            | Effect::LeaderChanged { .. }
            | Effect::HandingOver { .. }
            | Effect::Ignored { .. } => {}
        }
    }

    fn send_snapshot(&mut self, id: MemberId, to: MemberId) {
        self.snapshots_sent += 1;
        let member = &self.members[&id];
        let index = member.status().applied;
        let term = member.entry_term(index).expect("applied is in the log");
        let snapshot =
            Snapshot { data: Bytes::new(), index, term, conf_state: member.conf_state() };
        self.feed(id, Input::SnapshotReady { to, snapshot });
        self.feed(id, Input::SnapshotSent { to, ok: true });
    }

    /// Runs `ticks` ticks, and delivers all messages after each.
    fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            let ids: Vec<MemberId> = self.members.keys().copied().collect();
            for id in ids {
                if !self.down.contains(&id) {
                    self.feed(id, Input::Tick);
                }
            }
            while let Some(message) = self.in_flight.pop_front() {
                let ends = [message.from, message.to];
                let is_cut = self.cut.is_some_and(|cut| ends.iter().all(|end| cut.contains(end)));
                if !is_cut && !ends.iter().any(|end| self.down.contains(end)) {
                    self.feed(message.to, Input::Peer(message));
                }
            }
        }
    }
}

#[test]
fn three_members_replicate_read_and_catch_up_by_snapshot() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let follower = *net.members.keys().find(|id| **id != leader).expect("two follow");
    let other = *net.members.keys().rfind(|id| **id != leader).expect("two follow");
    net.down.push(other);
    for id in 0..300 {
        let at = if id % 2 == 0 { leader } else { follower };
        net.feed(at, Input::Propose { id, data: data(&format!("p{id}")) });
    }
    net.run(5);
    net.feed(follower, Input::ReadIndex(1));
    net.run(2);
    let normal =
        |entries: &Vec<Entry>| entries.iter().filter(|entry| !entry.data.is_empty()).count();
    assert_eq!(normal(&net.applied[&follower]), 300);
    assert_eq!(net.applied[&leader], net.applied[&follower]);
    let (who, ctx, index) = net.reads[0];
    assert_eq!((who, ctx), (follower, 1));
    assert!(index.0 >= 302, "the read sees everything: {index}");
    // The member that was away needs entries that were compacted.
    net.down.clear();
    net.run(10);
    assert_eq!(net.snapshots_sent, 1);
    assert!(net.installed[&other] > Index(290));
    let commits: Vec<Index> = net.members.values().map(|member| member.status().applied).collect();
    assert!(commits.iter().all(|applied| *applied == commits[0]), "{commits:?}");
}

#[test]
fn a_read_whose_round_got_lost_is_asked_again() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    let follower = *net.members.keys().find(|id| **id != leader).expect("two follow");
    net.down.push(leader);
    net.feed(follower, Input::ReadIndex(1));
    net.in_flight.clear();
    net.down.clear();
    net.run(4);
    assert!(net.reads.is_empty());
    net.run(2);
    assert_eq!(net.reads.len(), 1);
}

#[test]
fn a_member_that_lost_its_leader_elects_another_and_keeps_what_was_acknowledged() {
    let mut net = TestCluster::new(3);
    net.run(40);
    let leader = net.leader();
    net.feed(leader, Input::Propose { id: 1, data: data("kept") });
    net.run(2);
    net.down.push(leader);
    net.run(60);
    let next = *net
        .members
        .iter()
        .find(|(id, member)| **id != leader && member.status().role == Role::Leader)
        .expect("another leads")
        .0;
    assert!(net.applied[&next].iter().any(|entry| entry.data == "kept"));
}
