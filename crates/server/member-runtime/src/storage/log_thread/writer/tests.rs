//! The writer beside a late committer.

use mainstay_env_sim::{SimClock, SimDisk};
use mainstay_raft::ConfState;
use mainstay_types::{ClusterId, MemberId, Term};
use mainstay_wal::{Metadata, WalOptions};

use super::*;

fn writer(disk: &SimDisk, space: &SpaceMonitor) -> LogWriter {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let metadata = Metadata { member: MemberId(1), cluster: ClusterId(7) };
    let options = WalOptions { segment_bytes: 4096, sync: true };
    let wal = Wal::create_with(Arc::clone(&disk), Path::new("/m/wal"), metadata, options);
    let clock: Arc<dyn Clock> = Arc::new(SimClock::new(Duration::ZERO));
    let place = (space.clone(), "/m".into(), 0);
    LogWriter::new(wal.expect("a log"), place, disk, &clock, &Arc::default(), Arc::new(()))
}

/// etcd 3.7 starts from the last record of a snapshot, not from the highest.
#[test]
fn an_own_snapshot_is_not_recorded_after_a_newer_one_of_the_leader() {
    let disk = SimDisk::new(1);
    let mut writer = writer(&disk, &SpaceMonitor::default());
    let index = Index(971);
    let term = Term(2);
    let snapshot = Some(Box::new(Snapshot { index, term, ..Snapshot::default() }));
    let hard_state = Some(HardState { term, commit: index, ..HardState::default() });
    let received = Persist { snapshot, hard_state, must_sync: true, ..Persist::default() };
    let mut batch = PersistBatch::default();
    batch.add(received);
    writer.save(&mut batch).expect("saves");
    let own = SnapshotMark { index: Index(21), term, conf_state: Some(ConfState::default()) };
    writer.save(&mut PersistBatch { record: Some(own), ..PersistBatch::default() }).expect("saves");
    let marks = mainstay_wal::valid_snapshots(&disk, Path::new("/m/wal")).expect("a log");
    assert_eq!(marks.iter().map(|mark| mark.index.0).collect::<Vec<_>>(), [0, 971]);
}
