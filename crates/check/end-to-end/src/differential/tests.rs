//! Tests that the comparison reports genuine differences and accepts only the known ones.

use mainstay_proto::{etcdserverpb as pb, mvccpb};

use super::*;

fn find_difference(
    op: &DifferentialOp,
    mainstay: OpOutcome,
    upstream: OpOutcome,
) -> Option<Box<ReplyDifference>> {
    compare_outcomes(op, mainstay, upstream, &mut DifferentialStats::default()).err()
}

fn outcome_with_reply(reply: OpReply) -> OpOutcome {
    OpOutcome { reply, deliveries: WatchDeliveries::new(), current_revision: 5 }
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { cluster_id: 1, member_id: 2, revision, raft_term: 2 })
}

#[test]
fn generated_ops_are_determined_by_seed() {
    let generate_ops = |seed| OpGenerator::new(seed).take(500);
    assert_eq!(generate_ops(1), generate_ops(1));
    assert_ne!(generate_ops(1), generate_ops(2));
}

#[test]
fn comparison_ignores_member_id_but_not_header_revision() {
    let op = DifferentialOp::Put(pb::PutRequest::default());
    let put_outcome = |revision, member_id| {
        let mut header = header(revision).expect("the fixture has a header");
        header.member_id = member_id;
        outcome_with_reply(OpReply::Put(pb::PutResponse { header: Some(header), prev_kv: None }))
    };

    assert!(find_difference(&op, put_outcome(7, 3), put_outcome(7, 4)).is_none());
    assert!(
        find_difference(&op, put_outcome(7, 3), put_outcome(7, 0)).is_some(),
        "a missing member ID is a difference"
    );

    let difference =
        find_difference(&op, put_outcome(7, 3), put_outcome(8, 3)).expect("the revisions differ");
    let [mainstay_line, upstream_line] = &difference.lines[..] else { panic!("{difference}") };
    assert!(mainstay_line.ends_with("header.ResponseHeader: revision: 7"), "{difference}");
    assert!(upstream_line.ends_with("header.ResponseHeader: revision: 8"), "{difference}");
}

#[test]
fn comparison_of_error_messages_is_case_sensitive() {
    let op = DifferentialOp::Leases;
    let error_outcome = |message: &str| {
        outcome_with_reply(OpReply::Failed { code: 5, message: message.to_owned() })
    };
    assert!(find_difference(&op, error_outcome("not found"), error_outcome("not Found")).is_some());
}

/// Go's sort is stable only up to 12 elements, so beyond that upstream orders ties arbitrarily.
#[test]
fn comparison_ignores_order_of_ties_in_large_sorted_ranges() {
    let kv = |key: &'static str, version| mvccpb::KeyValue {
        key: key.into(),
        version,
        ..mvccpb::KeyValue::default()
    };
    let range_outcome = |kvs: &[mvccpb::KeyValue], count| {
        let kvs = kvs.to_vec();
        outcome_with_reply(OpReply::Range(pb::RangeResponse {
            header: header(5),
            kvs,
            more: false,
            count,
        }))
    };
    let ordered_kvs = [kv("a", 1), kv("b", 1), kv("c", 2)];
    let swapped_kvs = [kv("b", 1), kv("a", 1), kv("c", 2)];

    let mut request = pb::RangeRequest { sort_target: 1, sort_order: 1, ..Default::default() };
    let op = DifferentialOp::Range(request.clone());
    assert!(
        find_difference(&op, range_outcome(&ordered_kvs, 13), range_outcome(&swapped_kvs, 13))
            .is_none()
    );
    assert!(
        find_difference(&op, range_outcome(&ordered_kvs, 12), range_outcome(&swapped_kvs, 12))
            .is_some()
    );

    request.sort_target = 0;
    assert!(
        find_difference(
            &DifferentialOp::Range(request),
            range_outcome(&ordered_kvs, 13),
            range_outcome(&swapped_kvs, 13)
        )
        .is_some()
    );
}

#[test]
fn comparison_accepts_missing_lease_only_in_upstream_keys_only_range() {
    let outcome_with_lease = |lease| {
        let kvs = vec![mvccpb::KeyValue { lease, ..Default::default() }];
        outcome_with_reply(OpReply::Range(pb::RangeResponse { kvs, ..Default::default() }))
    };
    let keys_only =
        DifferentialOp::Range(pb::RangeRequest { keys_only: true, ..Default::default() });
    let with_values = DifferentialOp::Range(pb::RangeRequest::default());

    assert!(find_difference(&keys_only, outcome_with_lease(7), outcome_with_lease(0)).is_none());
    assert!(find_difference(&keys_only, outcome_with_lease(0), outcome_with_lease(7)).is_some());
    assert!(find_difference(&with_values, outcome_with_lease(7), outcome_with_lease(0)).is_some());
}

#[test]
fn comparison_reports_hash_kv_mismatch_at_compact_revision() {
    let op = DifferentialOp::HashKv(pb::HashKvRequest { revision: 4 });
    let hash_outcome = |hash, compact_revision| {
        let header = header(5);
        outcome_with_reply(OpReply::HashKv(pb::HashKvResponse {
            header,
            hash,
            compact_revision,
            hash_revision: 0,
        }))
    };

    assert!(find_difference(&op, hash_outcome(7, 4), hash_outcome(8, -1)).is_some());
    assert!(find_difference(&op, hash_outcome(7, 4), hash_outcome(8, 4)).is_some());
    assert!(find_difference(&op, hash_outcome(7, 4), hash_outcome(7, 4)).is_none());
}

#[test]
fn known_differences_have_unique_names_and_nontrivial_reasons() {
    let mut names: Vec<_> = KNOWN_DIFFERENCES.iter().map(|difference| difference.name).collect();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), KNOWN_DIFFERENCES.len());
    assert!(KNOWN_DIFFERENCES.iter().all(|difference| difference.reason.len() > 20));
}
