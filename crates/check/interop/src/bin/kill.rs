//! `kill --times N --seed S [--real]`: kills a member N times under load, and checks after each
//! restart that no acknowledged operation was lost.

use std::io::Write as _;
use std::time::Instant;

use clap::Parser;
use mainstay_interop::{CrashLoop, EtcdKind, LaunchSpec, TestDirectory};

/// Upper limit of the random number of acknowledgements before a kill.
const OPS_PER_RUN_MAX: u64 = 3_000;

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
    let mut crash_loop = CrashLoop::new(seed, spec);

    let start = Instant::now();
    let mut stdout = std::io::stdout();
    for kill_index in 0..times {
        let op_count =
            1 + (kill_index.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ seed) % OPS_PER_RUN_MAX;
        if let Err(error) = crash_loop.run_and_kill(usize::try_from(op_count)?) {
            writeln!(stdout, "seed {seed}, kill {kill_index}: {error}")?;
            // Panic instead of returning, so that the data directory is kept for inspection.
            panic!("the member's data failed verification after a kill");
        }
        if kill_index % 20 == 19 {
            writeln!(
                stdout,
                "{} kills, {:?}, {:?}",
                kill_index + 1,
                start.elapsed(),
                crash_loop.stats()
            )?;
        }
    }

    crash_loop.check_and_stop()?;
    writeln!(
        stdout,
        "seed {seed}: survived {times} kills in {:?}: {:?}",
        start.elapsed(),
        crash_loop.stats()
    )?;
    Ok(())
}
