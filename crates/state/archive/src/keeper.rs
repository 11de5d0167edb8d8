//! Keeps a timeline short to restore and bounded in size: bases, merging, retention. It also reads
//! back what a restore needs, and deletes history only while that is intact.
//!
//! The keeper of the active member does this beside the archiver, which never waits for it. Ages
//! are differences of the store's own times, and not those of a member's clock.

use std::io::{self, Read as _, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use mainstay_env::{Clock, Disk};
use mainstay_types::limits::{ARCHIVE_MERGED_BYTES, RESTORE_CHUNK_BYTES};

use crate::archive::{Archive, join};
use crate::archiver::Position;
use crate::disk_file::{self, DiskFile};
use crate::error::ArchiveError;
use crate::listing::{Listing, LogReader};
use crate::member::{Database, Member, Settings};
use crate::names::{self, BaseName, Failure};
use crate::read_back::ReadBack;
use crate::store::Listed;

/// Time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(60);
/// The same while the timeline has no base, or cannot be listed.
const FIRST_BASE_INTERVAL: Duration = Duration::from_millis(500);
/// The same after the first failure to read the timeline back.
const RECHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum time between two bases while none of them can be read back.
const BASE_BACKOFF_MAX: Duration = Duration::from_secs(3600);
/// Age of the newest base at which another is due, in milliseconds.
const BASE_AGE: u64 = 24 * 3_600_000;
/// Stored bytes of the log behind the newest base at which another is due, unless it is larger.
const BASE_LOG_BYTES: u64 = 256 << 20;
/// Milliseconds of log objects that one merged object has.
const MERGED_SPAN: u64 = 5 * 60_000;
/// Milliseconds for which merged log objects also stay under their own names. Readers that have
/// listed them, and writers that have stalled, still find them.
const SINGLE_AGE: u64 = 3_600_000;
/// Log objects that one round deletes.
const DELETIONS_PER_ROUND: usize = 1000;
/// Free bytes that a base leaves on the member's disk, or a tenth of a smaller disk, or four times
/// a smaller db.
const FREE_BYTES_MIN: u64 = 512 << 20;

/// A base in the local file.
struct Staged {
    timeline_id: u64,
    base: BaseName,
    /// Monotonic time of the next attempt to upload it.
    due: Duration,
    /// Time between a failure of that attempt and the next one.
    backoff: Duration,
}

/// Whether every key for new objects also opens a base.
enum BaseKeys {
    Current,
    Outdated,
}

/// The state machine that writes bases, merges and deletes. [`Keeper::step`] runs it.
pub struct Keeper {
    archive: Archive,
    member: Arc<dyn Member>,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    settings: Settings,
    /// The local file for a base. The db is pinned only while that file is written.
    staging: PathBuf,
    staged: Option<Staged>,
    /// Timeline and monotonic time of the last round.
    last_round: Option<(u64, Duration)>,
    /// The timeline at the last round.
    listing: Option<Listing>,
    /// Whether this member was the active one at the last round.
    was_active: bool,
    /// A timeline, and the time beyond which no restore from it is known to work.
    restorable_max: (u64, u64),
    read_back: ReadBack,
    /// The limit of the restorable time since a read-back failed; `u64::MAX` otherwise.
    readable_until: u64,
    /// Number of consecutive rounds in which the read-back failed.
    failed_checks: u32,
    /// Until an uploaded base has been read back: the monotonic time of the upload, and the delay
    /// before the next one. A store that damages every base must not be flooded with new ones.
    base_backoff: Option<(Duration, Duration)>,
    /// The base at the start of the retention period, and whether it is damaged.
    retention_base: Option<(Listed, bool)>,
}

impl Keeper {
    /// Makes a keeper that uses the file `staging`, whose directory exists.
    pub fn new(
        archive: Archive,
        member: Arc<dyn Member>,
        (disk, clock): (Arc<dyn Disk>, Arc<dyn Clock>),
        settings: Settings,
        staging: PathBuf,
    ) -> Keeper {
        // An earlier process may have left the file. The next base reports a disk that fails.
        let _ = disk_file::remove(&*disk, &staging);
        Keeper {
            archive,
            member,
            disk,
            clock,
            settings,
            staging,
            staged: None,
            last_round: None,
            listing: None,
            was_active: false,
            restorable_max: (0, 0),
            read_back: ReadBack::default(),
            readable_until: u64::MAX,
            failed_checks: 0,
            base_backoff: None,
            retention_base: None,
        }
    }

    /// Returns the id of a timeline, and the time beyond which no restore from it is known to work.
    pub fn restorable_max(&self) -> (u64, u64) {
        let (timeline_id, listed_until) = self.restorable_max;
        (timeline_id, listed_until.min(self.readable_until))
    }

    /// Returns the timeline as the last round saw it.
    pub fn listing(&self) -> Option<&Listing> {
        self.listing.as_ref()
    }

    /// Does what is due at the archiver's position.
    ///
    /// # Errors
    /// The store, the disk, the keys or the member have failed. A later step tries again.
    pub fn step(&mut self, position: &Position) -> Result<(), ArchiveError> {
        if !position.is_settled {
            return Ok(());
        }
        // A full store refuses the base, and gets room only from the round.
        let uploaded = self.upload_base(position);
        self.round(position).and(uploaded)
    }

    fn round(&mut self, position: &Position) -> Result<(), ArchiveError> {
        let now = self.clock.now();
        let has_base = self.listing.as_ref().is_some_and(|listing| !listing.bases.is_empty());
        let interval = match self.failed_checks {
            _ if !has_base => FIRST_BASE_INTERVAL,
            1 => RECHECK_INTERVAL,
            _ => ROUND_INTERVAL,
        };
        if self.last_round.is_some_and(|(id, at)| id == position.timeline_id && now < at + interval)
            && (self.was_active || !position.is_active)
        {
            return Ok(());
        }
        (self.last_round, self.was_active) =
            (Some((position.timeline_id, now)), position.is_active);
        let listing = self.list(position)?;
        let placed = self.archive.store.check_place();
        let restorable_max = if placed.is_ok() { listing.restorable_max() } else { 0 };
        self.restorable_max = (position.timeline_id, restorable_max);
        let health = placed.map_err(ArchiveError::Place);
        let health = health.and(listing.failure.map_or(Ok(()), |_| Err(ArchiveError::Unverified)));
        if !position.is_active {
            // Only the active member reads objects back, and monitoring prefers its result.
            self.readable_until = u64::MAX;
            self.failed_checks = 0;
            return health;
        }
        if !has_base && !listing.bases.is_empty() {
            // A starting member may be waiting for this listing, so the download comes next time.
            self.last_round = None;
            return health;
        }

        // A failure of one task must not keep the others from running.
        let checked = self.check(&listing, position);
        let needs_other_key = matches!(
            checked,
            Ok(BaseKeys::Outdated) | Err(ArchiveError::Locked { is_withheld: false, .. })
        );
        let based = self.renew_base(&listing, position, needs_other_key);
        let merged = self.merge(&listing).and(self.delete_merged(&listing));
        // Unless the newest objects are known to be intact, older ones may be the last good copy.
        let expired =
            checked.and_then(|_| self.expire(&listing, position).and(self.expire_others(&listing)));
        based.and(expired).and(merged).and(health)
    }

    /// Reads back what a restore needs, and limits the restorable time if that fails. Damage is
    /// recorded as a failed verification, which all members and tools see and which brings a new base.
    fn check(&mut self, listing: &Listing, position: &Position) -> Result<BaseKeys, ArchiveError> {
        let Some((base, stored)) = listing.bases.last() else { return Ok(BaseKeys::Current) };
        if listing.failure.is_some_and(|failure| failure.time >= stored.created) {
            self.failed_checks = 0;
            return Err(ArchiveError::Unverified);
        }

        self.read_back.schedule_scrub(self.clock.now());
        let result = self
            .read_back
            .check(&self.archive, listing, position.timeline_id, &|_, _| {})
            .and_then(|()| self.base_keys(*base, position));
        let Err(error) = &result else {
            self.readable_until = u64::MAX;
            self.failed_checks = 0;
            self.base_backoff = None;
            return result;
        };

        let known_until = if error.is_lasting() { 0 } else { position.complete_until };
        self.readable_until = self.readable_until.min(known_until);
        self.failed_checks = self.failed_checks.saturating_add(1);
        if error.is_damage() {
            mainstay_events::emit!(
                self.archive.events,
                Archive,
                warn,
                error = %error,
                "the archive has a damaged object; a new base will be uploaded"
            );
            let failure = Failure { time: self.clock.wall().as_millis() as u64, trusted: None };
            self.archive.create(&failure.in_timeline(listing.number), Bytes::new())?;
        }
        result
    }

    fn list(&mut self, position: &Position) -> Result<Listing, ArchiveError> {
        // If this fails, nothing from now on is known to be restorable.
        self.listing = None;
        let listing = Listing::read(&self.archive, position.timeline)
            .and_then(|mut listing| listing.read_results(&self.archive).map(|()| listing));
        let max = &mut self.restorable_max.1;
        let mut listing = listing.inspect_err(|_| *max = position.complete_until.min(*max))?;
        // A stray name beyond the end would count as the newest base for ever, or as a gap.
        listing.bases.retain(|(base, _)| !position.is_active || base.index <= position.mark.index);
        listing.truncate(position.serial);
        Ok(self.listing.insert(listing).clone())
    }

    fn renew_base(
        &mut self,
        listing: &Listing,
        position: &Position,
        needs_other_key: bool,
    ) -> Result<(), ArchiveError> {
        let must_wait = self.base_backoff.is_some_and(|(at, delay)| self.clock.now() < at + delay);
        let is_due = match listing.bases.last() {
            _ if self.staged.is_some() => false,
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

    fn base_keys(&self, base: BaseName, position: &Position) -> Result<BaseKeys, ArchiveError> {
        let name = base.in_timeline(position.timeline);
        // The header is opened in each round, because a key may get another secret under its name.
        let head = self.archive.head(&name)?;
        self.archive.decode_base((position.timeline_id, &name), Box::new(&head[..]))?;

        let keys = self.archive.cipher.key_names_in(&head);
        let current = self.archive.cipher.key_names().map_err(ArchiveError::Keys)?;
        let has_all = current.iter().all(|key| keys.contains(key));
        Ok(if has_all { BaseKeys::Current } else { BaseKeys::Outdated })
    }

    fn stage_base(&mut self, position: &Position) -> Result<(), ArchiveError> {
        let mut database = self.member.database()?;
        let applied = self.member.applied();
        if applied.index < database.index.0 || database.index.0 < position.mark.index {
            // The applier has not published that entry yet, or the db lacks it.
            self.last_round = None;
            return Ok(());
        }
        // The replay begins behind the last object, which may have other keys.
        let index = database.index.0;
        let serial = position.serial + 1;
        let time = applied.time.max(position.time);
        let base = BaseName { index, serial, revision: applied.revision, time };
        let label = (position.timeline_id, &*base.in_timeline(position.timeline));
        let written = DiskFile::replace(&*self.disk, &self.staging).and_then(|mut file| {
            self.archive
                .encode_base(label, &mut file, &mut |to| self.write_snapshot(&mut database, to))
        });
        if written.is_err() {
            let _ = disk_file::remove(&*self.disk, &self.staging);
            // The same attempt would fail again, and reads the whole db.
            self.last_round = Some((position.timeline_id, self.clock.now() + ROUND_INTERVAL));
        }
        written.map_err(ArchiveError::disk(&self.staging))?;
        self.staged = Some(Staged {
            timeline_id: position.timeline_id,
            base,
            due: Duration::ZERO,
            backoff: Duration::from_secs(1),
        });
        Ok(())
    }

    /// Writes the db and its checksum, which is a snapshot file.
    fn write_snapshot(&self, database: &mut Database, to: &mut dyn Write) -> io::Result<()> {
        let mut sum = Context::new(&SHA256);
        let mut buffer = vec![0; RESTORE_CHUNK_BYTES];
        let mut left = database.len;
        while left > 0 {
            let disk = self.disk.fs_stats(self.staging.parent().unwrap_or(&self.staging))?;
            if disk.free < FREE_BYTES_MIN.min(disk.total / 10).min(4 * database.len) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let piece = &mut buffer[..left.min(RESTORE_CHUNK_BYTES as u64) as usize];
            database.bytes.read_exact(piece)?;
            sum.update(piece);
            to.write_all(piece)?;
            left -= piece.len() as u64;
        }
        to.write_all(sum.finish().as_ref())
    }

    /// Uploads the staged base once the timeline has its last entry. Until then another history
    /// could still continue the timeline, and the base would not belong to it.
    fn upload_base(&mut self, position: &Position) -> Result<(), ArchiveError> {
        let Some(Staged { timeline_id, base, due, backoff }) = self.staged else { return Ok(()) };
        if timeline_id == position.timeline_id {
            if position.mark.index < base.index || self.clock.now() < due {
                return Ok(());
            }
            let name = base.in_timeline(position.timeline);
            let file = DiskFile::open(&*self.disk, &self.staging);
            let mut file = file.map_err(ArchiveError::disk(&self.staging))?;
            match self.archive.upload(&name, &mut file) {
                Err(error) if !error.is_taken() => {
                    let due = self.clock.now() + backoff;
                    let backoff = ROUND_INTERVAL.min(2 * backoff);
                    self.staged = Some(Staged { timeline_id, base, due, backoff });
                    return Err(error);
                }
                _ => tracing::info!(%name, "uploaded a base of the archive"),
            }
            let delay = self.base_backoff.map_or(ROUND_INTERVAL, |(_, delay)| 2 * delay);
            self.base_backoff = Some((self.clock.now(), delay.min(BASE_BACKOFF_MAX)));
        }
        (self.staged, self.last_round) = (None, None);
        disk_file::remove(&*self.disk, &self.staging).map_err(ArchiveError::disk(&self.staging))
    }

    /// Copies runs of log objects into merged ones, so that a restore needs few requests.
    fn merge(&self, listing: &Listing) -> Result<(), ArchiveError> {
        let mut first = 0;
        let mut bytes = 0;
        for (at, next) in listing.single.iter().enumerate() {
            let run = &listing.single[first..at];
            if let (Some(oldest), Some(newest)) = (run.first(), run.last())
                && (bytes >= ARCHIVE_MERGED_BYTES
                    || next.stored.created >= oldest.stored.created.saturating_add(MERGED_SPAN)
                    || next.first != newest.last + 1)
            {
                let parts = run.iter().map(|single| {
                    self.archive.download(&names::object(
                        listing.number,
                        names::LOG,
                        &[single.first],
                    ))
                });
                let merged = join(&parts.collect::<Result<Vec<_>, _>>()?);
                let name =
                    names::object(listing.number, names::MERGED, &[oldest.first, newest.last]);
                match self.archive.create(&name, merged) {
                    Err(error) if !error.is_taken() => return Err(error),
                    _ => (first, bytes) = (at, 0),
                }
            }
            bytes = next.stored.bytes.saturating_add(bytes);
        }
        Ok(())
    }

    /// Deletes log objects that can be read from an old merged object.
    fn delete_merged(&self, listing: &Listing) -> Result<(), ArchiveError> {
        let directory = names::directory(listing.number, names::LOG);
        let oldest = self.archive.store.list(&directory, "", DELETIONS_PER_ROUND);
        let old = listing.last_written().saturating_sub(SINGLE_AGE);
        let mut reader = LogReader::new(&self.archive, listing);
        let mut damage = Ok(());
        for single in oldest.map_err(ArchiveError::store(&directory))? {
            let Some([serial]) = names::parse(&single.name) else { continue };
            let run = listing.merged.iter().find(|run| run.has(serial));
            let Some(run) = run.filter(|run| run.stored.created < old) else { continue };
            match reader.read_merged(run, serial) {
                Ok(_) => self.archive.delete(&format!("{directory}/{}", single.name))?,
                // An object with a retired key is compared as it is stored.
                Err(ArchiveError::Locked { .. }) if reader.has_copy(run, serial)? => {
                    self.archive.delete(&format!("{directory}/{}", single.name))?
                }
                Err(error) if error.is_lasting() => damage = Err(error),
                Err(error) => return Err(error),
            }
        }
        damage
    }

    /// Deletes what no restore within the retention needs. Two bases and the verified one stay.
    fn expire(&mut self, listing: &Listing, position: &Position) -> Result<(), ArchiveError> {
        let Some(oldest_wanted) = self.oldest_wanted(listing) else { return Ok(()) };
        let candidates = &listing.bases[..listing.bases.len().saturating_sub(1)];
        let first = candidates.iter().rposition(|(_, stored)| stored.created <= oldest_wanted);
        let Some(first) = first else { return Ok(()) };
        let (expired, kept) = listing.bases.split_at(first);
        if !expired.is_empty() && self.is_retention_base_damaged(&kept[0], position)? {
            // An earlier base has to cover the start of the retention period instead.
            return Ok(());
        }
        for (base, _) in expired {
            if listing.verified.is_none_or(|verified| verified.base != base.index) {
                self.archive.delete(&base.in_timeline(listing.number))?;
            }
        }
        let needed = kept.iter().map(|(base, _)| base.serial).min().unwrap_or(0);
        for run in listing.merged.iter().filter(|run| run.last < needed) {
            // Its log objects have to go first, because nothing would find them later.
            let after = run.first.checked_sub(1).map(|it| names::file(&[it])).unwrap_or_default();
            let directory = names::directory(listing.number, names::LOG);
            let next = self.archive.store.list(&directory, &after, 1);
            let next = next.map_err(ArchiveError::store(&directory))?;
            if next.first().is_none_or(|single| single.name > names::file(&[run.last])) {
                let name = names::object(listing.number, names::MERGED, &[run.first, run.last]);
                self.archive.delete(&name)?;
            }
        }
        Ok(())
    }

    /// Reads the base that is about to become the oldest one, unless that was done before.
    fn is_retention_base_damaged(
        &mut self,
        (base, stored): &(BaseName, Listed),
        position: &Position,
    ) -> Result<bool, ArchiveError> {
        if let Some((checked, is_damaged)) = &self.retention_base
            && checked == stored
        {
            return Ok(*is_damaged);
        }

        let name = base.in_timeline(position.timeline);
        let is_damaged = match self.archive.check_base(position.timeline_id, &name, &|_| {}) {
            // A retired key must not stop the retention. It has locked the earlier bases too.
            Ok(()) | Err(ArchiveError::Locked { is_withheld: false, .. }) => false,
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
        self.retention_base = Some((stored.clone(), is_damaged));
        Ok(is_damaged)
    }

    /// Deletes the timelines that have ended before the retention. The own timeline must work, and
    /// be as old: a cluster that was founded by mistake must not delete the backup of a lost one.
    fn expire_others(&self, own: &Listing) -> Result<(), ArchiveError> {
        let Some(oldest_wanted) = self.oldest_wanted(own) else { return Ok(()) };
        let is_old = own.bases.first().is_some_and(|(_, stored)| stored.created <= oldest_wanted);
        if !is_old || self.restorable_max.1 < u64::MAX {
            return Ok(());
        }
        for number in self.archive.timelines()?.into_iter().filter(|it| *it != own.number) {
            if Listing::of_log(&self.archive, number)?.last_written() > oldest_wanted {
                continue;
            }
            let objects = self.archive.objects(number)?;
            // A result of a verification says nothing about the age of the data.
            let mut data = objects.iter().filter(|it| !it.name.contains(names::VERIFIED));
            if !objects.is_empty() && data.all(|object| object.created <= oldest_wanted) {
                mainstay_events::emit!(
                    self.archive.events,
                    Archive,
                    info,
                    timeline = number,
                    "deleting an expired timeline of the archive"
                );
                let mut due = objects.iter().take(DELETIONS_PER_ROUND);
                due.try_for_each(|object| self.archive.delete(&object.name))?;
            }
        }
        Ok(())
    }

    /// Returns the start of the retention, or `None` while nothing may be deleted. If bases differ,
    /// only the old one and its log may have the right state.
    fn oldest_wanted(&self, listing: &Listing) -> Option<u64> {
        let retention = u64::try_from(self.settings.retention.as_millis()).unwrap_or(u64::MAX);
        let deletes = retention > 0 && listing.trusted().is_none();
        deletes.then(|| listing.last_written().saturating_sub(retention))
    }
}

fn is_base_due(listing: &Listing) -> bool {
    let Some((base, stored)) = listing.bases.last() else { return true };
    let has_failed = listing
        .failure
        .is_some_and(|failure| (stored.created..=listing.last_written()).contains(&failure.time));
    base.serial < listing.complete_from()
        || has_failed
        || listing.last_written().saturating_sub(stored.created) >= BASE_AGE
        || listing.bytes_from(base.serial) >= BASE_LOG_BYTES.max(stored.bytes)
}
