//! Another program fills the disks of members (docs/design/full-disk.md).

use std::time::Duration;

use mainstay_apply::ApplyError;
use mainstay_driver::simulation::PartName;
use mainstay_driver::{DiskState, Options, RequestError, RequestField};
use mainstay_env::Disk as _;
use mainstay_membership::Change;
use mainstay_proto::etcdserverpb as pb;

use super::cluster::Cluster;

const DISK_FULL: RequestError = RequestError::Apply(ApplyError::DiskFull);
/// Longer than any delay of a member's decisions.
const SETTLING: Duration = Duration::from_secs(15);

fn fill(cluster: &mut Cluster, n: usize) {
    let disk = &cluster.nodes[n].disk;
    disk.set_capacity(Some(disk.used()));
    cluster.run_until("it notices", |c| c.handle(n).disk_state() != DiskState::HasRoom);
}

fn has_alarm(cluster: &Cluster, n: usize) -> bool {
    !cluster.handle(n).alarms().list(0).is_empty()
}

fn is_out_of_service(cluster: &Cluster, n: usize) -> bool {
    *cluster.handle(n).out_of_service().borrow()
}

#[test]
fn a_leader_steps_aside_and_comes_back() {
    let options = Options { snapshot_catchup_entries: 10, ..Options::default() };
    let (mut cluster, full) = Cluster::serving(3, &options);
    let other = (full + 1) % 3;
    fill(&mut cluster, full);
    cluster.run_until("another member leads", |cluster| cluster.leader() != full);
    cluster.run_for(SETTLING);
    assert_eq!(cluster.handle(full).disk_state(), DiskState::SteppedAside);
    cluster.put(full, 100).expect("the member serves while its log has room");
    assert!(!is_out_of_service(&cluster, full));

    for _ in 0..150 {
        cluster.put(other, 20_000).expect("the others go on");
    }
    cluster.run_for(SETTLING);
    assert!(is_out_of_service(&cluster, full) && !has_alarm(&cluster, other));

    cluster.nodes[full].disk.set_capacity(None);
    cluster.run_until("it serves again", |cluster| !is_out_of_service(cluster, full));
    assert_eq!(cluster.handle(full).view().revision(), cluster.handle(other).view().revision());
    cluster.run_until("it has room", |c| c.handle(full).disk_state() == DiskState::HasRoom);
}

#[test]
fn the_alarm_lasts_while_no_quorum_has_room_even_if_the_full_member_is_gone() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let (full, away) = ((leader + 1) % 3, (leader + 2) % 3);
    fill(&mut cluster, full);
    cluster.crash(away);
    cluster.run_for(Duration::from_secs(3));
    cluster.put(leader, 100).expect("a restart stops no writes");
    cluster.run_until("the alarm is raised", |cluster| has_alarm(cluster, leader));
    cluster.run_for(SETTLING);
    assert_eq!(cluster.put(leader, 100), Err(DISK_FULL));
    assert_eq!(cluster.handle(full).disk_state(), DiskState::Needed);
    let delete = pb::DeleteRangeRequest { key: "key".into(), ..Default::default() };
    let deleted = cluster.handle(full).propose(RequestField::DeleteRange, &delete);
    cluster.block_on(deleted).expect("deletions pass");

    cluster.crash(full);
    cluster.start(away);
    cluster.run_until("the alarm is disarmed", |cluster| !has_alarm(cluster, leader));
    cluster.put(away, 100).expect("writes go on");
}

#[test]
fn a_full_member_without_answers_to_its_queries_raises_no_alarm() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    cluster.drop_queries();
    fill(&mut cluster, (leader + 1) % 3);
    cluster.run_for(SETTLING);
    cluster.put(leader, 100).expect("the others go on");
}

#[test]
fn a_member_that_is_left_behind_does_not_count_voters_that_were_removed() {
    let (mut cluster, leader) = Cluster::serving(4, &Options::default());
    let (full, removed) = ((leader + 1) % 4, (leader + 2) % 4);
    fill(&mut cluster, full);
    (0..100).for_each(|_| drop(cluster.put(leader, 20_000).expect("three are a quorum")));
    cluster.run_for(SETTLING);
    let (handle, removal) = (cluster.handle(leader), Change::Remove(cluster.nodes[removed].id));
    cluster.block_on(handle.change_membership(&removal)).expect("removed");
    cluster.crash(removed);
    for _ in 0..150 {
        cluster.put(leader, 100).expect("two of three go on");
        cluster.run_for(Duration::from_millis(100));
    }
    assert!(is_out_of_service(&cluster, full));
}

#[test]
fn a_member_whose_peer_has_long_been_down_is_needed_at_once() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    cluster.crash((leader + 1) % 3);
    cluster.run_for(SETTLING);
    fill(&mut cluster, (leader + 2) % 3);
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(cluster.put(leader, 100), Err(DISK_FULL));
}

#[test]
fn a_member_that_has_stepped_aside_raises_no_alarm_for_its_quota() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let full = (leader + 1) % 3;
    cluster.crash(full);
    cluster.nodes[full].options.quota_bytes = 1;
    cluster.start(full);
    fill(&mut cluster, full);
    cluster.run_for(SETTLING);
    cluster.put(leader, 100).expect("the others have room");
    cluster.run_for(SETTLING);
    assert!(!has_alarm(&cluster, leader));
}

#[test]
fn of_five_members_the_third_full_disk_raises_the_alarm() {
    let (mut cluster, _) = Cluster::serving(5, &Options::default());
    (0..2).for_each(|n| fill(&mut cluster, n));
    cluster.run_for(SETTLING);
    assert!(cluster.leader() >= 2 && !has_alarm(&cluster, 4));
    fill(&mut cluster, 2);
    cluster.run_until("the alarm is raised", |cluster| has_alarm(cluster, 4));
    cluster.nodes[0].disk.set_capacity(None);
    cluster.run_until("the alarm is disarmed", |cluster| !has_alarm(cluster, 4));
}

#[test]
fn the_alarm_of_a_quota_stays_when_a_disk_has_room_again() {
    let (mut cluster, _) = Cluster::serving(1, &Options::default());
    let handle = cluster.handle(0);
    let (action, member_id) =
        (pb::alarm_request::AlarmAction::Activate, handle.identity().member.0);
    let alarm = pb::AlarmType::Nospace as i32;
    let raise = pb::AlarmRequest { action: action as i32, member_id, alarm };
    cluster.block_on(handle.propose(RequestField::Alarm, &raise)).expect("raised");
    fill(&mut cluster, 0);
    cluster.run_for(SETTLING);
    assert_eq!(cluster.put(0, 100), Err(DISK_FULL));
    cluster.nodes[0].disk.set_capacity(None);
    cluster.run_for(SETTLING);
    assert_eq!(cluster.put(0, 100), Err(RequestError::Apply(ApplyError::NoSpace)));
}

#[test]
fn a_member_without_room_for_a_snapshot_gets_few_of_them() {
    let options =
        Options { snapshot_catchup_entries: 10, disk_reserve_mib: 0, ..Options::default() };
    let (mut cluster, leader) = Cluster::serving(3, &options);
    let full = (leader + 1) % 3;
    cluster.crash(full);
    (0..200).for_each(|_| drop(cluster.put(leader, 100).expect("two are a quorum")));
    cluster.start(full);
    fill(&mut cluster, full);
    cluster.run_for(Duration::from_secs(60));
    assert!((3..20).contains(&cluster.nodes[full].snapshots), "{}", cluster.nodes[full].snapshots);
    assert!(is_out_of_service(&cluster, full));
    cluster.nodes[full].disk.set_capacity(None);
    cluster.run_until("it serves again", |cluster| !is_out_of_service(cluster, full));
}

#[test]
fn needed_members_stay_in_service_while_their_appliers_lag() {
    let (mut cluster, _) = Cluster::serving(3, &Options::default());
    (0..3).for_each(|n| fill(&mut cluster, n));
    cluster.run_for(SETTLING);
    let leader = cluster.leader();
    // Too large to be applied inline.
    drop(cluster.send_put(leader, 300 << 10));
    for stalled in [vec![PartName::Apply], Vec::new()] {
        cluster.nodes.iter_mut().for_each(|node| node.stalled.clone_from(&stalled));
        for _ in 0..150 {
            cluster.run_for(Duration::from_millis(100));
            assert!(!(0..3).any(|n| is_out_of_service(&cluster, n)), "{stalled:?}");
        }
        let status = cluster.handle(leader).raft_status();
        assert_eq!(status.applied == status.committed, stalled.is_empty());
    }
}

#[test]
fn a_member_whose_applier_lags_returns_to_service_once_it_is_needed() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let full = (leader + 1) % 3;
    cluster.nodes[full].stalled = vec![PartName::Apply];
    cluster.put(leader, 300 << 10).expect("has room");
    fill(&mut cluster, full);
    cluster.run_until("it leaves", |cluster| is_out_of_service(cluster, full));
    fill(&mut cluster, leader);
    cluster.run_until("it returns", |cluster| !is_out_of_service(cluster, full));
}

#[test]
fn a_full_lone_member_stays_in_service_while_raft_stalls() {
    let (mut cluster, _) = Cluster::serving(1, &Options::default());
    fill(&mut cluster, 0);
    cluster.run_for(SETTLING);
    // A lone voter syncs its log on this thread.
    cluster.nodes[0].stalled = vec![PartName::Consensus];
    cluster.run_for(SETTLING);
    assert!(!is_out_of_service(&cluster, 0));
}

/// Without its checksums, the next start would take a damaged page for intact.
#[test]
fn page_checksums_are_stored_again_once_they_fit() {
    let (mut cluster, _) =
        Cluster::serving(1, &Options { disk_reserve_mib: 0, ..Options::default() });
    cluster.crash(0);
    let (disk, path) = (cluster.nodes[0].disk.clone(), cluster.nodes[0].options.checksums_path());
    disk.remove_file(&path).expect("the member has stored checksums");
    disk.set_capacity(Some(disk.used()));
    cluster.start(0);
    cluster.run_for(SETTLING);
    let is_stored = || disk.metadata(&path).is_ok_and(|found| found.is_some());
    assert!(!is_stored());
    // Too little for the disk to count as having room.
    disk.set_capacity(Some(disk.used() + (4 << 20)));
    cluster.run_until("they are stored without a write", |_| is_stored());
}

#[test]
fn a_member_without_room_for_its_snapshot_stays_out_of_service_when_it_is_needed() {
    let options =
        Options { snapshot_catchup_entries: 10, disk_reserve_mib: 0, ..Options::default() };
    let (mut cluster, leader) = Cluster::serving(3, &options);
    let full = (leader + 1) % 3;
    cluster.crash(full);
    (0..200).for_each(|_| drop(cluster.put(leader, 100).expect("two are a quorum")));
    cluster.start(full);
    fill(&mut cluster, full);
    cluster.run_for(SETTLING);
    fill(&mut cluster, (leader + 2) % 3);
    cluster.run_for(SETTLING);
    assert_eq!(cluster.handle(full).disk_state(), DiskState::Needed);
    assert!(is_out_of_service(&cluster, full));
}

#[test]
fn leases_do_not_count_down_while_their_leader_is_out_of_service() {
    let (mut cluster, _) =
        Cluster::serving(3, &Options { disk_reserve_mib: 0, ..Options::default() });
    let leader = cluster.leader();
    let (handle, grant) = (cluster.handle(leader), pb::LeaseGrantRequest { id: 1, ttl: 15 });
    cluster.block_on(handle.propose(RequestField::LeaseGrant, &grant)).expect("granted");
    cluster.nodes.iter_mut().for_each(|node| node.stalled = vec![PartName::Apply]);
    drop(cluster.send_put(leader, 300 << 10));
    cluster.run_for(Duration::from_millis(100));
    // These entries do not fit into the logs.
    cluster.nodes.iter().for_each(|node| node.disk.set_capacity(Some(node.disk.used())));
    let puts: Vec<_> = (0..4).map(|_| cluster.send_put(leader, 1 << 20)).collect();
    cluster.run_until("all leave", |cluster| (0..3).all(|n| is_out_of_service(cluster, n)));
    cluster.run_for(SETTLING);
    drop(puts);

    for node in &mut cluster.nodes {
        node.disk.set_capacity(None);
        node.stalled.clear();
    }
    cluster.run_until("it returns", |cluster| !is_out_of_service(cluster, leader));
    cluster.run_for(Duration::from_secs(2));
    assert_eq!((cluster.leader(), handle.lease_table().len()), (leader, 1));
    cluster.run_until("it expires", |_| handle.lease_table().is_empty());
}
