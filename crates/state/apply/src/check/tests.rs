//! Tests for request validation and the interval set.

use proptest::prelude::*;

use super::*;

fn put_op(key: &str) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
    pb::RequestOp { request: Some(TxnOp::RequestPut(put)) }
}

fn delete_op(key: &str, range_end: &str) -> pb::RequestOp {
    let delete = pb::DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        ..Default::default()
    };
    pb::RequestOp { request: Some(TxnOp::RequestDeleteRange(delete)) }
}

fn txn_op(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::RequestOp {
    let txn = pb::TxnRequest { success, failure, ..Default::default() };
    pb::RequestOp { request: Some(TxnOp::RequestTxn(txn)) }
}

fn validate_branch(success: Vec<pb::RequestOp>) -> Result<(), InvalidRequestError> {
    validate_txn(&pb::TxnRequest { success, ..Default::default() }, 128)
}

#[test]
fn range_validation_rejects_empty_key_and_unknown_sort_options() {
    let mut range_request = pb::RangeRequest::default();
    assert_eq!(validate_range(&range_request), Err(InvalidRequestError::EmptyKey));
    range_request.key = "k".into();
    assert_eq!(validate_range(&range_request), Ok(()));

    range_request.sort_order = 3;
    assert_eq!(validate_range(&range_request), Err(InvalidRequestError::InvalidSortOption));
    range_request.sort_order = 2;
    range_request.sort_target = 5;
    assert_eq!(validate_range(&range_request), Err(InvalidRequestError::InvalidSortOption));
}

#[test]
fn put_validation_rejects_empty_key_and_conflicting_ignore_flags() {
    let mut put_request = pb::PutRequest { ignore_value: true, ..Default::default() };
    assert_eq!(validate_put(&put_request), Err(InvalidRequestError::EmptyKey));
    put_request.key = "k".into();
    assert_eq!(validate_put(&put_request), Ok(()));

    put_request.value = "v".into();
    assert_eq!(validate_put(&put_request), Err(InvalidRequestError::ValueProvided));

    put_request.value = Default::default();
    put_request.ignore_lease = true;
    put_request.lease = 1;
    assert_eq!(validate_put(&put_request), Err(InvalidRequestError::LeaseProvided));
}

#[test]
fn delete_validation_rejects_empty_key() {
    assert_eq!(
        validate_delete_range(&pb::DeleteRangeRequest::default()),
        Err(InvalidRequestError::EmptyKey)
    );
}

#[test]
fn txn_operation_limit_includes_nested_operations() {
    let distinct_puts =
        |count: usize| (0..count).map(|i| put_op(&format!("k{i}"))).collect::<Vec<_>>();
    assert_eq!(validate_branch(distinct_puts(128)), Ok(()));
    assert_eq!(validate_branch(distinct_puts(129)), Err(InvalidRequestError::TooManyOps));

    // The operations of the outer transaction count toward the limit of the nested one.
    let mut outer_ops = vec![txn_op(distinct_puts(127), vec![])];
    assert_eq!(validate_branch(outer_ops.clone()), Ok(()));
    outer_ops.push(delete_op("z", ""));
    assert_eq!(validate_branch(outer_ops), Err(InvalidRequestError::TooManyOps));
}

#[test]
fn txn_validation_rejects_empty_operations_and_keys() {
    assert_eq!(
        validate_branch(vec![pb::RequestOp::default()]),
        Err(InvalidRequestError::EmptyOperation)
    );
    assert_eq!(validate_branch(vec![put_op("")]), Err(InvalidRequestError::EmptyKey));
    let txn_with_empty_compare =
        pb::TxnRequest { compare: vec![pb::Compare::default()], ..Default::default() };
    assert_eq!(validate_txn(&txn_with_empty_compare, 128), Err(InvalidRequestError::EmptyKey));
}

#[test]
fn txn_validation_rejects_excessive_nesting() {
    let mut nested_op = txn_op(vec![], vec![]);
    for _ in 0..TXN_DEPTH_MAX + 1 {
        nested_op = txn_op(vec![nested_op], vec![]);
    }

    assert_eq!(
        validate_txn(&pb::TxnRequest { success: vec![nested_op], ..Default::default() }, 10_000),
        Err(InvalidRequestError::TooManyOps)
    );
}

#[test]
fn txn_validation_rejects_overlapping_writes_in_one_branch() {
    let duplicate_key_error = Err(InvalidRequestError::DuplicateKey);
    assert_eq!(validate_branch(vec![put_op("a"), put_op("a")]), duplicate_key_error);
    assert_eq!(validate_branch(vec![put_op("b"), delete_op("a", "c")]), duplicate_key_error);
    assert_eq!(validate_branch(vec![delete_op("a", "c"), put_op("c")]), Ok(()));
    assert_eq!(validate_branch(vec![delete_op("a", ""), put_op("a")]), duplicate_key_error);
    assert_eq!(validate_branch(vec![delete_op("a", "c"), delete_op("b", "d")]), Ok(()));

    // In etcd, a delete without an upper bound never conflicts with a put.
    assert_eq!(validate_branch(vec![delete_op("a", "\0"), put_op("b")]), Ok(()));

    let put_in_both_branches = pb::TxnRequest {
        success: vec![put_op("a")],
        failure: vec![put_op("a")],
        ..Default::default()
    };
    assert_eq!(validate_txn(&put_in_both_branches, 128), Ok(()), "only one of two branches runs");
}

#[test]
fn nested_txn_write_conflicts_depend_on_operation_order() {
    let duplicate_key_error = Err(InvalidRequestError::DuplicateKey);
    let nested_put = || txn_op(vec![put_op("a")], vec![]);
    let nested_delete = || txn_op(vec![delete_op("a", "")], vec![]);

    assert_eq!(validate_branch(vec![txn_op(vec![put_op("a")], vec![put_op("a")])]), Ok(()));
    assert_eq!(validate_branch(vec![nested_put(), nested_put()]), duplicate_key_error);
    assert_eq!(
        validate_branch(vec![nested_put(), txn_op(vec![], vec![put_op("a")])]),
        duplicate_key_error
    );
    assert_eq!(validate_branch(vec![nested_put(), put_op("a")]), duplicate_key_error);
    assert_eq!(validate_branch(vec![nested_put(), delete_op("a", "")]), duplicate_key_error);
    assert_eq!(validate_branch(vec![nested_delete(), nested_put()]), duplicate_key_error);
    assert_eq!(
        validate_branch(vec![nested_put(), nested_delete()]),
        Ok(()),
        "etcd does not detect this overlap"
    );
    assert_eq!(validate_branch(vec![nested_delete(), put_op("a")]), duplicate_key_error);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]
    #[test]
    fn interval_set_contains_same_keys_as_range_list(
        ranges in prop::collection::vec(("[a-e]{1,3}", "[a-e]{0,3}"), 0..12),
        keys in prop::collection::vec("[a-e]{1,3}", 20),
    ) {
        let mut set = IntervalSet::default();
        for (start, end) in &ranges {
            set.add(start.as_bytes(), end.as_bytes());
        }
        for key in &keys {
            let is_covered = ranges.iter().any(|(start, end)| {
                if end.is_empty() { key == start } else { key >= start && key < end }
            });
            prop_assert_eq!(set.contains(key.as_bytes()), is_covered, "{} in {:?}", key, ranges);
        }
    }
}

/// A put with `ignore_value` must not follow an unbounded delete of its key. etcd panics when it
/// applies such a transaction (mvcc: "unexpected error during txn with writes").
#[test]
fn txn_validation_rejects_put_that_reuses_value_of_deleted_key() {
    let ignore_value_put = |key: &str| {
        let key = key.to_owned().into();
        let put = pb::PutRequest { key, ignore_value: true, ..Default::default() };
        pb::RequestOp { request: Some(TxnOp::RequestPut(put)) }
    };
    let unbounded_delete = |key| delete_op(key, "\0");
    let duplicate_key_error = Err(InvalidRequestError::DuplicateKey);

    assert_eq!(
        validate_branch(vec![unbounded_delete("b"), ignore_value_put("b")]),
        duplicate_key_error
    );
    assert_eq!(
        validate_branch(vec![unbounded_delete("c"), unbounded_delete("a"), ignore_value_put("b")]),
        duplicate_key_error
    );
    assert_eq!(validate_branch(vec![unbounded_delete("b"), ignore_value_put("a")]), Ok(()));
    assert_eq!(
        validate_branch(vec![ignore_value_put("b"), unbounded_delete("b")]),
        Ok(()),
        "the put runs before the delete"
    );
    assert_eq!(
        validate_branch(vec![unbounded_delete("b"), put_op("b")]),
        Ok(()),
        "a plain put does not need the previous value"
    );

    // The same applies to nested transactions, in both branches.
    assert_eq!(
        validate_branch(vec![unbounded_delete("b"), txn_op(vec![], vec![ignore_value_put("b")])]),
        duplicate_key_error
    );
    assert_eq!(
        validate_branch(vec![txn_op(vec![], vec![unbounded_delete("b")]), ignore_value_put("b")]),
        duplicate_key_error
    );
    assert_eq!(
        validate_branch(vec![
            txn_op(vec![unbounded_delete("b")], vec![]),
            txn_op(vec![ignore_value_put("c")], vec![])
        ]),
        duplicate_key_error
    );
    assert_eq!(
        validate_branch(vec![txn_op(vec![unbounded_delete("b")], vec![ignore_value_put("b")])]),
        Ok(()),
        "only one branch runs"
    );
}
