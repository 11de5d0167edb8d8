//! `kill --times N --seed S [--real]`: kills a member N times under load, and checks after each
//! restart that no acknowledged operation was lost.

use std::io::Write as _;
use std::time::Instant;

use clap::Parser;
use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory, run_crash_loop};
use mainstay_types::SplitMix64;

/// Upper limit of the random number of acknowledgements before a kill.
const OPS_PER_RUN_MAX: usize = 3_000;

/// Kills a member under load, and checks that it keeps what it has acknowledged.
#[derive(Parser)]
#[command(name = "kill")]
struct KillArgs {
    /// Number of kills.
    #[arg(long, default_value_t = 100)]
    times: u64,
    /// Seed of the load.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Kill upstream etcd instead of Mainstay.
    #[arg(long)]
    real: bool,
}

fn main() -> anyhow::Result<()> {
    mainstay_testing::enable_soak();
    let KillArgs { times, seed, real: use_upstream } = KillArgs::parse();
    let kind = if use_upstream { EtcdKind::Upstream } else { EtcdKind::Mainstay };
    let directory = TestDirectory::new("kill-long");
    let spec =
        LaunchSpec::new(kind, &directory.path().join("m.etcd")).flag("--snapshot-count=1000");

    let mut rng = SplitMix64::new(seed);
    let write_counts = (0..times).map(|_| 1 + rng.index(OPS_PER_RUN_MAX));
    let start = Instant::now();
    let acknowledged = run_crash_loop(seed, &spec, write_counts);
    writeln!(
        std::io::stdout(),
        "seed {seed}: {acknowledged} writes survived {times} kills in {:?}",
        start.elapsed()
    )?;
    Ok(())
}
