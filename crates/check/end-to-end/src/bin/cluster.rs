//! `cluster`: runs a mixed cluster of Mainstay and upstream etcd under load.
//!
//! The `roll` scenario replaces the members one by one and then rolls them back. The `rounds`
//! scenario repeatedly injects a fault into the leader. The seed selects the mix of
//! implementations and, unless `--fault` is given, the faults.

use std::io::Write as _;
use std::time::Instant;

use clap::{Parser, ValueEnum};
use mainstay_end_to_end::cluster::scenarios::{self, FaultRounds};
use mainstay_end_to_end::load::LoadReport;
use mainstay_end_to_end::{EtcdKind, UpstreamVersion};

/// Default range for the duration of a pause or a partition, in milliseconds.
const FAULT_DURATION_MS: std::ops::Range<u64> = 3_000..10_000;

/// Runs a mixed cluster of Mainstay and upstream etcd under load.
#[derive(Parser)]
#[command(name = "cluster")]
struct ClusterArgs {
    /// Scenario to run.
    scenario: Scenario,
    /// Seed that selects the mix of implementations and the faults.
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
enum Scenario {
    Roll,
    Rounds,
}

fn main() -> anyhow::Result<()> {
    mainstay_testing::enable_soak();
    let args = ClusterArgs::parse();
    let fault_rounds = FaultRounds {
        seed: args.seed,
        kinds: alternate_kinds(args.seed, args.size),
        count: args.times,
        duration_ms: args
            .lasts
            .map_or(FAULT_DURATION_MS, |duration_ms| duration_ms..duration_ms + 1),
        fixed_fault: args.fault.map(|name| name.parse()).transpose()?,
        on_hosts: args.hosts,
    };

    let start = Instant::now();
    let report = match args.scenario {
        Scenario::Roll => scenarios::run_rolling_swap(
            UpstreamVersion::from_env(),
            args.seed,
            args.size,
            args.writes,
        ),
        Scenario::Rounds => scenarios::run_fault_rounds(&fault_rounds),
    };
    print_report(args.scenario, args.seed, &start, &report)
}

/// Assigns the two implementations to the members in turn. The seed decides which comes first.
fn alternate_kinds(seed: u64, size: usize) -> Vec<EtcdKind> {
    let is_mainstay = |member: usize| (member as u64 + seed).is_multiple_of(2);
    (0..size)
        .map(|member| if is_mainstay(member) { EtcdKind::Mainstay } else { EtcdKind::Upstream })
        .collect()
}

fn print_report(
    scenario: Scenario,
    seed: u64,
    start: &Instant,
    report: &LoadReport,
) -> anyhow::Result<()> {
    writeln!(std::io::stdout(), "{scenario:?}, seed {seed}, {:?}: {report:#?}", start.elapsed())?;
    Ok(())
}
