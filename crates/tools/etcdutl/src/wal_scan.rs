//! Reader for single records of a write-ahead log, also of one that no member would accept. The
//! rules for a member's start are in `mainstay-wal`.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use mainstay_env::OpenMode;
use mainstay_proto::{Message as _, etcdserverpb, raftpb, walpb};
use mainstay_types::limits::WAL_RECORD_BYTES_MAX;

use crate::data_dir::path_error;
use crate::protobuf_text::{self, Value};
use crate::{Context, Failure};

/// Kinds of records.
pub(crate) const METADATA: u64 = 1;
pub(crate) const ENTRY: u64 = 2;
pub(crate) const STATE: u64 = 3;
pub(crate) const CRC: u64 = 4;
pub(crate) const SNAPSHOT: u64 = 5;

/// Length of a record's length field.
const LENGTH_BYTES: usize = 8;

/// Segment, read as a whole. Most segments have 64 MB.
pub(crate) struct Segment {
    pub(crate) path: PathBuf,
    pub(crate) bytes: Bytes,
}

/// Record and its position.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) offset: usize,
    pub(crate) end: usize,
    pub(crate) kind: u64,
    pub(crate) crc: u32,
    pub(crate) data: Bytes,
}

/// Reason why no record follows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ScanEnd {
    /// Only zeros follow, or nothing.
    End,
    /// The bytes are not a valid record.
    Damaged(&'static str),
}

impl Frame {
    /// Returns the kind that the data has. The checksum does not cover the kind, so a flipped bit
    /// can turn an entry into a hard state, and the reverse.
    ///
    /// As in `mainstay-wal`, the content decides. A hard state has a term and nothing behind its
    /// three numbers, and only an entry of kind 0 has no data.
    pub(crate) fn true_kind(&self) -> u64 {
        if !matches!(self.kind, METADATA | ENTRY | STATE) {
            return self.kind;
        }
        let found = protobuf_text::fields(&self.data).unwrap_or_default();
        let numbers = found.iter().take_while(|(_, value)| matches!(value, Value::Number(_)));
        let first = match found.first() {
            Some((1, Value::Number(first))) => *first,
            _ => return self.kind,
        };
        match (numbers.count(), found.len()) {
            (2, 2) => METADATA,
            (3, 3) if first == 0 => ENTRY,
            (3, 3) => STATE,
            (3, 4) => ENTRY,
            _ => self.kind,
        }
    }
}

impl Segment {
    /// Parses the record at an offset.
    pub(crate) fn frame(&self, offset: usize) -> Result<Frame, ScanEnd> {
        let rest = self.bytes.get(offset..).unwrap_or_default();
        let Some(field) = rest.first_chunk::<LENGTH_BYTES>() else {
            let is_zero = mainstay_wal::used_len(rest) == 0;
            return Err(if is_zero {
                ScanEnd::End
            } else {
                ScanEnd::Damaged("an incomplete length field")
            });
        };
        let number = u64::from_le_bytes(*field);
        if number == 0 {
            return Err(ScanEnd::End);
        }
        let len = number & 0x00ff_ffff_ffff_ffff;
        let padding = if number >> 63 == 1 { (number >> 56) & 0x07 } else { 0 };
        if len > WAL_RECORD_BYTES_MAX {
            return Err(ScanEnd::Damaged("an invalid record length"));
        }
        let (start, len) = (offset + LENGTH_BYTES, len as usize);
        let Some(record) = self.bytes.get(start..start + len) else {
            return Err(ScanEnd::Damaged("a record that extends beyond the end of the file"));
        };
        let found =
            protobuf_text::fields(record).ok_or(ScanEnd::Damaged("bytes that are not a record"))?;
        let mut frame = Frame {
            offset,
            end: (start + len + padding as usize).min(self.bytes.len()),
            kind: 0,
            crc: 0,
            data: Bytes::new(),
        };
        for (number, value) in found {
            match (number, value) {
                (1, Value::Number(kind)) => frame.kind = kind,
                (2, Value::Number(crc)) => frame.crc = crc as u32,
                (3, Value::Bytes(data)) => frame.data = self.bytes.slice_ref(data),
                _ => return Err(ScanEnd::Damaged("a record with an unknown field")),
            }
        }
        Ok(frame)
    }

    /// Returns the record at `offset` if its kind exists and its data has this kind. Used to find
    /// the next record behind a damaged one.
    pub(crate) fn plausible(&self, offset: usize) -> Option<Frame> {
        let frame = self.frame(offset).ok()?;
        let data = || frame.data.clone();
        let fits = match frame.kind {
            METADATA => etcdserverpb::Metadata::decode(data()).is_ok(),
            ENTRY => raftpb::Entry::decode(data()).is_ok_and(|entry| entry.index.unwrap_or(0) > 0),
            STATE => {
                raftpb::HardState::decode(data()).is_ok_and(|state| state.term.unwrap_or(0) > 0)
            }
            SNAPSHOT => walpb::Snapshot::decode(data()).is_ok(),
            CRC => frame.data.is_empty(),
            _ => false,
        };
        (fits && (frame.kind == CRC || !frame.data.is_empty())).then_some(frame)
    }
}

/// Returns the names of the log's segments, oldest first, and those of other files.
pub(crate) fn names(
    run: &mut Context<'_>,
    wal: &Path,
) -> Result<(Vec<String>, Vec<String>), Failure> {
    let all = run.disk.list(wal).map_err(|e| path_error("open", wal, &e))?;
    let is_segment = |name: &String| {
        let number = |text: &str| text.len() == 16 && u64::from_str_radix(text, 16).is_ok();
        name.strip_suffix(".wal")
            .and_then(|name| name.split_once('-'))
            .is_some_and(|(seq, first)| number(seq) && number(first))
    };
    Ok(all.into_iter().partition(is_segment))
}

/// Returns the first index, which is part of a segment's name.
pub(crate) fn first_index(name: &str) -> u64 {
    let first = name.strip_suffix(".wal").and_then(|name| name.split_once('-'));
    first.and_then(|(_, first)| u64::from_str_radix(first, 16).ok()).unwrap_or(0)
}

/// Reads a segment.
pub(crate) fn load(run: &Context<'_>, wal: &Path, name: &str) -> Result<Segment, Failure> {
    let path = wal.join(name);
    let file = run.disk.open(&path, OpenMode::Read).map_err(|e| path_error("open", &path, &e))?;
    let len = file.len().map_err(|e| path_error("stat", &path, &e))?;
    let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
    file.read_exact_at(0, &mut bytes).map_err(|e| path_error("read", &path, &e))?;
    Ok(Segment { path, bytes: bytes.into() })
}

/// Content of the readable part of a log.
#[derive(Default)]
pub(crate) struct LogContent {
    pub(crate) metadata: etcdserverpb::Metadata,
    pub(crate) state: raftpb::HardState,
    /// Entries behind the start. A later entry replaces the one at its index and all behind it.
    pub(crate) entries: Vec<raftpb::Entry>,
    /// Index and term of each snapshot record.
    pub(crate) snapshots: Vec<(u64, u64)>,
    /// Position and reason if reading stopped before the end.
    pub(crate) damage: Option<Damage>,
    /// Indexes before and behind the first missing entries. Such a gap is normal after a snapshot
    /// from a leader.
    pub(crate) gap: Option<(u64, u64)>,
}

/// First damaged position of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    pub(crate) path: PathBuf,
    pub(crate) offset: usize,
    pub(crate) why: String,
    /// Whether the position is in the last segment.
    pub(crate) last: bool,
}

/// Reads the entries behind an index, up to the first damaged record.
pub(crate) fn read_log(
    run: &mut Context<'_>,
    wal: &Path,
    behind: u64,
) -> Result<LogContent, Failure> {
    let (mut all, _) = names(run, wal)?;
    let start = all.iter().rposition(|name| first_index(name) <= behind);
    if all.is_empty() || start.is_none() {
        return Err(Failure::error(format!("{}: wal: file not found", wal.display())));
    }
    all.drain(..start.unwrap_or(0));
    let mut content = LogContent::default();
    let mut crc = None;
    for (at, name) in all.iter().enumerate() {
        let segment = load(run, wal, name)?;
        match content.segment(&segment, behind, &mut crc) {
            None => {}
            Some((offset, why)) => {
                let last = at + 1 == all.len();
                content.damage = Some(Damage { path: segment.path, offset, why, last });
                break;
            }
        }
    }
    Ok(content)
}

impl LogContent {
    fn segment(
        &mut self,
        segment: &Segment,
        behind: u64,
        crc: &mut Option<u32>,
    ) -> Option<(usize, String)> {
        let mut offset = 0;
        loop {
            let frame = match segment.frame(offset) {
                Ok(frame) => frame,
                Err(ScanEnd::End) => return None,
                Err(ScanEnd::Damaged(why)) => return Some((offset, why.to_owned())),
            };
            if frame.kind == CRC {
                if crc.is_some_and(|crc| crc != 0 && crc != frame.crc) {
                    return Some((
                        offset,
                        "a checksum that does not continue from the previous segment".into(),
                    ));
                }
            } else if crc32c::crc32c_append(crc.unwrap_or(0), &frame.data) != frame.crc {
                return Some((offset, "a record whose checksum does not match".into()));
            }
            *crc = Some(frame.crc);
            if self.record(&frame, behind).is_none() {
                return Some((
                    offset,
                    format!("a record of kind {} that cannot be read", frame.kind),
                ));
            }
            offset = frame.end;
        }
    }

    fn record(&mut self, frame: &Frame, behind: u64) -> Option<()> {
        let data = frame.data.clone();
        match frame.true_kind() {
            METADATA => self.metadata = etcdserverpb::Metadata::decode(data).ok()?,
            STATE => self.state = raftpb::HardState::decode(data).ok()?,
            SNAPSHOT => {
                let mark = walpb::Snapshot::decode(data).ok()?;
                self.snapshots.push((mark.index.unwrap_or(0), mark.term.unwrap_or(0)));
            }
            ENTRY => self.entry(raftpb::Entry::decode(data).ok()?, behind),
            CRC => {}
            _ => return None,
        }
        Some(())
    }

    fn entry(&mut self, entry: raftpb::Entry, behind: u64) {
        let index = entry.index.unwrap_or(0);
        if index <= behind {
            return;
        }
        // The entries may have a gap, so search for the index.
        let at = self.entries.partition_point(|e| e.index.unwrap_or(0) < index);
        let before = match at.checked_sub(1) {
            Some(at) => self.entries[at].index.unwrap_or(0),
            None => behind,
        };
        if before + 1 < index {
            self.gap.get_or_insert((before, index));
        }
        self.entries.truncate(at);
        self.entries.push(entry);
    }
}
