//! Simulated clusters: three hosts, an API, etcd, two controllers and an agent on each host.
//!
//! Agents and controllers act on stale or incomplete observations, and may crash between two steps.
//! The safety rules of `docs/kubernetes/operator.md` are checked after each step. A planted bug
//! falsifies the observation, which has the same effect as a missing check.
//!
//! `SEEDS=100000 cargo test -p mainstay-operator-plan --test simulation rules` runs more clusters,
//! and `TRACE=1 SEED=7 SEEDS=1` prints the history of one.

#![expect(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a broken simulation has to panic, and prints its history on request"
)]

mod actors;
mod cluster;
mod faults;

use anyhow::anyhow;
use mainstay_testing::gate_or_soak;

use std::collections::BTreeSet;

use cluster::{ClusterSimulation, PlantedBug};

/// Number of steps during which faults are injected.
const FAULT_STEPS: usize = 220;
/// Number of fault-free rounds within which the cluster must converge.
const RECOVERY_ROUNDS_MAX: usize = 900;
/// Seeds that are a multiple of this also check that the cluster converges.
const LIVENESS_SEED_INTERVAL: u64 = 10;
/// Seeds that are a multiple of this run a warm-up phase before the faults.
const WARM_UP_SEED_INTERVAL: u64 = 3;

fn run_simulation(seed: u64, bug: Option<PlantedBug>) -> anyhow::Result<()> {
    let mut simulation = ClusterSimulation::new(seed, bug);
    if seed.is_multiple_of(WARM_UP_SEED_INTERVAL) {
        simulation.warm_up()?;
    }
    for _ in 0..FAULT_STEPS {
        simulation.run_chaos_step()?;
    }

    // Convergence takes ten times as long as the fault phase, so only some seeds check it.
    if !seed.is_multiple_of(LIVENESS_SEED_INTERVAL) {
        return Ok(());
    }

    simulation.repair_hosts();
    for round in 0..RECOVERY_ROUNDS_MAX {
        simulation.run_recovery_round(round)?;
        if round % 10 == 9
            && simulation.rounds_with_api > 50
            && simulation.describe_pending_work().is_none()
        {
            return Ok(());
        }
    }
    Err(anyhow!("liveness: {}", simulation.describe_pending_work().unwrap_or_default()))
}

#[test]
fn operator_safety_rules_hold_in_simulated_clusters() {
    let seed_count = std::env::var("SEEDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(gate_or_soak(500, 2000));
    let first_seed = std::env::var("SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(0);

    let describe_failure =
        |seed| run_simulation(seed, None).err().map(|error| format!("seed {seed}: {error}"));
    let failures: Vec<String> =
        (first_seed..first_seed + seed_count).filter_map(describe_failure).take(10).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn operator_simulation_detects_every_planted_bug() {
    let mut missed_bugs = BTreeSet::new();
    for (bug, rule) in PlantedBug::ALL {
        let violation = (0..3000).find_map(|seed| {
            let error = run_simulation(seed, Some(bug)).err()?.to_string();
            error.starts_with(rule).then_some(error)
        });
        if violation.is_none() {
            missed_bugs.insert(format!("{bug:?}: {rule}"));
        }
    }

    assert!(missed_bugs.is_empty(), "not caught: {missed_bugs:?}");
}
