//! Random keys, ranges and range requests, compared with the model.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_env::Rng;
use mainstay_env_sim::SimRng;
use mainstay_mvcc::{MvccError, View};
use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb::KeyValue};

use crate::model::{Model, Record, Refusal, strip};

/// Returns one of sixty keys: long ones with common prefixes, short binary ones, and neighbours.
pub(crate) fn key(rng: &mut SimRng) -> Bytes {
    let n = rng.below(60);
    match n % 4 {
        0 => Bytes::from(format!("/registry/pods/ns{}/n{n}", n % 7)),
        1 => Bytes::from(vec![n as u8; 1 + (n % 3) as usize]),
        2 => Bytes::from(format!("k{n}\0")),
        _ => Bytes::from(format!("k{n}")),
    }
}

/// Returns a key and range end as in a request: a single key, all keys from one on, or an interval,
/// which may be empty.
pub(crate) fn range(rng: &mut SimRng) -> (Bytes, Bytes) {
    let start = key(rng);
    let end = match rng.below(6) {
        0 => Bytes::new(),
        1 => Bytes::from_static(b"\0"),
        _ => key(rng),
    };
    let start = if rng.one_in(5) { Bytes::from_static(b"\0") } else { start };
    (start, end)
}

/// Returns a request for all keys.
pub(crate) fn all() -> pb::RangeRequest {
    let everywhere = Bytes::from_static(b"\0");
    pb::RangeRequest { key: everywhere.clone(), range_end: everywhere, ..Default::default() }
}

pub(crate) fn random(rng: &mut SimRng, model: &Model) -> pb::RangeRequest {
    let (key, range_end) = range(rng);
    let newest = model.current as u64;
    let bound = |rng: &mut SimRng| match rng.one_in(6) {
        true => rng.below(newest + 2) as i64,
        false => 0,
    };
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
            _ => rng.below(newest + 3) as i64 - 1,
        },
        sort_order: rng.below(3) as i32,
        sort_target: rng.below(5) as i32,
        keys_only: rng.one_in(3),
        count_only: rng.one_in(6),
        min_mod_revision: bound(rng),
        max_mod_revision: bound(rng),
        min_create_revision: bound(rng),
        max_create_revision: bound(rng),
        ..Default::default()
    }
}

/// Returns the sort key. Elements with equal sort keys may come in any order.
fn sorted_by(
    query: &pb::RangeRequest,
    kv: &KeyValue,
    state: &BTreeMap<Bytes, &Record>,
) -> (i64, Bytes) {
    match query.sort_target {
        1 => (kv.version, Bytes::new()),
        2 => (kv.create_revision, Bytes::new()),
        3 => (kv.mod_revision, Bytes::new()),
        4 => (0, state[&kv.key].kv.value.clone()),
        _ => (0, kv.key.clone()),
    }
}

pub(crate) fn check(view: &View, model: &Model, query: &pb::RangeRequest, what: &str) {
    let (expected, found) = match (model.answer(query), view.range(query)) {
        (Err(Refusal::Future), Err(MvccError::FutureRevision))
        | (Err(Refusal::Compacted), Err(MvccError::Compacted)) => return,
        (Ok((kvs, more, count)), Ok(reply)) => {
            let found = (reply.more, reply.count, reply.revision, reply.kvs.len());
            assert_eq!(found, (more, count, model.current, kvs.len()), "{what} {query:?}");
            (kvs, reply.kvs)
        }
        (expected, found) => panic!("{what} {query:?}: {expected:?} expected, {found:?} found"),
    };
    let decode = |bytes: &Bytes| {
        let kv = KeyValue::decode(bytes.clone()).unwrap();
        assert_eq!(kv.encode_to_vec(), bytes.to_vec(), "{what}: the canonical form");
        kv
    };
    let found: Vec<KeyValue> = found.iter().map(decode).collect();
    if query.sort_target == 0 {
        assert_eq!(found, expected, "{what} {query:?}");
        return;
    }
    let state = model.state(model.read_revision(query));
    let order =
        |kvs: &[KeyValue]| kvs.iter().map(|kv| sorted_by(query, kv, &state)).collect::<Vec<_>>();
    assert_eq!(order(&found), order(&expected), "{what} {query:?}");
    for kv in &found {
        let mut expected = state[&kv.key].kv.clone();
        if query.keys_only {
            strip(query, &mut expected);
        }
        assert_eq!(*kv, expected, "{what} {query:?}");
    }
}
