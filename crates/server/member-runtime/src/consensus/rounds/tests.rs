//! The pacer with modelled clients, in simulated time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;

use super::*;

const MS: Duration = Duration::from_millis(1);
const INTERVAL_MAX: Duration = Duration::from_millis(4);
const RUN: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
struct Outcome {
    writes: usize,
    rounds: usize,
    longest_wait: Duration,
}

/// Runs a leader whose rounds take a millisecond. With `think`, each response causes the next write
/// after about that time.
fn run(interval_max: Duration, arrivals: Vec<Duration>, think: Option<Duration>) -> Outcome {
    let mut rng = SimRng::new(1);
    let mut arrivals: BinaryHeap<_> = arrivals.into_iter().map(Reverse).collect();
    let mut pacer = RoundPacer::new(interval_max);
    let mut outcome = Outcome::default();
    let mut due = Duration::ZERO;
    while let Some(&Reverse(first)) = arrivals.peek().filter(|first| first.0 < RUN) {
        let now = first.max(due);
        let mut count = 0;
        while arrivals.peek().is_some_and(|next| next.0 <= now) {
            arrivals.pop();
            count += 1;
            let jitter = Duration::from_micros(rng.below(200));
            arrivals.extend(think.map(|think| Reverse(now + MS + think + jitter)));
        }
        outcome.writes += count;
        outcome.rounds += 1;
        outcome.longest_wait = outcome.longest_wait.max(now - first);
        let last = Index(outcome.writes as u64);
        due = now + pacer.round_began(now, count, last);
        pacer.committed(now + MS, last);
    }
    outcome
}

/// Returns independent arrivals, `rate` a second on average.
fn at_random(rate: u64) -> Vec<Duration> {
    let mut rng = SimRng::new(rate);
    let micros = RUN.as_secs() * 1_000_000;
    (0..rate * RUN.as_secs()).map(|_| Duration::from_micros(rng.below(micros))).collect()
}

#[test]
fn independent_writes_share_rounds() {
    for rate in [1_000, 5_000] {
        let outcome = run(INTERVAL_MAX, at_random(rate), None);
        assert!(outcome.writes > 3 * outcome.rounds, "{rate}: {outcome:?}");
        assert!(outcome.longest_wait <= INTERVAL_MAX, "{rate}: {outcome:?}");
    }
}

#[test]
fn rare_writes_never_wait() {
    assert_eq!(run(INTERVAL_MAX, at_random(100), None).longest_wait, Duration::ZERO);
}

#[test]
fn no_write_waits_with_an_interval_of_zero() {
    assert_eq!(run(Duration::ZERO, at_random(5_000), None).longest_wait, Duration::ZERO);
}

#[test]
fn clients_that_wait_for_answers_keep_their_speed() {
    for clients in [1, 2, 8, 64] {
        for think in [Duration::ZERO, MS, 4 * MS] {
            let writes = |max| run(max, vec![MS; clients], Some(think)).writes;
            let paced = writes(INTERVAL_MAX);
            let free = writes(Duration::ZERO);
            assert!(paced * 100 >= free * 97, "{clients} clients, {think:?}: {paced} of {free}");
        }
    }
}
