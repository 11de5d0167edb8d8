//! Keeps the archiver's position at the end of its timeline, which other members may extend.
//!
//! Stores charge over ten times as much for a listing as for a download. While all is well, members
//! therefore ask for objects by name. Such an answer is only ever used as evidence that the
//! timeline is growing: a member lists it before it takes over.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Archiver, HistoryMatch, TIMELINES_MAX, TimelinePosition};
use crate::error::ArchiveError;
use crate::listing::{LogScope, TimelineListing, list_originals};
use crate::log_reader::LogReader;
use crate::names;
use crate::object_decoder::EntryData;

/// Interval between scans of all timelines.
const SCAN_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum number of log objects that a passive member skips without a listing.
const FOLLOWED_OBJECTS_MAX: u64 = 1 << 16;

/// When a scan of all timelines started, according to both clocks.
#[derive(Clone, Copy)]
pub(super) struct ScanTime {
    monotonic: Duration,
    wall: Duration,
}

impl Archiver {
    /// Moves the position of a passive member to the last object, if that can be found by name and
    /// continues its history. Everything else, including errors, is left to a listing.
    pub(super) fn follow_writer(&mut self) {
        let Some(TimelinePosition { timeline, serial, .. }) = self.position else { return };
        self.last_request_at = self.clock.now();

        let exists = |offset| {
            let name = names::object_name(timeline, names::LOG_DIR, &[serial + offset]);
            self.archive.read_start(&name, 1).is_ok()
        };
        let count = count_consecutive(self.followed_object_count, exists);
        if count == 0 {
            return;
        }
        self.followed_object_count = count;

        let listing = TimelineListing { number: timeline, ..TimelineListing::default() };
        let mut reader = LogReader::new(&self.archive, &listing, EntryData::Discard);
        if let Ok(object) = reader.read(serial + count)
            && matches!(self.compare_with_wal(&object), Ok(HistoryMatch::Same))
        {
            self.set_position(self.position_after(&object, timeline, serial + count));
        }
    }

    pub(super) fn is_scan_due(&self) -> bool {
        !self.has_scanned_within(SCAN_INTERVAL)
    }

    fn has_scanned_within(&self, period: Duration) -> bool {
        // The monotonic clock stops while a machine is suspended. Without a new scan, a writer
        // that was suspended for an hour could recreate an object that was merged and deleted.
        self.last_scan.is_some_and(|scan| {
            self.clock.now() - scan.monotonic < period
                && self.clock.wall().abs_diff(scan.wall) < period
        })
    }

    /// Finds where this member's timeline ends, and whether a newer one continues its history.
    pub(super) fn scan_timelines(&mut self) -> Result<(), ArchiveError> {
        let Some(TimelinePosition { timeline, serial, .. }) = self.position else { return Ok(()) };
        let scan_start = ScanTime { monotonic: self.clock.now(), wall: self.clock.wall() };

        // A member that has been writing without a pause learns of another writer from its next
        // upload, because nothing that recent is deleted.
        let has_kept_writing = self.is_writing() && self.has_scanned_within(2 * SCAN_INTERVAL);
        if !self.archive.exists(&names::object_name(timeline, names::LOG_DIR, &[serial]))? {
            let listing = TimelineListing::read(&self.archive, timeline, LogScope::Latest)?;
            self.continue_timeline(listing)?;
        } else if !has_kept_writing {
            self.refresh_position()?;
        }

        let mut newer_timeline_ends = BTreeMap::new();
        let newest_numbers = self.archive.timelines()?.into_iter().rev().take(TIMELINES_MAX);
        for number in newest_numbers.filter(|number| *number > timeline) {
            let mut listing = TimelineListing::read(&self.archive, number, LogScope::Latest)?;
            let Some(serial) = listing.last_serial() else { continue };

            // If two timelines contain the same history, the newer one is continued.
            if self.newer_timeline_ends.get(&number) != Some(&serial) {
                match self.try_adopt_timeline(&mut listing) {
                    Ok(HistoryMatch::Same) => break,
                    Ok(_) => {}
                    // Stay on the current timeline. The next scan retries.
                    Err(_) => continue,
                }
            }
            newer_timeline_ends.insert(number, serial);
        }

        self.newer_timeline_ends = newer_timeline_ends;
        self.last_scan = Some(scan_start);
        Ok(())
    }

    /// Moves the position to the end of the timeline, according to a listing.
    pub(super) fn refresh_position(&mut self) -> Result<(), ArchiveError> {
        let Some(position) = &self.position else { return Ok(()) };
        self.last_request_at = self.clock.now();
        let log_objects = list_originals(&self.archive, position.timeline, position.serial)?;
        if position.is_confirmed
            && matches!(&log_objects[..], [only] if only.first == position.serial)
        {
            return Ok(());
        }

        self.continue_timeline(TimelineListing {
            number: position.timeline,
            unmerged: log_objects,
            ..TimelineListing::default()
        })
    }

    fn continue_timeline(&mut self, mut listing: TimelineListing) -> Result<(), ArchiveError> {
        match self.try_adopt_timeline(&mut listing)? {
            HistoryMatch::Same => {}
            HistoryMatch::AheadOfWal => {
                if let Some(position) = &mut self.position {
                    position.is_active = false;
                }
            }
            HistoryMatch::Different | HistoryMatch::Unknown(_) | HistoryMatch::Locked => {
                self.reset_position()
            }
        }
        Ok(())
    }
}

/// Returns the last of the offsets 1, 2, … that `exists`, or 0. It takes one call if there is none,
/// and three if `guess` is right.
fn count_consecutive(guess: u64, exists: impl Fn(u64) -> bool) -> u64 {
    if !exists(1) {
        return 0;
    }

    let mut found = 1;
    let mut missing = guess.max(2);
    let mut step = 1;
    while missing <= FOLLOWED_OBJECTS_MAX && exists(missing) {
        found = missing;
        missing += step;
        step *= 2;
    }

    while found + 1 < missing {
        let middle = found.midpoint(missing);
        if exists(middle) {
            found = middle;
        } else {
            missing = middle;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_objects_are_counted_whatever_the_guess() {
        for guess in 0..20 {
            for count in 0..100 {
                assert_eq!(count_consecutive(guess, |offset| offset <= count), count);
            }
        }
    }

    #[test]
    fn counting_ends_if_store_claims_to_have_every_object() {
        assert!(count_consecutive(1, |_| true) <= 2 * FOLLOWED_OBJECTS_MAX);
    }
}
