//! Keeps a local database up to date with an archive (`--archive-follow`).

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mainstay_env::{Clock, Disk, OpenMode};
use prost::Message as _;

use crate::archive::Archive;
use crate::disk_file::{self, DiskFile};
use crate::error::ArchiveError;
use crate::listing::LogScope;
use crate::object::TimelineCause;
use crate::replay::{
    ArchiveReplay, ReplayCursor, ReplayError, ReplayProgress, ReplayTarget, candidate_bases,
    download_base_snapshot,
};
use crate::timeline::{Timeline, choose_newest_timeline, last_written_at};

/// Interval between scans of all timelines.
const SCAN_INTERVAL: Duration = Duration::from_mins(1);
/// How long the followed timeline must keep growing after a newer one has stopped, for example
/// after a recovery drill, before the newer one no longer counts as a conflict.
const CONFLICT_MARGIN_MS: u64 = 120_000;
const DB_FILE: &str = "db";
/// Temporary name of the database while a base snapshot is being loaded.
const NEW_DB_FILE: &str = "db.new";
/// Stores the [`ReplayCursor`]. It is written after the database, so it may lag after a crash.
const CURSOR_FILE: &str = "place";

/// A damaged log object at which the replay has stopped.
struct DamagedObject {
    name: String,
    reason: String,
}

/// The state machine that follows an archive, driven by calls to [`Standby::step`].
pub struct Standby {
    archive: Archive,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    directory: PathBuf,
    replay: Option<ArchiveReplay>,
    /// Set until a newer base snapshot lets the standby skip the damaged object.
    damage: Option<DamagedObject>,
    /// Whether the next log object is damaged, locked or missing.
    is_stuck: bool,
    last_scan_at: Option<Duration>,
    last_arrival: Duration,
    highest_revision: i64,
    has_conflict: bool,
}

impl Standby {
    /// Creates a standby that resumes from any database in `directory`. Does not contact the store.
    pub fn new(
        archive: Archive,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        directory: &Path,
    ) -> Standby {
        let mut standby = Standby {
            last_arrival: clock.now(),
            archive,
            disk,
            clock,
            directory: directory.to_owned(),
            replay: None,
            damage: None,
            is_stuck: false,
            last_scan_at: None,
            highest_revision: 0,
            has_conflict: false,
        };

        if let Err(error) = standby.resume() {
            tracing::warn!(%error, "the standby is reloading a base");
        }
        standby
    }

    /// Returns the replayed state, or `None` until a base snapshot has been loaded.
    pub fn replay(&self) -> Option<&ArchiveReplay> {
        self.replay.as_ref()
    }

    /// Consumes the standby, and returns its state and the highest revision seen in any timeline.
    pub fn into_replay(self) -> Option<(ArchiveReplay, i64)> {
        let replay = self.replay?;
        let highest_revision = self.highest_revision.max(replay.checkpoint().revision);
        Some((replay, highest_revision))
    }

    /// Returns the monotonic time at which the last log object arrived.
    pub fn last_arrival(&self) -> Duration {
        self.last_arrival
    }

    /// Returns whether a timeline that the standby does not follow may contain later writes.
    pub fn has_conflict(&self) -> bool {
        self.has_conflict
    }

    /// Makes the next step scan all timelines.
    pub fn request_scan(&mut self) {
        self.last_scan_at = None;
    }

    /// Applies newly archived entries, and makes them durable.
    ///
    /// # Errors
    /// Fails on a store or disk error, or if an object is damaged. A later step retries.
    pub fn step(&mut self) -> Result<(), ReplayError> {
        if self.replay.is_none()
            || self
                .last_scan_at
                .is_none_or(|scan_time| self.clock.now() >= scan_time + SCAN_INTERVAL)
        {
            self.scan_timelines()?;
        }
        if let Some(DamagedObject { name, reason }) = &self.damage {
            return Err(ArchiveError::damaged(name, reason).into());
        }

        let Some(replay) = &mut self.replay else { return Ok(()) };
        let previous_cursor = replay.cursor();
        let result = replay.catch_up(&self.archive);
        self.is_stuck = matches!(result, Err(ReplayError::Broken { .. }));

        if let Err(ReplayError::Broken { error, .. }) = &result
            && let ArchiveError::Damaged { name, reason } = &**error
        {
            self.damage = Some(DamagedObject { name: name.clone(), reason: reason.clone() });
        } else if let cursor = replay.cursor()
            && cursor != previous_cursor
        {
            replay.state_machine().backend().commit()?;
            self.last_arrival = self.clock.now();
            self.save_cursor(cursor)?;
        }
        result
    }

    /// Chooses the timeline to follow, and loads its newest base snapshot if the log cannot be
    /// followed.
    fn scan_timelines(&mut self) -> Result<(), ReplayError> {
        let cursor = self.replay.as_ref().map(ArchiveReplay::cursor);
        let empty_archive_error = || ReplayError::NotCovered(ReplayTarget::Latest, Vec::new());
        let timeline = if let Some(cursor) = cursor {
            let Some(mut timeline) = self.find_timeline_to_follow(cursor)? else {
                self.has_conflict = self.detect_conflict(cursor.timeline)?;
                return Err(ReplayError::TimelineGone(cursor.timeline));
            };
            if timeline.listing.number == cursor.timeline {
                timeline.listing.extend_back_to(&self.archive, cursor.serial)?;
            }
            timeline
        } else {
            let (timeline, highest_revision) =
                choose_newest_timeline(&self.archive)?.ok_or_else(empty_archive_error)?;
            self.highest_revision = highest_revision;
            timeline
        };
        let base = timeline.newest_base().expect("only timelines with a base are chosen");

        let can_keep_database = |cursor: ReplayCursor| {
            let is_log_usable =
                !self.is_stuck && cursor.serial >= timeline.listing.first_serial_after_last_gap();
            cursor.timeline_id == timeline.last_object.timeline_id
                && (is_log_usable || base.serial <= cursor.serial)
        };
        if !cursor.is_some_and(can_keep_database) {
            self.load_base_snapshot(&timeline)?;
        }

        let number = timeline.listing.number;
        if let Some(replay) = &mut self.replay {
            replay.set_listing(&self.archive, timeline.listing)?;
        }
        self.has_conflict = self.detect_conflict(number)?;
        self.last_scan_at = Some(self.clock.now());
        Ok(())
    }

    /// Returns the cursor's timeline, or the newest one that continues its history after a gap.
    fn find_timeline_to_follow(
        &mut self,
        cursor: ReplayCursor,
    ) -> Result<Option<Timeline>, ArchiveError> {
        let mut newest_timeline = None;
        let mut is_same_history = true;
        for number in
            self.archive.timelines()?.into_iter().filter(|number| *number >= cursor.timeline)
        {
            let timeline = match Timeline::read_scope(&self.archive, number, LogScope::Latest) {
                Err(error) if error.is_permanent() && number > cursor.timeline => None,
                result => result?,
            };
            let Some(timeline) = timeline else { continue };

            let last_object = &timeline.last_object;
            self.highest_revision = self.highest_revision.max(last_object.bound.revision);
            is_same_history &= last_object.timeline_id == cursor.timeline_id
                || (last_object.cause() == TimelineCause::Gap
                    && last_object.cluster == cursor.cluster);
            if is_same_history && timeline.newest_base().is_some() {
                newest_timeline = Some(timeline);
            }
        }
        Ok(newest_timeline)
    }

    /// Returns whether another timeline may contain later writes than the followed one.
    fn detect_conflict(&self, followed: u32) -> Result<bool, ArchiveError> {
        let mut other_timelines_written_at = 0;
        for number in self.archive.timelines()?.into_iter().filter(|number| *number != followed) {
            let margin_ms = if number > followed { CONFLICT_MARGIN_MS } else { 0 };
            let written_at = last_written_at(&self.archive, number)?;
            if written_at > 0 {
                other_timelines_written_at =
                    other_timelines_written_at.max(written_at.saturating_add(margin_ms));
            }
        }

        // List the followed timeline last, so that slow requests cannot make it look stale.
        Ok(other_timelines_written_at > 0
            && other_timelines_written_at > last_written_at(&self.archive, followed)?)
    }

    /// Replaces the database with the newest base snapshot of a timeline.
    fn load_base_snapshot(&mut self, timeline: &Timeline) -> Result<(), ReplayError> {
        let db_path = self.directory.join(DB_FILE);
        let new_db_path = self.directory.join(NEW_DB_FILE);
        let cursor_path = self.directory.join(CURSOR_FILE);
        let disk = Arc::clone(&self.disk);

        let had_database = self.replay.is_some();
        let cursor = match self.build_database(timeline, &new_db_path) {
            Ok(cursor) => cursor,
            Err(error) => {
                if had_database && self.replay.is_none() {
                    self.resume()?;
                }
                return Err(error);
            }
        };

        // Remove the old cursor first, so that a crash cannot pair it with the new database.
        let replace_database = || {
            disk.open(&new_db_path, OpenMode::ReadWrite)?.sync()?;
            disk_file::remove_if_exists(&*disk, &cursor_path)?;
            disk.sync_dir(&self.directory)?;
            disk.rename(&new_db_path, &db_path)?;
            disk.sync_dir(&self.directory)
        };
        replace_database().map_err(ArchiveError::disk(&db_path))?;

        self.save_cursor(cursor)?;
        tracing::info!(timeline = cursor.timeline, "the standby has loaded a base");
        self.resume()
    }

    /// Writes the newest base snapshot of a timeline to `path`, and returns its cursor. Closes the
    /// current database once the download is known to be intact.
    fn build_database(
        &mut self,
        timeline: &Timeline,
        path: &Path,
    ) -> Result<ReplayCursor, ReplayError> {
        let archive = &self.archive;
        let disk = &self.disk;
        let target = ReplayTarget::Latest;
        let ignore_progress: ReplayProgress = Arc::new(|_, _| {});

        let replay = if self.replay.is_none() {
            ArchiveReplay::start(archive, timeline, target, disk, path, &ignore_progress)?
        } else {
            // Falling back to an older base snapshot would take the standby back in time.
            let Some(base) = candidate_bases(&timeline.listing, target).next() else {
                return Err(ReplayError::NotCovered(target, vec![timeline.describe()]));
            };
            download_base_snapshot(archive, timeline, base, &**disk, path, &ignore_progress)?;

            // The memory that suffices for a member may not hold two key indexes.
            self.replay = None;
            self.damage = None;
            self.is_stuck = false;
            ArchiveReplay::from_download(archive, timeline, base, disk, path, &ignore_progress)?
        };

        let cursor = replay.cursor();
        replay.close()?;
        Ok(cursor)
    }

    fn save_cursor(&self, cursor: ReplayCursor) -> Result<(), ArchiveError> {
        let path = self.directory.join(CURSOR_FILE);
        let temp_path = path.with_extension("new");
        let write_atomically = || {
            let mut file = DiskFile::replace(&*self.disk, &temp_path)?;
            file.write_all(&cursor.encode_to_vec())?;
            file.file.sync()?;
            self.disk.rename(&temp_path, &path)?;
            self.disk.sync_dir(&self.directory)
        };
        write_atomically().map_err(ArchiveError::disk(&path))
    }

    fn resume(&mut self) -> Result<(), ReplayError> {
        let path = self.directory.join(CURSOR_FILE);
        let mut bytes = Vec::new();
        match DiskFile::open(&*self.disk, &path).and_then(|mut file| file.read_to_end(&mut bytes)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            result => result.map_err(ArchiveError::disk(&path))?,
        };

        let cursor = ReplayCursor::decode(&bytes[..])
            .map_err(|error| ArchiveError::disk(&path)(error.into()))?;
        let db_path = self.directory.join(DB_FILE);
        self.replay = Some(ArchiveReplay::resume(&self.archive, cursor, &self.disk, &db_path)?);
        Ok(())
    }
}
