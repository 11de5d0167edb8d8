//! Estimates the size of a range response from the index, in microseconds.

use mainstay_proto::etcdserverpb as pb;
use mainstay_types::KeyRange;
use pb::range_request::SortTarget;

use crate::index::Step;
use crate::range::RangePlan;
use crate::view::View;

/// Usual size of the numbers and tags of a `KeyValue` in a response.
const PAIR_OVERHEAD_BYTES: u64 = 24;
/// Usual size of a key.
const KEY_BYTES: u64 = 64;
/// Memory of a key in the lists from which a response is sorted or built.
const LISTED_BYTES: u64 = 128;
/// Size of a range up to which its keys are not worth looking at.
const SMALL_RANGE_BYTES: u64 = 64 << 10;
/// Most keys, deleted ones included, whose sizes are added one by one.
const EXAMINED_KEYS_MAX: usize = 2_000;

/// The estimated sizes of a read, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Estimate {
    /// The pairs that are read.
    pub bytes: u64,
    /// The lists of the keys that are read or sorted.
    pub lists: u64,
    /// A pair of average size.
    pub pair: u64,
}

impl View {
    /// Returns the estimated sizes of a read. The first keys of an unsorted one count exactly, because
    /// they may be much larger than the others. The others count with the average, at an older revision with that of
    /// their history.
    pub fn estimate(&self, request: &pb::RangeRequest) -> Estimate {
        if request.count_only {
            return Estimate::default();
        }
        let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
        let sizes = self.index.sizes(&range);
        let plan = RangePlan::of(request);
        let past = Some(request.revision).filter(|at| (1..self.revision).contains(at));
        let values = if past.is_some() { sizes.stored_bytes } else { sizes.live_bytes };
        // Keys may have been deleted since.
        let keys = past.map_or(sizes.keys, |at| self.index.count_at(&range, at) as u64);
        let listed = keys.min(plan.fetch.min(plan.listed_max) as u64);
        let limit = plan.limit.filter(|_| request.sort_target() != SortTarget::Value);
        let whole = values + keys * PAIR_OVERHEAD_BYTES;
        let wanted = listed.min(limit.map_or(listed, |it| it as u64));
        let lists = listed * (LISTED_BYTES + if plan.from_index { KEY_BYTES } else { 0 });
        let pair = if plan.from_index { KEY_BYTES } else { sizes.live_bytes / sizes.keys.max(1) };
        if whole <= SMALL_RANGE_BYTES && wanted == keys && !plan.from_index {
            return Estimate { bytes: whole, lists, pair };
        }
        if !plan.is_plain && wanted < keys && !plan.from_index {
            return Estimate { bytes: whole / keys * wanted, lists, pair };
        }
        let mut bytes = 0;
        let mut found = 0;
        let mut examined = 0;
        self.index.walk_items(&range.start, &mut |key, item| {
            if let Some(put) = item.put_at(past.unwrap_or(i64::MAX)).filter(|_| found < wanted) {
                bytes += if plan.from_index { key.len() as u64 } else { put.bytes.into() };
                (bytes, found) = (bytes + PAIR_OVERHEAD_BYTES, found + 1);
            }
            examined += 1;
            if found < wanted && examined < EXAMINED_KEYS_MAX { Step::Continue } else { Step::Stop }
        });
        let average = if plan.from_index { bytes / found.max(1) } else { whole / keys.max(1) };
        let others = average.saturating_mul(wanted - found).min(whole.saturating_sub(bytes));
        Estimate { bytes: bytes + others, lists, pair }
    }
}
