//! Tests for the version that an encoded message requires.

use mainstay_types::limits::TXN_DEPTH_MAX;
use prost::Message as _;

use super::*;
use crate::etcdserverpb as pb;
use crate::etcdserverpb::request_op::Request as TxnOp;

fn required_minor<M: Name>(message: &M) -> u64 {
    required_version::<M>(&message.encode_to_vec()).expect("the message is valid").minor
}

fn txn_with(operation: TxnOp) -> pb::TxnRequest {
    let success = vec![pb::RequestOp { request: Some(operation) }];
    pb::TxnRequest { success, ..Default::default() }
}

#[test]
fn required_version_is_that_of_newest_message_field_or_enum_value() {
    assert_eq!(required_minor(&pb::AuthStatusRequest {}), 5);

    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
    assert_eq!(required_minor(&put), 0);
    assert_eq!(required_minor(&pb::PutRequest { prev_kv: true, ignore_lease: true, ..put }), 2);

    let alarm = |alarm| pb::AlarmRequest { alarm, ..Default::default() };
    assert_eq!(required_minor(&alarm(pb::AlarmType::Nospace.into())), 0);
    assert_eq!(required_minor(&alarm(pb::AlarmType::Corrupt.into())), 3);
    assert_eq!(required_minor(&alarm(99)), 0);
}

#[test]
fn required_version_includes_packed_lists() {
    let request = pb::WatchCreateRequest { filters: vec![0, 1], ..Default::default() };
    assert_eq!(required_minor(&request), 1);
}

#[test]
fn required_version_includes_txn_operations_up_to_depth_limit() {
    let put = pb::PutRequest { ignore_value: true, ..Default::default() };
    let mut txn = txn_with(TxnOp::RequestPut(put));
    assert_eq!(required_minor(&txn), 2);

    for _ in 1..TXN_DEPTH_MAX {
        txn = txn_with(TxnOp::RequestTxn(txn));
    }
    let request = pb::InternalRaftRequest { txn: Some(txn), ..Default::default() };
    assert_eq!(required_minor(&request), 3);
}

#[test]
fn required_version_ignores_unknown_fields_and_rejects_truncated_input() {
    let mut bytes = pb::PutRequest { key: "k".into(), ..Default::default() }.encode_to_vec();
    prost::encoding::bool::encode(999, &true, &mut bytes);
    assert_eq!(required_version::<pb::PutRequest>(&bytes), Some(FIRST_VERSION));

    bytes.pop();
    assert_eq!(required_version::<pb::PutRequest>(&bytes), None);
}
