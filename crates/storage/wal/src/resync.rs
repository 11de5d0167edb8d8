//! Finds the next valid record after damage.
//!
//! Each record stores the running checksum up to and including itself. The records after a damaged
//! one are therefore verified with the damaged record's stored checksum. If only its framing is
//! damaged, the checksum of its data serves as well.
//!
//! If neither can be read, the search goes on to a record from which all records up to the
//! segment's end, or up to its torn last record, verify.
//! A value may contain bytes that look like records, but they do not verify
//! up to the end, unless the rest of their write is lost. The caller needs other evidence against
//! that case. The search never enters a record whose header is intact.

use mainstay_types::Index;

use crate::damage::{Suspect, valid_frame};
use crate::record::{Content, Kind, LENGTH_BYTES, Length, Record};
use crate::zeros::used_len;

/// The extent of a damaged part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    /// One record, with its kind if that is certain.
    One(Option<Kind>),
    /// An unknown number of records.
    Many,
}

/// The position after damage from which records verify again.
pub(crate) struct ResyncPoint {
    pub(crate) gap: Gap,
    /// The running checksum at `end`.
    pub(crate) crc: u32,
    pub(crate) end: usize,
    /// The running checksum at the end of the segment. Set only for [`Gap::Many`].
    pub(crate) final_crc: Option<u32>,
    /// The last entry before a further gap that the search has passed, and that may be a torn write.
    /// That gap needs the same evidence as the first one.
    pub(crate) before_later_gap: Option<Index>,
}

/// Maximum length in bytes of damaged data that is taken for a hard state. No checksum covers the
/// kind, so longer data may be an entry that writes a key. Usual hard states are shorter.
const STATE_BYTES_MAX: usize = 20;

/// Finds the next valid record after a damaged position.
pub(crate) fn resync(damage: &Suspect<'_>) -> Option<ResyncPoint> {
    after_one_record(damage.bytes, damage.at, damage.crc).or_else(|| after_many_records(damage))
}

fn after_one_record(bytes: &[u8], at: usize, before: u32) -> Option<ResyncPoint> {
    let (field, rest) = bytes.get(at..)?.split_first_chunk::<LENGTH_BYTES>()?;
    let by_field = Length::parse(*field);
    let by_itself = Record::parse(rest).map(|record| Length::of(record.len));
    for length in [by_field, by_itself].into_iter().flatten() {
        let end = usize::try_from(length.frame()).ok().and_then(|len| at.checked_add(len))?;
        let record = usize::try_from(length.record).ok().and_then(|len| rest.get(..len));
        let record = record.and_then(Record::parse).filter(|r| r.len as u64 == length.record);
        let stored = record.map(|record| record.crc).or_else(|| Record::stored_crc(rest));
        let computed = record.map(|record| crc32c::crc32c_append(before, record.data));
        let goes_on = |crc: &u32| {
            valid_frame(bytes, end).is_some_and(|(record, _)| record.has_valid_crc(*crc))
        };
        if let Some(crc) = [stored, computed].into_iter().flatten().find(goes_on) {
            let is_state = |record: &Record<'_>| {
                record.kind == Kind::State && record.data.len() <= STATE_BYTES_MAX
            };
            // If the checksum fits, the damaged part may be the kind itself.
            let sure = record.filter(is_state).filter(|record| !record.has_valid_crc(before));
            let gap = Gap::One(sure.map(|record| record.kind));
            return Some(ResyncPoint { gap, crc, end, final_crc: None, before_later_gap: None });
        }
    }
    None
}

fn after_many_records(damage: &Suspect<'_>) -> Option<ResyncPoint> {
    let bytes = damage.bytes;
    let used = used_len(bytes);
    let mut before_later_gap = None;
    let mut at = skip_damaged_record(bytes, damage.at);
    while at < used {
        let Some((record, end)) = valid_frame(bytes, at) else {
            at += LENGTH_BYTES;
            continue;
        };

        let chain = follow_chain(bytes, &record, end);
        let may_be_torn = Suspect { at: chain.end, crc: chain.crc, ..*damage }.may_be_torn();
        at = skip_damaged_record(bytes, chain.end);
        // A value can imitate a torn record, but the real records after it would still be visible.
        let has_frame = |offset| valid_frame(bytes, offset).is_some();
        let ends_torn = may_be_torn
            && at >= used
            && !(chain.end + LENGTH_BYTES..used).step_by(LENGTH_BYTES).any(has_frame);

        if chain.end > end && (chain.end >= used || ends_torn) {
            let final_crc = Some(chain.crc);
            let crc = record.crc;
            return Some(ResyncPoint { gap: Gap::Many, crc, end, final_crc, before_later_gap });
        }
        if may_be_torn {
            before_later_gap = before_later_gap.max(chain.last_entry);
        }
    }
    None
}

/// Returns the first offset after `at` that is not known to lie within the record there. The end of
/// a record is known if its length field and its own header agree.
fn skip_damaged_record(bytes: &[u8], at: usize) -> usize {
    let frame_len = bytes.get(at..).and_then(|frame| {
        let (field, record) = frame.split_first_chunk::<LENGTH_BYTES>()?;
        let length = Length::parse(*field)?;
        (Record::stored_len(record)? == length.record).then_some(length.frame() as usize)
    });
    at + frame_len.unwrap_or(LENGTH_BYTES)
}

/// Consecutive records whose checksums agree.
struct Chain {
    /// The offset after the last record.
    end: usize,
    /// The running checksum at `end`.
    crc: u32,
    last_entry: Option<Index>,
}

/// Returns the chain that starts with the record `first`, which ends at `end`.
fn follow_chain(bytes: &[u8], first: &Record<'_>, end: usize) -> Chain {
    let entry_index = |record: &Record<'_>| match Content::read(record.kind, record.data) {
        Ok(Content::Entry(entry)) => Some(entry.index),
        _ => None,
    };
    let mut chain = Chain { end, crc: first.crc, last_entry: entry_index(first) };
    while let Some((record, end)) = valid_frame(bytes, chain.end)
        && record.has_valid_crc(chain.crc)
    {
        let last_entry = entry_index(&record).or(chain.last_entry);
        chain = Chain { end, crc: record.crc, last_entry };
    }
    chain
}
