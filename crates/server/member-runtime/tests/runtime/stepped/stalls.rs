//! Tests in which one of a member's threads stalls, or a member crashes, at a specific moment.

use std::path::Path;
use std::time::Duration;

use mainstay_member_runtime::simulation::PartName;
use mainstay_member_runtime::{ByteLimits, RequestField, RuntimeOptions, received_db_path};
use mainstay_proto::{Message as _, authpb, etcdserverpb as pb, membershippb};
use mainstay_raft::{Entry, Message, MessageKind, Snapshot};
use mainstay_types::{Index, MemberId, Term, Version};

use super::cluster::SteppedCluster;

/// Without a new leader, the cluster would never get a version and startup would never finish.
#[test]
fn leader_transfers_leadership_when_applier_stalls_during_startup() {
    let mut cluster = SteppedCluster::new(3, &RuntimeOptions::default());
    let leader = cluster.wait_for_leader();
    cluster.nodes[leader].stalled_parts.push(PartName::Apply);
    drop(cluster.propose_put(leader, 100));
    cluster.run_until("another member is elected", |cluster| cluster.wait_for_leader() != leader);
}

#[test]
fn simultaneous_stall_on_all_members_causes_no_election() {
    for part in [PartName::Log, PartName::Apply] {
        let (mut cluster, leader) =
            SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
        let term = cluster.handle(leader).raft_status().term;

        for node in &mut cluster.nodes {
            node.stalled_parts.push(part);
        }
        let pending_put = cluster.propose_put((leader + 1) % 3, 100);
        cluster.run_for(Duration::from_secs(6));

        for node in &mut cluster.nodes {
            node.stalled_parts.clear();
        }
        cluster.block_on(pending_put).expect("delayed write succeeds");
        cluster.run_for(Duration::from_secs(3));
        assert_eq!(cluster.handle(leader).raft_status().term, term, "{part:?}");
    }
}

/// The transport disconnects an old etcd version only some time after authentication is enabled, so
/// the follower itself must drop the entries that arrive in the meantime.
#[test]
fn entries_from_old_etcd_version_are_dropped_once_auth_is_enabled() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    let handle = cluster.handle(leader);
    let follower = cluster.handle((leader + 1) % 3);
    let old_version = "3.5.16".parse().expect("version is valid");
    assert_eq!(follower.peer_rejection_reason(cluster.nodes[leader].id, old_version), None);

    let root = "root".to_owned();
    let options = Some(authpb::UserAddOptions { no_password: true });
    let add_user_request =
        pb::AuthUserAddRequest { name: root.clone(), options, ..Default::default() };
    cluster
        .block_on(handle.propose(RequestField::AuthUserAdd, &add_user_request))
        .expect("add request succeeds");
    let grant_role_request = pb::AuthUserGrantRoleRequest { user: root.clone(), role: root };
    cluster
        .block_on(handle.propose(RequestField::AuthUserGrantRole, &grant_role_request))
        .expect("grant succeeds");
    let enable_auth = handle.propose(RequestField::AuthEnable, &pb::AuthEnableRequest {});
    cluster.block_on(enable_auth).expect("enable request succeeds");
    cluster.run_until("the follower has enabled auth", |_| follower.auth_enabled());

    let applied_index = follower.raft_status().applied;
    cluster.put(leader, 1).expect_err("the entry is committed, but has no user");
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(follower.raft_status().applied, applied_index);
}

/// This applies even to a leader that is not yet in the follower's member list.
#[test]
fn follower_drops_entries_after_auth_enable_from_old_etcd_leader() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    let follower_index = (leader + 1) % 3;
    let follower = cluster.handle(follower_index);
    let status = cluster.member(follower_index).raft_node().status();
    let unknown_leader = MemberId(77);
    let term = Term(status.term.0 + 1);
    assert_eq!(
        follower.peer_rejection_reason(unknown_leader, "3.5.16".parse().expect("version is valid")),
        None
    );

    let build_entry = |offset, request: pb::InternalRaftRequest| {
        let index = Index(status.last.0 + offset);
        let data = request.encode_to_vec().into();
        Entry { term, index, data, ..Entry::default() }
    };
    let entries = vec![
        build_entry(
            1,
            pb::InternalRaftRequest { auth_enable: Some(Default::default()), ..Default::default() },
        ),
        build_entry(
            2,
            pb::InternalRaftRequest { txn: Some(Default::default()), ..Default::default() },
        ),
    ];
    let append = Message {
        kind: MessageKind::App,
        from: unknown_leader,
        to: status.id,
        term,
        index: status.last,
        log_term: status.term,
        commit: entries[1].index,
        entries,
        ..Default::default()
    };

    follower.receive(append).expect("message is queued");
    cluster.part(follower_index, PartName::Consensus).turn();
    // Only the `AuthEnable` entry was appended.
    assert_eq!(cluster.member(follower_index).raft_node().status().last, status.last.next());
}

#[test]
fn follower_removes_unused_snapshot_db_unless_snap_file_exists() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    let follower = (leader + 1) % 3;
    let snap_dir = Path::new("/m/member/snap");
    let term = Term(1);
    let disk = cluster.nodes[follower].disk.clone();
    let kind = MessageKind::Snap;
    let leader_id = cluster.nodes[leader].id;
    let follower_id = cluster.nodes[follower].id;
    let snapshot_at = |index| Snapshot { index, term, ..Snapshot::default() };

    // A `.snap` file left by a crash means that the WAL may refer to that snapshot.
    let saved_index = Index(400);
    let unused_index = Index(500);
    mainstay_wal::snap::save(&disk, snap_dir, &snapshot_at(saved_index))
        .expect("snapshot is saved");

    for index in [saved_index, unused_index] {
        disk.install(received_db_path(snap_dir, index), b"the db of a deposed leader");
        let snapshot = Some(Box::new(snapshot_at(index)));
        let message = Message {
            kind,
            from: leader_id,
            to: follower_id,
            term,
            snapshot,
            ..Message::default()
        };
        cluster.handle(follower).receive(message).expect("message is queued");
    }

    let db_exists = |index| disk.contents(received_db_path(snap_dir, index)).is_some();
    cluster.run_until("the unused database is removed", |_| !db_exists(unused_index));
    assert!(db_exists(saved_index));
}

/// The delete is applied even though the rows waiting to be written exceed their memory limit.
#[test]
fn delete_is_applied_when_full_disk_blocks_db_commits() {
    const LIMIT_BYTES: u64 = 100_000;
    let limits = ByteLimits {
        proposals: LIMIT_BYTES,
        backlog: LIMIT_BYTES,
        overlay: LIMIT_BYTES,
        ..Default::default()
    };
    let options = RuntimeOptions { limits, disk_reserve_mib: 0, ..RuntimeOptions::default() };
    let (mut cluster, _) = SteppedCluster::start_and_wait_ready(1, &options);

    cluster.nodes[0].stalled_parts.push(PartName::Committer);
    // When the disk fills up, these entries are in the WAL but not yet in the database.
    for _ in 0..18 {
        drop(cluster.propose_put(0, 10_000));
        cluster.run_for(Duration::from_millis(50));
    }
    let handle = cluster.handle(0);
    let disk = cluster.nodes[0].disk.clone();
    assert!(handle.raft_status().applied < handle.raft_status().committed);

    disk.set_capacity(Some(disk.used_bytes()));
    cluster.nodes[0].stalled_parts.clear();
    let request = pb::DeleteRangeRequest { key: "key".into(), ..Default::default() };
    cluster.block_on(handle.propose(RequestField::DeleteRange, &request)).expect("delete succeeds");
    assert!(handle.backend().pending_bytes() > LIMIT_BYTES);
}

#[test]
fn leader_is_elected_when_wal_syncs_exceed_election_timeout() {
    const STEP: Duration = Duration::from_millis(100);
    for (slow_voter_count, sync_duration) in [(1, 15 * STEP), (2, 15 * STEP), (1, 40 * STEP)] {
        let (mut cluster, leader) =
            SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
        cluster.crash(leader);
        let voters = [1, 2].map(|n| (leader + n) % 3);

        // Simulate slow syncs: a slow voter writes its log only after waiting `sync_duration`.
        let mut wait_times = [Duration::ZERO; 2];
        let mut has_leader = false;
        for _ in 0..600 {
            for (voter, wait_time) in voters.into_iter().zip(&mut wait_times).take(slow_voter_count)
            {
                let has_work = !cluster.part(voter, PartName::Log).inbox().is_empty();
                *wait_time = if has_work { *wait_time + STEP } else { Duration::ZERO };
                cluster.nodes[voter].stalled_parts = vec![PartName::Log];
                if *wait_time > sync_duration {
                    cluster.part(voter, PartName::Log).turn();
                    *wait_time = Duration::ZERO;
                }
            }

            cluster.run_for(STEP);
            has_leader = voters.iter().any(|voter| cluster.handle(*voter).is_leader());
            if has_leader {
                break;
            }
        }
        assert!(
            has_leader,
            "no leader with {slow_voter_count} voters syncing for {sync_duration:?}"
        );
    }
}

/// The member also finishes the downgrade if it crashes in between.
#[test]
fn downgrade_lowers_storage_version_only_after_snapshot() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    let follower = (leader + 1) % 3;
    let handle = cluster.handle(leader);
    let has_storage_version = |cluster: &SteppedCluster, minor| {
        cluster.handle(follower).storage_version() == Some(Version::major_minor(3, minor))
    };

    cluster.nodes[follower].stalled_parts = vec![PartName::Committer];
    let downgrade_request =
        membershippb::DowngradeInfoSetRequest { enabled: true, ver: "3.6.0".into() };
    cluster
        .block_on(handle.propose(RequestField::DowngradeInfoSet, &downgrade_request))
        .expect("enable request succeeds");
    let version_request = membershippb::ClusterVersionSetRequest { ver: downgrade_request.ver };
    cluster
        .block_on(handle.propose(RequestField::ClusterVersionSet, &version_request))
        .expect("cluster version is set");

    for part in [PartName::Committer, PartName::Log] {
        cluster.nodes[follower].stalled_parts = vec![part];
        cluster.run_for(Duration::from_secs(2));
        assert!(has_storage_version(&cluster, 7), "while {part:?} stalls");
    }
    cluster.nodes[follower].stalled_parts.clear();

    // The second restart takes the same snapshot again.
    for _ in 0..2 {
        cluster.crash(follower);
        cluster.start(follower);
        cluster
            .run_until("the storage version is lowered", |cluster| has_storage_version(cluster, 6));
        let node = &cluster.nodes[follower];
        let snapshots = mainstay_wal::valid_snapshots(&node.disk, Path::new("/m/member/wal"));
        assert!(
            snapshots.expect("WAL is accessible").iter().any(|snapshot| snapshot.index > Index(0))
        );
    }
}

/// A member that crashes before recording the snapshot takes it after the restart.
#[test]
fn upgrade_from_3_5_takes_snapshot_that_covers_v2_requests() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    let follower = (leader + 1) % 3;
    let handle = cluster.handle(leader);
    let set_version = |cluster: &mut SteppedCluster, version: &str| {
        let request = membershippb::ClusterVersionSetRequest { ver: version.into() };
        cluster
            .block_on(handle.propose(RequestField::ClusterVersionSet, &request))
            .expect("cluster version is set");
        cluster.run_for(Duration::from_secs(5));
    };
    set_version(&mut cluster, "3.5.0");

    let v2_index = handle.raft_status().applied.next();
    let v2_request = pb::Request { method: Some("SYNC".into()), ..Default::default() };
    let proposal = Message {
        kind: MessageKind::Prop,
        from: cluster.nodes[follower].id,
        to: cluster.nodes[leader].id,
        entries: vec![Entry { data: v2_request.encode_to_vec().into(), ..Entry::default() }],
        ..Message::default()
    };
    handle.receive(proposal).expect("message is queued");
    cluster.run_until("the v2 request is applied", |_| handle.raft_status().applied >= v2_index);

    let has_snapshot = |cluster: &SteppedCluster, n: usize| {
        let snapshots =
            mainstay_wal::valid_snapshots(&cluster.nodes[n].disk, Path::new("/m/member/wal"));
        snapshots.expect("WAL is accessible").iter().any(|snapshot| snapshot.index >= v2_index)
    };
    cluster.nodes[follower].stalled_parts = vec![PartName::Committer];
    set_version(&mut cluster, "3.7.0");
    assert!(has_snapshot(&cluster, leader));

    // The follower commits the new version, but crashes before its log records the snapshot.
    cluster.nodes[follower].stalled_parts = vec![PartName::Log];
    cluster.run_for(Duration::from_secs(5));
    cluster.crash(follower);
    assert!(!has_snapshot(&cluster, follower));

    cluster.nodes[follower].stalled_parts.clear();
    cluster.start(follower);
    cluster.run_until("the follower has a snapshot", |cluster| has_snapshot(cluster, follower));
}

#[test]
fn follower_with_stalled_log_receives_only_one_snapshot() {
    let options = RuntimeOptions { snapshot_catchup_entries: 2, ..RuntimeOptions::default() };
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &options);
    let follower = (leader + 1) % 3;
    let write_batch = |cluster: &mut SteppedCluster| {
        for _ in 0..300 {
            drop(cluster.propose_put(leader, 1));
        }
        cluster.run_for(Duration::from_secs(40));
    };

    cluster.crash(follower);
    write_batch(&mut cluster);
    cluster.nodes[follower].stalled_parts = vec![PartName::Log];
    cluster.start(follower);
    for _ in 0..4 {
        write_batch(&mut cluster);
    }
    assert_eq!(cluster.nodes[follower].snapshots_sent, 1);

    cluster.nodes[follower].stalled_parts.clear();
    let revision = cluster.handle(leader).revision();
    cluster.run_until("the follower catches up", |cluster| {
        cluster.handle(follower).revision() == revision
    });
}

#[test]
fn short_heartbeat_interval_does_not_shorten_write_timeout() {
    let options = RuntimeOptions { tick: Duration::from_millis(10), ..RuntimeOptions::default() };
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(2, &options);
    let follower = 1 - leader;
    cluster.crash(leader);
    cluster.run_for(Duration::from_secs(3));

    let mut pending_put = Box::pin(cluster.propose_put(follower, 100));
    cluster.run_for(Duration::from_secs(2));
    assert!(cluster.poll(pending_put.as_mut()).is_none());
}

#[test]
fn write_cancelled_while_waiting_for_leader_is_not_applied() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(2, &RuntimeOptions::default());
    let follower = 1 - leader;
    cluster.crash(leader);
    cluster.run_for(Duration::from_secs(3));
    let initial_revision = cluster.handle(follower).revision();

    let mut pending_put = Box::pin(cluster.propose_put(follower, 100));
    assert!(cluster.poll(pending_put.as_mut()).is_none());
    cluster.run_for(Duration::from_millis(500));
    drop(pending_put);
    cluster.run_for(Duration::from_millis(200));

    cluster.start(leader);
    cluster.put(follower, 100).expect("a leader is elected in time");
    assert_eq!(cluster.handle(follower).revision(), initial_revision + 1);
}

#[test]
#[should_panic(expected = "LostEntries")]
fn member_stops_on_detecting_lost_acknowledged_entries() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    let follower = (leader + 1) % 3;
    let stale_disk = cluster.nodes[follower].disk.copy();
    cluster.put(follower, 100).expect("write succeeds");
    cluster.run_for(Duration::from_secs(1));

    cluster.crash(follower);
    cluster.nodes[follower].disk = stale_disk;
    cluster.start(follower);
    // The test cluster panics with the stop reason when a member stops unexpectedly.
    cluster.run_for(Duration::from_secs(1));
}
