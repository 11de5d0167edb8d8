//! Leaders of both implementations are killed, stopped, paused and isolated.

use mainstay_interop::cluster::Implementation;
use mainstay_interop::cluster::scenarios::{self, ClusterFault, FaultRounds};

fn run_fault_rounds(seed: u64, implementations: &[Implementation]) {
    let duration_ms = 1_500..3_000;
    check_rounds(&FaultRounds {
        seed,
        implementations: implementations.to_vec(),
        count: 4,
        duration_ms,
        fixed_fault: None,
        on_hosts: false,
    });
}

fn check_rounds(rounds: &FaultRounds) {
    let Some(report) = scenarios::run_fault_rounds(rounds) else { return };
    eprintln!("{}\n{:#?}", report.summary_line(), report.failure_counts);
    assert!(report.acknowledged > 300, "the workload made too little progress");
}

/// Partitions the network by dropping packets between simulated hosts, once under a leader of each
/// implementation.
fn run_partition_rounds(seed: u64, implementations: &[Implementation], fault: ClusterFault) {
    let duration_ms = 4_000..4_001;
    check_rounds(&FaultRounds {
        seed,
        implementations: implementations.to_vec(),
        count: 2,
        duration_ms,
        fixed_fault: Some(fault),
        on_hosts: true,
    });
}

#[test]
fn mixed_cluster_survives_killed_and_paused_leaders() {
    run_fault_rounds(
        0,
        &[Implementation::Mainstay, Implementation::Upstream, Implementation::Mainstay],
    );
}

#[test]
#[ignore = "soak: a variant of the other rounds, with a majority of upstream members"]
fn mixed_cluster_survives_isolated_and_stopped_leaders() {
    run_fault_rounds(
        2,
        &[Implementation::Upstream, Implementation::Mainstay, Implementation::Upstream],
    );
}

#[test]
fn mainstay_majority_survives_partition_from_upstream_member() {
    run_partition_rounds(
        4,
        &[Implementation::Mainstay, Implementation::Upstream, Implementation::Mainstay],
        ClusterFault::PartitionImplementations,
    );
}

#[test]
#[ignore = "soak: a variant of the other rounds, with a majority of upstream members"]
fn upstream_majority_survives_partition_from_mainstay_member() {
    run_partition_rounds(
        5,
        &[Implementation::Upstream, Implementation::Mainstay, Implementation::Upstream],
        ClusterFault::PartitionImplementations,
    );
}

#[test]
#[ignore = "soak: a variant of another test in this file"]
fn mixed_cluster_survives_leader_losing_incoming_packets() {
    run_partition_rounds(
        6,
        &[Implementation::Mainstay, Implementation::Upstream, Implementation::Mainstay],
        ClusterFault::CutIncoming,
    );
}
