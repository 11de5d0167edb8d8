//! `flips --flips N --seed S [--from F] [--kind KIND] [--etcd PATH]`
//!
//! Flips N single bits, one at a time, in the files of generated directories. The exit code is 1 if
//! a flip is neither detected nor harmless. With `--etcd`, a real etcd starts on each directory
//! instead, which tests that the checker recognizes wrong replies.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use mainstay_bit_flips::{Etcd, Fixture, Flip, Kind, Outcome, OutcomeCounts, classify};

/// Number of flips in one directory.
const EACH: u64 = 1000;

/// Flips single bits in the files of generated data directories.
#[derive(Parser)]
#[command(name = "flips")]
struct Options {
    /// Number of flips.
    #[arg(long, default_value_t = 1000)]
    flips: u64,
    /// Seed of directories and flips.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of the first flip.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Flip bits only in this kind of place.
    #[arg(long, value_parser = |name: &str| Kind::named(name).ok_or("no such kind"))]
    kind: Option<Kind>,
    /// Start this real etcd on each directory.
    #[arg(long, value_name = "PATH")]
    etcd: Option<String>,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let begun = Instant::now();
    let mut counts = OutcomeCounts::default();
    let mut made = None;
    let mut etcd = options.etcd.as_deref().map(Etcd::new);
    for number in options.from..options.from + options.flips {
        let seed = options.seed.wrapping_mul(1_000_003).wrapping_add(number / EACH);
        if made.as_ref().is_none_or(|(of, _)| *of != seed) {
            made = Some((seed, Fixture::new(seed)));
        }
        let Some((_, made)) = &made else { continue };
        let kind = options.kind.or(etcd.as_ref().map(|_| Etcd::kind(number)));
        let flip = Flip::draw(made, options.seed, number, kind);
        let outcome = match &mut etcd {
            Some(etcd) => etcd.classify(seed, made, &flip),
            None => classify(made, &flip),
        };
        counts.count(flip.kind, &outcome);
        if let Outcome::Wrong(why) = &outcome {
            print_line(&format!(
                "{flip}\n  {why}\n  flips --seed {} --from {number} --flips 1",
                options.seed
            ));
        } else if options.flips == 1 {
            print_line(&format!("{flip}\n  {outcome:?}"));
        }
    }
    print_line(&format!(
        "{} flips, seed {}, {:.0} s\n{counts}",
        options.flips,
        options.seed,
        begun.elapsed().as_secs_f64()
    ));
    if counts.wrong() > 0 && options.etcd.is_none() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn print_line(text: &str) {
    // A closed standard output is ignored.
    let _ = writeln!(std::io::stdout(), "{text}");
}
