//! Tests of transaction operation counts, which must match etcd's, and of range size estimates.

use mainstay_mvcc::{MvccOpCounts, MvccStore};
use mainstay_proto::etcdserverpb::RangeRequest;
use mainstay_types::{KeyRange, LeaseId};

use super::support::{new_batch, new_disk, open_store, put_into_batch};

#[test]
fn txn_operation_counts_match_upstream_metrics() {
    let (_, mut store) = open_store(&new_disk(1));
    let mut txn = store.write();
    txn.put(b"key", b"value", LeaseId::NONE);
    let expected_counts = MvccOpCounts { puts: 1, put_bytes: 8, ..MvccOpCounts::default() };
    assert_eq!(txn.end().counts, expected_counts);

    // A delete counts even if no key exists. Reading the previous values counts as a range.
    let mut txn = store.write();
    txn.delete_range(&KeyRange::from_wire("x".into(), "z".into()), true, |_| ()).unwrap();
    let expected_counts =
        MvccOpCounts { ranges: 1, deletes: 1, txns: 1, ..MvccOpCounts::default() };
    assert_eq!(txn.end().counts, expected_counts);

    // The reads of comparisons count as a separate transaction.
    let mut txn = store.write();
    assert!(txn.get(b"none").unwrap().is_none());
    txn.get_revisions(b"key");
    txn.end_comparisons();
    txn.put(b"k", b"v", LeaseId::NONE);
    txn.range(&RangeRequest { key: "k".into(), ..Default::default() }).unwrap();
    let expected_counts =
        MvccOpCounts { ranges: 3, puts: 1, put_bytes: 2, txns: 2, ..MvccOpCounts::default() };
    assert_eq!(txn.end().counts, expected_counts);
}

#[test]
fn range_estimate_uses_sizes_of_requested_keys_at_requested_revision() {
    let (backend, mut store) = open_store(&new_disk(1));
    let mut index = 0;
    let mut put_value = |store: &mut MvccStore, key: String, value_len: usize| {
        index += 1;
        let mut batch = new_batch(index);
        put_into_batch(store, &mut batch, key.as_bytes(), &vec![0; value_len]);
        backend.append(batch);
    };

    // Ten large values sort before many small ones, and are then replaced by small values.
    for n in 0..3_000 {
        put_value(&mut store, format!("b{n}"), 1);
    }
    for n in 0..10 {
        put_value(&mut store, format!("a{n}"), 100_000);
    }
    let view_with_large_values = store.view();
    for n in 0..10 {
        put_value(&mut store, format!("a{n}"), 1);
    }
    let view_with_small_values = store.view();

    let page_request = |revision, limit| RangeRequest {
        key: "a".into(),
        range_end: "c".into(),
        revision,
        limit,
        ..Default::default()
    };
    for limit in [0, 9, 2_500] {
        let estimates = [
            view_with_large_values.estimate_range_memory(&page_request(0, limit)).bytes,
            view_with_small_values
                .estimate_range_memory(&page_request(view_with_large_values.revision(), limit))
                .bytes,
        ];
        assert!(
            estimates.iter().all(|bytes| (900_000..1_200_000).contains(bytes)),
            "{estimates:?}"
        );
        assert!(
            view_with_small_values.estimate_range_memory(&page_request(0, limit)).bytes < 100_000
        );
    }
}
