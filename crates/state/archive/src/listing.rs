//! Lists the objects of a timeline.
//!
//! A log object is stored on its own at first, and is later copied into a merged object. A
//! [`LogSegment`] describes either kind of stored object.

use std::ops::RangeInclusive;

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::health::ArchiveHealth;
use crate::log_reader::LogReader;
use crate::names::{self, BaseSnapshotName, FailedVerification, PassedVerification};
use crate::object::LogObject;
use crate::object_decoder::EntryData;
use crate::store::ListedObject;

/// A stored object that holds the log objects with serial numbers `first..=last`.
#[derive(Clone, Debug)]
pub(crate) struct LogSegment {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) metadata: ListedObject,
}

impl LogSegment {
    pub(crate) fn serials(&self) -> RangeInclusive<u64> {
        self.first..=self.last
    }

    pub(crate) fn contains(&self, serial: u64) -> bool {
        self.serials().contains(&serial)
    }
}

/// The last log object of a timeline that can be read.
pub(crate) struct LogEnd {
    pub(crate) serial: u64,
    /// The object, without the data of its entries.
    pub(crate) object: LogObject,
    /// The error for the unreadable log objects that directly follow this one.
    pub(crate) damage: Option<ArchiveError>,
    /// The error for unreadable objects after a gap, which are not considered part of the timeline.
    pub(crate) stray: Option<ArchiveError>,
}

/// The objects of a timeline, known only by their names, sizes and creation times.
#[derive(Clone, Debug, Default)]
pub struct TimelineListing {
    /// The timeline's number, which is also the name of its directory.
    pub number: u32,
    /// The base snapshots, oldest first.
    pub bases: Vec<(BaseSnapshotName, ListedObject)>,
    /// The most recent successful verification.
    pub last_success: Option<PassedVerification>,
    /// The most recent verification, if it failed.
    pub failure: Option<FailedVerification>,
    pub(crate) merged: Vec<LogSegment>,
    /// The log objects that have not been merged yet.
    pub(crate) unmerged: Vec<LogSegment>,
}

impl TimelineListing {
    /// Lists the base snapshots and the log of a timeline.
    pub(crate) fn read(archive: &Archive, number: u32) -> Result<TimelineListing, ArchiveError> {
        // List the base snapshots first, because each is uploaded after the log objects that lead
        // up to it.
        let mut bases: Vec<_> = archive
            .list(number, names::BASE_DIR, "")?
            .into_iter()
            .filter_map(|object| Some((BaseSnapshotName::parse(&object.name)?, object)))
            .collect();

        // Retention selects snapshots by their position, so do not rely on the store to list each
        // one once and in order.
        bases.sort_by_key(|(base, _)| *base);
        bases.dedup_by_key(|(base, _)| *base);
        Ok(TimelineListing { bases, ..TimelineListing::read_log(archive, number)? })
    }

    /// Adds the recorded verification results to the listing.
    pub(crate) fn read_verifications(&mut self, archive: &Archive) -> Result<(), ArchiveError> {
        let mut results = archive.list(self.number, names::VERIFIED_DIR, "")?;
        results.sort_by_key(|result| result.created_at);

        for result in results {
            if let Some(verification) = PassedVerification::parse(&result.name) {
                self.last_success = Some(verification);
                self.failure = None;
            } else if let Some(failure) = FailedVerification::parse(&result) {
                let trusted_serial = self.trusted_snapshot_serial().or(failure.trusted_serial);
                self.failure = Some(FailedVerification { trusted_serial, ..failure });
            }
        }
        Ok(())
    }

    /// Lists only the log of a timeline.
    pub(crate) fn read_log(
        archive: &Archive,
        number: u32,
    ) -> Result<TimelineListing, ArchiveError> {
        let parse_segment = |metadata: ListedObject| {
            let [first, last] = names::parse_numbers(&metadata.name)?;
            (first <= last).then_some(LogSegment { first, last, metadata })
        };
        let merged_segments: Vec<LogSegment> = archive
            .list(number, names::MERGED_DIR, "")?
            .into_iter()
            .filter_map(parse_segment)
            .collect();

        // List the log from the end of the contiguous merged objects. Starting after the very last
        // merged object would hide log objects if that one is a stray object beyond a gap.
        let is_contiguous = |pair: &&[LogSegment]| pair[1].first <= pair[0].last + 1;
        let last_merged_serial =
            merged_segments.windows(2).rfind(is_contiguous).map(|pair| pair[1].last);
        let mut unmerged_segments = list_unmerged_after(archive, number, last_merged_serial)?;
        let segments_after_gap: Vec<&LogSegment> = merged_segments
            .iter()
            .filter(|segment| Some(segment.last) > last_merged_serial)
            .collect();
        unmerged_segments.retain(|segment| {
            !segments_after_gap.iter().any(|merged_segment| merged_segment.contains(segment.first))
        });

        Ok(TimelineListing {
            number,
            merged: merged_segments,
            unmerged: unmerged_segments,
            ..TimelineListing::default()
        })
    }

    /// Returns the merged and unmerged log objects in order of serial number.
    pub(crate) fn segments(&self) -> std::vec::IntoIter<&LogSegment> {
        let mut segments: Vec<&LogSegment> = self.merged.iter().chain(&self.unmerged).collect();
        segments.sort_by_key(|segment| segment.first);
        segments.into_iter()
    }

    /// Removes the log objects after `serial` from the listing.
    pub(crate) fn truncate(&mut self, serial: u64) {
        self.merged.retain(|segment| segment.first <= serial);
        self.unmerged.retain(|segment| segment.first <= serial);
    }

    /// Finds the last readable log object, and removes stray objects after it from the listing.
    /// Returns `None` if there are no log objects, and fails if no readable one is found.
    pub(crate) fn find_end(&mut self, archive: &Archive) -> Result<Option<LogEnd>, ArchiveError> {
        let mut serials: Vec<u64> =
            self.segments().flat_map(|segment| [segment.first, segment.last]).collect();
        serials.sort_unstable_by(|a, b| b.cmp(a));
        serials.dedup();
        let Some(&serial) = serials.first() else { return Ok(None) };

        let mut reader = LogReader::new(archive, self, EntryData::Discard);
        let error = match reader.read(serial) {
            Err(error) if error.is_permanent() => error,
            result => {
                return Ok(Some(LogEnd { serial, object: result?, damage: None, stray: None }));
            }
        };

        // Search backward exponentially, then bisect. With the wrong key file, a linear search
        // would download a whole week of objects.
        let mut unreadable_index = 0;
        let mut readable_object = None;
        loop {
            let index = match &readable_object {
                Some((readable_index, _)) => usize::midpoint(unreadable_index, *readable_index),
                None => (2 * unreadable_index + 1).min(serials.len() - 1),
            };
            if index == unreadable_index {
                break;
            }
            match reader.read(serials[index]) {
                Err(error) if error.is_permanent() => unreadable_index = index,
                result => readable_object = Some((index, result?)),
            }
        }

        let Some((index, object)) = readable_object else { return Err(error) };
        let serial = serials[index];
        if self.segments().any(|segment| segment.contains(serial + 1)) {
            return Ok(Some(LogEnd { serial, object, damage: Some(error), stray: None }));
        }

        self.truncate(serial);
        Ok(Some(LogEnd { serial, object, damage: None, stray: Some(error) }))
    }

    /// Returns the serial number of the last trusted base snapshot, if later snapshots diverge from
    /// the log.
    pub fn trusted_snapshot_serial(&self) -> Option<u64> {
        self.failure?.trusted_serial
    }

    /// Returns the upper limit of the restorable time, which is `u64::MAX` if nothing is missing.
    pub(crate) fn restorable_time_limit(&self) -> u64 {
        match self.bases.last() {
            None => 0,
            Some(_) if self.failure.is_some() => {
                self.last_success.map_or(0, |verification| verification.time)
            }
            Some((base, _)) if base.serial < self.first_serial_after_last_gap() => base.time,
            Some(_) => u64::MAX,
        }
    }

    /// Returns the health facts that a listing provides: the times of base snapshots and
    /// verifications.
    pub fn health(&self) -> ArchiveHealth {
        let verification = self.last_success.filter(|_| self.failure.is_none());
        ArchiveHealth {
            oldest_base: self.bases.first().map_or(0, |(_, metadata)| metadata.created_at),
            newest_base: self.bases.last().map_or(0, |(_, metadata)| metadata.created_at),
            verified_at: verification.map_or(0, |verification| verification.time),
            ..ArchiveHealth::default()
        }
    }

    /// Returns the serial number of the last log object.
    pub(crate) fn last_serial(&self) -> Option<u64> {
        self.segments().map(|segment| segment.last).max()
    }

    /// Returns the first serial number after the last gap in the log, or 0 if there is no gap.
    pub(crate) fn first_serial_after_last_gap(&self) -> u64 {
        let mut start_serial = 0;
        let mut expected_serial = 0;
        for segment in self.segments() {
            if segment.first > expected_serial {
                start_serial = segment.first;
            }
            expected_serial = expected_serial.max(segment.last + 1);
        }
        start_serial
    }

    /// Returns the oldest base snapshot whose subsequent log still exists, or else the newest
    /// snapshot. A verified snapshot may be older, because it is retained after its log has
    /// expired.
    pub fn oldest_replayable_base(&self) -> Option<BaseSnapshotName> {
        let oldest_serial = self.segments().next()?.first;
        let mut bases = self.bases.iter().map(|(base, _)| *base);
        bases.clone().find(|base| base.serial >= oldest_serial).or_else(|| bases.next_back())
    }

    /// Returns the name of the last missing log object after the first base snapshot, if there is
    /// one.
    pub fn missing_log_object(&self) -> Option<String> {
        let serial = self.first_serial_after_last_gap().checked_sub(1)?;
        (serial >= self.oldest_replayable_base()?.serial)
            .then(|| names::object_name(self.number, names::LOG_DIR, &[serial]))
    }

    /// Returns the time of the oldest log object, on the store's clock.
    pub(crate) fn first_written_at(&self) -> Option<u64> {
        self.segments().next().map(|segment| segment.metadata.created_at)
    }

    /// Returns when the newest log object was stored, in Unix milliseconds on the store's clock, or
    /// 0 if there is none.
    pub fn last_written_at(&self) -> u64 {
        self.segments().next_back().map_or(0, |segment| segment.metadata.created_at)
    }

    /// Returns the total stored size of the log objects starting at `serial`.
    pub(crate) fn log_bytes_from(&self, serial: u64) -> u64 {
        let segments = self.segments().filter(|segment| segment.last >= serial);
        segments.fold(0, |sum, segment| sum.saturating_add(segment.metadata.bytes))
    }
}

/// Lists the individually stored log objects after `serial`, or all of them for `None`.
pub(crate) fn list_unmerged_after(
    archive: &Archive,
    timeline: u32,
    serial: Option<u64>,
) -> Result<Vec<LogSegment>, ArchiveError> {
    let start_after = serial.map(|serial| names::file_name(&[serial])).unwrap_or_default();
    let parse_segment = |metadata: ListedObject| {
        names::parse_numbers(&metadata.name).map(|[serial]| LogSegment {
            first: serial,
            last: serial,
            metadata,
        })
    };
    Ok(archive
        .list(timeline, names::LOG_DIR, &start_after)?
        .into_iter()
        .filter_map(parse_segment)
        .collect())
}
