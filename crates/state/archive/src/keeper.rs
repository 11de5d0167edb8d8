//! Maintains a timeline so that it stays quick to restore and bounded in size.
//!
//! The keeper uploads base snapshots, merges log objects and enforces the retention period. It also
//! reads back the objects that a restore needs, and deletes history only while those are intact.
//!
//! Only the *active* member, which wrote the last log object, does this work. The work runs in
//! periodic maintenance passes, concurrently with the archiver, which never waits for them. The
//! ages of objects are measured on the store's clock, never on a member's.

use std::io::{self, Read as _, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use mainstay_env::{Clock, Disk};
use mainstay_types::limits::{ARCHIVE_MERGED_BYTES, RESTORE_CHUNK_BYTES};

use crate::archive::Archive;
use crate::archiver::TimelinePosition;
use crate::disk_file::{self, DiskFile};
use crate::error::ArchiveError;
use crate::health::ArchiveHealth;
use crate::listing::{
    LogScope, LogSegment, MEMBER_NAMES_MAX, TimelineListing, Verifications, originals_from,
};
use crate::names::{self, BaseSnapshotName};
use crate::read_back::ReadBackChecker;
use crate::replay::ReplayTarget;
use crate::retention::{Deleter, Retention};
use crate::source::{ArchiveSettings, ArchiveSource, DatabaseImage};
use crate::timeline::TimelineSet;

/// Interval between maintenance passes.
const MAINTENANCE_INTERVAL: Duration = Duration::from_mins(1);
/// Interval at which a passive member lists a healthy timeline in full.
const PASSIVE_LISTING_INTERVAL: Duration = Duration::from_mins(10);
/// Interval between maintenance passes while the timeline has no base snapshot or cannot be listed.
const FIRST_BASE_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before the next maintenance pass after the first failure to read the timeline back.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum delay between uploads of base snapshots while none of them can be read back.
const BASE_BACKOFF_MAX: Duration = Duration::from_hours(1);
/// A new base snapshot is due when the newest one reaches this age.
const BASE_INTERVAL_MS: u64 = 24 * 3_600_000;
/// A new base snapshot is also due when the log written since the last one has reached this size,
/// and is at least as large as that snapshot.
const BASE_LOG_BYTES: u64 = 256 << 20;
/// A new base snapshot is also due when the log since the last one consists of this many stored
/// objects, as it does if merging fails. A member could soon no longer hold their names.
const BASE_LOG_OBJECTS: usize = MEMBER_NAMES_MAX / 2;
/// Maximum time span of the log objects in one merged object.
const MERGED_SPAN_MS: u64 = 5 * 60_000;
/// Maximum number of log objects in one merged object.
const MERGED_OBJECTS_MAX: usize = 500;
/// Maximum number of log objects that one maintenance pass merges while it catches up.
const BACKLOG_OBJECTS_PER_PASS: usize = 10_000;
/// Number of objects after which a maintenance pass stops deleting those of one kind.
const DELETIONS_PER_PASS: u64 = 1000;
/// Number of leading bytes of the newest base snapshot that every maintenance pass downloads.
const BASE_PROBE_BYTES: u64 = 4 << 10;
/// Disk space that staging a base snapshot must leave free. It is capped at a tenth of the disk's
/// size and at four times the database's size.
const FREE_BYTES_MIN: u64 = 512 << 20;

/// A base snapshot that has been written to the staging file and is waiting to be uploaded.
struct StagedBaseSnapshot {
    timeline_id: u64,
    base: BaseSnapshotName,
    /// Monotonic time of the next upload attempt.
    next_attempt_at: Duration,
    /// Delay before retrying if the next attempt fails.
    backoff: Duration,
}

/// Whether a base snapshot is encrypted with all the keys that are used for new objects.
enum SnapshotEncryptionStatus {
    Current,
    Outdated,
}

/// The maintenance pass from which the next one is scheduled.
#[derive(Clone, Copy)]
struct MaintenancePass {
    timeline_id: u64,
    /// Monotonic start time. It is moved into the future to postpone the next pass.
    started_at: Duration,
}

/// What is kept of a listing between passes. The listing itself grows with the archive.
#[derive(Clone, Copy)]
struct ListingSummary {
    /// Monotonic time of the listing.
    listed_at: Duration,
    newest_base: Option<BaseSnapshotName>,
    verifications: Verifications,
    health: ArchiveHealth,
}

/// Delays the next base snapshot, so that a store that damages every upload is not flooded.
#[derive(Clone, Copy)]
struct UploadBackoff {
    /// The ID of the timeline and the base snapshot of the last upload.
    upload: (u64, BaseSnapshotName),
    /// Monotonic time of the last upload.
    uploaded_at: Duration,
    delay: Duration,
}

/// The state machine that maintains a timeline, driven by calls to [`ArchiveKeeper::step`].
pub struct ArchiveKeeper {
    archive: Archive,
    member: Arc<dyn ArchiveSource>,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    settings: ArchiveSettings,
    /// The local file to which a base snapshot is written before its upload. The database's read
    /// transaction therefore need not stay open during a slow upload.
    staging_path: PathBuf,
    staged_base: Option<StagedBaseSnapshot>,
    last_pass: Option<MaintenancePass>,
    /// What the last maintenance pass listed, unless that failed.
    listing_summary: Option<ListingSummary>,
    /// Whether this member was the archive's writer during the last maintenance pass.
    was_active: bool,
    /// The ID of the timeline that was last listed successfully.
    listed_timeline_id: u64,
    /// The limit of the restorable time according to the listing; `u64::MAX` if there is none.
    listed_until: u64,
    read_back: ReadBackChecker,
    /// The limit of the restorable time since a read-back failed; `u64::MAX` otherwise.
    readable_until: u64,
    /// Number of consecutive maintenance passes in which the read-back failed.
    failed_read_back_count: u32,
    /// Set from the upload of a base snapshot until one has been read back intact.
    base_backoff: Option<UploadBackoff>,
    /// The beginning of the newest base snapshot, which names its keys.
    base_header: Vec<u8>,
    /// The progress of deletions, since this member became the writer of its timeline.
    retention: Option<Retention>,
    has_conflict: bool,
}

impl ArchiveKeeper {
    /// Creates a keeper that stages base snapshots in the file `staging_path`, whose directory must
    /// exist.
    pub fn new(
        archive: Archive,
        member: Arc<dyn ArchiveSource>,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        settings: ArchiveSettings,
        staging_path: PathBuf,
    ) -> ArchiveKeeper {
        // Remove any file that an earlier process left. An error can be ignored here, because
        // staging the next base snapshot reports it.
        let _ = disk_file::remove_if_exists(&*disk, &staging_path);

        ArchiveKeeper {
            archive,
            member,
            disk,
            clock,
            settings,
            staging_path,
            staged_base: None,
            last_pass: None,
            listing_summary: None,
            was_active: false,
            listed_timeline_id: 0,
            listed_until: 0,
            read_back: ReadBackChecker::default(),
            readable_until: u64::MAX,
            failed_read_back_count: 0,
            base_backoff: None,
            base_header: Vec::new(),
            retention: None,
            has_conflict: false,
        }
    }

    /// Returns the ID of the timeline to which [`ArchiveKeeper::restorable_time_limit`] applies.
    pub fn timeline_id(&self) -> u64 {
        self.listed_timeline_id
    }

    /// Returns the upper limit of the timeline's restorable time, in Unix milliseconds.
    pub fn restorable_time_limit(&self) -> u64 {
        self.listed_until.min(self.readable_until)
    }

    /// Returns whether another timeline keeps a restore of the latest state from choosing this one.
    /// Only the active member checks that.
    pub fn has_conflict(&self) -> bool {
        self.has_conflict
    }

    /// Returns the times of base snapshots and verifications, as listed by the last maintenance
    /// pass.
    pub fn listed_health(&self) -> Option<ArchiveHealth> {
        self.listing_summary.map(|summary| summary.health)
    }

    /// Performs the maintenance that is due, given the archiver's current position.
    ///
    /// # Errors
    /// Fails if the store, the disk, the encryption keys or the member are unavailable, or if the
    /// timeline is not restorable. A later step retries.
    pub fn step(&mut self, position: &TimelinePosition) -> Result<(), ArchiveError> {
        if !position.is_confirmed {
            return Ok(());
        }

        // Run maintenance even if the upload fails, because it may free space in a full store.
        let upload_result = self.upload_base_snapshot(position);
        self.run_maintenance_pass(position).and(upload_result)
    }

    fn run_maintenance_pass(&mut self, position: &TimelinePosition) -> Result<(), ArchiveError> {
        let now = self.clock.now();
        let has_base_snapshot =
            self.listing_summary.is_some_and(|summary| summary.newest_base.is_some());
        let interval = if !has_base_snapshot {
            FIRST_BASE_INTERVAL
        } else if self.failed_read_back_count == 1 {
            RECHECK_INTERVAL
        } else {
            MAINTENANCE_INTERVAL
        };
        let has_run_recently = self.last_pass.is_some_and(|pass| {
            pass.timeline_id == position.timeline_id && now < pass.started_at + interval
        });
        let has_become_active = position.is_active && !self.was_active;
        if has_run_recently && !has_become_active {
            return Ok(());
        }

        self.last_pass =
            Some(MaintenancePass { timeline_id: position.timeline_id, started_at: now });
        let was_active = std::mem::replace(&mut self.was_active, position.is_active);
        if !position.is_active || position.timeline_id != self.listed_timeline_id {
            self.retention = None;
        }
        if !position.is_active && !was_active && self.is_timeline_still_healthy(position) {
            return Ok(());
        }

        let listing = self.refresh_listing(position)?;
        let location_result = self.archive.store.check_location();
        self.listed_timeline_id = position.timeline_id;
        self.listed_until =
            if location_result.is_ok() { listing.restorable_time_limit() } else { 0 };
        let health_result = match location_result {
            Err(error) => Err(ArchiveError::UnsafeLocation(error)),
            Ok(()) if listing.failure.is_some() => Err(ArchiveError::Unverified),
            Ok(()) => Ok(()),
        };

        if !position.is_active {
            // Discard earlier read-back results. Only the archive's writer reads objects back, and
            // monitoring prefers the restorable time that the writer reports.
            self.readable_until = u64::MAX;
            self.failed_read_back_count = 0;
            self.has_conflict = false;
            return health_result;
        }
        if !has_base_snapshot && !listing.bases.is_empty() {
            // A starting member may be waiting for this listing, so defer the slow read-back.
            self.last_pass = None;
            return health_result;
        }

        self.maintain_timeline(&listing, position).and(health_result)
    }

    /// Returns whether a passive member can skip a listing, because its last one is recent, found
    /// nothing wrong, and still has the right verification results and an existing base snapshot.
    /// The active member records any damage as a failed verification. After an error, the listing
    /// runs and reports it.
    fn is_timeline_still_healthy(&self, position: &TimelinePosition) -> bool {
        let Some(ListingSummary { listed_at, newest_base: Some(base), verifications, .. }) =
            self.listing_summary
        else {
            return false;
        };

        self.listed_timeline_id == position.timeline_id
            && self.listed_until == u64::MAX
            && self.clock.now() < listed_at + PASSIVE_LISTING_INTERVAL
            && self.archive.store.check_location().is_ok()
            && self.archive.exists(&base.object_name(position.timeline)).unwrap_or(false)
            && verifications.are_current(&self.archive, position.timeline).unwrap_or(false)
    }

    /// Runs the tasks of the active member. A failure of one does not keep the others from running.
    fn maintain_timeline(
        &mut self,
        listing: &TimelineListing,
        position: &TimelinePosition,
    ) -> Result<(), ArchiveError> {
        let timelines = self.archive.timelines();
        let is_only_timeline = timelines.is_ok_and(|numbers| numbers == [listing.number]);
        let conflict_result = self.check_conflict(listing, is_only_timeline);
        let check_result = self.check_restorable(listing, position);
        let needs_reencryption = matches!(
            check_result,
            Ok(SnapshotEncryptionStatus::Outdated)
                | Err(ArchiveError::Locked { is_access_denied: false, .. })
        );
        let snapshot_result =
            self.create_base_snapshot_if_due(listing, position, needs_reencryption);
        let merge_result = self.merge_log_objects(listing);
        let deletion_result =
            self.delete_unneeded_objects(listing, position, check_result.is_ok(), is_only_timeline);
        snapshot_result
            .and(check_result)
            .and(merge_result)
            .and(deletion_result)
            .and(conflict_result)
    }

    /// Applies `--archive-retention`. `is_intact` says whether the newest objects were read back.
    fn delete_unneeded_objects(
        &mut self,
        listing: &TimelineListing,
        position: &TimelinePosition,
        is_intact: bool,
        is_only_timeline: bool,
    ) -> Result<(), ArchiveError> {
        let period = self.settings.retention;
        if period.is_zero() {
            return Ok(());
        }
        let retention =
            self.retention.get_or_insert_with(|| Retention::new(position.timeline_id, period));
        let new_deleter = || Deleter::with_limit(&self.archive, DELETIONS_PER_PASS);

        // Delete old objects only if the newest ones are intact. They may otherwise be the last
        // good copy.
        let mut result = Ok(());
        if is_intact {
            result = retention.delete_expired_objects(listing, &mut new_deleter());
            if !is_only_timeline && self.listed_until == u64::MAX {
                result =
                    result.and(retention.delete_expired_timelines(listing, &mut new_deleter()));
            }
        }
        result.and(retention.delete_merged_originals(listing, &mut new_deleter()))
    }

    /// Records whether a restore of the latest state would fail to choose this timeline.
    fn check_conflict(
        &mut self,
        listing: &TimelineListing,
        is_only_timeline: bool,
    ) -> Result<(), ArchiveError> {
        // No restore can choose a timeline without a base, which its restorable time already shows.
        if listing.bases.is_empty() || is_only_timeline {
            self.has_conflict = false;
            return Ok(());
        }

        let mut timelines = TimelineSet::read_scope(&self.archive, LogScope::Latest)?;
        // A failure of the store, or to read this timeline, says nothing about the others.
        let is_inconclusive = |(number, error): &(u32, ArchiveError)| {
            *number == listing.number || (*number < listing.number && !error.is_permanent())
        };
        if let Some(index) = timelines.failures.iter().position(is_inconclusive) {
            let (_, error) = timelines.failures.swap_remove(index);
            return Err(error);
        }

        let choice = timelines.choose(ReplayTarget::Latest, None);
        self.has_conflict = !choice.is_ok_and(|timeline| timeline.listing.number == listing.number);
        Ok(())
    }

    /// Reads back what a restore needs, and limits the restorable time if that fails. Damage is
    /// recorded as a failed verification, which all members and tools see, and triggers a new base
    /// snapshot.
    fn check_restorable(
        &mut self,
        listing: &TimelineListing,
        position: &TimelinePosition,
    ) -> Result<SnapshotEncryptionStatus, ArchiveError> {
        let Some((base, metadata)) = listing.bases.last() else {
            return Ok(SnapshotEncryptionStatus::Current);
        };
        if listing.failure.is_some_and(|failure| failure.time >= metadata.created_at) {
            self.failed_read_back_count = 0;
            return Err(ArchiveError::Unverified);
        }

        self.read_back.schedule_scrub(self.clock.now());
        let result = self
            .read_back
            .check(&self.archive, listing, position.timeline_id, &|_, _| {})
            .and_then(|()| self.check_snapshot_encryption_keys(*base, position));
        let Err(error) = &result else {
            self.readable_until = u64::MAX;
            self.failed_read_back_count = 0;
            // If the listing lacks the last upload, another one right away would not help.
            self.base_backoff.take_if(
                |UploadBackoff { upload: (timeline_id, uploaded), .. }| {
                    *timeline_id != position.timeline_id || *uploaded <= *base
                },
            );
            return result;
        };

        let restorable_limit = if error.is_permanent() { 0 } else { position.complete_until };
        self.readable_until = self.readable_until.min(restorable_limit);
        self.failed_read_back_count = self.failed_read_back_count.saturating_add(1);
        if error.is_damage() {
            mainstay_events::emit!(
                self.archive.events,
                Archive,
                warn,
                error = %error,
                "the archive has a damaged object; a new base will be uploaded"
            );
            let name = listing.failure_name(self.clock.wall().as_millis() as u64, None);
            self.archive.create(&name, Bytes::new())?;
        }
        result
    }

    fn refresh_listing(
        &mut self,
        position: &TimelinePosition,
    ) -> Result<TimelineListing, ArchiveError> {
        let listed_at = self.clock.now();
        let is_same_timeline = self.listed_timeline_id == position.timeline_id;
        let previous = self.listing_summary.take().filter(|_| is_same_timeline);
        let previous_verifications = previous.map(|summary| summary.verifications);

        let result = TimelineListing::read(&self.archive, position.timeline, LogScope::Latest)
            .and_then(|mut listing| {
                let verifications =
                    listing.read_verifications(&self.archive, previous_verifications)?;
                Ok((listing, verifications))
            });
        if result.is_err() {
            // Without a listing, no later write is known to be restorable.
            self.listed_until = self.listed_until.min(position.complete_until);
        }
        let (mut listing, verifications) = result?;

        // Ignore objects past the end of the timeline. Such an object would be mistaken for the
        // newest base snapshot forever, or would make the log appear to have a gap.
        listing.bases.retain(|(base, _)| !position.is_active || base.index <= position.mark.index);
        listing.truncate(position.serial);
        let newest_base = listing.bases.last().map(|(base, _)| *base);
        if let Some(base) = newest_base {
            // The listing has started at the newest base snapshot, even if that is a stray object.
            let result = listing.extend_back_to(&self.archive, base.serial);
            result.inspect_err(|_| {
                self.listed_until = self.listed_until.min(position.complete_until)
            })?;
        }
        self.listing_summary = Some(ListingSummary {
            listed_at,
            newest_base,
            verifications,
            health: listing.health(),
        });
        Ok(listing)
    }

    fn create_base_snapshot_if_due(
        &mut self,
        listing: &TimelineListing,
        position: &TimelinePosition,
        needs_reencryption: bool,
    ) -> Result<(), ArchiveError> {
        let is_backing_off = self
            .base_backoff
            .is_some_and(|backoff| self.clock.now() < backoff.uploaded_at + backoff.delay);
        let is_snapshot_due = match listing.bases.last() {
            _ if self.staged_base.is_some() => false,
            None => true,
            // Wait for another log object, since two snapshots at one position could get the same
            // name.
            Some((base, _)) if base.serial > position.serial => false,
            Some(_) => !is_backing_off && (is_base_snapshot_due(listing) || needs_reencryption),
        };

        if is_snapshot_due {
            self.stage_base_snapshot(position)?;
        }
        self.upload_base_snapshot(position)
    }

    fn check_snapshot_encryption_keys(
        &mut self,
        base: BaseSnapshotName,
        position: &TimelinePosition,
    ) -> Result<SnapshotEncryptionStatus, ArchiveError> {
        let name = base.object_name(position.timeline);
        // The first bytes show that the store still serves the base snapshot. They also identify
        // it, because they include its name or a random key.
        let first_bytes = self.archive.read_start(&name, BASE_PROBE_BYTES)?;
        let is_cached = first_bytes.len() as u64 == BASE_PROBE_BYTES
            && self.base_header.starts_with(&first_bytes);
        if !is_cached {
            self.base_header = self.archive.download_snapshot_header(&name)?;
        }

        // Decrypt the header every time, because a key's secret may change under the same name.
        let header = &self.base_header;
        self.archive.decode_base_snapshot(position.timeline_id, &name, Box::new(&header[..]))?;

        let snapshot_key_names = self.archive.cipher.key_names_in(header);
        let current_key_names = self.archive.cipher.key_names().map_err(ArchiveError::Keys)?;
        let has_all_keys = current_key_names.iter().all(|key| snapshot_key_names.contains(key));
        Ok(if has_all_keys {
            SnapshotEncryptionStatus::Current
        } else {
            SnapshotEncryptionStatus::Outdated
        })
    }

    fn stage_base_snapshot(&mut self, position: &TimelinePosition) -> Result<(), ArchiveError> {
        let mut database = self.member.database()?;
        let checkpoint = self.member.latest_checkpoint();
        if checkpoint.index < database.index.0 || database.index.0 < position.mark.index {
            // The latest checkpoint is older than the database, or the database is older than the
            // archive. Both are temporary, so retry in the next step.
            self.last_pass = None;
            return Ok(());
        }

        // A replay from this snapshot starts at the next log object. It must not need the last one,
        // which may be encrypted with older keys.
        let index = database.index.0;
        let serial = position.serial + 1;
        let time = checkpoint.time.max(position.time);
        let base = BaseSnapshotName { index, serial, revision: checkpoint.revision, time };

        let name = base.object_name(position.timeline);
        let write_result =
            DiskFile::replace(&*self.disk, &self.staging_path).and_then(|mut file| {
                self.archive.encode_base_snapshot(
                    position.timeline_id,
                    &name,
                    &mut file,
                    &mut |writer| self.write_snapshot(&mut database, writer),
                )
            });
        if write_result.is_err() {
            let _ = disk_file::remove_if_exists(&*self.disk, &self.staging_path);
            // Back off, because a retry would read the whole database and probably fail again.
            let started_at = self.clock.now() + MAINTENANCE_INTERVAL;
            self.last_pass =
                Some(MaintenancePass { timeline_id: position.timeline_id, started_at });
        }
        write_result.map_err(ArchiveError::disk(&self.staging_path))?;

        self.staged_base = Some(StagedBaseSnapshot {
            timeline_id: position.timeline_id,
            base,
            next_attempt_at: Duration::ZERO,
            backoff: Duration::from_secs(1),
        });
        Ok(())
    }

    /// Writes a snapshot file: the database followed by its SHA-256 checksum.
    fn write_snapshot(
        &self,
        database: &mut DatabaseImage,
        writer: &mut dyn Write,
    ) -> io::Result<()> {
        let mut hasher = Context::new(&SHA256);
        let mut buffer = vec![0; RESTORE_CHUNK_BYTES];
        let mut remaining_bytes = database.len;

        while remaining_bytes > 0 {
            let disk_stats =
                self.disk.fs_stats(self.staging_path.parent().unwrap_or(&self.staging_path))?;
            if disk_stats.free < FREE_BYTES_MIN.min(disk_stats.total / 10).min(4 * database.len) {
                return Err(io::ErrorKind::StorageFull.into());
            }

            let chunk = &mut buffer[..remaining_bytes.min(RESTORE_CHUNK_BYTES as u64) as usize];
            database.reader.read_exact(chunk)?;
            hasher.update(chunk);
            writer.write_all(chunk)?;
            remaining_bytes -= chunk.len() as u64;
        }

        writer.write_all(hasher.finish().as_ref())
    }

    /// Uploads the staged base snapshot once its last entry is archived. Until then, the timeline
    /// could still be continued by another history, to which the snapshot does not belong.
    fn upload_base_snapshot(&mut self, position: &TimelinePosition) -> Result<(), ArchiveError> {
        let Some(StagedBaseSnapshot { timeline_id, base, next_attempt_at, backoff }) =
            self.staged_base
        else {
            return Ok(());
        };
        if timeline_id == position.timeline_id {
            if position.mark.index < base.index || self.clock.now() < next_attempt_at {
                return Ok(());
            }

            let name = base.object_name(position.timeline);
            let mut file = DiskFile::open(&*self.disk, &self.staging_path)
                .map_err(ArchiveError::disk(&self.staging_path))?;
            match self.archive.upload(&name, &mut file) {
                Err(error) if !error.is_name_taken() => {
                    let next_attempt_at = self.clock.now() + backoff;
                    let backoff = MAINTENANCE_INTERVAL.min(2 * backoff);
                    self.staged_base =
                        Some(StagedBaseSnapshot { timeline_id, base, next_attempt_at, backoff });
                    return Err(error);
                }
                _ => tracing::info!(%name, "uploaded a base of the archive"),
            }

            let delay =
                self.base_backoff.map_or(MAINTENANCE_INTERVAL, |previous| 2 * previous.delay);
            self.base_backoff = Some(UploadBackoff {
                upload: (timeline_id, base),
                uploaded_at: self.clock.now(),
                delay: delay.min(BASE_BACKOFF_MAX),
            });
        }

        self.staged_base = None;
        self.last_pass = None;
        disk_file::remove_if_exists(&*self.disk, &self.staging_path)
            .map_err(ArchiveError::disk(&self.staging_path))
    }

    /// Copies consecutive log objects into merged objects, so that a restore needs fewer requests.
    fn merge_log_objects(&self, listing: &TimelineListing) -> Result<(), ArchiveError> {
        if !listing.has_unlisted_originals {
            return self.merge_originals(listing.number, &listing.unmerged);
        }

        let originals = originals_from(&self.archive, listing.number, listing.merged_until);
        let mut backlog =
            originals.take(BACKLOG_OBJECTS_PER_PASS).collect::<Result<Vec<_>, _>>()?;
        let last_serial = listing.last_serial();
        backlog.retain(|original| Some(original.first) <= last_serial);
        listing.remove_merged_originals(&mut backlog);
        self.merge_originals(listing.number, &backlog)
    }

    /// Merges `originals`, except for the last ones, which may not fill a merged object yet.
    fn merge_originals(&self, timeline: u32, originals: &[LogSegment]) -> Result<(), ArchiveError> {
        let mut group_start = 0;
        let mut group_bytes = 0;
        for (index, next) in originals.iter().enumerate() {
            let group = &originals[group_start..index];
            if let (Some(oldest), Some(newest)) = (group.first(), group.last())
                && (group_bytes >= ARCHIVE_MERGED_BYTES
                    || group.len() >= MERGED_OBJECTS_MAX
                    || next.metadata.created_at
                        >= oldest.metadata.created_at.saturating_add(MERGED_SPAN_MS)
                    || next.first != newest.last + 1)
            {
                let merged_bytes = self.archive.download_and_merge(timeline, group)?;
                let name =
                    names::object_name(timeline, names::MERGED_DIR, &[oldest.first, newest.last]);
                if let Err(error) = self.archive.create(&name, merged_bytes)
                    && !error.is_name_taken()
                {
                    return Err(error);
                }
                group_start = index;
                group_bytes = 0;
            }

            group_bytes = next.metadata.bytes.saturating_add(group_bytes);
        }
        Ok(())
    }
}

fn is_base_snapshot_due(listing: &TimelineListing) -> bool {
    let Some((base, metadata)) = listing.bases.last() else { return true };
    let has_failed_verification = listing.failure.is_some_and(|failure| {
        (metadata.created_at..=listing.last_written_at()).contains(&failure.time)
    });

    let log_object_count = listing.segments().filter(|segment| segment.last >= base.serial).count();

    base.serial < listing.first_serial_after_last_gap()
        || log_object_count >= BASE_LOG_OBJECTS
        || has_failed_verification
        || listing.last_written_at().saturating_sub(metadata.created_at) >= BASE_INTERVAL_MS
        || listing.log_bytes_from(base.serial) >= BASE_LOG_BYTES.max(metadata.bytes)
}
