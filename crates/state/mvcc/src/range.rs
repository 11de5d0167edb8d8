//! Range requests (semantics 2), on a view or inside a transaction.

use bytes::Bytes;
use mainstay_backend::{KeyValueRef, encode_key_value};
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};
use mainstay_types::{KeyRange, Revision};
use pb::range_request::{SortOrder, SortTarget};

use crate::error::MvccError;
use crate::index::{KeyIndex, WalkStep};
use crate::item::KeyState;

/// Response to a range request, without its header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeReply {
    /// The encoded `KeyValue`s.
    pub kvs: Vec<Bytes>,
    /// Whether the limit excluded further matching keys.
    pub more: bool,
    /// Number of keys in the range, regardless of limit and filters.
    pub count: i64,
    /// The store's current revision.
    pub revision: i64,
}

/// The store from which a range request reads.
pub(crate) trait RangeSource {
    fn index(&self) -> &KeyIndex;
    fn revision(&self) -> i64;
    fn compact_revision(&self) -> i64;

    /// Returns the encoded `KeyValue` that was put at exactly this revision.
    fn value(&self, revision: Revision) -> Result<Bytes, MvccError>;

    /// Returns the `KeyValue`s of many revisions, in the same order.
    fn values(&self, revisions: &[Revision]) -> Result<Vec<Bytes>, MvccError>;
}

/// Unwraps the values of `revisions`. Fails if one is missing.
pub(crate) fn require_all_values(
    revisions: &[Revision],
    values: Vec<Option<Bytes>>,
) -> Result<Vec<Bytes>, MvccError> {
    let require_value = |(value, revision): (Option<Bytes>, &Revision)| {
        value.ok_or(MvccError::Row { revision: *revision, problem: "missing" })
    };
    values.into_iter().zip(revisions).map(require_value).collect()
}

/// Executes a range request against a view or a transaction.
pub(crate) fn execute_range(
    source: &impl RangeSource,
    request: &pb::RangeRequest,
) -> Result<RangeReply, MvccError> {
    let revision = source.revision();
    let read_revision =
        resolve_past_revision(request.revision, revision, source.compact_revision())?;
    let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
    let count = match read_revision {
        None => source.index().count(&range),
        Some(read_revision) => source.index().count_at(&range, read_revision),
    };
    let mut reply = RangeReply { count: count as i64, revision, ..RangeReply::default() };
    if request.count_only || count == 0 {
        return Ok(reply);
    }

    let plan = RangePlan::from_request(request);
    let mut keys = Vec::with_capacity(plan.fetched_keys_max.min(plan.buffered_keys_max).min(count));
    source.index().walk(&range, read_revision, &mut |key, state| {
        let key = if request.keys_only { Bytes::copy_from_slice(key) } else { Bytes::new() };
        keys.push((key, state));
        prune_to_limit(request, &plan, &mut keys);
        if keys.len() >= plan.fetched_keys_max { WalkStep::Stop } else { WalkStep::Continue }
    });
    if !plan.is_plain_scan {
        filter_and_sort(request, &mut keys);
    }

    let limit = plan.limit.unwrap_or(usize::MAX);
    reply.more = keys.len() > limit;
    reply.kvs = match request.sort_target() {
        SortTarget::Value => read_sorted_by_value(source, request, limit, &keys)?,
        _ => read_key_values(source, plan.is_index_only, &keys[..limit.min(keys.len())])?,
    };
    Ok(reply)
}

/// Returns the past revision to read at, or `None` for the current one.
pub(crate) fn resolve_past_revision(
    requested_revision: i64,
    current_revision: i64,
    compact_revision: i64,
) -> Result<Option<i64>, MvccError> {
    if requested_revision > current_revision {
        return Err(MvccError::FutureRevision);
    }
    if requested_revision <= 0 || requested_revision == current_revision {
        return Ok(None);
    }
    if requested_revision < compact_revision {
        return Err(MvccError::Compacted);
    }
    Ok(Some(requested_revision))
}

/// The execution strategy for a range request.
pub(crate) struct RangePlan {
    /// Maximum number of keys to read from the index.
    pub(crate) fetched_keys_max: usize,
    /// Maximum number of fetched keys that are held in memory at a time.
    pub(crate) buffered_keys_max: usize,
    /// Maximum number of keys in the response, or `None` for no limit.
    pub(crate) limit: Option<usize>,
    /// Whether the result needs no filters and no sorting.
    pub(crate) is_plain_scan: bool,
    /// Whether the index suffices because no values are requested. The lease is then reported
    /// as 0 (semantics 2.8).
    pub(crate) is_index_only: bool,
}

impl RangePlan {
    pub(crate) fn from_request(request: &pb::RangeRequest) -> RangePlan {
        let has_filters = request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0;
        let target = request.sort_target();
        let order = request.sort_order();
        let can_limit_early =
            order == SortOrder::None || (target == SortTarget::Key && order == SortOrder::Ascend);
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        let fetched_keys_max = match limit {
            // One extra key reveals whether `more` must be set.
            Some(limit) if can_limit_early && !has_filters => limit.saturating_add(1),
            _ => usize::MAX,
        };

        // Keys cannot be pruned during the walk if their order depends on the values.
        let prune_limit = limit.filter(|_| target != SortTarget::Value);
        RangePlan {
            fetched_keys_max,
            buffered_keys_max: prune_limit
                .map_or(usize::MAX, |limit| limit.saturating_mul(2).saturating_add(1_024)),
            limit,
            // A sort target without an order sorts in ascending order (semantics 2.6).
            is_plain_scan: !has_filters && can_limit_early && target == SortTarget::Key,
            is_index_only: request.keys_only && target != SortTarget::Value,
        }
    }
}

/// Returns the encoded `KeyValue`s of `keys`, in the same order.
pub(crate) fn read_key_values(
    source: &impl RangeSource,
    is_index_only: bool,
    keys: &[(Bytes, KeyState)],
) -> Result<Vec<Bytes>, MvccError> {
    if is_index_only {
        return Ok(keys.iter().map(|(key, state)| encode_from_index(key, state)).collect());
    }
    if let [(_, state)] = keys {
        return Ok(vec![source.value(state.mod_revision)?]);
    }
    let revisions: Vec<_> = keys.iter().map(|(_, state)| state.mod_revision).collect();
    source.values(&revisions)
}

/// Encodes a `KeyValue` without value and lease, which the index does not store.
fn encode_from_index(key: &[u8], state: &KeyState) -> Bytes {
    encode_key_value(&KeyValueRef {
        key,
        create_revision: state.create_revision,
        mod_revision: state.mod_revision.main,
        version: state.version,
        ..KeyValueRef::default()
    })
}

/// Applies the revision filters, and sorts by any target except the value. Ties stay in key order.
/// etcd's sort preserves that order only for up to twelve keys.
pub(crate) fn filter_and_sort<T>(request: &pb::RangeRequest, keys: &mut Vec<(T, KeyState)>) {
    let is_within_bounds =
        |value: i64, min: i64, max: i64| (max == 0 || value <= max) && (min == 0 || value >= min);
    keys.retain(|(_, state)| {
        is_within_bounds(
            state.mod_revision.main,
            request.min_mod_revision,
            request.max_mod_revision,
        ) && is_within_bounds(
            state.create_revision,
            request.min_create_revision,
            request.max_create_revision,
        )
    });

    let sort_direction = if request.sort_order() == SortOrder::Descend { -1 } else { 1 };
    match request.sort_target() {
        SortTarget::Key if sort_direction < 0 => keys.reverse(),
        SortTarget::Key | SortTarget::Value => {}
        SortTarget::Version => keys.sort_by_key(|(_, state)| sort_direction * state.version),
        SortTarget::Create => keys.sort_by_key(|(_, state)| sort_direction * state.create_revision),
        SortTarget::Mod => keys.sort_by_key(|(_, state)| sort_direction * state.mod_revision.main),
    }
}

/// Drops the keys that the limit will exclude, once [`RangePlan::buffered_keys_max`] keys are
/// buffered.
pub(crate) fn prune_to_limit<T>(
    request: &pb::RangeRequest,
    plan: &RangePlan,
    keys: &mut Vec<(T, KeyState)>,
) {
    if let Some(limit) = plan.limit.filter(|_| keys.len() >= plan.buffered_keys_max) {
        filter_and_sort(request, keys);
        // One extra key reveals whether `more` must be set.
        keys.truncate(limit + 1);
        if request.sort_target() == SortTarget::Key && request.sort_order() == SortOrder::Descend {
            // Restore ascending order, which the next `filter_and_sort` expects.
            keys.reverse();
        }
    }
}

/// Returns a copy of a small value, which would otherwise keep its whole page in memory.
pub(crate) fn detach_from_page(value: Bytes) -> Bytes {
    if value.len() < 2_048 { Bytes::copy_from_slice(&value) } else { value }
}

/// Reads the encoded `KeyValue`s of `keys`, sorts them by value, and returns the first `limit`.
fn read_sorted_by_value(
    source: &impl RangeSource,
    request: &pb::RangeRequest,
    limit: usize,
    keys: &[(Bytes, KeyState)],
) -> Result<Vec<Bytes>, MvccError> {
    let kvs = read_key_values(source, false, keys)?;
    let mut indices: Vec<usize> = (0..keys.len()).collect();
    let decode_value = |index: &usize| KeyValueRef::decode(&kvs[*index]).map(|kv| kv.value);
    match request.sort_order() {
        SortOrder::Descend => indices.sort_by(|a, b| decode_value(b).cmp(&decode_value(a))),
        SortOrder::Ascend | SortOrder::None => {
            indices.sort_by(|a, b| decode_value(a).cmp(&decode_value(b)))
        }
    }

    let encode_kv = |index: usize| {
        let (_, state) = &keys[index];
        if request.keys_only {
            strip_value(state.mod_revision, &kvs[index])
        } else {
            Ok(kvs[index].clone())
        }
    };
    indices.into_iter().take(limit).map(encode_kv).collect()
}

fn strip_value(revision: Revision, encoded_kv: &[u8]) -> Result<Bytes, MvccError> {
    let decode_error = MvccError::Row { revision, problem: "not a key-value" };
    let kv = KeyValueRef::decode(encoded_kv).ok_or(decode_error)?;
    Ok(encode_key_value(&KeyValueRef { value: b"", ..kv }))
}

/// Returns whether `predicate` holds for every key in the range, or `None` if it has no keys.
pub(crate) fn all_match(
    source: &impl RangeSource,
    range: &KeyRange,
    predicate: &mut dyn FnMut(&mvccpb::KeyValue) -> bool,
) -> Result<Option<bool>, MvccError> {
    let mut result = Ok(None);
    source.index().walk(range, None, &mut |_, state| {
        let kv_result = source
            .value(state.mod_revision)
            .and_then(|value| decode_row(state.mod_revision, value));
        result = kv_result.map(|kv| Some(predicate(&kv)));
        if matches!(result, Ok(Some(true))) { WalkStep::Continue } else { WalkStep::Stop }
    });
    result
}

/// Decodes the row of a revision.
pub(crate) fn decode_row(revision: Revision, value: Bytes) -> Result<mvccpb::KeyValue, MvccError> {
    mvccpb::KeyValue::decode(value)
        .map_err(|_| MvccError::Row { revision, problem: "not a key-value" })
}
