//! Power cuts before every disk operation. The log always opens, all acknowledged records are
//! there, and no hard state is older than the last synced one.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mainstay_env::{Disk, Rng};
use mainstay_env_sim::{SimDisk, SimRng, Unsynced};
use mainstay_raft::{Entry, HardState};
use mainstay_testing::gate_or_soak;
use mainstay_types::Index;

use super::support::{create, data, dir, entry, mark, open, shared, small_segments, state};
use crate::{SnapshotMark, Wal, WalError, WalOptions, exists, valid_snapshots};

const OPTIONS: WalOptions = WalOptions { segment_bytes: 4096, sync: true };

/// Number of torn tails in all tests. Without any, the tests prove nothing.
static TORN: AtomicU64 = AtomicU64::new(0);
static TORN_BEFORE_VALID: AtomicU64 = AtomicU64::new(0);

/// The acknowledged content of the log, and the save in progress.
#[derive(Clone, Default)]
struct ExpectedLog {
    /// Whether creation returned.
    created: bool,
    /// All entries from index 1, including those covered by snapshots.
    entries: Vec<Entry>,
    /// The hard state of the last synced save.
    written: HardState,
    /// The hard state of the last save.
    newest: HardState,
    marks: Vec<SnapshotMark>,
    saving: Vec<Entry>,
    saving_mark: Option<SnapshotMark>,
}

impl ExpectedLog {
    /// Checks that the log on the disk contains everything acknowledged.
    fn check(&self, disk: &SimDisk, again: u64) {
        if !exists(disk, dir()).unwrap() {
            assert!(!self.created, "the log is gone");
            return;
        }
        let marks = valid_snapshots(disk, dir()).unwrap_or_else(|error| panic!("{error}"));
        let newest = marks.last().expect("at least where the log starts").clone();
        if let Some(promised) = self.marks.last() {
            let saving = self.saving_mark.as_ref();
            assert!(&newest == promised || Some(&newest) == saving, "{newest:?} of {promised:?}");
        }
        if again > 0 && self.check_power_cut_during_open(disk, &newest, again) {
            return;
        }
        let (mut wal, replay) =
            open(disk, &newest, OPTIONS).unwrap_or_else(|error| panic!("{error}"));
        if let Some(torn) = &replay.torn_tail {
            TORN.fetch_add(1, Ordering::Relaxed);
            TORN_BEFORE_VALID.fetch_add(u64::from(torn.following > 0), Ordering::Relaxed);
        }
        self.check_state(replay.hard_state);
        self.check_entries(newest.index, &replay.entries);
        // The recovered log accepts new records.
        let next = replay.entries.last().map_or(newest.index, |entry| entry.index).next();
        let after = entry(1000, next.0, vec![1; 100]);
        wal.save(Some(&state(1000, 1, 0)), std::slice::from_ref(&after), true).unwrap();
        drop(wal);
        let later = disk.crash_with(Unsynced::Lost, 0);
        let (_, replay) = open(&later, &newest, OPTIONS).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(replay.torn_tail, None);
        assert_eq!(replay.entries.last(), Some(&after));
    }

    /// Cuts the power during the repair as well.
    fn check_power_cut_during_open(&self, disk: &SimDisk, from: &SnapshotMark, step: u64) -> bool {
        let during = disk.copy();
        during.cut_at(step);
        match open(&during, from, OPTIONS) {
            Ok(_) => false,
            Err(WalError::Disk { .. }) => {
                self.check(&during.crash(), 0);
                true
            }
            Err(error) => panic!("{error}"),
        }
    }

    fn check_state(&self, found: HardState) {
        let written = self.written;
        let newest = self.newest;
        let votes = [(written.term, written.vote), (newest.term, newest.vote)];
        assert!(votes.contains(&(found.term, found.vote)), "{found:?}, {written:?} to {newest:?}");
        assert!(written.commit <= found.commit && found.commit <= newest.commit);
    }

    /// Checks that the log contains the acknowledged entries, possibly changed by the first entries
    /// of the save in progress.
    fn check_entries(&self, from: Index, found: &[Entry]) {
        let mut wanted = self.entries.clone();
        for saved in 0..=self.saving.len() {
            if wanted[(from.0 as usize).min(wanted.len())..] == *found {
                return;
            }
            if let Some(entry) = self.saving.get(saved) {
                wanted.truncate(entry.index.0 as usize - 1);
                wanted.push(entry.clone());
            }
        }
        let last = |entries: &[Entry]| entries.last().map(|entry| (entry.term, entry.index));
        let is = last(found);
        let was = last(&self.entries);
        panic!("{} entries to {is:?}, promised to {was:?}, from {from}", found.len());
    }
}

/// Runs random operations, and simulates a crash on copies of the disk before every disk operation.
struct CrashTest {
    disk: SimDisk,
    rng: SimRng,
    expected_log: Arc<Mutex<ExpectedLog>>,
    term: u64,
    /// Number of disk operations before which a crash was simulated.
    crashes: Arc<AtomicU64>,
}

impl CrashTest {
    fn new(seed: u64) -> CrashTest {
        let disk = SimDisk::new(seed);
        mainstay_env::Disk::create_dir_all(&disk, "/data/member".as_ref()).unwrap();
        for above in ["/data", "/"] {
            mainstay_env::Disk::sync_dir(&disk, above.as_ref()).unwrap();
        }
        let promise = Arc::new(Mutex::new(ExpectedLog::default()));
        let crashes = Arc::default();
        let mut run =
            CrashTest { disk, rng: SimRng::new(seed), expected_log: promise, term: 1, crashes };
        run.watch();
        run
    }

    fn watch(&mut self) {
        let promise = Arc::clone(&self.expected_log);
        let crashes = Arc::clone(&self.crashes);
        let mut judge = self.rng.fork();
        self.disk.observe(move |disk, step| {
            crashes.fetch_add(1, Ordering::Relaxed);
            let promise = promise.lock().unwrap().clone();
            for _ in 0..2 {
                let again = if judge.one_in(3) { 1 + judge.below(6) } else { 0 };
                let crashed = disk.crash();
                let check = std::panic::AssertUnwindSafe(|| promise.check(&crashed, again));
                if std::panic::catch_unwind(check).is_err() {
                    panic!("after a crash before step {step:?}");
                }
            }
        });
    }

    fn trace(&mut self, operations: u64) {
        let mut wal = create(&self.disk, OPTIONS);
        self.with(|promise| {
            promise.created = true;
            promise.marks = vec![SnapshotMark::default()];
        });
        for _ in 0..operations {
            if self.rng.one_in(20) {
                self.disk.cut_at(self.disk.steps() + 1 + self.rng.below(12));
            }
            let done = match self.rng.below(20) {
                0..12 => self.save(&mut wal),
                12..15 => self.commit(&mut wal),
                15 => self.vote(&mut wal),
                16 => self.snapshot(&mut wal),
                17 => wal.purge(2).map(|_| ()),
                18 => wal.prepare_next(),
                _ => match self.restart(wal) {
                    Ok(opened) => {
                        wal = opened;
                        Ok(())
                    }
                    Err(_) => {
                        wal = self.recover();
                        Ok(())
                    }
                },
            };
            match done {
                Err(_) if self.disk.is_cut() => {
                    drop(wal);
                    wal = self.recover();
                }
                done => done.unwrap(),
            }
        }
    }

    /// Reopens the log after a crash of the process, or of the whole machine.
    fn recover(&mut self) -> Wal {
        assert!(self.disk.is_cut());
        if self.rng.one_in(2) {
            self.disk.revive();
        } else {
            self.disk = self.disk.crash();
            self.watch();
        }
        let promise = self.with(|promise| promise.clone());
        promise.check(&self.disk.copy(), 0);
        let marks = valid_snapshots(&self.disk, dir()).unwrap();
        let from = marks.last().unwrap();
        let (wal, replay) = Wal::open_with(shared(&self.disk), dir(), from, OPTIONS).unwrap();
        self.with(|promise| {
            if promise.saving_mark.take().as_ref() == Some(from) {
                promise.marks.push(from.clone());
            }
            promise.saving.clear();
            promise.entries.truncate(from.index.0 as usize);
            promise.entries.extend(replay.entries);
            (promise.written, promise.newest) = (replay.hard_state, replay.hard_state);
        });
        wal
    }

    fn with<T>(&self, change: impl FnOnce(&mut ExpectedLog) -> T) -> T {
        change(&mut self.expected_log.lock().unwrap())
    }

    /// Saves new entries, which sometimes replace uncommitted ones.
    fn save(&mut self, wal: &mut Wal) -> Result<(), WalError> {
        let before = self.with(|promise| promise.clone());
        let mut last = before.entries.len() as u64;
        let committed = before.newest.commit.0;
        if self.rng.one_in(10) && last > committed {
            self.term += 1;
            last = committed + self.rng.below(last - committed);
        }
        let largest = [50, 300, 9000][self.rng.below(3) as usize];
        let count = 1 + self.rng.below(6);
        let entries: Vec<Entry> = (last + 1..=last + count)
            .map(|index| entry(self.term, index, data(&mut self.rng, largest)))
            .collect();
        let now = HardState { term: mainstay_types::Term(self.term), ..before.newest };
        let told = (now != before.newest || self.rng.one_in(2)).then_some(&now);
        self.with(|promise| {
            promise.newest = now;
            promise.saving = entries.clone();
        });
        wal.save(told, &entries, true)?;
        self.saved();
        Ok(())
    }

    /// Counts the returned save as acknowledged.
    fn saved(&self) {
        self.with(|promise| {
            promise.written = promise.newest;
            for entry in std::mem::take(&mut promise.saving) {
                promise.entries.truncate(entry.index.0 as usize - 1);
                promise.entries.push(entry);
            }
        });
    }

    fn commit(&mut self, wal: &mut Wal) -> Result<(), WalError> {
        let before = self.with(|promise| promise.clone());
        let room = before.entries.len() as u64 - before.newest.commit.0;
        let commit = Index(before.newest.commit.0 + self.rng.below(room + 1));
        let now = HardState { commit, ..before.newest };
        self.with(|promise| promise.newest = now);
        wal.save(Some(&now), &[], false)
    }

    fn vote(&mut self, wal: &mut Wal) -> Result<(), WalError> {
        self.term += 1;
        let now = self.with(|promise| {
            let commit = promise.newest.commit.0;
            promise.newest = state(self.term, 1 + self.term % 3, commit);
            promise.newest
        });
        wal.save(Some(&now), &[], false)?;
        self.saved();
        Ok(())
    }

    fn snapshot(&mut self, wal: &mut Wal) -> Result<(), WalError> {
        let before = self.with(|promise| promise.clone());
        let newest = before.marks.last().unwrap().index;
        if before.newest.commit <= newest {
            return Ok(());
        }
        let index = newest.0 + 1 + self.rng.below(before.newest.commit.0 - newest.0);
        let mark = mark(before.entries[index as usize - 1].term.0, index);
        self.with(|promise| promise.saving_mark = Some(mark.clone()));
        wal.save_snapshot(&mark)?;
        self.with(|promise| promise.saving_mark = None);
        self.saved();
        self.with(|promise| promise.marks.push(mark.clone()));
        wal.release_to(mark.index)
    }

    fn restart(&mut self, wal: Wal) -> Result<Wal, WalError> {
        wal.close()?;
        self.saved();
        let before = self.with(|promise| promise.clone());
        let from = before.marks.last().unwrap();
        let (wal, replay) = Wal::open_with(shared(&self.disk), dir(), from, OPTIONS)?;
        assert_eq!(replay.hard_state, before.newest);
        assert_eq!(replay.entries, before.entries[from.index.0 as usize..]);
        assert_eq!((replay.torn_tail, replay.completed_records), (None, 0));
        Ok(wal)
    }
}

#[test]
fn a_long_trace_survives_a_cut_at_every_step() {
    let mut run = CrashTest::new(11);
    run.trace(gate_or_soak(150, 1000));
    let crashes = run.crashes.load(Ordering::Relaxed);
    assert!(crashes > gate_or_soak(300, 2000), "{crashes}");
    for (counter, least) in
        [(&TORN, gate_or_soak(15, 100)), (&TORN_BEFORE_VALID, gate_or_soak(1, 10))]
    {
        let count = counter.load(Ordering::Relaxed);
        assert!(count >= least, "{count} of {least}");
    }
}

#[test]
fn short_traces_of_many_seeds_survive_a_cut_at_every_step() {
    for seed in 100..gate_or_soak(110, 160) {
        CrashTest::new(seed).trace(40);
    }
}

/// Tests a new directory, and an existing one that contains an unrelated file.
#[test]
fn a_log_is_created_whole_or_not_at_all() {
    for shared_directory in [false, true] {
        for step in 1.. {
            let disk = SimDisk::new(step);
            let notes = dir().join("notes.txt");
            if shared_directory {
                disk.install(&notes, b"mine");
            }
            disk.cut_at(disk.steps() + step);
            let made = Wal::create_with(shared(&disk), dir(), super::support::METADATA, OPTIONS);
            for seed in 0..40 {
                let after = disk.crash_with(Unsynced::ALL[seed as usize % 4], seed);
                match exists(&after, dir()).unwrap() {
                    true => drop(open(&after, &SnapshotMark::default(), OPTIONS).unwrap()),
                    false => drop(create(&after, small_segments(4096))),
                }
                let kept = after.contents(&notes);
                assert_eq!(kept.as_deref(), shared_directory.then_some(b"mine".as_slice()));
            }
            if made.is_ok() {
                break;
            }
        }
    }
}

/// Several saves wait for disk space, and the next save writes them all. A crash during that write
/// leaves a torn tail, never apparent damage, and loses no earlier record.
#[test]
fn saves_that_waited_for_room_tear_like_others() {
    let disk = SimDisk::new(4);
    let mut wal = create(&disk, small_segments(1 << 20));
    ["/", "/data"].iter().for_each(|dir| disk.sync_dir(dir.as_ref()).unwrap());
    let mut rng = SimRng::new(5);
    let mut save = |wal: &mut Wal, index: u64| {
        let entries = [entry(1, index, data(&mut rng, 700))];
        wal.save(Some(&state(1, 1, index - 1)), &entries, true)
    };
    disk.set_capacity(Some(1 << 20));
    let mut saved = 0;
    while save(&mut wal, saved + 1).is_ok() {
        saved += 1;
    }
    for waiting in 2..6 {
        assert!(save(&mut wal, saved + waiting).unwrap_err().is_full());
    }
    wal.save_snapshot(&mark(1, saved)).unwrap_err();
    disk.set_capacity(None);
    let left = Arc::new(Mutex::new(Vec::new()));
    let found = Arc::clone(&left);
    disk.observe(move |disk, step| {
        let ways = [Unsynced::Kept, Unsynced::Lost, Unsynced::Ordered].map(|way| (way, 1));
        let scattered = (0..gate_or_soak(20, 60)).map(|seed| (Unsynced::Scattered, seed));
        for (way, seed) in ways.into_iter().chain(scattered) {
            let what = format!("step {}, {way:?}, seed {seed}", step.number);
            found.lock().unwrap().push((what, disk.crash_with(way, seed)));
        }
    });
    save(&mut wal, saved + 6).unwrap();
    let mut torn = 0;
    for (what, disk) in std::mem::take(&mut *left.lock().unwrap()) {
        let (_, replay) = open(&disk, &SnapshotMark::default(), OPTIONS)
            .unwrap_or_else(|error| panic!("{what}: {error}"));
        torn += u64::from(replay.torn_tail.is_some());
        assert!(replay.entries.len() as u64 >= saved, "{what}");
    }
    assert!(torn > gate_or_soak(15, 50), "{torn} torn");
}
