//! Decides which entries are applied on the thread that has committed them.
//!
//! That thread holds raft's lock. So an entry must take microseconds, however large the key space
//! is, or heartbeats would wait for it.

use mainstay_raft::{Entry, EntryKind};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::request::RequestField;

/// Most entries that are applied inline. More are worth a wake-up of the apply thread.
const ENTRIES_MAX: usize = 32;
/// Most bytes of these entries together.
const BYTES_MAX: usize = 256 * 1024;
/// Most compares and operations of a transaction. Kubernetes sends three.
const TXN_ITEMS_MAX: usize = 8;

// Field numbers of raft_internal.proto and rpc.proto.
const ID: u32 = 1;
const HEADER: u32 = 100;
const PUT: u32 = RequestField::Put as u32;
const DELETE_RANGE: u32 = RequestField::DeleteRange as u32;
const TXN: u32 = RequestField::Txn as u32;
const LEASE_GRANT: u32 = RequestField::LeaseGrant as u32;
const TXN_COMPARE: u32 = 1;
const OP_RANGE: u32 = 1;
const OP_PUT: u32 = 2;
const OP_DELETE_RANGE: u32 = 3;
const RANGE_END: u32 = 2;
const COMPARE_RANGE_END: u32 = 64;

/// Returns whether `entries` may be applied inline. A lone leader has no follower that waits for
/// its heartbeats, so its entries may name ranges.
pub(crate) fn are_quick(entries: &[Entry], is_lone_leader: bool) -> bool {
    // A configuration change notifies the consensus thread, which must not wait for itself.
    let is_quick = |entry: &Entry| {
        entry.kind == EntryKind::Normal && (is_lone_leader || names_single_keys(&entry.data))
    };
    entries.len() <= ENTRIES_MAX
        && entries.iter().map(|entry| entry.data.len()).sum::<usize>() <= BYTES_MAX
        && entries.iter().all(is_quick)
}

/// Returns whether an entry is neither a quick one nor the grant of a lease.
pub(super) fn may_be_slow(entry: &Entry) -> bool {
    !are_quick(std::slice::from_ref(entry), false) && lacks(&entry.data, LEASE_GRANT)
}

/// Returns whether an InternalRaftRequest is a put, a delete or a short transaction, without a
/// range.
fn names_single_keys(request: &[u8]) -> bool {
    let mut items = 0;
    // The first entry of a term is empty, and starts the countdown of every lease.
    !request.is_empty()
        && all_fields(request, |field, content| match field {
            ID | HEADER | PUT => true,
            DELETE_RANGE => lacks(content, RANGE_END),
            TXN => all_fields(content, |field, item| {
                items += 1;
                items <= TXN_ITEMS_MAX && is_single_key_item(field, item)
            }),
            _ => false,
        })
}

fn is_single_key_item(field: u32, item: &[u8]) -> bool {
    if field == TXN_COMPARE {
        return lacks(item, COMPARE_RANGE_END);
    }
    all_fields(item, |field, operation| match field {
        OP_PUT => true,
        OP_RANGE | OP_DELETE_RANGE => lacks(operation, RANGE_END),
        _ => false,
    })
}

fn lacks(message: &[u8], unwanted: u32) -> bool {
    all_fields(message, |field, _| field != unwanted)
}

/// Returns whether a message is well-formed, and `accepts` the number and the bytes of each field.
/// Only length-delimited fields have bytes.
fn all_fields(mut message: &[u8], mut accepts: impl FnMut(u32, &[u8]) -> bool) -> bool {
    while !message.is_empty() {
        if !next_field(&mut message).is_some_and(|(field, content)| accepts(field, content)) {
            return false;
        }
    }
    true
}

fn next_field<'a>(message: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (field, wire) = decode_key(message).ok()?;
    if wire != WireType::LengthDelimited {
        skip_field(wire, field, message, DecodeContext::default()).ok()?;
        return Some((field, &[]));
    }
    let length = usize::try_from(decode_varint(message).ok()?).ok()?;
    Some((field, message.split_off(..length)?))
}

#[cfg(test)]
mod tests {
    use mainstay_proto::etcdserverpb::{self as pb, request_op::Request};
    use prost::Message as _;

    use super::*;

    fn txn(compare_end: &'static str, operations: Vec<Request>) -> Vec<u8> {
        let compare = vec![pb::Compare { range_end: compare_end.into(), ..Default::default() }];
        let failure = operations.into_iter().map(|op| pb::RequestOp { request: Some(op) });
        let txn = pb::TxnRequest { compare, success: Vec::new(), failure: failure.collect() };
        pb::InternalRaftRequest { id: 7, txn: Some(txn), ..Default::default() }.encode_to_vec()
    }

    fn get(end: &'static str) -> Request {
        Request::RequestRange(pb::RangeRequest { range_end: end.into(), ..Default::default() })
    }

    fn delete(end: &'static str) -> Request {
        let request = pb::DeleteRangeRequest { range_end: end.into(), ..Default::default() };
        Request::RequestDeleteRange(request)
    }

    #[test]
    fn only_short_transactions_of_single_keys_are_quick() {
        let put = Request::RequestPut(pb::PutRequest { value: "v".into(), ..Default::default() });
        let of_kubernetes = txn("", vec![put, get(""), delete("")]);
        assert!(names_single_keys(&of_kubernetes));
        let revoke = Some(pb::LeaseRevokeRequest { id: 1 });
        for slow in [
            txn("z", vec![]),
            txn("", vec![get("z")]),
            txn("", vec![delete("z")]),
            txn("", vec![Request::RequestTxn(pb::TxnRequest::default())]),
            txn("", vec![get(""); TXN_ITEMS_MAX]),
            pb::InternalRaftRequest { lease_revoke: revoke, ..Default::default() }.encode_to_vec(),
            of_kubernetes[..of_kubernetes.len() - 1].to_vec(),
            Vec::new(),
        ] {
            assert!(!names_single_keys(&slow), "{slow:?}");
        }
    }
}
