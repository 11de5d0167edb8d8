//! Tests that a crash never looks like the loss of a log's end, and that a real loss still does.

use std::path::Path;

use mainstay_env::Disk as _;
use mainstay_env_sim::{CrashEffect, SimDisk};
use mainstay_types::{Index, Term};

use super::support::*;
use crate::recovery::{DbPosition, RecoverableLog};
use crate::zeros::used_len;
use crate::{SnapshotRecord, Wal, WalError, WalOptions, list_segments};

const OPTIONS: WalOptions = WalOptions { segment_bytes: 4096, sync: true };

fn open(disk: &SimDisk) -> Result<Wal, WalError> {
    Ok(open_wal(disk, &SnapshotRecord::default(), OPTIONS)?.0)
}

fn may_have_lost_end(disk: &SimDisk) -> bool {
    open(&disk.copy()).unwrap().may_have_lost_end()
}

/// Saves two entries of about `value_len` bytes with one write. Their lengths differ, so that the
/// write can end at any multiple of eight.
fn save(wal: &mut Wal, value_len: usize) -> Result<(), WalError> {
    let last_index = wal.last_index().0;
    let entries = [(1, value_len), (2, value_len + 4)]
        .map(|(step, len)| entry(1, last_index + step, vec![b'v'; len]));
    wal.save(Some(&hard_state(1, 1, last_index)), &entries, true)
}

/// Returns a disk with a durable log that has one save for each value length.
fn disk_with_log(value_lens: &[usize]) -> SimDisk {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, OPTIONS);
    for value_len in value_lens {
        save(&mut wal, *value_len).unwrap();
    }
    wal.close().unwrap();
    disk.crash_with(CrashEffect::Kept, 0)
}

/// Truncates the last segment, `missing_bytes` before the end of its last record.
fn truncate_last_segment(disk: &SimDisk, missing_bytes: usize) {
    let path = last_segment_path(disk);
    let bytes = disk.contents(&path).unwrap();
    disk.install(&path, &bytes[..used_len(&bytes).next_multiple_of(8) - missing_bytes]);
}

fn remove_last_segment(disk: &SimDisk) {
    disk.remove_file(last_segment_path(disk).as_ref()).unwrap();
}

/// Returns the disks that a crash can leave at each step of opening the log and saving entries.
fn crash_at_every_step(disk: &SimDisk, value_len: usize) -> Vec<SimDisk> {
    let mut crashed_disks = Vec::new();
    for step in 1.. {
        let disk = disk.copy();
        disk.cut_power_at(disk.steps() + step);
        let result = open(&disk).and_then(|mut wal| save(&mut wal, value_len));
        crashed_disks.extend(CrashEffect::ALL.map(|effect| disk.crash_with(effect, step)));
        if result.is_ok() {
            break;
        }
        assert!(disk.is_power_cut(), "{result:?}");
    }
    crashed_disks
}

/// Checks every sequence of two crashes. The first saves end within the segment, around the end of
/// its preallocated space, and beyond it.
fn assert_no_crash_looks_like_loss(disk: &SimDisk) {
    assert!(!may_have_lost_end(disk));
    for value_len in [600, 1_500, 4_000] {
        for crashed_once in crash_at_every_step(disk, value_len) {
            assert!(!may_have_lost_end(&crashed_once), "values of {value_len} bytes");
            for crashed_twice in crash_at_every_step(&crashed_once, 600) {
                assert!(!may_have_lost_end(&crashed_twice), "values of {value_len} bytes");
            }
        }
    }
}

#[test]
fn crashes_never_look_like_lost_end() {
    assert_no_crash_looks_like_loss(&disk_with_log(&[450]));
}

#[test]
fn crashes_after_upstream_repair_never_look_like_lost_end() {
    // The second log has a write that upstream appended after its repair, and that is torn too.
    for missing_bytes in [0, 100] {
        let disk = disk_with_log(&[450]);
        let path = last_segment_path(&disk);
        disk.install(format!("{path}.broken"), &disk.contents(&path).unwrap());
        truncate_last_segment(&disk, missing_bytes);
        assert_no_crash_looks_like_loss(&disk);
    }
}

#[test]
fn repair_on_full_disk_never_looks_like_lost_end() {
    for crashed_once in crash_at_every_step(&disk_with_log(&[450]), 1_500) {
        crashed_once.set_capacity(Some(1));
        drop(open(&crashed_once).unwrap());
        assert!(!may_have_lost_end(&crashed_once));
    }
}

#[test]
fn write_that_ends_exactly_at_allocated_size_does_not_look_like_lost_end() {
    for value_len in (1_950..2_050).step_by(2) {
        for disk in crash_at_every_step(&disk_with_log(&[]), value_len) {
            assert!(!may_have_lost_end(&disk), "values of {value_len} bytes");
        }
    }
}

#[test]
fn torn_write_that_upstream_appended_to_full_segment_does_not_look_like_lost_end() {
    let disk = disk_with_log(&[3_000]);
    remove_last_segment(&disk);
    truncate_last_segment(&disk, 100);
    assert!(!may_have_lost_end(&disk));
}

/// Gives the last segment its temporary name again.
fn undo_last_rename(disk: &SimDisk, temp_name: &str) {
    disk.install(wal_dir().join(temp_name), &disk.contents(last_segment_path(disk)).unwrap());
    remove_last_segment(disk);
}

/// Upstream truncates the old segment before it renames the new one.
#[test]
fn upstream_crash_before_rename_does_not_look_like_lost_end() {
    for temp_name in ["0.tmp", "1.tmp"] {
        let disk = disk_with_log(&[3_000]);
        undo_last_rename(&disk, temp_name);
        assert!(!may_have_lost_end(&disk));

        let db = DbPosition { index: Index(1), term: Term(1), is_only_voter: true };
        let log = RecoverableLog::read(&disk, wal_dir(), Path::new("/data/member/snap"), db);
        assert_eq!(log.unwrap().lost_entries(), None);

        // The next startup no longer has the temporary file.
        open(&disk).unwrap().prepare_next_segment().unwrap();
        assert!(!may_have_lost_end(&disk));
    }
}

#[test]
fn lost_rename_of_segment_with_entries_is_detected() {
    let disk = disk_with_log(&[3_000, 10]);
    undo_last_rename(&disk, "0.tmp");
    assert!(may_have_lost_end(&disk));

    // The truncation of the old segment follows the rename, so it is probably lost too.
    let path = last_segment_path(&disk);
    disk.install(&path, &[disk.contents(&path).unwrap(), vec![0; 1_024]].concat());
    assert!(may_have_lost_end(&disk));
}

#[test]
fn backup_of_earlier_torn_write_does_not_hide_truncation() {
    let disk = disk_with_log(&[450]);
    let path = last_segment_path(&disk);
    disk.install(format!("{path}.broken"), &disk.contents(&path).unwrap()[..300]);
    truncate_last_segment(&disk, 100);
    assert!(may_have_lost_end(&disk));
}

#[test]
fn truncated_segment_is_detected() {
    for missing_bytes in [0, 1, 100, 700] {
        let disk = disk_with_log(&[450]);
        truncate_last_segment(&disk, missing_bytes);
        assert!(may_have_lost_end(&disk), "{missing_bytes} missing bytes");
    }
}

#[test]
fn lost_segment_is_detected_whichever_crash_preceded_it() {
    for disk in crash_at_every_step(&disk_with_log(&[450]), 3_000) {
        let mut wal = open(&disk).unwrap();
        while list_segments(&disk, wal_dir()).unwrap().len() < 2 {
            save(&mut wal, 450).unwrap();
        }
        save(&mut wal, 10).unwrap();
        drop(wal);

        remove_last_segment(&disk);
        assert!(open(&disk).unwrap().may_have_lost_end());
        assert!(may_have_lost_end(&disk), "opening the log has removed the evidence");
    }
}
