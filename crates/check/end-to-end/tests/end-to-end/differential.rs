//! Compares Mainstay with upstream on up to 20,000 random operations, and checks that the
//! comparison detects injected differences.

use std::assert_matches;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::differential::{
    DifferentialOp, DifferentialPlan, ImplementationPair, MemberPair, OpGenerator, OpOutcome,
    OpReply, WatchStreamItem, run, shrink,
};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{UpstreamBinary, gate_or_soak, require_upstream_binary};

/// nextest runs this test first and alone, so that the build counts against no other's timeouts.
#[test]
#[ignore = "needs Go"]
fn upstream_binaries_build_and_report_pinned_version() {
    for binary in [UpstreamBinary::Etcd, UpstreamBinary::Etcdctl, UpstreamBinary::Etcdutl] {
        require_upstream_binary(binary);
    }
}

fn assert_matches_upstream(seed: u64, op_count: u64) {
    let plan = DifferentialPlan {
        implementations: ImplementationPair::MAINSTAY_AND_UPSTREAM,
        seed,
        ops: op_count,
        ops_per_episode: 2500,
        pairs: 4,
        shrink_time: Duration::from_secs(60),
    };

    let report = run(plan, |line| eprintln!("{line}"));
    eprintln!("{report}, from seed {seed}");
    eprintln!("{}", report.stats);
    assert!(report.differences.is_empty(), "{}", report.differences.join("\n"));
    assert_eq!(report.ops, op_count, "every operation must get a response");
}

#[test]
#[ignore = "needs upstream etcd"]
fn random_operations_match_upstream_with_fixed_seeds() {
    assert_matches_upstream(1, gate_or_soak(2500, 17_500));
}

#[test]
#[ignore = "needs upstream etcd"]
fn random_operations_match_upstream_with_fresh_seed() {
    let seed = RandomState::new().hash_one(0) >> 16;
    eprintln!("the fresh seed is {seed}");
    assert_matches_upstream(seed, gate_or_soak(1000, 2500));
}

/// Long enough that a failing list of operations is always shrunk to its minimum.
const SHRINK_TIME_LIMIT: Duration = Duration::from_secs(3600);

/// Compares two Mainstay members while `mutation` corrupts the responses of one. Returns the
/// shrunk list of operations that still shows a difference.
fn shrink_with_mutation(
    ops: &[DifferentialOp],
    mutation: fn(&DifferentialOp, &mut OpOutcome),
) -> Vec<DifferentialOp> {
    let pairing = ImplementationPair {
        left: EtcdKind::Mainstay,
        right: EtcdKind::Mainstay,
        mutation: Some(mutation),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("the runtime starts");

    let (minimal_ops, difference) = runtime
        .block_on(shrink(pairing, ops, SHRINK_TIME_LIMIT))
        .expect("both members respond")
        .expect("the difference is detected");
    eprintln!("{} operations: {difference}", minimal_ops.len());
    minimal_ops
}

#[test]
fn differential_run_detects_and_shrinks_wrong_delete_count() {
    let minimal_ops = shrink_with_mutation(&OpGenerator::new(7).take(400), |op, outcome| {
        if let (DifferentialOp::Delete(_), OpReply::Delete(response)) = (op, &mut outcome.reply)
            && response.deleted > 1
        {
            response.deleted -= 1;
        }
    });

    assert!(minimal_ops.len() <= 3, "two puts, or a txn, and a delete: {minimal_ops:?}");
    assert_matches!(minimal_ops.last(), Some(DifferentialOp::Delete(_)));
}

#[test]
fn differential_run_detects_missing_watch_event() {
    let watch_all_request = pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..pb::WatchCreateRequest::default()
    };
    let mut ops = vec![DifferentialOp::Watch(0, watch_all_request)];
    ops.extend(OpGenerator::new(7).take(60));

    let minimal_ops = shrink_with_mutation(&ops, |_, outcome| {
        for ((stream, _), items) in &mut outcome.deliveries {
            let last_event_index =
                items.iter().rposition(|item| matches!(item, WatchStreamItem::Event(_)));
            if let Some(last_event_index) = last_event_index.filter(|_| *stream == 0) {
                items.remove(last_event_index);
            }
        }
    });

    assert!(minimal_ops.len() <= 4, "a write, a watch and a wait suffice: {minimal_ops:?}");
    assert!(minimal_ops.iter().any(|op| matches!(op, DifferentialOp::Watch(..))));
}

#[test]
fn differential_run_finds_no_difference_between_identical_members() {
    let pairing =
        ImplementationPair { left: EtcdKind::Mainstay, right: EtcdKind::Mainstay, mutation: None };
    let ops = OpGenerator::new(7).take(400);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("the runtime starts");
    let members = MemberPair::start(pairing);

    let episode_result = runtime.block_on(members.run(&ops)).expect("both members respond");
    assert!(episode_result.difference.is_none());
}
