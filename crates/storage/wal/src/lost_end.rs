//! Decides from the length of the last segment whether a log may have lost its end.
//!
//! A finished segment is truncated after its last record. If the last segment looks like that, its
//! successor may be missing. If the file ends within a write, it may have been truncated.
//!
//! A crash must not produce either length, so [`crate::Wal`] follows three rules:
//! - A segment is truncated only after its successor's name is durable.
//! - A write begins only when the file's durable length exceeds its end by [`SPARE_BYTES_MIN`].
//! - Before a repair truncates a torn tail, it creates the file at [`repair_marker_path`].
//!
//! Upstream etcd follows none of them, but most of its crashes leave another trace.

use std::path::{Path, PathBuf};

use mainstay_env::{Disk, OpenMode};

use crate::damage::SECTOR_BYTES;
use crate::error::{IoContext, WalError};
use crate::name::SegmentName;
use crate::segment::{ReadCursor, Segment, SegmentEnd, read_live_segment};

/// Minimum number of bytes in the last segment after the end of any write.
pub(crate) const SPARE_BYTES_MIN: u64 = SECTOR_BYTES as u64;

/// Maximum number of records that a segment gets before its name: a checksum, the metadata and a
/// hard state.
const UNNAMED_RECORDS_MAX: usize = 3;

/// Returns the path of a segment that has no name yet. Successive ones alternate between two paths.
pub(crate) fn temporary_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{}.tmp", number % 2))
}

/// Returns the path of an empty file which says that a repair has truncated `segment` to `len`
/// bytes. An empty file fits on a full disk, and the name makes it void once the segment has grown.
pub(crate) fn repair_marker_path(segment: &Segment, len: u64) -> PathBuf {
    segment.path.with_extension(format!("wal.{len}.tmp"))
}

/// Returns whether the length of `last_segment`, whose records end at `end`, suggests that synced
/// records are missing. `segment_bytes` is the size at which a segment is full.
pub(crate) fn may_have_lost_end(
    disk: &dyn Disk,
    dir: &Path,
    last_segment: &Segment,
    end: &SegmentEnd,
    segment_bytes: u64,
) -> Result<bool, WalError> {
    let len = last_segment.file.len().context("measure", &last_segment.path)?;
    let written_end = end.torn_tail.as_ref().map(|tail| tail.offset + tail.bytes);
    let ends_within_write =
        len < end.offset || written_end.is_some_and(|offset| len < offset + SPARE_BYTES_MIN);
    if !ends_within_write && len > end.offset {
        return Ok(false);
    }

    let exists = |path: &Path| Ok(disk.metadata(path).context("look at", path)?.is_some());
    if exists(&repair_marker_path(last_segment, len))? {
        return Ok(false);
    }

    // Upstream appends to a file wherever it has no preallocated space. That is beyond the size of
    // a full segment, or after a repair, which removes that space for good.
    let is_full = len >= segment_bytes;
    let is_appended_to =
        if is_full { ends_within_write } else { exists(&last_segment.backup_path())? };
    Ok(!is_appended_to && !has_unnamed_successor(disk, dir, last_segment.name, end.crc)?)
}

/// Returns whether a temporary file holds the start of the segment after `name`, which ends with
/// the checksum `crc`. That segment then never got a name, and so cannot have been lost.
fn has_unnamed_successor(
    disk: &dyn Disk,
    dir: &Path,
    name: SegmentName,
    crc: u32,
) -> Result<bool, WalError> {
    for path in [temporary_path(dir, 0), temporary_path(dir, 1)] {
        if disk.metadata(&path).context("look at", &path)?.is_none() {
            continue;
        }

        let file = disk.open(&path, OpenMode::Read).context("open", &path)?;
        let name = SegmentName { seq: name.seq.saturating_add(1), ..name };
        let mut cursor = ReadCursor { offset: 0, crc: Some(crc) };
        let mut record_count = 0;
        let result = read_live_segment(&Segment { name, path, file }, &mut cursor, &mut |_| {
            record_count += 1;
            Ok(record_count <= UNNAMED_RECORDS_MAX)
        });
        match result {
            // With more records, the file did have a name, and the disk has lost the rename.
            Ok(_) if (1..=UNNAMED_RECORDS_MAX).contains(&record_count) => return Ok(true),
            Err(error @ WalError::Disk { .. }) => return Err(error),
            _ => {}
        }
    }
    Ok(false)
}
