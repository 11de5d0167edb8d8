//! A timeline as a reader sees it, and the choice between timelines.

use std::sync::Arc;

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::listing::{Listing, LogReader};
use crate::names::{self, BaseName};
use crate::object::LogObject;
use crate::read_back::ReadBack;
use crate::replay::{ReplayError, Target};
use crate::store::StoreError;

/// Milliseconds without a log object after which a timeline counts as ended.
const SILENCE: u64 = 60_000;

/// A timeline, with the end of its log.
#[derive(Clone, Debug)]
pub struct Timeline {
    /// Its objects.
    pub listing: Listing,
    /// The last log object that can be read, without its entries.
    pub last: LogObject,
    /// Faults of objects that were passed over.
    pub warnings: Vec<Arc<ArchiveError>>,
}

impl Timeline {
    /// Reads the end of a timeline. Returns `None` if it has no log object.
    ///
    /// # Errors
    /// The store fails, or no log object can be read.
    pub fn read(archive: &Archive, number: u32) -> Result<Option<Timeline>, ArchiveError> {
        let mut listing = Listing::read(archive, number)?;
        let Some(end) = listing.find_end(archive)? else { return Ok(None) };
        let warnings = [end.damage, end.stray, listing.read_results(archive).err()];
        let warnings = warnings.into_iter().flatten().map(Arc::new).collect();
        let last = LogObject { entries: Vec::new(), ..end.object };
        Ok(Some(Timeline { listing, last, warnings }))
    }

    /// Returns the time up to which all acknowledged writes are known to be restorable; 0 if there
    /// is none. Members report the same time in their metrics.
    pub fn restorable_until(&self) -> u64 {
        self.last.complete_until().min(self.listing.restorable_max())
    }

    /// Reads every object that a restore of the latest state needs, and checks its checksum.
    /// `progress` receives the bytes read and the expected total.
    ///
    /// # Errors
    /// An object is missing, damaged or unreadable, or the last verification has failed.
    pub fn read_back(
        &self,
        archive: &Archive,
        progress: &dyn Fn(u64, u64),
    ) -> Result<(), ArchiveError> {
        let mut listing = self.listing.clone();
        // `Timeline::read` only warns if the results cannot be listed.
        listing.read_results(archive)?;
        if listing.failure.is_some() {
            return Err(ArchiveError::Unverified);
        }

        // A base beyond the end of the log is a stray object.
        listing.bases.retain(|(base, _)| base.index <= self.last.end.index);
        if listing.restorable_max() < u64::MAX {
            let name =
                listing.missing().unwrap_or_else(|| names::directory(listing.number, names::BASE));
            return Err(ArchiveError::store(&name)(StoreError::Missing));
        }
        ReadBack::default().check(archive, &listing, self.last.timeline_id, progress)
    }

    /// Returns whether a lone member has stopped cleanly at the end of this timeline.
    pub fn has_stopped(&self) -> bool {
        self.last.is_stopping
    }

    /// Returns whether this timeline had ended when a newer one began, or long before its end.
    fn precedes(&self, newer: &Timeline) -> bool {
        let long_before = newer.last.bound.time.saturating_sub(SILENCE);
        newer
            .listing
            .first_base()
            .is_some_and(|base| self.last.bound.time <= base.time.max(long_before))
    }

    pub(crate) fn newest_base(&self) -> Option<BaseName> {
        self.listing.bases.last().map(|(base, _)| *base)
    }

    /// Returns whether the target lies between the first base and the end.
    fn covers(&self, target: Target) -> bool {
        let end = self.last.bound;
        let is_within = match target {
            Target::Time(time) => time <= end.time,
            Target::Revision(revision) => revision <= end.revision,
            Target::Index(index) => index <= end.index,
            Target::Latest => true,
        };
        // Without this, an older timeline would pass for the latest state.
        let has_later_writes = target == Target::Latest && !self.last.is_unserved;
        has_later_writes
            || is_within && self.listing.bases.iter().any(|(base, _)| target.is_behind(base))
    }

    /// Says what can be restored from this timeline.
    pub fn describe(&self) -> String {
        let number = self.listing.number;
        let end = self.last.bound;
        let Some(base) = self.listing.first_base() else {
            return format!("timeline {number} has no base yet");
        };
        let [from, to] = [base.time, end.time].map(crate::format_time);
        let first = base.revision;
        let last = end.revision;
        format!("timeline {number} covers {from} to {to}, revisions {first} to {last}")
    }
}

/// Returns the timeline that has the target. `wanted` is `--timeline`.
///
/// # Errors
/// No timeline has the target, or several do. The latest state is that of the newest timeline,
/// unless an older one was written beside it.
pub fn choose(
    all: &[Timeline],
    target: Target,
    wanted: Option<u32>,
) -> Result<&Timeline, ReplayError> {
    let allowed = all.iter().filter(|it| wanted.is_none_or(|number| it.listing.number == number));
    let covering: Vec<&Timeline> = allowed.filter(|it| it.covers(target)).collect();
    let describe = |some: &[&Timeline]| some.iter().map(|it| it.describe()).collect();
    match covering[..] {
        [one] => Ok(one),
        [ref older @ .., newest]
            if target == Target::Latest && older.iter().all(|it| it.precedes(newest)) =>
        {
            Ok(newest)
        }
        [] => Err(ReplayError::NotCovered(target, describe(&all.iter().collect::<Vec<_>>()))),
        _ => Err(ReplayError::Ambiguous(target, describe(&covering))),
    }
}

/// Returns the timeline with the newest state, for a start without a human, and the highest revision
/// of all that can be read. `None`: the archive is empty.
///
/// # Errors
/// The store fails, the newest writes cannot be restored, or two histories have them.
pub fn choose_newest(archive: &Archive) -> Result<Option<(Timeline, i64)>, ReplayError> {
    let mut newest = None::<Timeline>;
    let mut highest = 0;
    for number in archive.timelines()?.into_iter().rev() {
        let read = Timeline::read(archive, number);
        let Some(newest) = &newest else {
            // Bases without a log object are damage, and no empty archive.
            let directory = names::directory(number, names::LOG);
            let mut timeline = match read? {
                None if archive.is_empty(number)? => continue,
                timeline => {
                    timeline.ok_or_else(|| ArchiveError::store(&directory)(StoreError::Missing))?
                }
            };
            // Without the results of verifications, a diverged base would be trusted.
            timeline.listing.read_results(archive)?;
            highest = highest.max(timeline.last.bound.revision);
            match timeline.newest_base() {
                Some(_) => newest = Some(timeline),
                None if timeline.last.is_unserved => {}
                None => {
                    return Err(ReplayError::NotCovered(Target::Latest, vec![timeline.describe()]));
                }
            }
            continue;
        };
        let written = newest.listing.last_written();
        match read {
            // An old timeline may lie in cold storage, or its key may be gone.
            Err(_) if Listing::of_log(archive, number)?.last_written() <= written => {}
            Err(error) => return Err(error.into()),
            Ok(None) => {}
            // A copy of the archive has other times in its store, and members have other clocks.
            Ok(Some(older))
                if older.listing.last_written() > written
                    && older.last.bound.time > newest.last.bound.time =>
            {
                return Err(ReplayError::Forked(vec![older.describe(), newest.describe()]));
            }
            Ok(Some(older)) => highest = highest.max(older.last.bound.revision),
        }
    }
    Ok(newest.map(|timeline| (timeline, highest)))
}

/// Returns whether a timeline has ended, and another one was written after it.
///
/// # Errors
/// The store fails.
pub fn is_superseded(archive: &Archive, number: u32) -> Result<bool, ArchiveError> {
    let mut others = 0;
    for other in archive.timelines()?.into_iter().filter(|other| *other != number) {
        others = others.max(Listing::of_log(archive, other)?.last_written());
    }
    let listing = Listing::of_log(archive, number)?;
    let last = listing.last_serial().map(|serial| LogReader::new(archive, &listing).read(serial));
    let has_stopped = matches!(last, Some(Ok(last)) if last.is_stopping);
    Ok(others > listing.last_written().saturating_add(if has_stopped { 0 } else { SILENCE }))
}
