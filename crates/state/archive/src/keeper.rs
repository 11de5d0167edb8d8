//! Keeps a timeline short to restore and bounded in size: bases, merging, retention.
//!
//! The keeper of the active member does this beside the archiver, which never waits for it. Ages
//! are differences of the store's own times, and not those of a member's clock.

use std::io::{self, Read as _, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use mainstay_env::{Clock, Disk};
use mainstay_types::limits::{ARCHIVE_MERGED_BYTES, RESTORE_CHUNK_BYTES};

use crate::archive::{Archive, join};
use crate::archiver::Position;
use crate::disk_file::{self, DiskFile};
use crate::error::ArchiveError;
use crate::member::{Database, Member, Settings};
use crate::names::{self, BaseName};
use crate::timeline::{Listing, LogReader};

/// Time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(60);
/// The same while the timeline has no base.
const FIRST_BASE_INTERVAL: Duration = Duration::from_millis(500);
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
        let (staged, last_round, listing) = Default::default();
        Keeper { archive, member, disk, clock, settings, staging, staged, last_round, listing }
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
        // A full store refuses the base, and gets room only from the round.
        let uploaded = self.upload_base(position);
        self.round(position).and(uploaded)
    }

    fn round(&mut self, position: &Position) -> Result<(), ArchiveError> {
        let now = self.clock.now();
        let has_base = self.listing.as_ref().is_some_and(|listing| !listing.bases.is_empty());
        let interval = if has_base { ROUND_INTERVAL } else { FIRST_BASE_INTERVAL };
        if self.last_round.is_some_and(|(id, at)| id == position.timeline_id && now < at + interval)
        {
            return Ok(());
        }
        self.last_round = Some((position.timeline_id, now));
        let mut listing = Listing::read(&self.archive, position.timeline)?;
        // A stray name beyond the end would count as the newest base for ever.
        listing.bases.retain(|(base, _)| !position.is_active || base.index <= position.mark.index);
        self.listing = Some(listing.clone());
        if !position.is_active {
            return Ok(());
        }
        // A failure of one task must not keep the others from running.
        let is_due = self.staged.is_none() && is_base_due(&listing, position);
        let based = if is_due { self.stage_base(position) } else { Ok(()) };
        let based = based.and_then(|()| self.upload_base(position));
        based.and(self.merge(&listing)).and(self.delete_merged(&listing)).and(self.expire(&listing))
    }

    fn stage_base(&mut self, position: &Position) -> Result<(), ArchiveError> {
        let mut database = self.member.database()?;
        let applied = self.member.applied();
        if applied.index < database.index.0 {
            // The applier has not published that entry yet.
            self.last_round = None;
            return Ok(());
        }
        let (index, serial) = (database.index.0, position.serial);
        let base = BaseName { index, serial, revision: applied.revision, time: applied.time };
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
        let (mut sum, mut buffer) = (Context::new(&SHA256), vec![0; RESTORE_CHUNK_BYTES]);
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
                    let (due, backoff) =
                        (self.clock.now() + backoff, ROUND_INTERVAL.min(2 * backoff));
                    self.staged = Some(Staged { timeline_id, base, due, backoff });
                    return Err(error);
                }
                _ => tracing::info!(%name, "uploaded a base of the archive"),
            }
        }
        (self.staged, self.last_round) = (None, None);
        disk_file::remove(&*self.disk, &self.staging).map_err(ArchiveError::disk(&self.staging))
    }

    /// Copies runs of log objects into merged ones, so that a restore needs few requests.
    fn merge(&self, listing: &Listing) -> Result<(), ArchiveError> {
        let (mut first, mut bytes) = (0, 0);
        for (at, next) in listing.single.iter().enumerate() {
            let run = &listing.single[first..at];
            if let (Some(oldest), Some(newest)) = (run.first(), run.last())
                && (bytes >= ARCHIVE_MERGED_BYTES
                    || next.stored.created >= oldest.stored.created.saturating_add(MERGED_SPAN)
                    || next.first != newest.last + 1)
            {
                let name = |serial| names::object(listing.number, names::LOG, &[serial]);
                let parts = run.iter().map(|single| self.archive.download(&name(single.first)));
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
        let (mut reader, mut damage) = (LogReader::new(&self.archive, listing), Ok(()));
        for single in oldest.map_err(ArchiveError::store(&directory))? {
            let Some([serial]) = names::parse(&single.name) else { continue };
            let run = listing.merged.iter().find(|run| (run.first..=run.last).contains(&serial));
            let Some(run) = run.filter(|run| run.stored.created < old) else { continue };
            match reader.read_merged(run, serial) {
                Ok(_) => self.archive.delete(&format!("{directory}/{}", single.name))?,
                Err(error) if error.is_lasting() => damage = Err(error),
                Err(error) => return Err(error),
            }
        }
        damage
    }

    /// Deletes what no restore within the retention needs. Two bases and the verified one stay.
    fn expire(&self, listing: &Listing) -> Result<(), ArchiveError> {
        let retention = u64::try_from(self.settings.retention.as_millis()).unwrap_or(u64::MAX);
        let oldest_wanted = listing.last_written().saturating_sub(retention);
        let candidates = &listing.bases[..listing.bases.len().saturating_sub(1)];
        let first = candidates.iter().rposition(|(_, stored)| stored.created <= oldest_wanted);
        let Some(first) = first.filter(|_| retention > 0) else { return Ok(()) };
        let (expired, kept) = listing.bases.split_at(first);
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
}

fn is_base_due(listing: &Listing, position: &Position) -> bool {
    let Some((base, stored)) = listing.bases.last() else { return true };
    // At the same position, the new base would have the name of the old one.
    let has_failed = listing.failed_at.is_some_and(|at| {
        (stored.created.saturating_add(1)..=listing.last_written()).contains(&at)
    });
    base.serial < listing.complete_from()
        || has_failed && base.serial < position.serial
        || listing.last_written().saturating_sub(stored.created) >= BASE_AGE
        || listing.bytes_from(base.serial) >= BASE_LOG_BYTES.max(stored.bytes)
}
