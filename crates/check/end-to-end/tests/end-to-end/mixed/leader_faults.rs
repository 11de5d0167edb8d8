//! Leaders of both implementations are killed, stopped, paused and isolated.

use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::cluster::scenarios::{self, ClusterFault, FaultRounds};

fn check_survives_leader_faults(seed: u64, kinds: &[EtcdKind]) {
    let duration_ms = 1_500..3_000;
    run_faults_and_check_progress(&FaultRounds {
        seed,
        kinds: kinds.to_vec(),
        count: 4,
        duration_ms,
        fixed_fault: None,
        on_hosts: false,
    });
}

fn run_faults_and_check_progress(rounds: &FaultRounds) {
    let report = scenarios::run_fault_rounds(rounds);
    eprintln!("{report:#?}");
    assert!(report.acknowledged > 300, "the workload made too little progress");
}

/// Partitions the network by dropping packets between simulated hosts, once under a leader of each
/// implementation.
fn check_survives_partitions(seed: u64, kinds: &[EtcdKind], fault: ClusterFault) {
    let duration_ms = 4_000..4_001;
    run_faults_and_check_progress(&FaultRounds {
        seed,
        kinds: kinds.to_vec(),
        count: 2,
        duration_ms,
        fixed_fault: Some(fault),
        on_hosts: true,
    });
}

#[test]
#[ignore = "needs upstream etcd"]
fn mixed_cluster_survives_killed_and_paused_leaders() {
    check_survives_leader_faults(0, &[EtcdKind::Mainstay, EtcdKind::Upstream, EtcdKind::Mainstay]);
}

#[test]
#[ignore = "soak: a variant of the other rounds, with a majority of upstream members"]
fn soak_mixed_cluster_survives_isolated_and_stopped_leaders() {
    check_survives_leader_faults(2, &[EtcdKind::Upstream, EtcdKind::Mainstay, EtcdKind::Upstream]);
}

#[test]
#[ignore = "needs root and upstream etcd"]
fn mainstay_majority_survives_partition_from_upstream_member() {
    check_survives_partitions(
        4,
        &[EtcdKind::Mainstay, EtcdKind::Upstream, EtcdKind::Mainstay],
        ClusterFault::PartitionImplementations,
    );
}

#[test]
#[ignore = "soak: a variant of the other rounds, with a majority of upstream members"]
fn soak_upstream_majority_survives_partition_from_mainstay_member() {
    check_survives_partitions(
        5,
        &[EtcdKind::Upstream, EtcdKind::Mainstay, EtcdKind::Upstream],
        ClusterFault::PartitionImplementations,
    );
}

#[test]
#[ignore = "soak: a variant of another test in this file"]
fn soak_mixed_cluster_survives_leader_losing_incoming_packets() {
    check_survives_partitions(
        6,
        &[EtcdKind::Mainstay, EtcdKind::Upstream, EtcdKind::Mainstay],
        ClusterFault::CutIncoming,
    );
}
