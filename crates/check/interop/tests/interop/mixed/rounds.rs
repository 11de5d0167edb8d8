//! Leaders of both implementations are killed, stopped, paused and isolated.

use mainstay_interop::cluster::Implementation;
use mainstay_interop::cluster::scenarios::{self, Fault, Rounds};

fn run_rounds(seed: u64, makes: &[Implementation]) {
    let lasts = 1_500..3_000;
    let makes = makes.to_vec();
    run(&Rounds {
        seed,
        implementations: makes,
        count: 4,
        duration: lasts,
        only: None,
        on_hosts: false,
    });
}

fn run(rounds: &Rounds) {
    let Some(report) = scenarios::rounds(rounds) else { return };
    eprintln!("{}\n{:#?}", report.line(), report.failure_texts);
    assert!(report.acknowledged > 300, "nothing was proved");
}

/// Runs a partition on simulated hosts, where packets are lost, for one leader of each
/// implementation.
fn partition(seed: u64, makes: &[Implementation], fault: Fault) {
    let lasts = 4_000..4_001;
    let only = Some(fault);
    run(&Rounds {
        seed,
        implementations: makes.to_vec(),
        count: 2,
        duration: lasts,
        only,
        on_hosts: true,
    });
}

#[test]
fn leaders_die_and_sleep() {
    run_rounds(0, &[Implementation::Ours, Implementation::Go, Implementation::Ours]);
}

#[test]
#[ignore = "soak: a variant of the other rounds, with a majority of upstream members"]
fn leaders_are_cut_off() {
    run_rounds(2, &[Implementation::Go, Implementation::Ours, Implementation::Go]);
}

#[test]
fn a_partition_between_the_makes_with_most_of_ours() {
    partition(
        4,
        &[Implementation::Ours, Implementation::Go, Implementation::Ours],
        Fault::PartitionImplementations,
    );
}

#[test]
#[ignore = "soak: a variant of the other rounds, with a majority of upstream members"]
fn a_partition_between_the_makes_with_most_of_theirs() {
    partition(
        5,
        &[Implementation::Go, Implementation::Ours, Implementation::Go],
        Fault::PartitionImplementations,
    );
}

#[test]
#[ignore = "soak: a variant of another test of this file"]
fn leaders_that_hear_nobody() {
    partition(
        6,
        &[Implementation::Ours, Implementation::Go, Implementation::Ours],
        Fault::CutIncoming,
    );
}
