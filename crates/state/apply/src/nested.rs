//! Decoding of deeply nested transactions.
//!
//! The generated decoder fails beyond about fifty levels of nesting. etcd accepts as many levels as
//! its operation limit allows, which is [`TXN_DEPTH_MAX`] by default. Such a transaction can come
//! from a client or from the log of an upstream member, where a decoding error would be fatal.
//!
//! This module handles only the three fields through which transactions nest. It passes all other
//! fields to the generated decoder, so a new field needs no change here.

use bytes::Bytes;
use mainstay_proto::prost::DecodeError;
use mainstay_proto::prost::encoding::{self, DecodeContext, WireType, decode_key, skip_field};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::limits::TXN_DEPTH_MAX;
use pb::request_op::Request as TxnOp;

// Field numbers of `TxnRequest`.
const SUCCESS_FIELD: u32 = 2;
const FAILURE_FIELD: u32 = 3;
/// The field number of `RequestOp.request_txn`.
const NESTED_TXN_FIELD: u32 = 4;

/// Decodes a transaction of up to [`TXN_DEPTH_MAX`] levels.
///
/// # Errors
/// Fails if the bytes are malformed or the transaction is nested more deeply.
pub fn decode_txn(bytes: Bytes) -> Result<pb::TxnRequest, DecodeError> {
    // Try the generated decoder first, because it nearly always succeeds. The clone is cheap.
    pb::TxnRequest::decode(bytes.clone())
        .or_else(|error| merge_txn(pb::TxnRequest::default(), bytes, TXN_DEPTH_MAX).ok_or(error))
}

/// Estimates how many bytes of memory a transaction occupies once decoded. This can far exceed its
/// encoded size, because an operation can be encoded in two bytes.
pub fn estimate_decoded_bytes(bytes: &Bytes) -> usize {
    // A growing `Vec` can have twice the capacity that it needs.
    2 * size_of::<pb::RequestOp>() * count_txn_items(bytes.clone(), TXN_DEPTH_MAX)
}

/// Counts the comparisons and operations in an encoded transaction, including nested ones.
/// Malformed input is left for the decoder to report.
fn count_txn_items(mut txn: Bytes, remaining_depth: usize) -> usize {
    let mut count = 0;
    while let Some((_, mut item)) = take_next_message_field(&mut txn) {
        count += 1;
        while let Some((field_number, body)) = take_next_message_field(&mut item) {
            if field_number == NESTED_TXN_FIELD && remaining_depth > 0 {
                count += count_txn_items(body, remaining_depth - 1);
            }
        }
    }
    count
}

/// Adds the fields in `bytes` to `txn`. Returns `None` if they are malformed or nested too deeply.
fn merge_txn(
    mut txn: pb::TxnRequest,
    mut bytes: Bytes,
    remaining_depth: usize,
) -> Option<pb::TxnRequest> {
    let remaining_depth = remaining_depth.checked_sub(1)?;
    while !bytes.is_empty() {
        let (field_number, wire_type) = decode_key(&mut bytes).ok()?;
        let branch = match field_number {
            SUCCESS_FIELD => &mut txn.success,
            FAILURE_FIELD => &mut txn.failure,
            _ => {
                txn.merge_field(field_number, wire_type, &mut bytes, DecodeContext::default())
                    .ok()?;
                continue;
            }
        };

        let body = take_message(&mut bytes, wire_type)?;
        branch.push(decode_operation(body, remaining_depth)?);
    }
    Some(txn)
}

/// Decodes one operation by the protobuf rules for a `oneof`: the last field wins, and repeats of
/// the same field are merged.
fn decode_operation(mut bytes: Bytes, remaining_depth: usize) -> Option<pb::RequestOp> {
    let mut op = pb::RequestOp::default();
    while !bytes.is_empty() {
        let (field_number, wire_type) = decode_key(&mut bytes).ok()?;
        if field_number != NESTED_TXN_FIELD {
            op.merge_field(field_number, wire_type, &mut bytes, DecodeContext::default()).ok()?;
            continue;
        }

        let txn = match op.request.take() {
            Some(TxnOp::RequestTxn(txn)) => txn,
            _ => pb::TxnRequest::default(),
        };
        let body = take_message(&mut bytes, wire_type)?;
        op.request = Some(TxnOp::RequestTxn(merge_txn(txn, body, remaining_depth)?));
    }
    Some(op)
}

/// Consumes `bytes` through the next length-delimited field, and returns its number and body.
/// Returns `None` if there is no such field or the input is malformed.
fn take_next_message_field(bytes: &mut Bytes) -> Option<(u32, Bytes)> {
    while !bytes.is_empty() {
        let (field_number, wire_type) = decode_key(bytes).ok()?;
        if wire_type == WireType::LengthDelimited {
            return Some((field_number, take_message(bytes, wire_type)?));
        }
        skip_field(wire_type, field_number, bytes, DecodeContext::default()).ok()?;
    }
    None
}

/// Consumes the value of a message field, without decoding or copying it.
fn take_message(bytes: &mut Bytes, wire_type: WireType) -> Option<Bytes> {
    let mut body = Bytes::new();
    encoding::bytes::merge(wire_type, &mut body, bytes, DecodeContext::default()).ok()?;
    Some(body)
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
    fn unknown_fields_change_neither_deep_txn_nor_its_size_estimate() {
        let txn = nested_txn(TXN_DEPTH_MAX);
        let txn_bytes = Bytes::from(txn.encode_to_vec());
        let varint_field_4 = [0x20, 1];
        let empty_group_15 = [0x7b, 0x7c];

        for unknown_field in [varint_field_4, empty_group_15] {
            let bytes = Bytes::from([&unknown_field[..], &txn_bytes[..]].concat());
            assert_eq!(estimate_decoded_bytes(&bytes), estimate_decoded_bytes(&txn_bytes));
            assert_eq!(decode_txn(bytes).as_ref(), Ok(&txn));
        }
    }

    #[test]
    fn decode_txn_accepts_nesting_up_to_depth_limit() {
        for levels in [1, 2, 40, 49, 50, 51, 100, TXN_DEPTH_MAX - 1, TXN_DEPTH_MAX] {
            let txn = nested_txn(levels);
            let bytes = Bytes::from(txn.encode_to_vec());
            assert_eq!(decode_txn(bytes.clone()).as_ref(), Ok(&txn), "{levels} levels");
            assert_eq!(
                merge_txn(pb::TxnRequest::default(), bytes, TXN_DEPTH_MAX).as_ref(),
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
        let txn_op = encode_op(TxnOp::RequestTxn(nested_txn(1)));

        for encoded_fields in [
            vec![&key_op, &value_op],
            vec![&range_op, &key_op, &value_op],
            vec![&key_op, &range_op],
            vec![&txn_op, &txn_op],
            vec![&txn_op, &key_op, &txn_op],
        ] {
            let bytes =
                Bytes::from(encoded_fields.into_iter().flatten().copied().collect::<Vec<u8>>());
            let expected_op = pb::RequestOp::decode(bytes.clone()).expect("the operation is valid");
            assert_eq!(decode_operation(bytes, 1), Some(expected_op));
        }
    }

    #[test]
    fn txn_operation_decoder_rejects_truncated_input() {
        let truncated_op = Bytes::from_static(&[0x12, 5, 1]);
        assert_eq!(decode_operation(truncated_op, 1), None);
    }
}
