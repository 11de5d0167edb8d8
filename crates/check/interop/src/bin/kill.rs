//! `kill --times N --seed S [--real]`: kills a member N times under load, and checks
//! after each restart that all acknowledged operations are there.

use std::io::Write as _;
use std::time::Instant;

use clap::Parser;
use mainstay_interop::{CrashLoop, Directory, Kind, Start};

/// Upper limit of the random number of acknowledgements before a kill.
const COUNT_MAX: u64 = 3_000;

/// Kills a member under load, and checks that it keeps what it has acknowledged.
#[derive(Parser)]
#[command(name = "kill")]
struct Flags {
    /// Number of kills.
    #[arg(long, default_value_t = 100)]
    times: u64,
    /// Seed of the load.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Kill the real etcd instead.
    #[arg(long)]
    real: bool,
}

fn main() -> anyhow::Result<()> {
    mainstay_testing::enable_soak();
    let Flags { times, seed, real } = Flags::parse();
    let kind = if real { Kind::Real } else { Kind::Ours };
    let directory = Directory::new("kill-long");
    let start = Start::new(kind, &directory.path().join("m.etcd")).flag("--snapshot-count=1000");
    let mut lives = CrashLoop::new(seed, start);
    let begun = Instant::now();
    let mut out = std::io::stdout();
    for kill in 0..times {
        let count = 1 + (kill.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ seed) % COUNT_MAX;
        if let Err(why) = lives.run_and_kill(usize::try_from(count)?) {
            writeln!(out, "seed {seed}, kill {kill}: {why}")?;
            // Unwinding keeps the directory.
            panic!("the member does not hold what it promised");
        }
        if kill % 20 == 19 {
            writeln!(out, "{} kills, {:?}, {:?}", kill + 1, begun.elapsed(), lives.figures())?;
        }
    }
    lives.check_and_stop()?;
    writeln!(out, "seed {seed}: {times} kills held, {:?}: {:?}", begun.elapsed(), lives.figures())?;
    Ok(())
}
