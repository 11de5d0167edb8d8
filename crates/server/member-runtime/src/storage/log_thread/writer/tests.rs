//! Tests of the order of snapshot records in the log.

use mainstay_env_sim::{SimClock, SimDisk};
use mainstay_raft::ConfState;
use mainstay_types::{ClusterId, MemberId, Term};
use mainstay_wal::{WalMetadata, WalOptions};

use super::*;

fn new_writer(disk: &SimDisk, space: &SpaceMonitor) -> LogWriter {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let metadata = WalMetadata { member: MemberId(1), cluster: ClusterId(7) };
    let options = WalOptions { segment_bytes: 4096, sync: true };
    let wal = Wal::create_with(Arc::clone(&disk), Path::new("/m/wal"), metadata, options)
        .expect("the WAL is created");
    let clock: Arc<dyn Clock> = Arc::new(SimClock::new(Duration::ZERO));
    let storage = LogStorage { disk, space: space.clone(), snap_dir: "/m".into(), max_wals: 0 };
    LogWriter::new(wal, storage, &clock, &Arc::default(), Arc::new(()))
}

/// etcd 3.7 starts from the last snapshot record, not from the one with the highest index.
#[test]
fn log_writer_skips_local_snapshot_older_than_received_snapshot() {
    let disk = SimDisk::new(1);
    let mut writer = new_writer(&disk, &SpaceMonitor::default());
    let index = Index(971);
    let term = Term(2);
    let snapshot = Some(Box::new(Snapshot { index, term, ..Snapshot::default() }));
    let hard_state = Some(HardState { term, commit: index, ..HardState::default() });
    let request =
        PersistRequest { snapshot, hard_state, must_sync: true, ..PersistRequest::default() };
    let mut batch = PersistBatch::default();
    batch.add(request);
    writer.save(&mut batch).expect("the save succeeds");

    let local_snapshot =
        SnapshotRecord { index: Index(21), term, conf_state: Some(ConfState::default()) };
    writer
        .save(&mut PersistBatch { local_snapshot: Some(local_snapshot), ..PersistBatch::default() })
        .expect("the save succeeds");

    let snapshot_records =
        mainstay_wal::valid_snapshots(&disk, Path::new("/m/wal")).expect("the WAL is accessible");
    assert_eq!(snapshot_records.iter().map(|record| record.index.0).collect::<Vec<_>>(), [0, 971]);
}

#[test]
#[should_panic(expected = "a received snapshot must be first in its batch")]
fn adding_received_snapshot_to_started_batch_panics() {
    let mut batch = PersistBatch::default();
    batch.add(PersistRequest::default());
    batch.add(PersistRequest { snapshot: Some(Box::default()), ..PersistRequest::default() });
}
