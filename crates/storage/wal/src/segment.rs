//! Reads one segment, record by record, through a buffer of bounded size (the *window*).
//!
//! The reader can patch an invalid record in two ways. A *completion* supplies the missing bytes of
//! a torn record, and a *correction* restores the original bytes of a damaged one.

use std::ops::Range;
use std::path::{Path, PathBuf};

use mainstay_env::{Disk, File, OpenMode};
use mainstay_types::limits::WAL_RECORD_BYTES_MAX;

use crate::damage::{InvalidRecord, RecordDiagnosis};
use crate::error::{IoContext, WalError};
use crate::name::SegmentName;
use crate::record::{
    ContentError, LENGTH_BYTES, LengthField, Record, WalMetadata, WalRecordContent, WalRecordKind,
};
use crate::resync::{RecordGap, ResyncPoint, resync};
use crate::zeros::used_len;

/// Number of bytes per read.
const WINDOW_BYTES: usize = 1 << 20;

/// An incomplete save at the end of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The last segment.
    pub file: PathBuf,
    /// The offset of the first incomplete record.
    pub offset: u64,
    /// Number of bytes from `offset` through the last nonzero byte.
    pub bytes: u64,
    /// Number of valid records after the incomplete one, which are discarded with it.
    pub following_records: u64,
    /// The path of a backup made before the segment was truncated. `None` if the log was opened
    /// read-only or the disk was too full.
    pub backup_path: Option<PathBuf>,
}

/// An open segment.
pub(crate) struct Segment {
    pub(crate) name: SegmentName,
    pub(crate) path: PathBuf,
    pub(crate) file: Box<dyn File>,
}

impl Segment {
    pub(crate) fn open(
        disk: &dyn Disk,
        dir: &Path,
        name: SegmentName,
        mode: OpenMode,
    ) -> Result<Segment, WalError> {
        let path = dir.join(name.to_string());
        let file = disk.open(&path, mode).context("open", &path)?;
        Ok(Segment { name, path, file })
    }

    /// Returns the path to which the segment is copied before a torn tail is removed.
    pub(crate) fn backup_path(&self) -> PathBuf {
        self.path.with_extension("wal.broken")
    }
}

/// Bytes that replace the stored bytes at an offset in a segment.
#[derive(PartialEq, Eq)]
pub(crate) struct SegmentPatch {
    pub(crate) offset: u64,
    pub(crate) bytes: Vec<u8>,
}

/// The end of a segment's valid records.
pub(crate) struct SegmentEnd {
    /// The offset after the last record.
    pub(crate) offset: u64,
    /// The offset from which records may not have been synced.
    pub(crate) last_save_offset: u64,
    /// The running checksum.
    pub(crate) crc: u32,
    /// Whether anything but zeros follows.
    pub(crate) has_trailing_data: bool,
    pub(crate) torn_tail: Option<TornTail>,
    /// The missing bytes of torn records that could be completed.
    pub(crate) completions: Vec<SegmentPatch>,
}

/// Callbacks for the records of a segment.
pub(crate) trait RecordVisitor {
    /// Called with the content of each valid record.
    fn on_record(
        &mut self,
        position: &RecordPosition<'_>,
        content: WalRecordContent,
    ) -> Result<(), WalError>;

    /// Whether reading may continue after damage. The head is the first two records of a segment.
    fn continues_after_damage(&self, _is_in_segment_head: bool) -> bool {
        false
    }

    /// Whether the records after damage of unknown length are genuine, and not part of a value.
    fn trusts_records_after(&self, _: &ResyncPoint, _may_be_torn: bool) -> bool {
        false
    }

    /// Called before damage is reported, if dropped writes can explain it.
    fn on_lost_write(&mut self) {}

    /// Called when a damaged record has been corrected using its checksum.
    fn on_corrected_record(&mut self, _: WalError) {}

    /// Called for damaged records that are followed by valid ones. An error stops the scan.
    fn on_damaged_records(
        &mut self,
        _: &RecordPosition<'_>,
        _: RecordGap,
        error: WalError,
    ) -> Result<(), WalError> {
        Err(error)
    }
}

impl<F: FnMut(&RecordPosition<'_>, WalRecordContent) -> Result<(), WalError>> RecordVisitor for F {
    fn on_record(
        &mut self,
        position: &RecordPosition<'_>,
        content: WalRecordContent,
    ) -> Result<(), WalError> {
        self(position, content)
    }
}

/// Reads all records of a segment and passes each to `visitor`.
///
/// `previous_crc` is the running checksum at the end of the previous segment, or `None` if reading
/// starts with this one.
pub(crate) fn read_segment(
    segment: &Segment,
    previous_crc: Option<u32>,
    is_last_segment: bool,
    visitor: &mut dyn RecordVisitor,
) -> Result<SegmentEnd, WalError> {
    let mut scan = SegmentScan {
        reader: SegmentReader::new(segment)?,
        position: RecordPosition { file: &segment.path, offset: 0 },
        crc_before_segment: previous_crc.or((segment.name.seq == 0).then_some(0)),
        is_last_segment,
        crc: 0,
        record_count: 0,
        last_save_offset: 0,
        last_kinds: [WalRecordKind::Crc; 2],
    };

    loop {
        if scan.read_valid_record(visitor)? {
            continue;
        }
        if let Some(tail) = scan.handle_invalid_record(visitor)? {
            let completions = scan.reader.completions;
            return Ok(tail.into_segment_end(
                &scan.position,
                scan.last_save_offset,
                scan.crc,
                completions,
            ));
        }
    }
}

/// Number of records in the head of a segment: the checksum and the metadata.
const HEAD_RECORDS: u64 = 2;

/// The progress of [`read_segment`].
struct SegmentScan<'a> {
    reader: SegmentReader<'a>,
    position: RecordPosition<'a>,
    /// The checksum with which the segment must start, if known.
    crc_before_segment: Option<u32>,
    is_last_segment: bool,
    /// The running checksum at `position`.
    crc: u32,
    /// Number of records before `position`.
    record_count: u64,
    /// The offset from which records may not have been synced.
    last_save_offset: u64,
    /// The kinds of the last two records, oldest first.
    last_kinds: [WalRecordKind; 2],
}

impl SegmentScan<'_> {
    fn is_in_segment_head(&self) -> bool {
        self.record_count < HEAD_RECORDS
    }

    /// Passes the next record to `visitor`. Returns false if no valid record follows.
    fn read_valid_record(&mut self, visitor: &mut dyn RecordVisitor) -> Result<bool, WalError> {
        let may_continue = visitor.continues_after_damage(self.is_in_segment_head());
        let position = &self.position;
        let frame = self.reader.read_frame(position.offset)?;
        let Some((record, end)) = frame.filter(|(record, _)| record.has_valid_crc(self.crc)) else {
            return Ok(false);
        };

        // A hard state ends a save of entries, which is synced before the next record is written.
        if self.last_kinds == [WalRecordKind::Entry, WalRecordKind::State] {
            self.last_save_offset = position.offset;
        }
        self.last_kinds = [self.last_kinds[1], record.kind];
        self.crc = record.crc;

        let content = check_record_order(position, self.record_count, record.kind).and_then(|()| {
            WalRecordContent::decode(record.kind, record.data)
                .map_err(|error| position.decode_error(error))
        });
        match content {
            Ok(WalRecordContent::Crc) => self.check_first_crc(end, visitor)?,
            Ok(content) => visitor.on_record(position, content)?,
            // Recover from a damaged kind, unless the record claims to be a checksum record. Such
            // a record is accepted with any checksum, so the running checksum cannot be trusted.
            Err(error)
                if error.is_corrupt() && may_continue && record.kind != WalRecordKind::Crc =>
            {
                let corrected_content = match self.record_count {
                    1 => WalRecordContent::decode(WalRecordKind::Metadata, record.data).ok(),
                    _ => WalRecordContent::decode_without_kind(record.data),
                };
                if let Some(content) = corrected_content {
                    visitor.on_corrected_record(error);
                    visitor.on_record(position, content)?;
                } else {
                    visitor.on_damaged_records(position, RecordGap::One(None), error)?;
                }
            }
            Err(error) => return Err(error),
        }

        self.position.offset = end;
        self.record_count += 1;
        Ok(true)
    }

    /// Checks that the checksum record, which ends at `end`, continues the previous segment.
    fn check_first_crc(
        &mut self,
        end: u64,
        visitor: &mut dyn RecordVisitor,
    ) -> Result<(), WalError> {
        let name = self.reader.segment.name;
        let Err(error) = check_crc_chain(&self.position, name, self.crc_before_segment, self.crc)
        else {
            return Ok(());
        };
        if !visitor.continues_after_damage(true) {
            return Err(error);
        }

        // If the next record continues the previous segment, only the checksum record is damaged.
        if let Some(expected_crc) = self.crc_before_segment
            && self
                .reader
                .read_frame(end)?
                .is_some_and(|(record, _)| record.has_valid_crc(expected_crc))
        {
            self.crc = expected_crc;
            visitor.on_corrected_record(error);
            return Ok(());
        }
        visitor.on_damaged_records(&self.position, RecordGap::Many, error)
    }

    /// Corrects or skips the record at the current position. Returns the tail if the segment ends
    /// here.
    fn handle_invalid_record(
        &mut self,
        visitor: &mut dyn RecordVisitor,
    ) -> Result<Option<SegmentTail>, WalError> {
        let may_continue = visitor.continues_after_damage(self.is_in_segment_head());
        // A wrong starting checksum looks like a flipped bit in the first four data bytes of the
        // second record. Correct that record only if the previous segment confirms the checksum.
        let is_crc_confirmed = self.record_count != 1 || self.crc_before_segment == Some(self.crc);
        let may_correct = may_continue && is_crc_confirmed;

        match self.reader.examine_invalid_record(
            &self.position,
            self.crc,
            self.is_last_segment,
            may_correct,
        ) {
            Ok(InvalidRecordOutcome::Completed) => {}
            Ok(InvalidRecordOutcome::Corrected(error)) => visitor.on_corrected_record(error),
            // This is damage: a segment's first records are synced before it gets its name, so
            // a crash cannot tear them.
            Ok(InvalidRecordOutcome::Tail(tail)) if self.is_in_segment_head() => {
                if self.is_last_segment {
                    visitor.on_lost_write();
                }
                return Err(self
                    .position
                    .corruption_error("the head of a segment", &tail.to_string()));
            }
            Ok(InvalidRecordOutcome::Tail(tail)) => return Ok(Some(tail)),
            Err(error) if error.is_corrupt() && may_continue => self.skip_damage(error, visitor)?,
            Err(error) => return Err(error),
        }
        Ok(None)
    }

    /// Moves to the next record that verifies, or returns `error` if none can be trusted.
    fn skip_damage(
        &mut self,
        error: WalError,
        visitor: &mut dyn RecordVisitor,
    ) -> Result<(), WalError> {
        let bytes = self.reader.read_patched_range(0..self.reader.len)?;
        let invalid_record = InvalidRecord {
            bytes: &bytes,
            offset: self.position.offset as usize,
            crc: self.crc,
            is_last_segment: self.is_last_segment,
        };
        if invalid_record.looks_like_lost_write() {
            visitor.on_lost_write();
        }

        let Some(resync_point) = resync(&invalid_record) else { return Err(error) };
        if resync_point.gap == RecordGap::Many
            && !visitor.trusts_records_after(&resync_point, invalid_record.may_be_torn())
        {
            return Err(error);
        }
        visitor.on_damaged_records(&self.position, resync_point.gap, error)?;

        self.crc = resync_point.crc;
        self.position.offset = resync_point.end as u64;
        self.record_count = HEAD_RECORDS.max(self.record_count + 1);
        Ok(())
    }
}

/// The position at which [`read_live_segment`] continues.
#[derive(Default)]
pub(crate) struct ReadCursor {
    /// The offset of the next record.
    pub(crate) offset: u64,
    /// The running checksum at `offset`, or `None` if nothing has been read yet.
    pub(crate) crc: Option<u32>,
}

/// Reads the valid records of a segment that may be growing, and advances `cursor` past each one.
/// Returns `false` if `visit` stopped the read by returning `false`.
pub(crate) fn read_live_segment(
    segment: &Segment,
    cursor: &mut ReadCursor,
    visit: &mut dyn FnMut(WalRecordContent) -> Result<bool, WalError>,
) -> Result<bool, WalError> {
    let mut reader = SegmentReader::new(segment)?;
    let mut should_continue = true;
    while should_continue {
        let position = RecordPosition { file: &segment.path, offset: cursor.offset };
        let Some((record, end)) = reader.read_frame(cursor.offset)? else { break };
        if !record.has_valid_crc(cursor.crc.unwrap_or(0)) {
            break;
        }
        let Record { kind, crc, .. } = record;
        if kind == WalRecordKind::Crc {
            check_crc_chain(&position, segment.name, cursor.crc, crc)?;
        }

        let content = reader
            .decode_content(kind, cursor.offset)
            .map_err(|error| position.decode_error(error))?;
        should_continue = visit(content)?;
        *cursor = ReadCursor { offset: end, crc: Some(crc) };
    }
    Ok(should_continue)
}

/// The content of the first two records of a segment.
pub(crate) struct SegmentHead {
    /// The running checksum with which the segment starts.
    pub(crate) crc: u32,
    pub(crate) owner: WalMetadata,
}

/// Reads and verifies the head of a segment.
pub(crate) fn read_segment_head(segment: &Segment) -> Result<SegmentHead, WalError> {
    let mut reader = SegmentReader::new(segment)?;
    let mut offset = 0;
    let mut crc = 0;
    for kind in [WalRecordKind::Crc, WalRecordKind::Metadata] {
        let position = RecordPosition { file: &segment.path, offset };
        let Some((record, end)) = reader
            .read_frame(offset)?
            .filter(|(record, _)| record.kind == kind && record.has_valid_crc(crc))
        else {
            return Err(position.corruption_error("the head of a segment", "something else"));
        };

        let next_crc = record.crc;
        let content =
            reader.decode_content(kind, offset).map_err(|error| position.decode_error(error))?;
        if let WalRecordContent::Metadata(owner) = content {
            return Ok(SegmentHead { crc, owner });
        }
        crc = next_crc;
        offset = end;
    }

    let position = RecordPosition { file: &segment.path, offset: 0 };
    Err(position.corruption_error("the head of a segment", "no metadata"))
}

/// Checks that a segment starts with a checksum and the metadata, and that neither comes later.
fn check_record_order(
    position: &RecordPosition<'_>,
    record_count: u64,
    kind: WalRecordKind,
) -> Result<(), WalError> {
    let expected = match (record_count, kind) {
        (0, WalRecordKind::Crc) | (1, WalRecordKind::Metadata) => return Ok(()),
        (0, _) => "a crc record",
        (1, _) => "a metadata record",
        (_, WalRecordKind::Crc | WalRecordKind::Metadata) => "an entry, state or snapshot record",
        _ => return Ok(()),
    };
    Err(position.corruption_error(expected, &format!("a {kind:?} record")))
}

/// Checks that a segment starts with the checksum at which the previous one ended.
fn check_crc_chain(
    position: &RecordPosition<'_>,
    name: SegmentName,
    previous_crc: Option<u32>,
    stored_crc: u32,
) -> Result<(), WalError> {
    // The first segment of a log starts with checksum 0.
    let expected = previous_crc.or((name.seq == 0).then_some(0));
    match expected {
        Some(expected) if expected != stored_crc => Err(position.corruption_error(
            &format!("to continue the segment before, which ends with crc {expected:#010x}"),
            &format!("crc {stored_crc:#010x}: records between them are missing"),
        )),
        _ => Ok(()),
    }
}

/// The file and offset of a record, for error messages.
pub(crate) struct RecordPosition<'a> {
    pub(crate) file: &'a Path,
    pub(crate) offset: u64,
}

impl RecordPosition<'_> {
    pub(crate) fn corruption_error(&self, expected: &str, found: &str) -> WalError {
        let file = self.file.to_owned();
        let offset = self.offset;
        WalError::Corrupt { file, offset, expected: expected.into(), found: found.into() }
    }

    fn decode_error(&self, error: ContentError) -> WalError {
        match error {
            ContentError::Invalid { expected, found } => self.corruption_error(
                &format!("{expected} in a record whose crc matches"),
                &format!("{found}: the record's kind is damaged"),
            ),
            ContentError::NewerFormat(detail) => {
                WalError::NewerFormat { file: self.file.to_owned(), offset: self.offset, detail }
            }
        }
    }
}

/// The result of examining a position without a valid record.
enum InvalidRecordOutcome {
    /// The records of the segment end here.
    Tail(SegmentTail),
    /// The missing bytes of a torn record were reconstructed, and the record must be read again.
    Completed,
    /// A flipped bit of the record was corrected, and the record must be read again.
    Corrected(WalError),
}

/// The content of a segment after its last record.
enum SegmentTail {
    Zeros,
    StrayBytes,
    Torn { end: u64, following_records: u64 },
}

impl std::fmt::Display for SegmentTail {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            SegmentTail::Zeros => f.write_str("the end of the file or zeros"),
            SegmentTail::StrayBytes => f.write_str("a stray bit among zeros"),
            SegmentTail::Torn { .. } => f.write_str("an incomplete record"),
        }
    }
}

impl SegmentTail {
    fn into_segment_end(
        self,
        position: &RecordPosition<'_>,
        last_save_offset: u64,
        crc: u32,
        completions: Vec<SegmentPatch>,
    ) -> SegmentEnd {
        let offset = position.offset;
        let torn_tail = match self {
            SegmentTail::Torn { end, following_records } => Some(TornTail {
                file: position.file.to_owned(),
                offset,
                bytes: end - offset,
                following_records,
                backup_path: None,
            }),
            SegmentTail::Zeros | SegmentTail::StrayBytes => None,
        };
        SegmentEnd {
            offset,
            last_save_offset,
            crc,
            has_trailing_data: !matches!(self, SegmentTail::Zeros),
            torn_tail,
            completions,
        }
    }
}

/// A buffered reader that applies completions and corrections to the bytes of a segment.
pub(crate) struct SegmentReader<'a> {
    segment: &'a Segment,
    len: u64,
    window: Vec<u8>,
    window_start: u64,
    /// The missing bytes of torn records. Opening the log for writing stores them in the file.
    completions: Vec<SegmentPatch>,
    /// The original bytes of damaged records. They are never written to the file.
    corrections: Vec<SegmentPatch>,
}

impl<'a> SegmentReader<'a> {
    pub(crate) fn new(segment: &'a Segment) -> Result<SegmentReader<'a>, WalError> {
        let len = segment.file.len().context("measure", &segment.path)?;
        Ok(SegmentReader {
            segment,
            len,
            window: Vec::new(),
            window_start: 0,
            completions: Vec::new(),
            corrections: Vec::new(),
        })
    }

    /// Returns a range of bytes within the file, moving the window if necessary.
    fn read_bytes(&mut self, range: Range<u64>) -> Result<&[u8], WalError> {
        let window_range = self.window_start..self.window_start + self.window.len() as u64;
        if range.start < window_range.start || range.end > window_range.end {
            let read_len = (range.end - range.start).max(WINDOW_BYTES as u64);
            self.window =
                self.read_patched_range(range.start..self.len.min(range.start + read_len))?;
            self.window_start = range.start;
        }
        let start = (range.start - self.window_start) as usize;
        Ok(&self.window[start..start + (range.end - range.start) as usize])
    }

    /// Reads a range from the file, bypassing the window, and applies all patches to it.
    fn read_patched_range(&self, range: Range<u64>) -> Result<Vec<u8>, WalError> {
        let Segment { file, path, .. } = self.segment;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        // Read only what exists, because the patch for a torn record may extend beyond the file.
        let file_len = file.len().context("measure", path)?;
        let available_len = file_len.min(range.end).saturating_sub(range.start);
        file.read_exact_at(range.start, &mut bytes[..available_len as usize])
            .context("read", path)?;

        for patch in self.completions.iter().chain(&self.corrections) {
            for (offset, byte) in (patch.offset..).zip(&patch.bytes) {
                if range.contains(&offset) {
                    bytes[(offset - range.start) as usize] = *byte;
                }
            }
        }
        Ok(bytes)
    }

    /// Reads the frame at `offset`. Returns the record and the end of the frame, or `None` if the
    /// frame is malformed.
    pub(crate) fn read_frame(
        &mut self,
        offset: u64,
    ) -> Result<Option<(Record<'_>, u64)>, WalError> {
        let record_start = offset + LENGTH_BYTES as u64;
        if record_start > self.len {
            return Ok(None);
        }

        let mut field = [0; LENGTH_BYTES];
        field.copy_from_slice(self.read_bytes(offset..record_start)?);
        let Some(length) = LengthField::parse(field) else { return Ok(None) };
        let end = offset + length.frame_len();
        if end > self.len {
            return Ok(None);
        }

        let bytes = self.read_bytes(offset..end)?;
        let record = Record::parse(&bytes[LENGTH_BYTES..LENGTH_BYTES + length.record_len as usize]);
        let complete_record = record.filter(|record| record.len as u64 == length.record_len);
        Ok(complete_record.map(|record| (record, end)))
    }

    /// Decodes the record that [`Self::read_frame`] has just read at `offset`.
    fn decode_content(
        &self,
        kind: WalRecordKind,
        offset: u64,
    ) -> Result<WalRecordContent, ContentError> {
        let record_start = (offset - self.window_start) as usize + LENGTH_BYTES;
        let record =
            Record::parse(&self.window[record_start..]).expect("the frame was parsed just now");
        WalRecordContent::decode(kind, record.data)
    }

    /// Diagnoses a position without a valid record, and patches the record if possible. Damage is
    /// patched only if `may_correct` is set.
    fn examine_invalid_record(
        &mut self,
        position: &RecordPosition<'_>,
        crc: u32,
        is_last_segment: bool,
        may_correct: bool,
    ) -> Result<InvalidRecordOutcome, WalError> {
        if self.is_zero_from(position.offset)? {
            return Ok(InvalidRecordOutcome::Tail(SegmentTail::Zeros));
        }

        let bytes = self.read_patched_range(0..self.len)?;
        let invalid_record =
            InvalidRecord { bytes: &bytes, offset: position.offset as usize, crc, is_last_segment };
        match invalid_record.diagnose() {
            RecordDiagnosis::End => Ok(InvalidRecordOutcome::Tail(SegmentTail::StrayBytes)),
            RecordDiagnosis::Torn { end, following_records } => {
                Ok(InvalidRecordOutcome::Tail(SegmentTail::Torn { end, following_records }))
            }
            RecordDiagnosis::Completable { offset, bytes } => {
                let patch = SegmentPatch { offset, bytes };
                assert!(!self.completions.contains(&patch), "a completed record must be valid");

                self.len = self.len.max(offset + patch.bytes.len() as u64);
                self.completions.push(patch);
                self.window.clear();
                Ok(InvalidRecordOutcome::Completed)
            }
            RecordDiagnosis::Corrupt { offset, expected, found, correction } => {
                let error =
                    RecordPosition { offset, ..*position }.corruption_error(&expected, &found);
                let Some(bytes) = correction else { return Err(error) };
                let patch = SegmentPatch { offset, bytes };
                // If the same correction was already applied, the record has other damage, too.
                if !may_correct || self.corrections.contains(&patch) {
                    return Err(error);
                }

                self.corrections.push(patch);
                self.window.clear();
                Ok(InvalidRecordOutcome::Corrected(error))
            }
        }
    }

    /// Returns whether all bytes from `offset` to the end of the segment are zero.
    pub(crate) fn is_zero_from(&mut self, mut offset: u64) -> Result<bool, WalError> {
        while offset < self.len {
            let end = self.len.min(offset + WINDOW_BYTES as u64);
            if used_len(self.read_bytes(offset..end)?) > 0 {
                return Ok(false);
            }
            offset = end;
        }
        Ok(true)
    }
}

// Record lengths are cast to `usize` and added to offsets, which must not overflow.
const _: () = assert!(WAL_RECORD_BYTES_MAX < usize::MAX as u64 / 2);
