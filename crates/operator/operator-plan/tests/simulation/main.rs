//! Simulated clusters: three hosts, an API, etcd, two controllers and an agent on each host.
//!
//! Agents and controllers act on views that are late or incomplete, and may crash between two
//! steps. The rules of `docs/operator.md` are checked after each step. A planted bug is a lie in the
//! view: it has the effect of a missing check.
//!
//! `SEEDS=100000 cargo test -p mainstay-operator-plan --test simulation rules` runs more clusters, and
//! `TRACE=1 SEED=7 SEEDS=1` prints the history of one.

#![expect(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a broken simulation has to panic, and prints its history on request"
)]

mod actors;
mod humans;
mod world;

use anyhow::anyhow;
use mainstay_testing::gate_or_soak;

use std::collections::BTreeSet;

use world::{Bug, World};

/// Steps with faults, and rounds without them in which the cluster has to come to rest.
const CHAOS: usize = 220;
const CALM: usize = 900;
const LIVE_ONE_IN: u64 = 10;
const WARM_ONE_IN: u64 = 3;

fn run(seed: u64, bug: Option<Bug>) -> anyhow::Result<()> {
    let mut world = World::new(seed, bug);
    if seed.is_multiple_of(WARM_ONE_IN) {
        world.warm_up()?;
    }
    for _ in 0..CHAOS {
        world.chaos()?;
    }
    // Coming to rest takes ten times as long as the faults, so not every cluster is asked to.
    if !seed.is_multiple_of(LIVE_ONE_IN) {
        return Ok(());
    }
    world.repair();
    for round in 0..CALM {
        world.calm(round)?;
        if round % 10 == 9 && world.rounds_with_api > 50 && world.unrest().is_none() {
            return Ok(());
        }
    }
    Err(anyhow!("liveness: {}", world.unrest().unwrap_or_default()))
}

#[test]
fn rules_hold_in_simulated_clusters() {
    let seeds = std::env::var("SEEDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(gate_or_soak(500, 2000));
    let first = std::env::var("SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(0);
    let failed = |seed| run(seed, None).err().map(|why| format!("seed {seed}: {why}"));
    let failures: Vec<String> = (first..first + seeds).filter_map(failed).take(10).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn planted_bugs_are_caught() {
    let mut missed = BTreeSet::new();
    for (bug, rule) in Bug::ALL {
        let caught = (0..3000).find_map(|seed| {
            let why = run(seed, Some(bug)).err()?.to_string();
            why.starts_with(rule).then_some(why)
        });
        if caught.is_none() {
            missed.insert(format!("{bug:?}: {rule}"));
        }
    }
    assert!(missed.is_empty(), "not caught: {missed:?}");
}
