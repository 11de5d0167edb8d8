//! Estimates the size of a range response from the index, in microseconds.

use mainstay_proto::etcdserverpb as pb;
use mainstay_types::KeyRange;

use crate::index::Step;
use crate::range::RangePlan;
use crate::view::View;

/// Usual size of the numbers and tags of a `KeyValue` in a response.
const PAIR_OVERHEAD_BYTES: u64 = 24;
/// Usual size of a key.
const KEY_BYTES: u64 = 64;
/// Size of a range up to which its limit is not worth looking at.
const SMALL_RANGE_BYTES: u64 = 64 << 10;
/// Most keys, deleted ones included, whose sizes are added one by one.
const EXAMINED_KEYS_MAX: usize = 2_000;

impl View {
    /// Returns the estimated size of the response in bytes. A sorted range counts as a whole, and
    /// an older revision with the history of its keys. The first keys of a page count exactly,
    /// because they may be much larger than the others.
    pub fn estimated_bytes(&self, request: &pb::RangeRequest) -> u64 {
        if request.count_only {
            return 0;
        }
        let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
        let (sizes, plan) = (self.index.sizes(&range), RangePlan::of(request));
        let limit = plan.limit.filter(|_| plan.is_plain).map(|limit| limit as u64);
        if plan.from_index {
            return sizes.keys.min(limit.unwrap_or(u64::MAX)) * (KEY_BYTES + PAIR_OVERHEAD_BYTES);
        }
        let past = Some(request.revision).filter(|at| (1..self.revision).contains(at));
        let values = if past.is_some() { sizes.stored_bytes } else { sizes.live_bytes };
        let whole = values + sizes.keys * PAIR_OVERHEAD_BYTES;
        let Some(mut keys_left) = limit.filter(|_| whole > SMALL_RANGE_BYTES) else { return whole };
        let (mut bytes, mut examined) = (0, 0);
        self.index.walk_items(&range.start, &mut |key, item| {
            if !range.contains(key) {
                keys_left = 0;
            } else if let Some(put) = item.put_at(past.unwrap_or(i64::MAX)) {
                bytes += u64::from(put.bytes) + PAIR_OVERHEAD_BYTES;
                keys_left -= 1;
            }
            examined += 1;
            if keys_left > 0 && examined < EXAMINED_KEYS_MAX { Step::Continue } else { Step::Stop }
        });
        let others = (whole / sizes.keys.max(1)).saturating_mul(keys_left);
        bytes + others.min(whole.saturating_sub(bytes))
    }
}
