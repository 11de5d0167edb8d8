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
    let mut found = Vec::with_capacity(plan.fetch.min(count));
    source.index().walk(&range, past, &mut |key, state| {
        let key = if request.keys_only { Bytes::copy_from_slice(key) } else { Bytes::new() };
        found.push((key, state));
        if found.len() >= plan.fetch { Step::Stop } else { Step::Continue }
    });
    if plan.is_plain {
        let cut = plan.limit.unwrap_or(usize::MAX);
        reply.more = found.len() > cut;
        found.truncate(cut);
        reply.kvs = pairs(source, plan.from_index, &found)?;
        return Ok(reply);
    }
    sorted(source, request, &plan, found, &mut reply)?;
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
    fetch: usize,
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
        let (target, order) = (request.sort_target(), request.sort_order());
        let pushed_down =
            order == SortOrder::None || (target == SortTarget::Key && order == SortOrder::Ascend);
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        let fetch = match limit {
            Some(limit) if pushed_down && !filters => limit.saturating_add(1),
            _ => usize::MAX,
        };
        RangePlan {
            fetch,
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

/// Filters, sorts and truncates the keys, which are all fetched first, as in etcd.
fn sorted(
    source: &impl RangeSource,
    request: &pb::RangeRequest,
    plan: &RangePlan,
    mut found: Vec<(Bytes, KeyState)>,
    reply: &mut RangeReply,
) -> Result<(), MvccError> {
    let within =
        |value: i64, min: i64, max: i64| (max == 0 || value <= max) && (min == 0 || value >= min);
    found.retain(|(_, f)| {
        within(f.modified.main, request.min_mod_revision, request.max_mod_revision)
            && within(f.created, request.min_create_revision, request.max_create_revision)
    });
    let by_value = request.sort_target() == SortTarget::Value;
    let values = match by_value {
        true => pairs(source, false, &found)?,
        false => Vec::new(),
    };
    let mut order: Vec<usize> = (0..found.len()).collect();
    let descends = request.sort_order() == SortOrder::Descend;
    if descends && request.sort_target() != SortTarget::Key {
        // Equal elements stay in the order of their keys, as in etcd for up to twelve of them.
        order.reverse();
    }
    let value_of = |at: usize| KeyValueRef::decode(&values[at]).map(|kv| kv.value);
    match request.sort_target() {
        SortTarget::Key => {}
        SortTarget::Version => order.sort_by_key(|at| found[*at].1.version),
        SortTarget::Create => order.sort_by_key(|at| found[*at].1.created),
        SortTarget::Mod => order.sort_by_key(|at| found[*at].1.modified.main),
        SortTarget::Value => order.sort_by(|a, b| value_of(*a).cmp(&value_of(*b))),
    }
    if descends {
        order.reverse();
    }
    if let Some(limit) = plan.limit {
        reply.more = order.len() > limit;
        order.truncate(limit);
    }
    if by_value {
        let pair = |at: usize| match request.keys_only {
            true => without_value(found[at].1.modified, &values[at]),
            false => Ok(values[at].clone()),
        };
        reply.kvs = order.into_iter().map(pair).collect::<Result<_, _>>()?;
    } else {
        let ordered: Vec<_> = order.into_iter().map(|at| std::mem::take(&mut found[at])).collect();
        reply.kvs = pairs(source, plan.from_index, &ordered)?;
    }
    Ok(())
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
