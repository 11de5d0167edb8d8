//! Salvage of damaged logs: entries reported as intact are those that were written, and all others
//! are reported as lost.

use mainstay_env::Rng as _;
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_raft::{Entry, HardState};
use mainstay_types::Index;

use super::support::*;
use crate::record::{Encoder, FRAMING_BYTES_MAX, LENGTH_BYTES};
use crate::salvage::Salvage;
use crate::zeros::used_len;
use crate::{SnapshotMark, WalError};

/// Writes a log of three terms, in which some entries replace others. Returns its final content.
fn written(disk: &SimDisk, seed: u64) -> (Vec<Entry>, HardState) {
    let mut rng = SimRng::new(seed);
    let mut wal = create(disk, small_segments(6000));
    let mut entries = Vec::<Entry>::new();
    let mut term = 1;
    let mut last = state(term, 1, 0);
    for save in 0..60 {
        if save % 20 == 10 {
            term += 1;
            let keep = entries.len().saturating_sub(rng.below(3) as usize);
            entries.truncate(keep);
        }
        let from = entries.len();
        for _ in 0..=rng.below(3) {
            let payload = data(&mut rng, 200);
            entries.push(entry(term, entries.len() as u64 + 1, payload));
        }
        // Committed entries are never replaced.
        let commit = entries.len().saturating_sub(4) as u64;
        last = state(term, 1 + term % 2, commit);
        wal.save(Some(&last), &entries[from..], true).unwrap();
    }
    wal.close().unwrap();
    (entries, last)
}

/// Checks the content read from a damaged log. Returns whether the log can be salvaged.
fn is_true(disk: &SimDisk, entries: &[Entry], last: HardState, what: &str) -> bool {
    match open(disk, &SnapshotMark::default(), small_segments(6000)) {
        Ok((_, replay)) => {
            // The damage is harmless, or looks like a torn tail.
            let same = replay.entries == entries[..replay.entries.len()];
            assert!(same, "{what}: another log");
            return true;
        }
        Err(WalError::Corrupt { .. }) => {}
        Err(other) => panic!("{what}: {other}"),
    }
    let Ok(salvage) = Salvage::open(&shared(disk), dir(), last.commit) else { return false };
    assert_eq!(salvage.hard_state(), last, "{what}");
    assert!(!salvage.damage().is_empty(), "{what}");
    let end = entries.last().expect("there are some").index;
    assert!(salvage.last() >= end, "{what}: it ends at {}, not at {end}", salvage.last());
    let lost_to = match salvage.entries().first() {
        Some(first) => first.index.0 as usize - 1,
        None => entries.len(),
    };
    assert_eq!(salvage.entries(), &entries[lost_to..], "{what}");
    assert!(salvage.min_index() >= Index(lost_to as u64), "{what}");
    starts_anew(disk, salvage, entries, what);
    true
}

/// Starts a new log after a snapshot from another member, and checks that the intact entries follow
/// it.
fn starts_anew(disk: &SimDisk, salvage: Salvage, entries: &[Entry], what: &str) {
    let at = salvage.min_index();
    let term = entries.get(at.0 as usize - 1).map_or(3, |entry| entry.term.0);
    let mark = mark(term, at.0);
    let kept: Vec<Entry> =
        salvage.entries().iter().filter(|entry| entry.index > at).cloned().collect();
    let last = kept.last().map_or(at, |entry| entry.index);
    let was = salvage.hard_state();
    let now = HardState { commit: was.commit.clamp(at, last), ..was };
    salvage.restart(&shared(disk), &mark, now, &kept).unwrap();
    let marks = crate::valid_snapshots(disk, dir()).unwrap();
    assert_eq!(marks.last(), Some(&mark), "{what}");
    let (wal, replay) = open(disk, &mark, small_segments(6000)).unwrap();
    assert_eq!((replay.hard_state, replay.entries), (now, kept), "{what}");
    assert_eq!(wal.metadata(), METADATA);
    let broken = disk.paths().iter().filter(|path| path.ends_with(".wal.broken")).count();
    assert!(broken > 0, "{what}: the damaged segments are kept");
}

fn segments(disk: &SimDisk) -> Vec<String> {
    disk.paths().into_iter().filter(|path| path.ends_with(".wal")).collect()
}

#[test]
fn a_flipped_bit_loses_one_entry_at_most() {
    let disk = SimDisk::new(1);
    let (entries, last) = written(&disk, 1);
    let mut salvaged = 0;
    let mut refused = 0;
    let paths = segments(&disk);
    assert!(paths.len() > 1);
    for path in &paths {
        let len = disk.contents(path).expect("it is there").len() as u64;
        for offset in (0..len).step_by(3) {
            let damaged = disk.copy();
            damaged.flip(path, offset, (offset % 8) as u8);
            let what = format!("{path}, offset {offset}");
            match is_true(&damaged, &entries, last, &what) {
                true => salvaged += 1,
                false => refused += 1,
            }
        }
    }
    eprintln!("{salvaged} salvaged or harmless, {refused} refused");
    assert!(refused * 20 < salvaged, "{refused} refused, {salvaged} salvaged");
}

/// No later hard state replaces the last one, which contains this member's vote. The record's
/// checksum identifies the flipped bit.
#[test]
fn a_flipped_bit_in_the_last_hard_state_is_turned_back() {
    let disk = SimDisk::new(5);
    let (entries, last) = written(&disk, 5);
    let path = last_segment(&disk);
    let bytes = disk.contents(&path).expect("it is there");
    let end = bytes.iter().rposition(|byte| *byte != 0).expect("records") as u64;
    let mut refused = Vec::new();
    for offset in end - 22..=end {
        for bit in 0..8 {
            let damaged = disk.copy();
            damaged.flip(&path, offset, bit);
            let what = format!("offset {offset}, bit {bit}");
            if let Ok((_, replay)) =
                open(&damaged.copy(), &SnapshotMark::default(), small_segments(6000))
            {
                assert_eq!(replay.hard_state, last, "{what}: taken for a torn tail");
            }
            if !is_true(&damaged, &entries, last, &what) {
                refused.push((end - offset, bit));
            }
        }
    }
    // The checksum does not cover the kind, so the record may have been an entry. A length that
    // extends into the data may belong to a torn record.
    assert!(refused.len() <= 3, "{refused:?}");
}

/// Snapshots are recorded after the log has advanced, right after the head of a later segment. When
/// the older segments are gone, such a record must not be taken for a gap.
#[test]
fn an_old_snapshot_at_the_begin_of_a_log_is_no_gap() {
    let disk = SimDisk::new(9);
    let mut wal = create(&disk, small_segments(4000));
    let mut noted = 0;
    for index in 1..=60 {
        let count = segments(&disk).len();
        let entries = [entry(1, index, vec![7; 300])];
        wal.save(Some(&state(1, 1, index - 1)), &entries, true).unwrap();
        if segments(&disk).len() > count && index > 15 {
            wal.save_snapshot(&mark(1, index - 15)).unwrap();
            noted += 1;
        }
    }
    wal.release_to(Index(60)).unwrap();
    wal.purge(2).unwrap();
    wal.close().unwrap();
    assert!(segments(&disk).len() == 2 && noted > 3);
    let path = segments(&disk).pop().unwrap();
    for offset in 400..1200 {
        let damaged = disk.copy();
        damaged.flip(&path, offset, 2);
        let salvage = Salvage::open(&shared(&damaged), dir(), Index(0)).unwrap();
        assert_eq!((salvage.last(), salvage.marks().len()), (Index(60), 2), "offset {offset}");
    }
}

/// Fills a random sector or page with zeros or random bytes.
#[test]
fn a_lost_sector_is_gone_around_or_refused() {
    let mut rng = SimRng::new(3);
    let disk = SimDisk::new(2);
    let (entries, last) = written(&disk, 2);
    let mut salvaged = 0;
    for round in 0..400 {
        let damaged = disk.copy();
        let paths = segments(&damaged);
        let path = &paths[rng.below(paths.len() as u64) as usize];
        let mut bytes = damaged.contents(path).expect("it is there");
        let len = [64, 512, 4096][round % 3];
        let at = rng.below(bytes.len() as u64) as usize / len * len;
        let end = bytes.len().min(at + len);
        let zeros = rng.one_in(2);
        bytes[at..end].fill_with(|| if zeros { 0 } else { rng.next_u64() as u8 });
        damaged.install(path, &bytes);
        let what = format!("round {round}: {path}, {len} bytes at {at}");
        salvaged += u32::from(is_true(&damaged, &entries, last, &what));
    }
    eprintln!("{salvaged} of 400 salvaged or harmless");
    assert!(salvaged > 100, "{salvaged}");
}

/// A value that contains a complete log is not taken for the log itself.
#[test]
fn records_within_a_value_are_not_taken_for_the_log() {
    let inner = SimDisk::new(3);
    written(&inner, 4);
    let path = segments(&inner)[0].clone();
    let bait = inner.contents(&path).expect("it is there");
    let disk = SimDisk::new(4);
    let mut wal = create(&disk, small_segments(1 << 20));
    let mut entries = Vec::new();
    for index in 1..=8_u64 {
        // The inner log lies at each offset modulo eight.
        let mut value = vec![b'x'; index as usize];
        value.extend_from_slice(&bait);
        entries.push(entry(1, index, value));
        wal.save(Some(&state(1, 1, index)), &entries[index as usize - 1..], true).unwrap();
    }
    wal.close().unwrap();
    let last = state(1, 1, 8);
    let path = last_segment(&disk);
    let bytes = disk.contents(&path).expect("it is there");
    let starts: Vec<usize> = (0..bytes.len())
        .filter(|at| bytes[*at..].starts_with(b"xxx\x1a") || bytes[*at..].starts_with(&bait[..32]))
        .collect();
    assert!(starts.len() >= 8);
    for at in starts {
        // The frame of the record is damaged as well.
        let damaged = disk.copy();
        let mut bytes = bytes.clone();
        bytes[at.saturating_sub(48)..at].fill(0xa5);
        damaged.install(&path, &bytes);
        is_true(&damaged, &entries, last, &format!("bait at {at}"));
    }
}

#[test]
fn the_middle_of_a_torn_value_is_not_taken_for_the_log() {
    let disk = SimDisk::new(1);
    let mut forged = Encoder::new(1);
    for index in 2..5 {
        forged.state(&state(1, 1, index - 1));
        forged.entry(&entry(1, index, b"forged".to_vec()));
    }
    forged.state(&state(1, 1, 4));
    let (path, mut bytes, start) = (0..8)
        .find_map(|shift| {
            let disk = disk.copy();
            let mut wal = create(&disk, small_segments(20_000));
            wal.save(Some(&state(1, 1, 1)), &[entry(1, 1, b"true".to_vec())], true).unwrap();
            let path = segments(&disk).remove(0);
            let start = used_len(&disk.contents(&path).unwrap()).next_multiple_of(8);
            let value =
                [vec![b'x'; 2_000 + shift], forged.buffer.to_vec(), vec![0; 2_000]].concat();
            wal.save(None, &[entry(1, 2, value)], true).unwrap();
            let bytes = disk.contents(&path).unwrap();
            let at =
                bytes.windows(forged.buffer.len()).position(|part| *part == forged.buffer[..])?;
            at.is_multiple_of(8).then_some((path, bytes, start))
        })
        .expect("one shift aligns the records");
    bytes[start..1_024].fill(0);
    bytes[3_072..].fill(0);
    drop(create(&disk, small_segments(20_000)));
    disk.install(&path, &bytes);
    assert!(Salvage::open(&shared(&disk), dir(), Index(1)).is_err_and(|error| error.is_corrupt()));
    let salvage = Salvage::open_without_end(&shared(&disk), dir()).unwrap();
    assert_eq!((salvage.last(), salvage.hard_state().commit), (Index(1), Index(1)));
    drop(salvage);
    // The same bytes behind a hole that the db proves to be synced are the log.
    assert_eq!(Salvage::open(&shared(&disk), dir(), Index(2)).unwrap().last(), Index(4));
}

/// With a lower index, a repair would drop acknowledged entries. The record may also have been the
/// next entry.
#[test]
fn a_damaged_last_snapshot_record_needs_a_db_of_its_index() {
    for (index, needed) in [(1, 2), (100, 100)] {
        let disk = SimDisk::new(1);
        let mut wal = create(&disk, small_segments(20_000));
        wal.save(Some(&state(1, 1, 1)), &[entry(1, 1, b"value".to_vec())], true).unwrap();
        let path = last_segment(&disk);
        let start = used_len(&disk.contents(&path).unwrap()).next_multiple_of(8);
        wal.save_received(&mark(1, index), Some(state(2, 1, index))).unwrap();
        wal.close().unwrap();
        let mut bytes = disk.contents(&path).unwrap();
        bytes[start + FRAMING_BYTES_MAX] ^= 0x55;
        disk.install(&path, &bytes);
        let salvage = Salvage::open(&shared(&disk), dir(), Index(0)).unwrap();
        assert_eq!((salvage.damage().len(), salvage.min_index()), (1, Index(needed)));
    }
}

#[test]
fn a_damaged_last_entry_counts_whatever_kind_it_claims() {
    for kind in [1, 2, 3, 5] {
        let disk = SimDisk::new(1);
        let mut wal = create(&disk, small_segments(20_000));
        wal.save(Some(&state(1, 1, 1)), &[entry(1, 1, b"value".to_vec())], true).unwrap();
        let path = last_segment(&disk);
        let start = used_len(&disk.contents(&path).unwrap()).next_multiple_of(8);
        wal.save(Some(&state(2, 1, 1)), &[entry(1, 2, vec![b'v'; 16])], true).unwrap();
        wal.close().unwrap();
        let mut bytes = disk.contents(&path).unwrap();
        bytes[start + LENGTH_BYTES + 1] = kind;
        // The first byte of the checksum.
        bytes[start + LENGTH_BYTES + 3] ^= 0x15;
        disk.install(&path, &bytes);
        let salvage = Salvage::open(&shared(&disk), dir(), Index(0)).unwrap();
        assert_eq!(salvage.min_index(), Index(2), "kind {kind}");
    }
}

/// Nobody may be able to write a further entry, so the second attempt must not ask for one.
#[test]
fn an_interrupted_restart_needs_no_newer_db() {
    let disk = SimDisk::new(1);
    let mut wal = create(&disk, small_segments(20_000));
    let entries = [entry(1, 1, b"value".to_vec()), entry(1, 2, vec![b'v'; 1_000])];
    wal.save(Some(&state(1, 1, 2)), &entries, true).unwrap();
    wal.close().unwrap();
    let path = last_segment(&disk);
    disk.flip(&path, 700, 0);
    let damaged = disk.contents(&path).unwrap();
    for _ in 0..2 {
        disk.install(&path, &damaged);
        let salvage = Salvage::open(&shared(&disk), dir(), Index(2)).unwrap();
        assert_eq!(salvage.min_index(), Index(2));
        salvage.restart(&shared(&disk), &mark(1, 2), state(1, 1, 2), &[]).unwrap();
    }
}

#[test]
fn damage_in_the_head_of_the_only_segment_is_named() {
    let disk = SimDisk::new(1);
    create(&disk, small_segments(20_000)).close().unwrap();
    disk.flip(last_segment(&disk), 38, 1);
    let error = Salvage::open_without_end(&shared(&disk), dir()).err();
    assert!(matches!(error, Some(WalError::Corrupt { .. })), "{error:?}");
}
