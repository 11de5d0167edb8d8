//! Finds the next valid record after damage.
//!
//! Each record stores the running checksum up to and including itself. The records after a damaged
//! one are therefore verified with the damaged record's stored checksum. If only its framing is
//! damaged, the checksum computed from its data works too.
//!
//! If neither is available, the search continues until it finds a record from which all records
//! verify up to the end of the segment, or up to its torn last record. A value may contain bytes
//! that look like records, but they do not verify up to the end unless the rest of their write is
//! lost. The caller needs other evidence to rule out that case. The search never looks inside a
//! record whose header is intact.

use mainstay_types::{Index, crc32c_append};

use crate::damage::{InvalidRecord, parse_frame};
use crate::record::{LENGTH_BYTES, LengthField, Record, WalRecordContent, WalRecordKind};
use crate::zeros::used_len;

/// The number of records that a damaged region hides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordGap {
    /// One record, with its kind if that is certain.
    One(Option<WalRecordKind>),
    /// An unknown number of records.
    Many,
}

/// The position after damage from which records verify again.
pub(crate) struct ResyncPoint {
    pub(crate) gap: RecordGap,
    /// The running checksum at `end`.
    pub(crate) crc: u32,
    /// The offset at which the gap ends and reading resumes.
    pub(crate) end: usize,
    /// The running checksum at the end of the segment. Set only for [`RecordGap::Many`].
    pub(crate) final_crc: Option<u32>,
    /// The index of the last entry before a second damaged region that the search skipped, if that
    /// region may be a torn write. The caller must verify that both regions were synced.
    pub(crate) index_before_later_gap: Option<Index>,
}

/// Maximum length in bytes of damaged data that is assumed to be a hard state. No checksum covers
/// the kind, so longer data may be an entry that writes a key. Typical hard states are shorter.
const STATE_BYTES_MAX: usize = 20;

/// Finds the next valid record after a damaged position.
pub(crate) fn resync(damage: &InvalidRecord<'_>) -> Option<ResyncPoint> {
    resync_after_one_record(damage.bytes, damage.offset, damage.crc)
        .or_else(|| resync_after_many_records(damage))
}

/// Handles damage that is confined to the record at `offset`, so that the next record verifies.
fn resync_after_one_record(bytes: &[u8], offset: usize, previous_crc: u32) -> Option<ResyncPoint> {
    let (field, body) = bytes.get(offset..)?.split_first_chunk::<LENGTH_BYTES>()?;
    let length_from_field = LengthField::parse(*field);
    let length_from_record = Record::parse(body).map(|record| LengthField::for_record(record.len));

    for length in [length_from_field, length_from_record].into_iter().flatten() {
        let end =
            usize::try_from(length.frame_len()).ok().and_then(|len| offset.checked_add(len))?;
        let record_bytes = usize::try_from(length.record_len).ok().and_then(|len| body.get(..len));
        let record = record_bytes
            .and_then(Record::parse)
            .filter(|record| record.len as u64 == length.record_len);

        let stored_crc = record.map(|record| record.crc).or_else(|| Record::stored_crc(body));
        let computed_crc = record.map(|record| crc32c_append(previous_crc, record.data));
        let verifies_next_record = |crc: &u32| {
            parse_frame(bytes, end).is_some_and(|(record, _)| record.has_valid_crc(*crc))
        };
        if let Some(crc) =
            [stored_crc, computed_crc].into_iter().flatten().find(verifies_next_record)
        {
            let is_hard_state = |record: &Record<'_>| {
                record.kind == WalRecordKind::State && record.data.len() <= STATE_BYTES_MAX
            };
            // Trust the stored kind only if the checksum is wrong. If the checksum matches, the
            // damage may be in the kind itself.
            let state_record =
                record.filter(is_hard_state).filter(|record| !record.has_valid_crc(previous_crc));
            let gap = RecordGap::One(state_record.map(|record| record.kind));
            return Some(ResyncPoint {
                gap,
                crc,
                end,
                final_crc: None,
                index_before_later_gap: None,
            });
        }
    }
    None
}

/// Searches for a chain of at least two records that reaches the end of the segment. Records
/// between two damaged regions are skipped, because they could be part of a client's value.
fn resync_after_many_records(damage: &InvalidRecord<'_>) -> Option<ResyncPoint> {
    let bytes = damage.bytes;
    let used_end = used_len(bytes);
    let mut index_before_later_gap = None;
    let mut offset = skip_damaged_record(bytes, damage.offset);
    while offset < used_end {
        let Some((record, end)) = parse_frame(bytes, offset) else {
            offset += LENGTH_BYTES;
            continue;
        };

        let chain = follow_checksum_chain(bytes, &record, end);
        let may_be_torn =
            InvalidRecord { offset: chain.end, crc: chain.crc, ..*damage }.may_be_torn();
        offset = skip_damaged_record(bytes, chain.end);
        // A client's value can imitate a torn last record, but genuine records would follow it.
        // Accept a torn end only if no later frame is well formed.
        let has_frame = |frame_offset| parse_frame(bytes, frame_offset).is_some();
        let has_torn_end = may_be_torn
            && offset >= used_end
            && !(chain.end + LENGTH_BYTES..used_end).step_by(LENGTH_BYTES).any(has_frame);

        if chain.end > end && (chain.end >= used_end || has_torn_end) {
            let final_crc = Some(chain.crc);
            let crc = record.crc;
            return Some(ResyncPoint {
                gap: RecordGap::Many,
                crc,
                end,
                final_crc,
                index_before_later_gap,
            });
        }
        if may_be_torn {
            index_before_later_gap = index_before_later_gap.max(chain.last_entry_index);
        }
    }
    None
}

/// Returns the end of the damaged record at `offset` if its length field and its header agree.
/// Otherwise returns the next offset at which a frame could start.
fn skip_damaged_record(bytes: &[u8], offset: usize) -> usize {
    let frame_len = bytes.get(offset..).and_then(|frame| {
        let (field, record) = frame.split_first_chunk::<LENGTH_BYTES>()?;
        let length = LengthField::parse(*field)?;
        (Record::stored_len(record)? == length.record_len).then_some(length.frame_len() as usize)
    });
    offset + frame_len.unwrap_or(LENGTH_BYTES)
}

/// Consecutive records whose checksums agree.
struct RecordChain {
    /// The offset after the last record.
    end: usize,
    /// The running checksum at `end`.
    crc: u32,
    last_entry_index: Option<Index>,
}

/// Follows the checksum chain from `first_record`, whose frame ends at offset `end`.
fn follow_checksum_chain(bytes: &[u8], first_record: &Record<'_>, end: usize) -> RecordChain {
    let entry_index = |record: &Record<'_>| match WalRecordContent::decode(record.kind, record.data)
    {
        Ok(WalRecordContent::Entry(entry)) => Some(entry.index),
        _ => None,
    };

    let mut chain =
        RecordChain { end, crc: first_record.crc, last_entry_index: entry_index(first_record) };
    while let Some((record, end)) = parse_frame(bytes, chain.end)
        && record.has_valid_crc(chain.crc)
    {
        let last_entry_index = entry_index(&record).or(chain.last_entry_index);
        chain = RecordChain { end, crc: record.crc, last_entry_index };
    }
    chain
}
