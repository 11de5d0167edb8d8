//! Runs of a fixed set of seeds, and tests that all reintroduced bugs are caught.

use std::collections::BTreeMap;

use mainstay_sim::{Bug, Options, Stats, run};
use mainstay_testing::gate_or_soak;

/// Seeds of a soak run. The gate takes at least the first ten.
const SEEDS: std::ops::Range<u64> = 210..250;
/// Maximum number of further seeds, until each event in [`REQUIRED_EVENTS`] has occurred. The rarest needs
/// hundreds of seeds, so [`SEEDS`] begins near one that has it.
const MORE_SEEDS_MAX: u64 = 260;

/// Events that must occur, because a run without them proves nothing.
const REQUIRED_EVENTS: [&str; 42] = [
    "members stopped for lost entries",
    "members stopped for divergence",
    "fault: thread stalled",
    "fault: thread slow",
    "full backlogs",
    "full overlays",
    "proposals that waited for the window",
    "renewals by a user who is not root",
    "transfers by leaders whose appliers lag",
    "pauses of the writes",
    "proposals abandoned without a leader",
    "elections",
    "leaders elected with slow syncs",
    "snapshots for a stalled log",
    "writes of the log beside a late snapshot",
    "reads of the log files for a follower",
    "starts on the cache of a failed sync",
    "fault: outdated rows of the membership",
    "leaders deposed with kept proposals",
    "snapshots installed",
    "starts from a checkpoint of the index",
    "pieces read behind a compaction",
    "pieces read behind a snapshot",
    "members joined",
    "members removed",
    "leases expired",
    "events watched",
    "watchers overtaken by compactions",
    "torn tails",
    "flipped bits refused",
    "fault: flipped bit of a meta page",
    "flipped bits found by comparing",
    "fault: time of day jumps",
    "figure 8: the first leader is back",
    "entries written right behind a snapshot",
    "commits without room",
    "logs without room",
    "reserves taken back",
    "registers judged",
    "dbs looked at for a defragmentation at the start",
    "dbs made smaller",
    "views read while the db was made smaller",
];

fn options(seed: u64) -> Options {
    Options { seed, minutes: 5, bug: None, trace: false }
}

#[test]
fn a_handful_of_clusters_keeps_every_promise() {
    let mut total = Stats::default();
    for seed in SEEDS.start..SEEDS.end + MORE_SEEDS_MAX {
        let whole = REQUIRED_EVENTS.iter().all(|what| total.of(what) > 0);
        if seed >= gate_or_soak(SEEDS.start + 10, SEEDS.end) && whole {
            break;
        }
        match run(options(seed)) {
            Ok(stats) => total.merge(&stats),
            Err(failure) => panic!("seed {seed}: {}", failure.story),
        }
    }
    let seeds = total.of("seeds");
    assert!(total.time >= seeds * 300_000_000, "five simulated minutes each");
    assert!(total.of("operations answered") >= 200 * seeds, "{total}");
    assert!(total.sum("fault: ") >= 3 * seeds, "{total}");
    for what in REQUIRED_EVENTS {
        assert!(total.of(what) > 0, "{what} never happened in {seeds} seeds:\n{total}");
    }
    eprintln!("{seeds} seeds");
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in [3, 17, 42] {
        assert_eq!(run(options(seed)), run(options(seed)), "seed {seed}");
    }
}

/// Maximum number of seeds until a bug must be caught. Each change in how a member uses its disk
/// changes the runs of all seeds. So a bug that took a dozen seeds may then take hundreds.
const SEEDS_OF_A_BUG_MAX: u64 = 1000;

/// Returns the seed at which the search for a bug begins. An outdated number only costs time.
fn first_seed(bug: Bug) -> u64 {
    let list = include_str!("../../BUGS.md");
    let row = list.lines().find(|row| row.starts_with(&format!("| `{}` |", bug.name())));
    let seeds = row.and_then(|row| row.split('|').nth(4)?.trim().parse::<u64>().ok());
    seeds.unwrap_or_else(|| panic!("BUGS.md has no number of seeds for {}", bug.name())) - 1
}

#[test]
fn bugs_that_are_put_back_are_caught() {
    let mut needed = BTreeMap::new();
    for bug in Bug::ALL.iter().copied() {
        let caught = (first_seed(bug)..first_seed(bug) + SEEDS_OF_A_BUG_MAX)
            .find(|seed| run(Options { bug: Some(bug), ..options(*seed) }).is_err());
        needed.insert(bug.name(), caught);
    }
    eprintln!("failing seeds: {needed:?}");
    assert!(needed.values().all(Option::is_some), "not caught: see above");
}

#[test]
fn every_bug_has_its_line_in_the_list() {
    let list = include_str!("../../BUGS.md");
    for bug in Bug::ALL {
        assert!(list.contains(&format!("| `{}` |", bug.name())), "{} is not listed", bug.name());
    }
}
