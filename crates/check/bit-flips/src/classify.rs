//! Chooses a bit to flip and classifies the outcome.

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use anyhow::anyhow;
use mainstay_apply::StateMachine;
use mainstay_backend::bolt::ChecksumState;
use mainstay_env::{Disk, Rng as _};
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_member_runtime::{BootHooks, RuntimeOptions, boot};
use mainstay_raft::Entry;
use mainstay_snapshot_file::{AlarmPolicy, InitialMembers, RestoreOptions, restore};
use mainstay_types::Index;
use mainstay_wal::{WalOptions, WalReplay};

use crate::fixture::{DATA_DIR, DataDirFixture, SEGMENT_BYTES, apply_entry, bootstrap_config};
use crate::responses::{ResponseDigests, read_responses};

/// Path of the snapshot file that is restored into `RESTORED_DIR`.
const SNAPSHOT_PATH: &str = "/backup/snapshot.db";
const RESTORED_DIR: &str = "/restored";
const INDEX_CHECKPOINT_PATH: &str = "/m/member/mainstay/index";
/// Length of the SHA-256 checksum at the end of a snapshot file.
const SNAPSHOT_CHECKSUM_BYTES: usize = 32;

/// Which file a bit is flipped in, and when.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlipKind {
    /// A WAL segment, before startup.
    Wal,
    /// A `.snap` file, before startup.
    Snap,
    /// The database, before startup.
    Db,
    /// The database of a running member.
    DbInUse,
    /// The file that holds the database's page checksums.
    Sums,
    /// The key index checkpoint.
    Index,
    /// The database, before a startup that loads the key index from a checkpoint.
    DbWithIndex,
    /// A snapshot file, before it is restored.
    Snapshot,
    /// A copy of the database without a checksum, restored with `--skip-hash-check`.
    BareCopy,
}

impl FlipKind {
    /// The kinds to choose from. The WAL and the database are repeated to make them more likely.
    const WEIGHTED_CHOICES: [FlipKind; 12] = [
        FlipKind::Wal,
        FlipKind::Wal,
        FlipKind::Wal,
        FlipKind::Db,
        FlipKind::Db,
        FlipKind::DbInUse,
        FlipKind::Snap,
        FlipKind::Sums,
        FlipKind::Index,
        FlipKind::DbWithIndex,
        FlipKind::Snapshot,
        FlipKind::BareCopy,
    ];

    /// Parses the value of `--kind`, ignoring case.
    #[must_use]
    pub fn from_name(name: &str) -> Option<FlipKind> {
        FlipKind::WEIGHTED_CHOICES
            .into_iter()
            .find(|kind| format!("{kind:?}").eq_ignore_ascii_case(name))
    }
}

/// The location of a bit to flip.
#[derive(Clone, Debug)]
pub struct BitFlip {
    /// Which kind of file is damaged, and when.
    pub kind: FlipKind,
    /// Path of the file on the simulated disk.
    pub path: String,
    /// Byte offset within the file.
    pub offset: u64,
    /// Bit within the byte; 0 is the least significant.
    pub bit: u8,
}

impl fmt::Display for BitFlip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: bit {} of byte {} of {}", self.kind, self.bit, self.offset, self.path)
    }
}

impl BitFlip {
    /// Derives a pseudorandom flip from `seed` and `flip_number`. If `kind` is `None`, the kind is
    /// random too.
    #[must_use]
    pub fn random(
        fixture: &DataDirFixture,
        seed: u64,
        flip_number: u64,
        kind: Option<FlipKind>,
    ) -> BitFlip {
        let mut rng = SimRng::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ flip_number);
        let random_kind =
            FlipKind::WEIGHTED_CHOICES[rng.below(FlipKind::WEIGHTED_CHOICES.len() as u64) as usize];
        let kind = kind.unwrap_or(random_kind);

        let paths_containing = |pattern: &str| -> Vec<String> {
            fixture.disk.paths().into_iter().filter(|path| path.contains(pattern)).collect()
        };
        let paths = match kind {
            FlipKind::Wal => paths_containing("/wal/"),
            FlipKind::Snap => paths_containing(".snap"),
            FlipKind::Db | FlipKind::DbInUse | FlipKind::DbWithIndex => {
                paths_containing("/snap/db")
            }
            FlipKind::Index => vec![INDEX_CHECKPOINT_PATH.to_owned()],
            FlipKind::Sums => paths_containing("/mainstay/pages"),
            FlipKind::Snapshot | FlipKind::BareCopy => vec![SNAPSHOT_PATH.to_owned()],
        };
        let path = paths[rng.below(paths.len() as u64) as usize].clone();

        let file_len = match kind {
            FlipKind::Index => fixture.index_checkpoint.len(),
            FlipKind::Snapshot => fixture.snapshot.len(),
            FlipKind::BareCopy => fixture.snapshot.len() - SNAPSHOT_CHECKSUM_BYTES,
            _ => fixture.disk.contents(&path).map_or(0, |bytes| bytes.len()),
        };
        BitFlip { kind, offset: rng.below(file_len as u64), bit: rng.below(8) as u8, path }
    }
}

/// How a member behaves after a bit flip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlipOutcome {
    /// The damage went unnoticed, but all responses are correct.
    Harmless,
    /// The damage was detected and repaired, and all responses are correct.
    Healed,
    /// The member rejected the damaged file with this error message.
    Refused(String),
    /// A database copy was restored with wrong content. It has no checksum, so this is unavoidable.
    Undetectable,
    /// A response is wrong, an acknowledged write is lost, or an error does not name the file.
    Wrong(String),
}

/// Number of flips by kind and outcome.
#[derive(Clone, Debug, Default)]
pub struct FlipOutcomeCounts(BTreeMap<(FlipKind, &'static str), u64>);

impl FlipOutcomeCounts {
    /// Increments the counter for this combination of kind and outcome.
    pub fn record(&mut self, kind: FlipKind, outcome: &FlipOutcome) {
        let label = match outcome {
            FlipOutcome::Harmless => "harmless",
            FlipOutcome::Healed => "healed",
            FlipOutcome::Refused(_) => "refused",
            FlipOutcome::Undetectable => "undetectable",
            FlipOutcome::Wrong(_) => "WRONG",
        };
        *self.0.entry((kind, label)).or_default() += 1;
    }

    /// Returns the number of flips whose outcome was [`FlipOutcome::Wrong`].
    #[must_use]
    pub fn wrong_count(&self) -> u64 {
        self.0.iter().filter(|((_, label), _)| *label == "WRONG").map(|(_, count)| count).sum()
    }
}

impl fmt::Display for FlipOutcomeCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut previous_kind = None;
        for ((kind, label), count) in &self.0 {
            if previous_kind == Some(*kind) {
                write!(f, ", {label} {count}")?;
            } else {
                let separator = if previous_kind.is_some() { "\n" } else { "" };
                write!(f, "{separator}{kind:?}: {label} {count}")?;
            }
            previous_kind = Some(*kind);
        }
        Ok(())
    }
}

/// Applies `flip` to a copy of the data directory and reports how the member behaves.
#[must_use]
pub fn classify(fixture: &DataDirFixture, flip: &BitFlip) -> FlipOutcome {
    let outcome = catch_unwind(AssertUnwindSafe(|| match flip.kind {
        FlipKind::Wal
        | FlipKind::Snap
        | FlipKind::Db
        | FlipKind::Sums
        | FlipKind::Index
        | FlipKind::DbWithIndex => classify_flip_before_startup(fixture, flip),
        FlipKind::DbInUse => classify_flip_while_running(fixture, flip),
        FlipKind::Snapshot | FlipKind::BareCopy => classify_flip_before_restore(fixture, flip),
    }));
    outcome.unwrap_or_else(|_| FlipOutcome::Wrong("the member panicked".to_owned()))
}

/// Records which entries a booting member read from the WAL, and whether it detected damage.
#[derive(Default)]
struct BootObserver {
    entries: Vec<Entry>,
    damage_detected: bool,
    last_index: Index,
}

impl BootHooks for BootObserver {
    fn adjust_wal_options(&mut self, options: &mut WalOptions) {
        options.segment_bytes = SEGMENT_BYTES;
    }

    fn on_log_read(&mut self, start_index: Index, damaged_count: usize, replay: &mut WalReplay) {
        self.damage_detected = damaged_count > 0 || replay.torn_tail.is_some();
        self.last_index = replay.entries.last().map_or(start_index, |entry| entry.index);
        self.entries.clone_from(&replay.entries);
    }
}

/// A member that has applied its entire log, as the only voter of a cluster would.
struct BootedMember {
    state_machine: StateMachine,
    damage_detected: bool,
    last_index: Index,
}

fn boot_member(disk: &SimDisk, data_dir: &str) -> anyhow::Result<BootedMember> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let options = RuntimeOptions {
        data_dir: data_dir.into(),
        bootstrap: bootstrap_config(),
        ..RuntimeOptions::default()
    };
    let mut observer = BootObserver::default();
    let boot_state = boot(&disk, &options, 1, &mut observer)?;

    let mut state_machine = boot_state.state_machine;
    let has_discarded_checksums =
        matches!(state_machine.backend().checksum_state(), ChecksumState::Discarded { .. });
    for entry in observer.entries.iter().filter(|entry| entry.index > boot_state.applied_index) {
        apply_entry(&mut state_machine, entry)?;
    }

    let damage_detected = observer.damage_detected || has_discarded_checksums;
    Ok(BootedMember { state_machine, damage_detected, last_index: observer.last_index })
}

/// Accepts an error only if its message names the damaged file.
fn classify_error(flip: &BitFlip, message: String) -> FlipOutcome {
    if message.contains(&flip.path) {
        FlipOutcome::Refused(message)
    } else {
        FlipOutcome::Wrong(format!("the error does not name the file: {message}"))
    }
}

fn classify_responses(
    actual: &ResponseDigests,
    expected: &ResponseDigests,
    damage_detected: bool,
) -> FlipOutcome {
    if actual != expected {
        FlipOutcome::Wrong(format!("wrong responses: {}", actual.describe_differences(expected)))
    } else if damage_detected {
        FlipOutcome::Healed
    } else {
        FlipOutcome::Harmless
    }
}

fn classify_flip_before_startup(fixture: &DataDirFixture, flip: &BitFlip) -> FlipOutcome {
    let disk = fixture.disk.copy();
    if matches!(flip.kind, FlipKind::Index | FlipKind::DbWithIndex) {
        disk.install(INDEX_CHECKPOINT_PATH, &fixture.index_checkpoint);
    }
    disk.flip_bit(&flip.path, flip.offset, flip.bit);

    let member = match boot_member(&disk, DATA_DIR) {
        Ok(member) => member,
        Err(error) => return classify_error(flip, error.to_string()),
    };

    let last_index = member.last_index;
    let acked_index = fixture.acked_index;
    if last_index < acked_index {
        return FlipOutcome::Wrong(format!(
            "the log ends at {last_index}, but {acked_index} was acknowledged"
        ));
    }
    let Some(expected) = fixture.expected_responses.get(&last_index) else {
        return FlipOutcome::Wrong(format!("the log ends at unexpected index {last_index}"));
    };

    match read_responses(&member.state_machine) {
        Ok(actual) => {
            let has_discarded_index_checkpoint =
                flip.kind == FlipKind::Index && disk.contents(INDEX_CHECKPOINT_PATH).is_none();
            classify_responses(
                &actual,
                expected,
                member.damage_detected || has_discarded_index_checkpoint,
            )
        }
        Err(error) => classify_error(flip, error.0),
    }
}

fn classify_flip_while_running(fixture: &DataDirFixture, flip: &BitFlip) -> FlipOutcome {
    let disk = fixture.disk.copy();
    let member =
        boot_member(&disk, DATA_DIR).expect("the member boots from an undamaged directory");
    disk.flip_bit(&flip.path, flip.offset, flip.bit);

    let expected = &fixture.expected_responses[&member.last_index];
    match read_responses(&member.state_machine) {
        Ok(actual) => classify_responses(&actual, expected, false),
        Err(error) => classify_error(flip, error.0),
    }
}

fn classify_flip_before_restore(fixture: &DataDirFixture, flip: &BitFlip) -> FlipOutcome {
    let lacks_checksum = flip.kind == FlipKind::BareCopy;
    let len = fixture.snapshot.len() - if lacks_checksum { SNAPSHOT_CHECKSUM_BYTES } else { 0 };
    let mut bytes = fixture.snapshot[..len].to_vec();
    let expected = restore_and_read_responses(&bytes, lacks_checksum)
        .expect("the undamaged snapshot can be restored");

    bytes[flip.offset as usize] ^= 1 << flip.bit;
    match restore_and_read_responses(&bytes, lacks_checksum) {
        Ok(actual) if lacks_checksum && actual != expected => FlipOutcome::Undetectable,
        Ok(actual) => classify_responses(&actual, &expected, false),
        // This error need not name the file: the user passed it on the command line, and some
        // of the messages have to match upstream's.
        Err(error) => FlipOutcome::Refused(error.to_string()),
    }
}

fn restore_and_read_responses(
    bytes: &[u8],
    skip_hash_check: bool,
) -> anyhow::Result<ResponseDigests> {
    let sim_disk = SimDisk::new(1);
    sim_disk.install(SNAPSHOT_PATH, bytes);
    let disk: Arc<dyn Disk> = Arc::new(sim_disk.clone());

    let peer_urls_by_name =
        BTreeMap::from([("default".to_owned(), vec!["http://127.0.0.1:2380".to_owned()])]);
    let initial_members = InitialMembers::new(&peer_urls_by_name, "token", "default")?;
    let restore_options = RestoreOptions {
        snapshot: Path::new(SNAPSHOT_PATH),
        data_dir: Path::new(RESTORED_DIR),
        wal_dir: None,
        initial_members: &initial_members,
        skip_hash_check,
        bump_revision: 0,
        revision_min: 0,
        alarms: AlarmPolicy::Keep,
        target_version: None,
        wal: WalOptions { segment_bytes: SEGMENT_BYTES, ..WalOptions::default() },
    };
    restore(&disk, &restore_options, &mut |_| {})?;

    let member = boot_member(&sim_disk, RESTORED_DIR)?;
    read_responses(&member.state_machine).map_err(|error| anyhow!(error.0))
}
