//! Draws a flip, and classifies its effect.

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use anyhow::anyhow;
use mainstay_apply::Machine;
use mainstay_backend::bolt::ChecksumState;
use mainstay_env::{Disk, Rng as _};
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_member_runtime::{BootHooks, Options, boot};
use mainstay_raft::Entry;
use mainstay_snapshot_file::{InitialMembers, Restore, restore};
use mainstay_types::Index;
use mainstay_wal::{Replay, WalOptions};

use crate::fixture::{DATA, Fixture, SEGMENT_BYTES, apply, bootstrap};
use crate::replies::{Replies, read_replies};

/// Paths of a snapshot file, and of the directory restored from it.
const FILE: &str = "/backup/snapshot.db";
const RESTORED: &str = "/restored";
/// Path of the checkpoint of the key index.
const INDEX: &str = "/m/member/mainstay/index";
/// Length of the SHA-256 checksum behind a snapshot.
const TRAILER_BYTES: usize = 32;

/// Kind of file with a flipped bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Segment of the log, before a start.
    Wal,
    /// `.snap` file, before a start.
    Snap,
    /// The db, before a start.
    Db,
    /// The db of a running member.
    DbInUse,
    /// File with the checksums of the db's pages.
    Sums,
    /// Checkpoint of the key index.
    Index,
    /// The db, before a start from a checkpoint of the key index.
    DbWithIndex,
    /// Snapshot file, before it is restored.
    Snapshot,
    /// Copy of a db without a checksum, restored with `--skip-hash-check`.
    BareCopy,
}

impl Kind {
    /// Distribution of the kinds. Log and db are more frequent.
    const DRAWN: [Kind; 12] = [
        Kind::Wal,
        Kind::Wal,
        Kind::Wal,
        Kind::Db,
        Kind::Db,
        Kind::DbInUse,
        Kind::Snap,
        Kind::Sums,
        Kind::Index,
        Kind::DbWithIndex,
        Kind::Snapshot,
        Kind::BareCopy,
    ];

    /// Parses a name from the command line.
    #[must_use]
    pub fn named(name: &str) -> Option<Kind> {
        Kind::DRAWN.into_iter().find(|kind| format!("{kind:?}").eq_ignore_ascii_case(name))
    }
}

/// Flipped bit of one file.
#[derive(Clone, Debug)]
pub struct Flip {
    /// Kind of the file.
    pub kind: Kind,
    /// Path of the file.
    pub path: String,
    /// Offset of the byte.
    pub at: u64,
    /// Number of the bit.
    pub bit: u8,
}

impl fmt::Display for Flip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: bit {} of byte {} of {}", self.kind, self.bit, self.at, self.path)
    }
}

impl Flip {
    /// Returns the flip with a number, optionally of a single `kind`.
    #[must_use]
    pub fn draw(made: &Fixture, seed: u64, number: u64, kind: Option<Kind>) -> Flip {
        let mut rng = SimRng::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ number);
        let drawn = Kind::DRAWN[rng.below(Kind::DRAWN.len() as u64) as usize];
        let kind = kind.unwrap_or(drawn);
        let named = |what: &str| -> Vec<String> {
            made.disk.paths().into_iter().filter(|path| path.contains(what)).collect()
        };
        let paths = match kind {
            Kind::Wal => named("/wal/"),
            Kind::Snap => named(".snap"),
            Kind::Db | Kind::DbInUse | Kind::DbWithIndex => named("/snap/db"),
            Kind::Index => vec![INDEX.to_owned()],
            Kind::Sums => named("/mainstay/pages"),
            Kind::Snapshot | Kind::BareCopy => vec![FILE.to_owned()],
        };
        let path = paths[rng.below(paths.len() as u64) as usize].clone();
        let len = match kind {
            Kind::Index => made.index.len(),
            Kind::Snapshot => made.snapshot.len(),
            Kind::BareCopy => made.snapshot.len() - TRAILER_BYTES,
            _ => made.disk.contents(&path).map_or(0, |bytes| bytes.len()),
        };
        Flip { kind, at: rng.below(len as u64), bit: rng.below(8) as u8, path }
    }
}

/// Effect of a flip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All replies are correct, and the damage was not detected.
    Harmless,
    /// The damage was detected and repaired, and all replies are correct.
    Healed,
    /// The member refused the file, and its error names the file.
    Refused(String),
    /// A copy without a checksum was restored with different content, which cannot be detected.
    Undetectable,
    /// A reply is wrong, an acknowledged write is lost, or an error names no file.
    Wrong(String),
}

/// Number of flips for each kind and effect.
#[derive(Clone, Debug, Default)]
pub struct OutcomeCounts(BTreeMap<(Kind, &'static str), u64>);

impl OutcomeCounts {
    /// Counts one flip.
    pub fn count(&mut self, kind: Kind, outcome: &Outcome) {
        let word = match outcome {
            Outcome::Harmless => "harmless",
            Outcome::Healed => "healed",
            Outcome::Refused(_) => "refused",
            Outcome::Undetectable => "unprovable",
            Outcome::Wrong(_) => "WRONG",
        };
        *self.0.entry((kind, word)).or_default() += 1;
    }

    /// Returns the number of flips with a wrong effect.
    #[must_use]
    pub fn wrong(&self) -> u64 {
        self.0.iter().filter(|((_, word), _)| *word == "WRONG").map(|(_, n)| n).sum()
    }
}

impl fmt::Display for OutcomeCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut before = None;
        for ((kind, word), n) in &self.0 {
            match before == Some(*kind) {
                true => write!(f, ", {word} {n}")?,
                false => {
                    write!(f, "{}{kind:?}: {word} {n}", if before.is_some() { "\n" } else { "" })?
                }
            }
            before = Some(*kind);
        }
        Ok(())
    }
}

/// Flips the bit in a copy of the directory, and determines the effect.
#[must_use]
pub fn classify(made: &Fixture, flip: &Flip) -> Outcome {
    let tried = catch_unwind(AssertUnwindSafe(|| match flip.kind {
        Kind::Wal | Kind::Snap | Kind::Db | Kind::Sums | Kind::Index | Kind::DbWithIndex => {
            classify_before_start(made, flip)
        }
        Kind::DbInUse => classify_in_use(made, flip),
        Kind::Snapshot | Kind::BareCopy => classify_restored(made, flip),
    }));
    tried.unwrap_or_else(|_| Outcome::Wrong("it panicked".to_owned()))
}

/// Observer of a start: the entries read from the log, and whether damage was detected.
#[derive(Default)]
struct StartObserver {
    entries: Vec<Entry>,
    damage_detected: bool,
    last: Index,
}

impl BootHooks for StartObserver {
    fn wal_options(&mut self, options: &mut WalOptions) {
        options.segment_bytes = SEGMENT_BYTES;
    }

    fn log_read(&mut self, from: Index, damaged: usize, replay: &mut Replay) {
        self.damage_detected = damaged > 0 || replay.torn_tail.is_some();
        self.last = replay.entries.last().map_or(from, |entry| entry.index);
        self.entries.clone_from(&replay.entries);
    }
}

/// Member that has applied its whole log, as a sole voter does.
struct Started {
    machine: Machine,
    damage_detected: bool,
    last: Index,
}

fn start(disk: &SimDisk, data_dir: &str) -> anyhow::Result<Started> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let options =
        Options { data_dir: data_dir.into(), bootstrap: bootstrap(), ..Options::default() };
    let mut eye = StartObserver::default();
    let booted = boot(&disk, &options, 1, &mut eye)?;
    let mut machine = booted.machine;
    let dropped = matches!(machine.backend().checksum_state(), ChecksumState::Discarded { .. });
    for entry in eye.entries.iter().filter(|entry| entry.index > booted.applied) {
        apply(&mut machine, entry)?;
    }
    Ok(Started { machine, damage_detected: eye.damage_detected || dropped, last: eye.last })
}

fn refused(flip: &Flip, why: String) -> Outcome {
    match why.contains(&flip.path) {
        true => Outcome::Refused(why),
        false => Outcome::Wrong(format!("the words do not name the file: {why}")),
    }
}

fn compare(found: &Replies, right: &Replies, noticed: bool) -> Outcome {
    match found == right {
        true if noticed => Outcome::Healed,
        true => Outcome::Harmless,
        false => Outcome::Wrong(format!("answered wrongly: {}", found.differ_from(right))),
    }
}

fn classify_before_start(made: &Fixture, flip: &Flip) -> Outcome {
    let disk = made.disk.copy();
    if matches!(flip.kind, Kind::Index | Kind::DbWithIndex) {
        disk.install(INDEX, &made.index);
    }
    disk.flip(&flip.path, flip.at, flip.bit);
    let started = match start(&disk, DATA) {
        Ok(started) => started,
        Err(why) => return refused(flip, why.to_string()),
    };
    if started.last < made.acknowledged {
        let last = started.last;
        let acknowledged = made.acknowledged;
        return Outcome::Wrong(format!("the log ends at {last}, acknowledged is {acknowledged}"));
    }
    let Some(right) = made.expected.get(&started.last) else {
        return Outcome::Wrong(format!("the log ends at {}, which nobody wrote", started.last));
    };
    match read_replies(&started.machine) {
        Ok(found) => {
            let has_dropped_index = flip.kind == Kind::Index && disk.contents(INDEX).is_none();
            compare(&found, right, started.damage_detected || has_dropped_index)
        }
        Err(why) => refused(flip, why.0),
    }
}

fn classify_in_use(made: &Fixture, flip: &Flip) -> Outcome {
    let disk = made.disk.copy();
    let started = start(&disk, DATA).expect("a sound directory starts");
    disk.flip(&flip.path, flip.at, flip.bit);
    let right = &made.expected[&started.last];
    match read_replies(&started.machine) {
        Ok(found) => compare(&found, right, false),
        Err(why) => refused(flip, why.0),
    }
}

fn classify_restored(made: &Fixture, flip: &Flip) -> Outcome {
    let bare = flip.kind == Kind::BareCopy;
    let len = made.snapshot.len() - if bare { TRAILER_BYTES } else { 0 };
    let mut bytes = made.snapshot[..len].to_vec();
    let right = restored_replies(&bytes, bare).expect("a sound file");
    bytes[flip.at as usize] ^= 1 << flip.bit;
    match restored_replies(&bytes, bare) {
        Ok(found) if bare && found != right => Outcome::Undetectable,
        Ok(found) => compare(&found, &right, false),
        // The command line names the file, and some of the texts are Go's.
        Err(why) => Outcome::Refused(why.to_string()),
    }
}

fn restored_replies(bytes: &[u8], skip_hash_check: bool) -> anyhow::Result<Replies> {
    let sim = SimDisk::new(1);
    sim.install(FILE, bytes);
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let by_name =
        BTreeMap::from([("default".to_owned(), vec!["http://127.0.0.1:2380".to_owned()])]);
    let initial_members = InitialMembers::new(&by_name, "token", "default")?;
    let wanted = Restore {
        snapshot: Path::new(FILE),
        data_dir: Path::new(RESTORED),
        wal_dir: None,
        initial_members: &initial_members,
        skip_hash_check,
        bump_revision: 0,
        revision_min: 0,
        drop_alarms: false,
        target_version: None,
        wal: WalOptions { segment_bytes: SEGMENT_BYTES, ..WalOptions::default() },
    };
    restore(&disk, &wanted, &mut |_| {})?;
    let started = start(&sim, RESTORED)?;
    read_replies(&started.machine).map_err(|why| anyhow!(why.0))
}
