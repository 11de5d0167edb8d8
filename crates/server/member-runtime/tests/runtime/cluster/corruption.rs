//! Tests that the corruption checks detect a member whose database was modified externally.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backend::{Backend, BackendOptions, Batch, KeyRow};
use mainstay_env_os::OsDisk;
use mainstay_member_runtime::RequestField;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::until;
use mainstay_types::MemberId;

use crate::cluster::harness::{ThreadedCluster, put};
use crate::support::{block_on, wait_for_lock_release};

/// Flips a bit in the newest row of a stopped member's database.
fn corrupt_newest_row(cluster: &ThreadedCluster, index: usize) {
    wait_for_lock_release(&cluster.data_dir(index));
    let mut newest_row = None;
    let backend = Backend::open(
        Arc::new(OsDisk),
        &cluster.db_path(index),
        BackendOptions::default(),
        &mut |revision, tombstone, value| newest_row = Some((revision, tombstone, value.to_vec())),
    )
    .expect("database opens");

    let (revision, tombstone, mut value) = newest_row.expect("database has rows");
    *value.last_mut().expect("value is not empty") ^= 1;

    let mut batch = Batch::new(backend.applied_position());
    batch.put_revision(KeyRow { revision, tombstone, value: value.into() });
    backend.append(batch);
    backend.commit().expect("commit succeeds");
}

fn stop_all(cluster: &mut ThreadedCluster) {
    cluster.assert_consistent();
    for id in cluster.members.iter().map(|member| member.id).collect::<Vec<_>>() {
        cluster.stop(id);
    }
}

/// Returns a stopped three-member cluster, and the ID of the member whose row was modified.
fn stopped_cluster_with_corrupt_member(name: &str) -> (ThreadedCluster, MemberId) {
    let mut cluster = ThreadedCluster::start_new(name, 3);
    let leader_index = cluster.member_index(cluster.wait_for_leader());
    for n in 0..20 {
        block_on(put(&cluster.handle(leader_index), &format!("k{n}"), "v")).expect("put succeeds");
    }

    stop_all(&mut cluster);
    corrupt_newest_row(&cluster, 1);
    let corrupt_id = cluster.members[1].id;
    (cluster, corrupt_id)
}

fn corrupt_alarm_members(cluster: &ThreadedCluster) -> Vec<u64> {
    let alarms = cluster.handle(0).alarms().list(pb::AlarmType::Corrupt as i32);
    alarms.iter().map(|alarm| alarm.member_id).collect()
}

#[test]
fn periodic_hash_check_raises_alarm_for_corrupt_member() {
    let (mut cluster, corrupt_id) = stopped_cluster_with_corrupt_member("compare");
    cluster.corrupt_check_interval = Some(Duration::from_millis(100));
    cluster.restart_all();
    let leader_id = cluster.wait_for_leader();

    until("a CORRUPT alarm is raised", || !corrupt_alarm_members(&cluster).is_empty());
    // If the leader itself is corrupt, its first alarm names a follower, as in etcd.
    let alarm_member_ids = corrupt_alarm_members(&cluster);
    assert!(
        leader_id == corrupt_id || alarm_member_ids == [corrupt_id.0],
        "blamed {alarm_member_ids:x?}, but {corrupt_id} is corrupt"
    );

    let result = block_on(put(&cluster.handle(0), "k", "v"));
    assert_eq!(
        result.expect_err("CORRUPT alarm rejects writes").to_string(),
        "etcdserver: corrupt cluster"
    );
}

#[test]
fn compaction_hash_check_raises_alarm_for_corrupt_member() {
    let (mut cluster, corrupt_id) = stopped_cluster_with_corrupt_member("compaction");
    cluster.compact_hash_check_interval = Some(Duration::from_millis(100));
    cluster.restart_all();

    let leader_index = cluster.member_index(cluster.wait_for_leader());
    let handle = cluster.handle(leader_index);
    let revision = handle.revision();
    let request = pb::CompactionRequest { revision, physical: false };
    block_on(handle.propose(RequestField::Compaction, &request)).expect("compaction succeeds");

    until("a CORRUPT alarm is raised", || !corrupt_alarm_members(&cluster).is_empty());
    assert_eq!(corrupt_alarm_members(&cluster), [corrupt_id.0]);
}

#[test]
fn hash_checks_raise_no_alarm_in_healthy_cluster() {
    let mut cluster = ThreadedCluster::start_new("sound", 3);
    stop_all(&mut cluster);
    let interval = Some(Duration::from_millis(50));
    cluster.corrupt_check_interval = interval;
    cluster.compact_hash_check_interval = interval;
    cluster.restart_all();

    let leader_index = cluster.member_index(cluster.wait_for_leader());
    let handle = cluster.handle(leader_index);
    let started_at = std::time::Instant::now();
    let mut put_count = 0;
    while put_count < 100 || started_at.elapsed() < Duration::from_secs(3) {
        put_count += 1;
        block_on(put(&handle, &format!("k{}", put_count % 7), &put_count.to_string()))
            .expect("put succeeds");
        if put_count % 100 == 0 {
            let revision = handle.revision() - 10;
            let request = pb::CompactionRequest { revision, physical: false };
            block_on(handle.propose(RequestField::Compaction, &request))
                .expect("compaction succeeds");
        }
    }

    assert_eq!(corrupt_alarm_members(&cluster), [0u64; 0]);
}

#[test]
fn member_failing_initial_corruption_check_never_becomes_ready() {
    let (mut cluster, corrupt_id) = stopped_cluster_with_corrupt_member("initial");
    cluster.start(0);
    cluster.start(2);
    cluster.elect_leader();
    cluster.wait_ready();

    cluster.has_initial_corrupt_check = true;
    cluster.start(1);
    assert!(!block_on(cluster.runtimes.get_mut(&corrupt_id).expect("member is running").ready()));
}
