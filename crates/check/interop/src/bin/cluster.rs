//! `cluster SCENE --seed S [--times N] [--writes N] [--size N] [--fault NAME] [--lasts MS] [--hosts
//! yes]`: runs a mixed cluster of Mainstay and the real etcd under load.
//!
//! The scene `roll` replaces the members one by one, and back. The scene `rounds` injects N faults
//! of leaders. Each seed has its own mix of implementations and its own faults, or only the named
//! one. With `--hosts yes`, each member has a network namespace, which requires root.

use std::error::Error;
use std::io::Write as _;
use std::time::Instant;

use mainstay_interop::cluster::scenarios::{self, Rounds};
use mainstay_interop::cluster::{Implementation, Report};

/// Duration of a pause or an isolation, in milliseconds.
const FAULT_DURATION: std::ops::Range<u64> = 3_000..10_000;

fn main() -> Result<(), Box<dyn Error>> {
    mainstay_testing::enable_soak();
    let mut args = std::env::args().skip(1);
    let name = args.next().unwrap_or_default();
    let (mut writes, mut size) = (1_000, 3);
    let mut plan = Rounds {
        seed: 1,
        implementations: Vec::new(),
        count: 20,
        duration: FAULT_DURATION,
        only: None,
        on_hosts: false,
    };
    while let Some(arg) = args.next() {
        let value = args.next().unwrap_or_default();
        match arg.as_str() {
            "--seed" => plan.seed = value.parse()?,
            "--times" => plan.count = value.parse()?,
            "--writes" => writes = value.parse()?,
            "--size" => size = value.parse()?,
            "--fault" => plan.only = Some(value.parse()?),
            "--lasts" => plan.duration = value.parse()?..value.parse::<u64>()? + 1,
            "--hosts" => plan.on_hosts = value == "yes",
            other => return Err(format!("{other} is no option").into()),
        }
    }
    let seed = plan.seed;
    plan.implementations = implementations(seed, size);
    let begun = Instant::now();
    let judged = match name.as_str() {
        "roll" => scenarios::roll(seed, size, writes),
        "rounds" => scenarios::rounds(&plan),
        other => return Err(format!("{other:?}: roll or rounds").into()),
    };
    let report = judged.ok_or("a peer is missing")?;
    print_report(&name, seed, &begun, &report)?;
    Ok(())
}

/// Returns a mix of implementations that depends on the seed, with at least one of each.
fn implementations(seed: u64, size: usize) -> Vec<Implementation> {
    let ours = |n: usize| (n as u64 + seed).is_multiple_of(2);
    (0..size).map(|n| if ours(n) { Implementation::Ours } else { Implementation::Go }).collect()
}

fn print_report(
    name: &str,
    seed: u64,
    begun: &Instant,
    report: &Report,
) -> Result<(), Box<dyn Error>> {
    let mut out = std::io::stdout();
    for (words, count) in &report.failure_texts {
        writeln!(out, "{count:8} {words}")?;
    }
    writeln!(out, "{name}, seed {seed}, {:?}: {}", begun.elapsed(), report.line())?;
    Ok(())
}
