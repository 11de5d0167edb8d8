//! `differential --ops N --seed S [--pairs P] [--episode E] [--shrink SECONDS]`
//!
//! Sends many random operations to pairs of Mainstay and the real etcd, and compares the replies,
//! until N operations had equal replies or one had not. Several pairs run concurrently.
//!
//! `MAINSTAY_ETCD_3516` must name the real etcd. The exit code is 1 after a difference.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use mainstay_interop::differential::{Pairing, Plan, run};

fn main() -> ExitCode {
    mainstay_testing::enable_soak();
    let mut plan = Plan {
        pairing: Pairing::OURS_AND_REAL,
        seed: 1,
        ops: 100_000,
        episode: 5000,
        pairs: 4,
        shrink_time: Duration::from_secs(300),
    };
    let mut args = std::env::args().skip(1);
    while let Some(flag) = args.next() {
        let Some(value) = args.next().and_then(|value| value.parse::<u64>().ok()) else {
            print_line(&format!("{flag} needs a number"));
            return ExitCode::from(2);
        };
        match flag.as_str() {
            "--ops" => plan.ops = value,
            "--seed" => plan.seed = value,
            "--pairs" => plan.pairs = value.max(1),
            "--episode" => plan.episode = value.max(1),
            "--shrink" => plan.shrink_time = Duration::from_secs(value),
            other => {
                print_line(&format!("{other} is no flag of this"));
                return ExitCode::from(2);
            }
        }
    }
    let Some(report) = run(plan, print_line) else { return ExitCode::from(2) };
    print_line(&report.tally.to_string());
    let last = plan.seed.wrapping_add(report.seeds.saturating_sub(1));
    print_line(&format!("{report}; seeds {}..={last}, {} each", plan.seed, plan.episode));
    if report.differences.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_line(line: &str) {
    // A closed standard output is ignored.
    let _ = writeln!(std::io::stdout().lock(), "{line}");
}
