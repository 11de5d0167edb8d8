//! Runs simulations: `sim --seed N`, `sim --seeds FROM..TO`, or `sim --fresh` with new seeds.
//!
//! The exit code is 0 if all seeds passed, 1 if a seed failed (even because of a planted bug), and
//! 2 if the command line is invalid.

use std::io::Write as _;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use clap::Parser;
use mainstay_sim::{Bug, SimFailure, SimOptions, SimStats, is_lease_seed, run};

/// Number of seeds that `--fresh` reserves for each second of wall-clock time. A machine runs fewer
/// than this per second, so successive invocations do not overlap.
const FRESH_SEEDS_PER_SECOND: u64 = 1000;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs simulated clusters, each from one seed.
#[derive(Clone, Parser)]
#[command(name = "sim")]
struct RunArgs {
    /// Run this one seed.
    #[arg(long, group = "which")]
    seed: Option<u64>,
    /// Run these seeds.
    #[arg(long, group = "which", value_name = "FROM..TO", default_value = "0..100")]
    #[arg(value_parser = parse_seed_range)]
    seeds: Range<u64>,
    /// Run new seeds, starting at one derived from the current time.
    #[arg(long, group = "which")]
    fresh: bool,
    /// Skip all seeds but those that concentrate on leases.
    #[arg(long)]
    only_leases: bool,
    /// Simulated minutes of fault injection per seed.
    #[arg(long, default_value_t = 5)]
    minutes: u64,
    /// Number of threads, or `all`.
    #[arg(long, default_value = "1", value_parser = parse_thread_count)]
    threads: u64,
    /// Deliberately enable this bug, to verify that the checkers catch it.
    #[arg(long, value_name = "NAME", value_parser = parse_bug)]
    bug: Option<Bug>,
    /// Do not start new seeds after this many seconds.
    #[arg(long = "for", value_name = "SECONDS")]
    time_limit_secs: Option<u64>,
    /// Stop after this many seeds have failed.
    #[arg(long, default_value_t = 1)]
    failures: usize,
    /// Print a trace of all events.
    #[arg(long)]
    trace: bool,
    /// List the bugs that can be planted.
    #[arg(long)]
    bugs: bool,
}

/// Combined results of all seeds that have finished.
#[derive(Default)]
struct RunTotals {
    /// Merged statistics of the seeds that passed.
    stats: SimStats,
    failures: Vec<SimFailure>,
}

fn main() -> ExitCode {
    let mut args = RunArgs::parse();
    if args.bugs {
        for bug in Bug::ALL {
            print_line(&format!("{:24} {}", bug.name(), bug.description()));
        }
        return ExitCode::SUCCESS;
    }

    if let Some(seed) = args.seed {
        args.seeds = seed..seed.saturating_add(1);
    }
    if args.fresh {
        args.seeds = seed_from_wall_clock()..u64::MAX;
        print_line(&format!("fresh seeds from {}", args.seeds.start));
    }

    let start_time = Instant::now();
    let RunTotals { stats, failures } = run_seeds(&args);
    print_summary(&args, &stats, start_time.elapsed(), cpu_seconds());
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_line(text: &str) {
    // A closed standard output is ignored.
    let _ = writeln!(std::io::stdout().lock(), "{text}");
}

fn parse_seed_range(text: &str) -> anyhow::Result<Range<u64>> {
    let (start, end) = text.split_once("..").context("expected FROM..TO")?;
    Ok(start.parse()?..end.parse()?)
}

fn parse_thread_count(text: &str) -> anyhow::Result<u64> {
    match text {
        "all" => Ok(std::thread::available_parallelism()?.get() as u64),
        number => Ok(number.parse::<u64>()?.max(1)),
    }
}

fn parse_bug(name: &str) -> anyhow::Result<Bug> {
    ensure!(cfg!(debug_assertions), "only a debug build can plant bugs; use `.ci/bin sim`");
    Bug::parse(name).context("unknown bug; use --bugs to list the valid names")
}

/// Derives a seed from the wall clock, so that each invocation explores new seeds.
fn seed_from_wall_clock() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
        * FRESH_SEEDS_PER_SECOND
}

/// Runs seeds on worker threads until the seed range, time budget or failure limit is exhausted.
fn run_seeds(args: &RunArgs) -> RunTotals {
    let next_seed = AtomicU64::new(args.seeds.start);
    let totals = Mutex::new(RunTotals::default());
    let start_time = Instant::now();

    std::thread::scope(|scope| {
        for _ in 0..args.threads {
            scope.spawn(|| {
                while args
                    .time_limit_secs
                    .is_none_or(|time_limit_secs| start_time.elapsed().as_secs() < time_limit_secs)
                {
                    let seed = next_seed.fetch_add(1, Ordering::Relaxed);
                    let failure_count = totals.lock().expect("lock is not poisoned").failures.len();
                    if seed >= args.seeds.end || failure_count >= args.failures {
                        break;
                    }
                    if !args.only_leases || is_lease_seed(seed) {
                        run_seed(args, seed, &totals);
                    }
                }
            });
        }
    });

    totals.into_inner().expect("lock is not poisoned")
}

/// Runs one seed and adds its result to `totals`. On failure, prints the command to reproduce it.
fn run_seed(args: &RunArgs, seed: u64, totals: &Mutex<RunTotals>) {
    let RunArgs { minutes, bug, trace, .. } = *args;
    let result = run(SimOptions { seed, minutes, bug, trace });

    let mut totals = totals.lock().expect("lock is not poisoned");
    match result {
        Ok(stats) => totals.stats.merge(&stats),
        Err(failure) => {
            let bug_flag = bug.map(|bug| format!(" --bug {}", bug.name())).unwrap_or_default();
            let minutes_flag =
                if minutes == 5 { String::new() } else { format!(" --minutes {minutes}") };
            print_line(&format!(
                "FAILED seed {seed} after {} good ones: {}\n  .ci/bin sim \
                 --seed {seed}{minutes_flag}{bug_flag}",
                totals.stats.get("seeds"),
                failure.message
            ));
            totals.failures.push(failure);
        }
    }
}

/// Returns the CPU time of this process in seconds, if the system reports it.
fn cpu_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // Skip the process name, which is in parentheses and may contain spaces.
    let (_, stat_suffix) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = stat_suffix.split_whitespace().collect();

    // `utime` and `stime` are in hundredths of a second.
    let user_ticks: u64 = fields.get(11)?.parse().ok()?;
    let system_ticks: u64 = fields.get(12)?.parse().ok()?;
    Some((user_ticks + system_ticks) as f64 / 100.0)
}

fn print_summary(args: &RunArgs, stats: &SimStats, elapsed: Duration, cpu_secs: Option<f64>) {
    print_line(&stats.to_string());

    let thread_seconds = elapsed.as_secs_f64() * args.threads as f64;
    let core_minutes = cpu_secs.unwrap_or(thread_seconds).max(0.01) / 60.0;
    let seed_count = stats.get("seeds");
    if seed_count == 0 {
        return;
    }

    print_line(&format!(
        "{seed_count} seeds in {:.1} s on {} threads: {:.0} seeds per core-minute; per seed {} \
         operations, {} faults, {} elections",
        elapsed.as_secs_f64(),
        args.threads,
        seed_count as f64 / core_minutes,
        stats.get("operations") / seed_count,
        stats.sum_with_prefix("fault: ") / seed_count,
        stats.get("elections") / seed_count,
    ));
}
