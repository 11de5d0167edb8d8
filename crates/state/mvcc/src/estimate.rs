//! Estimates the size of a range response. Only the index is read, so this takes microseconds.

use mainstay_proto::etcdserverpb as pb;
use mainstay_types::KeyRange;
use pb::range_request::SortTarget;

use crate::index::WalkStep;
use crate::range::RangePlan;
use crate::view::View;

/// Typical size of the numeric fields and tags of a `KeyValue` in a response.
const PAIR_OVERHEAD_BYTES: u64 = 24;
/// Assumed size of a key in a keys-only response.
const TYPICAL_KEY_BYTES: u64 = 64;
/// Memory used per key by the temporary lists that sort and build a response.
const LIST_ENTRY_BYTES: u64 = 128;
/// Ranges up to this size are estimated from their totals, without examining any keys.
const SMALL_RANGE_BYTES: u64 = 64 << 10;
/// Maximum number of keys, including deleted ones, whose sizes are added up individually.
const EXAMINED_KEYS_MAX: usize = 2_000;

/// The estimated memory that a range request needs, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeEstimate {
    /// Total size of the key-value pairs that are read.
    pub bytes: u64,
    /// Size of the temporary lists of the keys that are read or sorted.
    pub list_bytes: u64,
    /// Average size of one key-value pair.
    pub pair_bytes: u64,
}

impl View {
    /// Estimates the memory that a range request needs.
    ///
    /// For an unsorted request, the first keys are measured exactly, because they may be much
    /// larger than the rest. The remaining keys are assumed to have the average size. At a
    /// past revision, that average includes each key's whole history.
    pub fn estimate_range_memory(&self, request: &pb::RangeRequest) -> RangeEstimate {
        if request.count_only {
            return RangeEstimate::default();
        }

        let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
        let sizes = self.index.sizes(&range);
        let plan = RangePlan::from_request(request);
        let past_revision =
            Some(request.revision).filter(|revision| (1..self.revision).contains(revision));
        let kv_bytes = if past_revision.is_some() { sizes.stored_bytes } else { sizes.live_bytes };
        // Keys may have been deleted since the requested revision, so count those that existed
        // then.
        let key_count = past_revision
            .map_or(sizes.keys, |revision| self.index.count_at(&range, revision) as u64);

        let buffered_key_count =
            key_count.min(plan.fetched_keys_max.min(plan.buffered_keys_max) as u64);
        let limit = plan.limit.filter(|_| request.sort_target() != SortTarget::Value);
        let range_bytes = kv_bytes + key_count * PAIR_OVERHEAD_BYTES;
        let keys_to_read =
            buffered_key_count.min(limit.map_or(buffered_key_count, |limit| limit as u64));
        let list_bytes = buffered_key_count
            * (LIST_ENTRY_BYTES + if plan.is_index_only { TYPICAL_KEY_BYTES } else { 0 });
        let pair_bytes = if plan.is_index_only {
            TYPICAL_KEY_BYTES
        } else {
            sizes.live_bytes / sizes.keys.max(1)
        };

        if range_bytes <= SMALL_RANGE_BYTES && keys_to_read == key_count && !plan.is_index_only {
            return RangeEstimate { bytes: range_bytes, list_bytes, pair_bytes };
        }
        if !plan.is_plain_scan && keys_to_read < key_count && !plan.is_index_only {
            return RangeEstimate {
                bytes: range_bytes / key_count * keys_to_read,
                list_bytes,
                pair_bytes,
            };
        }

        let mut measured_bytes = 0;
        let mut measured_keys = 0;
        let mut examined_keys = 0;
        self.index.walk_items(&range.start, &mut |key, item| {
            if let Some(put) = item
                .last_put_at(past_revision.unwrap_or(i64::MAX))
                .filter(|_| measured_keys < keys_to_read)
            {
                measured_bytes +=
                    if plan.is_index_only { key.len() as u64 } else { put.bytes.into() };
                measured_bytes += PAIR_OVERHEAD_BYTES;
                measured_keys += 1;
            }
            examined_keys += 1;
            if measured_keys < keys_to_read && examined_keys < EXAMINED_KEYS_MAX {
                WalkStep::Continue
            } else {
                WalkStep::Stop
            }
        });

        let average_bytes = if plan.is_index_only {
            measured_bytes / measured_keys.max(1)
        } else {
            range_bytes / key_count.max(1)
        };
        let unmeasured_bytes = average_bytes
            .saturating_mul(keys_to_read - measured_keys)
            .min(range_bytes.saturating_sub(measured_bytes));
        RangeEstimate { bytes: measured_bytes + unmeasured_bytes, list_bytes, pair_bytes }
    }
}
