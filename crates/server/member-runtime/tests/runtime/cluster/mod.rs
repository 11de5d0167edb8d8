//! Tests of multi-member clusters that run the full runtime in one process, without sockets.

mod corruption;
mod damaged_page;
pub(crate) mod harness;
mod leadership_transfer;
mod lease_checkpoints;

use std::assert_matches;
use std::time::Duration;

use crate::support::block_on;
use harness::{ThreadedCluster, get, put, test_member};
use mainstay_member_runtime::{Bootstrap, RequestError, RequestField};
use mainstay_membership::{Member, MembershipChange};
use mainstay_proto::membershippb::DowngradeInfoSetRequest;
use mainstay_testing::until;

#[test]
fn acknowledged_write_is_readable_on_every_member() {
    let cluster = ThreadedCluster::start_new("reads", 3);
    cluster.wait_for_leader();

    block_on(async {
        for n in 0..60 {
            let key = format!("k{n}");
            put(&cluster.handle(n % 3), &key, "v").await.expect("put succeeds");
            for reader_index in 0..3 {
                assert_eq!(get(&cluster.handle(reader_index), &key).await.as_deref(), Some("v"));
            }
        }
    });
    cluster.assert_consistent();
}

#[test]
fn disconnected_leader_is_replaced_after_election_timeout() {
    let election_timeout = Some(Duration::from_millis(500));
    let cluster = ThreadedCluster::start_new_with("silent", 3, |cluster| {
        cluster.election_timeout = election_timeout
    });
    let old_leader_id = cluster.wait_for_leader();

    cluster.disconnect(old_leader_id);
    assert_ne!(cluster.wait_for_leader(), old_leader_id);
    until("the old leader steps down", || !cluster.runtimes[&old_leader_id].handle().is_leader());
}

#[test]
fn stopped_leader_is_replaced_and_catches_up_after_restart() {
    let mut cluster = ThreadedCluster::start_new("failover", 3);
    let old_leader_id = cluster.wait_for_leader();
    let old_leader_index = cluster.member_index(old_leader_id);
    block_on(put(&cluster.handle(0), "a", "1")).expect("put succeeds");

    cluster.stop(old_leader_id);
    cluster.elect_leader();
    let new_leader_id = cluster.wait_for_leader();
    assert_ne!(old_leader_id, new_leader_id);
    let leader_index = cluster.member_index(new_leader_id);
    block_on(put(&cluster.handle(leader_index), "b", "2")).expect("put succeeds");

    cluster.start(old_leader_index);
    cluster.wait_ready();
    assert_eq!(block_on(get(&cluster.handle(old_leader_index), "b")).as_deref(), Some("2"));
    cluster.assert_consistent();
}

#[test]
fn follower_catches_up_from_snapshot_after_log_is_compacted() {
    let mut cluster = ThreadedCluster::start_new("snapshot", 3);
    let leader_id = cluster.wait_for_leader();
    let follower_index =
        (0..3).find(|n| cluster.members[*n].id != leader_id).expect("cluster has another member");
    let leader_index = cluster.member_index(leader_id);

    cluster.stop(cluster.members[follower_index].id);
    block_on(async {
        for n in 0..400 {
            put(&cluster.handle(leader_index), &format!("k{}", n % 50), &n.to_string())
                .await
                .expect("put succeeds");
        }
    });

    cluster.start(follower_index);
    cluster.wait_ready();
    assert_eq!(block_on(get(&cluster.handle(follower_index), "k49")).as_deref(), Some("399"));
    cluster.assert_consistent();

    // The follower can also restart from the installed snapshot.
    cluster.stop(cluster.members[follower_index].id);
    cluster.start(follower_index);
    cluster.wait_ready();
    assert_eq!(block_on(get(&cluster.handle(follower_index), "k49")).as_deref(), Some("399"));
    cluster.assert_consistent();
}

#[test]
fn cluster_stays_consistent_through_member_add_promote_and_remove() {
    let mut cluster = ThreadedCluster::start_new("members", 3);
    let leader_index = cluster.member_index(cluster.wait_for_leader());
    block_on(async {
        for n in 0..200 {
            put(&cluster.handle(leader_index), &format!("k{n}"), "v").await.expect("put succeeds");
        }
    });

    // Add a learner. Adding it a second time fails.
    let new_member = test_member(3);
    let learner = Member { name: String::new(), is_learner: true, ..new_member.clone() };
    let add_learner = MembershipChange::Add(learner);
    let members = block_on(cluster.handle(leader_index).change_membership(&add_learner))
        .expect("add request succeeds");
    assert_eq!(members.len(), 4);
    let duplicate_result = block_on(cluster.handle(leader_index).change_membership(&add_learner));
    assert_matches!(duplicate_result, Err(RequestError::Apply(_)));

    // Start the learner, and promote it once it has caught up.
    let bootstrap = Bootstrap::Join { cluster: cluster.id(), local_id: new_member.id, members };
    cluster.start_member(&new_member, bootstrap, false);
    cluster.wait_ready();
    let new_handle = cluster.runtimes[&new_member.id].handle();
    until("the learner has caught up", || new_handle.view_summary().key_count == 200);
    let promotion = MembershipChange::Promote(new_member.id);
    let members = block_on(cluster.handle(leader_index).change_membership(&promotion))
        .expect("promotion succeeds");
    assert!(members.iter().all(|member| !member.is_learner));
    block_on(put(&new_handle, "by the fourth", "v")).expect("put succeeds");

    // Remove one of the original followers, which then stops itself.
    let removed_id = cluster.members[(leader_index + 1) % 3].id;
    let leader_handle = cluster.handle(leader_index);
    block_on(leader_handle.change_membership(&MembershipChange::Remove(removed_id)))
        .expect("removal succeeds");
    let stop_reason = block_on(cluster.runtimes[&removed_id].handle().stopped());
    assert_eq!(stop_reason, mainstay_member_runtime::StopReason::Removed);
    cluster.stop(removed_id);
    assert!(leader_handle.is_removed(removed_id));
    block_on(put(&new_handle, "without it", "v")).expect("put succeeds");
    cluster.assert_consistent();
}

#[test]
fn leadership_transfer_works_with_explicit_or_automatic_target() {
    let cluster = ThreadedCluster::start_new("transfer", 3);
    let leader_id = cluster.wait_for_leader();
    let transferee_id = cluster.members.iter().map(|member| member.id).find(|id| *id != leader_id);
    let old_leader = cluster.handle(cluster.member_index(leader_id));
    let initial_term = old_leader.raft_status().term;

    block_on(old_leader.move_leader(transferee_id.expect("cluster has another member")))
        .expect("leadership transfer succeeds");
    assert_eq!(Some(cluster.wait_for_leader()), transferee_id);
    assert_eq!(old_leader.raft_status().term.0, initial_term.0 + 1);

    // Unlike `move_leader`, `transfer_leadership` chooses the transferee itself.
    let new_leader = cluster.handle(cluster.member_index(cluster.wait_for_leader()));
    block_on(new_leader.transfer_leadership()).expect("leadership transfer succeeds");
    assert!(!new_leader.is_leader());
}

#[test]
fn partitioned_leader_does_not_serve_linearizable_reads() {
    let mut cluster = ThreadedCluster::start_new("cut", 3);
    let old_leader_id = cluster.wait_for_leader();
    let old_handle = cluster.handle(cluster.member_index(old_leader_id));
    block_on(put(&old_handle, "k", "before")).expect("put succeeds");

    cluster.disconnect(old_leader_id);
    cluster.elect_leader();
    let new_leader_id = cluster.wait_for_leader();
    let new_handle = cluster.handle(cluster.member_index(new_leader_id));
    block_on(async {
        put(&new_handle, "k", "after").await.expect("put succeeds");
        let read = tokio::time::timeout(Duration::from_millis(500), old_handle.read_barrier());
        assert!(!matches!(read.await, Ok(Ok(()))), "read succeeded without a quorum");
    });

    cluster.reconnect(old_leader_id);
    assert_eq!(block_on(get(&old_handle, "k")).as_deref(), Some("after"));
    cluster.assert_consistent();
}

#[test]
fn force_new_cluster_turns_survivor_into_single_member_cluster() {
    let mut cluster = ThreadedCluster::start_new("force", 3);
    let leader_index = cluster.member_index(cluster.wait_for_leader());
    block_on(put(&cluster.handle(leader_index), "kept", "v")).expect("put succeeds");
    cluster.assert_consistent();

    let member_ids: Vec<_> = cluster.members.iter().map(|member| member.id).collect();
    for id in member_ids {
        cluster.stop(id);
    }

    let survivor = cluster.members[(leader_index + 1) % 3].clone();
    let bootstrap = Bootstrap::New { local_id: survivor.id, members: cluster.members.clone() };
    cluster.start_member(&survivor, bootstrap.clone(), true);
    cluster.wait_ready();

    let handle = cluster.runtimes[&survivor.id].handle();
    assert_eq!(block_on(get(&handle, "kept")).as_deref(), Some("v"));
    assert_eq!(handle.membership().members().len(), 1);
    block_on(put(&handle, "new", "v")).expect("put succeeds");
    drop(handle);

    // The new cluster survives a restart without the flag.
    cluster.stop(survivor.id);
    cluster.start_member(&survivor, bootstrap, false);
    cluster.wait_ready();
    let handle = cluster.runtimes[&survivor.id].handle();
    assert_eq!(block_on(get(&handle, "new")).as_deref(), Some("v"));
}

#[test]
fn downgrade_completes_when_all_members_run_target_version() {
    let mut cluster = ThreadedCluster::start_new("downgrade", 1);
    let handle = cluster.handle(0);
    cluster.wait_for_leader();

    // All members run the target version already, so the first check ends the downgrade.
    let request = DowngradeInfoSetRequest { enabled: true, ver: "3.7.0".to_owned() };
    block_on(handle.propose(RequestField::DowngradeInfoSet, &request))
        .expect("enable request succeeds");
    assert!(handle.membership().downgrade().enabled);
    drop(handle);

    cluster.stop(cluster.members[0].id);
    cluster.downgrade_check_interval = Some(Duration::from_millis(100));
    cluster.start(0);
    cluster.wait_ready();
    let handle = cluster.handle(0);
    until("the downgrade is complete", || !handle.membership().downgrade().enabled);
}
