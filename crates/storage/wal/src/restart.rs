//! Replaces a damaged log with a new one of a single segment.
//!
//! The new segment is added after the old ones, which are set aside only once it is durable. A crash
//! in between leaves a log that can be recovered again.

use std::path::Path;

use mainstay_env::{Disk, File, OpenMode};
use mainstay_raft::{Entry, HardState};

use crate::error::{IoContext, WalError};
use crate::name::{SegmentName, segments};
use crate::record::{Encoder, Metadata, SnapshotMark};
use crate::wal::lock;

/// Bytes allocated after the last record. They show that no later segment is missing
/// ([`crate::Wal::may_lack_end`]).
const SPARE_BYTES: u64 = 4096;
/// Number of encoded bytes at which they are written.
const CHUNK_BYTES: usize = 1 << 20;

/// The content of a new log.
#[derive(Debug)]
pub struct NewLog {
    /// The owner of the log.
    pub metadata: Metadata,
    /// The snapshot after which the log starts. Its `.snap` file and database must be durable.
    pub mark: SnapshotMark,
    /// The hard state, whose commit index lies between the snapshot and the last entry.
    pub hard_state: HardState,
    /// The entries after the snapshot, without a gap.
    pub entries: Vec<Entry>,
}

impl NewLog {
    /// Adds the log to `dir` as its newest segment, and returns the old segments. No member accepts
    /// the log until the caller has removed those, because the checksums do not continue.
    ///
    /// # Errors
    /// When the disk fails. The old segments are unchanged.
    pub fn write(&self, disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, WalError> {
        self.write_after_crc(disk, dir, 0)
    }

    /// Like [`NewLog::write`], but starts with the running checksum `crc`.
    pub(crate) fn write_after_crc(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        crc: u32,
    ) -> Result<Vec<SegmentName>, WalError> {
        let old_segments = segments(disk, dir)?;
        let seq = old_segments.last().map_or(0, |newest| newest.seq.saturating_add(1));
        let name = SegmentName { seq, first: self.mark.index };

        let temporary = dir.join("anew.tmp");
        if disk.metadata(&temporary).context("look at", &temporary)?.is_some() {
            disk.remove_file(&temporary).context("remove", &temporary)?;
        }
        let file = disk.open(&temporary, OpenMode::CreateNew).context("create", &temporary)?;
        lock(&*file, &temporary)?;

        let len = self.write_records(&*file, crc).context("write", &temporary)?;
        match file.allocate(len + SPARE_BYTES).context("reserve space for", &temporary) {
            Err(error) if error.is_full() => {}
            other => other?,
        }
        file.sync().context("sync", &temporary)?;

        disk.rename(&temporary, &dir.join(name.to_string())).context("rename", &temporary)?;
        disk.sync_dir(dir).context("sync", dir)?;
        Ok(old_segments)
    }

    /// Writes all records, and returns their length in bytes.
    fn write_records(&self, file: &dyn File, crc: u32) -> std::io::Result<u64> {
        let mut encoder = Encoder::new(crc);
        encoder.crc();
        encoder.metadata(self.metadata);
        encoder.snapshot(&self.mark);
        // The hard state commits the snapshot, which makes its record valid.
        encoder.state(&HardState { commit: self.mark.index, ..self.hard_state });

        let mut offset = 0;
        for entry in &self.entries {
            if encoder.buffer.len() >= CHUNK_BYTES {
                file.write_at(offset, &encoder.buffer)?;
                offset += encoder.buffer.len() as u64;
                encoder.buffer.clear();
            }
            encoder.entry(entry);
        }
        if !self.entries.is_empty() || self.hard_state.commit > self.mark.index {
            encoder.state(&self.hard_state);
        }
        file.write_at(offset, &encoder.buffer)?;
        Ok(offset + encoder.buffer.len() as u64)
    }
}

/// Removes the segments that earlier recoveries have set aside, so that they do not fill the disk.
pub(crate) fn remove_earlier_broken(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    let Some(oldest) = segments(disk, dir)?.first().copied() else { return Ok(()) };
    for file_name in disk.list(dir).context("list", dir)? {
        let segment = SegmentName::parse(file_name.trim_end_matches(".broken"));
        if segment.is_some_and(|segment| segment < oldest) {
            let path = dir.join(file_name);
            disk.remove_file(&path).context("remove", &path)?;
        }
    }
    Ok(())
}

/// Renames segments to `NAME.wal.SUFFIX`, oldest first.
pub(crate) fn set_aside(
    disk: &dyn Disk,
    dir: &Path,
    names: &[SegmentName],
    suffix: &str,
) -> Result<(), WalError> {
    for name in names {
        let path = dir.join(name.to_string());
        let mut broken = dir.join(format!("{name}.{suffix}"));
        // The copy of a torn segment has this name too, and contains bytes that were cut off since.
        if disk.metadata(&broken).context("look at", &broken)?.is_some() {
            broken = dir.join(format!("{name}.{suffix}.{suffix}"));
        }
        disk.rename(&path, &broken).context("rename", &path)?;
        // Each rename is synced, so that the remaining segments are always the end of the log.
        disk.sync_dir(dir).context("sync", dir)?;
    }
    Ok(())
}
