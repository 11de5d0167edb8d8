//! Operations of a transaction are counted like in etcd, and responses are estimated.

use mainstay_mvcc::Counts;
use mainstay_proto::etcdserverpb::RangeRequest;
use mainstay_types::{KeyRange, LeaseId};

use super::support::{batch, disk, open, put_into};

#[test]
fn operations_are_counted_and_several_are_a_transaction() {
    let (_, mut store) = open(&disk(1));
    let mut txn = store.write();
    txn.put(b"key", b"value", LeaseId::NONE);
    let one = Counts { puts: 1, put_bytes: 8, ..Counts::default() };
    assert_eq!(txn.end().counts, one);

    // A delete counts even if no key exists. Reading the previous values is a range.
    let mut txn = store.write();
    txn.delete_range(&KeyRange::from_wire("x".into(), "z".into()), true).unwrap();
    let counts = Counts { ranges: 1, deletes: 1, txns: 1, ..Counts::default() };
    assert_eq!(txn.end().counts, counts);

    // The reads of comparisons count as a separate transaction.
    let mut txn = store.write();
    assert!(txn.get(b"none").unwrap().is_none());
    txn.get_revisions(b"key");
    txn.end_comparisons();
    txn.put(b"k", b"v", LeaseId::NONE);
    txn.range(&RangeRequest { key: "k".into(), ..Default::default() }).unwrap();
    let counts = Counts { ranges: 3, puts: 1, put_bytes: 2, txns: 2, ..Counts::default() };
    assert_eq!(txn.end().counts, counts);
}

#[test]
fn the_estimate_of_a_page_has_the_sizes_of_its_own_keys_at_its_revision() {
    let (backend, mut store) = open(&disk(1));
    let mut index = 0;
    let mut put = |key: String, bytes: usize| {
        index += 1;
        let mut rows = batch(index);
        put_into(&mut store, &mut rows, key.as_bytes(), &vec![0; bytes]);
        backend.append(rows);
        store.view()
    };
    (0..3_000).for_each(|n| drop(put(format!("b{n}"), 1)));
    let large = (0..10).map(|n| put(format!("a{n}"), 100_000)).last().unwrap();
    let shrunk = (0..10).map(|n| put(format!("a{n}"), 1)).last().unwrap();
    let page = |revision, limit| RangeRequest {
        key: "a".into(),
        range_end: "c".into(),
        revision,
        limit,
        ..Default::default()
    };
    for limit in [0, 9, 2_500] {
        let estimates = [
            large.estimate(&page(0, limit)).bytes,
            shrunk.estimate(&page(large.revision(), limit)).bytes,
        ];
        assert!(
            estimates.iter().all(|bytes| (900_000..1_200_000).contains(bytes)),
            "{estimates:?}"
        );
        assert!(shrunk.estimate(&page(0, limit)).bytes < 100_000);
    }
}
