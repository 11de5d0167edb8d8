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
    let find_successor = || find_unnamed_successor(disk, dir, last_segment.name, end.crc);
    // A disk that loses a rename also loses the truncation after it, so the length shows nothing.
    if end.offset >= segment_bytes && find_successor()? == Some(UnnamedSegment::WithEntries) {
        return Ok(true);
    }

    let len = last_segment.file.len().context("measure", &last_segment.path)?;
    let written_end = end.torn_tail.as_ref().map(|tail| tail.offset + tail.bytes);
    let ends_within_write =
        len < end.offset || written_end.is_some_and(|offset| len < offset + SPARE_BYTES_MIN);
    if !ends_within_write && len > end.offset {
        return Ok(false);
    }

    let measure = |path: &Path| -> Result<Option<u64>, WalError> {
        Ok(disk.metadata(path).context("look at", path)?.map(|metadata| metadata.len))
    };
    if measure(&repair_marker_path(last_segment, len))?.is_some() {
        return Ok(false);
    }

    // Upstream appends to a file wherever it has no preallocated space. That is beyond the size of
    // a full segment, or after a repair, which removes that space for good. Unlike the backup of
    // our own repair, that of upstream's first one includes the space.
    let backup_len = measure(&last_segment.backup_path())?;
    let is_appended_to = match (len >= segment_bytes, ends_within_write) {
        (true, _) => ends_within_write,
        (false, true) => backup_len.is_some_and(|backup_len| backup_len >= segment_bytes),
        (false, false) => backup_len.is_some(),
    };
    Ok(!is_appended_to && find_successor()? != Some(UnnamedSegment::Empty))
}

/// The contents of a segment in a temporary file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnnamedSegment {
    /// Only the records that precede its rename. It never had a name, and so cannot have been lost.
    Empty,
    /// It did have a name, and the disk has lost the rename.
    WithEntries,
}

/// Looks for a temporary file with the segment after `name`, which ends with the checksum `crc`.
fn find_unnamed_successor(
    disk: &dyn Disk,
    dir: &Path,
    name: SegmentName,
    crc: u32,
) -> Result<Option<UnnamedSegment>, WalError> {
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
            Err(error @ WalError::Disk { .. }) => return Err(error),
            _ if record_count > UNNAMED_RECORDS_MAX => {
                return Ok(Some(UnnamedSegment::WithEntries));
            }
            Ok(_) if record_count > 0 => return Ok(Some(UnnamedSegment::Empty)),
            _ => {}
        }
    }
    Ok(None)
}
