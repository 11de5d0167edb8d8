//! A power cut before any disk operation leaves either the last acknowledged commit or the complete
//! in-flight commit. An I/O error stops the writer, but a full disk does not.

use std::assert_matches;
use std::sync::{Arc, Mutex};

use mainstay_bolt::{Bolt, Error, ShrinkGoal};
use mainstay_env_sim::{CrashEffect, FailingCall, SimDisk};
use mainstay_testing::gate_or_soak;

use crate::support::{BatchGenerator, DB_PATH, DbModel, open, options, read_all_rows};

/// The states that a file may have after a power cut.
#[derive(Default)]
pub(crate) struct AllowedStates {
    /// The last acknowledged state; `None` before the file was created.
    pub(crate) acknowledged: Option<DbModel>,
    /// The state that the commit in progress would produce.
    pub(crate) in_flight: Option<DbModel>,
    pub(crate) power_cuts: u64,
}

impl AllowedStates {
    /// Asserts that the db on `crashed_disk` is consistent and in one of the allowed states.
    pub(crate) fn assert_recovers(&mut self, crashed_disk: &SimDisk, context: &str) {
        self.power_cuts += 1;
        if self.acknowledged.is_none() && crashed_disk.contents(DB_PATH).is_none() {
            return;
        }

        let bolt = Bolt::open(crashed_disk, DB_PATH.as_ref(), options(1024))
            .unwrap_or_else(|e| panic!("{context}: {e}"));
        let actual_state = read_all_rows(&bolt.reader());

        let is_acknowledged = self.acknowledged.as_ref() == Some(&actual_state);
        let is_in_flight = self.in_flight.as_ref() == Some(&actual_state);
        let is_new_db = self.acknowledged.is_none() && actual_state.is_empty();
        assert!(
            is_acknowledged || is_in_flight || is_new_db,
            "{context}: neither before nor after the commit"
        );
        assert_eq!(bolt.check().unwrap(), [], "{context}");
    }
}

/// Runs random commits, and simulates a power cut before every disk operation, also with torn
/// writes. Returns the number of power cuts.
fn run_with_power_cuts(seed: u64, commits: usize) -> u64 {
    let disk = SimDisk::new(seed);
    let allowed_states = Arc::new(Mutex::new(AllowedStates::default()));
    let observer_states = allowed_states.clone();
    let mut step_seed = seed;

    disk.observe(move |disk, step| {
        step_seed += 1;
        let crash_effect = CrashEffect::ALL[(step_seed % 4) as usize];
        let context = format!(
            "seed {seed}, cut before step {} ({:?}), {crash_effect:?}",
            step.number, step.kind
        );
        observer_states
            .lock()
            .unwrap()
            .assert_recovers(&disk.crash_with(crash_effect, step_seed), &context);
        let context = context + ", second crash";
        observer_states
            .lock()
            .unwrap()
            .assert_recovers(&disk.crash_with(CrashEffect::Scattered, !step_seed), &context);
    });

    let mut bolt = open(&disk, 1024);
    let mut generator = BatchGenerator::new(seed);
    let mut model = DbModel::new();
    allowed_states.lock().unwrap().acknowledged = Some(model.clone());
    for _ in 0..commits {
        let batch = generator.next_batch(&mut model);
        allowed_states.lock().unwrap().in_flight = Some(model.clone());
        bolt.commit(batch).unwrap();
        allowed_states.lock().unwrap().acknowledged = Some(model.clone());
        if generator.rng.one_in(8) {
            drop(bolt);
            bolt = open(&disk, 1024);
        }
    }

    allowed_states.lock().unwrap().power_cuts
}

#[test]
fn power_cut_at_any_commit_step_preserves_acknowledged_state() {
    let power_cuts: u64 = (0..gate_or_soak(1, 4)).map(|seed| run_with_power_cuts(seed, 30)).sum();
    assert!(power_cuts > gate_or_soak(200, 1000), "{power_cuts} cuts");
}

/// A process that is killed before the last sync of a commit leaves its meta page only in the page
/// cache. The next process must not overwrite the pages of the preceding state.
#[test]
fn db_stays_consistent_if_power_cut_follows_process_kill() {
    let run_commits =
        |kill_at: Option<u64>, generator: &mut BatchGenerator, model: &mut DbModel| {
            let disk = SimDisk::new(1);
            let mut bolt = open(&disk, 1024);
            for _ in 0..5 {
                bolt.commit(generator.next_batch(model)).unwrap();
            }
            if let Some(step) = kill_at {
                disk.cut_power_at(step);
            }
            assert_eq!(bolt.commit(generator.next_batch(model)).is_err(), kill_at.is_some());
            disk
        };

    // A dry run determines the step number of the last sync.
    let last_sync_step =
        run_commits(None, &mut BatchGenerator::new(5), &mut DbModel::new()).steps();
    let mut generator = BatchGenerator::new(5);
    let mut model = DbModel::new();
    let disk = run_commits(Some(last_sync_step), &mut generator, &mut model);

    disk.restore_power();
    let mut bolt = open(&disk, 1024);
    disk.observe(move |disk, step| {
        for seed in 0..8 {
            let context = format!("cut before step {}, seed {seed}", step.number);
            let crashed_disk = disk.crash_with(CrashEffect::Scattered, seed);
            let open_result = Bolt::open(&crashed_disk, DB_PATH.as_ref(), options(1024));
            assert_eq!(
                open_result.unwrap_or_else(|e| panic!("{context}: {e}")).check().unwrap(),
                []
            );
        }
    });
    bolt.commit(generator.next_batch(&mut model)).unwrap();
}

#[test]
fn reopen_persists_meta_page_after_failed_sync() {
    for seed in 0..20 {
        let disk = SimDisk::new(seed);
        let mut model = DbModel::new();
        let mut bolt = open(&disk, 1024);
        disk.fail(FailingCall::Sync, 2);
        bolt.commit(BatchGenerator::new(3).next_batch(&mut model)).unwrap_err();
        drop(bolt);

        assert_eq!(read_all_rows(&open(&disk, 1024).reader()), model);
        assert_eq!(read_all_rows(&open(&disk.crash(), 1024).reader()), model);
    }
}

#[test]
fn commits_are_rejected_after_failed_write_or_sync() {
    for (call, nth) in [
        (FailingCall::Sync, 1),
        (FailingCall::Sync, 2),
        (FailingCall::Write, 1),
        (FailingCall::Write, 2),
    ] {
        let disk = SimDisk::new(1);
        let mut bolt = open(&disk, 4096);
        let mut generator = BatchGenerator::new(3);
        let mut model = DbModel::new();
        for _ in 0..5 {
            bolt.commit(generator.next_batch(&mut model)).unwrap();
        }

        let previous_state = model.clone();
        disk.fail(call, nth);
        let batch = generator.next_batch(&mut model);
        let error = bolt.commit(batch).unwrap_err();
        assert_matches!(error, Error::Disk { .. });
        assert_eq!(
            read_all_rows(&bolt.reader()),
            previous_state,
            "readers still see the old state"
        );

        let error = bolt.commit(generator.next_batch(&mut model.clone())).unwrap_err();
        assert_matches!(error, Error::Stopped { .. });
    }
}

#[test]
fn commit_on_full_disk_changes_nothing_and_can_be_retried() {
    let disk = SimDisk::new(1);
    let mut bolt = open(&disk, 4096);
    let mut generator = BatchGenerator::new(4);
    let mut model = DbModel::new();
    let mut rejected_commits = 0;

    for _ in 0..150 {
        let len = disk.contents(DB_PATH).unwrap().len() as u64;
        disk.set_capacity(Some(len));
        let previous_state = model.clone();
        let batch = generator.next_batch(&mut model);
        if generator.rng.one_in(6) {
            bolt.start_shrinking(ShrinkGoal {
                bytes: bolt.reader().bytes_in_use(),
                pack_leaves: generator.rng.one_in(2),
            });
        }

        match bolt.commit_and_shrink(batch.clone(), 16 << 10) {
            Ok(_) => {}
            Err(Error::Full { .. }) => {
                rejected_commits += 1;
                assert_eq!(read_all_rows(&bolt.reader()), previous_state);
                assert_eq!(bolt.check().unwrap(), []);
                disk.set_capacity(None);
                bolt.commit(batch).unwrap();
            }
            Err(error) => panic!("{error}"),
        }
        assert_eq!(read_all_rows(&bolt.reader()), model);
    }

    assert!(rejected_commits > 2, "{rejected_commits} commits did not fit");
    assert_eq!(bolt.check().unwrap(), []);
}
