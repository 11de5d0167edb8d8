//! Crash tests. A power cut before any disk operation must leave all buckets in the state of either
//! the last acknowledged commit or the commit in flight.

use std::sync::{Arc, Mutex};

use anyhow::{anyhow, bail};
use mainstay_backend::bolt::ShrinkGoal;
use mainstay_backend::{Backend, BackendError, bolt};
use mainstay_env::Rng as _;
use mainstay_env_sim::{CrashEffect, FailingCall, SimDisk};
use mainstay_testing::gate_or_soak;
use mainstay_types::Index;

use crate::support::{
    BatchGenerator, CHECKSUM_PATH, DB_PATH, DbContents, read_all_buckets, try_open,
};

/// Tracks the states that the database may have after a power cut, and records violations.
#[derive(Default)]
struct CrashChecker {
    /// The state after the last acknowledged commit. `None` until the database has been created.
    acknowledged_commit: Option<(Index, DbContents)>,
    /// The state after the commit in flight.
    in_flight_commit: Option<(Index, DbContents)>,
    power_cut_count: u64,
    /// Number of power cuts that the commit in flight survived.
    in_flight_recoveries: u64,
    violations: Vec<String>,
}

impl CrashChecker {
    fn check_after_power_cut(&mut self, crashed_disk: &SimDisk, no_sync: bool, context: &str) {
        self.power_cut_count += 1;
        if let Err(violation) = self.verify_recovery(crashed_disk, no_sync) {
            self.violations.push(format!("{context}: {violation}"));
        }
    }

    fn verify_recovery(&mut self, crashed_disk: &SimDisk, no_sync: bool) -> anyhow::Result<()> {
        if self.acknowledged_commit.is_none() && crashed_disk.contents(DB_PATH).is_none() {
            return Ok(());
        }

        let backend = try_open(crashed_disk, no_sync)?;
        let index = backend.committed_index();
        let recovered_contents = read_all_buckets(&backend)?;
        let (acknowledged_index, acknowledged_contents) =
            self.acknowledged_commit.clone().unwrap_or_default();
        if index < acknowledged_index {
            bail!("at {index:?}, behind the acknowledged {acknowledged_index:?}");
        }

        let expected_contents = match &self.in_flight_commit {
            Some((in_flight_index, contents)) if *in_flight_index == index => contents,
            _ if index == acknowledged_index => &acknowledged_contents,
            _ => bail!("at {index:?}, which no commit made"),
        };
        self.in_flight_recoveries += u64::from(index > acknowledged_index);
        if recovered_contents != *expected_contents {
            bail!("the rows are not those up to {index:?}");
        }

        // Opening removes the files of an interrupted defragmentation.
        if crashed_disk.paths().iter().any(|path| path != DB_PATH && path != CHECKSUM_PATH) {
            bail!("left behind: {:?}", crashed_disk.paths());
        }

        drop(backend);
        let options = bolt::BoltOptions::default();
        let bolt = bolt::Bolt::open(crashed_disk, DB_PATH.as_ref(), options)?;
        match bolt.check()?.as_slice() {
            [] => Ok(()),
            problems => Err(anyhow!("{problems:?}")),
        }
    }
}

/// Runs random appends, commits, shrinks, defragmentations and restarts, and simulates a power cut
/// before every disk operation.
fn run_with_power_cuts(seed: u64, operation_count: usize, no_sync: bool) -> CrashChecker {
    let disk = SimDisk::new(seed);
    let checker = Arc::new(Mutex::new(CrashChecker::default()));

    let observer_checker = checker.clone();
    disk.observe(move |disk, step| {
        let step_number = step.number;
        let crash_effect = CrashEffect::ALL[(step_number % 4) as usize];
        let context = format!(
            "seed {seed}, cut before step {step_number} ({:?}), {crash_effect:?}",
            step.kind
        );
        let mut checker = observer_checker.lock().unwrap();
        checker.check_after_power_cut(
            &disk.crash_with(crash_effect, seed ^ step_number),
            no_sync,
            &context,
        );
        let context = context + ", second crash with scattered writes";
        checker.check_after_power_cut(
            &disk.crash_with(CrashEffect::Scattered, !step_number),
            no_sync,
            &context,
        );
    });

    let mut backend = try_open(&disk, no_sync).unwrap();
    checker.lock().unwrap().acknowledged_commit = Some(Default::default());

    let mut generator = BatchGenerator::new(seed);
    for iteration in 0..operation_count {
        match generator.rng.below(100) {
            0..=7 => commit_and_record(&backend, &generator, &checker, Backend::commit),
            8..=15 => commit_and_record(&backend, &generator, &checker, |backend| {
                backend.commit_and_shrink(16 << 10)
            }),
            // Later commits relocate pages, and eventually truncate the file.
            18 => backend
                .start_shrinking(ShrinkGoal {
                    bytes: backend.size_in_use(),
                    pack_leaves: iteration % 2 == 0,
                })
                .unwrap(),
            16 if iteration > 50 => {
                commit_and_record(&backend, &generator, &checker, Backend::defragment)
            }
            19 if iteration % 4 == 0 => {
                backend.start_rewrite().unwrap();
                while !backend.advance_rewrite(32 << 10).unwrap() {
                    backend.append(generator.next_batch());
                    commit_and_record(&backend, &generator, &checker, Backend::commit);
                }
            }
            // Commit before restarting, because there is no log to replay uncommitted rows from.
            17 => {
                commit_and_record(&backend, &generator, &checker, Backend::commit);
                drop(backend);
                backend = try_open(&disk, no_sync).unwrap();
            }
            _ => backend.append(generator.next_batch()),
        }
    }

    drop(backend);
    drop(disk);
    Arc::into_inner(checker).unwrap().into_inner().unwrap()
}

/// Runs `commit`, recording its state as in flight beforehand and as acknowledged afterwards.
fn commit_and_record<T>(
    backend: &Backend,
    generator: &BatchGenerator,
    checker: &Mutex<CrashChecker>,
    commit: impl FnOnce(&Backend) -> Result<T, BackendError>,
) {
    let (index, _) = backend.applied_position();
    checker.lock().unwrap().in_flight_commit = Some((index, generator.contents.clone()));

    commit(backend).unwrap();

    assert_eq!(backend.committed_index(), index);
    checker.lock().unwrap().acknowledged_commit = Some((index, generator.contents.clone()));
}

#[test]
fn power_cut_at_any_step_preserves_acknowledged_commits() {
    let mut power_cut_count = 0;
    let mut in_flight_recoveries = 0;
    for seed in 0..gate_or_soak(1, 3) {
        let checker = run_with_power_cuts(seed, 1000, false);
        let violation_count = checker.violations.len();
        assert_eq!(checker.violations.first(), None, "first of {violation_count} violations");
        power_cut_count += checker.power_cut_count;
        in_flight_recoveries += checker.in_flight_recoveries;
    }

    assert!(
        power_cut_count > gate_or_soak(900, 3000) && in_flight_recoveries > gate_or_soak(25, 100),
        "{power_cut_count} power cuts, {in_flight_recoveries} of which kept the commit in flight"
    );
}

/// Verifies the checker itself: with syncs disabled, power cuts must cause violations.
#[test]
fn crash_checker_detects_data_loss_without_fsync() {
    assert!(run_with_power_cuts(1, 300, true).violations.len() > 10);
}

/// After a failed commit, or a rename that may not be durable, every later commit must fail.
#[test]
fn commit_fails_permanently_after_io_error() {
    for (call, call_number, fails_in_defragment) in [
        (FailingCall::Sync, 1, false),
        (FailingCall::Write, 1, false),
        (FailingCall::SyncDir, 3, true),
    ] {
        let disk = SimDisk::new(1);
        let backend = try_open(&disk, false).unwrap();
        let mut generator = BatchGenerator::new(3);
        backend.append(generator.next_batch());
        backend.commit().unwrap();
        let committed_index = backend.committed_index();

        if !fails_in_defragment {
            backend.append(generator.next_batch());
        }
        disk.fail(call, call_number);
        if fails_in_defragment {
            backend.defragment().unwrap_err();
        } else {
            backend.commit().unwrap_err();
        }

        backend.append(generator.next_batch());
        assert!(backend.commit().is_err(), "{call:?}");
        assert_eq!(backend.committed_index(), committed_index, "{call:?}");
    }
}

#[test]
fn commit_on_full_disk_succeeds_after_space_is_freed() {
    let disk = SimDisk::new(1);
    let backend = try_open(&disk, false).unwrap();
    let mut generator = BatchGenerator::new(5);

    disk.set_capacity(Some(disk.contents(DB_PATH).unwrap().len() as u64));
    while backend.commit().is_ok() {
        for _ in 0..20 {
            backend.append(generator.next_batch());
        }
    }

    let pending_ops = backend.pending_ops();
    assert!(pending_ops > 20);
    backend.append(generator.next_batch());
    assert!(backend.commit().is_err());

    disk.set_capacity(None);
    assert!(backend.commit().unwrap().ops > pending_ops);
    assert_eq!(read_all_buckets(&backend).unwrap(), generator.contents);
    assert_eq!(backend.pending_ops(), 0);
}
