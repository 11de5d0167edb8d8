//! Power cuts before every disk operation leave the last acknowledged commit or the pending one,
//! complete in all buckets.

use std::sync::{Arc, Mutex};

use anyhow::{anyhow, bail};
use mainstay_backend::bolt::Goal;
use mainstay_backend::{Backend, BackendError, bolt};
use mainstay_env::Rng as _;
use mainstay_env_sim::{FailingCall, SimDisk, Unsynced};
use mainstay_testing::gate_or_soak;
use mainstay_types::Index;

use crate::support::{CHECKSUM_PATH, Generator, PATH, State, read_all, try_open};

/// The states that the db may have after a power cut.
#[derive(Default)]
struct AllowedStates {
    /// The state of the last acknowledged commit; `None` before the first open returned.
    acknowledged: Option<(Index, State)>,
    /// The state after the pending commit.
    in_flight: Option<(Index, State)>,
    cuts: u64,
    /// Number of cuts after which the pending commit was found.
    ahead: u64,
    complaints: Vec<String>,
}

impl AllowedStates {
    fn check_after_cut(&mut self, after: &SimDisk, no_sync: bool, what: &str) {
        self.cuts += 1;
        if let Err(complaint) = self.try_check(after, no_sync) {
            self.complaints.push(format!("{what}: {complaint}"));
        }
    }

    fn try_check(&mut self, after: &SimDisk, no_sync: bool) -> anyhow::Result<()> {
        if self.acknowledged.is_none() && after.contents(PATH).is_none() {
            return Ok(());
        }
        let backend = try_open(after, no_sync)?;
        let index = backend.committed();
        let found = read_all(&backend)?;
        let (acknowledged, before) = self.acknowledged.clone().unwrap_or_default();
        if index < acknowledged {
            bail!("at {index:?}, behind the acknowledged {acknowledged:?}");
        }
        let expected = match &self.in_flight {
            Some((ahead, state)) if *ahead == index => state,
            _ if index == acknowledged => &before,
            _ => bail!("at {index:?}, which no commit made"),
        };
        self.ahead += u64::from(index > acknowledged);
        if found != *expected {
            bail!("the rows are not those up to {index:?}");
        }
        // Opening removes the files of an interrupted defragmentation.
        if after.paths().iter().any(|path| path != PATH && path != CHECKSUM_PATH) {
            bail!("left behind: {:?}", after.paths());
        }
        drop(backend);
        let options = bolt::Options::default();
        let bolt = bolt::Bolt::open(after, PATH.as_ref(), options)?;
        match bolt.check()?.as_slice() {
            [] => Ok(()),
            problems => Err(anyhow!("{problems:?}")),
        }
    }
}

/// Runs random operations, and simulates a power cut before every disk operation. Some operations
/// defragment or shrink the file.
fn trace(seed: u64, operations: usize, no_sync: bool) -> AllowedStates {
    let disk = SimDisk::new(seed);
    let allowed = Arc::new(Mutex::new(AllowedStates::default()));
    let judge = allowed.clone();
    disk.observe(move |disk, step| {
        let n = step.number;
        let way = Unsynced::ALL[(n % 4) as usize];
        let what = format!("seed {seed}, cut before step {n} ({:?}), {way:?}", step.kind);
        let mut judge = judge.lock().unwrap();
        judge.check_after_cut(&disk.crash_with(way, seed ^ n), no_sync, &what);
        let what = what + ", second throw";
        judge.check_after_cut(&disk.crash_with(Unsynced::Scattered, !n), no_sync, &what);
    });
    let mut backend = try_open(&disk, no_sync).unwrap();
    allowed.lock().unwrap().acknowledged = Some(Default::default());
    let mut generator = Generator::new(seed);
    for n in 0..operations {
        match generator.rng.below(100) {
            0..=7 => write(&backend, &generator, &allowed, Backend::commit),
            8..=15 => write(&backend, &generator, &allowed, |b| b.commit_moving(16 << 10)),
            // Later `commit_moving` calls move pages, and finally cut the file.
            18 => backend.shrink(Goal { bytes: backend.size_in_use(), pack: n % 2 == 0 }).unwrap(),
            16 if n > 50 => write(&backend, &generator, &allowed, Backend::defragment),
            // Commits first, because a restart drops uncommitted rows, which the log would replay.
            17 => {
                write(&backend, &generator, &allowed, Backend::commit);
                drop(backend);
                backend = try_open(&disk, no_sync).unwrap();
            }
            _ => backend.append(generator.batch()),
        }
    }
    drop(backend);
    drop(disk);
    Arc::into_inner(allowed).unwrap().into_inner().unwrap()
}

fn write<T>(
    backend: &Backend,
    generator: &Generator,
    allowed: &Mutex<AllowedStates>,
    by: impl FnOnce(&Backend) -> Result<T, BackendError>,
) {
    let next = (backend.applied().0, generator.state.clone());
    allowed.lock().unwrap().in_flight = Some(next.clone());
    by(backend).unwrap();
    assert_eq!(backend.committed(), next.0);
    allowed.lock().unwrap().acknowledged = Some(next);
}

#[test]
fn a_power_cut_at_any_step_loses_nothing_acknowledged() {
    let mut cuts = 0;
    let mut ahead = 0;
    for seed in 0..gate_or_soak(1, 3) {
        let judged = trace(seed, 1000, false);
        let count = judged.complaints.len();
        let first = judged.complaints.first();
        assert_eq!(first, None, "and {count} in all");
        cuts += judged.cuts;
        ahead += judged.ahead;
    }
    assert!(
        cuts > gate_or_soak(900, 3000) && ahead > gate_or_soak(25, 100),
        "{cuts} cuts, {ahead} of them ahead"
    );
}

/// Test of the checks themselves: without syncs, the same operations fail.
#[test]
fn without_syncs_the_judge_complains() {
    assert!(trace(1, 300, true).complaints.len() > 10);
}

/// After a failed commit, or a rename whose durability is unknown, nothing more is acknowledged.
#[test]
fn after_a_failure_nothing_more_is_committed() {
    for (call, nth, defragment) in [
        (FailingCall::Sync, 1, false),
        (FailingCall::Write, 1, false),
        (FailingCall::SyncDir, 3, true),
    ] {
        let disk = SimDisk::new(1);
        let backend = try_open(&disk, false).unwrap();
        let mut generator = Generator::new(3);
        backend.append(generator.batch());
        backend.commit().unwrap();
        let committed = backend.committed();
        if !defragment {
            backend.append(generator.batch());
        }
        disk.fail(call, nth);
        match defragment {
            true => drop(backend.defragment().unwrap_err()),
            false => drop(backend.commit().unwrap_err()),
        }
        backend.append(generator.batch());
        assert!(backend.commit().is_err(), "{call:?}");
        assert_eq!(backend.committed(), committed, "{call:?}");
    }
}

/// A commit that failed on a full disk succeeds once there is space.
#[test]
fn a_full_disk_delays_commits() {
    let disk = SimDisk::new(1);
    let backend = try_open(&disk, false).unwrap();
    let mut generator = Generator::new(5);
    disk.set_capacity(Some(disk.contents(PATH).unwrap().len() as u64));
    while backend.commit().is_ok() {
        (0..20).for_each(|_| backend.append(generator.batch()));
    }
    let pending = backend.pending_ops();
    assert!(pending > 20);
    backend.append(generator.batch());
    assert!(backend.commit().is_err());
    disk.set_capacity(None);
    assert!(backend.commit().unwrap().ops > pending);
    assert_eq!(read_all(&backend).unwrap(), generator.state);
    assert_eq!(backend.pending_ops(), 0);
}
