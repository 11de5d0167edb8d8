//! One test for each rule quoted from the Raft paper (Ongaro, Ousterhout: In Search of an
//! Understandable Consensus Algorithm, extended version) or the Raft thesis.

use bytes::Bytes;
use mainstay_raft::{
    ConfState, Entry, HardState, InitialRaftLog, Message, MessageKind, Raft, RaftConfig, Role,
    StepError,
};
use mainstay_types::{Index, MemberId, Term};

use crate::member::{
    LOCAL_ID, PEER_2, PEER_3, PrevEntry, append_message, drain_messages, message_from,
    new_follower, new_follower_with_config, step_and_take_response, win_election,
};

/// Raft assumes that storage never loses data. A member that has lost the end of its log neither
/// votes nor campaigns until it has an entry from a leader that was elected without its vote.
#[test]
fn member_with_lost_log_does_not_vote_until_caught_up() {
    let base_config =
        RaftConfig { pre_vote: false, check_quorum: false, ..RaftConfig::new(LOCAL_ID) };
    let config = RaftConfig { lost_promises_until: Term(4), ..base_config };
    let mut raft = new_follower_with_config(config, 5, &[1, 2]);
    assert!(raft.has_lost_promises());

    for _ in 0..50 {
        raft.tick();
    }
    raft.campaign();
    raft.step(message_from(PEER_2, MessageKind::TimeoutNow, 5)).expect("valid message");
    assert_eq!((raft.role(), drain_messages(&mut raft).len()), (Role::Follower, 0));

    let vote_request =
        |kind| Message { index: Index(9), log_term: Term(4), ..message_from(PEER_2, kind, 6) };
    assert!(step_and_take_response(&mut raft, vote_request(MessageKind::PreVote)).reject);
    assert!(step_and_take_response(&mut raft, vote_request(MessageKind::Vote)).reject);

    // Entries of old terms do not prove that the log is complete, even from the new leader.
    assert!(
        !step_and_take_response(
            &mut raft,
            append_message(7, PrevEntry { term: 2, index: 2 }, &[4, 4], 3)
        )
        .reject
    );
    assert!(raft.has_lost_promises());
    assert!(
        !step_and_take_response(
            &mut raft,
            append_message(7, PrevEntry { term: 4, index: 4 }, &[7], 3)
        )
        .reject
    );
    assert!(!raft.has_lost_promises());

    let later_request = Message {
        index: Index(5),
        log_term: Term(7),
        ..message_from(PEER_3, MessageKind::Vote, 9)
    };
    assert!(!step_and_take_response(&mut raft, later_request).reject);
}

/// Raft paper, figure 2: "Updated on stable storage before responding to RPCs".
#[test]
fn vote_response_is_sent_after_vote_is_durable() {
    let mut raft = new_follower(1, &[1]);
    raft.step(Message {
        index: Index(1),
        log_term: Term(1),
        ..message_from(PEER_2, MessageKind::Vote, 2)
    })
    .expect("valid message");

    let output = raft.take_output();
    assert!(output.messages.is_empty());
    assert!(output.must_sync);
    assert_eq!(output.hard_state.map(|state| (state.term, state.vote)), Some((Term(2), PEER_2)));
    assert_eq!(output.after_persist.len(), 1);
}

/// Raft paper, figure 2: "If leaderCommit > commitIndex, set commitIndex = min(leaderCommit, index
/// of last new entry)".
#[test]
fn follower_commit_is_capped_at_last_appended_entry() {
    let mut raft = new_follower(2, &[1, 1, 1]);
    // Only entries up to 2 are known to match the leader's log, so entry 3 must not be committed.
    step_and_take_response(&mut raft, append_message(2, PrevEntry { term: 1, index: 1 }, &[1], 9));
    assert_eq!(raft.commit_index(), Index(2));
}

/// Raft paper, 5.3: the leader "retries AppendEntries RPCs indefinitely"; a probe is repeated after
/// the next heartbeat response.
#[test]
fn leader_resends_probe_after_heartbeat_response() {
    let mut raft = new_follower(1, &[1]);
    win_election(&mut raft);
    let count_probes = |messages: Vec<Message>| {
        messages
            .into_iter()
            .filter(|message| message.kind == MessageKind::App && message.to == PEER_3)
            .count()
    };

    assert_eq!(count_probes(drain_messages(&mut raft)), 1);

    raft.propose(Bytes::from_static(b"a")).expect("the leader accepts proposals");
    assert_eq!(count_probes(drain_messages(&mut raft)), 0);

    raft.step(message_from(PEER_3, MessageKind::HeartbeatResp, 2)).expect("valid message");
    assert_eq!(count_probes(drain_messages(&mut raft)), 1);
}

/// Raft thesis, 10.2.1: the leader writes to its disk in parallel with the followers; "the leader
/// may even commit an entry before it has been written to its own disk, if a majority of followers
/// have written it to their disks".
#[test]
fn leader_counts_toward_quorum_only_after_its_write_is_durable() {
    let mut raft = new_follower(1, &[1]);
    win_election(&mut raft);
    let output = raft.take_output();
    assert!(
        output.messages.iter().any(|message| message.kind == MessageKind::App),
        "appends must not wait for the leader's write"
    );

    raft.step(Message { index: Index(2), ..message_from(PEER_2, MessageKind::AppResp, 2) })
        .expect("valid message");
    assert_eq!(raft.commit_index(), Index(0));
    raft.step(Message { index: Index(2), ..message_from(PEER_3, MessageKind::AppResp, 2) })
        .expect("valid message");
    assert_eq!(raft.commit_index(), Index(2));

    assert_eq!(raft.take_output().committed.len(), 1, "only entry 1 is locally durable");
    raft.report_persisted(output.write_id);
    assert_eq!(raft.take_output().committed.len(), 1, "entry 2 is now locally durable");
}

/// With asynchronous storage, an entry can be written, replaced, and appended again before any of
/// these writes completes. The first write must not make the entry count as durable, because a
/// crash after the second write would lose it.
#[test]
fn reappended_entry_is_durable_only_after_its_latest_write() {
    let mut raft = new_follower(1, &[1]);
    let mut start_write = |message: Message| {
        raft.step(message).expect("valid message");
        let output = raft.take_output();
        assert!(output.committed.is_empty() || output.committed[0].index == Index(1));
        output.write_id
    };

    let first_write = start_write(append_message(2, PrevEntry { term: 1, index: 1 }, &[2], 1));
    let conflicting_append =
        Message { from: PEER_3, ..append_message(3, PrevEntry { term: 1, index: 1 }, &[3], 1) };
    let second_write = start_write(conflicting_append);
    let third_write = start_write(append_message(4, PrevEntry { term: 1, index: 1 }, &[2, 4], 3));

    for write_id in [first_write, second_write] {
        raft.report_persisted(write_id);
        assert!(raft.take_output().committed.is_empty(), "entry 2 is not durable yet");
    }

    raft.report_persisted(third_write);
    assert_eq!(
        raft.take_output().committed,
        append_message(4, PrevEntry { term: 1, index: 1 }, &[2, 4], 3).entries
    );
}

/// Raft paper, 8: a leader "must have the latest information on which entries are committed": it
/// "commits a blank no-op entry at the start of its term".
#[test]
fn new_leader_appends_empty_entry() {
    let mut raft = new_follower(1, &[1]);
    win_election(&mut raft);
    let output = raft.take_output();
    assert_eq!(output.entries.len(), 1);
    assert_eq!((output.entries[0].term, output.entries[0].data.len()), (Term(2), 0));
}

/// Raft paper, 7: "If instead the follower receives a snapshot that describes a prefix of its log
/// [..] then log entries covered by the snapshot are deleted but entries following the snapshot are
/// still valid and must be retained."
#[test]
fn snapshot_of_log_prefix_retains_later_entries() {
    let mut raft = new_follower(2, &[1, 2, 2]);
    let conf_state = ConfState { voters: vec![LOCAL_ID, PEER_2, PEER_3], ..ConfState::default() };
    let snapshot = mainstay_raft::Snapshot {
        index: Index(2),
        term: Term(2),
        conf_state,
        ..Default::default()
    };
    let message = Message {
        snapshot: Some(Box::new(snapshot)),
        ..message_from(PEER_2, MessageKind::Snap, 2)
    };

    let response = step_and_take_response(&mut raft, message);
    assert_eq!(response.index, Index(2));
    assert_eq!((raft.status().last, raft.commit_index()), (Index(3), Index(2)));
}

/// Each kind of invalid message yields its error, and the follower keeps working afterwards.
#[test]
fn follower_rejects_invalid_raft_messages() {
    let mut raft = new_follower(2, &[1, 2]);
    let local_kinds = MessageKind::ALL.into_iter().filter(|kind| kind.is_local());
    for kind in local_kinds {
        assert_eq!(raft.step(message_from(PEER_2, kind, 2)), Err(StepError::Local(kind)));
    }

    let is_malformed = |result| matches!(result, Err(StepError::Malformed(..)));
    let mut append_with_gap = append_message(2, PrevEntry { term: 2, index: 2 }, &[2, 2], 0);
    append_with_gap.entries[1].index = Index(9);
    assert!(is_malformed(raft.step(append_with_gap)));
    assert!(is_malformed(raft.step(append_message(
        2,
        PrevEntry { term: 2, index: 2 },
        &[2, 1],
        0
    ))));
    assert!(is_malformed(raft.step(append_message(2, PrevEntry { term: 2, index: 2 }, &[3], 0))));

    let mut out_of_range_append = append_message(2, PrevEntry { term: 2, index: 2 }, &[2], 0);
    out_of_range_append.index = Index(u64::MAX);
    assert!(is_malformed(raft.step(out_of_range_append)));
    assert!(is_malformed(raft.step(message_from(PEER_2, MessageKind::Snap, 2))));

    let heartbeat_beyond_log =
        Message { commit: Index(7), ..message_from(PEER_2, MessageKind::Heartbeat, 2) };
    assert_eq!(
        raft.step(heartbeat_beyond_log),
        Err(StepError::CommitBeyondLog { commit: Index(7), last: Index(2) })
    );

    let non_member_response = message_from(MemberId(9), MessageKind::AppResp, 2);
    assert_eq!(raft.step(non_member_response), Err(StepError::UnknownPeer(MemberId(9))));

    raft.step(append_message(2, PrevEntry { term: 2, index: 2 }, &[], 2))
        .expect("a valid append is still accepted");
}

/// Returns a follower in term 3 that has committed entries of the terms 1, 1, 3, 3 and 3.
fn follower_with_committed_log(compacted_index: u64) -> Raft {
    let mut raft = new_follower(3, &[]);
    step_and_take_response(
        &mut raft,
        append_message(3, PrevEntry { term: 0, index: 0 }, &[1, 1, 3, 3, 3], 5),
    );
    raft.report_applied(Index(5));
    raft.compact(Index(compacted_index));
    raft
}

fn snapshot_message(leader_term: u64, term: u64, index: u64) -> Message {
    let snapshot = mainstay_raft::Snapshot {
        term: Term(term),
        index: Index(index),
        conf_state: ConfState { voters: vec![LOCAL_ID, PEER_2, PEER_3], ..ConfState::default() },
        data: Bytes::new(),
    };
    Message {
        snapshot: Some(Box::new(snapshot)),
        ..message_from(PEER_2, MessageKind::Snap, leader_term)
    }
}

fn heartbeat_with_term_start(term: u64, index: u64) -> Message {
    Message {
        log_term: Term(term),
        index: Index(index),
        ..message_from(PEER_2, MessageKind::Heartbeat, term)
    }
}

const DIVERGED_ERROR: Result<(), StepError> = Err(StepError::Diverged { commit: Index(5) });

/// Raft paper, 5.4.3: a leader has every committed entry.
#[test]
fn follower_detects_that_leader_lacks_committed_entry() {
    for compacted_index in [0, 5] {
        for message in [
            append_message(4, PrevEntry { term: 1, index: 2 }, &[4], 0),
            append_message(4, PrevEntry { term: 4, index: 3 }, &[], 0),
            append_message(4, PrevEntry { term: 4, index: 5 }, &[4], 0),
            append_message(4, PrevEntry { term: 2, index: 9 }, &[4], 0),
            snapshot_message(4, 4, 4),
            snapshot_message(4, 2, 9),
            heartbeat_with_term_start(4, 3),
            heartbeat_with_term_start(4, 5),
            Message { reject_hint: Index(5), ..message_from(PEER_2, MessageKind::Heartbeat, 3) },
        ] {
            let mut raft = follower_with_committed_log(compacted_index);
            assert_eq!(raft.step(message.clone()), DIVERGED_ERROR, "{message:?}");
            assert!(drain_messages(&mut raft).is_empty(), "{message:?}");
            assert_eq!(raft.status().last, Index(5));

            let mut raft = follower_with_committed_log(compacted_index);
            let foreign_message = Message { from: MemberId(9), term: Term(4), ..message };
            assert_eq!(raft.step(foreign_message), Err(StepError::ForeignLeader));
        }
    }
}

#[test]
fn follower_without_entry_that_leader_objects_to_has_not_diverged() {
    let heartbeat =
        Message { reject_hint: Index(6), ..message_from(PEER_2, MessageKind::Heartbeat, 3) };
    assert_eq!(
        follower_with_committed_log(0).step(heartbeat),
        Err(StepError::CommitBeyondLog { commit: Index(6), last: Index(5) })
    );
}

#[test]
fn only_voter_follows_unknown_leader_only_if_its_log_may_add_voters() {
    use mainstay_raft::EntryKind;

    for (kind, expected) in
        [(EntryKind::Normal, Err(StepError::ForeignLeader)), (EntryKind::ConfChange, Ok(()))]
    {
        for message in [
            message_from(PEER_2, MessageKind::Heartbeat, 3),
            append_message(3, PrevEntry { term: 2, index: 1 }, &[2, 3], 0),
            snapshot_message(3, 3, 50),
        ] {
            let entries = vec![Entry { term: Term(2), index: Index(1), kind, ..Entry::default() }];
            let log = InitialRaftLog { entries, ..InitialRaftLog::default() };
            let conf = ConfState { voters: vec![LOCAL_ID], ..ConfState::default() };
            let hard_state = HardState { term: Term(2), ..HardState::default() };
            let mut raft = Raft::new(RaftConfig::new(LOCAL_ID), hard_state, conf, log)
                .expect("the initial state is valid");

            let vote_result = raft.step(message_from(PEER_2, MessageKind::Vote, 3));
            assert_eq!(vote_result.is_ok(), expected.is_ok());
            assert_eq!(raft.step(message), expected);
        }
    }
}

#[test]
fn follower_detects_different_entry_with_same_index_and_term() {
    let mut message = append_message(3, PrevEntry { term: 1, index: 2 }, &[3, 3], 0);
    message.entries[1].data = Bytes::from_static(b"from a second leader of term 3");
    assert_eq!(follower_with_committed_log(0).step(message), DIVERGED_ERROR);
}

#[test]
fn delayed_raft_messages_are_not_mistaken_for_log_divergence() {
    for compacted_index in [0, 5] {
        let mut raft = follower_with_committed_log(compacted_index);
        for message in [
            append_message(2, PrevEntry { term: 1, index: 2 }, &[2, 2], 0),
            append_message(3, PrevEntry { term: 0, index: 0 }, &[1, 1, 3], 0),
            heartbeat_with_term_start(3, 3),
            snapshot_message(3, 1, 2),
            message_from(PEER_2, MessageKind::Heartbeat, 4),
            heartbeat_with_term_start(4, 6),
            append_message(4, PrevEntry { term: 3, index: 4 }, &[3, 4], 0),
        ] {
            assert_eq!(raft.step(message.clone()), Ok(()), "{message:?}");
        }
    }
}

#[test]
fn follower_drops_read_index_from_diverged_leader() {
    for (term, index, expected_reads) in [(3, 4, 1), (4, 4, 0), (4, 6, 1)] {
        let mut raft = follower_with_committed_log(0);
        let response = Message {
            index: Index(index),
            entries: vec![Entry { data: Bytes::from_static(&[0; 8]), ..Entry::default() }],
            ..message_from(PEER_2, MessageKind::ReadIndexResp, term)
        };
        assert_eq!(raft.step(response), Ok(()));
        assert_eq!(raft.take_output().read_states.len(), expected_reads);
    }
}

#[test]
fn leader_ignores_follower_that_acknowledges_nonexistent_entry() {
    let mut raft = new_follower(2, &[1, 2]);
    win_election(&mut raft);
    drain_messages(&mut raft);
    let ack =
        |index| Message { index: Index(index), ..message_from(PEER_2, MessageKind::AppResp, 3) };
    assert_eq!(raft.step(ack(99)), Err(StepError::FollowerDiverged(Index(99))));

    assert_eq!(raft.step(ack(3)), Ok(()));
    assert_eq!(raft.commit_index(), Index(0));

    raft.tick();
    let heartbeats = drain_messages(&mut raft);
    let rejections: Vec<_> =
        heartbeats.iter().map(|heartbeat| (heartbeat.to, heartbeat.reject_hint)).collect();
    assert_eq!(rejections, [(PEER_2, Index(99)), (PEER_3, Index(0))]);
}

/// etcd's bootstrap: every initial member starts with the same changes, committed in term 1. A
/// member may campaign once it has applied them.
#[test]
fn bootstrapped_member_campaigns_only_after_applying_initial_conf_change() {
    let initial_voter =
        |id| mainstay_raft::InitialVoter { id: MemberId(id), context: Bytes::new() };
    let config = RaftConfig { pre_vote: false, ..RaftConfig::new(LOCAL_ID) };
    let mut raft =
        Raft::bootstrap(config, vec![initial_voter(1)]).expect("the initial state is valid");

    raft.campaign();
    assert_eq!(raft.role(), Role::Follower, "the initial change is not applied yet");

    let output = raft.take_output();
    assert_eq!(
        output.hard_state,
        Some(HardState { term: Term(1), vote: MemberId::NONE, commit: Index(1) })
    );
    assert_eq!(output.entries.len(), 1);
    raft.report_persisted(output.write_id);

    let committed_entries = raft.take_output().committed;
    let change =
        mainstay_raft::ConfChange::decode(&committed_entries[0].data).expect("valid change");
    raft.apply_conf_change(change).expect("the change is valid");
    raft.report_applied(Index(1));

    raft.campaign();
    let output = raft.take_output();
    raft.report_persisted(output.write_id);
    assert_eq!((raft.role(), raft.status().term), (Role::Leader, Term(2)));
}

/// Raft paper, 5.6: an election must finish within its timeout. A slow disk would prevent that, so
/// the timer is paused while the vote is being persisted, even if pre-vote is disabled.
#[test]
fn candidate_pauses_election_timer_while_persisting_its_vote() {
    let config =
        RaftConfig { pre_vote: false, retry_elections_early: true, ..RaftConfig::new(LOCAL_ID) };
    let mut raft = new_follower_with_config(config, 1, &[1]);
    for _ in 0..100 {
        raft.tick();
    }
    assert_eq!(raft.hard_state().term, Term(2));

    drain_messages(&mut raft);
    // After such a slow sync, the candidate waits 5 to 14 election timeouts for the other voters.
    for _ in 0..49 {
        raft.tick();
    }
    assert_eq!(raft.hard_state().term, Term(2));
    for _ in 49..140 {
        raft.tick();
    }
    assert_eq!(raft.hard_state().term, Term(3));
}
