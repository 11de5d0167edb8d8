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
use crate::names::{self, BaseName, Failure, Verification};
use crate::replay::{Progress, Replay, ReplayError, Target};
use crate::store::Listed;
use crate::timeline::Timeline;

/// The bases that a verification compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Those since the last verification.
    New,
    /// Those of the whole retention.
    All,
    /// None. The newest base is taken for right.
    Accept,
}

/// Result of a verification that has found no fault.
#[derive(Debug)]
pub struct Verified {
    /// The end of the timeline.
    pub end: Checkpoint,
    /// Bases that equal the replay from the base before them.
    pub bases_compared: usize,
    /// The restore from the newest base.
    pub verification: Verification,
    /// Why earlier bases were not compared: their key is missing, or they lie in cold storage.
    pub locked: Vec<ReplayError>,
    /// Why the result is not noted in the archive, such as credentials that only read.
    pub not_recorded: Option<ArchiveError>,
}

/// Replays from base to base and compares the states, and then restores the end of a timeline. The
/// file `scratch` gets the db. A failure is noted in the archive until a verification succeeds.
///
/// # Errors
/// An object is missing or damaged, or two states differ.
pub fn verify(
    archive: &Archive,
    timeline: &Timeline,
    scope: Scope,
    (scratch, clock): ((&Arc<dyn Disk>, &Path), &dyn Clock),
    progress: &Progress,
) -> Result<Verified, ReplayError> {
    let listing = &timeline.listing;
    let bases = bases_of(timeline, scope);
    let mut run = Run { archive, timeline, scratch, clock, progress, trusted: None };
    let verified = run.compare_and_restore(&bases);
    let note = |name: String| archive.create(&name, Bytes::new()).map(|()| name);
    let mut verified = verified.inspect_err(|error| {
        let differs = matches!(error, ReplayError::Differs(..));
        if differs || error.object_error().is_some_and(ArchiveError::is_damage) {
            let time = clock.wall().as_millis() as u64;
            let trusted = run.trusted.filter(|_| differs);
            // The error says enough if these credentials only read.
            let _ = note(Failure { time, trusted }.in_timeline(listing.number));
        }
    })?;
    match note(verified.verification.in_timeline(listing.number)) {
        Err(error) => verified.not_recorded = Some(error),
        // What stays does no harm: only the newest result counts.
        Ok(name) => drop(clean_up(archive, timeline, &bases, &name)),
    }
    Ok(verified)
}

/// Returns the bases that a verification loads, oldest first.
fn bases_of(timeline: &Timeline, scope: Scope) -> Vec<&(BaseName, Listed)> {
    let listing = &timeline.listing;
    let first = timeline.listing.first_base();
    let all = listing.bases.iter().skip_while(|(base, _)| Some(*base) != first);
    // A name beyond the end of the log is that of a stray object.
    let mut all: Vec<_> = all.filter(|(base, _)| base.index <= timeline.last.end.index).collect();
    let newest = all.len().saturating_sub(1);
    let trusted = all.iter().position(|(base, _)| Some(base.serial) == listing.trusted());
    let renewed = listing
        .failure
        .and_then(|failure| all.iter().position(|(_, stored)| stored.created > failure.time));
    let verified = listing
        .verified
        .and_then(|verified| all.iter().position(|(base, _)| base.index == verified.base));
    let left_out = match (scope, trusted) {
        (Scope::Accept, _) => 0..newest,
        (Scope::All, _) => 0..0,
        // Only the newest base has to agree with the trusted one again.
        (Scope::New, Some(trusted)) => {
            all.drain(trusted + 1..newest.max(trusted + 1));
            0..trusted
        }
        (Scope::New, None) => 0..renewed.or(verified).unwrap_or(0),
    };
    all.drain(left_out);
    all
}

/// Deletes the results before `result`, and the bases that a replay between `loaded` has passed over.
fn clean_up(
    archive: &Archive,
    timeline: &Timeline,
    loaded: &[&(BaseName, Listed)],
    result: &str,
) -> Result<(), ArchiveError> {
    let number = timeline.listing.number;
    let listing = &timeline.listing;
    if let [(trusted, _), (newest, _)] = loaded
        && Some(trusted.serial) == listing.trusted()
    {
        for (base, _) in &listing.bases {
            if (trusted.serial + 1..newest.serial).contains(&base.serial) {
                archive.delete(&base.in_timeline(number))?;
            }
        }
    }
    let directory = names::directory(number, names::VERIFIED);
    let results = archive.list(number, names::VERIFIED, "")?.into_iter();
    let mut older = results.map(|it| format!("{directory}/{}", it.name)).filter(|it| it != result);
    older.try_for_each(|name| archive.delete(&name))
}

/// One verification.
struct Run<'a> {
    archive: &'a Archive,
    timeline: &'a Timeline,
    scratch: (&'a Arc<dyn Disk>, &'a Path),
    clock: &'a dyn Clock,
    progress: &'a Progress,
    /// Serial number of the base from which the last replay began.
    trusted: Option<u64>,
}

impl Run<'_> {
    fn compare_and_restore(
        &mut self,
        bases: &[&(BaseName, Listed)],
    ) -> Result<Verified, ReplayError> {
        let none = || ReplayError::NotCovered(Target::Latest, vec![self.timeline.describe()]);
        let newest = bases.last().ok_or_else(none)?;
        let mut replayed = None;
        let mut bases_compared = 0;
        let mut locked = Vec::new();
        for pair in bases.windows(2) {
            let next = self.load(pair[0], replayed.take()).and_then(|mut replay| {
                replay.run(Target::Index(pair[1].0.index), &mut |_, _| {})?;
                summary(replay.machine())
            });
            match next {
                // A retired key is no fault, but must not settle a difference between two bases.
                Err(error)
                    if error.object_error().is_some_and(|it| !it.is_damage())
                        && self.timeline.listing.trusted().is_none() =>
                {
                    locked.push(error)
                }
                next => (replayed, bases_compared) = (Some(next?), bases_compared + 1),
            }
        }
        let begun = self.clock.now();
        let mut replay = self.load(newest, replayed)?;
        replay.run(Target::Latest, &mut |_, _| {})?;
        let end = replay.reached();
        replay.into_snapshot(0)?;
        let time = self.clock.wall();
        let took = self.clock.now() - begun;
        let [time, took] = [time, took].map(|it| it.as_millis() as u64);
        let verification = Verification { time, base: newest.0.index, took };
        Ok(Verified { end, bases_compared, verification, locked, not_recorded: None })
    }

    /// Loads a base, and compares it with the replay from the base before.
    fn load(
        &mut self,
        base: &(BaseName, Listed),
        replayed: Option<Summary>,
    ) -> Result<Replay, ReplayError> {
        let Run { archive, timeline, scratch, progress, .. } = *self;
        let replay = Replay::from_base(archive, timeline, base, scratch, progress)?;
        if let Some(replayed) = replayed {
            let name = base.0.in_timeline(timeline.listing.number);
            compare(&replayed, &summary(replay.machine())?, name)?;
        }
        self.trusted = Some(base.0.serial);
        Ok(replay)
    }
}

/// Parts of a state that all members agree on, each with its name.
type Summary = Vec<(&'static str, Vec<(Bytes, Bytes)>)>;

fn summary(machine: &Machine) -> Result<Summary, ReplayError> {
    let backend = machine.backend();
    backend.commit()?;
    let view = machine.view();
    let hash = machine.view().hash_kv(0)?.hash;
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
