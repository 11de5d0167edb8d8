//! `.snap` files are saved atomically and loaded newest first, and damaged ones are renamed.

use std::assert_matches;
use std::path::Path;

use bytes::Bytes;
use mainstay_env::Disk;
use mainstay_env_sim::{CrashEffect, SimDisk};
use mainstay_raft::Snapshot;
use mainstay_types::{Index, Term};

use super::support::snapshot_record;
use crate::{SnapshotRecord, WalError, snap};

fn snap_dir() -> &'static Path {
    Path::new("/snap")
}

fn snapshot(term: u64, index: u64) -> Snapshot {
    let conf_state = snapshot_record(term, index).conf_state.unwrap();
    let data = Bytes::from(format!("the state at {index}"));
    Snapshot { data, index: Index(index), term: Term(term), conf_state }
}

fn disk_with_snapshots(count: u64) -> (SimDisk, Vec<SnapshotRecord>) {
    let disk = SimDisk::new(1);
    disk.create_dir_all(snap_dir()).unwrap();
    disk.sync_dir("/".as_ref()).unwrap();
    for number in 1..=count {
        snap::save(&disk, snap_dir(), &snapshot(number, number * 10)).unwrap();
    }
    (disk, (1..=count).map(|number| snapshot_record(number, number * 10)).collect())
}

#[test]
fn newest_snap_file_recorded_in_log_is_loaded() {
    let (disk, snapshot_records) = disk_with_snapshots(3);
    let load_snapshot = |snapshot_records: &[SnapshotRecord]| {
        let (snapshot, broken_files) =
            snap::load_newest(&disk, snap_dir(), snapshot_records).unwrap();
        assert!(broken_files.is_empty());
        snapshot
    };

    assert_eq!(load_snapshot(&snapshot_records), Some(snapshot(3, 30)));
    assert_eq!(load_snapshot(&snapshot_records[..2]), Some(snapshot(2, 20)));
    assert_eq!(load_snapshot(&[snapshot_record(9, 30)]), None);
}

#[test]
fn older_snap_file_is_loaded_if_newest_has_flipped_bit() {
    let (intact_disk, snapshot_records) = disk_with_snapshots(2);
    let path = "/snap/0000000000000002-0000000000000014.snap";
    let file_len = intact_disk.contents(path).unwrap().len() as u64;

    for offset in 0..file_len {
        for bit in 0..8 {
            let disk = intact_disk.copy();
            disk.flip_bit(path, offset, bit);

            let (loaded_snapshot, broken_files) =
                snap::load_newest(&disk, snap_dir(), &snapshot_records).unwrap();
            assert_eq!(loaded_snapshot, Some(snapshot(1, 10)), "{offset}.{bit}");
            assert_eq!(broken_files.len(), 1);
            assert!(broken_files[0].error.is_corrupt());
            assert_eq!(broken_files[0].path, Path::new(&format!("{path}.broken")));
            assert!(disk.contents(&broken_files[0].path).is_some());
        }
    }
}

#[test]
fn snap_file_save_is_atomic_under_power_cut() {
    for step in 1.. {
        let (disk, _) = disk_with_snapshots(1);
        disk.cut_power_at(disk.steps() + step);
        let save_result = snap::save(&disk, snap_dir(), &snapshot(2, 20));

        for seed in 0..20 {
            let crashed_disk = disk.crash_with(CrashEffect::ALL[seed as usize % 4], seed);
            let names = snap::list(&crashed_disk, snap_dir()).unwrap();
            assert!(names.len() == 2 || save_result.is_err());
            for name in names {
                snap::load(&crashed_disk, snap_dir(), name).unwrap();
            }
            snap::save(&crashed_disk, snap_dir(), &snapshot(2, 20)).unwrap();
        }

        if save_result.is_ok() {
            break;
        }
    }
}

#[test]
fn purge_removes_oldest_snap_files() {
    let (disk, _) = disk_with_snapshots(5);
    assert_eq!(snap::purge(&disk, snap_dir(), Index(50), 3).unwrap(), 2);
    let indexes: Vec<u64> =
        snap::list(&disk, snap_dir()).unwrap().iter().map(|name| name.index.0).collect();
    assert_eq!(indexes, [30, 40, 50]);

    // A file that the log has not recorded, as after a crash, is neither counted nor removed.
    assert_eq!(snap::purge(&disk, snap_dir(), Index(40), 0).unwrap(), 1, "one is always kept");
    let remaining_names = snap::list(&disk, snap_dir()).unwrap();
    assert_eq!(remaining_names.iter().map(|name| name.index.0).collect::<Vec<_>>(), [40, 50]);
}

#[test]
fn purge_removes_received_dbs_older_than_snapshot() {
    let (disk, _) = disk_with_snapshots(5);
    for index in [10, 0x20, 0x30] {
        disk.install(format!("/snap/{index:016x}.snap.db"), b"db");
    }

    assert_eq!(snap::purge_received_dbs(&disk, snap_dir(), Index(0x30)).unwrap(), 2);
    assert!(disk.contents("/snap/0000000000000030.snap.db").is_some());
}

#[test]
fn snap_file_save_rejects_empty_snapshot() {
    let (disk, _) = disk_with_snapshots(5);
    let error = snap::save(&disk, snap_dir(), &Snapshot::default()).unwrap_err();
    assert_matches!(error, WalError::Invalid(_));
}

#[test]
fn snap_file_with_unreadable_sector_is_skipped() {
    let (disk, snapshot_records) = disk_with_snapshots(2);
    disk.break_sector("/snap/0000000000000002-0000000000000014.snap", 0);
    let (loaded_snapshot, _) = snap::load_newest(&disk, snap_dir(), &snapshot_records).unwrap();
    assert_eq!(loaded_snapshot, Some(snapshot(1, 10)));
}
