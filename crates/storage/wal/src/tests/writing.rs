//! Tests for saving records, managing segments, and handling full or failing disks.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use mainstay_env::{Disk as _, LockKind, OpenMode};
use mainstay_env_sim::{CrashEffect, DiskStepKind, FailingCall, SimDisk};
use mainstay_raft::{Entry, EntryKind, HardState};
use mainstay_types::{Index, Term};

use super::support::{
    METADATA, create_wal, entry, hard_state, last_segment_path, open_wal, segment_size_options,
    snapshot_record, wal_dir,
};
use crate::{SnapshotRecord, Wal, WalError, WalOptions, WritePhase, exists, read, valid_snapshots};

const LOG_START: SnapshotRecord =
    SnapshotRecord { index: Index(0), term: Term(0), conf_state: None };

#[test]
fn new_log_uses_upstream_encoding() {
    let disk = SimDisk::new(1);
    assert!(!exists(&disk, wal_dir()).unwrap());
    let mut wal = create_wal(&disk, WalOptions::default());
    assert!(exists(&disk, wal_dir()).unwrap());
    wal.save(Some(&hard_state(2, 1, 0)), &[entry(2, 1, "hi")], true).unwrap();

    let path = last_segment_path(&disk);
    assert_eq!(path, "/data/member/wal/0000000000000000-0000000000000000.wal");
    let bytes = disk.contents(&path).unwrap();
    assert_eq!(bytes.len(), 64_000_000 + (1 << 20));

    // The checksum record for CRC 0: a length field, four bytes of record and four of padding.
    assert_eq!(bytes[..16], [4, 0, 0, 0, 0, 0, 0, 0x84, 8, 4, 16, 0, 0, 0, 0, 0]);
    // The entry: kind 0, term 2, index 1, data "hi".
    let entry_bytes = [0x1a, 10, 8, 0, 16, 2, 24, 1, 34, 2, b'h', b'i'];
    assert!(bytes[..200].windows(entry_bytes.len()).any(|window| window == entry_bytes));
    // The hard state encodes its commit index even though it is zero.
    let state_bytes = [0x1a, 6, 8, 2, 16, 1, 24, 0];
    assert!(bytes[..200].windows(state_bytes.len()).any(|window| window == state_bytes));
}

#[test]
fn replay_returns_saved_entries_and_hard_state() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, WalOptions::default());
    let conf_change = Entry { kind: EntryKind::ConfChange, ..entry(1, 2, "change") };
    wal.save(Some(&hard_state(1, 7, 0)), &[entry(1, 1, ""), conf_change.clone()], true).unwrap();
    wal.save(Some(&hard_state(1, 7, 2)), &[entry(1, 3, "old"), entry(1, 4, "old")], true).unwrap();
    wal.save(Some(&hard_state(2, 8, 2)), &[entry(2, 3, "new")], true).unwrap();
    wal.save(Some(&hard_state(2, 8, 3)), &[], false).unwrap();
    assert_eq!((wal.last_index(), wal.hard_state()), (Index(3), hard_state(2, 8, 3)));

    let replay = read(&disk, wal_dir(), &LOG_START).unwrap();
    assert_eq!(replay.metadata, METADATA);
    assert_eq!(replay.entries, [entry(1, 1, ""), conf_change, entry(2, 3, "new")]);
    assert_eq!(replay.hard_state, hard_state(2, 8, 2), "a commit index alone is written later");
    assert_eq!((replay.torn_tail, replay.completed_records), (None, 0));

    wal.close().unwrap();
    let (wal, replay) = open_wal(&disk, &LOG_START, WalOptions::default()).unwrap();
    assert_eq!(replay.hard_state, hard_state(2, 8, 3));
    assert_eq!(wal.last_index(), Index(3));
}

#[test]
fn observer_receives_each_write_phase() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, WalOptions::default());
    let recorded_phases = Arc::new(Mutex::new(Vec::new()));
    let observer_phases = Arc::clone(&recorded_phases);
    wal.set_observer(Box::new(move |phase| observer_phases.lock().unwrap().push(phase)));

    wal.save(Some(&hard_state(1, 7, 0)), &[entry(1, 1, "x")], true).unwrap();
    // A new commit index alone is written with the next record.
    wal.save(Some(&hard_state(1, 7, 1)), &[], false).unwrap();

    let phases = std::mem::take(&mut *recorded_phases.lock().unwrap());
    let [WritePhase::Write, WritePhase::Sync(bytes), WritePhase::Done] = phases[..] else {
        panic!("{phases:?}")
    };
    assert!(bytes > 16 && bytes.is_multiple_of(8), "whole records: {bytes}");
}

#[test]
fn saving_entries_takes_one_write_and_one_sync() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, WalOptions::default());
    let steps = Arc::new(Mutex::new(Vec::new()));
    let observer_steps = Arc::clone(&steps);
    disk.observe(move |_, step| observer_steps.lock().unwrap().push(step.kind));

    let entries: Vec<Entry> = (1..=100).map(|index| entry(1, index, "data")).collect();
    wal.save(Some(&hard_state(1, 1, 0)), &entries, true).unwrap();
    wal.save(Some(&hard_state(1, 1, 100)), &[], false).unwrap();
    assert_eq!(*steps.lock().unwrap(), [DiskStepKind::Write, DiskStepKind::Sync]);

    wal.save(Some(&hard_state(1, 2, 100)), &[], false).unwrap();
    assert_eq!(steps.lock().unwrap().len(), 4, "a vote is synced even if `sync` is false");
}

/// A sync directly after an allocation can damage btrfs.
#[test]
fn preparing_next_segment_allocates_without_syncing() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, WalOptions::default());
    let steps = Arc::new(Mutex::new(Vec::new()));
    let observer_steps = Arc::clone(&steps);
    disk.observe(move |_, step| observer_steps.lock().unwrap().push(step.kind));

    wal.prepare_next_segment().unwrap();
    assert_eq!(steps.lock().unwrap().last(), Some(&DiskStepKind::Allocate));
}

#[test]
fn wal_rotates_segments_and_purges_only_released_ones() {
    let disk = SimDisk::new(1);
    let options = segment_size_options(1000);
    let mut wal = create_wal(&disk, options);
    let mut index = 0;
    for term in 1..=20 {
        if term % 3 == 0 {
            wal.prepare_next_segment().unwrap();
            wal.prepare_next_segment().unwrap();
        }
        for _ in 0..5 {
            index += 1;
            wal.save(
                Some(&hard_state(term, 1, index - 1)),
                &[entry(term, index, vec![7; 50])],
                true,
            )
            .unwrap();
        }
        wal.save(Some(&hard_state(term, 1, index)), &[], false).unwrap();
        wal.save_snapshot(&snapshot_record(term, index)).unwrap();
    }

    // The log spans several segments, and can be replayed from any snapshot.
    let names = crate::list_segments(&disk, wal_dir()).unwrap();
    assert!(names.len() > 5);
    let snapshot_records = valid_snapshots(&disk, wal_dir()).unwrap();
    assert_eq!(snapshot_records.len(), 21);
    assert_eq!(
        (snapshot_records[0].clone(), snapshot_records[20].clone()),
        (LOG_START, snapshot_record(20, 100))
    );
    for term in [0, 1, 13, 20] {
        let start = if term == 0 { LOG_START } else { snapshot_record(term, term * 5) };
        let replay = read(&disk, wal_dir(), &start).unwrap();
        assert_eq!(replay.entries.len() as u64, 100 - term * 5);
        assert_eq!(replay.hard_state, hard_state(20, 1, 100));
    }

    // Only released segments are purged.
    assert_eq!(wal.purge(2).unwrap(), 0, "all are locked");
    assert!(matches!(open_wal(&disk, &LOG_START, options), Err(WalError::Locked { .. })));
    wal.release_segments_before(Index(50)).unwrap();
    assert!(wal.purge(2).unwrap() > 0);
    let remaining_names = crate::list_segments(&disk, wal_dir()).unwrap();
    assert!(
        remaining_names[0].first_index < Index(50) && remaining_names[1].first_index >= Index(50)
    );
    assert_eq!(read(&disk, wal_dir(), &snapshot_record(10, 50)).unwrap().entries.len(), 50);
    assert!(matches!(
        read(&disk, wal_dir(), &LOG_START),
        Err(WalError::StartsAfterSnapshot { .. })
    ));
    assert_eq!(valid_snapshots(&disk, wal_dir()).unwrap().last(), Some(&snapshot_record(20, 100)));

    // The purged log can be reopened and appended to.
    wal.close().unwrap();
    let (mut wal, _) = open_wal(&disk, &snapshot_record(20, 100), options).unwrap();
    wal.save(Some(&hard_state(21, 1, 100)), &[entry(21, 101, "more")], true).unwrap();
    assert_eq!(
        read(&disk, wal_dir(), &snapshot_record(20, 100)).unwrap().entries,
        [entry(21, 101, "more")]
    );
}

/// Covers a snapshot with the wrong index or term, an existing log, and a missing segment.
#[test]
fn wal_returns_specific_error_for_each_open_or_create_failure() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, segment_size_options(500));
    for index in 1..=50 {
        wal.save(Some(&hard_state(1, 1, index)), &[entry(1, index, vec![1; 30])], true).unwrap();
    }
    wal.save_snapshot(&snapshot_record(1, 30)).unwrap();
    drop(wal);

    let index_error = read(&disk, wal_dir(), &snapshot_record(1, 31)).unwrap_err();
    assert!(matches!(index_error, WalError::SnapshotMissing { .. }), "{index_error}");
    let term_error = read(&disk, wal_dir(), &snapshot_record(2, 30)).unwrap_err();
    assert!(term_error.is_corrupt(), "{term_error}");

    assert!(matches!(
        Wal::create(super::support::shared_disk(&disk), wal_dir(), METADATA),
        Err(WalError::Exists { .. })
    ));

    let names = crate::list_segments(&disk, wal_dir()).unwrap();
    mainstay_env::Disk::remove_file(&disk, &wal_dir().join(names[2].to_string())).unwrap();
    let segment_error = read(&disk, wal_dir(), &LOG_START).unwrap_err();
    assert!(matches!(segment_error, WalError::Missing { .. }), "{segment_error}");
    assert!(segment_error.to_string().contains(&names[1].to_string()), "{segment_error}");
    assert!(valid_snapshots(&disk, wal_dir()).is_err());
}

/// Two members with the same `--wal-dir` start at the same time.
#[test]
fn create_fails_while_another_process_is_creating_log() {
    let disk = SimDisk::new(1);
    let path = wal_dir().join("0.tmp");
    disk.install(&path, b"");
    let file = disk.open(&path, OpenMode::ReadWrite).unwrap();
    assert!(file.try_lock(LockKind::OpenFileDescription).unwrap());

    let try_create = || Wal::create(super::support::shared_disk(&disk), wal_dir(), METADATA);
    assert!(matches!(try_create(), Err(WalError::Locked { .. })));

    drop(file);
    try_create().expect("the file left by a killed process is replaced");
}

#[test]
fn wal_rejects_further_records_after_failed_write_or_sync() {
    for call in [FailingCall::Write, FailingCall::Sync] {
        let disk = SimDisk::new(1);
        let mut wal = create_wal(&disk, WalOptions::default());
        wal.save(Some(&hard_state(1, 1, 0)), &[entry(1, 1, "a")], true).unwrap();

        disk.fail(call, 1);
        let error = wal.save(None, &[entry(1, 2, "b")], true).unwrap_err();
        assert!(matches!(error, WalError::Disk { .. }), "{error}");
        let error = wal.save(None, &[entry(1, 3, "c")], true).unwrap_err();
        assert!(matches!(error, WalError::Stopped), "{error}");

        wal.close().unwrap();
        let (_, replay) = open_wal(&disk, &LOG_START, WalOptions::default()).unwrap();
        assert!(replay.entries.len() <= 2 && replay.entries[0] == entry(1, 1, "a"));
    }
}

#[test]
fn reopen_after_failed_sync_rewrites_cached_records() {
    for seed in 0..20 {
        let disk = SimDisk::new(seed);
        let mut wal = create_wal(&disk, WalOptions::default());
        for ancestor in wal_dir().ancestors() {
            disk.sync_dir(ancestor).unwrap();
        }

        disk.fail(FailingCall::Sync, 1);
        wal.save(Some(&hard_state(1, 1, 0)), &[entry(1, 1, vec![7; 20_000])], true).unwrap_err();
        drop(wal);

        disk.fail(FailingCall::Sync, 1);
        assert!(open_wal(&disk, &LOG_START, WalOptions::default()).is_err());

        let (mut wal, replay) = open_wal(&disk, &LOG_START, WalOptions::default()).unwrap();
        let acknowledged_entries = [entry(2, replay.entries.len() as u64 + 1, "b")];
        wal.save(Some(&hard_state(2, 1, 0)), &acknowledged_entries, true).unwrap();
        assert!(
            read(&disk.crash(), wal_dir(), &LOG_START)
                .unwrap()
                .entries
                .ends_with(&acknowledged_entries)
        );
    }
}

#[test]
fn save_rejects_invalid_records_without_writing() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, WalOptions::default());
    let steps_before = disk.steps();

    let empty_conf_change = Entry { kind: EntryKind::ConfChange, ..entry(1, 1, "") };
    for invalid_entry in [empty_conf_change, entry(0, 1, "a"), entry(1, 0, "a")] {
        assert!(matches!(wal.save(None, &[invalid_entry], true), Err(WalError::Invalid(_))));
    }

    let incomplete_snapshot = SnapshotRecord { conf_state: None, ..snapshot_record(1, 1) };
    assert!(matches!(wal.save_snapshot(&incomplete_snapshot), Err(WalError::Invalid(_))));
    assert!(matches!(wal.save(Some(&hard_state(0, 1, 1)), &[], true), Err(WalError::Invalid(_))));
    wal.save(Some(&HardState::default()), &[], true).unwrap();
    assert_eq!(disk.steps(), steps_before);
}

#[test]
fn segment_grows_when_next_segment_does_not_fit_on_disk() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, segment_size_options(1000));
    disk.set_capacity(Some(1500 + crate::lost_end::SPARE_BYTES_MIN));
    for index in 1..=15 {
        wal.save(Some(&hard_state(1, 1, 0)), &[entry(1, index, vec![1; 20])], true).unwrap();
    }
    assert_eq!(disk.paths().len(), 1, "{:?}", disk.paths());

    disk.set_capacity(None);
    wal.save(None, &[entry(1, 16, "x")], true).unwrap();
    wal.save(None, &[entry(1, 17, "y")], true).unwrap();
    assert_eq!(disk.paths().len(), 2, "{:?}", disk.paths());
    assert_eq!(read(&disk, wal_dir(), &LOG_START).unwrap().entries.len(), 17);
}

/// Records that do not fit on a full disk stay queued, and the next save writes them first. A crash
/// before then loses only the queued records.
#[test]
fn records_queued_on_full_disk_are_written_once_space_is_free() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, segment_size_options(1000));
    for ancestor in ["/", "/data"] {
        disk.sync_dir(ancestor.as_ref()).unwrap();
    }
    wal.set_grow_only(true);
    disk.set_capacity(Some(1000));
    let save = |wal: &mut Wal, index: u64| {
        wal.save(Some(&hard_state(1, 1, 0)), &[entry(1, index, vec![1; 20])], true)
    };

    let mut saved_count = 0;
    let error = loop {
        match save(&mut wal, saved_count + 1) {
            Ok(()) => saved_count += 1,
            Err(error) => break error,
        }
    };
    assert!(error.is_disk_full() && error.to_string().contains(".wal"), "{error}");
    let crashed_disk = disk.crash_with(CrashEffect::Kept, 1);
    assert_eq!(
        read(&crashed_disk, wal_dir(), &LOG_START).unwrap().entries.len() as u64,
        saved_count
    );

    // The disk is still full, so further saves fail as well.
    assert!(save(&mut wal, saved_count + 2).unwrap_err().is_disk_full());
    assert!(wal.save(None, &[], true).unwrap_err().is_disk_full());

    // Once there is space, even an empty save writes the queued records.
    disk.set_capacity(Some(4000));
    wal.save(None, &[], true).unwrap();
    let crashed_disk = disk.crash_with(CrashEffect::Lost, 1);
    assert_eq!(
        read(&crashed_disk, wal_dir(), &LOG_START).unwrap().entries.len() as u64,
        saved_count + 2
    );

    // The callback frees space, and the save that needed it succeeds.
    disk.set_capacity(Some(disk.used_bytes()));
    let call_count = Arc::new(AtomicUsize::new(0));
    let handler_disk = disk.clone();
    let handler_call_count = Arc::clone(&call_count);
    wal.set_disk_full_handler(Box::new(move |error| {
        assert!(error.is_disk_full());
        if handler_call_count.fetch_add(1, Ordering::Relaxed) == 2 {
            handler_disk.set_capacity(None);
        }
        true
    }));
    for index in saved_count + 3..saved_count + 20 {
        save(&mut wal, index).unwrap();
    }
    assert_eq!(call_count.load(Ordering::Relaxed), 3);

    wal.set_grow_only(false);
    save(&mut wal, saved_count + 20).unwrap();
    assert_eq!(disk.paths().len(), 2, "{:?}", disk.paths());
    assert_eq!(read(&disk, wal_dir(), &LOG_START).unwrap().entries.len() as u64, saved_count + 20);
}

/// A failed sync stops the log, even if a callback handles full disks.
#[test]
fn failed_sync_stops_log_despite_disk_full_handler() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, WalOptions::default());
    wal.set_disk_full_handler(Box::new(|_| true));

    disk.fail(FailingCall::Sync, 1);
    let error = wal.save(Some(&hard_state(1, 1, 0)), &[entry(1, 1, "a")], true).unwrap_err();
    assert!(!error.is_disk_full());
    assert!(matches!(wal.save(None, &[], true), Err(WalError::Stopped)));
}

/// A leader's snapshot replaces a diverged log, including the entries after the snapshot's index.
/// Raft has dropped them, so a power cut before the next entry is written must not bring them back
/// (sim seed 207698). etcd keeps them.
#[test]
fn committed_leader_snapshot_discards_diverged_entries() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, WalOptions::default());
    let old_entries: Vec<Entry> = (1..=12).map(|index| entry(1, index, "old")).collect();
    wal.save(Some(&hard_state(1, 1, 5)), &old_entries, true).unwrap();
    let leader_snapshot = snapshot_record(2, 8);

    // After a crash before the snapshot is committed, the old log continues.
    wal.save_snapshot(&leader_snapshot).unwrap();
    wal.save(Some(&hard_state(1, 1, 6)), &[entry(1, 13, "old")], true).unwrap();
    assert_eq!(read(&disk, wal_dir(), &LOG_START).unwrap().entries.len(), 13);

    // The snapshot is received again and committed.
    wal.save_snapshot(&leader_snapshot).unwrap();
    wal.save(Some(&hard_state(2, 0, 8)), &[], true).unwrap();
    let replay = read(&disk, wal_dir(), &leader_snapshot).unwrap();
    assert_eq!((replay.entries, replay.hard_state), (Vec::new(), hard_state(2, 0, 8)));
    drop(wal);
    let (mut wal, replay) = open_wal(&disk, &leader_snapshot, WalOptions::default()).unwrap();
    assert_eq!((replay.entries.len(), wal.last_index()), (0, Index(8)));

    // Replaying from before the snapshot must fail, because it would return old entries that were
    // never committed (sim seed 501160).
    let message = read(&disk, wal_dir(), &LOG_START).unwrap_err().to_string();
    assert!(message.contains("snapshot at index 8 of term 2 replaced the entries"), "{message}");

    // Later entries stay, even if the snapshot is recorded again.
    let new_entries = [entry(2, 9, "new"), entry(2, 10, "new")];
    wal.save(Some(&hard_state(2, 0, 9)), &new_entries, true).unwrap();
    wal.save_snapshot(&leader_snapshot).unwrap();
    wal.save(Some(&hard_state(2, 0, 10)), &[], true).unwrap();
    wal.close().unwrap();
    let (_, replay) = open_wal(&disk, &leader_snapshot, WalOptions::default()).unwrap();
    assert_eq!(replay.entries, new_entries);
    assert!(matches!(
        read(&disk, wal_dir(), &LOG_START),
        Err(WalError::ReplacedBySnapshot { index: Index(8), .. })
    ));
}

/// A single Raft output may contain a received snapshot and a commit index beyond it. The log must
/// not store that commit index before it contains the entries, because the power may fail in
/// between (sim seed 1015401).
#[test]
fn saving_leader_snapshot_limits_commit_to_snapshot_index() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, WalOptions::default());
    wal.save(Some(&hard_state(1, 1, 0)), &[], true).unwrap();
    wal.save_received_snapshot(&snapshot_record(2, 8), Some(hard_state(3, 1, 10))).unwrap();
    let replay = read(&disk, wal_dir(), &snapshot_record(2, 8)).unwrap();
    assert_eq!((replay.entries, replay.hard_state), (Vec::new(), hard_state(3, 1, 8)));

    wal.save(Some(&hard_state(3, 1, 10)), &[entry(2, 9, "new"), entry(3, 10, "new")], true)
        .unwrap();
    let replay = read(&disk, wal_dir(), &snapshot_record(2, 8)).unwrap();
    assert_eq!((replay.entries.len(), replay.hard_state), (2, hard_state(3, 1, 10)));

    // Without a new hard state, the previous one is used.
    wal.save_received_snapshot(&snapshot_record(3, 12), None).unwrap();
    assert_eq!(
        read(&disk, wal_dir(), &snapshot_record(3, 12)).unwrap().hard_state,
        hard_state(3, 1, 12)
    );
}

#[test]
fn local_snapshot_keeps_later_entries() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, WalOptions::default());
    let entries: Vec<Entry> = (1..=12).map(|index| entry(1, index, "kept")).collect();
    wal.save(Some(&hard_state(1, 1, 8)), &entries, true).unwrap();
    wal.save_snapshot(&snapshot_record(1, 8)).unwrap();
    wal.save(Some(&hard_state(2, 1, 9)), &[], true).unwrap();
    assert_eq!(read(&disk, wal_dir(), &snapshot_record(1, 8)).unwrap().entries, entries[8..]);

    // Later entries are also kept if the entry at the snapshot's index replaced an older one.
    wal.save(Some(&hard_state(3, 1, 9)), &[entry(3, 10, "a"), entry(3, 11, "b")], true).unwrap();
    wal.save_snapshot(&snapshot_record(3, 10)).unwrap();
    wal.save(Some(&hard_state(4, 1, 10)), &[], true).unwrap();
    assert_eq!(
        read(&disk, wal_dir(), &snapshot_record(3, 10)).unwrap().entries,
        [entry(3, 11, "b")]
    );
    assert_eq!(
        read(&disk, wal_dir(), &LOG_START).unwrap().entries.len(),
        11,
        "a full replay still works"
    );
}

/// A snapshot record may have no effect because the power failed before its commit. When the log
/// reaches that index through ordinary appends in later segments, the record must not become valid
/// (sim seed 201794).
#[test]
fn uncommitted_snapshot_stays_invalid_when_log_later_reaches_its_index() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, segment_size_options(4096));
    wal.save(Some(&hard_state(1, 1, 0)), &[entry(1, 1, "old")], true).unwrap();
    wal.save_snapshot(&snapshot_record(1, 30)).unwrap();
    for index in 2..=40 {
        wal.save(Some(&hard_state(1, 1, index)), &[entry(1, index, vec![7; 400])], true).unwrap();
    }
    wal.save_snapshot(&snapshot_record(1, 35)).unwrap();
    wal.close().unwrap();

    let snapshot_records = valid_snapshots(&disk, wal_dir()).unwrap();
    let indexes: Vec<u64> = snapshot_records.iter().map(|record| record.index.0).collect();
    assert_eq!(indexes, [0, 35]);
    for snapshot_record in &snapshot_records {
        open_wal(&disk, snapshot_record, segment_size_options(4096)).unwrap();
    }
}

#[test]
fn retries_on_full_disk_result_in_one_save() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, WalOptions { segment_bytes: 4096, sync: true });
    wal.set_grow_only(true);
    disk.set_capacity(Some(disk.used_bytes()));

    let large_entry = Entry { data: vec![b'x'; 8192].into(), ..entry(1, 1, "") };
    assert!(wal.save(Some(&hard_state(1, 1, 0)), &[large_entry], true).unwrap_err().may_retry());
    for _ in 0..10 {
        assert!(wal.save(None, &[], true).unwrap_err().may_retry());
    }

    disk.set_capacity(None);
    let steps_before = disk.steps();
    wal.save(None, &[], true).unwrap();
    assert_eq!(disk.steps() - steps_before, 2 + 3, "extend, sync; allocate, write, sync");
    assert_eq!(read(&disk, wal_dir(), &LOG_START).unwrap().entries.len(), 1);
}

#[test]
fn uncommitted_snapshot_is_invalid_once_entry_replaces_it() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, WalOptions::default());
    let old_entries = [1, 2, 3].map(|index| entry(1, index, "old"));
    wal.save(Some(&hard_state(1, 1, 1)), &old_entries, true).unwrap();
    wal.save_snapshot(&snapshot_record(2, 2)).unwrap();
    wal.save(Some(&hard_state(3, 1, 3)), &old_entries[1..], true).unwrap();

    assert_eq!(valid_snapshots(&disk, wal_dir()).unwrap(), [LOG_START]);
    assert_eq!(read(&disk, wal_dir(), &LOG_START).unwrap().entries, old_entries);

    wal.save_snapshot(&snapshot_record(1, 2)).unwrap();
    assert_eq!(valid_snapshots(&disk, wal_dir()).unwrap(), [LOG_START, snapshot_record(1, 2)]);
    assert_eq!(read(&disk, wal_dir(), &snapshot_record(1, 2)).unwrap().entries, old_entries[2..]);
}

#[test]
fn torn_tail_backup_is_skipped_on_nearly_full_disk() {
    let disk = SimDisk::new(1);
    let mut wal = create_wal(&disk, segment_size_options(100_000));
    wal.save(Some(&hard_state(1, 1, 0)), &[entry(1, 1, vec![1; 20_000])], true).unwrap();
    wal.save(None, &[entry(1, 2, vec![2; 20_000])], true).unwrap();
    drop(wal);

    let mut bytes = disk.contents(last_segment_path(&disk)).unwrap();
    bytes[32_768..].fill(0);
    disk.install(last_segment_path(&disk), &bytes);

    for (free_bytes, expected_backups) in [(10_000, 0), (100_000, 0), (100 << 20, 1)] {
        let disk = disk.copy();
        disk.set_capacity(Some(disk.used_bytes() + free_bytes));
        let (_, replay) = open_wal(&disk, &LOG_START, segment_size_options(100_000)).unwrap();
        assert!(replay.torn_tail.is_some());
        assert_eq!(
            disk.paths().iter().filter(|path| path.ends_with(".broken")).count(),
            expected_backups
        );
    }
}

#[test]
fn log_entry_is_stale_only_if_db_applied_newer_term() {
    let is_stale_for_db_term = |term| {
        crate::has_stale_entry_at_applied_index(
            &[entry(2, 5, "")],
            Index(4),
            (Index(5), Term(term)),
        )
    };
    assert_eq!([0, 1, 2, 3].map(is_stale_for_db_term), [false, false, false, true]);
}
