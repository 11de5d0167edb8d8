//! Finds the next valid record after damage.
//!
//! Each record stores the running checksum up to and including itself. The records after a damaged
//! one are therefore verified with the damaged record's stored checksum. If only its framing is
//! damaged, the checksum of its data serves as well.
//!
//! If neither can be read, the search goes on to a record from which all records up to the
//! segment's end verify. A value may contain bytes that look like records, but they do not verify
//! up to the end, unless the rest of their write is lost. [`crate::salvage`] deals with that case.

use crate::damage::valid_frame;
use crate::record::{Kind, LENGTH_BYTES, Length, Record};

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
}

/// Maximum length in bytes of damaged data that is taken for a hard state. No checksum covers the
/// kind, so longer data may be an entry that writes a key. Usual hard states are shorter.
const STATE_BYTES_MAX: usize = 20;

/// Finds the next valid record after the damaged position `at`. `before` is the running checksum
/// there.
pub(crate) fn resync(bytes: &[u8], at: usize, before: u32) -> Option<ResyncPoint> {
    after_one_record(bytes, at, before).or_else(|| after_many_records(bytes, at + LENGTH_BYTES))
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
            return Some(ResyncPoint { gap: Gap::One(sure.map(|record| record.kind)), crc, end });
        }
    }
    None
}

fn after_many_records(bytes: &[u8], from: usize) -> Option<ResyncPoint> {
    (from.next_multiple_of(8)..bytes.len()).step_by(8).find_map(|at| {
        let (record, end) = valid_frame(bytes, at)?;
        let (next, _) = valid_frame(bytes, end)?;
        let crc = record.crc;
        (next.has_valid_crc(crc) && is_valid_to_end(bytes, end, crc)).then_some(ResyncPoint {
            gap: Gap::Many,
            crc,
            end,
        })
    })
}

fn is_valid_to_end(bytes: &[u8], mut at: usize, mut crc: u32) -> bool {
    while let Some((record, end)) = valid_frame(bytes, at) {
        if !record.has_valid_crc(crc) {
            return false;
        }
        (at, crc) = (end, record.crc);
    }
    bytes.get(at..).is_some_and(|rest| rest.iter().all(|byte| *byte == 0))
}
