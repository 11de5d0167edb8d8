//! The objects of one timeline, and the choice between timelines.

use bytes::Bytes;

use crate::archive::{Archive, part};
use crate::error::ArchiveError;
use crate::names::{self, BaseName, Verification};
use crate::object::LogObject;
use crate::replay::{ReplayError, Target};
use crate::store::{Listed, StoreError};

/// Log objects at the end of a timeline that are tried, if the last one is damaged.
const LAST_OBJECTS_TRIED: u64 = 8;
/// Milliseconds without a log object after which a timeline counts as ended.
const SILENCE: u64 = 60_000;

/// Consecutive log objects in one stored object.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) stored: Listed,
}

/// The names in a timeline.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// Number of the timeline.
    pub number: u32,
    /// Oldest first.
    pub bases: Vec<(BaseName, Listed)>,
    /// The newest verification.
    pub verified: Option<Verification>,
    /// When a verification last found a fault, on the store's clock.
    pub(crate) failed_at: Option<u64>,
    pub(crate) merged: Vec<Run>,
    /// The log objects behind the last merged one.
    pub(crate) single: Vec<Run>,
}

impl Listing {
    /// Lists a timeline.
    ///
    /// # Errors
    /// The store fails.
    pub fn read(archive: &Archive, number: u32) -> Result<Listing, ArchiveError> {
        // Bases first: each one is uploaded after the log objects that lead to it.
        let bases = archive.list(number, names::BASE, "")?.into_iter();
        let bases = bases.filter_map(|it| Some((BaseName::parse(&it.name)?, it))).collect();
        let verified = archive.list(number, names::VERIFIED, "")?;
        let failures = verified.iter().filter(|it| names::parse::<1>(&it.name).is_some());
        let failed_at = failures.map(|it| it.created).max();
        let verified = verified.iter().rev().find_map(|it| Verification::parse(&it.name));
        Ok(Listing { bases, verified, failed_at, ..Listing::of_log(archive, number)? })
    }

    /// Lists only the log of a timeline.
    pub(crate) fn of_log(archive: &Archive, number: u32) -> Result<Listing, ArchiveError> {
        let run = |stored: Listed| {
            let [first, last] = names::parse(&stored.name)?;
            (first <= last).then_some(Run { first, last, stored })
        };
        let merged: Vec<Run> =
            archive.list(number, names::MERGED, "")?.into_iter().filter_map(run).collect();
        let single = single_after(archive, number, merged.iter().map(|run| run.last).max())?;
        Ok(Listing { number, merged, single, ..Listing::default() })
    }

    pub(crate) fn runs(&self) -> impl DoubleEndedIterator<Item = &Run> {
        self.merged.iter().chain(&self.single)
    }

    /// Returns the serial number of the last log object.
    pub(crate) fn last_serial(&self) -> Option<u64> {
        self.runs().map(|run| run.last).max()
    }

    /// Returns the serial number from which on no log object is missing.
    pub(crate) fn complete_from(&self) -> u64 {
        let (mut from, mut next) = (0, 0);
        for run in self.runs() {
            if run.first > next {
                from = run.first;
            }
            next = next.max(run.last + 1);
        }
        from
    }

    /// Returns the oldest base that has its log. The retention keeps the verified one without it.
    pub fn first_base(&self) -> Option<BaseName> {
        let oldest = self.runs().next()?.first;
        let mut bases = self.bases.iter().map(|(base, _)| *base);
        bases.clone().find(|base| base.serial >= oldest).or_else(|| bases.next_back())
    }

    /// Returns the name of the last log object behind the first base that is missing.
    pub fn missing(&self) -> Option<String> {
        let serial = self.complete_from().checked_sub(1)?;
        (serial >= self.first_base()?.serial)
            .then(|| names::object(self.number, names::LOG, &[serial]))
    }

    /// Returns the time of the newest log object, on the store's clock.
    pub fn last_written(&self) -> u64 {
        self.runs().next_back().map_or(0, |run| run.stored.created)
    }

    /// Returns the stored bytes of the log objects from a serial number on.
    pub(crate) fn bytes_from(&self, serial: u64) -> u64 {
        let runs = self.runs().filter(|run| run.last >= serial);
        runs.fold(0, |sum, run| sum.saturating_add(run.stored.bytes))
    }
}

/// Lists the log objects behind a serial number that have names of their own.
pub(crate) fn single_after(
    archive: &Archive,
    timeline: u32,
    serial: Option<u64>,
) -> Result<Vec<Run>, ArchiveError> {
    let after = serial.map(|serial| names::file(&[serial])).unwrap_or_default();
    let run =
        |stored: Listed| names::parse(&stored.name).map(|[n]| Run { first: n, last: n, stored });
    Ok(archive.list(timeline, names::LOG, &after)?.into_iter().filter_map(run).collect())
}

/// Reads log objects by their serial numbers, and keeps the last merged object.
pub(crate) struct LogReader {
    archive: Archive,
    timeline: u32,
    merged: Vec<Run>,
    kept: Option<(String, Bytes)>,
    /// Stored bytes of the log objects that were read.
    pub(crate) bytes: u64,
}

impl LogReader {
    pub(crate) fn new(archive: &Archive, listing: &Listing) -> LogReader {
        let (archive, merged) = (archive.clone(), listing.merged.clone());
        LogReader { archive, timeline: listing.number, merged, kept: None, bytes: 0 }
    }

    /// Reads a log object from a merged object, or else by its own name.
    pub(crate) fn read(&mut self, serial: u64) -> Result<LogObject, ArchiveError> {
        let name = names::object(self.timeline, names::LOG, &[serial]);
        let run = self.merged.iter().find(|run| (run.first..=run.last).contains(&serial)).cloned();
        match run.map(|run| self.read_merged(&run, serial)) {
            None => self.read_single(&name),
            Some(Err(error)) if error.is_lasting() => self.read_single(&name).map_err(|_| error),
            Some(read) => read,
        }
    }

    fn read_single(&mut self, name: &str) -> Result<LogObject, ArchiveError> {
        let stored = self.archive.download(name)?;
        self.bytes += stored.len() as u64;
        self.archive.decode(name, &stored)
    }

    pub(crate) fn read_merged(
        &mut self,
        run: &Run,
        serial: u64,
    ) -> Result<LogObject, ArchiveError> {
        let name = names::object(self.timeline, names::MERGED, &[run.first, run.last]);
        let merged = match &self.kept {
            Some((kept, bytes)) if *kept == name => bytes.clone(),
            _ => self.kept.insert((name.clone(), self.archive.download(&name)?)).1.clone(),
        };
        let stored = part(merged, serial - run.first);
        let stored = stored.ok_or_else(|| ArchiveError::damaged(&name, "it is cut off"))?;
        self.bytes += stored.len() as u64;
        let object =
            self.archive.decode(&names::object(self.timeline, names::LOG, &[serial]), &stored);
        object.map_err(
            |error| if error.is_lasting() { ArchiveError::damaged(&name, error) } else { error },
        )
    }
}

/// A timeline, with the end of its log.
#[derive(Clone, Debug)]
pub struct Timeline {
    /// Its objects.
    pub listing: Listing,
    /// The last log object that can be read, without its entries.
    pub last: LogObject,
}

impl Timeline {
    /// Reads the end of a timeline. Returns `None` if it has no log object.
    ///
    /// # Errors
    /// The store fails, or none of the last objects can be read.
    pub fn read(archive: &Archive, number: u32) -> Result<Option<Timeline>, ArchiveError> {
        let listing = Listing::read(archive, number)?;
        let Some(end) = listing.last_serial() else { return Ok(None) };
        let mut reader = LogReader::new(archive, &listing);
        let mut last = reader.read(end);
        for serial in (end.saturating_sub(LAST_OBJECTS_TRIED)..end).rev() {
            if last.as_ref().is_err_and(ArchiveError::is_lasting) {
                last = reader.read(serial).or(last);
            }
        }
        Ok(Some(Timeline { listing, last: LogObject { entries: Vec::new(), ..last? } }))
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
        let (number, end) = (self.listing.number, self.last.bound);
        let Some(base) = self.listing.first_base() else {
            return format!("timeline {number} has no base yet");
        };
        let [from, to] = [base.time, end.time].map(crate::format_time);
        let (first, last) = (base.revision, end.revision);
        format!("timeline {number} has {from} to {to}, revisions {first} to {last}")
    }
}

/// Returns the one timeline that covers the target. `wanted` is `--timeline`.
///
/// # Errors
/// No timeline covers the target, or several do.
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
    let (mut newest, mut highest) = (None::<Timeline>, 0);
    for number in archive.timelines()?.into_iter().rev() {
        let read = Timeline::read(archive, number);
        let Some(newest) = &newest else {
            // Bases without a log object are damage, and no empty archive.
            let directory = names::directory(number, names::LOG);
            let timeline = match read? {
                None if archive.is_empty(number)? => continue,
                timeline => {
                    timeline.ok_or_else(|| ArchiveError::store(&directory)(StoreError::Missing))?
                }
            };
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
            // The key of an old timeline may be gone.
            Err(error)
                if error.is_lasting()
                    && Listing::of_log(archive, number)?.last_written() <= written => {}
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
