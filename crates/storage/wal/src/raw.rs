//! Reads the records of a segment as they are stored, for tools that display them.

use std::path::Path;

use mainstay_env::{Disk, OpenMode};

use crate::error::WalError;
use crate::name::SegmentName;
use crate::record::{WalRecordContent, WalRecordKind};
use crate::segment::{RecordPosition, Segment, SegmentReader};

/// A well-formed record, whose checksum may be wrong.
#[derive(Debug)]
pub struct RawRecord<'a> {
    /// The position in the segment, in bytes.
    pub offset: u64,
    /// The kind as stored, which the checksum does not cover.
    pub kind: WalRecordKind,
    /// The checksum in the record.
    pub stored_crc: u32,
    /// The checksum computed from `data` and the previous record's stored checksum.
    pub computed_crc: u32,
    /// The encoded content.
    pub data: &'a [u8],
}

impl RawRecord<'_> {
    /// Decodes the data. Returns `None` if it is invalid for the record's kind.
    pub fn content(&self) -> Option<WalRecordContent> {
        WalRecordContent::decode(self.kind, self.data).ok()
    }
}

/// Passes each record of a segment to `visit`. Nothing is corrected or skipped. A member may be
/// appending to the segment.
///
/// # Errors
/// Returns [`WalError::Corrupt`] at the first bytes that are not a record. Also fails on an I/O
/// error or if `visit` fails.
pub fn read_raw(
    disk: &dyn Disk,
    dir: &Path,
    name: SegmentName,
    visit: &mut dyn FnMut(&RawRecord<'_>) -> Result<(), WalError>,
) -> Result<(), WalError> {
    let segment = Segment::open(disk, dir, name, OpenMode::Read)?;
    let mut reader = SegmentReader::new(&segment)?;

    let mut offset = 0;
    let mut crc = 0;
    while let Some((record, end)) = reader.read_frame(offset)? {
        let computed_crc = record.computed_crc(crc);
        let stored_crc = record.crc;
        visit(&RawRecord {
            offset,
            kind: record.kind,
            stored_crc,
            computed_crc,
            data: record.data,
        })?;
        crc = stored_crc;
        offset = end;
    }

    // Nonzero bytes after the last record are not always damage: a running member may have just
    // appended another record. Read the position again to find out.
    if reader.is_zero_from(offset)? || SegmentReader::new(&segment)?.read_frame(offset)?.is_some() {
        return Ok(());
    }
    let position = RecordPosition { file: &segment.path, offset };
    Err(position.corruption_error("a record", "an incomplete or damaged one"))
}
