//! Random keys, ranges and range requests, compared with the model.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_env::Rng;
use mainstay_env_sim::SimRng;
use mainstay_mvcc::{MvccError, RangeChunks, RangeReply, View};
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb::KeyValue};

use crate::model::{ChangeRecord, ModelError, StoreModel};

/// Returns one of sixty keys: long ones with common prefixes, binary ones, and short text ones with
/// or without a trailing null byte.
pub(crate) fn random_key(rng: &mut SimRng) -> Bytes {
    let n = rng.below(60);
    match n % 4 {
        0 => Bytes::from(format!("/registry/pods/ns{}/n{n}", n % 7)),
        1 => Bytes::from(vec![n as u8; 1 + (n % 3) as usize]),
        2 => Bytes::from(format!("k{n}\0")),
        _ => Bytes::from(format!("k{n}")),
    }
}

/// Returns the `key` and `range_end` of a request for a single key, an unbounded range, or an
/// interval, which may be empty.
pub(crate) fn random_range(rng: &mut SimRng) -> (Bytes, Bytes) {
    let start = random_key(rng);
    let end = match rng.below(6) {
        0 => Bytes::new(),
        1 => Bytes::from_static(b"\0"),
        _ => random_key(rng),
    };
    let start = if rng.one_in(5) { Bytes::from_static(b"\0") } else { start };
    (start, end)
}

pub(crate) fn all_keys_request() -> pb::RangeRequest {
    let null_key = Bytes::from_static(b"\0");
    pb::RangeRequest { key: null_key.clone(), range_end: null_key, ..Default::default() }
}

pub(crate) fn random_request(rng: &mut SimRng, model: &StoreModel) -> pb::RangeRequest {
    let (key, range_end) = random_range(rng);
    let current_revision = model.revision as u64;
    let random_bound =
        |rng: &mut SimRng| if rng.one_in(6) { rng.below(current_revision + 2) as i64 } else { 0 };

    pb::RangeRequest {
        key,
        range_end,
        limit: match (rng.one_in(2), rng.one_in(9)) {
            (true, _) => rng.below(12) as i64,
            (false, true) => i64::MAX,
            (false, false) => 0,
        },
        revision: match rng.below(3) {
            0 => 0,
            _ => rng.below(current_revision + 3) as i64 - 1,
        },
        sort_order: rng.below(3) as i32,
        sort_target: rng.below(5) as i32,
        keys_only: rng.one_in(3),
        count_only: rng.one_in(6),
        min_mod_revision: random_bound(rng),
        max_mod_revision: random_bound(rng),
        min_create_revision: random_bound(rng),
        max_create_revision: random_bound(rng),
        ..Default::default()
    }
}

/// Returns the sort key. Elements with equal sort keys may come in any order.
fn sort_key(
    query: &pb::RangeRequest,
    kv: &KeyValue,
    state: &BTreeMap<Bytes, &ChangeRecord>,
) -> (i64, Bytes) {
    match query.sort_target {
        1 => (kv.version, Bytes::new()),
        2 => (kv.create_revision, Bytes::new()),
        3 => (kv.mod_revision, Bytes::new()),
        4 => (0, state[&kv.key].kv.value.clone()),
        _ => (0, kv.key.clone()),
    }
}

pub(crate) fn assert_range_matches_model(
    view: &View,
    model: &StoreModel,
    query: &pb::RangeRequest,
    context: &str,
) {
    let (expected, reply) = match (model.range(query), view.range(query)) {
        (Err(ModelError::FutureRevision), Err(MvccError::FutureRevision))
        | (Err(ModelError::Compacted), Err(MvccError::Compacted)) => return,
        (Ok(expected), Ok(reply)) => (expected, reply),
        (expected, actual) => panic!("{context} {query:?}: expected {expected:?}, got {actual:?}"),
    };
    assert_eq!(reply.more, expected.has_more, "{context} {query:?}");
    assert_eq!(reply.count, expected.count, "{context} {query:?}");
    assert_eq!(reply.revision, model.revision, "{context} {query:?}");
    assert_eq!(reply.kvs.len(), expected.kvs.len(), "{context} {query:?}");

    assert_eq!(read_in_chunks(view, query), reply, "{context} {query:?}");

    let decode = |bytes: &Bytes| {
        let kv = KeyValue::decode(bytes.clone()).unwrap();
        assert_eq!(kv.encode_to_vec(), bytes.to_vec(), "{context}: encoding is not canonical");
        kv
    };
    let kvs: Vec<KeyValue> = reply.kvs.iter().map(decode).collect();
    if query.sort_target == 0 {
        assert_eq!(kvs, expected.kvs, "{context} {query:?}");
        return;
    }

    // Ties may come in any order, so check the order and the contents separately.
    let state = model.state_at(model.read_revision(query));
    let collect_sort_keys =
        |kvs: &[KeyValue]| kvs.iter().map(|kv| sort_key(query, kv, &state)).collect::<Vec<_>>();
    assert_eq!(collect_sort_keys(&kvs), collect_sort_keys(&expected.kvs), "{context} {query:?}");
    for kv in &kvs {
        let mut expected_kv = state[&kv.key].kv.clone();
        if query.keys_only {
            expected_kv.value.clear();
        }
        assert_eq!(*kv, expected_kv, "{context} {query:?}");
    }
}

/// Reads a range in small chunks, and checks the length that was announced.
fn read_in_chunks(view: &View, query: &pb::RangeRequest) -> RangeReply {
    let (mut reply, mut chunks) = RangeChunks::plan(view.clone().into(), query).unwrap();
    let announced_bytes = chunks.remaining_bytes();
    let mut pairs = bytes::BytesMut::new();
    while chunks.remaining_keys() > 0 {
        chunks.encode(2, 100, &mut pairs).unwrap();
    }
    assert_eq!(pairs.len(), announced_bytes, "{query:?}");

    let kvs = pb::RangeResponse::decode(pairs).unwrap().kvs;
    reply.kvs = kvs.iter().map(|kv| kv.encode_to_vec().into()).collect();
    reply
}
