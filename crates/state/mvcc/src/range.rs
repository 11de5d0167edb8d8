//! Range requests (semantics 2), on a view or inside a transaction.

use bytes::Bytes;
use mainstay_backend::{KeyValueRef, encode_key_value};
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};
use mainstay_types::{KeyRange, Revision};
use pb::range_request::{SortOrder, SortTarget};

use crate::error::MvccError;
use crate::index::{KeyIndex, Step};
use crate::item::KeyState;

/// Response to a range request, without its header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeReply {
    /// The encoded `KeyValue`s.
    pub kvs: Vec<Bytes>,
    /// Whether the limit cut off some keys.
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
    fn compacted(&self) -> i64;
    /// Returns the encoded `KeyValue` that was put at exactly this revision.
    fn value(&self, revision: Revision) -> Result<Bytes, MvccError>;
    /// Returns the `KeyValue`s of many revisions, in the same order.
    fn values(&self, revisions: &[Revision]) -> Result<Vec<Bytes>, MvccError>;
}

/// Unwraps the values of `revisions`. Fails if one is missing.
pub(crate) fn require_all(
    revisions: &[Revision],
    found: Vec<Option<Bytes>>,
) -> Result<Vec<Bytes>, MvccError> {
    let there = |(value, revision): (Option<Bytes>, &Revision)| {
        value.ok_or(MvccError::Row { revision: *revision, what: "missing" })
    };
    found.into_iter().zip(revisions).map(there).collect()
}

pub(crate) fn range(
    source: &impl RangeSource,
    request: &pb::RangeRequest,
) -> Result<RangeReply, MvccError> {
    let revision = source.revision();
    let past = past_revision(request.revision, revision, source.compacted())?;
    let range = KeyRange::from_wire(request.key.clone(), request.range_end.clone());
    let count = match past {
        None => source.index().count(&range),
        Some(at) => source.index().count_at(&range, at),
    };
    let mut reply = RangeReply { count: count as i64, revision, ..RangeReply::default() };
    if request.count_only || count == 0 {
        return Ok(reply);
    }
    let plan = RangePlan::of(request);
    let mut found = Vec::with_capacity(plan.fetch.min(plan.listed_max).min(count));
    source.index().walk(&range, past, &mut |key, state| {
        let key = if request.keys_only { Bytes::copy_from_slice(key) } else { Bytes::new() };
        found.push((key, state));
        prune(request, &plan, &mut found);
        if found.len() >= plan.fetch { Step::Stop } else { Step::Continue }
    });
    if !plan.is_plain {
        filter_and_sort(request, &mut found);
    }
    let limit = plan.limit.unwrap_or(usize::MAX);
    reply.more = found.len() > limit;
    reply.kvs = match request.sort_target() {
        SortTarget::Value => sorted_by_value(source, request, limit, &found)?,
        _ => pairs(source, plan.from_index, &found[..limit.min(found.len())])?,
    };
    Ok(reply)
}

/// Returns the past revision to read at, or `None` for the current one.
pub(crate) fn past_revision(
    asked: i64,
    current: i64,
    compacted: i64,
) -> Result<Option<i64>, MvccError> {
    if asked > current {
        return Err(MvccError::FutureRevision);
    }
    if asked <= 0 || asked == current {
        return Ok(None);
    }
    if asked < compacted {
        return Err(MvccError::Compacted);
    }
    Ok(Some(asked))
}

/// How a request is executed.
pub(crate) struct RangePlan {
    /// Maximum number of keys to read from the index.
    pub(crate) fetch: usize,
    /// Maximum number of them that are kept at once.
    pub(crate) listed_max: usize,
    pub(crate) limit: Option<usize>,
    /// Whether the result needs no filters and no sorting.
    pub(crate) is_plain: bool,
    /// Whether the index suffices, because no values are requested. The lease is then 0 (2.8).
    pub(crate) from_index: bool,
}

impl RangePlan {
    pub(crate) fn of(request: &pb::RangeRequest) -> RangePlan {
        let filters = request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0;
        let target = request.sort_target();
        let order = request.sort_order();
        let pushed_down =
            order == SortOrder::None || (target == SortTarget::Key && order == SortOrder::Ascend);
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        let fetch = match limit {
            Some(limit) if pushed_down && !filters => limit.saturating_add(1),
            _ => usize::MAX,
        };
        let kept = limit.filter(|_| target != SortTarget::Value);
        RangePlan {
            fetch,
            listed_max: kept
                .map_or(usize::MAX, |limit| limit.saturating_mul(2).saturating_add(1_024)),
            limit,
            // A sort target without an order sorts the fetched keys in ascending order (2.6).
            is_plain: !filters && pushed_down && target == SortTarget::Key,
            from_index: request.keys_only && target != SortTarget::Value,
        }
    }
}

/// Returns the encoded `KeyValue`s of `found`, in the same order.
pub(crate) fn pairs(
    source: &impl RangeSource,
    from_index: bool,
    found: &[(Bytes, KeyState)],
) -> Result<Vec<Bytes>, MvccError> {
    if from_index {
        return Ok(found.iter().map(|(key, state)| pair_without_value(key, state)).collect());
    }
    if let [(_, state)] = found {
        return Ok(vec![source.value(state.modified)?]);
    }
    let revisions: Vec<_> = found.iter().map(|(_, state)| state.modified).collect();
    source.values(&revisions)
}

fn pair_without_value(key: &[u8], state: &KeyState) -> Bytes {
    encode_key_value(&KeyValueRef {
        key,
        create_revision: state.created,
        mod_revision: state.modified.main,
        version: state.version,
        ..KeyValueRef::default()
    })
}

/// Filters the keys, which are all fetched first as in etcd, and sorts them by what the index
/// knows. Equal elements stay in the order of their keys, as in etcd for up to twelve of them.
pub(crate) fn filter_and_sort<T>(request: &pb::RangeRequest, found: &mut Vec<(T, KeyState)>) {
    let within =
        |value: i64, min: i64, max: i64| (max == 0 || value <= max) && (min == 0 || value >= min);
    found.retain(|(_, f)| {
        within(f.modified.main, request.min_mod_revision, request.max_mod_revision)
            && within(f.created, request.min_create_revision, request.max_create_revision)
    });
    let sign = if request.sort_order() == SortOrder::Descend { -1 } else { 1 };
    match request.sort_target() {
        SortTarget::Key if sign < 0 => found.reverse(),
        SortTarget::Key | SortTarget::Value => {}
        SortTarget::Version => found.sort_by_key(|(_, state)| sign * state.version),
        SortTarget::Create => found.sort_by_key(|(_, state)| sign * state.created),
        SortTarget::Mod => found.sort_by_key(|(_, state)| sign * state.modified.main),
    }
}

/// Drops the keys that the limit will cut off, once a walk has found [`RangePlan::listed_max`].
pub(crate) fn prune<T>(
    request: &pb::RangeRequest,
    plan: &RangePlan,
    found: &mut Vec<(T, KeyState)>,
) {
    if let Some(limit) = plan.limit.filter(|_| found.len() >= plan.listed_max) {
        filter_and_sort(request, found);
        // One more key shows that there are more.
        found.truncate(limit + 1);
        if (request.sort_target(), request.sort_order()) == (SortTarget::Key, SortOrder::Descend) {
            found.reverse();
        }
    }
}

/// Returns a copy of a small value, which would otherwise keep its whole page in memory.
pub(crate) fn without_page(value: Bytes) -> Bytes {
    if value.len() < 2_048 { Bytes::copy_from_slice(&value) } else { value }
}

/// Returns the first `limit` of the encoded `KeyValue`s of `found`, in the order of their values.
fn sorted_by_value(
    source: &impl RangeSource,
    request: &pb::RangeRequest,
    limit: usize,
    found: &[(Bytes, KeyState)],
) -> Result<Vec<Bytes>, MvccError> {
    let values = pairs(source, false, found)?;
    let mut order: Vec<usize> = (0..found.len()).collect();
    let value_of = |at: &usize| KeyValueRef::decode(&values[*at]).map(|kv| kv.value);
    match request.sort_order() {
        SortOrder::Descend => order.sort_by(|a, b| value_of(b).cmp(&value_of(a))),
        SortOrder::Ascend | SortOrder::None => order.sort_by(|a, b| value_of(a).cmp(&value_of(b))),
    }
    let pair = |at: usize| match request.keys_only {
        true => without_value(found[at].1.modified, &values[at]),
        false => Ok(values[at].clone()),
    };
    order.into_iter().take(limit).map(pair).collect()
}

fn without_value(revision: Revision, pair: &[u8]) -> Result<Bytes, MvccError> {
    let damaged = MvccError::Row { revision, what: "not a key-value" };
    let kv = KeyValueRef::decode(pair).ok_or(damaged)?;
    Ok(encode_key_value(&KeyValueRef { value: b"", ..kv }))
}

pub(crate) fn all(
    source: &impl RangeSource,
    range: &KeyRange,
    holds: &mut dyn FnMut(&mvccpb::KeyValue) -> bool,
) -> Result<Option<bool>, MvccError> {
    let mut result = Ok(None);
    source.index().walk(range, None, &mut |_, state| {
        let pair = source.value(state.modified).and_then(|value| decode(state.modified, value));
        result = pair.map(|kv| Some(holds(&kv)));
        if matches!(result, Ok(Some(true))) { Step::Continue } else { Step::Stop }
    });
    result
}

/// Decodes the row of a revision.
pub(crate) fn decode(revision: Revision, value: Bytes) -> Result<mvccpb::KeyValue, MvccError> {
    mvccpb::KeyValue::decode(value)
        .map_err(|_| MvccError::Row { revision, what: "not a key-value" })
}
