//! Decides whether the first invalid record of a segment is a torn write or damage.
//!
//! **Effects of a power cut.** Records are only appended, to a segment that was filled with zeros
//! and synced first. The OS writes unsynced blocks back in any order, but each block on disk holds
//! what the log contained at some moment. So after the last sync, and only there, *every 512-byte
//! sector is correct up to some byte and zero from there on*. The file may also end early if its
//! growth was not synced. No client has received a response that depends on unsynced data.
//!
//! **Proof of a sync.** An entry, a vote and a snapshot record are synced before the next record is
//! written. The unsynced part therefore has one of two forms:
//! - any number of hard states that only advance the commit index, then entries, then a hard state;
//! - any number of such hard states, then a snapshot record.
//!
//! If such a sequence is complete and another valid record follows it, the invalid record was
//! synced, and its bytes were lost later. Mainstay ends every save of entries with a hard state, so
//! that the end of the sequence is visible. Upstream nearly always does so, too.
//!
//! **The diagnosis** applies these rules in order:
//! 1. Only zeros follow: the log ends. A single set bit among the zeros is ignored.
//! 2. The record becomes valid with another length field, or with one bit flipped. If a power cut
//!    can explain the wrong bytes (zeros up to the end of their sector) and no later sync is
//!    proved, the record is *completed*: keeping it is correct whether it was torn or damaged.
//!    Otherwise the record is damaged, and the error names the field or bit. An entry that may have
//!    lost more than four bytes is never completed, because its checksum can match a flipped bit
//!    by chance.
//! 3. The record's missing bytes are not zeros, or a later sync is proved, or the segment is not
//!    the last one: damage.
//! 4. Otherwise the tail is torn. Valid records may follow (page 2 was written, page 1 was not),
//!    and the report counts them.
//!
//! One case is undecidable from the bytes: damage that zeroes the end of a sector within the last
//! synced save. Such damage looks exactly like a torn write and is reported as one. A `.broken`
//! file keeps the removed bytes.

use std::ops::Range;

use crate::record::{
    FRAMING_BYTES_MAX, LENGTH_BYTES, LengthField, Record, TAG_KIND, WalRecordContent, WalRecordKind,
};
use crate::zeros::used_len;
use mainstay_raft::HardState;
use mainstay_types::crc32c_append;

/// Size of the smallest unit that a disk writes atomically, in bytes.
pub(crate) const SECTOR_BYTES: usize = 512;

/// The diagnosis of a position without a valid record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RecordDiagnosis {
    /// The log ends here.
    End,
    /// A power cut interrupted a write.
    Torn {
        /// The offset after the last nonzero byte.
        end: u64,
        /// Number of valid records after the torn one.
        following_records: u64,
    },
    /// The record was torn, but writing `bytes` at `offset` completes it.
    Completable { offset: u64, bytes: Vec<u8> },
    /// Synced bytes have changed. If `correction` is set, it holds the original bytes at `offset`.
    Corrupt { offset: u64, expected: String, found: String, correction: Option<Vec<u8>> },
}

/// Maximum length of a record whose checksum identifies a flipped bit reliably. In a record of up
/// to 655 bytes, it takes five flipped bits to imitate a single different one, and the chance is
/// one in a million. In longer records, three flipped bits can be enough.
const CORRECTABLE_RECORD_BYTES_MAX: u64 = 512;

/// Maximum number of consecutive bytes in which a CRC-32 detects every change.
const CRC_BURST_BYTES: usize = 4;

/// The location of a flipped bit in a segment.
#[derive(Clone, Copy)]
struct FlippedBit {
    offset: usize,
    /// The bit within the byte at `offset`, where 0 is the least significant.
    bit: u8,
}

/// A position in a segment at which no valid record could be read.
pub(crate) struct InvalidRecord<'a> {
    /// The whole segment.
    pub(crate) bytes: &'a [u8],
    /// The end of the last valid record.
    pub(crate) offset: usize,
    /// The running checksum at `offset`.
    pub(crate) crc: u32,
    /// Only the last segment of a log can have a torn tail.
    pub(crate) is_last_segment: bool,
}

impl InvalidRecord<'_> {
    /// Diagnoses the position, which must be a multiple of eight.
    pub(crate) fn diagnose(&self) -> RecordDiagnosis {
        let remaining_bytes = &self.bytes[self.offset..];
        let used_end = self.offset + used_len(remaining_bytes);
        if used_end == self.offset {
            return RecordDiagnosis::End;
        }
        if remaining_bytes.len() >= LENGTH_BYTES && has_single_set_bit(remaining_bytes) {
            return RecordDiagnosis::End;
        }

        let length_field = self.length_field_bytes();
        let length = LengthField::parse(length_field);
        let record = remaining_bytes.get(LENGTH_BYTES..).and_then(Record::parse);
        let has_consistent_length = length
            .zip(record)
            .is_some_and(|(length, record)| length.record_len == record.len as u64);
        let search_start = match length {
            Some(length) if has_consistent_length => self.offset + length.frame_len() as usize,
            _ => self.offset + LENGTH_BYTES,
        };
        let later_records = self.scan_following_records(search_start);

        if let Some(record) = record.filter(|record| record.has_valid_crc(self.crc)) {
            if !has_consistent_length {
                return self.diagnose_wrong_length(record.len, length_field, &later_records);
            }
            // The record is complete, but the file ends within its padding.
            let record_end = self.offset + LENGTH_BYTES + record.len;
            let padding_len = LengthField::for_record(record.len).padding_len as usize;
            if self.is_last_segment && record_end + padding_len > self.bytes.len() {
                return RecordDiagnosis::Completable {
                    offset: record_end as u64,
                    bytes: vec![0; padding_len],
                };
            }
        }

        if let Some(flip) = self.find_flipped_bit(length) {
            let may_be_unsynced = later_records.sync_proof_offset.is_none();
            let lost_range = self
                .lost_entry_range(record)
                .filter(|range| may_be_unsynced && range.len() > CRC_BURST_BYTES);
            let Some(lost_range) = lost_range else {
                return self.diagnose_flipped_bit(flip, &later_records);
            };

            // For one in 400 torn entries of 1.4 MB, the checksum suggests a flipped bit by chance,
            // so the bit is not corrected. Unless the entry is clearly torn, report it as damaged,
            // because it may have been acknowledged.
            let is_end_missing =
                later_records.count == 0 && used_end + CRC_BURST_BYTES < lost_range.end;
            let sector_start = flip.offset - flip.offset % SECTOR_BYTES;
            let is_in_lost_sector = self.sector_zeros_start(flip.offset) == sector_start;
            if !is_end_missing && !is_in_lost_sector {
                return self.describe_damage(length, record);
            }
        }

        if !self.is_last_segment || !self.may_have_lost_bytes(length, record) {
            return self.describe_damage(length, record);
        }
        match later_records.sync_proof_offset {
            Some(proof_offset) => RecordDiagnosis::Corrupt {
                offset: self.offset as u64,
                expected: format!(
                    "a record that was synced before the one at offset {proof_offset}"
                ),
                found: "bytes that read as zeros".into(),
                correction: None,
            },
            None => RecordDiagnosis::Torn {
                end: used_end as u64,
                following_records: later_records.count,
            },
        }
    }

    /// Whether a power cut can explain this position. If so, the bytes after it may be the middle
    /// of a client's value, even if they look like records.
    pub(crate) fn may_be_torn(&self) -> bool {
        let record = self.bytes.get(self.offset + LENGTH_BYTES..).and_then(Record::parse);
        self.is_last_segment
            && self.may_have_lost_bytes(LengthField::parse(self.length_field_bytes()), record)
    }

    /// Whether a disk that dropped writes, even synced ones, can explain the invalid record. This
    /// is upstream's rule: the length field is invalid or exceeds the file, or the record is all
    /// zeros within one of its sectors. It is stricter than [`Self::may_be_torn`], which a single
    /// zero byte at the end of a sector satisfies.
    pub(crate) fn looks_like_lost_write(&self) -> bool {
        let start = self.offset + LENGTH_BYTES;
        let record = LengthField::parse(self.length_field_bytes())
            .and_then(|length| self.bytes.get(start..self.offset + length.frame_len() as usize));
        let Some(record) = record else { return self.is_last_segment };

        let (first_sector, later_sectors) =
            record.split_at(record.len().min(SECTOR_BYTES - start % SECTOR_BYTES));
        self.is_last_segment
            && later_sectors
                .chunks(SECTOR_BYTES)
                .chain([first_sector])
                .any(|chunk| used_len(chunk) == 0)
    }

    /// Returns the length field, with zeros for bytes beyond the end of the file.
    fn length_field_bytes(&self) -> [u8; 8] {
        let mut length_field = [0; 8];
        let available_bytes =
            &self.bytes[self.offset..self.bytes.len().min(self.offset + LENGTH_BYTES)];
        length_field[..available_bytes.len()].copy_from_slice(available_bytes);
        length_field
    }

    /// Diagnoses a complete record with a wrong length field.
    fn diagnose_wrong_length(
        &self,
        len: usize,
        length_field: [u8; 8],
        later_records: &FollowingRecords,
    ) -> RecordDiagnosis {
        let expected_field = LengthField::for_record(len).to_bytes();
        // Whether the wrong bytes are zeros up to the end of a sector.
        let is_zeroed = length_field
            .iter()
            .zip(expected_field)
            .all(|(actual, expected)| *actual == expected || *actual == 0)
            && self.sector_zeros_start(self.offset) < self.offset + LENGTH_BYTES;

        if self.may_be_torn_write(is_zeroed, later_records) {
            return RecordDiagnosis::Completable {
                offset: self.offset as u64,
                bytes: expected_field.to_vec(),
            };
        }
        RecordDiagnosis::Corrupt {
            offset: self.offset as u64,
            expected: format!(
                "a length field {} for a record of {len} bytes",
                hex::encode(expected_field)
            ),
            found: format!("a damaged length field {}", hex::encode(length_field)),
            correction: Some(expected_field.to_vec()),
        }
    }

    /// Diagnoses a record with one flipped bit.
    fn diagnose_flipped_bit(
        &self,
        flip: FlippedBit,
        later_records: &FollowingRecords,
    ) -> RecordDiagnosis {
        let FlippedBit { offset, bit } = flip;
        let actual_byte = self.bytes[offset];
        let original_byte = actual_byte ^ (1 << bit);
        let is_zeroed = actual_byte == 0 && self.sector_zeros_start(offset) <= offset;
        if self.may_be_torn_write(is_zeroed, later_records) {
            return RecordDiagnosis::Completable {
                offset: offset as u64,
                bytes: vec![original_byte],
            };
        }

        let start = self.offset;
        let part_name = self.record_part_name(offset);
        RecordDiagnosis::Corrupt {
            offset: offset as u64,
            expected: format!(
                "byte {original_byte:#04x} in the {part_name} of the record at offset {start}"
            ),
            found: format!("{actual_byte:#04x}: bit {bit} is flipped"),
            correction: self.is_correction_reliable().then(|| vec![original_byte]),
        }
    }

    /// Whether the record is short enough that a flipped bit is certainly the only one.
    fn is_correction_reliable(&self) -> bool {
        LengthField::parse(self.length_field_bytes())
            .is_some_and(|length| length.record_len <= CORRECTABLE_RECORD_BYTES_MAX)
    }

    /// Whether the wrong bytes may be a torn write. `is_zeroed` means that they read as zeros up
    /// to the end of their sector.
    fn may_be_torn_write(&self, is_zeroed: bool, later_records: &FollowingRecords) -> bool {
        self.is_last_segment && is_zeroed && later_records.sync_proof_offset.is_none()
    }

    /// Describes a damaged record that cannot be corrected.
    fn describe_damage(
        &self,
        length: Option<LengthField>,
        record: Option<Record<'_>>,
    ) -> RecordDiagnosis {
        let offset = self.offset as u64;
        let (expected, found) = match (length, record) {
            (None, _) => ("a length field", hex::encode(self.length_field_bytes())),
            (Some(length), None) => (
                "a record (kind 1 to 5, crc, data)",
                format!("{} bytes that are none", length.record_len),
            ),
            (Some(length), Some(record)) if length.record_len != record.len as u64 => (
                "a length field that agrees with the record",
                format!("{} and a record of {} bytes", length.record_len, record.len),
            ),
            (_, Some(record)) => {
                let computed_crc = crc32c_append(self.crc, record.data);
                return RecordDiagnosis::Corrupt {
                    offset,
                    expected: format!("a record with crc {:#010x}", record.crc),
                    found: format!("one with crc {computed_crc:#010x}"),
                    correction: None,
                };
            }
        };
        RecordDiagnosis::Corrupt { offset, expected: expected.into(), found, correction: None }
    }

    /// Returns where the trailing zeros begin in the sector that contains `offset`. Bytes beyond
    /// the end of the file count as zeros.
    fn sector_zeros_start(&self, offset: usize) -> usize {
        let start = offset - offset % SECTOR_BYTES;
        let end = self.bytes.len().min(start + SECTOR_BYTES);
        let last_nonzero = self.bytes[start..end].iter().rposition(|byte| *byte != 0);
        start + last_nonzero.map_or(0, |position| position + 1)
    }

    /// Whether this record may have lost bytes in a power cut: one of its sectors is zero from
    /// within the record to the sector's end, or the file ends within the record.
    fn may_have_lost_bytes(&self, length: Option<LengthField>, record: Option<Record<'_>>) -> bool {
        if self.bytes.len() < self.offset + LENGTH_BYTES {
            return true;
        }
        let Some(length) = length else {
            return self.sector_zeros_start(self.offset) < self.offset + LENGTH_BYTES;
        };

        let frame_end = self.offset as u64 + length.frame_len();
        if frame_end > self.bytes.len() as u64 {
            // If the record is complete although its length field points beyond the file, the
            // field is damaged and the record is not torn.
            return record.is_none();
        }
        // Exclude the padding: it is always zero, so it does not indicate lost bytes.
        let record_end = frame_end as usize - length.padding_len as usize;
        self.zeroed_ranges(record_end).next().is_some()
    }

    /// Returns the range spanning all bytes of `record` that may have been lost in a power cut.
    /// Returns `None` unless the record is an entry in the last segment.
    fn lost_entry_range(&self, record: Option<Record<'_>>) -> Option<Range<usize>> {
        let entry =
            record.filter(|record| self.is_last_segment && record.kind == WalRecordKind::Entry)?;
        self.zeroed_ranges(self.offset + LENGTH_BYTES + entry.len)
            .reduce(|span, range| span.start..range.end)
    }

    /// Returns the parts of the record before offset `end` that are zero up to the end of a sector.
    fn zeroed_ranges(&self, end: usize) -> impl Iterator<Item = Range<usize>> {
        let sectors = (self.offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES))
            .map(|sector| sector * SECTOR_BYTES);
        sectors
            .map(move |sector| {
                self.sector_zeros_start(sector).max(self.offset)..(sector + SECTOR_BYTES).min(end)
            })
            .filter(|zeros| !zeros.is_empty())
    }

    /// Collects the well-formed records from offset `start` to the end of the segment.
    fn scan_following_records(&self, start: usize) -> FollowingRecords {
        let mut later_records = FollowingRecords::default();
        // Add the invalid record if its kind is readable, because that helps to find the end of
        // the interrupted write. It must not be counted as a valid record.
        let kind_offset = self.offset + LENGTH_BYTES;
        if let Some([tag, kind]) = self.bytes.get(kind_offset..kind_offset + 2)
            && *tag == TAG_KIND
            && let Some(kind) = WalRecordKind::from_number(u64::from(*kind))
        {
            later_records.add_record(kind, &[], self.offset);
            later_records.count = 0;
            later_records.sync_proof_offset = None;
        }

        let mut offset = start.next_multiple_of(8);
        while offset < self.bytes.len() {
            match parse_frame(self.bytes, offset) {
                Some((record, end)) => {
                    later_records.add_record(record.kind, record.data, offset);
                    offset = end;
                }
                None => offset += 8,
            }
        }
        later_records
    }

    /// Finds the single bit that, if flipped back, makes the record valid.
    fn find_flipped_bit(&self, length: Option<LengthField>) -> Option<FlippedBit> {
        // The checksum does not cover the length field and header, so try flipping each bit there.
        let end = self.bytes.len().min(self.offset + FRAMING_BYTES_MAX);
        let mut framing = self.bytes[self.offset..end].to_vec();
        for offset in 0..framing.len() {
            for bit in 0..8 {
                framing[offset] ^= 1 << bit;
                if self.is_valid_with_framing(&framing) {
                    return Some(FlippedBit { offset: self.offset + offset, bit });
                }
                framing[offset] ^= 1 << bit;
            }
        }

        // A flipped bit in the data can be located from the checksum.
        let length = length?;
        let record = Record::parse(self.bytes.get(self.offset + LENGTH_BYTES..)?)?;
        if record.len as u64 != length.record_len {
            return None;
        }

        let computed_crc = crc32c_append(self.crc, record.data);
        let (bytes_from_end, bit) =
            find_flipped_data_bit(computed_crc ^ record.crc, record.data.len())?;
        let last_byte_offset = self.offset + LENGTH_BYTES + record.len - 1;
        Some(FlippedBit { offset: last_byte_offset - bytes_from_end, bit })
    }

    /// Whether the record is valid when it starts with `framing`.
    fn is_valid_with_framing(&self, framing: &[u8]) -> bool {
        let Some((length_field, record_prefix)) = framing.split_first_chunk::<LENGTH_BYTES>()
        else {
            return false;
        };
        let Some(length) = LengthField::parse(*length_field) else { return false };
        let Some(end) =
            usize::try_from(length.frame_len()).ok().and_then(|len| self.offset.checked_add(len))
        else {
            return false;
        };
        let Some(frame) = self.bytes.get(self.offset..end) else { return false };
        let record_end = frame.len() - length.padding_len as usize;

        // Check the tag and kind first, to avoid copying the record if they are invalid.
        let mut bytes =
            record_prefix[..record_prefix.len().min(length.record_len as usize)].to_vec();
        let Some(kind) = bytes.get(1).and_then(|kind| WalRecordKind::from_number(u64::from(*kind)))
        else {
            return false;
        };
        if bytes.first() != Some(&TAG_KIND) || (kind == WalRecordKind::Crc) != (self.offset == 0) {
            return false;
        }

        bytes.extend_from_slice(frame.get(LENGTH_BYTES + bytes.len()..record_end).unwrap_or(&[]));
        Record::parse(&bytes).is_some_and(|record| {
            record.len == bytes.len()
                && record.has_valid_crc(self.crc)
                && WalRecordContent::decode(record.kind, record.data).is_ok()
        })
    }

    /// Names the part of the record that contains `offset`, for error messages.
    fn record_part_name(&self, offset: usize) -> &'static str {
        match offset - self.offset {
            0..LENGTH_BYTES => "length field",
            8 | 9 => "kind",
            _ => match self.bytes.get(self.offset + LENGTH_BYTES..).and_then(Record::parse) {
                Some(record)
                    if offset >= self.offset + LENGTH_BYTES + record.len - record.data.len() =>
                {
                    "data"
                }
                _ => "crc or data length",
            },
        }
    }
}

/// A summary of the well-formed records after an invalid one.
#[derive(Debug, Default)]
struct FollowingRecords {
    count: u64,
    /// The offset of the first record that proves that the invalid one was synced.
    sync_proof_offset: Option<usize>,
    has_entry: bool,
    hard_state: Option<HardState>,
    /// Whether the records so far were synced before any further record was written.
    is_save_complete: bool,
}

impl FollowingRecords {
    fn add_record(&mut self, kind: WalRecordKind, data: &[u8], offset: usize) {
        self.count += 1;
        if self.is_save_complete || (self.has_entry && kind == WalRecordKind::Snapshot) {
            self.sync_proof_offset.get_or_insert(offset);
        }

        match kind {
            WalRecordKind::Entry => self.has_entry = true,
            WalRecordKind::Snapshot => self.is_save_complete = true,
            WalRecordKind::State => {
                self.is_save_complete |= self.has_entry;
                if let Ok(WalRecordContent::State(state)) = WalRecordContent::decode(kind, data) {
                    // A new term or vote is synced immediately, so it also ends a write.
                    let previous_state = self.hard_state.replace(state);
                    self.is_save_complete |= previous_state.is_some_and(|previous| {
                        previous.term != state.term || previous.vote != state.vote
                    });
                }
            }
            WalRecordKind::Metadata | WalRecordKind::Crc => {}
        }
    }
}

/// Parses the entry, hard state or snapshot record at `offset` without verifying its checksum.
/// Returns the record and the end of its frame.
pub(crate) fn parse_frame(bytes: &[u8], offset: usize) -> Option<(Record<'_>, usize)> {
    let length_field = bytes.get(offset..offset + LENGTH_BYTES)?;
    let length = LengthField::parse(length_field.try_into().expect("the slice has eight bytes"))?;
    let end = offset.checked_add(usize::try_from(length.frame_len()).ok()?)?;
    let frame = bytes.get(offset..end)?;
    let record = Record::parse(&frame[LENGTH_BYTES..])?;
    let is_well_formed = record.len as u64 == length.record_len
        && !matches!(record.kind, WalRecordKind::Crc | WalRecordKind::Metadata)
        && WalRecordContent::decode(record.kind, record.data).is_ok();
    is_well_formed.then_some((record, end))
}

fn has_single_set_bit(bytes: &[u8]) -> bool {
    let mut bit_counts = bytes.iter().filter(|byte| **byte != 0).map(|byte| byte.count_ones());
    bit_counts.next() == Some(1) && bit_counts.next().is_none()
}

/// Locates a flipped bit in `data_len` bytes, given the XOR of the stored and computed checksums.
/// Returns the number of bytes after the damaged byte, and the bit within it.
///
/// A flipped bit changes a CRC by a value that depends only on the number of following bits. These
/// values are distinct for data of less than 2^31 bits.
fn find_flipped_data_bit(crc_difference: u32, data_len: usize) -> Option<(usize, u8)> {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    // Start with the effect of the last bit that enters the CRC: bit 7 of the last byte.
    let mut crc_change = POLYNOMIAL;
    for bytes_from_end in 0..data_len {
        for bit in (0..8).rev() {
            if crc_change == crc_difference {
                return Some((bytes_from_end, bit));
            }
            crc_change =
                if crc_change & 1 == 1 { crc_change >> 1 ^ POLYNOMIAL } else { crc_change >> 1 };
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::find_flipped_data_bit;

    #[test]
    fn crc_difference_locates_every_flipped_data_bit() {
        let data = b"some bytes of which one has a flipped bit";
        let crc = mainstay_types::crc32c_append(77, data);
        for offset in 0..data.len() {
            for bit in 0..8 {
                let mut damaged_data = data.to_vec();
                damaged_data[offset] ^= 1 << bit;
                let difference = mainstay_types::crc32c_append(77, &damaged_data) ^ crc;
                let location = find_flipped_data_bit(difference, data.len());
                assert_eq!(location, Some((data.len() - 1 - offset, bit)));
            }
        }
        assert_eq!(find_flipped_data_bit(0, data.len()), None);
    }
}
