//! Runs the real memory budget against simulated clients, and checks what `docs/design/memory.md`
//! claims.
//!
//! The accounts, their queues, turns, stall detection, closing and the window of proposals are the
//! real code. The meter, the clock, the sockets, HTTP/2 and the disk are simulated, on one thread,
//! so a seed replays exactly. `scenario` draws the clients, `member` serves them, and `check` judges
//! the result. Clients without credentials, watches and the proxy are left to other tests.
//!
//! `MAINSTAY_SEEDS=FIRST..END` selects other seeds, and with one seed the test prints its scenario.
//! `.ci/memory-bugs` plants bugs, to show that each property can fail.

mod check;
mod connection;
mod heap;
mod member;
mod scenario;

use mainstay_testing::gate_or_soak;

use scenario::Scenario;

/// Seeds that have found a rare bug, which `.ci/memory-bugs` plants again.
const RARE_SEEDS: [u64; 3] = [256, 1274, 3386];

fn choose_seeds() -> Vec<u64> {
    let Ok(text) = std::env::var("MAINSTAY_SEEDS") else {
        return gate_or_soak((0..200).chain(RARE_SEEDS).collect(), (0..10_000).collect());
    };
    let parse = |number: &str| number.parse().expect("MAINSTAY_SEEDS is FIRST..END");
    let (first, end) = text.split_once("..").expect("MAINSTAY_SEEDS is FIRST..END");
    (parse(first)..parse(end)).collect()
}

#[test]
fn budget_keeps_its_promises_to_simulated_clients() {
    let seeds = choose_seeds();
    let is_replay = seeds.len() == 1;
    let mut failures = Vec::new();
    let mut coverage = check::Coverage::default();
    for seed in seeds {
        let scenario = Scenario::generate(seed);
        let history = member::simulate(&scenario);
        if is_replay {
            println!("{scenario:#?}\n{history:#?}");
        }
        coverage.add(&scenario, &history);
        let violations = check::find_violations(&scenario, &history).into_iter();
        failures.extend(violations.map(|violation| format!("seed {seed}: {violation}")));
    }

    println!("{coverage:#?}");
    assert!(failures.is_empty(), "{} violations:\n{}", failures.len(), failures.join("\n"));
    if std::env::var_os("MAINSTAY_SEEDS").is_none() {
        coverage.assert_complete();
    }
}

#[test]
fn seed_replays_exactly() {
    for seed in 0..4 {
        let scenario = Scenario::generate(seed);
        assert_eq!(member::simulate(&scenario), member::simulate(&scenario), "seed {seed}");
    }
}
