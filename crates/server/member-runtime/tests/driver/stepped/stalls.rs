//! Parts that stall at a chosen moment.

use std::path::Path;
use std::time::Duration;

use mainstay_member_runtime::simulation::PartName;
use mainstay_member_runtime::{ByteLimits, Options, RequestField, received_db_path};
use mainstay_proto::{Message as _, authpb, etcdserverpb as pb, membershippb};
use mainstay_raft::{Entry, Message, MessageKind, Snapshot};
use mainstay_types::{Index, MemberId, Term, Version};

use super::cluster::Cluster;

/// A cluster without a version never ends its start.
#[test]
fn a_leader_whose_applier_stalls_during_its_start_hands_over() {
    let mut cluster = Cluster::new(3, &Options::default());
    let leader = cluster.leader();
    cluster.nodes[leader].stalled.push(PartName::Apply);
    drop(cluster.send_put(leader, 100));
    cluster.run_until("another member leads", |cluster| cluster.leader() != leader);
}

#[test]
fn a_stall_of_every_log_or_of_every_applier_causes_no_election() {
    for part in [PartName::Log, PartName::Apply] {
        let (mut cluster, leader) = Cluster::serving(3, &Options::default());
        let term = cluster.handle(leader).raft_status().term;
        cluster.nodes.iter_mut().for_each(|node| node.stalled.push(part));
        let put = cluster.send_put((leader + 1) % 3, 100);
        cluster.run_for(Duration::from_secs(6));
        cluster.nodes.iter_mut().for_each(|node| node.stalled.clear());
        cluster.block_on(put).expect("the write has only waited");
        cluster.run_for(Duration::from_secs(3));
        assert_eq!(cluster.handle(leader).raft_status().term, term, "{part:?}");
    }
}

/// The transport closes the fence some time after the applier has turned authentication on.
#[test]
fn entries_of_an_old_etcd_that_have_passed_the_fence_are_dropped() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let handle = cluster.handle(leader);
    let follower = cluster.handle((leader + 1) % 3);
    let old = "3.5.16".parse().expect("a version");
    assert_eq!(follower.version_refusal(cluster.nodes[leader].id, old), None);
    let root = "root".to_owned();
    let options = Some(authpb::UserAddOptions { no_password: true });
    let user = pb::AuthUserAddRequest { name: root.clone(), options, ..Default::default() };
    cluster.block_on(handle.propose(RequestField::AuthUserAdd, &user)).expect("added");
    let grant = pb::AuthUserGrantRoleRequest { user: root.clone(), role: root };
    cluster.block_on(handle.propose(RequestField::AuthUserGrantRole, &grant)).expect("granted");
    let enable = handle.propose(RequestField::AuthEnable, &pb::AuthEnableRequest {});
    cluster.block_on(enable).expect("enabled");
    cluster.run_until("the follower knows", |_| follower.auth_enabled());
    let applied = follower.raft_status().applied;
    cluster.put(leader, 1).expect_err("the entry is committed, but has no user");
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(follower.raft_status().applied, applied);
}

#[test]
fn an_old_leader_that_has_joined_unnoticed_meets_the_barrier_too() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let n = (leader + 1) % 3;
    let follower = cluster.handle(n);
    let status = cluster.member(n).core().status();
    let from = MemberId(77);
    let term = Term(status.term.0 + 1);
    assert_eq!(follower.version_refusal(from, "3.5.16".parse().expect("a version")), None);
    let entry = |offset, request: pb::InternalRaftRequest| {
        let index = Index(status.last.0 + offset);
        let data = request.encode_to_vec().into();
        Entry { term, index, data, ..Entry::default() }
    };
    let entries = vec![
        entry(
            1,
            pb::InternalRaftRequest { auth_enable: Some(Default::default()), ..Default::default() },
        ),
        entry(2, pb::InternalRaftRequest { txn: Some(Default::default()), ..Default::default() }),
    ];
    let kind = MessageKind::App;
    let to = status.id;
    let index = status.last;
    let log_term = status.term;
    let commit = entries[1].index;
    let append =
        Message { kind, from, to, term, index, log_term, commit, entries, ..Default::default() };
    follower.receive(append).expect("queued");
    cluster.part(n, PartName::Consensus).turn();
    assert_eq!(cluster.member(n).core().status().last, status.last.next());
}

#[test]
fn the_db_of_a_snapshot_that_raft_ignores_is_removed_unless_the_log_may_name_it() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let n = (leader + 1) % 3;
    let directory = Path::new("/m/member/snap");
    let term = Term(1);
    let disk = cluster.nodes[n].disk.clone();
    let kind = MessageKind::Snap;
    let from = cluster.nodes[leader].id;
    let to = cluster.nodes[n].id;
    let snapshot = |index| Snapshot { index, term, ..Snapshot::default() };
    let before_crash = Index(400);
    let unused = Index(500);
    mainstay_wal::snap::save(&disk, directory, &snapshot(before_crash)).expect("saved");
    for index in [before_crash, unused] {
        disk.install(received_db_path(directory, index), b"the db of a deposed leader");
        let snapshot = Some(Box::new(snapshot(index)));
        let message = Message { kind, from, to, term, snapshot, ..Message::default() };
        cluster.handle(n).receive(message).expect("queued");
    }
    let exists = |index| disk.contents(received_db_path(directory, index)).is_some();
    cluster.run_until("the file is gone", |_| !exists(unused));
    assert!(exists(before_crash));
}

#[test]
fn a_deletion_is_applied_behind_the_rows_that_found_the_disk_full() {
    const LIMIT: u64 = 100_000;
    let limits =
        ByteLimits { proposals: LIMIT, backlog: LIMIT, overlay: LIMIT, ..Default::default() };
    let options = Options { limits, disk_reserve_mib: 0, ..Options::default() };
    let (mut cluster, _) = Cluster::serving(1, &options);
    cluster.nodes[0].stalled.push(PartName::Committer);
    // The log has these entries when the disk fills up, and the db has none of them.
    for _ in 0..18 {
        drop(cluster.send_put(0, 10_000));
        cluster.run_for(Duration::from_millis(50));
    }
    let handle = cluster.handle(0);
    let disk = cluster.nodes[0].disk.clone();
    assert!(handle.raft_status().applied < handle.raft_status().committed);
    disk.set_capacity(Some(disk.used()));
    cluster.nodes[0].stalled.clear();
    let delete = pb::DeleteRangeRequest { key: "key".into(), ..Default::default() };
    cluster.block_on(handle.propose(RequestField::DeleteRange, &delete)).expect("deleted");
    assert!(handle.backend().pending_bytes() > LIMIT);
}

#[test]
fn voters_whose_syncs_take_longer_than_the_election_timeout_elect_a_leader() {
    const STEP: Duration = Duration::from_millis(100);
    for (slow_voters, sync) in [(1, 15 * STEP), (2, 15 * STEP), (1, 40 * STEP)] {
        let (mut cluster, leader) = Cluster::serving(3, &Options::default());
        cluster.crash(leader);
        let voters = [1, 2].map(|n| (leader + n) % 3);
        let mut waited = [Duration::ZERO; 2];
        let has_leader = (0..600).any(|_| {
            for (n, waited) in voters.into_iter().zip(&mut waited).take(slow_voters) {
                let has_work = !cluster.part(n, PartName::Log).inbox().is_empty();
                *waited = if has_work { *waited + STEP } else { Duration::ZERO };
                cluster.nodes[n].stalled = vec![PartName::Log];
                if *waited > sync {
                    cluster.part(n, PartName::Log).turn();
                    *waited = Duration::ZERO;
                }
            }
            cluster.run_for(STEP);
            voters.iter().any(|n| cluster.handle(*n).leads())
        });
        assert!(has_leader, "{slow_voters} with syncs of {sync:?}");
    }
}

#[test]
fn the_storage_version_falls_only_with_a_snapshot_also_after_a_crash() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let n = (leader + 1) % 3;
    let handle = cluster.handle(leader);
    let has_version = |cluster: &Cluster, minor| {
        cluster.handle(n).storage_version() == Some(Version::major_minor(3, minor))
    };
    cluster.nodes[n].stalled = vec![PartName::Committer];
    let job = membershippb::DowngradeInfoSetRequest { enabled: true, ver: "3.6.0".into() };
    cluster.block_on(handle.propose(RequestField::DowngradeInfoSet, &job)).expect("enabled");
    let version = membershippb::ClusterVersionSetRequest { ver: job.ver };
    cluster.block_on(handle.propose(RequestField::ClusterVersionSet, &version)).expect("set");
    for part in [PartName::Committer, PartName::Log] {
        cluster.nodes[n].stalled = vec![part];
        cluster.run_for(Duration::from_secs(2));
        assert!(has_version(&cluster, 7), "while {part:?} stalls");
    }
    cluster.nodes[n].stalled.clear();
    // The second start takes the same snapshot again.
    for _ in 0..2 {
        cluster.crash(n);
        cluster.start(n);
        cluster.run_until("the version falls", |cluster| has_version(cluster, 6));
        let node = &cluster.nodes[n];
        let marks = mainstay_wal::valid_snapshots(&node.disk, Path::new("/m/member/wal"));
        assert!(marks.expect("a log").iter().any(|mark| mark.index > Index(0)));
    }
}

#[test]
fn upgrade_takes_snapshot_after_v2_requests_even_if_interrupted() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let follower = (leader + 1) % 3;
    let handle = cluster.handle(leader);
    let set_version = |cluster: &mut Cluster, version: &str| {
        let request = membershippb::ClusterVersionSetRequest { ver: version.into() };
        cluster.block_on(handle.propose(RequestField::ClusterVersionSet, &request)).expect("set");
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
    handle.receive(proposal).expect("queued");
    cluster.run_until("the v2 request is applied", |_| handle.raft_status().applied >= v2_index);

    let has_snapshot = |cluster: &Cluster, n: usize| {
        let marks =
            mainstay_wal::valid_snapshots(&cluster.nodes[n].disk, Path::new("/m/member/wal"));
        marks.expect("a log").iter().any(|mark| mark.index >= v2_index)
    };
    cluster.nodes[follower].stalled = vec![PartName::Committer];
    set_version(&mut cluster, "3.7.0");
    assert!(has_snapshot(&cluster, leader));

    // The follower commits the new version, but crashes before its log records the snapshot.
    cluster.nodes[follower].stalled = vec![PartName::Log];
    cluster.run_for(Duration::from_secs(5));
    cluster.crash(follower);
    assert!(!has_snapshot(&cluster, follower));

    cluster.nodes[follower].stalled.clear();
    cluster.start(follower);
    cluster.run_until("the follower has a snapshot", |cluster| has_snapshot(cluster, follower));
}

#[test]
fn a_follower_whose_log_stalls_gets_only_one_snapshot() {
    let options = Options { snapshot_catchup_entries: 2, ..Options::default() };
    let (mut cluster, leader) = Cluster::serving(3, &options);
    let n = (leader + 1) % 3;
    let write = |cluster: &mut Cluster| {
        (0..300).for_each(|_| drop(cluster.send_put(leader, 1)));
        cluster.run_for(Duration::from_secs(40));
    };
    cluster.crash(n);
    write(&mut cluster);
    cluster.nodes[n].stalled = vec![PartName::Log];
    cluster.start(n);
    (0..4).for_each(|_| write(&mut cluster));
    assert_eq!(cluster.nodes[n].snapshots, 1);
    cluster.nodes[n].stalled.clear();
    let revision = cluster.handle(leader).view().revision();
    cluster.run_until("it catches up", |cluster| cluster.handle(n).view().revision() == revision);
}

#[test]
fn a_write_waits_for_a_leader_however_short_the_ticks_are() {
    let options = Options { tick: Duration::from_millis(10), ..Options::default() };
    let (mut cluster, leader) = Cluster::serving(2, &options);
    let follower = 1 - leader;
    cluster.crash(leader);
    cluster.run_for(Duration::from_secs(3));
    let mut put = Box::pin(cluster.send_put(follower, 100));
    cluster.run_for(Duration::from_secs(2));
    assert!(cluster.poll(put.as_mut()).is_none());
}

#[test]
fn a_write_that_waits_for_a_leader_ends_with_its_caller() {
    let (mut cluster, leader) = Cluster::serving(2, &Options::default());
    let follower = 1 - leader;
    cluster.crash(leader);
    cluster.run_for(Duration::from_secs(3));
    let before = cluster.handle(follower).view().revision();
    let mut put = Box::pin(cluster.send_put(follower, 100));
    assert!(cluster.poll(put.as_mut()).is_none());
    cluster.run_for(Duration::from_millis(500));
    drop(put);
    cluster.run_for(Duration::from_millis(200));
    cluster.start(leader);
    cluster.put(follower, 100).expect("a leader is elected in time");
    assert_eq!(cluster.handle(follower).view().revision(), before + 1);
}

#[test]
#[should_panic(expected = "LostEntries")]
fn a_member_stops_when_it_learns_that_it_has_lost_acknowledged_entries() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let follower = (leader + 1) % 3;
    let older = cluster.nodes[follower].disk.copy();
    cluster.put(follower, 100).expect("written");
    cluster.run_for(Duration::from_secs(1));
    cluster.crash(follower);
    cluster.nodes[follower].disk = older;
    cluster.start(follower);
    // The cluster panics with the reason of a member that stops.
    cluster.run_for(Duration::from_secs(1));
}
