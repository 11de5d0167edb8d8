//! Encoder for range responses, which copies key-value pairs as they are stored.

use bytes::{BufMut as _, BytesMut};
use mainstay_apply::deferred::encode_length_prefix;
use mainstay_mvcc::RangeReply;
use mainstay_proto::Message as _;
use mainstay_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use mainstay_proto::prost::encoding::{
    WireType, encode_key, encode_varint, encoded_len_varint, key_len,
};

// Protobuf field numbers of `RangeResponse`.
const HEADER_FIELD: u32 = 1;
pub(super) const KVS_FIELD: u32 = 2;
const MORE_FIELD: u32 = 3;
const COUNT_FIELD: u32 = 4;

/// Appends a `RangeResponse`. Pairs are stored in their wire format, so they are copied and never
/// decoded.
pub(super) fn encode_range(
    out: &mut BytesMut,
    header: Option<&ResponseHeader>,
    result: &RangeReply,
) {
    out.reserve(encoded_range_len(header, result));

    if let Some(header) = header {
        encode_length_prefix(out, HEADER_FIELD, header.encoded_len());
        header.encode_raw(out);
    }
    for kv in &result.kvs {
        encode_length_prefix(out, KVS_FIELD, kv.len());
        out.put_slice(kv);
    }
    if result.more {
        encode_key(MORE_FIELD, WireType::Varint, out);
        encode_varint(1, out);
    }
    if result.count != 0 {
        encode_key(COUNT_FIELD, WireType::Varint, out);
        encode_varint(result.count as u64, out);
    }
}

/// Returns the number of bytes that [`encode_range`] appends.
pub(super) fn encoded_range_len(header: Option<&ResponseHeader>, result: &RangeReply) -> usize {
    let bytes_field_len = |len: usize| key_len(KVS_FIELD) + encoded_len_varint(len as u64) + len;
    let varint_field_len =
        |value: u64| if value == 0 { 0 } else { key_len(COUNT_FIELD) + encoded_len_varint(value) };

    let header_len = header.map_or(0, |header| bytes_field_len(header.encoded_len()));
    let kvs_len: usize = result.kvs.iter().map(|kv| bytes_field_len(kv.len())).sum();
    header_len
        + kvs_len
        + varint_field_len(result.more.into())
        + varint_field_len(result.count as u64)
}

/// Returns whether the order is etcd's default: NONE with any target, or ascending keys.
pub(super) fn has_default_order(request: &RangeRequest) -> bool {
    // Sort order 0 is NONE and 1 is ASCEND. Sort target 0 is KEY.
    request.sort_order == 0 || (request.sort_order == 1 && request.sort_target == 0)
}

/// Returns whether the request filters by revision.
pub(super) fn has_revision_filter(request: &RangeRequest) -> bool {
    let revision_bounds = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    revision_bounds.iter().any(|bound| *bound != 0)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use mainstay_proto::etcdserverpb::RangeResponse;
    use mainstay_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn range_response_encoding_matches_prost() {
        let make_kv = |index: u8| KeyValue {
            key: Bytes::from(vec![index; 3]),
            value: Bytes::from(vec![index; usize::from(index) * 50]),
            create_revision: 2,
            mod_revision: i64::from(index),
            version: 1,
            lease: 0,
        };
        let header =
            ResponseHeader { cluster_id: 7, member_id: u64::MAX, revision: 9, raft_term: 2 };

        for (count, more) in [(0, false), (1, false), (3, true)] {
            let kvs: Vec<KeyValue> = (1..=count as u8).map(make_kv).collect();
            let encoded_kvs = kvs.iter().map(|kv| Bytes::from(kv.encode_to_vec())).collect();
            let result = RangeReply { kvs: encoded_kvs, more, count, revision: 9 };
            let mut out = BytesMut::new();
            encode_range(&mut out, Some(&header), &result);

            let expected = RangeResponse { header: Some(header), kvs, more, count };
            assert_eq!(out, expected.encode_to_vec());
            assert!(out.len() <= encoded_range_len(Some(&header), &result));
        }
    }
}
