//! Tests that a bug in the member trips the archive's assertions, but a bad store or disk does not.

use std::assert_matches;
use std::path::Path;
use std::sync::Arc;

use mainstay_archive::{ReplayError, Standby};
use mainstay_env_sim::SimDisk;
use mainstay_proto::{Message as _, etcdserverpb as pb};

use crate::simulation::{ArchiveSimulation, fingerprint};
use crate::{HOUR, SECOND};

/// Archives the first base snapshot, and returns a standby that has loaded it.
fn start_standby(sim: &mut ArchiveSimulation, disk: &SimDisk) -> Standby {
    sim.run(3, SECOND);
    let disk = Arc::new(disk.clone());
    let mut standby = Standby::new(sim.archive.clone(), disk, sim.clock.clone(), Path::new("/"));
    standby.step().expect("the archive is intact");
    standby
}

#[test]
#[should_panic(expected = "archived entries must be consecutive and applied")]
fn archiving_entries_after_gap_panics() {
    let mut sim = ArchiveSimulation::new(1, 1, HOUR);
    sim.run(3, SECOND);

    sim.clusters[0].nodes[0].member.state.lock().omits_first_entry = true;
    sim.commit(0);
    sim.commit(0);
    sim.run(3, SECOND);
}

#[test]
fn retention_keeps_both_base_snapshots_if_store_lists_them_twice() {
    let mut sim = ArchiveSimulation::new(1, 1, HOUR);
    sim.run(30, HOUR);
    let base_names = sim.object_names("/base/");
    assert_eq!(base_names.len(), 2);

    sim.store.lock().lists_bases_twice = true;
    sim.run(3, HOUR);
    assert_eq!(sim.object_names("/base/"), base_names);
}

#[test]
fn standby_does_not_reapply_entry_with_unexpected_revision() {
    let mut sim = ArchiveSimulation::new(1, 1, HOUR);
    let mut standby = start_standby(&mut sim, &SimDisk::new(1));

    sim.commit(0);
    let member = &sim.clusters[0].nodes[0].member;
    member.apply_committed();
    member.state.lock().latest_checkpoint.revision += 1;
    sim.run(3, SECOND);

    for _ in 0..2 {
        standby.request_scan();
        let error = standby.step().unwrap_err().to_string();
        assert!(error.contains("originally produced revision"), "{error}");
    }
}

#[test]
fn standby_continues_after_full_disk_interrupts_replay() {
    let mut sim = ArchiveSimulation::new(1, 1, HOUR);
    let disk = SimDisk::new(1);
    let mut standby = start_standby(&mut sim, &disk);

    // Write so much that the replay has to commit between two entries.
    for id in 1..=33 {
        let value = vec![0; 1 << 20].into();
        let put = Some(pb::PutRequest { key: "k".into(), value, ..Default::default() });
        let request = pb::InternalRaftRequest { id, put, ..Default::default() };
        sim.commit(0);
        sim.clusters[0].log.lock().last_mut().unwrap().data = request.encode_to_vec().into();
    }
    sim.run(3, SECOND);

    disk.set_capacity(Some(1));
    assert_matches!(standby.step(), Err(ReplayError::Backend(_)));

    disk.set_capacity(None);
    standby.step().unwrap();
    assert_eq!(fingerprint(standby.replay().unwrap().state_machine()).revision, 35);
}
