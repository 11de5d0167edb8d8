//! Replaces a damaged log with a new one of a single segment.
//!
//! The new segment is added after the old ones, which are set aside only once it is durable. A
//! crash in between leaves a log that can be recovered again.

use std::path::Path;

use mainstay_env::{Disk, File, OpenMode};
use mainstay_raft::{Entry, HardState};

use crate::error::{IoContext, WalError};
use crate::lost_end::SPARE_BYTES_MIN;
use crate::name::{SegmentName, list_segments};
use crate::record::{RecordEncoder, SnapshotRecord, WalMetadata};
use crate::wal::lock_file;

/// Encoded records are written out whenever the buffer reaches this size.
const CHUNK_BYTES: usize = 1 << 20;

/// The content of a log that replaces a damaged one.
#[derive(Debug)]
pub struct ReplacementLog {
    /// The owner of the log.
    pub metadata: WalMetadata,
    /// The snapshot after which the log starts. Its `.snap` file and database must be durable.
    pub snapshot_record: SnapshotRecord,
    /// The hard state, whose commit index is between the snapshot and the last entry.
    pub hard_state: HardState,
    /// The entries after the snapshot, without a gap.
    pub entries: Vec<Entry>,
}

impl ReplacementLog {
    /// Adds the log to `dir` as its newest segment, and returns the old segments. The caller must
    /// remove them before a member can start, because the new segment does not continue their
    /// checksum.
    ///
    /// # Errors
    /// Fails on an I/O error, leaving the old segments unchanged.
    pub fn write(&self, disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, WalError> {
        self.write_with_initial_crc(disk, dir, 0)
    }

    /// Like [`ReplacementLog::write`], but starts with the running checksum `crc`.
    pub(crate) fn write_with_initial_crc(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        crc: u32,
    ) -> Result<Vec<SegmentName>, WalError> {
        let old_segments = list_segments(disk, dir)?;
        let seq = old_segments.last().map_or(0, |newest| newest.seq.saturating_add(1));
        let name = SegmentName { seq, first_index: self.snapshot_record.index };

        let temp_path = dir.join("anew.tmp");
        if disk.metadata(&temp_path).context("look at", &temp_path)?.is_some() {
            disk.remove_file(&temp_path).context("remove", &temp_path)?;
        }
        let file = disk.open(&temp_path, OpenMode::CreateNew).context("create", &temp_path)?;
        lock_file(&*file, &temp_path)?;

        let records_len = self.write_records(&*file, crc).context("write", &temp_path)?;
        // Without spare bytes, the segment would look as if it had lost its successor.
        match file.set_len(records_len + SPARE_BYTES_MIN).context("extend", &temp_path) {
            Err(error) if error.is_disk_full() => {}
            result => result?,
        }
        file.sync().context("sync", &temp_path)?;

        disk.rename(&temp_path, &dir.join(name.to_string())).context("rename", &temp_path)?;
        disk.sync_dir(dir).context("sync", dir)?;
        Ok(old_segments)
    }

    /// Writes all records, and returns their length in bytes.
    fn write_records(&self, file: &dyn File, crc: u32) -> std::io::Result<u64> {
        let mut encoder = RecordEncoder::new(crc);
        encoder.encode_crc();
        encoder.encode_metadata(self.metadata);
        encoder.encode_snapshot(&self.snapshot_record);
        // A snapshot record is valid only once its index is committed, so add a hard state.
        encoder.encode_state(&HardState { commit: self.snapshot_record.index, ..self.hard_state });

        let mut offset = 0;
        for entry in &self.entries {
            if encoder.buffer.len() >= CHUNK_BYTES {
                file.write_at(offset, &encoder.buffer)?;
                offset += encoder.buffer.len() as u64;
                encoder.buffer.clear();
            }
            encoder.encode_entry(entry);
        }

        if !self.entries.is_empty() || self.hard_state.commit > self.snapshot_record.index {
            encoder.encode_state(&self.hard_state);
        }
        file.write_at(offset, &encoder.buffer)?;
        Ok(offset + encoder.buffer.len() as u64)
    }
}

/// Removes the segments that earlier recoveries have set aside, so that they do not fill the disk.
pub(crate) fn remove_old_broken_segments(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    let Some(oldest_segment) = list_segments(disk, dir)?.first().copied() else { return Ok(()) };
    for file_name in disk.list(dir).context("list", dir)? {
        let segment = SegmentName::parse(file_name.trim_end_matches(".broken"));
        if segment.is_some_and(|segment| segment < oldest_segment) {
            let path = dir.join(file_name);
            disk.remove_file(&path).context("remove", &path)?;
        }
    }
    Ok(())
}

/// Renames segments to `NAME.wal.SUFFIX`, oldest first.
pub(crate) fn set_segments_aside(
    disk: &dyn Disk,
    dir: &Path,
    names: &[SegmentName],
    suffix: &str,
) -> Result<(), WalError> {
    for name in names {
        let path = dir.join(name.to_string());
        let mut new_path = dir.join(format!("{name}.{suffix}"));
        // The backup of a torn segment may already have this name. Do not overwrite it, because
        // it is the only copy of the truncated bytes.
        if disk.metadata(&new_path).context("look at", &new_path)?.is_some() {
            new_path = dir.join(format!("{name}.{suffix}.{suffix}"));
        }

        disk.rename(&path, &new_path).context("rename", &path)?;
        // Each rename is synced, so that the remaining segments are always the end of the log.
        disk.sync_dir(dir).context("sync", dir)?;
    }
    Ok(())
}
