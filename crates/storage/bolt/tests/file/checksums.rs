//! Page checksums detect damage on every read, never report an intact page, and never prevent the
//! use of the db.

use std::path::Path;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mainstay_bolt::{
    Bolt, ChecksumLocation, ChecksumState, Error, Goal, Lineage, Options, Result, WriteBatch,
};
use mainstay_env::{Disk, OpenMode, Rng};
use mainstay_env_sim::{FailingCall, SimDisk, SimRng, Unsynced};
use mainstay_testing::gate_or_soak;

use crate::support::{Generator, PATH, State, options, read_all};

const CHECKSUM_PATH: &str = "/mainstay/pages";

fn checksum_location(disk: &SimDisk) -> ChecksumLocation {
    ChecksumLocation {
        disk: Arc::new(disk.clone()),
        path: CHECKSUM_PATH.into(),
        cluster: 7,
        member: 8,
        seed: 0,
    }
}

fn try_open(disk: &SimDisk, options: Options) -> Result<Bolt> {
    Bolt::open_with_checksums(
        disk,
        Path::new(PATH),
        options,
        Some(checksum_location(disk)),
        b"",
        &mut |_, _| {},
    )
}

fn open(disk: &SimDisk) -> Bolt {
    try_open(disk, options(1024)).unwrap()
}

/// Creates a file with every kind of page, and returns its expected content.
fn sample(seed: u64, commits: usize) -> (SimDisk, State) {
    let disk = SimDisk::new(seed);
    let mut bolt = open(&disk);
    let mut generator = Generator::new(seed);
    let mut state = State::new();
    for _ in 0..commits {
        bolt.commit(generator.batch(&mut state)).unwrap();
    }
    (disk, state)
}

fn bytes_of(disk: &SimDisk, path: &str) -> Vec<u8> {
    let len = disk.metadata(Path::new(path)).unwrap().unwrap().len;
    let mut bytes = vec![0; len as usize];
    let file = disk.open(Path::new(path), OpenMode::Read).unwrap();
    file.read_exact_at(0, &mut bytes).unwrap();
    bytes
}

fn is_dropped(bolt: &Bolt) -> bool {
    matches!(bolt.checksum_state(), ChecksumState::Discarded { .. })
}

/// Checksums stay valid over repeated restarts.
#[test]
fn sums_outlive_the_process() {
    let (disk, mut state) = sample(1, 20);
    let mut generator = Generator::new(99);
    for _ in 0..5 {
        let mut bolt = open(&disk);
        assert_eq!(*bolt.checksum_state(), ChecksumState::Valid);
        for _ in 0..5 {
            bolt.commit(generator.batch(&mut state)).unwrap();
        }
        assert_eq!(read_all(&bolt.reader()), state);
        assert_eq!(bolt.take_checksum_error(), None);
    }
}

fn row(value: &'static [u8]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.create_bucket(b"key");
    batch.put(b"key", Bytes::from_static(b"k"), Bytes::from_static(value));
    batch
}

/// Returns a disk with a db, and a checksum file whose last record belongs to an interrupted later
/// commit.
fn cut_short() -> SimDisk {
    let disk = SimDisk::new(5);
    let mut bolt = open(&disk);
    bolt.commit(row(b"one")).unwrap();
    let db = bytes_of(&disk, PATH);
    bolt.commit(row(b"two")).unwrap();
    drop(bolt);
    disk.install(PATH, &db);
    disk.copy()
}

/// An interrupted transaction leaves a record. The next transaction has its number, and possibly an
/// identical meta page with other rows. If a power cut removes only the next transaction's record,
/// the old record must not be taken for it.
#[test]
fn a_record_of_a_commit_that_was_cut_short_does_not_stay() {
    let disk = cut_short();
    let cut_short = bytes_of(&disk, CHECKSUM_PATH);
    let mut bolt = open(&disk);
    assert_eq!(*bolt.checksum_state(), ChecksumState::Valid);
    let before = bytes_of(&disk, CHECKSUM_PATH);
    assert!(before.len() < cut_short.len(), "written anew at once");
    bolt.commit(row(b"six")).unwrap();
    drop(bolt);
    disk.install(CHECKSUM_PATH, &before);
    let bolt = open(&disk);
    assert!(is_dropped(&bolt));
    assert_eq!(bolt.reader().get(b"key", b"k").unwrap().as_deref(), Some(&b"six"[..]));
}

/// The disk refuses the new checksum file. A power cut must not bring back the old one. While the
/// old file cannot be removed, nothing is committed.
#[test]
fn a_record_of_a_commit_that_was_cut_short_does_not_come_back() {
    for way in Unsynced::ALL {
        for syncs_fail in 0..4 {
            let disk = cut_short();
            // The first sync is that of the db.
            disk.fail(FailingCall::Sync, 2);
            (1..=syncs_fail).for_each(|nth| disk.fail(FailingCall::SyncDir, nth));
            let mut bolt = open(&disk);
            assert!(bolt.take_checksum_error().is_some());
            let mut tries = 1;
            while let Err(error) = bolt.commit(row(b"six")) {
                assert!(error.to_string().contains("page sums"), "{error}");
                tries += 1;
            }
            assert_eq!(tries, syncs_fail.max(1), "it is asked once when it opens");
            drop(bolt);
            let disk = disk.crash_with(way, 3);
            let bolt = open(&disk);
            let six = bolt.reader().get(b"key", b"k").unwrap();
            assert_eq!(six.as_deref(), Some(&b"six"[..]), "{way:?}");
        }
    }
}

/// A flipped bit in a page in use is detected at the next open, which names the page. In a free
/// page or a meta page it is harmless.
#[test]
fn every_flipped_bit_is_found_or_harmless() {
    let (disk, state) = sample(3, 25);
    let len = open(&disk).reader().size();
    let mut rng = SimRng::new(17);
    let mut found = 0;
    let mut harmless = 0;
    for round in 0..600 {
        let disk = disk.copy();
        let at = rng.below(len);
        let bit = rng.below(8) as u8;
        disk.flip(PATH, at, bit);
        match try_open(&disk, options(1024)) {
            Ok(bolt) => {
                assert_eq!(read_all(&bolt.reader()), state, "round {round}, byte {at} bit {bit}");
                assert!(!is_dropped(&bolt) || at < 2048, "byte {at}");
                harmless += 1;
            }
            Err(Error::Damaged { page, offset, .. }) => {
                assert_eq!((page, offset), (at / 1024, page * 1024), "byte {at}");
                found += 1;
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert!(found > 300 && harmless > 10, "{found} found, {harmless} harmless");
}

/// Damage under an open file is detected by lookups, batched lookups, copies, and commits that move
/// or merge pages. No damaged data is returned, or written again with a valid checksum.
#[test]
fn damage_under_an_open_file_goes_nowhere() {
    let (disk, state) = sample(4, 25);
    let mut rng = SimRng::new(18);
    let mut refused = [0; 5];
    for round in 0..gate_or_soak(30, 100) {
        let disk = disk.copy();
        let mut bolt = open(&disk);
        let reader = bolt.reader();
        let len = reader.size();
        for _ in 0..3 {
            disk.flip(PATH, 2048 + rng.below(len - 2048), rng.below(8) as u8);
        }
        for (name, rows) in &state {
            let keys: Vec<&[u8]> = rows.keys().map(|key| &key[..]).collect();
            for (key, value) in rows.iter().step_by(7) {
                match reader.get(name, key) {
                    Ok(got) => assert_eq!(got.as_ref(), Some(value), "round {round}"),
                    Err(Error::Damaged { .. }) => refused[0] += 1,
                    Err(error) => panic!("{error}"),
                }
            }
            match reader.bucket(name).and_then(|bucket| bucket.unwrap().get_many(&keys)) {
                Ok(got) => assert!(got.iter().flatten().eq(rows.values()), "round {round}"),
                Err(Error::Damaged { .. }) => refused[1] += 1,
                Err(error) => panic!("{error}"),
            }
        }
        let mut copied = vec![0; len as usize];
        match (0..len).step_by(700).try_for_each(|at| {
            let end = (at + 700).min(len);
            reader.file_image().read_at(at, &mut copied[at as usize..end as usize]).map(drop)
        }) {
            Ok(()) => {
                let copy = SimDisk::new(1);
                copy.install(PATH, &copied);
                assert_eq!(read_all(&crate::support::open(&copy, 1024).reader()), state);
            }
            Err(Error::Damaged { .. }) => refused[2] += 1,
            Err(error) => panic!("{error}"),
        }
        drop(reader);
        refused[3] += usize::from(shrink_and_delete(&disk, &mut bolt, &state, round));
        drop(bolt);
        match try_open(&disk, options(1024)) {
            Ok(_) => {}
            Err(Error::Damaged { .. }) => refused[4] += 1,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(refused.iter().all(|n| *n > gate_or_soak(5, 20)), "{refused:?}");
}

/// Shrinks a damaged file and deletes rows. Damaged rows stay detectable, or are deleted. Returns
/// whether any call failed.
fn shrink_and_delete(disk: &SimDisk, bolt: &mut Bolt, state: &State, round: u64) -> bool {
    let mut state = state.clone();
    bolt.shrink(Goal { bytes: bolt.reader().in_use(), pack: true });
    let mut rng = SimRng::new(round);
    let mut refused = false;
    for _ in 0..6 {
        let mut batch = WriteBatch::new();
        let before = state.clone();
        for (name, rows) in &mut state {
            let n = rng.below(7) as usize;
            let keys: Vec<Vec<u8>> = rows.keys().skip(n).step_by(9).cloned().collect();
            for key in keys {
                rows.remove(&key);
                batch.delete(name, Bytes::from(key));
            }
        }
        match bolt.commit_moving(batch, 64 << 10) {
            Ok(_) => {}
            Err(Error::Damaged { .. }) => (state, refused) = (before, true),
            Err(error) => panic!("{error}"),
        }
        for (name, rows) in &state {
            for (key, value) in rows {
                match bolt.reader().get(name, key) {
                    Ok(got) => assert_eq!(got.as_ref(), Some(value), "round {round}"),
                    Err(Error::Damaged { .. }) => refused = true,
                    Err(error) => panic!("{error}"),
                }
            }
        }
    }
    assert!(disk.contents(CHECKSUM_PATH).is_some());
    refused
}

/// A scrub finds damage that no read has met, reports each damaged page once, and continues after
/// it.
#[test]
fn a_scrub_finds_what_nobody_reads() {
    let (disk, mut state) = sample(9, 25);
    let mut bolt = open(&disk);
    let reader = bolt.reader();
    let all = |reader: &mainstay_bolt::Reader| {
        let mut at = 0;
        let mut pages = 0;
        let mut damaged = Vec::new();
        loop {
            match reader.scrub(at, 10) {
                Ok(done) => {
                    pages += done.pages;
                    let Some(next) = done.next else { return (pages, damaged) };
                    at = next;
                }
                Err(Error::Damaged { page, .. }) => {
                    damaged.push(page);
                    at = page + 1;
                }
                Err(error) => panic!("{error}"),
            }
        }
    };
    assert_eq!(all(&reader), (reader.in_use() / 1024 - 2, vec![]));
    // Scrubs run between commits, also with older snapshots.
    let mut generator = Generator::new(5);
    for _ in 0..10 {
        bolt.commit(generator.batch(&mut state)).unwrap();
        assert!(all(&reader).1.is_empty());
        assert!(all(&bolt.reader()).1.is_empty());
    }
    drop(reader);
    bolt.commit(generator.batch(&mut state)).unwrap();
    let reader = bolt.reader();
    let mut rng = SimRng::new(1);
    let mut flipped: Vec<u64> = (0..20)
        .map(|_| {
            let at = rng.below(reader.size() - 2048) + 2048;
            disk.flip(PATH, at, rng.below(8) as u8);
            at / 1024
        })
        .collect();
    flipped.sort_unstable();
    flipped.dedup();
    let found = all(&reader).1;
    assert!(found.len() > 5 && found.iter().all(|page| flipped.contains(page)), "{found:?}");
    drop((reader, bolt));
    // Tools find the same damage.
    let (reader, sums) = mainstay_bolt::Reader::open_with_checksums(
        &disk,
        Path::new(PATH),
        &checksum_location(&disk),
    )
    .unwrap();
    assert_eq!(sums, ChecksumState::Valid);
    assert!(!reader.check().unwrap().is_empty());
}

#[test]
fn a_copy_has_no_deleted_value_in_its_free_pages() {
    static SECRET: [[u8; 8]; 6000] = [*b"password"; 6000];
    let has_secret = |bytes: &[u8]| bytes.windows(8).any(|window| window == SECRET[0]);
    let (disk, _) = sample(5, 15);
    let mut bolt = open(&disk);
    for value in [SECRET.as_flattened(), b"1", b"2", b"3"] {
        bolt.commit(row(value)).unwrap();
    }
    assert!(has_secret(&bytes_of(&disk, PATH)));
    // Without the checksum file, the start computes the checksums that tell used pages from free.
    let bare = SimDisk::new(1);
    bare.install(PATH, &bytes_of(&disk, PATH));
    for reader in [bolt.reader(), open(&bare).reader()] {
        let mut bytes = vec![0; reader.size() as usize];
        reader.file_image().read_at(0, &mut bytes).unwrap();
        assert!(!has_secret(&bytes));
        let copy = SimDisk::new(1);
        copy.install(PATH, &bytes);
        assert_eq!(read_all(&open(&copy).reader()), read_all(&reader));
    }
}

/// Commits overwrite free pages during a copy, which must not be reported as damage.
#[test]
fn a_copy_beside_a_writer_is_not_called_damaged() {
    let (disk, mut state) = sample(5, 15);
    let mut bolt = open(&disk);
    let mut generator = Generator::new(55);
    for _ in 0..gate_or_soak(3, 10) {
        let reader = bolt.reader();
        let expected = state.clone();
        let copy = reader.file_image();
        let mut bytes = vec![0; copy.len() as usize];
        for at in (0..copy.len()).step_by(9000) {
            let end = (at + 9000).min(copy.len());
            copy.read_at(at, &mut bytes[at as usize..end as usize]).unwrap();
            bolt.commit(generator.batch(&mut state)).unwrap();
        }
        let other = SimDisk::new(1);
        other.install(PATH, &bytes);
        assert_eq!(read_all(&crate::support::open(&other, 1024).reader()), expected);
    }
    assert_eq!(bolt.check().unwrap(), []);
}

/// Killing the process loses no checksum. A power cut may, but no intact page is ever reported as
/// damaged, and no acknowledged row is lost.
#[test]
fn a_cut_or_a_kill_at_any_step_calls_nothing_damaged() {
    let mut kills = 0;
    let mut dropped = 0;
    for seed in 0..gate_or_soak(1, 2) {
        let disk = SimDisk::new(seed);
        let seen = Arc::new(Mutex::new((0, 0)));
        let counts = Arc::clone(&seen);
        // Faults start after the first commit. The checksums of a db without one are not trusted.
        let started = Arc::new(Mutex::new(false));
        let is_started = Arc::clone(&started);
        disk.observe(move |disk, step| {
            if !*is_started.lock().unwrap() {
                return;
            }
            let what = format!("seed {seed}, before step {} ({:?})", step.number, step.kind);
            let killed = disk.copy();
            let bolt = try_open(&killed, options(1024)).unwrap_or_else(|e| panic!("{what}: {e}"));
            assert_eq!(*bolt.checksum_state(), ChecksumState::Valid, "killed {what}");
            assert_eq!(bolt.check().unwrap(), [], "killed {what}");
            let mut counts = counts.lock().unwrap();
            counts.0 += 1;
            for way in Unsynced::ALL {
                let after = disk.crash_with(way, seed ^ step.number);
                let bolt =
                    try_open(&after, options(1024)).unwrap_or_else(|e| panic!("{what}: {e}"));
                assert_eq!(bolt.check().unwrap(), [], "{what}, {way:?}");
                counts.1 += usize::from(is_dropped(&bolt));
            }
        });
        let mut bolt = open(&disk);
        let mut generator = Generator::new(seed);
        let mut state = State::new();
        bolt.commit(generator.batch(&mut state)).unwrap();
        *started.lock().unwrap() = true;
        for _ in 0..25 {
            if generator.rng.one_in(4) {
                let pack = generator.rng.one_in(2);
                bolt.shrink(Goal { bytes: bolt.reader().in_use(), pack });
            }
            bolt.commit_moving(generator.batch(&mut state), 8 << 10).unwrap();
            if generator.rng.one_in(8) {
                drop(bolt);
                bolt = open(&disk);
            }
        }
        let counts = *seen.lock().unwrap();
        (kills, dropped) = (kills + counts.0, dropped + counts.1);
    }
    assert!(
        kills > gate_or_soak(50, 100) && dropped > gate_or_soak(4, 10),
        "{kills} kills, sums dropped {dropped} times"
    );
}

/// Checksums are dropped if Go changed the db, if they belong to another file, or if they are
/// damaged. New ones are stored from then on.
#[test]
fn sums_that_do_not_fit_are_dropped() {
    let (disk, _) = sample(6, 12);
    let commit = |bolt: &mut Bolt| {
        let mut batch = WriteBatch::new();
        batch.create_bucket(b"more");
        batch.put(b"more", Bytes::from_static(b"k"), Bytes::from(vec![1; 3000]));
        bolt.commit(batch).unwrap();
    };
    // A program without checksums changed the file.
    let by_go = disk.copy();
    commit(&mut crate::support::open(&by_go, 1024));
    // An older copy of the file was restored.
    let older = disk.copy();
    commit(&mut open(&older));
    older.install(PATH, &disk.contents(PATH).unwrap());
    // The first transaction after the restore has the number of a known one, but other content.
    let other_past = disk.copy();
    commit(&mut open(&other_past));
    let past = disk.copy();
    let mut bolt = crate::support::open(&past, 1024);
    let mut batch = WriteBatch::new();
    batch.create_bucket(b"other");
    bolt.commit(batch).unwrap();
    drop(bolt);
    other_past.install(PATH, &past.contents(PATH).unwrap());
    for (what, disk) in [("go", by_go), ("older", older), ("other past", other_past)] {
        let bolt = open(&disk);
        assert!(is_dropped(&bolt) || what == "older", "{what}: {:?}", bolt.checksum_state());
        drop(bolt);
        assert_eq!(*open(&disk).checksum_state(), ChecksumState::Valid, "{what}, the next time");
    }
}

#[test]
fn damaged_sums_are_dropped_and_never_in_the_way() {
    let (disk, state) = sample(7, 12);
    let bytes = disk.contents(CHECKSUM_PATH).unwrap();
    let mut rng = SimRng::new(3);
    for _ in 0..300 {
        let disk = disk.copy();
        match rng.below(3) {
            0 => disk.install(CHECKSUM_PATH, &bytes[..rng.below(bytes.len() as u64) as usize]),
            _ => disk.flip(CHECKSUM_PATH, rng.below(bytes.len() as u64), rng.below(8) as u8),
        }
        let bolt = open(&disk);
        assert!(is_dropped(&bolt), "{:?}", bolt.checksum_state());
        assert_eq!(read_all(&bolt.reader()), state);
        drop(bolt);
        assert_eq!(*open(&disk).checksum_state(), ChecksumState::Valid);
    }
    let wrong = ChecksumLocation { member: 9, ..checksum_location(&disk) };
    let path = Path::new(PATH);
    let bolt =
        Bolt::open_with_checksums(&disk, path, options(1024), Some(wrong), b"", &mut |_, _| {})
            .unwrap();
    assert!(is_dropped(&bolt), "another member's");
}

/// A failure to write checksums does not affect the db, and they are stored again later.
#[test]
fn trouble_with_the_sums_is_not_trouble_with_the_file() {
    let (disk, mut state) = sample(8, 12);
    let mut bolt = open(&disk);
    let mut generator = Generator::new(5);
    // The pages of this commit are one write, and the checksums the second.
    let mut batch = WriteBatch::new();
    batch.create_bucket(b"z");
    state.insert(b"z".to_vec(), Default::default());
    disk.fail(FailingCall::Write, 2);
    bolt.commit(batch).unwrap();
    assert!(bolt.take_checksum_error().is_some_and(|why| why.contains(CHECKSUM_PATH)));
    assert!(is_dropped(&open_copy(&disk)), "they stayed behind");
    bolt.commit(generator.batch(&mut state)).unwrap();
    assert!(bolt.retry_checksums());
    bolt.commit(generator.batch(&mut state)).unwrap();
    assert_eq!(bolt.take_checksum_error(), None);
    drop(bolt);
    assert_eq!(*open(&disk).checksum_state(), ChecksumState::Valid);
    // A directory in place of the checksum file is no problem, either.
    let disk = SimDisk::new(1);
    disk.create_dir_all(Path::new(CHECKSUM_PATH)).unwrap();
    let mut bolt = open(&disk);
    assert!(bolt.take_checksum_error().is_some());
    assert!(bolt.commit(WriteBatch::new()).is_ok());
}

fn open_copy(disk: &SimDisk) -> Bolt {
    open(&disk.copy())
}

/// The checksum file does not grow without bound.
#[test]
fn many_commits_leave_few_bytes() {
    let disk = SimDisk::new(1);
    let mut bolt = open(&disk);
    let mut batch = WriteBatch::new();
    batch.create_bucket(b"b");
    bolt.commit(batch).unwrap();
    for n in 0..20_000_u32 {
        let mut batch = WriteBatch::new();
        batch.put(b"b", Bytes::from_static(b"k"), Bytes::copy_from_slice(&n.to_be_bytes()));
        bolt.commit(batch).unwrap();
    }
    let file = disk.open(Path::new(CHECKSUM_PATH), OpenMode::Read).unwrap();
    assert!(file.len().unwrap() < 1_200_000, "{} bytes", file.len().unwrap());
    drop(bolt);
    assert_eq!(*open(&disk).checksum_state(), ChecksumState::Valid);
}

#[test]
fn sums_outlive_the_first_commit_to_a_file_image() {
    for commits in [4, 5] {
        let (disk, mut state) = sample(1, commits);
        let image = open(&disk).reader().file_image();
        let mut bytes = vec![0; image.len() as usize];
        image.read_at(0, &mut bytes).unwrap();
        let disk = SimDisk::new(1);
        disk.install(PATH, &bytes);
        open(&disk).commit(Generator::new(2).batch(&mut state)).unwrap();
        assert_eq!(*open(&disk).checksum_state(), ChecksumState::Valid, "{commits} commits");
    }
}

fn resume(disk: &SimDisk, lineage: Lineage) -> Option<Bolt> {
    Bolt::resume(disk, Path::new(PATH), options(1024), checksum_location(disk), lineage).unwrap()
}

/// A kill at any step leaves checksums that name exactly the pages in use. Old snapshots are open
/// meanwhile, and the file shrinks.
#[test]
fn the_sums_give_the_free_pages_after_a_kill_at_every_step() {
    for seed in 0..gate_or_soak(3, 100) {
        let (disk, mut state) = sample(seed, 5);
        let mut bolt = open(&disk);
        let lineage = bolt.lineage();
        let kills = Arc::new(Mutex::new(Vec::new()));
        let copies = Arc::clone(&kills);
        disk.observe(move |disk, _| copies.lock().unwrap().push(disk.copy()));
        let mut generator = Generator::new(!seed);
        let mut snapshots = Vec::new();
        for round in 0..12 {
            snapshots.push(bolt.reader());
            snapshots.retain(|snapshot| (snapshot.txid() + round) % 5 != 0);
            if round == 6 {
                bolt.shrink(Goal { bytes: bolt.reader().in_use(), pack: true });
            }
            bolt.commit_moving(generator.batch(&mut state), 8 << 10).unwrap();
        }
        for killed in kills.lock().unwrap().iter() {
            // The second start reads the file that the first one has rewritten.
            for _ in 0..2 {
                let resumed = resume(killed, lineage).expect("the lineage goes on");
                assert_eq!(resumed.check().unwrap(), [], "seed {seed}");
            }
        }
    }
}

#[test]
fn a_commit_by_another_program_ends_the_lineage() {
    let (disk, _) = sample(1, 5);
    let before = open(&disk).lineage();
    Bolt::open(&disk, Path::new(PATH), options(1024)).unwrap().commit(row(b"other")).unwrap();
    assert!(resume(&disk, before).is_none());
    let after = open(&disk).lineage();
    assert!(resume(&disk, before).is_none() && resume(&disk, after).is_some());
}

fn open_with_seed(disk: &SimDisk, seed: u64) -> Bolt {
    let sums = Some(ChecksumLocation { seed, ..checksum_location(disk) });
    Bolt::open_with_checksums(disk, Path::new(PATH), options(1024), sums, b"", &mut |_, _| {})
        .expect("an intact db")
}

#[test]
fn empty_dbs_have_different_lineages() {
    let [one, other] = [1, 2].map(|seed| open_with_seed(&SimDisk::new(1), seed).lineage());
    assert_ne!(one, other);
}

#[test]
fn checksums_do_not_fit_a_db_of_the_same_shape_with_other_rows() {
    let [one, other] = [b"one", b"two"].map(|key| {
        let disk = SimDisk::new(1);
        open(&disk).commit(row(key)).unwrap();
        disk
    });
    one.install(PATH, &other.contents(PATH).unwrap());
    assert!(matches!(open(&one).checksum_state(), ChecksumState::Discarded { .. }));
}

/// Two rewrites by Go's `etcdutl defrag` may have the same meta pages.
#[test]
fn checksums_of_a_db_that_another_program_has_made_count_only_after_a_commit() {
    let disk = SimDisk::new(1);
    drop(open(&disk));
    let foreign = disk.contents(PATH).unwrap();
    open(&disk).commit(row(b"ours")).unwrap();
    assert_eq!(open(&disk).checksum_state(), &ChecksumState::Valid);
    disk.install(PATH, &foreign);
    assert!(matches!(open(&disk).checksum_state(), ChecksumState::Discarded { .. }));
}

#[test]
fn a_bad_sector_counts_only_in_a_page_that_is_in_use() {
    let disk = SimDisk::new(1);
    let keys = (0..200).map(|n| format!("{n:03}")).collect::<Vec<_>>();
    let mut bolt = open(&disk);
    // The second commit leaves free pages between the leaves of the first.
    for step in [1, 12] {
        let mut batch = WriteBatch::new();
        batch.create_bucket(b"b");
        for key in keys.iter().step_by(step) {
            batch.put(b"b", key.clone().into(), vec![step as u8; 200].into());
        }
        bolt.commit(batch).unwrap();
    }
    drop(bolt);
    let image = open(&disk).reader().file_image();
    let mut bytes = vec![0; image.len() as usize];
    image.read_at(0, &mut bytes).unwrap();
    drop(image);
    let pages = || (0..).step_by(1024).zip(bytes.chunks(1024));
    pages().filter(|(_, page)| *page == [0; 1024]).for_each(|(at, _)| disk.break_sector(PATH, at));

    let bolt = open(&disk);
    let reports = Arc::new(Mutex::new(0));
    let counted = Arc::clone(&reports);
    bolt.on_damage(Arc::new(move |_| *counted.lock().unwrap() += 1));
    let bucket = bolt.reader().bucket(b"b").unwrap().unwrap();
    assert!(bucket.get_many(&keys).unwrap().iter().all(Option::is_some));
    bucket.for_each_row(&mut |_, _| {}).unwrap();
    assert!(bolt.reader().file_image().read_at(0, &mut bytes.clone()).is_err());
    assert_eq!(*reports.lock().unwrap(), 0);

    pages().for_each(|(at, _)| disk.break_sector(PATH, at));
    assert!(bucket.get_many(&keys).is_err_and(|error| error.is_bad_sector()));
    assert!(*reports.lock().unwrap() > 0);
}

/// A power cut empties the cache and may drop the checksums, so nothing else would find the damage.
#[test]
fn a_scrub_finds_damage_behind_the_cache() {
    let (disk, _) = sample(9, 25);
    let reader = open(&disk).reader();
    let page = (2..).find(|page| reader.has_checksum(*page)).unwrap();
    disk.flip_behind_cache(PATH, page * 1024 + 100);
    let found = reader.scrub(0, u64::MAX);
    assert!(matches!(found, Err(Error::Damaged { page: it, .. }) if it == page), "{found:?}");
}

#[test]
fn checksums_that_were_stored_at_last_are_not_removed() {
    let disk = cut_short();
    disk.fail(FailingCall::Sync, 2);
    disk.fail(FailingCall::SyncDir, 1);
    let mut bolt = open(&disk);
    assert!(bolt.take_checksum_error().is_some() && bolt.retry_checksums());
    bolt.commit(row(b"six")).unwrap();
    drop(bolt);
    assert_eq!(*open(&disk).checksum_state(), ChecksumState::Valid);
}
