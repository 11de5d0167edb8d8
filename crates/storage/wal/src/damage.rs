//! Tells torn writes from damage at the first position of a segment without a valid record.
//!
//! **Effects of a power cut.** Records are only appended, to a segment that was filled with zeros
//! and synced first. The system writes unsynced data in any order, block by block. A block on the
//! disk holds what the log had in it at some moment. So after the last sync, and only there, *every
//! 512-byte sector is right up to some byte and zero from there on*. The file may also end early,
//! when its growth was not synced. No client got a reply that depends on unsynced data.
//!
//! **Proof of a sync.** An entry, a vote and a snapshot record are synced before the next record is
//! written. The unsynced part therefore has one of two forms:
//! - any number of hard states that only move the commit index, then entries, then one hard state;
//! - any number of such hard states, then a snapshot record.
//!
//! If a valid record follows after that form is complete, the bad position was synced, and its
//! bytes were lost later. Every save of entries ends with a hard state, so that the end of the form
//! is visible. etcd nearly always writes one, too.
//!
//! **The verdict**, in this order:
//! 1. Only zeros follow: the log ends. A single set bit among the zeros is ignored.
//! 2. The record is complete with another length field, or with one bit flipped. If a power cut can
//!    explain the wrong bytes (zeros up to the end of their sector) and no later sync is proved,
//!    the record is *repaired*. Torn or damaged, keeping it is right. Otherwise the record is
//!    damaged, and the error names the field or bit. An entry that may have lost more than four
//!    bytes is never repaired, because its checksum can match a flipped bit by chance.
//! 3. The record's missing bytes are not zeros, or a later sync is proved, or the segment is not
//!    the last one: damage.
//! 4. Otherwise the tail is torn. Valid records may follow (page 2 was written, page 1 was not),
//!    and the report counts them.
//!
//! One case is undecidable from the bytes: damage that zeroes the end of a sector within the last
//! synced save. Such damage looks exactly like a torn write and is reported as one. A `.broken`
//! file keeps the removed bytes.

use std::ops::Range;

use crate::record::{Content, FRAMING_BYTES_MAX, Kind, LENGTH_BYTES, Length, Record};
use crate::zeros::used_len;
use mainstay_raft::HardState;

/// Size of the smallest unit that a disk writes atomically, in bytes.
pub(crate) const SECTOR: usize = 512;

/// The diagnosis of a position without a valid record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Diagnosis {
    /// The log ends here.
    End,
    /// A power cut interrupted a write.
    Torn {
        /// The end of the last byte that is not zero.
        end: u64,
        /// Number of valid records after the torn one.
        following: u64,
    },
    /// The record is complete with these bytes at offset `at`.
    Completable { at: u64, bytes: Vec<u8> },
    /// Synced bytes have changed. If `whole` is set, the record is certainly complete with these
    /// bytes at `offset`.
    Corrupt { offset: u64, expected: String, found: String, whole: Option<Vec<u8>> },
}

/// Maximum length of a record whose checksum identifies a flipped bit reliably. Up to 655 bytes,
/// five flipped bits can look like a single other one, with a chance of one in a million. In longer
/// records, three are enough.
const FLIP_PROOF_BYTES_MAX: u64 = 512;

/// Most consecutive bytes in which a CRC-32 detects every change.
const CRC_BURST_BYTES: usize = 4;

/// A segment and the position in it without a valid record.
pub(crate) struct Suspect<'a> {
    /// The whole segment.
    pub(crate) bytes: &'a [u8],
    /// The end of the last valid record.
    pub(crate) at: usize,
    /// The running checksum at `at`.
    pub(crate) crc: u32,
    /// Whether this is the last segment.
    pub(crate) last: bool,
}

impl Suspect<'_> {
    /// Diagnoses the position, which must be a multiple of eight.
    pub(crate) fn diagnose(&self) -> Diagnosis {
        let rest = &self.bytes[self.at..];
        let end = self.at + used_len(rest);
        if end == self.at {
            return Diagnosis::End;
        }
        if rest.len() >= LENGTH_BYTES && has_one_bit(rest) {
            return Diagnosis::End;
        }
        let field = self.field();
        let length = Length::parse(field);
        let record = rest.get(LENGTH_BYTES..).and_then(Record::parse);
        let sure =
            length.zip(record).is_some_and(|(length, record)| length.record == record.len as u64);
        let following = self.following(match length {
            Some(length) if sure => self.at + length.frame() as usize,
            _ => self.at + LENGTH_BYTES,
        });
        if let Some(record) = record.filter(|record| record.has_valid_crc(self.crc)) {
            if !sure {
                return self.wrong_length(record.len, field, &following);
            }
            // The record is complete, but the file ends within its padding.
            let at = self.at + LENGTH_BYTES + record.len;
            let padding = Length::of(record.len).padding as usize;
            if self.last && at + padding > self.bytes.len() {
                return Diagnosis::Completable { at: at as u64, bytes: vec![0; padding] };
            }
        }
        if let Some(flipped) = self.flipped_bit(length) {
            let lost =
                self.lost_bytes_of_entry(record).filter(|_| following.synced_before.is_none());
            let Some(lost) = lost.filter(|lost| lost.len() > CRC_BURST_BYTES) else {
                return self.wrong_bit(flipped, &following);
            };
            // One in 400 torn entries of 1.4 MB has the checksum of a flipped bit. If in doubt, the
            // entry counts as damaged, because it may have been acknowledged.
            let is_cut_off = following.count == 0 && end + CRC_BURST_BYTES < lost.end;
            let is_in_lost_sector = self.zeros_from(flipped.0) == flipped.0 - flipped.0 % SECTOR;
            if !is_cut_off && !is_in_lost_sector {
                return self.describe_damage(length, record);
            }
        }
        if !self.last || !self.may_have_lost_bytes(length, record) {
            return self.describe_damage(length, record);
        }
        match following.synced_before {
            Some(proof) => Diagnosis::Corrupt {
                offset: self.at as u64,
                expected: format!("a record that was synced before the one at offset {proof}"),
                found: "bytes that read as zeros".into(),
                whole: None,
            },
            None => Diagnosis::Torn { end: end as u64, following: following.count },
        }
    }

    /// Whether a power cut can have left this position. The bytes behind it may then be the middle
    /// of a client's value, whatever they look like.
    pub(crate) fn may_be_torn(&self) -> bool {
        let record = self.bytes.get(self.at + LENGTH_BYTES..).and_then(Record::parse);
        self.last && self.may_have_lost_bytes(Length::parse(self.field()), record)
    }

    /// Whether lost writes explain this position, even if they were synced. The rule is upstream
    /// etcd's: the length field is invalid or exceeds the file, or the record is all zeros within one
    /// of its sectors. [`Suspect::may_be_torn`] accepts a single zero byte, which many values have.
    pub(crate) fn looks_like_lost_write(&self) -> bool {
        let start = self.at + LENGTH_BYTES;
        let record = Length::parse(self.field())
            .and_then(|length| self.bytes.get(start..self.at + length.frame() as usize));
        let Some(record) = record else { return self.last };

        let (first, rest) = record.split_at(record.len().min(SECTOR - start % SECTOR));
        self.last && rest.chunks(SECTOR).chain([first]).any(|chunk| used_len(chunk) == 0)
    }

    /// Returns the length field, with zeros for bytes beyond the end of the file.
    fn field(&self) -> [u8; 8] {
        let mut field = [0; 8];
        let there = &self.bytes[self.at..self.bytes.len().min(self.at + LENGTH_BYTES)];
        field[..there.len()].copy_from_slice(there);
        field
    }

    /// Diagnoses a complete record with a wrong length field.
    fn wrong_length(&self, len: usize, field: [u8; 8], following: &Following) -> Diagnosis {
        let right = Length::of(len).field();
        // Whether the wrong bytes are zeros up to the end of a sector.
        let lost = field.iter().zip(right).all(|(is, was)| *is == was || *is == 0)
            && self.zeros_from(self.at) < self.at + LENGTH_BYTES;
        if self.may_complete(lost, following) {
            return Diagnosis::Completable { at: self.at as u64, bytes: right.to_vec() };
        }
        Diagnosis::Corrupt {
            offset: self.at as u64,
            expected: format!("a length field {} for a record of {len} bytes", hex::encode(right)),
            found: format!("a damaged length field {}", hex::encode(field)),
            whole: Some(right.to_vec()),
        }
    }

    /// Diagnoses a record with one flipped bit.
    fn wrong_bit(&self, (offset, bit): (usize, u8), following: &Following) -> Diagnosis {
        let is = self.bytes[offset];
        let was = is ^ (1 << bit);
        let lost = is == 0 && self.zeros_from(offset) <= offset;
        if self.may_complete(lost, following) {
            return Diagnosis::Completable { at: offset as u64, bytes: vec![was] };
        }
        let starts = self.at;
        let part = self.part_of(offset);
        Diagnosis::Corrupt {
            offset: offset as u64,
            expected: format!("byte {was:#04x} in the {part} of the record at offset {starts}"),
            found: format!("{is:#04x}: bit {bit} is flipped"),
            whole: self.is_short().then(|| vec![was]),
        }
    }

    /// Whether the record is short enough that a flipped bit is certainly the only one.
    fn is_short(&self) -> bool {
        Length::parse(self.field()).is_some_and(|length| length.record <= FLIP_PROOF_BYTES_MAX)
    }

    fn may_complete(&self, lost: bool, following: &Following) -> bool {
        self.last && lost && following.synced_before.is_none()
    }

    /// Describes a record that no correction completes.
    fn describe_damage(&self, length: Option<Length>, record: Option<Record<'_>>) -> Diagnosis {
        let offset = self.at as u64;
        let (expected, found) = match (length, record) {
            (None, _) => ("a length field", hex::encode(self.field())),
            (Some(length), None) => (
                "a record (kind 1 to 5, crc, data)",
                format!("{} bytes that are none", length.record),
            ),
            (Some(length), Some(record)) if length.record != record.len as u64 => (
                "a length field that agrees with the record",
                format!("{} and a record of {} bytes", length.record, record.len),
            ),
            (_, Some(record)) => {
                let is = crc32c::crc32c_append(self.crc, record.data);
                return Diagnosis::Corrupt {
                    offset,
                    expected: format!("a record with crc {:#010x}", record.crc),
                    found: format!("one with crc {is:#010x}"),
                    whole: None,
                };
            }
        };
        Diagnosis::Corrupt { offset, expected: expected.into(), found, whole: None }
    }

    /// Returns the start of the zeros that end this byte's sector. Bytes beyond the end of the file
    /// count as zeros.
    fn zeros_from(&self, at: usize) -> usize {
        let start = at - at % SECTOR;
        let end = self.bytes.len().min(start + SECTOR);
        let last = self.bytes[start..end].iter().rposition(|byte| *byte != 0);
        start + last.map_or(0, |last| last + 1)
    }

    /// Whether a power cut can have lost bytes of this record: one of its sectors is zero from
    /// within the record to the sector's end, or the file ends within the record.
    fn may_have_lost_bytes(&self, length: Option<Length>, record: Option<Record<'_>>) -> bool {
        if self.bytes.len() < self.at + LENGTH_BYTES {
            return true;
        }
        let Some(length) = length else {
            return self.zeros_from(self.at) < self.at + LENGTH_BYTES;
        };
        let claimed = self.at as u64 + length.frame();
        if claimed > self.bytes.len() as u64 {
            // The record is complete, but its length field points beyond the file: the field is
            // damaged, and the record is not torn.
            return record.is_none();
        }
        // The padding is always zero.
        let end = claimed as usize - length.padding as usize;
        self.zeroed_ranges(end).next().is_some()
    }

    /// Returns the range from the first to the last byte that a power cut can have lost of `record`,
    /// if that is an entry.
    fn lost_bytes_of_entry(&self, record: Option<Record<'_>>) -> Option<Range<usize>> {
        let entry = record.filter(|record| self.last && record.kind == Kind::Entry)?;
        self.zeroed_ranges(self.at + LENGTH_BYTES + entry.len)
            .reduce(|all, next| all.start..next.end)
    }

    /// Returns the parts of the record before offset `end` that are zero up to the end of a sector.
    fn zeroed_ranges(&self, end: usize) -> impl Iterator<Item = Range<usize>> {
        let sectors = (self.at / SECTOR..end.div_ceil(SECTOR)).map(|sector| sector * SECTOR);
        sectors
            .map(move |sector| self.zeros_from(sector).max(self.at)..(sector + SECTOR).min(end))
            .filter(|zeros| !zeros.is_empty())
    }

    /// Examines the records after the bad one.
    fn following(&self, from: usize) -> Following {
        let mut following = Following::default();
        // The bad record's own kind, if the bytes before it are right.
        let kind_at = self.at + LENGTH_BYTES;
        if let Some([tag, kind]) = self.bytes.get(kind_at..kind_at + 2)
            && *tag == 0x08
            && let Some(kind) = Kind::from_number(u64::from(*kind))
        {
            following.add_record(kind, &[], self.at);
            following.count = 0;
            following.synced_before = None;
        }
        let mut at = from.next_multiple_of(8);
        while at < self.bytes.len() {
            match valid_frame(self.bytes, at) {
                Some((record, end)) => {
                    following.add_record(record.kind, record.data, at);
                    at = end;
                }
                None => at += 8,
            }
        }
        following
    }

    /// Finds the flipped bit of the record: its byte offset and number.
    fn flipped_bit(&self, length: Option<Length>) -> Option<(usize, u8)> {
        let end = self.bytes.len().min(self.at + FRAMING_BYTES_MAX);
        let mut framing = self.bytes[self.at..end].to_vec();
        for offset in 0..framing.len() {
            for bit in 0..8 {
                framing[offset] ^= 1 << bit;
                if self.fits_with(&framing) {
                    return Some((self.at + offset, bit));
                }
                framing[offset] ^= 1 << bit;
            }
        }
        let length = length?;
        let record = Record::parse(self.bytes.get(self.at + LENGTH_BYTES..)?)?;
        if record.len as u64 != length.record {
            return None;
        }
        let is = crc32c::crc32c_append(self.crc, record.data);
        let (distance, bit) = flipped_data_bit(is ^ record.crc, record.data.len())?;
        Some((self.at + LENGTH_BYTES + record.len - 1 - distance, bit))
    }

    /// Whether the record is valid when it starts with `framing`.
    fn fits_with(&self, framing: &[u8]) -> bool {
        let Some((field, start)) = framing.split_first_chunk::<LENGTH_BYTES>() else {
            return false;
        };
        let Some(length) = Length::parse(*field) else { return false };
        let Some(end) =
            usize::try_from(length.frame()).ok().and_then(|len| self.at.checked_add(len))
        else {
            return false;
        };
        let Some(frame) = self.bytes.get(self.at..end) else { return false };
        let record_end = frame.len() - length.padding as usize;
        // A cheap check first: most flipped bits give no valid record start.
        let mut bytes = start[..start.len().min(length.record as usize)].to_vec();
        let Some(kind) = bytes.get(1).and_then(|kind| Kind::from_number(u64::from(*kind))) else {
            return false;
        };
        if bytes.first() != Some(&0x08) || (kind == Kind::Crc) != (self.at == 0) {
            return false;
        }
        bytes.extend_from_slice(frame.get(LENGTH_BYTES + bytes.len()..record_end).unwrap_or(&[]));
        Record::parse(&bytes).is_some_and(|record| {
            record.len == bytes.len()
                && record.has_valid_crc(self.crc)
                && Content::read(record.kind, record.data).is_ok()
        })
    }

    /// Returns the name of the record's part that contains a byte.
    fn part_of(&self, offset: usize) -> &'static str {
        match offset - self.at {
            0..LENGTH_BYTES => "length field",
            8 | 9 => "kind",
            _ => match self.bytes.get(self.at + LENGTH_BYTES..).and_then(Record::parse) {
                Some(record)
                    if offset >= self.at + LENGTH_BYTES + record.len - record.data.len() =>
                {
                    "data"
                }
                _ => "crc or data length",
            },
        }
    }
}

/// Valid records after a bad position.
#[derive(Debug, Default)]
struct Following {
    count: u64,
    /// The offset of the first record that proves a sync of the bad position.
    synced_before: Option<usize>,
    entry: bool,
    state: Option<HardState>,
    /// Whether the records so far were synced before any further record was written.
    sealed: bool,
}

impl Following {
    fn add_record(&mut self, kind: Kind, data: &[u8], at: usize) {
        self.count += 1;
        if self.sealed || (self.entry && kind == Kind::Snapshot) {
            self.synced_before.get_or_insert(at);
        }
        match kind {
            Kind::Entry => self.entry = true,
            Kind::Snapshot => self.sealed = true,
            Kind::State => {
                self.sealed |= self.entry;
                if let Ok(Content::State(now)) = Content::read(kind, data) {
                    let before = self.state.replace(now);
                    let moved =
                        |before: HardState| (before.term, before.vote) != (now.term, now.vote);
                    self.sealed |= before.is_some_and(moved);
                }
            }
            Kind::Metadata | Kind::Crc => {}
        }
    }
}

/// Reads a frame and checks its form, but not its checksum.
pub(crate) fn valid_frame(bytes: &[u8], at: usize) -> Option<(Record<'_>, usize)> {
    let field = bytes.get(at..at + LENGTH_BYTES)?;
    let length = Length::parse(field.try_into().expect("eight bytes"))?;
    let end = at.checked_add(usize::try_from(length.frame()).ok()?)?;
    let frame = bytes.get(at..end)?;
    let record = Record::parse(&frame[LENGTH_BYTES..])?;
    let whole = record.len as u64 == length.record
        && !matches!(record.kind, Kind::Crc | Kind::Metadata)
        && Content::read(record.kind, record.data).is_ok();
    whole.then_some((record, end))
}

fn has_one_bit(bytes: &[u8]) -> bool {
    let mut ones = bytes.iter().filter(|byte| **byte != 0).map(|byte| byte.count_ones());
    ones.next() == Some(1) && ones.next().is_none()
}

/// Finds the flipped bit of data from the `difference` of the checksums: (number of bytes after it,
/// bit). A flipped bit changes a CRC by a value that depends only on the number of following bits.
/// The values are distinct for data of less than 2^31 bits.
fn flipped_data_bit(difference: u32, len: usize) -> Option<(usize, u8)> {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    // The change by the last bit that enters the CRC: bit 7 of the last byte.
    let mut change = POLYNOMIAL;
    for distance in 0..len {
        for bit in (0..8).rev() {
            if change == difference {
                return Some((distance, bit));
            }
            change = if change & 1 == 1 { change >> 1 ^ POLYNOMIAL } else { change >> 1 };
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::flipped_data_bit;

    #[test]
    fn a_flipped_bit_is_found() {
        let data = b"some bytes of which one has a flipped bit";
        let crc = crc32c::crc32c_append(77, data);
        for byte in 0..data.len() {
            for bit in 0..8 {
                let mut flipped = data.to_vec();
                flipped[byte] ^= 1 << bit;
                let difference = crc32c::crc32c_append(77, &flipped) ^ crc;
                let found = flipped_data_bit(difference, data.len());
                assert_eq!(found, Some((data.len() - 1 - byte, bit)));
            }
        }
        assert_eq!(flipped_data_bit(0, data.len()), None);
    }
}
