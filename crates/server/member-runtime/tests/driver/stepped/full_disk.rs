//! Another program fills the disks of members (docs/design/full-disk.md).

use std::time::Duration;

use mainstay_apply::ApplyError;
use mainstay_env::Disk as _;
use mainstay_member_runtime::simulation::PartName;
use mainstay_member_runtime::{DiskState, Options, RequestError, RequestField};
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

#[test]
fn a_full_leader_serves_while_it_keeps_up_then_hands_over_and_exits() {
    let options = Options { snapshot_catchup_entries: 10, ..Options::default() };
    let (mut cluster, full) = Cluster::serving(3, &options);
    let other = (full + 1) % 3;
    fill(&mut cluster, full);
    cluster.run_for(SETTLING);
    assert_eq!(cluster.handle(full).disk_state(), DiskState::NotNeeded);
    cluster.put(full, 100).expect("the member serves while its log has room");

    while cluster.is_running(full) {
        cluster.put(other, 20_000).expect("the others go on");
    }
    assert!(cluster.leader() != full && !has_alarm(&cluster, other));

    cluster.start(full);
    cluster.run_for(SETTLING);
    assert!(!cluster.member(full).is_ready(), "it waits for room instead of exiting again");
    cluster.nodes[full].disk.set_capacity(None);
    cluster.run_until("it serves again", |cluster| cluster.member(full).is_ready());
    assert_eq!(cluster.handle(full).view().revision(), cluster.handle(other).view().revision());
    cluster.run_until("it has room", |c| c.handle(full).disk_state() == DiskState::HasRoom);
}

#[test]
fn the_alarm_lasts_while_no_quorum_has_room_even_if_the_full_member_is_gone() {
    let (mut cluster, leader) = Cluster::serving(3, &Options::default());
    let full = (leader + 1) % 3;
    let away = (leader + 2) % 3;
    fill(&mut cluster, full);
    cluster.crash(away);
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
    assert!(!has_alarm(&cluster, 4));
    fill(&mut cluster, 2);
    cluster.run_until("the alarm is raised", |cluster| has_alarm(cluster, 4));
    cluster.nodes[0].disk.set_capacity(None);
    cluster.run_until("the alarm is disarmed", |cluster| !has_alarm(cluster, 4));
}

#[test]
fn the_alarm_of_a_quota_stays_when_a_disk_has_room_again() {
    let (mut cluster, _) = Cluster::serving(1, &Options::default());
    let handle = cluster.handle(0);
    let action = pb::alarm_request::AlarmAction::Activate;
    let member_id = handle.identity().member.0;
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
    cluster.nodes[full].disk.set_capacity(None);
    cluster.run_until("it serves again", |cluster| cluster.member(full).is_ready());
}

#[test]
fn full_members_do_not_exit_while_their_appliers_lag() {
    let (mut cluster, _) = Cluster::serving(3, &Options::default());
    (0..3).for_each(|n| fill(&mut cluster, n));
    cluster.run_for(SETTLING);
    let leader = cluster.leader();
    drop(cluster.send_put(leader, 100));
    for stalled in [vec![PartName::Apply], Vec::new()] {
        cluster.nodes.iter_mut().for_each(|node| node.stalled.clone_from(&stalled));
        for _ in 0..150 {
            cluster.run_for(Duration::from_millis(100));
            assert!((0..3).all(|n| cluster.is_running(n)), "{stalled:?}");
        }
        let status = cluster.handle(leader).raft_status();
        assert_eq!(status.applied == status.committed, stalled.is_empty());
    }
}

/// Without its checksums, the next start would take a damaged page for intact.
#[test]
fn page_checksums_are_stored_again_once_they_fit() {
    let (mut cluster, _) =
        Cluster::serving(1, &Options { disk_reserve_mib: 0, ..Options::default() });
    cluster.crash(0);
    let disk = cluster.nodes[0].disk.clone();
    let path = cluster.nodes[0].options.checksums_path();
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
fn members_whose_logs_all_lack_space_serve_reads_until_there_is_room() {
    let (mut cluster, leader) =
        Cluster::serving(3, &Options { disk_reserve_mib: 0, ..Options::default() });
    cluster.nodes.iter().for_each(|node| node.disk.set_capacity(Some(node.disk.used())));
    let put = cluster.send_put(leader, 1 << 20);
    cluster.run_for(SETTLING);
    assert_eq!(cluster.handle(leader).disk_state(), DiskState::Needed);
    (0..3).for_each(|n| cluster.block_on(cluster.handle(n).linearizable()).expect("reads"));
    cluster.nodes.iter().for_each(|node| node.disk.set_capacity(None));
    cluster.block_on(put).expect("the write has waited");
    cluster.run_for(SETTLING);
    assert!(!has_alarm(&cluster, leader));
}
