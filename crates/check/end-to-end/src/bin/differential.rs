//! `differential --ops N --seed S [--pairs P] [--episode E] [--shrink SECONDS]`
//!
//! Sends the same random operations to Mainstay and upstream etcd and compares the replies. The run
//! stops after N operations or at the first difference. Several pairs of members run concurrently.
//!
//! Upstream etcd is built with Go. The exit code is 1 if a difference was found.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use mainstay_end_to_end::differential::{DifferentialPlan, ImplementationPair, run};

/// Compares the responses of Mainstay and upstream etcd to random operations.
#[derive(Parser)]
#[command(name = "differential")]
struct DifferentialArgs {
    /// Number of operations.
    #[arg(long, default_value_t = 100_000)]
    ops: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of pairs of servers that run concurrently.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..))]
    pairs: u64,
    /// Number of operations for each seed.
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u64).range(1..))]
    episode: u64,
    /// Time limit for finding a shorter sequence that reproduces a difference.
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    shrink: u64,
}

fn main() -> ExitCode {
    mainstay_testing::enable_soak();
    let DifferentialArgs { ops, seed, pairs, episode, shrink } = DifferentialArgs::parse();
    let implementations = ImplementationPair::MAINSTAY_AND_UPSTREAM;
    let shrink_time = Duration::from_secs(shrink);
    let plan = DifferentialPlan {
        implementations,
        seed,
        ops,
        ops_per_episode: episode,
        pairs,
        shrink_time,
    };

    let report = run(plan, print_line);

    print_line(&report.stats.to_string());
    let last_seed = plan.seed.wrapping_add(report.seeds.saturating_sub(1));
    print_line(&format!(
        "{report}; seeds {}..={last_seed}, {} each",
        plan.seed, plan.ops_per_episode
    ));
    if report.differences.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_line(line: &str) {
    // Unlike `println!`, do not panic if standard output is closed.
    let _ = writeln!(std::io::stdout().lock(), "{line}");
}
