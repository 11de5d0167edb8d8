//! Reads one segment, record by record, through a window of bounded size.

use std::ops::Range;
use std::path::{Path, PathBuf};

use mainstay_env::{Disk, File, OpenMode};
use mainstay_types::limits::WAL_RECORD_BYTES_MAX;

use crate::damage::{Diagnosis, SECTOR, Suspect};
use crate::error::{IoContext, WalError};
use crate::name::SegmentName;
use crate::record::{Content, DecodeError, Kind, LENGTH_BYTES, Length, Metadata, Record};
use crate::resync::{Gap, ResyncPoint, resync};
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
    /// Number of bytes from `offset` to the last one that is not zero.
    pub bytes: u64,
    /// Number of valid records after the incomplete one, which are cut off with it.
    pub following: u64,
    /// The copy of the segment from before the cut. `None` when the log was opened for reading, or
    /// when the disk was full.
    pub copy: Option<PathBuf>,
}

impl TornTail {
    /// Returns whether the file ends within this write, given its number of bytes from `offset` on.
    /// Segments are allocated in advance, so the file was probably truncated.
    pub fn reaches_end_of_file(&self, remaining_bytes: u64) -> bool {
        remaining_bytes < self.bytes + SECTOR as u64
    }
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
}

/// The end of a segment's valid records.
pub(crate) struct SegmentEnd {
    /// The offset after the last record.
    pub(crate) offset: u64,
    /// The offset from which records may not have been synced.
    pub(crate) last_save: u64,
    /// The running checksum.
    pub(crate) crc: u32,
    /// Whether anything but zeros follows.
    pub(crate) dirty: bool,
    pub(crate) torn: Option<TornTail>,
    /// Missing bytes of records that could be completed, with their offsets.
    pub(crate) completions: Vec<(u64, Vec<u8>)>,
}

/// Callbacks for the records of a segment.
pub(crate) trait RecordVisitor {
    /// Receives a record and its position.
    fn on_content(
        &mut self,
        position: &RecordPosition<'_>,
        content: Content,
    ) -> Result<(), WalError>;

    /// Whether reading may continue after damage. The head is the first two records of a segment.
    fn continues_after_damage(&self, _is_in_head: bool) -> bool {
        false
    }

    /// Whether the records after damage of unknown length are the log's, and not part of a value.
    fn trusts_records_after(&self, _: &ResyncPoint, _may_be_torn: bool) -> bool {
        false
    }

    /// Announces that lost writes explain the damage that is reported next.
    fn on_lost_write(&mut self) {}

    /// Receives the error of a record whose flipped bit was found by its checksum and corrected.
    fn on_corrected_record(&mut self, _: WalError) {}

    /// Receives damage after which valid records follow.
    fn on_damage(
        &mut self,
        _: &RecordPosition<'_>,
        _: Gap,
        error: WalError,
    ) -> Result<(), WalError> {
        Err(error)
    }
}

impl<F: FnMut(&RecordPosition<'_>, Content) -> Result<(), WalError>> RecordVisitor for F {
    fn on_content(
        &mut self,
        position: &RecordPosition<'_>,
        content: Content,
    ) -> Result<(), WalError> {
        self(position, content)
    }
}

/// Reads all records of a segment and passes each to `visit`.
///
/// `before` is the running checksum at the end of the previous segment, or `None` when reading
/// starts with this one.
pub(crate) fn read_segment(
    segment: &Segment,
    before: Option<u32>,
    last: bool,
    visit: &mut dyn RecordVisitor,
) -> Result<SegmentEnd, WalError> {
    let mut scan = Scan {
        reader: Reader::new(segment)?,
        position: RecordPosition { file: &segment.path, offset: 0 },
        crc_before_segment: before.or((segment.name.seq == 0).then_some(0)),
        is_last: last,
        crc: 0,
        ordinal: 0,
        last_save: 0,
        last_kinds: [Kind::Crc; 2],
    };
    loop {
        if scan.read_valid_record(visit)? {
            continue;
        }
        if let Some(tail) = scan.handle_invalid_record(visit)? {
            let completions = scan.reader.completions;
            return Ok(tail.into_end(&scan.position, scan.last_save, scan.crc, completions));
        }
    }
}

/// Number of records in the head of a segment: the checksum and the metadata.
const HEAD_RECORDS: u64 = 2;

/// The progress of [`read_segment`].
struct Scan<'a> {
    reader: Reader<'a>,
    position: RecordPosition<'a>,
    /// The checksum with which the segment must start, if known.
    crc_before_segment: Option<u32>,
    is_last: bool,
    /// The running checksum at `position`.
    crc: u32,
    /// Number of records before `position`.
    ordinal: u64,
    /// The offset from which records may not have been synced.
    last_save: u64,
    last_kinds: [Kind; 2],
}

impl Scan<'_> {
    fn is_in_head(&self) -> bool {
        self.ordinal < HEAD_RECORDS
    }

    /// Passes the next record to `visit`. Returns false if no valid record follows.
    fn read_valid_record(&mut self, visit: &mut dyn RecordVisitor) -> Result<bool, WalError> {
        let may_continue = visit.continues_after_damage(self.is_in_head());
        let position = &self.position;
        let frame = self.reader.frame(position.offset)?;
        let Some((record, end)) = frame.filter(|(record, _)| record.has_valid_crc(self.crc)) else {
            return Ok(false);
        };

        // A hard state ends a save of entries, which is synced before the next record is written.
        if self.last_kinds == [Kind::Entry, Kind::State] {
            self.last_save = position.offset;
        }
        self.last_kinds = [self.last_kinds[1], record.kind];
        self.crc = record.crc;

        let content = check_position(position, self.ordinal, record.kind).and_then(|()| {
            Content::read(record.kind, record.data).map_err(|why| position.decode_error(why))
        });
        match content {
            Ok(Content::Crc) => self.check_first_crc(end, visit)?,
            Ok(content) => visit.on_content(position, content)?,
            // A checksum record is valid with any value, so nothing after a misplaced one verifies.
            Err(error) if error.is_corrupt() && may_continue && record.kind != Kind::Crc => {
                let corrected = match self.ordinal {
                    1 => Content::read(Kind::Metadata, record.data).ok(),
                    _ => Content::read_without_kind(record.data),
                };
                if let Some(content) = corrected {
                    visit.on_corrected_record(error);
                    visit.on_content(position, content)?;
                } else {
                    visit.on_damage(position, Gap::One(None), error)?;
                }
            }
            Err(error) => return Err(error),
        }
        self.position.offset = end;
        self.ordinal += 1;
        Ok(true)
    }

    /// Compares the first record, which ends at `end`, with the end of the previous segment.
    fn check_first_crc(&mut self, end: u64, visit: &mut dyn RecordVisitor) -> Result<(), WalError> {
        let name = self.reader.segment.name;
        let Err(error) = check_chain(&self.position, name, self.crc_before_segment, self.crc)
        else {
            return Ok(());
        };
        if !visit.continues_after_damage(true) {
            return Err(error);
        }

        if let Some(expected) = self.crc_before_segment
            && self.reader.frame(end)?.is_some_and(|(next, _)| next.has_valid_crc(expected))
        {
            self.crc = expected;
            visit.on_corrected_record(error);
            return Ok(());
        }
        visit.on_damage(&self.position, Gap::Many, error)
    }

    /// Corrects or skips the record at the current position. Returns the tail if the segment ends
    /// here.
    fn handle_invalid_record(
        &mut self,
        visit: &mut dyn RecordVisitor,
    ) -> Result<Option<Tail>, WalError> {
        let may_continue = visit.continues_after_damage(self.is_in_head());
        // A wrong checksum before a record looks like a flipped bit in its first four bytes.
        let is_crc_confirmed = self.ordinal != 1 || self.crc_before_segment == Some(self.crc);
        let may_correct = may_continue && is_crc_confirmed;

        match self.reader.examine(&self.position, self.crc, self.is_last, may_correct) {
            Ok(ExaminedPosition::Completed) => {}
            Ok(ExaminedPosition::Corrected(error)) => visit.on_corrected_record(error),
            // The head is synced before the segment gets its name, so a crash cannot tear it.
            Ok(ExaminedPosition::Tail(tail)) if self.is_in_head() => {
                if self.is_last {
                    visit.on_lost_write();
                }
                return Err(self.position.corrupt("the head of a segment", &tail.to_string()));
            }
            Ok(ExaminedPosition::Tail(tail)) => return Ok(Some(tail)),
            Err(error) if error.is_corrupt() && may_continue => self.skip_damage(error, visit)?,
            Err(error) => return Err(error),
        }
        Ok(None)
    }

    /// Moves to the next record that verifies, or returns `error` if none can be trusted.
    fn skip_damage(
        &mut self,
        error: WalError,
        visit: &mut dyn RecordVisitor,
    ) -> Result<(), WalError> {
        let bytes = self.reader.load(0..self.reader.len)?;
        let at = self.position.offset as usize;
        let suspect = Suspect { bytes: &bytes, at, crc: self.crc, last: self.is_last };
        if suspect.looks_like_lost_write() {
            visit.on_lost_write();
        }

        let Some(resumed) = resync(&suspect) else { return Err(error) };
        if resumed.gap == Gap::Many && !visit.trusts_records_after(&resumed, suspect.may_be_torn())
        {
            return Err(error);
        }
        visit.on_damage(&self.position, resumed.gap, error)?;

        self.crc = resumed.crc;
        self.position.offset = resumed.end as u64;
        self.ordinal = HEAD_RECORDS.max(self.ordinal + 1);
        Ok(())
    }
}

/// Reads the valid records of a segment that may be growing, from `at`: an offset and the running
/// checksum there. Moves `at` behind each record. Returns false if `visit` has stopped the reading.
pub(crate) fn read_growing(
    segment: &Segment,
    at: &mut (u64, Option<u32>),
    visit: &mut dyn FnMut(Content) -> Result<bool, WalError>,
) -> Result<bool, WalError> {
    let mut reader = Reader::new(segment)?;
    let first = at.0;
    let mut goes_on = true;
    while goes_on {
        let position = RecordPosition { file: &segment.path, offset: at.0 };
        let valid =
            reader.frame(at.0)?.filter(|(record, _)| record.has_valid_crc(at.1.unwrap_or(0)));
        let Some((kind, crc, end)) = valid.map(|(record, end)| (record.kind, record.crc, end))
        else {
            break;
        };
        if kind == Kind::Crc {
            check_chain(&position, segment.name, at.1, crc)?;
        }
        goes_on = visit(reader.content(kind, at.0).map_err(|why| position.decode_error(why))?)?;
        *at = (end, Some(crc));
    }
    // The writer bypasses the cache, so cached zeros at the end could hide its next records.
    segment.file.drop_cache(first, reader.len.saturating_sub(first));
    Ok(goes_on)
}

/// The content of the first two records of a segment.
pub(crate) struct SegmentHead {
    /// The running checksum with which the segment starts.
    pub(crate) crc: u32,
    pub(crate) owner: Metadata,
}

/// Reads and verifies the head of a segment.
pub(crate) fn read_head(segment: &Segment) -> Result<SegmentHead, WalError> {
    let mut reader = Reader::new(segment)?;
    let mut offset = 0;
    let mut crc = 0;
    for kind in [Kind::Crc, Kind::Metadata] {
        let position = RecordPosition { file: &segment.path, offset };
        let Some((record, end)) = reader
            .frame(offset)?
            .filter(|(record, _)| record.kind == kind && record.has_valid_crc(crc))
        else {
            return Err(position.corrupt("the head of a segment", "something else"));
        };
        let next_crc = record.crc;
        let content = reader.content(kind, offset).map_err(|why| position.decode_error(why))?;
        if let Content::Metadata(owner) = content {
            return Ok(SegmentHead { crc, owner });
        }
        crc = next_crc;
        offset = end;
    }
    let position = RecordPosition { file: &segment.path, offset: 0 };
    Err(position.corrupt("the head of a segment", "no metadata"))
}

/// Checks that a segment starts with a checksum and the metadata, and that neither comes later.
fn check_position(position: &RecordPosition<'_>, ordinal: u64, kind: Kind) -> Result<(), WalError> {
    let expected = match (ordinal, kind) {
        (0, Kind::Crc) | (1, Kind::Metadata) => return Ok(()),
        (0, _) => "a crc record",
        (1, _) => "a metadata record",
        (_, Kind::Crc | Kind::Metadata) => "an entry, state or snapshot record",
        _ => return Ok(()),
    };
    Err(position.corrupt(expected, &format!("a {kind:?} record")))
}

fn check_chain(
    position: &RecordPosition<'_>,
    name: SegmentName,
    before: Option<u32>,
    stored: u32,
) -> Result<(), WalError> {
    // The first segment of a log starts with checksum 0.
    let expected = before.or((name.seq == 0).then_some(0));
    match expected {
        Some(expected) if expected != stored => Err(position.corrupt(
            &format!("to continue the segment before, which ends with crc {expected:#010x}"),
            &format!("crc {stored:#010x}: records between them are missing"),
        )),
        _ => Ok(()),
    }
}

/// The position of a record.
pub(crate) struct RecordPosition<'a> {
    pub(crate) file: &'a Path,
    pub(crate) offset: u64,
}

impl RecordPosition<'_> {
    pub(crate) fn corrupt(&self, expected: &str, found: &str) -> WalError {
        let file = self.file.to_owned();
        let offset = self.offset;
        WalError::Corrupt { file, offset, expected: expected.into(), found: found.into() }
    }

    fn decode_error(&self, why: DecodeError) -> WalError {
        match why {
            DecodeError::Invalid { expected, found } => self.corrupt(
                &format!("{expected} in a record whose crc matches"),
                &format!("{found}: the record's kind is damaged"),
            ),
            DecodeError::Newer(what) => {
                WalError::Newer { file: self.file.to_owned(), offset: self.offset, what }
            }
        }
    }
}

/// The result of examining a position without a valid record.
enum ExaminedPosition {
    Tail(Tail),
    /// The record was completed and must be read again.
    Completed,
    /// A flipped bit of the record was corrected, and the record must be read again.
    Corrected(WalError),
}

/// The content of a segment after its last record.
enum Tail {
    Zeros,
    StrayBytes,
    Torn { end: u64, following: u64 },
}

impl std::fmt::Display for Tail {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Tail::Zeros => f.write_str("the end of the file or zeros"),
            Tail::StrayBytes => f.write_str("a stray bit among zeros"),
            Tail::Torn { .. } => f.write_str("an incomplete record"),
        }
    }
}

impl Tail {
    fn into_end(
        self,
        position: &RecordPosition<'_>,
        last_save: u64,
        crc: u32,
        corrections: Vec<(u64, Vec<u8>)>,
    ) -> SegmentEnd {
        let offset = position.offset;
        let torn = match self {
            Tail::Torn { end, following } => Some(TornTail {
                file: position.file.to_owned(),
                offset,
                bytes: end - offset,
                following,
                copy: None,
            }),
            Tail::Zeros | Tail::StrayBytes => None,
        };
        SegmentEnd {
            offset,
            last_save,
            crc,
            dirty: !matches!(self, Tail::Zeros),
            torn,
            completions: corrections,
        }
    }
}

/// Window on a segment's bytes, with corrections applied.
pub(crate) struct Reader<'a> {
    segment: &'a Segment,
    len: u64,
    window: Vec<u8>,
    start: u64,
    completions: Vec<(u64, Vec<u8>)>,
    /// Corrected bytes of damaged records, with their offsets. The file is not changed.
    turned_back: Vec<(u64, Vec<u8>)>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(segment: &'a Segment) -> Result<Reader<'a>, WalError> {
        let len = segment.file.len().context("measure", &segment.path)?;
        let (window, corrections, turned_back) = Default::default();
        Ok(Reader { segment, len, window, start: 0, completions: corrections, turned_back })
    }

    /// Returns the bytes of a range within the file.
    fn bytes(&mut self, range: Range<u64>) -> Result<&[u8], WalError> {
        let loaded = self.start..self.start + self.window.len() as u64;
        if range.start < loaded.start || range.end > loaded.end {
            let wanted = (range.end - range.start).max(WINDOW_BYTES as u64);
            self.window = self.load(range.start..self.len.min(range.start + wanted))?;
            self.start = range.start;
        }
        let from = (range.start - self.start) as usize;
        Ok(&self.window[from..from + (range.end - range.start) as usize])
    }

    fn load(&self, range: Range<u64>) -> Result<Vec<u8>, WalError> {
        let Segment { file, path, .. } = self.segment;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        // Completed records may extend beyond the end of the file.
        let there = file.len().context("measure", path)?.min(range.end).saturating_sub(range.start);
        file.read_exact_at(range.start, &mut bytes[..there as usize]).context("read", path)?;
        for (at, correction) in self.completions.iter().chain(&self.turned_back) {
            for (at, byte) in (*at..).zip(correction) {
                if range.contains(&at) {
                    bytes[(at - range.start) as usize] = *byte;
                }
            }
        }
        Ok(bytes)
    }

    /// Reads the frame at `at`. Returns the record and the frame's end, or `None` if the form is
    /// invalid.
    pub(crate) fn frame(&mut self, at: u64) -> Result<Option<(Record<'_>, u64)>, WalError> {
        let head = at + LENGTH_BYTES as u64;
        if head > self.len {
            return Ok(None);
        }
        let mut field = [0; LENGTH_BYTES];
        field.copy_from_slice(self.bytes(at..head)?);
        let Some(length) = Length::parse(field) else { return Ok(None) };
        let end = at + length.frame();
        if end > self.len {
            return Ok(None);
        }
        let bytes = self.bytes(at..end)?;
        let record = Record::parse(&bytes[LENGTH_BYTES..LENGTH_BYTES + length.record as usize]);
        let whole = record.filter(|record| record.len as u64 == length.record);
        Ok(whole.map(|record| (record, end)))
    }

    /// Decodes the record that [`Reader::frame`] has just read at `at`.
    fn content(&self, kind: Kind, at: u64) -> Result<Content, DecodeError> {
        let from = (at - self.start) as usize + LENGTH_BYTES;
        let record = Record::parse(&self.window[from..]).expect("the frame was parsed just now");
        Content::read(kind, record.data)
    }

    /// Examines a position without a valid record.
    fn examine(
        &mut self,
        position: &RecordPosition<'_>,
        crc: u32,
        last: bool,
        turns_back: bool,
    ) -> Result<ExaminedPosition, WalError> {
        if self.is_zero_from(position.offset)? {
            return Ok(ExaminedPosition::Tail(Tail::Zeros));
        }
        let bytes = self.load(0..self.len)?;
        let suspect = Suspect { bytes: &bytes, at: position.offset as usize, crc, last };
        match suspect.diagnose() {
            Diagnosis::End => Ok(ExaminedPosition::Tail(Tail::StrayBytes)),
            Diagnosis::Torn { end, following } => {
                Ok(ExaminedPosition::Tail(Tail::Torn { end, following }))
            }
            Diagnosis::Completable { at, bytes } => {
                let again = self
                    .completions
                    .iter()
                    .any(|correction| (correction.0, &correction.1) == (at, &bytes));
                assert!(!again, "a repaired record is valid");
                self.len = self.len.max(at + bytes.len() as u64);
                self.completions.push((at, bytes));
                self.window.clear();
                Ok(ExaminedPosition::Completed)
            }
            Diagnosis::Corrupt { offset, expected, found, whole } => {
                let error = RecordPosition { offset, ..*position }.corrupt(&expected, &found);
                // If the same correction was already applied, the record has other damage, too.
                let is_new = |whole: &Vec<u8>| {
                    !self.turned_back.iter().any(|done| (done.0, &done.1) == (offset, whole))
                };
                let Some(whole) = whole.filter(|whole| turns_back && is_new(whole)) else {
                    return Err(error);
                };
                self.turned_back.push((offset, whole));
                self.window.clear();
                Ok(ExaminedPosition::Corrected(error))
            }
        }
    }

    pub(crate) fn is_zero_from(&mut self, at: u64) -> Result<bool, WalError> {
        let mut at = at;
        while at < self.len {
            let end = self.len.min(at + WINDOW_BYTES as u64);
            if used_len(self.bytes(at..end)?) > 0 {
                return Ok(false);
            }
            at = end;
        }
        Ok(true)
    }
}

const _: () = assert!(WAL_RECORD_BYTES_MAX < usize::MAX as u64 / 2);
