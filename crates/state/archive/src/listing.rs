//! The names in one timeline, and a reader of its log objects.

use bytes::Bytes;

use crate::archive::{Archive, part};
use crate::error::ArchiveError;
use crate::health::Health;
use crate::names::{self, BaseName, Failure, Verification};
use crate::object::LogObject;
use crate::store::Listed;

/// Consecutive log objects in one stored object.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) stored: Listed,
}

impl Run {
    pub(crate) fn has(&self, serial: u64) -> bool {
        (self.first..=self.last).contains(&serial)
    }
}

/// The last log object of a timeline that can be read.
pub(crate) struct End {
    pub(crate) serial: u64,
    pub(crate) object: LogObject,
    /// The fault of the log objects that follow it.
    pub(crate) damage: Option<ArchiveError>,
    /// The fault of objects that lie behind a gap, and are taken for no part of the timeline.
    pub(crate) stray: Option<ArchiveError>,
}

/// The names in a timeline.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// Number of the timeline.
    pub number: u32,
    /// Oldest first.
    pub bases: Vec<(BaseName, Listed)>,
    /// The newest verification that has succeeded.
    pub verified: Option<Verification>,
    /// The newest verification, if it has failed.
    pub failure: Option<Failure>,
    pub(crate) merged: Vec<Run>,
    /// The log objects behind the last merged one.
    pub(crate) single: Vec<Run>,
}

impl Listing {
    /// Lists the bases and the log of a timeline.
    pub(crate) fn read(archive: &Archive, number: u32) -> Result<Listing, ArchiveError> {
        // Bases first: each one is uploaded after the log objects that lead to it.
        let bases = archive.list(number, names::BASE, "")?.into_iter();
        let bases = bases.filter_map(|it| Some((BaseName::parse(&it.name)?, it))).collect();
        Ok(Listing { bases, ..Listing::of_log(archive, number)? })
    }

    /// Lists the results of verifications.
    pub(crate) fn read_results(&mut self, archive: &Archive) -> Result<(), ArchiveError> {
        let mut results = archive.list(self.number, names::VERIFIED, "")?;
        results.sort_by_key(|result| result.created);
        for result in results {
            if let Some(verified) = Verification::parse(&result.name) {
                (self.verified, self.failure) = (Some(verified), None);
            } else if let Some(failure) = Failure::parse(&result) {
                let trusted = self.trusted().or(failure.trusted);
                self.failure = Some(Failure { trusted, ..failure });
            }
        }
        Ok(())
    }

    /// Lists only the log of a timeline.
    pub(crate) fn of_log(archive: &Archive, number: u32) -> Result<Listing, ArchiveError> {
        let run = |stored: Listed| {
            let [first, last] = names::parse(&stored.name)?;
            (first <= last).then_some(Run { first, last, stored })
        };
        let merged: Vec<Run> =
            archive.list(number, names::MERGED, "")?.into_iter().filter_map(run).collect();
        // A stray merged object behind a gap must not hide the log objects before it.
        let follows = |pair: &&[Run]| pair[1].first <= pair[0].last + 1;
        let whole = merged.windows(2).rfind(follows).map(|pair| pair[1].last);
        let mut single = single_after(archive, number, whole)?;
        let later: Vec<&Run> = merged.iter().filter(|run| Some(run.last) > whole).collect();
        single.retain(|single| !later.iter().any(|run| run.has(single.first)));
        Ok(Listing { number, merged, single, ..Listing::default() })
    }

    /// Returns the stored log objects, ascending.
    pub(crate) fn runs(&self) -> std::vec::IntoIter<&Run> {
        let mut all: Vec<&Run> = self.merged.iter().chain(&self.single).collect();
        all.sort_by_key(|run| run.first);
        all.into_iter()
    }

    /// Forgets the log objects behind a serial number.
    pub(crate) fn truncate(&mut self, serial: u64) {
        self.merged.retain(|run| run.first <= serial);
        self.single.retain(|run| run.first <= serial);
    }

    /// Finds the last log object that can be read, and forgets stray objects behind it. Returns
    /// `None` without any log object, and fails if none of those that were tried can be read.
    pub(crate) fn find_end(&mut self, archive: &Archive) -> Result<Option<End>, ArchiveError> {
        let mut serials: Vec<u64> = self.runs().flat_map(|run| [run.first, run.last]).collect();
        serials.sort_unstable_by(|a, b| b.cmp(a));
        serials.dedup();
        let (mut reader, Some(&serial)) = (LogReader::new(archive, self), serials.first()) else {
            return Ok(None);
        };
        let error = match reader.read(serial) {
            Err(error) if error.is_lasting() => error,
            read => return Ok(Some(End { serial, object: read?, damage: None, stray: None })),
        };
        // An exponential search, because a wrong key file opens none of a week's objects.
        let mut bad = 0;
        let mut good = None;
        loop {
            let further = (2 * bad + 1).min(serials.len() - 1);
            let at = good.as_ref().map_or(further, |(good, _)| usize::midpoint(bad, *good));
            if at == bad {
                break;
            }
            match reader.read(serials[at]) {
                Err(error) if error.is_lasting() => bad = at,
                read => good = Some((at, read?)),
            }
        }
        let Some((at, object)) = good else { return Err(error) };
        let serial = serials[at];
        if self.runs().any(|run| run.has(serial + 1)) {
            return Ok(Some(End { serial, object, damage: Some(error), stray: None }));
        }
        self.truncate(serial);
        Ok(Some(End { serial, object, damage: None, stray: Some(error) }))
    }

    /// Returns the serial number of the last trusted base, while later ones differ from the log.
    pub fn trusted(&self) -> Option<u64> {
        self.failure?.trusted
    }

    /// Returns the time beyond which no restore is known to work, however far the log reaches.
    pub(crate) fn restorable_max(&self) -> u64 {
        match self.bases.last() {
            None => 0,
            Some(_) if self.failure.is_some() => self.verified.map_or(0, |it| it.time),
            Some((base, _)) if base.serial < self.complete_from() => base.time,
            Some(_) => u64::MAX,
        }
    }

    /// Returns the times of the bases and of the last verification, which the names alone show.
    pub fn health(&self) -> Health {
        let verified = self.verified.filter(|_| self.failure.is_none());
        Health {
            oldest_base: self.bases.first().map_or(0, |(_, stored)| stored.created),
            newest_base: self.bases.last().map_or(0, |(_, stored)| stored.created),
            verified: verified.map_or(0, |verification| verification.time),
            ..Health::default()
        }
    }

    /// Returns the serial number of the last log object.
    pub(crate) fn last_serial(&self) -> Option<u64> {
        self.runs().map(|run| run.last).max()
    }

    /// Returns the serial number from which on no log object is missing.
    pub(crate) fn complete_from(&self) -> u64 {
        let mut from = 0;
        let mut next = 0;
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

    /// Returns the time of the oldest log object, on the store's clock.
    pub(crate) fn first_written(&self) -> Option<u64> {
        self.runs().next().map(|run| run.stored.created)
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
        let archive = archive.clone();
        let merged = listing.merged.clone();
        LogReader { archive, timeline: listing.number, merged, kept: None, bytes: 0 }
    }

    /// Reads a log object from a merged object, or else by its own name.
    pub(crate) fn read(&mut self, serial: u64) -> Result<LogObject, ArchiveError> {
        let name = names::object(self.timeline, names::LOG, &[serial]);
        let run = self.merged.iter().find(|run| run.has(serial)).cloned();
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

    /// Returns the stored bytes of a log object in a merged one, and the name of that.
    fn part(&mut self, run: &Run, serial: u64) -> Result<(Bytes, String), ArchiveError> {
        let name = names::object(self.timeline, names::MERGED, &[run.first, run.last]);
        let merged = match &self.kept {
            Some((kept, bytes)) if *kept == name => bytes.clone(),
            _ => self.kept.insert((name.clone(), self.archive.download(&name)?)).1.clone(),
        };
        let stored = part(merged, serial - run.first);
        Ok((stored.ok_or_else(|| ArchiveError::damaged(&name, "it is truncated"))?, name))
    }

    /// Returns whether a merged object has the same bytes as the log object itself.
    pub(crate) fn has_copy(&mut self, run: &Run, serial: u64) -> Result<bool, ArchiveError> {
        let single = names::object(self.timeline, names::LOG, &[serial]);
        Ok(self.part(run, serial)?.0 == self.archive.download(&single)?)
    }

    pub(crate) fn read_merged(
        &mut self,
        run: &Run,
        serial: u64,
    ) -> Result<LogObject, ArchiveError> {
        let (stored, name) = self.part(run, serial)?;
        self.bytes += stored.len() as u64;
        let object =
            self.archive.decode(&names::object(self.timeline, names::LOG, &[serial]), &stored);
        object.map_err(|it| if it.is_damage() { ArchiveError::damaged(&name, it) } else { it })
    }
}
