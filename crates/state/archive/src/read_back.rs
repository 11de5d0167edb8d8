//! Reads back the objects needed to restore the latest state, and verifies their checksums.
//!
//! This needs no disk space and applies no entries, so it cannot detect a base snapshot that
//! differs from the log. That requires a test restore (`verify.rs`). To find silent corruption,
//! unchanged objects are also reread at a low rate, which is called *scrubbing*.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::listing::{LogSegment, TimelineListing};
use crate::log_reader::LogReader;
use crate::object::HistoryMark;
use crate::object_decoder::EntryData;
use crate::store::ListedObject;

/// Average rate at which unchanged objects are reread. It is low because stores charge for
/// downloads: this is 11 GB a month.
const SCRUB_BYTES_PER_MINUTE: u64 = 256 << 10;
/// Smaller objects are charged this size against the scrub rate, to limit the number of requests.
const SCRUB_OBJECT_BYTES_MIN: u64 = 32 << 10;
const MINUTE: Duration = Duration::from_mins(1);

/// The positions in the history at which a stretch of the log starts and ends.
#[derive(Clone)]
struct HistorySpan {
    start: HistoryMark,
    end: HistoryMark,
}

/// An object that was found intact.
struct IntactObject {
    metadata: ListedObject,
    /// Orders the objects by the time of their last read.
    read_number: u64,
    /// The history that a log object covers, or `None` for a base snapshot.
    span: Option<HistorySpan>,
}

/// Remembers which objects are intact, so that a repeated check reads only new and changed ones.
#[derive(Default)]
pub(crate) struct ReadBackChecker {
    /// The timeline and base snapshot for which `intact_objects` is valid.
    timeline_id: u64,
    base_name: String,
    intact_objects: BTreeMap<String, IntactObject>,
    read_count: u64,
    /// Monotonic time since which the allowance for rereading has not been spent.
    scrub_saved_since: Option<Duration>,
}

impl ReadBackChecker {
    /// Forgets the least recently read objects at a limited rate, so that
    /// [`ReadBackChecker::check`] also finds damage that changes neither the size nor the time of
    /// an object.
    pub(crate) fn schedule_scrub(&mut self, now: Duration) {
        let saved_since = self.scrub_saved_since.get_or_insert(now);
        while let Some(oldest_object) =
            self.intact_objects.values().min_by_key(|object| object.read_number)
        {
            let ListedObject { name, bytes, .. } = oldest_object.metadata.clone();
            let minutes = bytes.max(SCRUB_OBJECT_BYTES_MIN) as f64 / SCRUB_BYTES_PER_MINUTE as f64;
            let cost = MINUTE.mul_f64(minutes);

            // An object waits until the allowance covers it. A long pause saves no more than that.
            *saved_since = now.saturating_sub(cost + MINUTE).max(*saved_since);
            if *saved_since + cost > now {
                return;
            }
            *saved_since += cost;
            self.intact_objects.remove(&name);
        }
    }

    /// Checks the newest base snapshot and the listed log objects after it. Missing objects are
    /// handled by [`TimelineListing::restorable_time_limit`]. `on_progress` receives the bytes read
    /// and the expected total.
    pub(crate) fn check(
        &mut self,
        archive: &Archive,
        listing: &TimelineListing,
        timeline_id: u64,
        on_progress: &dyn Fn(u64, u64),
    ) -> Result<(), ArchiveError> {
        let Some((base, metadata)) = listing.bases.last() else { return Ok(()) };
        let name = base.object_name(listing.number);
        let segments: Vec<&LogSegment> =
            listing.segments().filter(|segment| segment.last >= base.serial).collect();
        let total_bytes = metadata.bytes.saturating_add(listing.log_bytes_from(base.serial));

        // Earlier results remain valid only for objects that are still listed and unchanged.
        let mut previous_objects = std::mem::take(&mut self.intact_objects);
        if self.timeline_id != timeline_id || self.base_name != name {
            self.timeline_id = timeline_id;
            self.base_name = name.clone();
            previous_objects.clear();
        }
        for current_metadata in segments.iter().map(|segment| &segment.metadata).chain([metadata]) {
            let entry = previous_objects.remove_entry(&current_metadata.name);
            self.intact_objects
                .extend(entry.filter(|(_, object)| object.metadata == *current_metadata));
        }

        if !self.intact_objects.contains_key(&metadata.name) {
            archive.check_base_snapshot(timeline_id, &name, &|bytes| {
                on_progress(bytes, total_bytes)
            })?;
            self.record_intact(metadata, None);
        }

        let mut reader = LogReader::new(archive, listing, EntryData::Discard);
        let mut previous_end: Option<(u64, HistoryMark)> = None;
        for segment in segments {
            let expected_start = previous_end
                .filter(|(last_serial, _)| last_serial + 1 == segment.first)
                .map(|(_, end)| end);
            let cached_span = self
                .intact_objects
                .get(&segment.metadata.name)
                .and_then(|object| object.span.clone());
            let end = match cached_span {
                Some(HistorySpan { start, end })
                    if expected_start.as_ref().is_none_or(|mark| *mark == start) =>
                {
                    end
                }
                _ => {
                    let first_serial = segment.first.max(base.serial);
                    let HistorySpan { start, mut end } =
                        read_history_span(&mut reader, timeline_id, first_serial, expected_start)?;
                    for serial in first_serial + 1..=segment.last {
                        end = read_history_span(&mut reader, timeline_id, serial, Some(end))?.end;
                    }
                    self.record_intact(
                        &segment.metadata,
                        Some(HistorySpan { start, end: end.clone() }),
                    );
                    on_progress(metadata.bytes.saturating_add(reader.bytes_read), total_bytes);
                    end
                }
            };
            previous_end = Some((segment.last, end));
        }
        Ok(())
    }

    fn record_intact(&mut self, metadata: &ListedObject, span: Option<HistorySpan>) {
        self.read_count += 1;
        let object =
            IntactObject { metadata: metadata.clone(), read_number: self.read_count, span };
        self.intact_objects.insert(metadata.name.clone(), object);
    }
}

/// Reads a log object that must start at `expected_start`, and returns its start and end.
fn read_history_span(
    reader: &mut LogReader,
    timeline_id: u64,
    serial: u64,
    expected_start: Option<HistoryMark>,
) -> Result<HistorySpan, ArchiveError> {
    let object = reader.read(serial)?;
    if object.timeline_id != timeline_id || expected_start.is_some_and(|mark| mark != object.start)
    {
        return Err(ArchiveError::damaged(&object.name, "it does not continue the previous one"));
    }
    Ok(HistorySpan { start: object.start, end: object.end })
}
