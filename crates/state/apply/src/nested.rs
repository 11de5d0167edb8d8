//! Decoding of deeply nested transactions.
//!
//! The generated decoder fails beyond about fifty levels of nesting. etcd accepts as many levels as
//! its operation limit allows, which is [`TXN_DEPTH_MAX`] by default. Such a transaction can come
//! from a client or from the log of an upstream member, where a decoding error would be fatal.

use bytes::{Bytes, BytesMut};
use mainstay_proto::prost::DecodeError;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::TXN_DEPTH_MAX;
use pb::request_op::Request as TxnOp;

use crate::entry::read_varint;

/// Decodes a transaction of up to [`TXN_DEPTH_MAX`] levels.
///
/// # Errors
/// Fails if the bytes are malformed or the transaction is nested more deeply.
pub fn decode_txn(bytes: Bytes) -> Result<pb::TxnRequest, DecodeError> {
    // Try the generated decoder first, because it nearly always succeeds. The clone is cheap.
    pb::TxnRequest::decode(bytes.clone())
        .or_else(|error| decode_txn_recursively(&bytes, TXN_DEPTH_MAX).ok_or(error))
}

/// Estimates how many bytes of memory a transaction occupies once decoded. This can far exceed its
/// encoded size, because an operation can be encoded in two bytes.
pub fn estimate_decoded_bytes(bytes: &Bytes) -> usize {
    // A growing `Vec` can have twice the capacity that it needs.
    2 * size_of::<pb::RequestOp>() * count_txn_items(bytes, TXN_DEPTH_MAX)
}

/// Counts the comparisons and operations in an encoded transaction, including nested ones.
/// Malformed input is left for the decoder to report.
fn count_txn_items(txn: &Bytes, remaining_depth: usize) -> usize {
    let mut count = 0;
    visit_protobuf_fields(txn, &mut |_, item| {
        count += 1;
        let _ = visit_protobuf_fields(&item, &mut |field_number, body| {
            // Field 4 of an operation is a nested transaction.
            if field_number == 4 && remaining_depth > 0 {
                count += count_txn_items(&body, remaining_depth - 1);
            }
            Some(())
        });
        Some(())
    });
    count
}

fn decode_txn_recursively(bytes: &Bytes, remaining_depth: usize) -> Option<pb::TxnRequest> {
    let remaining_depth = remaining_depth.checked_sub(1)?;
    let mut txn = pb::TxnRequest::default();
    visit_protobuf_fields(bytes, &mut |field_number, body| {
        match field_number {
            1 => txn.compare.push(pb::Compare::decode(body).ok()?),
            2 => txn.success.push(decode_operation(&body, remaining_depth)?),
            3 => txn.failure.push(decode_operation(&body, remaining_depth)?),
            _ => {}
        }
        Some(())
    })?;
    Some(txn)
}

/// Decodes one operation by the protobuf rules for a `oneof`: the last field wins, and repeats of
/// the same field are merged, which is equivalent to decoding their concatenated bytes.
fn decode_operation(bytes: &Bytes, remaining_depth: usize) -> Option<pb::RequestOp> {
    let mut last_field: Option<(u64, Bytes)> = None;
    visit_protobuf_fields(bytes, &mut |field_number, body| {
        if (1..=4).contains(&field_number) {
            last_field = Some(match last_field.take() {
                Some((previous_number, previous_body)) if previous_number == field_number => (
                    field_number,
                    [previous_body, body].into_iter().flatten().collect::<BytesMut>().freeze(),
                ),
                _ => (field_number, body),
            });
        }
        Some(())
    })?;

    let request = match last_field {
        None => None,
        Some((1, body)) => Some(TxnOp::RequestRange(pb::RangeRequest::decode(body).ok()?)),
        Some((2, body)) => Some(TxnOp::RequestPut(pb::PutRequest::decode(body).ok()?)),
        Some((3, body)) => {
            Some(TxnOp::RequestDeleteRange(pb::DeleteRangeRequest::decode(body).ok()?))
        }
        Some((_, body)) => Some(TxnOp::RequestTxn(decode_txn_recursively(&body, remaining_depth)?)),
    };
    Some(pb::RequestOp { request })
}

/// Calls `visit` with the number and body of every length-delimited field, and skips unknown fields
/// of other wire types. Returns `None` if the message is malformed or `visit` returns `None`.
fn visit_protobuf_fields(
    bytes: &Bytes,
    visit: &mut dyn FnMut(u64, Bytes) -> Option<()>,
) -> Option<()> {
    let mut offset = 0;
    while offset < bytes.len() {
        let tag = read_varint(bytes, &mut offset).ok()?;
        let field_number = tag >> 3;
        // Fields 1 to 4 are messages, so they are invalid unless they are length-delimited.
        let is_unknown_field = field_number > 4;

        // The wire types are 0 (varint), 1 (64-bit), 2 (length-delimited) and 5 (32-bit).
        match tag & 7 {
            0 if is_unknown_field => {
                read_varint(bytes, &mut offset).ok()?;
            }
            1 if is_unknown_field => offset += 8,
            5 if is_unknown_field => offset += 4,
            2 if field_number > 0 => {
                let len = usize::try_from(read_varint(bytes, &mut offset).ok()?).ok()?;
                let end = offset.checked_add(len).filter(|end| *end <= bytes.len())?;
                visit(field_number, bytes.slice(offset..end))?;
                offset = end;
            }
            _ => return None,
        }
    }
    (offset == bytes.len()).then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nested_txn(levels: usize) -> pb::TxnRequest {
        let put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let compare = pb::Compare { key: "c".into(), ..Default::default() };
        let mut txn = pb::TxnRequest {
            compare: vec![compare],
            success: vec![pb::RequestOp { request: Some(TxnOp::RequestPut(put)) }],
            ..Default::default()
        };

        for _ in 1..levels {
            let failure = vec![pb::RequestOp { request: Some(TxnOp::RequestTxn(txn)) }];
            txn = pb::TxnRequest { failure, ..Default::default() };
        }
        txn
    }

    #[test]
    fn decoded_size_estimate_includes_nested_operations() {
        let flat_size = estimate_decoded_bytes(&nested_txn(1).encode_to_vec().into());
        let nested_size = estimate_decoded_bytes(&nested_txn(50).encode_to_vec().into());

        // The innermost transaction has 2 items, and each of the 49 outer levels adds one.
        assert_eq!(2 * nested_size, 51 * flat_size);
    }

    #[test]
    fn decode_txn_accepts_nesting_up_to_depth_limit() {
        for levels in [1, 2, 40, 49, 50, 51, 100, TXN_DEPTH_MAX - 1, TXN_DEPTH_MAX] {
            let txn = nested_txn(levels);
            let bytes = Bytes::from(txn.encode_to_vec());
            assert_eq!(decode_txn(bytes.clone()).as_ref(), Ok(&txn), "{levels} levels");
            assert_eq!(
                decode_txn_recursively(&bytes, TXN_DEPTH_MAX).as_ref(),
                Some(&txn),
                "{levels} levels"
            );
        }

        let too_deep_txn = nested_txn(TXN_DEPTH_MAX + 1).encode_to_vec();
        assert!(decode_txn(too_deep_txn.into()).is_err(), "nesting beyond the limit must fail");
    }

    #[test]
    fn txn_operation_decoder_follows_protobuf_oneof_merge_rules() {
        let key_only_put = pb::PutRequest { key: "k".into(), ..Default::default() };
        let value_only_put = pb::PutRequest { value: "v".into(), ..Default::default() };
        let range = pb::RangeRequest { key: "r".into(), ..Default::default() };
        let encode_op = |request| pb::RequestOp { request: Some(request) }.encode_to_vec();
        let key_op = encode_op(TxnOp::RequestPut(key_only_put));
        let value_op = encode_op(TxnOp::RequestPut(value_only_put));
        let range_op = encode_op(TxnOp::RequestRange(range));

        for encoded_fields in [
            vec![&key_op, &value_op],
            vec![&range_op, &key_op, &value_op],
            vec![&key_op, &range_op],
        ] {
            let bytes =
                Bytes::from(encoded_fields.into_iter().flatten().copied().collect::<Vec<u8>>());
            let expected_op = pb::RequestOp::decode(bytes.clone()).expect("the operation is valid");
            assert_eq!(decode_operation(&bytes, 1), Some(expected_op));
        }
    }

    #[test]
    fn txn_operation_decoder_rejects_truncated_input() {
        let truncated_op = Bytes::from_static(&[0x12, 5, 1]);
        assert_eq!(decode_operation(&truncated_op, 1), None);
    }
}
