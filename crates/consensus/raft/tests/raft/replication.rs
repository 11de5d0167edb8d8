//! Tests of log replication despite conflicts, lost messages and pending writes (raft.md 7 and 8).

use mainstay_raft::MessageKind::{AppResp, Heartbeat, Snap};
use mainstay_raft::{Entry, Message, PeerStatus, ProgressState, Raft};
use mainstay_types::{Index, Term};

use crate::cluster::Cluster;
use crate::member::{
    LOCAL_ID, PEER_2, PEER_3, append_message, drain_messages, enumerate_logs, last_position,
    message_from, new_follower, step_and_take_response, win_election,
};

fn log_terms(raft: &Raft) -> Vec<u64> {
    (1..).map_while(|index| raft.entry_term(Index(index))).map(|term| term.0).collect()
}

/// Whether two logs share no position after their first difference (Raft paper, 5.3).
fn can_coexist(first: &[u64], second: &[u64]) -> bool {
    first.iter().zip(second).skip_while(|(a, b)| a == b).all(|(a, b)| a != b)
}

/// Returns node 3's progress as node 1 sees it.
fn third_progress(cluster: &mut Cluster) -> PeerStatus {
    cluster.raft(1).peers()[2]
}

/// Returns a cluster that has committed up to index 7, although node 3 got nothing after index 2.
fn new_cluster_with_full_window() -> Cluster {
    let mut cluster = Cluster::new(3, 3, |config| config.max_inflight_messages = 2).with_leader(1);
    for _ in 0..5 {
        cluster.raft(1).propose("lost".into()).expect("the input is valid");
        cluster.settle_without(&[3]);
    }

    let progress = third_progress(&mut cluster);
    assert_eq!((progress.matched, progress.inflight, progress.paused), (Index(2), 2, true));
    cluster
}

#[test]
fn append_needs_its_position_and_truncates_only_on_conflict() {
    let logs = enumerate_logs();
    for local_log in &logs {
        for leader_log in logs.iter().filter(|log| can_coexist(log, local_log)) {
            for prefix_len in 0..=leader_log.len() {
                let (prefix, suffix) = leader_log.split_at(prefix_len);
                let mut raft = new_follower(3, local_log);
                let append = append_message(4, last_position(prefix), suffix, 0);
                let response = step_and_take_response(&mut raft, append);

                let is_accepted = local_log.starts_with(prefix);
                let expected_index = if is_accepted { leader_log.len() } else { prefix_len };
                assert_eq!(response.reject, !is_accepted);
                assert_eq!(response.index, Index(expected_index as u64));

                let is_changed = is_accepted && !local_log.starts_with(leader_log);
                assert_eq!(&log_terms(&raft), if is_changed { leader_log } else { local_log });
            }
        }
    }
}

#[test]
fn every_follower_log_converges_to_leader_log() {
    let logs = enumerate_logs();
    for leader_log in &logs {
        for follower_log in logs.iter().filter(|log| can_coexist(log, leader_log)) {
            // The node with the empty log votes for any candidate.
            let mut cluster = Cluster::new(3, 3, |config| config.max_size_per_message = 0);
            for (node, terms) in cluster.nodes.values_mut().zip([leader_log, follower_log]) {
                node.disk.entries = append_message(3, last_position(&[1]), terms, 0).entries;
                node.disk.hard_state.term = Term(3);
                node.crash(0);
            }

            let expected = [&[1], leader_log.as_slice(), &[4]].concat();
            for node in cluster.with_leader(1).nodes.values() {
                assert_eq!(log_terms(&node.raft), expected, "{follower_log:?}");
                assert_eq!(node.applied_index, Index(expected.len() as u64));
            }
        }
    }
}

#[test]
fn quorum_on_inherited_entry_commits_nothing() {
    let mut raft = new_follower(5, &[2, 4, 5]);
    win_election(&mut raft);
    drain_messages(&mut raft);

    for index in 1..=4 {
        assert_eq!(raft.commit_index(), Index(0));
        raft.step(Message { index: Index(index), ..message_from(PEER_2, AppResp, 6) })
            .expect("the input is valid");
    }
    assert_eq!(raft.commit_index(), Index(4));
}

#[test]
fn heartbeat_finishes_probing_of_caught_up_peer() {
    let mut cluster = Cluster::new(3, 3, |_| {}).with_leader(1);
    cluster.raft(1).report_unreachable(PEER_3);
    cluster.settle();
    assert_eq!(third_progress(&mut cluster).state, ProgressState::Probe);

    cluster.raft(1).tick();
    cluster.settle();
    assert_eq!(third_progress(&mut cluster).state, ProgressState::Replicate);
}

#[test]
fn heartbeat_recovers_lost_window_at_any_compaction() {
    for compacted_index in 1..=7 {
        let mut cluster = new_cluster_with_full_window();
        cluster.node(LOCAL_ID).compact(Index(compacted_index));
        cluster.raft(1).tick();
        cluster.settle();

        assert_eq!(third_progress(&mut cluster).state, ProgressState::Replicate);
        assert_eq!(cluster.node(PEER_3).applied_index, Index(7));
        assert_eq!(cluster.node(PEER_3).disk.snapshot.index == Index(7), compacted_index > 2);
    }
}

#[test]
fn heartbeat_repeats_lost_commit_up_to_match_index() {
    let mut cluster = Cluster::new(3, 3, |_| {}).with_leader(1);
    cluster.raft(1).propose("x".into()).expect("the input is valid");
    cluster.settle_losing(|message| message.to == PEER_3 || message.commit == Index(3));
    assert_eq!(cluster.raft(2).commit_index(), Index(2));

    cluster.raft(1).tick();
    cluster.settle_losing(|message| message.kind != Heartbeat);
    assert_eq!(cluster.raft(2).commit_index(), Index(3));
    assert_eq!(cluster.raft(3).commit_index(), Index(2));
}

#[test]
fn acknowledgment_during_snapshot_resumes_replication_if_log_continues_from_it() {
    for index in 2..=7 {
        let mut cluster = new_cluster_with_full_window();
        cluster.node(LOCAL_ID).compact(Index(5));
        cluster.raft(1).tick();
        cluster.settle_losing(|message| message.kind == Snap);
        assert_eq!(third_progress(&mut cluster).pending_snapshot, Index(7));

        let raft = cluster.raft(1);
        raft.step(Message { index: Index(index), ..message_from(PEER_3, AppResp, 2) })
            .expect("the input is valid");
        raft.propose("next".into()).expect("the input is valid");

        let append = drain_messages(raft).into_iter().find(|message| message.to == PEER_3);
        assert_eq!(append.map(|append| append.index.0), (index >= 5).then_some(index));
    }
}

/// Index 0 is the response to a delayed message from an earlier term of the same leader.
#[test]
fn stale_acknowledgment_after_snapshot_does_not_repeat_it() {
    let mut cluster = new_cluster_with_full_window();
    for (old_leader, new_leader) in [(1, PEER_2), (2, LOCAL_ID)] {
        cluster.raft(old_leader).transfer_leader(new_leader);
        cluster.settle_without(&[3]);
    }
    cluster.node(LOCAL_ID).compact(Index(5));
    cluster.raft(1).tick();
    cluster.settle_losing(|message| message.kind == Snap);
    assert_eq!(third_progress(&mut cluster).pending_snapshot, Index(9));

    let raft = cluster.raft(1);
    raft.report_snapshot(PEER_3, true);
    raft.step(Message { index: Index(0), ..message_from(PEER_3, AppResp, 4) })
        .expect("the input is valid");

    let progress = third_progress(&mut cluster);
    assert_eq!((progress.state, progress.next), (ProgressState::Probe, Index(10)));
}

#[test]
fn overlapping_writes_are_acknowledged_and_applied_as_each_becomes_durable() {
    let mut cluster = Cluster::new(3, 3, |_| {});
    let node = cluster.node(LOCAL_ID);
    let mut network = Vec::new();
    for prefix in [&[1][..], &[1, 2], &[1, 2, 2]] {
        node.raft
            .step(append_message(2, last_position(prefix), &[2], 4))
            .expect("the input is valid");
        node.process_output(&mut network);
    }
    assert_eq!((network.len(), node.applied_index), (0, Index(1)));

    for index in (2..=4).map(Index) {
        node.persist_next_write(&mut network);
        node.process_output(&mut network);

        let acknowledged: Vec<Index> = network.drain(..).map(|message| message.index).collect();
        assert_eq!(acknowledged, [index]);
        assert_eq!(node.applied_index, index);
    }
}

#[test]
fn completed_write_of_replaced_entry_counts_for_nothing() {
    let mut raft = new_follower(1, &[]);
    raft.step(append_message(2, last_position(&[]), &[2, 2], 0)).expect("the input is valid");
    let replaced_write = raft.take_output();
    raft.step(append_message(3, last_position(&[]), &[3], 1)).expect("the input is valid");
    let current_write = raft.take_output();

    raft.report_persisted(replaced_write.write_id);
    assert_eq!(raft.status().durable, Index(0));
    assert_eq!(raft.take_output().committed, Vec::<Entry>::new());

    raft.report_persisted(current_write.write_id);
    assert_eq!(raft.status().durable, Index(1));
    assert_eq!(raft.take_output().committed, current_write.entries);
}
