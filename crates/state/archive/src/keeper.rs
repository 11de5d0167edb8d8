//! Maintains a timeline so that it stays quick to restore and bounded in size.
//!
//! The keeper uploads bases, merges log objects and enforces the retention period. It also reads
//! back the objects that a restore needs, and deletes history only while those are intact.
//!
//! Only the active member does this work. It runs concurrently with the archiver, which never waits
//! for it. The ages of objects are measured on the store's clock, never on a member's.

use std::io::{self, Read as _, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use mainstay_env::{Clock, Disk};
use mainstay_types::limits::{ARCHIVE_MERGED_BYTES, RESTORE_CHUNK_BYTES};

use crate::archive::{Archive, merge_objects};
use crate::archiver::TimelinePosition;
use crate::disk_file::{self, DiskFile};
use crate::error::ArchiveError;
use crate::listing::{LogReader, TimelineListing};
use crate::member::{ArchiveSettings, ArchiveSource, DatabaseImage};
use crate::names::{self, BaseName, FailedVerification};
use crate::read_back::ReadBackChecker;
use crate::store::ListedObject;

/// Interval between maintenance rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between rounds while the timeline has no base or cannot be listed.
const FIRST_BASE_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before the next round after the first failure to read the timeline back.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum time between two bases while none of them can be read back.
const BASE_BACKOFF_MAX: Duration = Duration::from_secs(3600);
/// A new base is due when the newest one reaches this age.
const BASE_INTERVAL_MS: u64 = 24 * 3_600_000;
/// A new base is also due when the log after the newest one reaches both this size and the base's.
const BASE_LOG_BYTES: u64 = 256 << 20;
/// Maximum time span of the log objects in one merged object.
const MERGED_SPAN_MS: u64 = 5 * 60_000;
/// How long the original log objects are kept after merging, so that readers with an old listing
/// and stalled writers still find them.
const ORIGINAL_RETENTION_MS: u64 = 3_600_000;
/// Maximum number of objects that one round deletes from a timeline.
const DELETIONS_PER_ROUND: usize = 1000;
/// Disk space that staging a base must leave free. It is capped at a tenth of the disk's size and
/// at four times the database's size.
const FREE_BYTES_MIN: u64 = 512 << 20;

/// A base that has been written to the staging file and is waiting to be uploaded.
struct StagedBase {
    timeline_id: u64,
    base: BaseName,
    /// Monotonic time of the next upload attempt.
    next_attempt_at: Duration,
    /// Delay before retrying if the next attempt fails.
    backoff: Duration,
}

/// Whether a base is encrypted with all the keys that are used for new objects.
enum BaseKeyStatus {
    Current,
    Outdated,
}

/// The state machine that maintains a timeline, driven by calls to [`ArchiveKeeper::step`].
pub struct ArchiveKeeper {
    archive: Archive,
    member: Arc<dyn ArchiveSource>,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    settings: ArchiveSettings,
    /// The local file in which a base is staged. The database is pinned only while it is written.
    staging_path: PathBuf,
    staged_base: Option<StagedBase>,
    /// Timeline ID and monotonic time of the last round.
    last_round: Option<(u64, Duration)>,
    /// The objects of the timeline as of the last round.
    listing: Option<TimelineListing>,
    /// Whether this member was the active one at the last round.
    was_active: bool,
    /// The ID of the timeline that was last listed successfully.
    listed_timeline_id: u64,
    /// The limit of the restorable time according to the listing; `u64::MAX` if there is none.
    listed_until: u64,
    read_back: ReadBackChecker,
    /// The limit of the restorable time since a read-back failed; `u64::MAX` otherwise.
    readable_until: u64,
    /// Number of consecutive rounds in which the read-back failed.
    failed_checks: u32,
    /// Until an uploaded base has been read back: the monotonic time of the upload, and the delay
    /// before the next one. A store that damages every base must not be flooded with new ones.
    base_backoff: Option<(Duration, Duration)>,
    /// The base at the start of the retention period, and whether it is damaged.
    retention_base: Option<(ListedObject, bool)>,
}

impl ArchiveKeeper {
    /// Creates a keeper that stages bases in the file `staging_path`, whose directory must exist.
    pub fn new(
        archive: Archive,
        member: Arc<dyn ArchiveSource>,
        (disk, clock): (Arc<dyn Disk>, Arc<dyn Clock>),
        settings: ArchiveSettings,
        staging_path: PathBuf,
    ) -> ArchiveKeeper {
        // An earlier process may have left the file. Disk errors resurface with the next base.
        let _ = disk_file::remove_if_exists(&*disk, &staging_path);

        ArchiveKeeper {
            archive,
            member,
            disk,
            clock,
            settings,
            staging_path,
            staged_base: None,
            last_round: None,
            listing: None,
            was_active: false,
            listed_timeline_id: 0,
            listed_until: 0,
            read_back: ReadBackChecker::default(),
            readable_until: u64::MAX,
            failed_checks: 0,
            base_backoff: None,
            retention_base: None,
        }
    }

    /// Returns a timeline ID and the upper limit of its restorable time, in Unix milliseconds.
    pub fn restorable_max(&self) -> (u64, u64) {
        (self.listed_timeline_id, self.listed_until.min(self.readable_until))
    }

    /// Returns the objects of the timeline as of the last maintenance round.
    pub fn listing(&self) -> Option<&TimelineListing> {
        self.listing.as_ref()
    }

    /// Performs the maintenance that is due, given the archiver's current position.
    ///
    /// # Errors
    /// Fails if the store, the disk, the encryption keys or the member are unavailable, or if the
    /// timeline is not restorable. A later step retries.
    pub fn step(&mut self, position: &TimelinePosition) -> Result<(), ArchiveError> {
        if !position.is_settled {
            return Ok(());
        }

        // Run the round even if the upload fails, because it may free space in a full store.
        let upload_result = self.upload_base(position);
        self.run_round(position).and(upload_result)
    }

    fn run_round(&mut self, position: &TimelinePosition) -> Result<(), ArchiveError> {
        let now = self.clock.now();
        let has_base = self.listing.as_ref().is_some_and(|listing| !listing.bases.is_empty());
        let interval = if !has_base {
            FIRST_BASE_INTERVAL
        } else if self.failed_checks == 1 {
            RECHECK_INTERVAL
        } else {
            ROUND_INTERVAL
        };
        let has_run_recently = self.last_round.is_some_and(|(timeline_id, started_at)| {
            timeline_id == position.timeline_id && now < started_at + interval
        });
        let has_become_active = position.is_active && !self.was_active;
        if has_run_recently && !has_become_active {
            return Ok(());
        }

        self.last_round = Some((position.timeline_id, now));
        self.was_active = position.is_active;

        let listing = self.refresh_listing(position)?;
        let location_result = self.archive.store.check_location();
        self.listed_timeline_id = position.timeline_id;
        self.listed_until = if location_result.is_ok() { listing.restorable_max() } else { 0 };
        let health = match location_result {
            Err(error) => Err(ArchiveError::UnsafeLocation(error)),
            Ok(()) if listing.failure.is_some() => Err(ArchiveError::Unverified),
            Ok(()) => Ok(()),
        };

        if !position.is_active {
            // Only the active member reads objects back, and monitoring prefers its result.
            self.readable_until = u64::MAX;
            self.failed_checks = 0;
            return health;
        }
        if !has_base && !listing.bases.is_empty() {
            // A starting member may be waiting for this listing, so defer the slow read-back.
            self.last_round = None;
            return health;
        }

        // A failure of one task must not keep the others from running.
        let check_result = self.check_restorable(&listing, position);
        let needs_other_key = matches!(
            check_result,
            Ok(BaseKeyStatus::Outdated) | Err(ArchiveError::Locked { is_access_denied: false, .. })
        );
        let base_result = self.renew_base(&listing, position, needs_other_key);
        let merge_result = self.merge_log_objects(&listing);
        let cleanup_result = self.delete_merged_originals(&listing);
        // Unless the newest objects are known to be intact, older ones may be the last good copy.
        let expiry_result = check_result.and_then(|_| {
            self.delete_expired_objects(&listing, position)
                .and(self.delete_expired_timelines(&listing))
        });
        base_result.and(expiry_result).and(merge_result).and(cleanup_result).and(health)
    }

    /// Reads back what a restore needs, and limits the restorable time if that fails. Damage is
    /// recorded as a failed verification, which all members and tools see, and triggers a new base.
    fn check_restorable(
        &mut self,
        listing: &TimelineListing,
        position: &TimelinePosition,
    ) -> Result<BaseKeyStatus, ArchiveError> {
        let Some((base, metadata)) = listing.bases.last() else {
            return Ok(BaseKeyStatus::Current);
        };
        if listing.failure.is_some_and(|failure| failure.time >= metadata.created_at) {
            self.failed_checks = 0;
            return Err(ArchiveError::Unverified);
        }

        self.read_back.schedule_scrub(self.clock.now());
        let result = self
            .read_back
            .check(&self.archive, listing, position.timeline_id, &|_, _| {})
            .and_then(|()| self.check_base_keys(*base, position));
        let Err(error) = &result else {
            self.readable_until = u64::MAX;
            self.failed_checks = 0;
            self.base_backoff = None;
            return result;
        };

        let restorable_limit = if error.is_permanent() { 0 } else { position.complete_until };
        self.readable_until = self.readable_until.min(restorable_limit);
        self.failed_checks = self.failed_checks.saturating_add(1);
        if error.is_damage() {
            mainstay_events::emit!(
                self.archive.events,
                Archive,
                warn,
                error = %error,
                "the archive has a damaged object; a new base will be uploaded"
            );
            let failure = FailedVerification {
                time: self.clock.wall().as_millis() as u64,
                trusted_serial: None,
            };
            self.archive.create(&failure.object_name(listing.number), Bytes::new())?;
        }
        result
    }

    fn refresh_listing(
        &mut self,
        position: &TimelinePosition,
    ) -> Result<TimelineListing, ArchiveError> {
        self.listing = None;
        let result =
            TimelineListing::read(&self.archive, position.timeline).and_then(|mut listing| {
                listing.read_verifications(&self.archive)?;
                Ok(listing)
            });
        if result.is_err() {
            // Without a listing, no later write is known to be restorable.
            self.listed_until = self.listed_until.min(position.complete_until);
        }
        let mut listing = result?;

        // A stray object past the end would be mistaken for the newest base forever, or for a gap.
        listing.bases.retain(|(base, _)| !position.is_active || base.index <= position.mark.index);
        listing.truncate(position.serial);
        self.listing = Some(listing.clone());
        Ok(listing)
    }

    fn renew_base(
        &mut self,
        listing: &TimelineListing,
        position: &TimelinePosition,
        needs_other_key: bool,
    ) -> Result<(), ArchiveError> {
        let must_wait = self
            .base_backoff
            .is_some_and(|(uploaded_at, delay)| self.clock.now() < uploaded_at + delay);
        let is_due = match listing.bases.last() {
            _ if self.staged_base.is_some() => false,
            None => true,
            // Two bases at one position could get the same name.
            Some((base, _)) if base.serial > position.serial => false,
            Some(_) => !must_wait && (is_base_due(listing) || needs_other_key),
        };

        if is_due {
            self.stage_base(position)?;
        }
        self.upload_base(position)
    }

    fn check_base_keys(
        &self,
        base: BaseName,
        position: &TimelinePosition,
    ) -> Result<BaseKeyStatus, ArchiveError> {
        let name = base.object_name(position.timeline);
        // Decrypt the header in every round, because a key's secret may change under the same name.
        let header = self.archive.download_base_header(&name)?;
        self.archive.decode_base(position.timeline_id, &name, Box::new(&header[..]))?;

        let base_keys = self.archive.cipher.key_names_in(&header);
        let current_keys = self.archive.cipher.key_names().map_err(ArchiveError::Keys)?;
        let has_all_keys = current_keys.iter().all(|key| base_keys.contains(key));
        Ok(if has_all_keys { BaseKeyStatus::Current } else { BaseKeyStatus::Outdated })
    }

    fn stage_base(&mut self, position: &TimelinePosition) -> Result<(), ArchiveError> {
        let mut database = self.member.database()?;
        let checkpoint = self.member.latest_checkpoint();
        if checkpoint.index < database.index.0 || database.index.0 < position.mark.index {
            // The checkpoint lags behind the database, or the database behind the archive.
            self.last_round = None;
            return Ok(());
        }

        // Replay starts after the last object, which may be encrypted with older keys.
        let index = database.index.0;
        let serial = position.serial + 1;
        let time = checkpoint.time.max(position.time);
        let base = BaseName { index, serial, revision: checkpoint.revision, time };

        let name = base.object_name(position.timeline);
        let write_result =
            DiskFile::replace(&*self.disk, &self.staging_path).and_then(|mut file| {
                self.archive.encode_base(position.timeline_id, &name, &mut file, &mut |writer| {
                    self.write_snapshot(&mut database, writer)
                })
            });
        if write_result.is_err() {
            let _ = disk_file::remove_if_exists(&*self.disk, &self.staging_path);
            // Back off, because a retry would read the whole database and probably fail again.
            self.last_round = Some((position.timeline_id, self.clock.now() + ROUND_INTERVAL));
        }
        write_result.map_err(ArchiveError::disk(&self.staging_path))?;

        self.staged_base = Some(StagedBase {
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

    /// Uploads the staged base once its last entry is archived. Until then, the timeline could
    /// still be continued by another history, to which the base does not belong.
    fn upload_base(&mut self, position: &TimelinePosition) -> Result<(), ArchiveError> {
        let Some(StagedBase { timeline_id, base, next_attempt_at, backoff }) = self.staged_base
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
                    let backoff = ROUND_INTERVAL.min(2 * backoff);
                    self.staged_base =
                        Some(StagedBase { timeline_id, base, next_attempt_at, backoff });
                    return Err(error);
                }
                _ => tracing::info!(%name, "uploaded a base of the archive"),
            }

            let delay = self.base_backoff.map_or(ROUND_INTERVAL, |(_, delay)| 2 * delay);
            self.base_backoff = Some((self.clock.now(), delay.min(BASE_BACKOFF_MAX)));
        }

        self.staged_base = None;
        self.last_round = None;
        disk_file::remove_if_exists(&*self.disk, &self.staging_path)
            .map_err(ArchiveError::disk(&self.staging_path))
    }

    /// Copies consecutive log objects into merged objects, so that a restore needs fewer requests.
    fn merge_log_objects(&self, listing: &TimelineListing) -> Result<(), ArchiveError> {
        let mut group_start = 0;
        let mut group_bytes = 0;
        for (index, next) in listing.unmerged.iter().enumerate() {
            let group = &listing.unmerged[group_start..index];
            if let (Some(oldest), Some(newest)) = (group.first(), group.last())
                && (group_bytes >= ARCHIVE_MERGED_BYTES
                    || next.metadata.created_at
                        >= oldest.metadata.created_at.saturating_add(MERGED_SPAN_MS)
                    || next.first != newest.last + 1)
            {
                let mut parts = Vec::new();
                for run in group {
                    let name = names::object_name(listing.number, names::LOG_DIR, &[run.first]);
                    parts.push(self.archive.download(&name)?);
                }
                let merged_bytes = merge_objects(&parts);
                drop(parts);

                let name = names::object_name(
                    listing.number,
                    names::MERGED_DIR,
                    &[oldest.first, newest.last],
                );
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

    /// Deletes log objects that were merged long enough ago, and whose merged copy is intact.
    fn delete_merged_originals(&self, listing: &TimelineListing) -> Result<(), ArchiveError> {
        let directory = names::directory_name(listing.number, names::LOG_DIR);
        let oldest_objects = self
            .archive
            .store
            .list(&directory, "", DELETIONS_PER_ROUND)
            .map_err(ArchiveError::store(&directory))?;
        let cutoff_ms = listing.last_written().saturating_sub(ORIGINAL_RETENTION_MS);
        let mut reader = LogReader::new(&self.archive, listing);
        let mut result = Ok(());

        for object in oldest_objects {
            let Some([serial]) = names::parse_numbers(&object.name) else { continue };
            let run = listing.merged.iter().find(|run| run.contains(serial));
            let Some(run) = run.filter(|run| run.metadata.created_at < cutoff_ms) else { continue };
            match reader.read_merged(run, serial) {
                Ok(_) => self.archive.delete(&format!("{directory}/{}", object.name))?,
                // If its key was retired, the object is compared in encrypted form.
                Err(ArchiveError::Locked { .. }) if reader.has_copy(run, serial)? => {
                    self.archive.delete(&format!("{directory}/{}", object.name))?
                }
                Err(error) if error.is_permanent() => result = Err(error),
                Err(error) => return Err(error),
            }
        }

        result
    }

    /// Deletes the objects that no restore within the retention period needs. The two newest bases
    /// and the verified base are always kept.
    fn delete_expired_objects(
        &mut self,
        listing: &TimelineListing,
        position: &TimelinePosition,
    ) -> Result<(), ArchiveError> {
        let Some(retention_start) = self.retention_start(listing) else { return Ok(()) };
        let candidates = &listing.bases[..listing.bases.len().saturating_sub(1)];
        let Some(oldest_retained_index) =
            candidates.iter().rposition(|(_, metadata)| metadata.created_at <= retention_start)
        else {
            return Ok(());
        };

        let (expired_bases, retained_bases) = listing.bases.split_at(oldest_retained_index);
        if !expired_bases.is_empty()
            && self.is_retention_base_damaged(&retained_bases[0], position)?
        {
            // An earlier base has to cover the start of the retention period instead.
            return Ok(());
        }
        for (base, _) in expired_bases {
            if listing.last_success.is_none_or(|verification| verification.base_index != base.index)
            {
                self.archive.delete(&base.object_name(listing.number))?;
            }
        }

        let first_required_serial =
            retained_bases.iter().map(|(base, _)| base.serial).min().unwrap_or(0);
        for run in listing.merged.iter().filter(|run| run.last < first_required_serial) {
            // Wait until the originals are deleted, since they are only found via the merged
            // object.
            let start_after = run
                .first
                .checked_sub(1)
                .map(|serial| names::file_name(&[serial]))
                .unwrap_or_default();
            let directory = names::directory_name(listing.number, names::LOG_DIR);
            let originals = self
                .archive
                .store
                .list(&directory, &start_after, 1)
                .map_err(ArchiveError::store(&directory))?;
            if originals.first().is_none_or(|object| object.name > names::file_name(&[run.last])) {
                let name =
                    names::object_name(listing.number, names::MERGED_DIR, &[run.first, run.last]);
                self.archive.delete(&name)?;
            }
        }
        Ok(())
    }

    /// Checks the base that is about to become the oldest one, and caches the result.
    fn is_retention_base_damaged(
        &mut self,
        (base, metadata): &(BaseName, ListedObject),
        position: &TimelinePosition,
    ) -> Result<bool, ArchiveError> {
        if let Some((cached_metadata, is_damaged)) = &self.retention_base
            && cached_metadata == metadata
        {
            return Ok(*is_damaged);
        }

        let name = base.object_name(position.timeline);
        let is_damaged = match self.archive.check_base(position.timeline_id, &name, &|_| {}) {
            // A retired key must not block expiry, since the earlier bases are just as unreadable.
            Ok(()) | Err(ArchiveError::Locked { is_access_denied: false, .. }) => false,
            Err(error) if error.is_damage() => {
                mainstay_events::emit!(
                    self.archive.events,
                    Archive,
                    warn,
                    error = %error,
                    "an old base of the archive is damaged; keeping the one before it"
                );
                true
            }
            Err(error) => return Err(error),
        };
        self.retention_base = Some((metadata.clone(), is_damaged));
        Ok(is_damaged)
    }

    /// Deletes the timelines that were last written before the retention period.
    ///
    /// The current timeline must be restorable and cover that whole period, so that a cluster
    /// created by mistake does not delete the backup of a lost one.
    fn delete_expired_timelines(&self, listing: &TimelineListing) -> Result<(), ArchiveError> {
        let Some(retention_start) = self.retention_start(listing) else { return Ok(()) };
        let covers_retention = listing
            .bases
            .first()
            .is_some_and(|(_, metadata)| metadata.created_at <= retention_start);
        if !covers_retention || self.listed_until < u64::MAX {
            return Ok(());
        }

        for number in
            self.archive.timelines()?.into_iter().filter(|number| *number != listing.number)
        {
            if TimelineListing::read_log(&self.archive, number)?.last_written() > retention_start {
                continue;
            }

            let objects = self.archive.objects(number)?;
            // Verification results can be much newer than the data, so they do not count.
            let mut data_objects =
                objects.iter().filter(|object| !object.name.contains(names::VERIFIED_DIR));
            if !objects.is_empty()
                && data_objects.all(|object| object.created_at <= retention_start)
            {
                mainstay_events::emit!(
                    self.archive.events,
                    Archive,
                    info,
                    timeline = number,
                    "deleting an expired timeline of the archive"
                );
                for object in objects.iter().take(DELETIONS_PER_ROUND) {
                    self.archive.delete(&object.name)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the start of the retention period, or `None` while nothing may be deleted. If a base
    /// has diverged, an older base and its log may be the only copy of the correct state.
    fn retention_start(&self, listing: &TimelineListing) -> Option<u64> {
        let retention_ms = u64::try_from(self.settings.retention.as_millis()).unwrap_or(u64::MAX);
        let may_delete = retention_ms > 0 && listing.trusted_serial().is_none();
        may_delete.then(|| listing.last_written().saturating_sub(retention_ms))
    }
}

fn is_base_due(listing: &TimelineListing) -> bool {
    let Some((base, metadata)) = listing.bases.last() else { return true };
    let has_failed_verification = listing.failure.is_some_and(|failure| {
        (metadata.created_at..=listing.last_written()).contains(&failure.time)
    });

    base.serial < listing.contiguous_from()
        || has_failed_verification
        || listing.last_written().saturating_sub(metadata.created_at) >= BASE_INTERVAL_MS
        || listing.bytes_from(base.serial) >= BASE_LOG_BYTES.max(metadata.bytes)
}
