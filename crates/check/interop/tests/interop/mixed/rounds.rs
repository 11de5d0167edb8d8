//! Leaders of both implementations are killed, stopped, paused and isolated.

use mainstay_interop::cluster::Implementation;
use mainstay_interop::cluster::scenarios::{self, Fault, Rounds};

fn run_fault_rounds(seed: u64, implementations: &[Implementation]) {
    let duration_ms = 1_500..3_000;
    check_rounds(&Rounds {
        seed,
        implementations: implementations.to_vec(),
        count: 4,
        duration: duration_ms,
        only: None,
        on_hosts: false,
    });
}

fn check_rounds(rounds: &Rounds) {
    let Some(report) = scenarios::rounds(rounds) else { return };
    eprintln!("{}\n{:#?}", report.line(), report.failure_texts);
    assert!(report.acknowledged > 300, "the workload made too little progress");
}

/// Partitions the network by dropping packets between simulated hosts, once under a leader of each
/// implementation.
fn run_partition_rounds(seed: u64, implementations: &[Implementation], fault: Fault) {
    let duration_ms = 4_000..4_001;
    check_rounds(&Rounds {
        seed,
        implementations: implementations.to_vec(),
        count: 2,
        duration: duration_ms,
        only: Some(fault),
        on_hosts: true,
    });
}

#[test]
fn mixed_cluster_survives_killed_and_paused_leaders() {
    run_fault_rounds(0, &[Implementation::Ours, Implementation::Go, Implementation::Ours]);
}

#[test]
#[ignore = "soak: a variant of the other rounds, with a majority of upstream members"]
fn mixed_cluster_survives_isolated_and_stopped_leaders() {
    run_fault_rounds(2, &[Implementation::Go, Implementation::Ours, Implementation::Go]);
}

#[test]
fn mainstay_majority_survives_partition_from_upstream_member() {
    run_partition_rounds(
        4,
        &[Implementation::Ours, Implementation::Go, Implementation::Ours],
        Fault::PartitionImplementations,
    );
}

#[test]
#[ignore = "soak: a variant of the other rounds, with a majority of upstream members"]
fn upstream_majority_survives_partition_from_mainstay_member() {
    run_partition_rounds(
        5,
        &[Implementation::Go, Implementation::Ours, Implementation::Go],
        Fault::PartitionImplementations,
    );
}

#[test]
#[ignore = "soak: a variant of another test in this file"]
fn mixed_cluster_survives_leader_losing_incoming_packets() {
    run_partition_rounds(
        6,
        &[Implementation::Ours, Implementation::Go, Implementation::Ours],
        Fault::CutIncoming,
    );
}
