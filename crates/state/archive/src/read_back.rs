//! Reads back the objects that a restore of the latest state needs, and checks their checksums.
//!
//! This needs no disk space and applies no entries. Only a verification finds a diverged base.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::listing::{Listing, LogReader, Run};
use crate::object::Mark;
use crate::store::Listed;

/// Average rate at which unchanged objects are read again. Object stores charge for downloads.
const SCRUB_BYTES_PER_MINUTE: u64 = 2 << 20;
/// Minimum size for which an object counts towards that rate, which limits the number of requests.
const SCRUB_OBJECT_BYTES_MIN: u64 = 256 << 10;
const MINUTE: Duration = Duration::from_secs(60);

/// An object that was found intact.
struct Intact {
    stored: Listed,
    /// Orders the objects by the time of their last read.
    read_number: u64,
    /// The start and end of its entries, unless it is a base.
    marks: Option<(Mark, Mark)>,
}

/// Remembers which objects are intact, so that a repeated check reads only new and changed ones.
#[derive(Default)]
pub(crate) struct ReadBack {
    /// Timeline ID and name of the base that `intact` belongs to.
    base: (u64, String),
    intact: BTreeMap<String, Intact>,
    reads: u64,
    /// Monotonic time at which the next unchanged object may be read again.
    scrub_due: Duration,
}

impl ReadBack {
    /// Forgets the least recently read objects at a limited rate, so that [`ReadBack::check`] also
    /// finds damage that changes neither the size nor the time of an object.
    pub(crate) fn schedule_scrub(&mut self, now: Duration) {
        self.scrub_due = self.scrub_due.max(now.saturating_sub(MINUTE));
        while self.scrub_due <= now
            && let Some(oldest) = self.intact.values().min_by_key(|object| object.read_number)
        {
            let Listed { name, bytes, .. } = oldest.stored.clone();
            let minutes = bytes.max(SCRUB_OBJECT_BYTES_MIN) as f64 / SCRUB_BYTES_PER_MINUTE as f64;
            self.scrub_due += MINUTE.mul_f64(minutes);
            self.intact.remove(&name);
        }
    }

    /// Checks the newest base and the listed log after it. [`Listing::restorable_max`] accounts for
    /// objects that are not listed. `progress` receives the bytes read and the expected total.
    pub(crate) fn check(
        &mut self,
        archive: &Archive,
        listing: &Listing,
        timeline_id: u64,
        progress: &dyn Fn(u64, u64),
    ) -> Result<(), ArchiveError> {
        let Some((base, stored)) = listing.bases.last() else { return Ok(()) };
        let name = base.in_timeline(listing.number);
        let runs: Vec<&Run> = listing.runs().filter(|run| run.last >= base.serial).collect();
        let total = stored.bytes.saturating_add(listing.bytes_from(base.serial));

        let mut known = std::mem::take(&mut self.intact);
        if self.base.0 != timeline_id || self.base.1 != name {
            self.base = (timeline_id, name.clone());
            known.clear();
        }
        for listed in runs.iter().map(|run| &run.stored).chain([stored]) {
            let entry = known.remove_entry(&listed.name);
            self.intact.extend(entry.filter(|(_, object)| object.stored == *listed));
        }

        if !self.intact.contains_key(&stored.name) {
            archive.check_base(timeline_id, &name, &|bytes| progress(bytes, total))?;
            self.remember(stored, None);
        }

        let mut reader = LogReader::new(archive, listing);
        let mut previous: Option<(u64, Mark)> = None;
        for run in runs {
            let expected = previous.filter(|(last, _)| last + 1 == run.first).map(|(_, end)| end);
            let known = self.intact.get(&run.stored.name).and_then(|object| object.marks.clone());
            let end = match known {
                Some((start, end)) if expected.as_ref().is_none_or(|mark| *mark == start) => end,
                _ => {
                    let first = run.first.max(base.serial);
                    let (start, mut end) = read_next(&mut reader, timeline_id, first, expected)?;
                    for serial in first + 1..=run.last {
                        (_, end) = read_next(&mut reader, timeline_id, serial, Some(end))?;
                    }
                    self.remember(&run.stored, Some((start, end.clone())));
                    progress(stored.bytes.saturating_add(reader.bytes), total);
                    end
                }
            };
            previous = Some((run.last, end));
        }
        Ok(())
    }

    fn remember(&mut self, stored: &Listed, marks: Option<(Mark, Mark)>) {
        self.reads += 1;
        let object = Intact { stored: stored.clone(), read_number: self.reads, marks };
        self.intact.insert(stored.name.clone(), object);
    }
}

/// Reads a log object that must start at `expected`, and returns its start and end.
fn read_next(
    reader: &mut LogReader,
    timeline_id: u64,
    serial: u64,
    expected: Option<Mark>,
) -> Result<(Mark, Mark), ArchiveError> {
    let object = reader.read(serial)?;
    if object.timeline_id != timeline_id || expected.is_some_and(|mark| mark != object.start) {
        return Err(ArchiveError::damaged(&object.name, "it does not continue the previous one"));
    }
    Ok((object.start, object.end))
}
