//! Simulates a power cut before every disk operation. The log must always open, contain all
//! acknowledged records, and have a hard state at least as new as the last synced one. It must
//! never look as if it had lost its end.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mainstay_env::{Disk, Rng};
use mainstay_env_sim::{CrashEffect, SimDisk, SimRng};
use mainstay_raft::{Entry, HardState};
use mainstay_testing::gate_or_soak;
use mainstay_types::Index;

use super::support::{
    create_wal, entry, hard_state, open_wal, random_data, segment_size_options, shared_disk,
    snapshot_record, wal_dir,
};
use crate::{SnapshotRecord, Wal, WalError, WalOptions, exists, valid_snapshots};

const OPTIONS: WalOptions = WalOptions { segment_bytes: 4096, sync: true };

/// Number of torn tails across all tests, to verify that the simulated crashes produce some.
static TORN_TAILS: AtomicU64 = AtomicU64::new(0);
/// Number of torn tails in which valid records followed the torn one.
static TORN_TAILS_WITH_VALID_RECORDS: AtomicU64 = AtomicU64::new(0);

/// The acknowledged content of the log, and the save in progress.
#[derive(Clone, Default)]
struct ExpectedLog {
    /// Whether the log's creation has completed.
    is_created: bool,
    /// All entries from index 1, including those covered by snapshots.
    entries: Vec<Entry>,
    /// The hard state of the last synced save.
    synced_state: HardState,
    /// The hard state of the last save.
    newest_state: HardState,
    snapshot_records: Vec<SnapshotRecord>,
    pending_entries: Vec<Entry>,
    pending_snapshot: Option<SnapshotRecord>,
}

impl ExpectedLog {
    /// Checks that the log on disk contains everything acknowledged. If `second_power_cut_step` is
    /// nonzero, the power fails again at that disk operation while the log is being opened.
    fn check(&self, disk: &SimDisk, second_power_cut_step: u64) {
        if !exists(disk, wal_dir()).unwrap() {
            assert!(!self.is_created, "the log is gone");
            return;
        }

        let snapshot_records =
            valid_snapshots(disk, wal_dir()).unwrap_or_else(|error| panic!("{error}"));
        let newest_snapshot =
            snapshot_records.last().expect("a log records its initial snapshot").clone();
        if let Some(acknowledged_snapshot) = self.snapshot_records.last() {
            let pending_snapshot = self.pending_snapshot.as_ref();
            assert!(
                &newest_snapshot == acknowledged_snapshot
                    || Some(&newest_snapshot) == pending_snapshot,
                "found {newest_snapshot:?}, expected {acknowledged_snapshot:?}"
            );
        }
        if second_power_cut_step > 0 {
            let was_interrupted =
                self.check_power_cut_during_open(disk, &newest_snapshot, second_power_cut_step);
            if was_interrupted {
                return;
            }
        }

        let (mut wal, replay) =
            open_wal(disk, &newest_snapshot, OPTIONS).unwrap_or_else(|error| panic!("{error}"));
        if let Some(torn_tail) = &replay.torn_tail {
            TORN_TAILS.fetch_add(1, Ordering::Relaxed);
            TORN_TAILS_WITH_VALID_RECORDS
                .fetch_add(u64::from(torn_tail.following_records > 0), Ordering::Relaxed);
        }
        assert!(!wal.may_have_lost_end(), "a crash looks like a loss");
        self.check_hard_state(replay.hard_state);
        self.check_entries(newest_snapshot.index, &replay.entries);

        // The recovered log accepts new records.
        let next_index =
            replay.entries.last().map_or(newest_snapshot.index, |entry| entry.index).next();
        let new_entry = entry(1000, next_index.0, vec![1; 100]);
        wal.save(Some(&hard_state(1000, 1, 0)), std::slice::from_ref(&new_entry), true).unwrap();
        drop(wal);

        let crashed_disk = disk.crash_with(CrashEffect::Lost, 0);
        let (_, replay) = open_wal(&crashed_disk, &newest_snapshot, OPTIONS)
            .unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(replay.torn_tail, None);
        assert_eq!(replay.entries.last(), Some(&new_entry));
    }

    /// Cuts the power at disk operation `step` of opening the log, and checks the result. Returns
    /// `false` if the log was open before that step.
    fn check_power_cut_during_open(
        &self,
        disk: &SimDisk,
        start: &SnapshotRecord,
        step: u64,
    ) -> bool {
        let interrupted_disk = disk.copy();
        interrupted_disk.cut_power_at(step);
        match open_wal(&interrupted_disk, start, OPTIONS) {
            Ok(_) => false,
            Err(WalError::Disk { .. }) => {
                self.check(&interrupted_disk.crash(), 0);
                true
            }
            Err(error) => panic!("{error}"),
        }
    }

    fn check_hard_state(&self, actual: HardState) {
        let synced_state = self.synced_state;
        let newest_state = self.newest_state;
        let allowed_votes =
            [(synced_state.term, synced_state.vote), (newest_state.term, newest_state.vote)];
        assert!(
            allowed_votes.contains(&(actual.term, actual.vote)),
            "{actual:?}, {synced_state:?} to {newest_state:?}"
        );
        assert!(synced_state.commit <= actual.commit && actual.commit <= newest_state.commit);
    }

    /// Checks that the log contains the acknowledged entries, possibly changed by the first entries
    /// of the save in progress.
    fn check_entries(&self, snapshot_index: Index, actual_entries: &[Entry]) {
        let mut expected_entries = self.entries.clone();
        for saved_count in 0..=self.pending_entries.len() {
            if expected_entries[(snapshot_index.0 as usize).min(expected_entries.len())..]
                == *actual_entries
            {
                return;
            }
            if let Some(entry) = self.pending_entries.get(saved_count) {
                expected_entries.truncate(entry.index.0 as usize - 1);
                expected_entries.push(entry.clone());
            }
        }

        let last_entry_id =
            |entries: &[Entry]| entries.last().map(|entry| (entry.term, entry.index));
        let actual_last = last_entry_id(actual_entries);
        let expected_last = last_entry_id(&self.entries);
        panic!(
            "{} entries after {snapshot_index} end at {actual_last:?}, expected {expected_last:?}",
            actual_entries.len()
        );
    }
}

/// Runs random operations, and simulates a crash on copies of the disk before every disk operation.
struct CrashTest {
    disk: SimDisk,
    rng: SimRng,
    expected_log: Arc<Mutex<ExpectedLog>>,
    term: u64,
    /// Number of disk operations before which a crash was simulated.
    crash_count: Arc<AtomicU64>,
}

impl CrashTest {
    fn new(seed: u64) -> CrashTest {
        let disk = SimDisk::new(seed);
        mainstay_env::Disk::create_dir_all(&disk, "/data/member".as_ref()).unwrap();
        for ancestor in ["/data", "/"] {
            mainstay_env::Disk::sync_dir(&disk, ancestor.as_ref()).unwrap();
        }

        let mut crash_test = CrashTest {
            disk,
            rng: SimRng::new(seed),
            expected_log: Arc::default(),
            term: 1,
            crash_count: Arc::default(),
        };
        crash_test.install_crash_checks();
        crash_test
    }

    fn install_crash_checks(&mut self) {
        let expected_log = Arc::clone(&self.expected_log);
        let crash_count = Arc::clone(&self.crash_count);
        let mut rng = self.rng.fork();
        self.disk.observe(move |disk, step| {
            crash_count.fetch_add(1, Ordering::Relaxed);
            let expected = expected_log.lock().unwrap().clone();
            for _ in 0..2 {
                let second_power_cut_step = if rng.one_in(3) { 1 + rng.below(16) } else { 0 };
                let crashed_disk = disk.crash();
                let check = std::panic::AssertUnwindSafe(|| {
                    expected.check(&crashed_disk, second_power_cut_step)
                });
                if std::panic::catch_unwind(check).is_err() {
                    panic!("after a crash before step {step:?}");
                }
            }
        });
    }

    fn run_operations(&mut self, operation_count: u64) {
        let mut wal = create_wal(&self.disk, OPTIONS);
        self.with_expected_log(|expected| {
            expected.is_created = true;
            expected.snapshot_records = vec![SnapshotRecord::default()];
        });

        for _ in 0..operation_count {
            if self.rng.one_in(20) {
                self.disk.cut_power_at(self.disk.steps() + 1 + self.rng.below(12));
            }

            let result = match self.rng.below(20) {
                0..12 => self.save_entries(&mut wal),
                12..15 => self.advance_commit(&mut wal),
                15 => self.save_vote(&mut wal),
                16 => self.save_snapshot(&mut wal),
                17 => wal.purge(2).map(|_| ()),
                18 => wal.prepare_next_segment(),
                _ => {
                    wal = match self.restart(wal) {
                        Ok(reopened_wal) => reopened_wal,
                        Err(_) => self.recover(),
                    };
                    Ok(())
                }
            };

            match result {
                Err(_) if self.disk.is_power_cut() => {
                    drop(wal);
                    wal = self.recover();
                }
                result => result.unwrap(),
            }
        }
    }

    /// Reopens the log after a crash of the process, or of the whole machine.
    fn recover(&mut self) -> Wal {
        assert!(self.disk.is_power_cut());
        if self.rng.one_in(2) {
            self.disk.restore_power();
        } else {
            self.disk = self.disk.crash();
            self.install_crash_checks();
        }

        let expected = self.with_expected_log(|expected| expected.clone());
        expected.check(&self.disk.copy(), 0);
        let snapshot_records = valid_snapshots(&self.disk, wal_dir()).unwrap();
        let start = snapshot_records.last().unwrap();
        let (wal, replay) =
            Wal::open_with(shared_disk(&self.disk), wal_dir(), start, OPTIONS).unwrap();

        self.with_expected_log(|expected| {
            if expected.pending_snapshot.take().as_ref() == Some(start) {
                expected.snapshot_records.push(start.clone());
            }
            expected.pending_entries.clear();
            expected.entries.truncate(start.index.0 as usize);
            expected.entries.extend(replay.entries);
            expected.synced_state = replay.hard_state;
            expected.newest_state = replay.hard_state;
        });
        wal
    }

    fn with_expected_log<T>(&self, change: impl FnOnce(&mut ExpectedLog) -> T) -> T {
        change(&mut self.expected_log.lock().unwrap())
    }

    /// Saves new entries, which sometimes replace uncommitted ones.
    fn save_entries(&mut self, wal: &mut Wal) -> Result<(), WalError> {
        let old_log = self.with_expected_log(|expected| expected.clone());
        let mut last_index = old_log.entries.len() as u64;
        let commit_index = old_log.newest_state.commit.0;
        if self.rng.one_in(10) && last_index > commit_index {
            self.term += 1;
            last_index = commit_index + self.rng.below(last_index - commit_index);
        }

        let max_data_len = [50, 300, 9000][self.rng.below(3) as usize];
        let count = 1 + self.rng.below(6);
        let entries: Vec<Entry> = (last_index + 1..=last_index + count)
            .map(|index| entry(self.term, index, random_data(&mut self.rng, max_data_len)))
            .collect();

        let new_state = HardState { term: mainstay_types::Term(self.term), ..old_log.newest_state };
        let state_to_save =
            (new_state != old_log.newest_state || self.rng.one_in(2)).then_some(&new_state);
        self.with_expected_log(|expected| {
            expected.newest_state = new_state;
            expected.pending_entries = entries.clone();
        });
        wal.save(state_to_save, &entries, true)?;
        self.acknowledge_save();
        Ok(())
    }

    /// Marks the pending entries and the newest hard state as durable.
    fn acknowledge_save(&self) {
        self.with_expected_log(|expected| {
            expected.synced_state = expected.newest_state;
            for entry in std::mem::take(&mut expected.pending_entries) {
                expected.entries.truncate(entry.index.0 as usize - 1);
                expected.entries.push(entry);
            }
        });
    }

    fn advance_commit(&mut self, wal: &mut Wal) -> Result<(), WalError> {
        let old_log = self.with_expected_log(|expected| expected.clone());
        let uncommitted_count = old_log.entries.len() as u64 - old_log.newest_state.commit.0;
        let commit = Index(old_log.newest_state.commit.0 + self.rng.below(uncommitted_count + 1));
        let new_state = HardState { commit, ..old_log.newest_state };
        self.with_expected_log(|expected| expected.newest_state = new_state);
        wal.save(Some(&new_state), &[], false)
    }

    fn save_vote(&mut self, wal: &mut Wal) -> Result<(), WalError> {
        self.term += 1;
        let new_state = self.with_expected_log(|expected| {
            let commit = expected.newest_state.commit.0;
            expected.newest_state = hard_state(self.term, 1 + self.term % 3, commit);
            expected.newest_state
        });
        wal.save(Some(&new_state), &[], false)?;
        self.acknowledge_save();
        Ok(())
    }

    fn save_snapshot(&mut self, wal: &mut Wal) -> Result<(), WalError> {
        let old_log = self.with_expected_log(|expected| expected.clone());
        let previous_index = old_log.snapshot_records.last().unwrap().index;
        if old_log.newest_state.commit <= previous_index {
            return Ok(());
        }

        let index =
            previous_index.0 + 1 + self.rng.below(old_log.newest_state.commit.0 - previous_index.0);
        let snapshot_record = snapshot_record(old_log.entries[index as usize - 1].term.0, index);
        self.with_expected_log(|expected| {
            expected.pending_snapshot = Some(snapshot_record.clone())
        });
        wal.save_snapshot(&snapshot_record)?;
        self.with_expected_log(|expected| expected.pending_snapshot = None);
        self.acknowledge_save();
        self.with_expected_log(|expected| expected.snapshot_records.push(snapshot_record.clone()));
        wal.release_segments_before(snapshot_record.index)
    }

    fn restart(&mut self, wal: Wal) -> Result<Wal, WalError> {
        wal.close()?;
        self.acknowledge_save();

        let old_log = self.with_expected_log(|expected| expected.clone());
        let start = old_log.snapshot_records.last().unwrap();
        let (wal, replay) = Wal::open_with(shared_disk(&self.disk), wal_dir(), start, OPTIONS)?;
        assert_eq!(replay.hard_state, old_log.newest_state);
        assert_eq!(replay.entries, old_log.entries[start.index.0 as usize..]);
        assert_eq!((replay.torn_tail, replay.completed_records), (None, 0));
        Ok(wal)
    }
}

#[test]
fn wal_survives_power_cut_at_every_step_of_long_run() {
    let mut crash_test = CrashTest::new(11);
    crash_test.run_operations(gate_or_soak(150, 1000));

    let crash_count = crash_test.crash_count.load(Ordering::Relaxed);
    assert!(crash_count > gate_or_soak(300, 2000), "{crash_count}");
    for (counter, min_count) in [
        (&TORN_TAILS, gate_or_soak(15, 100)),
        (&TORN_TAILS_WITH_VALID_RECORDS, gate_or_soak(1, 10)),
    ] {
        let count = counter.load(Ordering::Relaxed);
        assert!(count >= min_count, "{count} torn tails, expected at least {min_count}");
    }
}

#[test]
fn wal_survives_power_cut_at_every_step_with_many_seeds() {
    for seed in 100..gate_or_soak(110, 160) {
        CrashTest::new(seed).run_operations(40);
    }
}

/// Tests a new directory, and an existing one that contains an unrelated file.
#[test]
fn wal_creation_is_atomic_under_power_cut() {
    for has_unrelated_file in [false, true] {
        for step in 1.. {
            let disk = SimDisk::new(step);
            let notes_path = wal_dir().join("notes.txt");
            if has_unrelated_file {
                disk.install(&notes_path, b"mine");
            }

            disk.cut_power_at(disk.steps() + step);
            let create_result =
                Wal::create_with(shared_disk(&disk), wal_dir(), super::support::METADATA, OPTIONS);

            for seed in 0..40 {
                let crashed_disk = disk.crash_with(CrashEffect::ALL[seed as usize % 4], seed);
                if exists(&crashed_disk, wal_dir()).unwrap() {
                    drop(open_wal(&crashed_disk, &SnapshotRecord::default(), OPTIONS).unwrap());
                } else {
                    drop(create_wal(&crashed_disk, segment_size_options(4096)));
                }
                let notes = crashed_disk.contents(&notes_path);
                assert_eq!(notes.as_deref(), has_unrelated_file.then_some(b"mine".as_slice()));
            }
            if create_result.is_ok() {
                break;
            }
        }
    }
}

/// Several saves wait for disk space, and the next save writes them all. A crash at that point must
/// look like a torn tail rather than damage, and must not lose any earlier record.
#[test]
fn crash_while_flushing_queued_saves_leaves_torn_tail() {
    let disk = SimDisk::new(4);
    let mut wal = create_wal(&disk, segment_size_options(1 << 20));
    for ancestor in ["/", "/data"] {
        disk.sync_dir(ancestor.as_ref()).unwrap();
    }
    let mut rng = SimRng::new(5);
    let mut save = |wal: &mut Wal, index: u64| {
        let entries = [entry(1, index, random_data(&mut rng, 700))];
        wal.save(Some(&hard_state(1, 1, index - 1)), &entries, true)
    };

    // Fill the disk, then queue several more saves.
    disk.set_capacity(Some(1 << 20));
    let mut saved_count = 0;
    while save(&mut wal, saved_count + 1).is_ok() {
        saved_count += 1;
    }
    for queue_position in 2..6 {
        assert!(save(&mut wal, saved_count + queue_position).unwrap_err().is_disk_full());
    }
    wal.save_snapshot(&snapshot_record(1, saved_count)).unwrap_err();
    disk.set_capacity(None);

    // Simulate crashes at every step of the save that flushes the queue.
    let crashed_disks = Arc::new(Mutex::new(Vec::new()));
    let observer_disks = Arc::clone(&crashed_disks);
    disk.observe(move |disk, step| {
        let fixed_cases = [CrashEffect::Kept, CrashEffect::Lost, CrashEffect::Ordered]
            .map(|crash_effect| (crash_effect, 1));
        let scattered_cases = (0..gate_or_soak(20, 60)).map(|seed| (CrashEffect::Scattered, seed));
        for (crash_effect, seed) in fixed_cases.into_iter().chain(scattered_cases) {
            let context = format!("step {}, {crash_effect:?}, seed {seed}", step.number);
            observer_disks.lock().unwrap().push((context, disk.crash_with(crash_effect, seed)));
        }
    });
    save(&mut wal, saved_count + 6).unwrap();

    let mut torn_count = 0;
    for (context, disk) in std::mem::take(&mut *crashed_disks.lock().unwrap()) {
        let (_, replay) = open_wal(&disk, &SnapshotRecord::default(), OPTIONS)
            .unwrap_or_else(|error| panic!("{context}: {error}"));
        torn_count += u64::from(replay.torn_tail.is_some());
        assert!(replay.entries.len() as u64 >= saved_count, "{context}");
    }
    assert!(torn_count > gate_or_soak(15, 50), "{torn_count} torn");
}
