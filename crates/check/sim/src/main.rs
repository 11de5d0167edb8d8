//! Runs simulations: `sim --seed N`, `sim --seeds FROM..TO`, or `sim --fresh` with new seeds.
//!
//! The exit code is 0 if all seeds passed, 1 if one failed (also with a reintroduced bug), and 2
//! for an invalid command line.

use std::io::Write as _;
use std::ops::Range;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use clap::Parser;
use mainstay_sim::{Bug, Failure, Options, Stats, run};

/// Distance between the fresh seeds of two successive seconds. A machine runs fewer seeds in one
/// second.
const FRESH_STEP: u64 = 1000;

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
    #[arg(value_parser = range)]
    seeds: Range<u64>,
    /// Run seeds from the time of day on.
    #[arg(long, group = "which")]
    fresh: bool,
    /// Simulated minutes of each seed.
    #[arg(long, default_value_t = 5)]
    minutes: u64,
    /// Number of threads, or `all`.
    #[arg(long, default_value = "1", value_parser = threads)]
    threads: u64,
    /// Plant this bug.
    #[arg(long, value_name = "NAME", value_parser = bug)]
    bug: Option<Bug>,
    /// Start no further seed after so many seconds.
    #[arg(long = "for", value_name = "SECONDS")]
    budget: Option<u64>,
    /// Stop after so many failures.
    #[arg(long, default_value_t = 1)]
    failures: usize,
    /// Print the history of each seed.
    #[arg(long)]
    trace: bool,
    /// List the bugs that can be planted.
    #[arg(long)]
    bugs: bool,
}

fn main() -> ExitCode {
    let mut asked = RunArgs::parse();
    if asked.bugs {
        Bug::ALL.iter().for_each(|bug| print_line(&format!("{:24} {}", bug.name(), bug.story())));
        return ExitCode::SUCCESS;
    }
    if let Some(seed) = asked.seed {
        asked.seeds = seed..seed.saturating_add(1);
    }
    if asked.fresh {
        asked.seeds = fresh_seed()..u64::MAX;
        print_line(&format!("fresh seeds from {}", asked.seeds.start));
    }
    let begun = Instant::now();
    let (stats, failures) = run_all(&asked);
    report(&asked, &stats, begun.elapsed(), cpu_seconds());
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_line(text: &str) {
    // A closed standard output is ignored.
    let _ = writeln!(std::io::stdout().lock(), "{text}");
}

fn range(text: &str) -> anyhow::Result<Range<u64>> {
    let (from, to) = text.split_once("..").context("the form is FROM..TO")?;
    Ok(from.parse()?..to.parse()?)
}

fn threads(text: &str) -> anyhow::Result<u64> {
    match text {
        "all" => Ok(std::thread::available_parallelism()?.get() as u64),
        number => Ok(number.parse::<u64>()?.max(1)),
    }
}

fn bug(name: &str) -> anyhow::Result<Bug> {
    Bug::parse(name).context("--bugs lists the names")
}

/// Returns a seed from the time of day, so that no two runs share seeds.
fn fresh_seed() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() * FRESH_STEP
}

fn run_all(asked: &RunArgs) -> (Stats, Vec<Failure>) {
    let next = AtomicU64::new(asked.seeds.start);
    let total = Mutex::new((Stats::default(), Vec::new()));
    let begun = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..asked.threads {
            scope.spawn(|| {
                while asked.budget.is_none_or(|budget| begun.elapsed().as_secs() < budget) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let enough = {
                        let total = total.lock().expect("nobody panics with it");
                        total.1.len() >= asked.failures
                    };
                    if seed >= asked.seeds.end || enough {
                        break;
                    }
                    run_seed(asked, seed, &total);
                }
            });
        }
    });
    total.into_inner().expect("nobody panics with it")
}

fn run_seed(asked: &RunArgs, seed: u64, total: &Mutex<(Stats, Vec<Failure>)>) {
    let RunArgs { minutes, bug, trace, .. } = *asked;
    let result = run(Options { seed, minutes, bug, trace });
    let mut total = total.lock().expect("nobody panics with it");
    match result {
        Ok(stats) => total.0.merge(&stats),
        Err(failure) => {
            let bug = bug.map(|bug| format!(" --bug {}", bug.name())).unwrap_or_default();
            let minutes =
                if minutes == 5 { String::new() } else { format!(" --minutes {minutes}") };
            print_line(&format!(
                "FAILED seed {seed} after {} good ones: {}\n  cargo run -p mainstay-sim \
                 --bin sim -- --seed {seed}{minutes}{bug}",
                total.0.of("seeds"),
                failure.story
            ));
            total.1.push(failure);
        }
    }
}

/// Returns the CPU time of this process in seconds, if the system reports it. The fields in
/// `/proc/self/stat` are hundredths of a second, behind the name in brackets.
fn cpu_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let (_, behind) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = behind.split_whitespace().collect();
    let ticks: u64 = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    Some(ticks as f64 / 100.0)
}

fn report(asked: &RunArgs, stats: &Stats, took: Duration, cpu: Option<f64>) {
    print_line(&stats.to_string());
    let wall = took.as_secs_f64() * asked.threads as f64;
    let core_minutes = cpu.unwrap_or(wall).max(0.01) / 60.0;
    let seeds = stats.of("seeds");
    if seeds == 0 {
        return;
    }
    print_line(&format!(
        "{seeds} seeds in {:.1} s on {} threads: {:.0} seeds per core-minute; per seed {} \
         operations, {} faults, {} elections",
        took.as_secs_f64(),
        asked.threads,
        seeds as f64 / core_minutes,
        stats.of("operations") / seeds,
        stats.sum("fault: ") / seeds,
        stats.of("elections") / seeds,
    ));
}
