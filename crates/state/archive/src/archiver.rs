//! Writes a member's committed entries to the archive as log objects.
//!
//! Every member runs an archiver, and the one that wrote the last object is *active*. The others
//! are *passive*: they contact the store only when their entries are overdue, and take over only if
//! those entries are indeed missing. The store creates each serial number at most once, so two
//! writers can never fork a timeline.
//!
//! A member may continue a timeline only if it has the same history. To check this, it compares the
//! [`HistoryMark`] at the end of the timeline with one computed from its own WAL. That fingerprint
//! includes the hash of the *witness*, which is the last entry that has a request ID.
//!
//! # Invariants
//!
//! - The entries that are archived or compared are consecutive, and stay within the requested range
//!   of applied entries. The WAL reader reports a gap on the disk as an error.
//! - A new object directly follows the confirmed end of this member's timeline, so a write never
//!   moves the position backwards.
//!
//! Reading the store may move the position anywhere, because objects can be lost or replaced.

mod following;
mod succession;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_apply::entry::without_credentials;
use mainstay_env::{Clock, Rng};
use mainstay_raft::Entry;
use mainstay_types::Index;
use mainstay_types::limits::{ARCHIVE_CHECKPOINTS_MAX, ARCHIVE_OBJECT_BYTES};
use mainstay_wal::convert::entry_to_pb;

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::listing::{LogEnd, LogScope, TimelineListing};
use crate::log_reader::LogReader;
use crate::names;
use crate::object::{FORMAT_VERSION, HistoryMark, LogObject, TimelineCause};
use crate::object_decoder::EntryData;
use crate::source::{ArchiveCheckpoint, ArchiveSettings, ArchiveSource, ArchiveSourceError};
use following::ScanTime;

/// Interval at which an idle cluster writes an empty log object to advance its restorable time.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time, on top of `--archive-interval`, that a running cluster goes without writing a log
/// object, even if it is idle and another member has to take over.
pub const ARCHIVE_SILENCE_MAX: Duration = Duration::from_secs(20);
/// If this member cannot decrypt a timeline, it starts a new one only after the timeline has not
/// grown for this long. The writer may simply have received a new encryption key first.
const MISSING_KEY_DELAY: Duration = Duration::from_mins(2);
/// Delay, on top of `--archive-interval`, after which the member with the lowest ID takes over.
const TAKEOVER_DELAY: Duration = Duration::from_secs(1);
/// Additional takeover delay for each member with a lower ID.
const TAKEOVER_DELAY_PER_RANK: Duration = Duration::from_secs(2);
/// Interval between searches for a timeline, while another member may still be writing one.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// Delay before rereading a log object that another member may have overwritten.
const REREAD_DELAY: Duration = Duration::from_secs(1);
/// Largest backward clock step that is compensated. A larger step means the old time was wrong.
const CLOCK_STEP_MS_MAX: u64 = 24 * 3_600_000;
/// When a timeline starts, this many preceding entries are searched for one with a request ID.
const WITNESS_LOOKBACK: u64 = 64;
/// Maximum number of timelines that an archiver examines, starting with the newest.
const TIMELINES_MAX: usize = 16;

/// What every log object says about the beginning of its timeline.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct TimelineOrigin {
    /// See [`LogObject::cause`].
    cause: i32,
    /// See [`LogObject::lacks_timelines_until`].
    lacks_timelines_until: u32,
}

/// The end of the timeline that contains this member's history.
#[derive(Clone, Debug, PartialEq)]
pub struct TimelinePosition {
    /// The timeline's number, which is also the name of its directory.
    pub timeline: u32,
    /// Whether this member wrote the last object.
    pub is_active: bool,
    /// Random ID shared by all objects of the timeline.
    pub timeline_id: u64,
    /// Serial number of the last object.
    pub(crate) serial: u64,
    pub(crate) mark: HistoryMark,
    origin: TimelineOrigin,
    /// Whether the last object has entries.
    has_entries: bool,
    /// False while the last object must be reread, because a concurrent write may have replaced it.
    pub(crate) is_confirmed: bool,
    /// Upper bound on the times of all archived entries, even if the clock has since stepped back.
    pub(crate) time: u64,
    /// The timeline contains every write acknowledged before this time, in Unix milliseconds.
    pub complete_until: u64,
}

impl TimelinePosition {
    /// Returns the first index that the WAL must retain to continue the timeline from here.
    pub fn first_required_index(&self) -> Index {
        Index(if self.mark.witness > 0 { self.mark.witness } else { self.mark.index })
    }

    /// Asserts that writing one object can lead from `previous` to this position.
    fn assert_follows(&self, previous: Option<&TimelinePosition>) {
        let is_successor = previous.is_some_and(|previous| {
            previous.is_confirmed
                && self.timeline_id == previous.timeline_id
                && self.serial == previous.serial + 1
                && self.mark.index >= previous.mark.index
        });
        assert!(
            is_successor,
            "a log object must follow the confirmed end of its timeline: {self:?} follows \
             {previous:?}"
        );
    }
}

/// The result of comparing the end of a timeline with the local WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HistoryMatch {
    Same,
    Different,
    /// The WAL no longer reaches back to the end of the timeline, which has this index.
    Unknown(u64),
    /// The timeline ends at an entry that has not been written to the local WAL yet.
    AheadOfWal,
    /// No local key decrypts the last object, or the store denies access to it.
    Locked,
}

/// A checkpoint whose entries have not been archived yet.
#[derive(Clone, Copy)]
struct PendingCheckpoint {
    checkpoint: ArchiveCheckpoint,
    /// Monotonic time at which the archiver collected the checkpoint.
    collected_at: Duration,
}

/// The end of a timeline that this member cannot decrypt.
struct UndecryptableTimelineEnd {
    timeline: u32,
    serial: u64,
    /// Monotonic time at which the timeline was first seen to end here.
    first_seen_at: Duration,
}

/// How far other members have written the timelines that may contain this member's history.
struct ObservedProgress {
    /// The last index and serial number of each timeline. They are only compared for changes.
    timeline_ends: Vec<u64>,
    /// Monotonic time at which `timeline_ends` last changed.
    unchanged_since: Duration,
}

/// The state machine that writes log objects, driven by calls to [`Archiver::step`].
pub struct Archiver {
    archive: Archive,
    member: Arc<dyn ArchiveSource>,
    clock: Arc<dyn Clock>,
    settings: ArchiveSettings,
    /// Random ID of this process. The IDs of the timelines that it starts are derived from it.
    writer_id: u64,
    position: Option<TimelinePosition>,
    /// An object whose creation the store has not confirmed, and the position after it.
    pending_object: Option<(Bytes, TimelinePosition)>,
    /// The checkpoints after `position`, oldest first.
    pending_checkpoints: VecDeque<PendingCheckpoint>,
    /// Monotonic time at which the archiver last tried to write or list its timeline.
    last_request_at: Duration,
    /// Monotonic time at which the position last moved.
    last_progress_at: Duration,
    /// Whether to write the next object without waiting for `--archive-interval`.
    should_write_immediately: bool,
    last_scan: Option<ScanTime>,
    /// How many log objects the writer had added when this member last followed it.
    followed_object_count: u64,
    /// The newest checkpoint that has been archived.
    archived_checkpoint: ArchiveCheckpoint,
    /// Monotonic time before which no request is made.
    paused_until: Duration,
    /// Set while this member waits to see whether another one is still writing a timeline.
    watched_progress: Option<ObservedProgress>,
    /// An index permanently missing from the WAL. Timelines that end before it cannot be continued.
    lost_index: u64,
    /// The last serial number of every newer timeline, as of the last scan.
    newer_timeline_ends: BTreeMap<u32, u64>,
    undecryptable_end: Option<UndecryptableTimelineEnd>,
    /// The timeline of the most recent position, or 0 if there has been none.
    last_timeline: u32,
    is_stopping: bool,
    /// Whether the member was restored from the archive and has not served any client yet.
    pub is_unserved: bool,
}

impl Archiver {
    /// Creates an archiver. The member must have published its attributes since startup.
    pub fn new(
        archive: Archive,
        member: Arc<dyn ArchiveSource>,
        clock: Arc<dyn Clock>,
        settings: ArchiveSettings,
        rng: &mut dyn Rng,
    ) -> Archiver {
        let now = clock.now();
        Archiver {
            archive,
            member,
            clock,
            settings,
            writer_id: rng.next_u64(),
            position: None,
            pending_object: None,
            pending_checkpoints: VecDeque::new(),
            last_request_at: now,
            last_progress_at: now,
            should_write_immediately: true,
            last_scan: None,
            followed_object_count: 0,
            archived_checkpoint: ArchiveCheckpoint::default(),
            paused_until: Duration::ZERO,
            watched_progress: None,
            lost_index: 0,
            newer_timeline_ends: BTreeMap::new(),
            undecryptable_end: None,
            last_timeline: 0,
            is_stopping: false,
            is_unserved: false,
        }
    }

    /// Returns the end of this member's timeline, once it is known.
    pub fn position(&self) -> Option<&TimelinePosition> {
        self.position.as_ref()
    }

    /// Returns whether this member is active and has written recently. Recency matters because a
    /// member that cannot reach the store does not learn that another one has taken over.
    pub fn is_writing(&self) -> bool {
        let has_written_recently =
            self.clock.now() - self.last_progress_at < self.settings.interval + 2 * IDLE_INTERVAL;
        has_written_recently && self.position.as_ref().is_some_and(|position| position.is_active)
    }

    /// Performs the work that is due, and returns whether to call this again immediately.
    ///
    /// # Errors
    /// Fails if the store, the encryption keys or the member are unavailable. A later step retries.
    pub fn step(&mut self) -> Result<bool, ArchiveError> {
        self.collect_checkpoints();
        if self.clock.now() < self.paused_until && !self.is_stopping {
            return Ok(false);
        }

        let Some(position) = &self.position else {
            self.find_or_start_timeline()?;
            return Ok(self.position.is_some());
        };
        if !position.is_confirmed {
            self.refresh_position()?;
            return Ok(self.position.as_ref().is_some_and(|position| position.is_confirmed));
        }
        if !self.is_next_write_due() {
            return Ok(false);
        }

        if self.is_passive() && !self.should_write_immediately {
            self.follow_writer();
            if !self.is_takeover_due(self.member.takeover_rank()) {
                return Ok(false);
            }
        }

        let is_scan_due = self.is_scan_due();
        if is_scan_due {
            self.scan_timelines()?;
        }

        let was_write_forced = std::mem::take(&mut self.should_write_immediately);
        if self.is_stopping && !self.has_final_object() {
            // The scan has found the remaining entries in the archive.
            return Ok(false);
        }
        if self.is_passive() && !was_write_forced {
            if !is_scan_due {
                self.refresh_position()?;
            }
            if !self.is_takeover_due(self.member.takeover_rank()) {
                return Ok(false);
            }
        }

        self.write_next_object()?;
        Ok(self.should_write_immediately)
    }

    /// Archives all applied entries, and returns whether none remain. A member that is shutting
    /// down calls this instead of [`Archiver::step`].
    ///
    /// # Errors
    /// Fails for the same reasons as [`Archiver::step`].
    pub fn finish(&mut self) -> Result<bool, ArchiveError> {
        self.is_stopping = true;
        self.collect_checkpoints();

        if self.has_final_object() {
            self.should_write_immediately = true;
            while self.step()? {}
        }

        Ok(self.pending_checkpoints.is_empty())
    }

    /// Returns whether a stopping member has anything to write.
    fn has_final_object(&self) -> bool {
        // In a single-member cluster, write a final object even if it is empty. It proves that
        // nothing else was committed before the shutdown.
        !self.pending_checkpoints.is_empty() || self.member.member_count() == 1
    }

    fn is_passive(&self) -> bool {
        self.position.as_ref().is_some_and(|position| !position.is_active)
    }

    fn collect_checkpoints(&mut self) {
        let now = self.clock.now();
        let archived_index = self.position.as_ref().map_or(0, |position| position.mark.index);
        let checkpoints =
            self.member.take_checkpoints().into_iter().chain([self.member.latest_checkpoint()]);

        for checkpoint in checkpoints {
            if checkpoint.index <= archived_index {
                self.archived_checkpoint = checkpoint;
                continue;
            }
            match self.pending_checkpoints.back_mut().map(|pending| &mut pending.checkpoint) {
                Some(newest) if checkpoint.index == newest.index => *newest = checkpoint,
                Some(newest) if checkpoint.index < newest.index => {}
                _ => self
                    .pending_checkpoints
                    .push_back(PendingCheckpoint { checkpoint, collected_at: now }),
            }
        }

        if self.pending_checkpoints.len() > ARCHIVE_CHECKPOINTS_MAX {
            downsample_checkpoints(&mut self.pending_checkpoints);
        }
    }

    fn is_next_write_due(&self) -> bool {
        let Some(position) = &self.position else { return false };
        let now = self.clock.now();
        let interval = self.settings.interval;
        let has_interval_elapsed = now - self.last_request_at >= interval;
        if !position.is_active {
            return self.should_write_immediately
                || (has_interval_elapsed && self.is_takeover_due(self.member.takeover_rank()));
        }

        // An empty object shortly after the last write proves that no other write followed.
        let idle_interval = if position.has_entries { interval } else { IDLE_INTERVAL };
        let has_work =
            !self.pending_checkpoints.is_empty() || now - self.last_progress_at >= idle_interval;
        self.should_write_immediately || (has_interval_elapsed && has_work)
    }

    /// Returns whether the next object is so late that a member should take over as the writer.
    /// `rank` is the number of members with a lower ID, which get to try first.
    fn is_takeover_due(&self, rank: u32) -> bool {
        let delay = self.settings.interval + TAKEOVER_DELAY + TAKEOVER_DELAY_PER_RANK * rank;
        let due_at = self
            .pending_checkpoints
            .front()
            .map_or(self.last_progress_at + IDLE_INTERVAL, |pending| pending.collected_at);
        self.clock.now() >= due_at + delay
    }

    /// Finds the timeline that contains this member's history, or starts a new one.
    fn find_or_start_timeline(&mut self) -> Result<(), ArchiveError> {
        self.archive.check_conditional_writes()?;
        let mut timelines = self.archive.timelines()?;
        // A directory may exist before its first object does. Ignore it, so that members which
        // start a timeline concurrently compete for the same name.
        if let Some(last_number) = timelines.last()
            && self.archive.is_empty(*last_number)?
        {
            timelines.pop();
        }

        let mut cause =
            if timelines.is_empty() { TimelineCause::First } else { TimelineCause::OtherHistory };
        let mut timeline_ends = Vec::new();
        let mut undecryptable_listing = None;
        let mut newer_timeline_start = None;
        for number in timelines.iter().rev().take(TIMELINES_MAX) {
            let mut listing = TimelineListing::read(&self.archive, *number, LogScope::Latest)?;
            let is_newest = Some(number) == timelines.last();
            let is_superseded = *number != self.last_timeline
                && Some(listing.last_written_at()) < newer_timeline_start;
            newer_timeline_start = newer_timeline_start.max(listing.first_written_at());

            match self.try_adopt_timeline(&mut listing) {
                Ok(HistoryMatch::Same | HistoryMatch::AheadOfWal) => return Ok(()),
                Ok(HistoryMatch::Unknown(index)) => {
                    // Report a gap only for the newest timeline. The WAL is not expected to reach
                    // back to older ones.
                    if is_newest {
                        cause = TimelineCause::Gap;
                    }
                    // A writer that adds only empty objects while entries are missing is not making
                    // progress. So track the serial number only if the timeline has all applied
                    // entries.
                    let has_all_applied_entries = index >= self.member.latest_checkpoint().index;
                    let serial =
                        listing.last_serial().filter(|_| has_all_applied_entries).unwrap_or(0);
                    timeline_ends.extend([index, serial]);
                }
                Ok(HistoryMatch::Locked) if is_newest || *number == self.last_timeline => {
                    undecryptable_listing = Some(listing)
                }
                Ok(HistoryMatch::Different | HistoryMatch::Locked) => {}
                Err(ArchiveError::Store { .. } | ArchiveError::Keys(_)) if is_superseded => {}
                Err(error) => return Err(error),
            }
        }

        if let Some(listing) = undecryptable_listing {
            self.check_missing_key_timeout(listing)?;
        }

        // Do not start a new timeline while another member keeps writing an existing one. The end
        // of that timeline will eventually be in the local WAL, where it can be compared.
        let now = self.clock.now();
        let max_write_gap = self.settings.interval + ARCHIVE_SILENCE_MAX;
        if !timeline_ends.is_empty() && self.member.member_count() > 1 {
            self.watched_progress.take_if(|progress| progress.timeline_ends != timeline_ends);
            let progress = self
                .watched_progress
                .get_or_insert(ObservedProgress { timeline_ends, unchanged_since: now });
            if now - progress.unchanged_since < max_write_gap {
                self.paused_until = now + SEARCH_INTERVAL;
                return Ok(());
            }
        }

        let Some(number) =
            timelines.last().map_or(Some(1), |last_number| last_number.checked_add(1))
        else {
            return Err(ArchiveError::damaged("the archive", "it has the highest timeline number"));
        };
        let lacks_timelines_until = self.find_lacking_timeline(&timelines)?;
        self.start_timeline(number, TimelineOrigin { cause: cause.into(), lacks_timelines_until })
    }

    /// Moves the position to the end of a timeline, if it contains this member's history.
    fn try_adopt_timeline(
        &mut self,
        listing: &mut TimelineListing,
    ) -> Result<HistoryMatch, ArchiveError> {
        let result = listing.find_end(&self.archive).and_then(|end| match end {
            Some(LogEnd { damage: Some(error), .. }) => Err(error),
            end => Ok(end),
        });
        let end = match result {
            Err(ArchiveError::Locked { .. }) => return Ok(HistoryMatch::Locked),
            Err(error) if error.is_permanent() => {
                mainstay_events::emit!(
                    self.archive.events,
                    Archive,
                    warn,
                    error = %error,
                    "this member cannot continue a timeline of the archive"
                );
                return Ok(HistoryMatch::Different);
            }
            result => result?,
        };

        let Some(LogEnd { serial, object, .. }) = end else { return Ok(HistoryMatch::Different) };
        let history_match = self.compare_with_wal(&object)?;
        if history_match == HistoryMatch::Same {
            self.set_position(self.position_after(&object, listing.number, serial));
        }
        Ok(history_match)
    }

    /// Fails while another member may still be writing this timeline with an unknown key.
    fn check_missing_key_timeout(&mut self, listing: TimelineListing) -> Result<(), ArchiveError> {
        let now = self.clock.now();
        let timeline = listing.number;
        let serial = listing.last_serial().unwrap_or(0);
        self.undecryptable_end.take_if(|end| end.timeline != timeline || end.serial != serial);

        if self.member.member_count() > 1 {
            let end = self.undecryptable_end.get_or_insert(UndecryptableTimelineEnd {
                timeline,
                serial,
                first_seen_at: now,
            });
            if now - end.first_seen_at < MISSING_KEY_DELAY {
                // Read the object again, to return an error that names the key if it is still
                // missing.
                LogReader::new(&self.archive, &listing, EntryData::Discard).read(serial)?;
            }
        }
        Ok(())
    }

    /// Checks whether the local WAL has the same history as the timeline that ends with `object`.
    fn compare_with_wal(&self, object: &LogObject) -> Result<HistoryMatch, ArchiveError> {
        let end = &object.end;
        if object.cluster != self.settings.cluster.0 {
            return Ok(HistoryMatch::Different);
        }
        if end.index < self.lost_index {
            return Ok(HistoryMatch::Unknown(end.index));
        }
        if end.index > self.member.latest_checkpoint().index {
            self.member.catch_up()?;
            if end.index > self.member.latest_checkpoint().index {
                return Ok(HistoryMatch::Different);
            }
        }

        // Compute the local history's fingerprint, starting at the last entry with a request ID. If
        // the current position already includes that entry, start from the position instead.
        let known_mark = self
            .position
            .as_ref()
            .map(|position| &position.mark)
            .filter(|mark| mark.digest == end.digest && mark.index <= end.index);
        let mut mark = match known_mark {
            Some(mark) => mark.clone(),
            None if end.witness == 0 => return Ok(HistoryMatch::Unknown(end.index)),
            None => HistoryMark {
                index: end.witness.min(end.index).saturating_sub(1),
                ..HistoryMark::default()
            },
        };

        while mark.index < end.index {
            match self.read_entries(Index(mark.index + 1), Index(end.index)) {
                Ok(entries) if entries.is_empty() => return Ok(HistoryMatch::AheadOfWal),
                Ok(entries) => mark.advance(&entries),
                Err(error) if are_entries_lost(&error) => {
                    return Ok(HistoryMatch::Unknown(end.index));
                }
                Err(error) => return Err(error.into()),
            }
        }

        Ok(if mark == *end { HistoryMatch::Same } else { HistoryMatch::Different })
    }

    /// Reads as many of the applied entries in `first..=last` as fit into one object.
    fn read_entries(&self, first: Index, last: Index) -> Result<Vec<Entry>, ArchiveSourceError> {
        let entries = self.member.entries(first, last, ARCHIVE_OBJECT_BYTES)?;
        let mut expected_indexes = first.0..=last.0;
        for (position, entry) in entries.iter().enumerate() {
            let expected_index = expected_indexes.next();
            assert!(
                Some(entry.index.0) == expected_index,
                "archived entries must be consecutive and applied: entry {} is at position \
                 {position} of {first}..={last}",
                entry.index
            );
        }
        Ok(entries)
    }

    /// Creates the first object of a timeline, which has no entries.
    fn start_timeline(
        &mut self,
        timeline: u32,
        origin: TimelineOrigin,
    ) -> Result<(), ArchiveError> {
        let now_ms = self.clock.wall().as_millis() as u64;
        // A partitioned member must not present its stale state as the newest timeline.
        self.member.catch_up()?;
        let checkpoint = self.member.latest_checkpoint();
        let Some(mark) = self.compute_history_mark(checkpoint.index)? else { return Ok(()) };

        let timeline_id = self.writer_id ^ u64::from(timeline);
        let name = names::object_name(timeline, names::LOG_DIR, &[0]);
        let mut object = self.new_empty_object(name, timeline_id, origin, mark, checkpoint);
        object.start_complete_until = now_ms;
        match self.archive.create(&object.name, self.archive.encode(&object)?) {
            Err(error) if error.is_name_taken() => return Ok(()),
            result => result?,
        }

        mainstay_events::emit!(
            self.archive.events,
            Archive,
            info,
            timeline = timeline,
            index = checkpoint.index,
            cause = ?object.cause(),
            "started a new timeline in the archive"
        );

        self.set_position(self.position_after(&object, timeline, 0));
        self.should_write_immediately = false;
        self.schedule_reread();
        Ok(())
    }

    /// Makes the archiver reread its last object before building on it. Some stores accept two
    /// concurrent creations of the same name, and keep the later one.
    fn schedule_reread(&mut self) {
        if self.member.member_count() > 1 && !self.is_stopping {
            if let Some(position) = &mut self.position {
                position.is_confirmed = false;
            }
            self.paused_until = self.clock.now() + REREAD_DELAY;
        }
    }

    /// Returns the history's fingerprint at `index`, or `None` if the WAL lacks that entry so far.
    fn compute_history_mark(&self, index: u64) -> Result<Option<HistoryMark>, ArchiveError> {
        // If no entry with a request ID is found, the writer ID remains as the digest. Only this
        // process can then recognize the fingerprint.
        let digest = self.writer_id.to_be_bytes().to_vec();
        let mut mark = HistoryMark { index, digest, ..HistoryMark::default() };

        let mut next_index = index.saturating_sub(WITNESS_LOOKBACK).max(1);
        while next_index <= index {
            match self.read_entries(Index(next_index), Index(index)) {
                Ok(entries) if entries.is_empty() => return Ok(None),
                Ok(entries) => {
                    mark.advance(&entries);
                    next_index = mark.index + 1;
                }
                // The WAL starts at a later snapshot. Halve the lookback to reach it in few reads.
                Err(error) if are_entries_lost(&error) => {
                    next_index += (index - next_index) / 2 + 1;
                    mark = HistoryMark { index, digest: mark.digest, ..HistoryMark::default() };
                }
                Err(error) => return Err(error.into()),
            }
        }

        Ok(Some(mark))
    }

    fn reset_position(&mut self) {
        self.position = None;
        self.pending_object = None;
        self.should_write_immediately = true;
    }

    /// Creates the next log object. A failed attempt is retried with the same bytes.
    fn write_next_object(&mut self) -> Result<(), ArchiveError> {
        self.last_request_at = self.clock.now();
        if self.pending_object.is_none() {
            self.pending_object = self.build_next_object()?;
        }
        let Some((stored_bytes, next_position)) = self.pending_object.clone() else {
            return Ok(());
        };

        next_position.assert_follows(self.position.as_ref());
        let name =
            names::object_name(next_position.timeline, names::LOG_DIR, &[next_position.serial]);
        match self.archive.create(&name, stored_bytes) {
            Err(error) if error.is_name_taken() => return self.refresh_position(),
            result => result?,
        }

        // After a stall or a takeover, another member may have written the same object.
        let has_stalled = self.is_takeover_due(0)
            && self.clock.now() - self.last_progress_at >= self.settings.interval + TAKEOVER_DELAY;
        let may_have_raced = has_stalled || self.is_passive();
        self.set_position(next_position);
        if may_have_raced {
            self.schedule_reread();
        }

        // Write again immediately if entries from before this request are still pending. That
        // happens if the object was full, or was built before a store outage.
        self.should_write_immediately = self
            .pending_checkpoints
            .front()
            .is_some_and(|pending| pending.collected_at <= self.last_request_at);
        Ok(())
    }

    /// Returns the encoded next object and the position after it, or `None` if none can be built.
    fn build_next_object(&mut self) -> Result<Option<(Bytes, TimelinePosition)>, ArchiveError> {
        let Some(position) = self.position.clone() else { return Ok(None) };
        let now_ms = self.clock.wall().as_millis() as u64;
        if self.pending_checkpoints.is_empty() {
            // An empty object asserts that nothing new was committed, which a quorum must confirm.
            self.member.catch_up()?;
            self.collect_checkpoints();
        }

        let name = names::object_name(position.timeline, names::LOG_DIR, &[position.serial + 1]);
        let upper_bound = ArchiveCheckpoint { time: now_ms, ..self.member.latest_checkpoint() };
        let mut object = self.new_empty_object(
            name,
            position.timeline_id,
            position.origin,
            position.mark,
            upper_bound,
        );
        let ArchiveCheckpoint { index: archived_index, complete_until, .. } =
            self.archived_checkpoint;
        object.start_complete_until = if self.pending_checkpoints.is_empty() {
            now_ms
        } else if archived_index <= object.start.index && complete_until > 0 {
            complete_until
        } else {
            position.complete_until
        };

        if let Some(PendingCheckpoint { checkpoint: newest, .. }) = self.pending_checkpoints.back()
        {
            let first_index = Index(object.start.index + 1);
            let last_index = Index(newest.index);
            let entries = match self.read_entries(first_index, last_index) {
                Ok(entries) if entries.is_empty() => return Ok(None),
                Err(error) if are_entries_lost(&error) => {
                    mainstay_events::emit!(
                        self.archive.events,
                        Archive,
                        warn,
                        index = first_index.0,
                        "the log no longer has the next entry for the archive"
                    );
                    self.lost_index = first_index.0;
                    self.reset_position();
                    return Ok(None);
                }
                result => result?,
            };

            object.end.advance(&entries);
            object.entries =
                entries.into_iter().map(|entry| entry_to_pb(&without_credentials(entry))).collect();

            let end_index = object.end.index;
            let mut checkpoints = self.pending_checkpoints.iter().map(|pending| pending.checkpoint);
            object.checkpoints = checkpoints
                .clone()
                .take_while(|checkpoint| checkpoint.index <= end_index)
                .collect();
            object.bound =
                checkpoints.find(|checkpoint| checkpoint.index >= end_index).unwrap_or(*newest);
        } else if upper_bound.index != object.end.index {
            return Ok(None);
        }

        let next_position = self.position_after(&object, position.timeline, position.serial + 1);
        Ok(Some((self.archive.encode(&object)?, next_position)))
    }

    fn new_empty_object(
        &self,
        name: String,
        timeline_id: u64,
        origin: TimelineOrigin,
        mark: HistoryMark,
        bound: ArchiveCheckpoint,
    ) -> LogObject {
        LogObject {
            format: FORMAT_VERSION,
            name,
            timeline_id,
            cause: origin.cause,
            lacks_timelines_until: origin.lacks_timelines_until,
            cluster: self.settings.cluster.0,
            writer: self.writer_id,
            is_stopping: self.is_stopping,
            is_unserved: self.is_unserved,
            options: self.settings.state_machine_options.into(),
            start: mark.clone(),
            end: mark,
            bound,
            ..LogObject::default()
        }
    }

    fn position_after(&self, object: &LogObject, timeline: u32, serial: u64) -> TimelinePosition {
        // A stopping member only flushes its remaining entries, and does not take over.
        let remains_active =
            object.is_stopping && self.position.as_ref().is_some_and(|position| position.is_active);
        let previous_time = self.position.as_ref().map_or(0, |position| position.time);
        let has_clock_stepped_back =
            (1..CLOCK_STEP_MS_MAX).contains(&previous_time.saturating_sub(object.bound.time));

        TimelinePosition {
            timeline,
            is_active: object.writer == self.writer_id || remains_active,
            timeline_id: object.timeline_id,
            serial,
            mark: object.end.clone(),
            origin: TimelineOrigin {
                cause: object.cause,
                lacks_timelines_until: object.lacks_timelines_until,
            },
            has_entries: !object.entries.is_empty(),
            is_confirmed: true,
            time: if has_clock_stepped_back { previous_time } else { object.bound.time },
            complete_until: object.complete_until(),
        }
    }

    fn set_position(&mut self, position: TimelinePosition) {
        self.last_timeline = position.timeline;
        let is_archived =
            |pending: &mut PendingCheckpoint| pending.checkpoint.index <= position.mark.index;
        while let Some(pending) = self.pending_checkpoints.pop_front_if(is_archived) {
            self.archived_checkpoint = pending.checkpoint;
        }

        // An unchanged position is not progress. It occurs when an unrelated object in the store
        // makes the member reread the same last object.
        if self.position.as_ref() != Some(&position) {
            self.last_progress_at = self.clock.now();
        }

        self.position = Some(position);
        self.pending_object = None;
        self.watched_progress = None;
    }
}

/// Keeps only the last checkpoint in each time slot, doubling the slot length until enough space
/// is free. This gives the start of an outage the same resolution as its end.
fn downsample_checkpoints(checkpoints: &mut VecDeque<PendingCheckpoint>) {
    for shift in 1..u64::BITS {
        let time_slot = |pending: &PendingCheckpoint| pending.checkpoint.time >> shift;
        let mut candidates = checkpoints.iter().peekable();
        let mut retained_checkpoints = VecDeque::new();
        while let Some(candidate) = candidates.next() {
            if candidates.peek().is_none_or(|next| time_slot(next) != time_slot(candidate)) {
                retained_checkpoints.push_back(*candidate);
            }
        }

        *checkpoints = retained_checkpoints;
        if checkpoints.len() <= ARCHIVE_CHECKPOINTS_MAX * 3 / 4 {
            return;
        }
    }
}

/// Returns whether the error means that the WAL will never provide the requested entries.
fn are_entries_lost(error: &ArchiveSourceError) -> bool {
    use mainstay_wal::WalError::{Corrupt, Missing, StartsAfterSnapshot};
    matches!(
        error,
        ArchiveSourceError::Log(StartsAfterSnapshot { .. } | Missing { .. } | Corrupt { .. })
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "a log object must follow the confirmed end of its timeline")]
    fn log_object_that_skips_serial_number_panics() {
        let position_at = |serial| TimelinePosition {
            timeline: 1,
            is_active: true,
            timeline_id: 7,
            serial,
            mark: HistoryMark::default(),
            origin: TimelineOrigin::default(),
            has_entries: false,
            is_confirmed: true,
            time: 0,
            complete_until: 0,
        };
        position_at(5).assert_follows(Some(&position_at(3)));
    }

    #[test]
    fn downsampled_checkpoints_stay_under_one_second_apart_in_long_outage() {
        let mut checkpoints = VecDeque::new();
        for index in 0..720_000 {
            let checkpoint =
                ArchiveCheckpoint { index, time: index * 10, ..ArchiveCheckpoint::default() };
            checkpoints.push_back(PendingCheckpoint { checkpoint, collected_at: Duration::ZERO });
            if checkpoints.len() > ARCHIVE_CHECKPOINTS_MAX {
                downsample_checkpoints(&mut checkpoints);
            }
        }

        let mut times = vec![0];
        times.extend(checkpoints.iter().map(|pending| pending.checkpoint.time));
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] < 1000));
        assert_eq!(times.last(), Some(&7_199_990));
    }
}
