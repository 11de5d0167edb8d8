//! `cluster`: runs a mixed cluster of Mainstay and the real etcd under load.
//!
//! The scene `roll` replaces the members one by one, and back. The scene `rounds` injects N faults
//! of leaders. Each seed has its own mix of implementations and its own faults, or only the named
//! one.

use std::io::Write as _;
use std::time::Instant;

use anyhow::Context as _;
use clap::{Parser, ValueEnum};
use mainstay_interop::cluster::scenarios::{self, Rounds};
use mainstay_interop::cluster::{Implementation, Report};

/// Duration of a pause or an isolation, in milliseconds.
const FAULT_DURATION: std::ops::Range<u64> = 3_000..10_000;

/// Runs a mixed cluster of Mainstay and the real etcd under load.
#[derive(Parser)]
#[command(name = "cluster")]
struct Flags {
    /// What happens to the cluster.
    scene: Scene,
    /// Seed of the mix of implementations, and of the faults.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of faults.
    #[arg(long, default_value_t = 20)]
    times: usize,
    /// Number of writes between two steps of `roll`.
    #[arg(long, default_value_t = 1_000)]
    writes: usize,
    /// Number of members.
    #[arg(long, default_value_t = 3)]
    size: usize,
    /// Inject only this fault.
    #[arg(long, value_name = "NAME")]
    fault: Option<String>,
    /// Duration of each pause or isolation, in milliseconds.
    #[arg(long, value_name = "MS")]
    lasts: Option<u64>,
    /// Give each member a network namespace, which requires root.
    #[arg(long)]
    hosts: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Scene {
    Roll,
    Rounds,
}

fn main() -> anyhow::Result<()> {
    mainstay_testing::enable_soak();
    let Flags { scene, seed, times, writes, size, fault, lasts, hosts } = Flags::parse();
    let plan = Rounds {
        seed,
        implementations: implementations(seed, size),
        count: times,
        duration: lasts.map_or(FAULT_DURATION, |lasts| lasts..lasts + 1),
        only: fault.map(|name| name.parse()).transpose()?,
        on_hosts: hosts,
    };
    let begun = Instant::now();
    let judged = match scene {
        Scene::Roll => scenarios::roll(seed, size, writes),
        Scene::Rounds => scenarios::rounds(&plan),
    };
    print_report(scene, seed, &begun, &judged.context("a peer is missing")?)
}

/// Returns a mix of implementations that depends on the seed, with at least one of each.
fn implementations(seed: u64, size: usize) -> Vec<Implementation> {
    let ours = |n: usize| (n as u64 + seed).is_multiple_of(2);
    (0..size).map(|n| if ours(n) { Implementation::Ours } else { Implementation::Go }).collect()
}

fn print_report(scene: Scene, seed: u64, begun: &Instant, report: &Report) -> anyhow::Result<()> {
    let mut out = std::io::stdout();
    for (words, count) in &report.failure_texts {
        writeln!(out, "{count:8} {words}")?;
    }
    writeln!(out, "{scene:?}, seed {seed}, {:?}: {}", begun.elapsed(), report.line())?;
    Ok(())
}
