//! Reads back the objects needed to restore the latest state, and verifies their checksums.
//!
//! This needs no disk space and applies no entries. Only a verification finds a diverged base.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::listing::{LogReader, LogRun, TimelineListing};
use crate::object::HistoryMark;
use crate::store::ListedObject;

/// Average rate at which unchanged objects are read again. Object stores charge for downloads.
const SCRUB_BYTES_PER_MINUTE: u64 = 2 << 20;
/// Smaller objects are charged this size against the scrub rate, to limit the number of requests.
const SCRUB_OBJECT_BYTES_MIN: u64 = 256 << 10;
const MINUTE: Duration = Duration::from_secs(60);

/// An object that was found intact.
struct IntactObject {
    metadata: ListedObject,
    /// Orders the objects by the time of their last read.
    read_number: u64,
    /// The start and end marks of a log object, or `None` for a base.
    marks: Option<(HistoryMark, HistoryMark)>,
}

/// Remembers which objects are intact, so that a repeated check reads only new and changed ones.
#[derive(Default)]
pub(crate) struct ReadBackChecker {
    /// The timeline and base for which `intact_objects` is valid.
    timeline_id: u64,
    base_name: String,
    intact_objects: BTreeMap<String, IntactObject>,
    read_count: u64,
    /// Monotonic time at which the next unchanged object may be read again.
    scrub_due: Duration,
}

impl ReadBackChecker {
    /// Forgets the least recently read objects at a limited rate, so that
    /// [`ReadBackChecker::check`] also finds damage that changes neither the size nor the time of
    /// an object.
    pub(crate) fn schedule_scrub(&mut self, now: Duration) {
        self.scrub_due = self.scrub_due.max(now.saturating_sub(MINUTE));
        while self.scrub_due <= now
            && let Some(oldest_object) =
                self.intact_objects.values().min_by_key(|object| object.read_number)
        {
            let ListedObject { name, bytes, .. } = oldest_object.metadata.clone();
            let minutes = bytes.max(SCRUB_OBJECT_BYTES_MIN) as f64 / SCRUB_BYTES_PER_MINUTE as f64;
            self.scrub_due += MINUTE.mul_f64(minutes);
            self.intact_objects.remove(&name);
        }
    }

    /// Checks the newest base and the listed log objects after it. Missing objects are handled by
    /// [`TimelineListing::restorable_max`]. `progress` receives the bytes read and the expected total.
    pub(crate) fn check(
        &mut self,
        archive: &Archive,
        listing: &TimelineListing,
        timeline_id: u64,
        progress: &dyn Fn(u64, u64),
    ) -> Result<(), ArchiveError> {
        let Some((base, metadata)) = listing.bases.last() else { return Ok(()) };
        let name = base.object_name(listing.number);
        let runs: Vec<&LogRun> = listing.runs().filter(|run| run.last >= base.serial).collect();
        let total_bytes = metadata.bytes.saturating_add(listing.bytes_from(base.serial));

        // Earlier results remain valid only for objects that are still listed and unchanged.
        let mut previous_objects = std::mem::take(&mut self.intact_objects);
        if self.timeline_id != timeline_id || self.base_name != name {
            self.timeline_id = timeline_id;
            self.base_name = name.clone();
            previous_objects.clear();
        }
        for current_metadata in runs.iter().map(|run| &run.metadata).chain([metadata]) {
            let entry = previous_objects.remove_entry(&current_metadata.name);
            self.intact_objects
                .extend(entry.filter(|(_, object)| object.metadata == *current_metadata));
        }

        if !self.intact_objects.contains_key(&metadata.name) {
            archive.check_base(timeline_id, &name, &|bytes| progress(bytes, total_bytes))?;
            self.record_intact(metadata, None);
        }

        let mut reader = LogReader::new(archive, listing);
        let mut previous_end: Option<(u64, HistoryMark)> = None;
        for run in runs {
            let expected_start = previous_end
                .filter(|(last_serial, _)| last_serial + 1 == run.first)
                .map(|(_, end)| end);
            let cached_marks =
                self.intact_objects.get(&run.metadata.name).and_then(|object| object.marks.clone());
            let end = match cached_marks {
                Some((start, end)) if expected_start.as_ref().is_none_or(|mark| *mark == start) => {
                    end
                }
                _ => {
                    let first_serial = run.first.max(base.serial);
                    let (start, mut end) =
                        read_marks(&mut reader, timeline_id, first_serial, expected_start)?;
                    for serial in first_serial + 1..=run.last {
                        (_, end) = read_marks(&mut reader, timeline_id, serial, Some(end))?;
                    }
                    self.record_intact(&run.metadata, Some((start, end.clone())));
                    progress(metadata.bytes.saturating_add(reader.bytes_read), total_bytes);
                    end
                }
            };
            previous_end = Some((run.last, end));
        }
        Ok(())
    }

    fn record_intact(
        &mut self,
        metadata: &ListedObject,
        marks: Option<(HistoryMark, HistoryMark)>,
    ) {
        self.read_count += 1;
        let object =
            IntactObject { metadata: metadata.clone(), read_number: self.read_count, marks };
        self.intact_objects.insert(metadata.name.clone(), object);
    }
}

/// Reads a log object that must start at `expected_start`, and returns its start and end.
fn read_marks(
    reader: &mut LogReader,
    timeline_id: u64,
    serial: u64,
    expected_start: Option<HistoryMark>,
) -> Result<(HistoryMark, HistoryMark), ArchiveError> {
    let object = reader.read(serial)?;
    if object.timeline_id != timeline_id || expected_start.is_some_and(|mark| mark != object.start)
    {
        return Err(ArchiveError::damaged(&object.name, "it does not continue the previous one"));
    }
    Ok((object.start, object.end))
}
