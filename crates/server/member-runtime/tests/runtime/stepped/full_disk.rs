//! Tests in which another process fills the members' disks (docs/design/disk.md).

use std::time::Duration;

use mainstay_apply::ApplyError;
use mainstay_env::Disk as _;
use mainstay_member_runtime::simulation::PartName;
use mainstay_member_runtime::{DiskState, RequestError, RequestField, RuntimeOptions};
use mainstay_proto::etcdserverpb as pb;

use super::cluster::SteppedCluster;

const DISK_FULL: RequestError = RequestError::Apply(ApplyError::DiskFull);
/// Long enough for every member to react to a change in free space.
const SETTLE_TIME: Duration = Duration::from_secs(15);

fn fill_disk(cluster: &mut SteppedCluster, index: usize) {
    let disk = &cluster.nodes[index].disk;
    disk.set_capacity(Some(disk.used_bytes()));
    cluster.run_until("the member detects the full disk", |cluster| {
        cluster.handle(index).disk_state() != DiskState::HasFreeSpace
    });
}

fn has_alarm(cluster: &SteppedCluster, index: usize) -> bool {
    !cluster.handle(index).alarms().list(0).is_empty()
}

/// The leader serves requests while its WAL has space, and gives up leadership when it exits.
#[test]
fn leader_with_full_disk_exits_once_it_falls_behind() {
    let options = RuntimeOptions { snapshot_catchup_entries: 10, ..RuntimeOptions::default() };
    let (mut cluster, full_disk_member) = SteppedCluster::start_and_wait_ready(3, &options);
    let healthy_member = (full_disk_member + 1) % 3;

    fill_disk(&mut cluster, full_disk_member);
    cluster.run_for(SETTLE_TIME);
    assert_eq!(cluster.handle(full_disk_member).disk_state(), DiskState::FullAndNotNeeded);
    cluster.put(full_disk_member, 100).expect("member serves while its WAL has space");

    while cluster.is_running(full_disk_member) {
        cluster.put(healthy_member, 20_000).expect("other members accept writes");
    }
    assert_ne!(cluster.wait_for_leader(), full_disk_member);
    assert!(!has_alarm(&cluster, healthy_member));

    cluster.start(full_disk_member);
    cluster.run_for(SETTLE_TIME);
    assert!(
        !cluster.member(full_disk_member).is_ready(),
        "the member waits for space instead of exiting again"
    );

    cluster.nodes[full_disk_member].disk.set_capacity(None);
    cluster.run_until("the member is ready again", |cluster| {
        cluster.member(full_disk_member).is_ready()
    });
    assert_eq!(
        cluster.handle(full_disk_member).revision(),
        cluster.handle(healthy_member).revision()
    );
    cluster.run_until("the member detects the free space", |cluster| {
        cluster.handle(full_disk_member).disk_state() == DiskState::HasFreeSpace
    });
}

/// The alarm clears even though the member that raised it is down.
#[test]
fn full_disk_alarm_clears_once_quorum_has_free_space() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    let full_disk_member = (leader + 1) % 3;
    let crashed_member = (leader + 2) % 3;

    fill_disk(&mut cluster, full_disk_member);
    cluster.crash(crashed_member);
    cluster.run_until("the alarm is raised", |cluster| has_alarm(cluster, leader));
    cluster.run_for(SETTLE_TIME);
    assert_eq!(cluster.put(leader, 100), Err(DISK_FULL));
    assert_eq!(cluster.handle(full_disk_member).disk_state(), DiskState::FullAndNeeded);

    let request = pb::DeleteRangeRequest { key: "key".into(), ..Default::default() };
    let proposal = cluster.handle(full_disk_member).propose(RequestField::DeleteRange, &request);
    cluster.block_on(proposal).expect("deletes are still accepted");

    cluster.crash(full_disk_member);
    cluster.start(crashed_member);
    cluster.run_until("the alarm is disarmed", |cluster| !has_alarm(cluster, leader));
    cluster.put(crashed_member, 100).expect("writes are accepted again");
}

#[test]
fn writes_fail_promptly_when_quorum_depends_on_member_with_full_disk() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    cluster.crash((leader + 1) % 3);
    cluster.run_for(SETTLE_TIME);

    fill_disk(&mut cluster, (leader + 2) % 3);
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(cluster.put(leader, 100), Err(DISK_FULL));
}

#[test]
fn follower_with_full_disk_does_not_raise_quota_alarm() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    let full_disk_member = (leader + 1) % 3;
    cluster.crash(full_disk_member);
    cluster.nodes[full_disk_member].options.quota_bytes = 1;
    cluster.start(full_disk_member);

    fill_disk(&mut cluster, full_disk_member);
    cluster.run_for(SETTLE_TIME);
    cluster.put(leader, 100).expect("other members have free space");
    cluster.run_for(SETTLE_TIME);
    assert!(!has_alarm(&cluster, leader));
}

#[test]
fn third_full_disk_raises_alarm_in_five_member_cluster() {
    let (mut cluster, _) = SteppedCluster::start_and_wait_ready(5, &RuntimeOptions::default());
    for index in 0..2 {
        fill_disk(&mut cluster, index);
    }
    cluster.run_for(SETTLE_TIME);
    assert!(!has_alarm(&cluster, 4));

    fill_disk(&mut cluster, 2);
    cluster.run_until("the alarm is raised", |cluster| has_alarm(cluster, 4));

    cluster.nodes[0].disk.set_capacity(None);
    cluster.run_until("the alarm is disarmed", |cluster| !has_alarm(cluster, 4));
}

#[test]
fn quota_alarm_remains_after_full_disk_alarm_clears() {
    let (mut cluster, _) = SteppedCluster::start_and_wait_ready(1, &RuntimeOptions::default());
    let handle = cluster.handle(0);
    let action = pb::alarm_request::AlarmAction::Activate;
    let member_id = handle.identity().member.0;
    let alarm = pb::AlarmType::Nospace as i32;
    let request = pb::AlarmRequest { action: action as i32, member_id, alarm };
    cluster.block_on(handle.propose(RequestField::Alarm, &request)).expect("alarm is raised");

    fill_disk(&mut cluster, 0);
    cluster.run_for(SETTLE_TIME);
    assert_eq!(cluster.put(0, 100), Err(DISK_FULL));

    cluster.nodes[0].disk.set_capacity(None);
    cluster.run_for(SETTLE_TIME);
    assert_eq!(cluster.put(0, 100), Err(RequestError::Apply(ApplyError::NoSpace)));
}

#[test]
fn leader_limits_snapshot_retries_to_follower_with_full_disk() {
    let options = RuntimeOptions {
        snapshot_catchup_entries: 10,
        disk_reserve_mib: 0,
        ..RuntimeOptions::default()
    };
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(3, &options);
    let full_disk_member = (leader + 1) % 3;
    cluster.crash(full_disk_member);
    for _ in 0..200 {
        cluster.put(leader, 100).expect("two members form a quorum");
    }

    cluster.start(full_disk_member);
    fill_disk(&mut cluster, full_disk_member);
    cluster.run_for(Duration::from_secs(60));
    assert!(
        (3..20).contains(&cluster.nodes[full_disk_member].snapshots_sent),
        "{}",
        cluster.nodes[full_disk_member].snapshots_sent
    );

    cluster.nodes[full_disk_member].disk.set_capacity(None);
    cluster.run_until("the member is ready again", |cluster| {
        cluster.member(full_disk_member).is_ready()
    });
}

#[test]
fn members_with_full_disks_do_not_exit_because_of_applier_lag() {
    let (mut cluster, _) = SteppedCluster::start_and_wait_ready(3, &RuntimeOptions::default());
    for index in 0..3 {
        fill_disk(&mut cluster, index);
    }
    cluster.run_for(SETTLE_TIME);

    let leader = cluster.wait_for_leader();
    drop(cluster.propose_put(leader, 100));
    for stalled_parts in [vec![PartName::Apply], Vec::new()] {
        for node in &mut cluster.nodes {
            node.stalled_parts.clone_from(&stalled_parts);
        }
        for _ in 0..150 {
            cluster.run_for(Duration::from_millis(100));
            assert!((0..3).all(|index| cluster.is_running(index)), "{stalled_parts:?}");
        }
        let status = cluster.handle(leader).raft_status();
        assert_eq!(status.applied == status.committed, stalled_parts.is_empty());
    }
}

/// Without the checksums, the next startup could not detect a damaged page.
#[test]
fn page_checksums_are_rewritten_once_space_is_available() {
    let (mut cluster, _) = SteppedCluster::start_and_wait_ready(
        1,
        &RuntimeOptions { disk_reserve_mib: 0, ..RuntimeOptions::default() },
    );
    cluster.crash(0);
    let disk = cluster.nodes[0].disk.clone();
    let path = cluster.nodes[0].options.checksums_path();
    disk.remove_file(&path).expect("the member has stored checksums");
    disk.set_capacity(Some(disk.used_bytes()));

    cluster.start(0);
    cluster.run_for(SETTLE_TIME);
    let has_checksum_file = || disk.metadata(&path).is_ok_and(|metadata| metadata.is_some());
    assert!(!has_checksum_file());

    // This is enough space for the checksums, although the disk still counts as full.
    disk.set_capacity(Some(disk.used_bytes() + (4 << 20)));
    cluster.run_until("the checksums are stored without a client write", |_| has_checksum_file());
}

#[test]
fn cluster_without_wal_space_serves_reads_and_delays_writes() {
    let (mut cluster, leader) = SteppedCluster::start_and_wait_ready(
        3,
        &RuntimeOptions { disk_reserve_mib: 0, ..RuntimeOptions::default() },
    );
    for node in &cluster.nodes {
        node.disk.set_capacity(Some(node.disk.used_bytes()));
    }

    let pending_put = cluster.propose_put(leader, 1 << 20);
    cluster.run_for(SETTLE_TIME);
    assert_eq!(cluster.handle(leader).disk_state(), DiskState::FullAndNeeded);
    for index in 0..3 {
        cluster.block_on(cluster.handle(index).read_barrier()).expect("read succeeds");
    }

    for node in &cluster.nodes {
        node.disk.set_capacity(None);
    }
    cluster.block_on(pending_put).expect("delayed write succeeds");
    cluster.run_for(SETTLE_TIME);
    assert!(!has_alarm(&cluster, leader));
}
