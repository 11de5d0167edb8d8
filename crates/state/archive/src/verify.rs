//! Proves that an archive can be restored, by restoring it.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_apply::Machine;
use mainstay_backend::Bucket;
use mainstay_env::{Clock, Disk};

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::member::Checkpoint;
use crate::names::{self, Verification};
use crate::replay::{Progress, Replay, ReplayError, Target};
use crate::timeline::Timeline;

/// Result of a verification that has found no fault.
#[derive(Debug)]
pub struct Verified {
    /// The end of the timeline.
    pub end: Checkpoint,
    /// Bases that equal the replay from the base before them.
    pub bases_compared: usize,
    /// The restore from the newest base.
    pub verification: Verification,
    /// Why the result is not noted in the archive, such as credentials that only read.
    pub not_recorded: Option<ArchiveError>,
}

/// Restores the end of a timeline into the file `scratch`. Before that, replays from the second
/// newest base, or with `all` from each one, to the next base and compares the two states.
///
/// # Errors
/// An object is missing or damaged, or two states differ.
pub fn verify(
    archive: &Archive,
    timeline: &Timeline,
    all: bool,
    (scratch, clock): ((&Arc<dyn Disk>, &Path), &dyn Clock),
    progress: &Progress,
) -> Result<Verified, ReplayError> {
    let verified = restore_and_compare(archive, timeline, all, (scratch, clock), progress);
    if verified.as_ref().is_err_and(ReplayError::is_damage) {
        // Asks the member for a new base. The error says enough if these credentials only read.
        let time = clock.wall().as_millis() as u64;
        let _ = archive.create(
            &names::object(timeline.listing.number, names::VERIFIED, &[time]),
            Bytes::new(),
        );
    }
    verified
}

fn restore_and_compare(
    archive: &Archive,
    timeline: &Timeline,
    all: bool,
    (scratch, clock): ((&Arc<dyn Disk>, &Path), &dyn Clock),
    progress: &Progress,
) -> Result<Verified, ReplayError> {
    let (listing, first) = (&timeline.listing, timeline.listing.first_base());
    let bases = listing.bases.iter().map(|(base, _)| *base);
    let bases: Vec<_> = bases.skip_while(|base| Some(*base) != first).collect();
    let bases = &bases[if all { 0 } else { bases.len().saturating_sub(2) }..];
    let (mut replayed, mut last) = (None, None);
    for (at, base) in bases.iter().enumerate() {
        let begun = clock.now();
        let target = Target::Index(base.index);
        let mut replay = Replay::begin(archive, timeline, target, scratch, progress)?;
        if let Some(damage) = replay.warnings.pop() {
            return Err(damage.into());
        }
        let loaded = clock.now() - begun;
        if let Some(replayed) = replayed.take() {
            compare(&replayed, &summary(replay.machine())?, base.in_timeline(listing.number))?;
        }
        let (begun, next) = (clock.now(), bases.get(at + 1));
        replay
            .run(next.map_or(Target::Latest, |next| Target::Index(next.index)), &mut |_, _| {})?;
        if next.is_some() {
            replayed = Some(summary(replay.machine())?);
            continue;
        }
        let end = replay.reached();
        replay.into_snapshot(0)?;
        let took = (loaded + (clock.now() - begun)).as_millis() as u64;
        last = Some((
            end,
            Verification { time: clock.wall().as_millis() as u64, base: base.index, took },
        ));
    }
    let none = || ReplayError::NotCovered(Target::Latest, vec![timeline.describe()]);
    let (end, verification) = last.ok_or_else(none)?;
    let not_recorded =
        archive.create(&verification.in_timeline(listing.number), Bytes::new()).err();
    if let (None, Some(older)) = (&not_recorded, listing.verified) {
        // Only the newest result counts, so one that stays does no harm.
        let _ = archive.delete(&older.in_timeline(listing.number));
    }
    Ok(Verified { end, bases_compared: bases.len() - 1, verification, not_recorded })
}

/// Parts of a state that all members agree on, each with its name.
type Summary = Vec<(&'static str, Vec<(Bytes, Bytes)>)>;

fn summary(machine: &Machine) -> Result<Summary, ReplayError> {
    let backend = machine.backend();
    backend.commit()?;
    let (view, hash) = (machine.view(), machine.view().hash_kv(0)?.hash);
    let keys = (view.revision().to_string().into(), hash.to_string().into());
    // The rows of leases have options of the member that wrote them.
    let leases = backend.rows_of(Bucket::Lease)?.into_iter().map(|(id, _)| (id, Bytes::new()));
    Ok(vec![
        ("keys", vec![keys]),
        ("leases", leases.collect()),
        ("users", backend.rows_of(Bucket::AuthUsers)?),
        ("roles", backend.rows_of(Bucket::AuthRoles)?),
    ])
}

fn compare(replayed: &Summary, stored: &Summary, base: String) -> Result<(), ReplayError> {
    match replayed.iter().zip(stored).find(|(replayed, stored)| replayed != stored) {
        Some(((what, _), _)) => Err(ReplayError::Differs(base, what)),
        None => Ok(()),
    }
}
