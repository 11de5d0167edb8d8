//! Tests the replication pacer against modeled clients in simulated time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use mainstay_env::Rng as _;
use mainstay_env_sim::SimRng;

use super::*;

const MS: Duration = Duration::from_millis(1);
const INTERVAL_MAX: Duration = Duration::from_millis(4);
const RUN_DURATION: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
struct ReplicationStats {
    writes: usize,
    rounds: usize,
    longest_wait: Duration,
}

/// Simulates a leader that replicates each batch in one millisecond. If `think_time` is set, each
/// response triggers another write after roughly that delay.
fn simulate_leader(
    interval_max: Duration,
    arrivals: Vec<Duration>,
    think_time: Option<Duration>,
) -> ReplicationStats {
    let mut rng = SimRng::new(1);
    let mut arrivals: BinaryHeap<_> = arrivals.into_iter().map(Reverse).collect();
    let mut pacer = ReplicationPacer::new(interval_max);
    let mut stats = ReplicationStats::default();
    let mut next_round_at = Duration::ZERO;

    while let Some(&Reverse(first_arrival)) =
        arrivals.peek().filter(|first_arrival| first_arrival.0 < RUN_DURATION)
    {
        let now = first_arrival.max(next_round_at);
        let mut write_count = 0;
        while arrivals.peek().is_some_and(|arrival| arrival.0 <= now) {
            arrivals.pop();
            write_count += 1;
            let jitter = Duration::from_micros(rng.below(200));
            if let Some(think_time) = think_time {
                arrivals.push(Reverse(now + MS + think_time + jitter));
            }
        }

        stats.writes += write_count;
        stats.rounds += 1;
        stats.longest_wait = stats.longest_wait.max(now - first_arrival);

        let last_index = Index(stats.writes as u64);
        next_round_at = now + pacer.record_replication_round(now, write_count, last_index);
        pacer.record_commit(now + MS, last_index);
    }
    stats
}

/// Returns independent arrival times that average `rate` per second.
fn random_arrivals(rate: u64) -> Vec<Duration> {
    let mut rng = SimRng::new(rate);
    let duration_micros = RUN_DURATION.as_secs() * 1_000_000;
    (0..rate * RUN_DURATION.as_secs())
        .map(|_| Duration::from_micros(rng.below(duration_micros)))
        .collect()
}

#[test]
fn replication_pacer_batches_independent_writes() {
    for rate in [1_000, 5_000] {
        let stats = simulate_leader(INTERVAL_MAX, random_arrivals(rate), None);
        assert!(stats.writes > 3 * stats.rounds, "{rate}: {stats:?}");
        assert!(stats.longest_wait <= INTERVAL_MAX, "{rate}: {stats:?}");
    }
}

#[test]
fn replication_pacer_does_not_delay_infrequent_writes() {
    assert_eq!(
        simulate_leader(INTERVAL_MAX, random_arrivals(100), None).longest_wait,
        Duration::ZERO
    );
}

#[test]
fn replication_pacing_is_disabled_when_max_interval_is_zero() {
    assert_eq!(
        simulate_leader(Duration::ZERO, random_arrivals(5_000), None).longest_wait,
        Duration::ZERO
    );
}

#[test]
fn replication_pacer_preserves_throughput_of_closed_loop_clients() {
    for clients in [1, 2, 8, 64] {
        for think_time in [Duration::ZERO, MS, 4 * MS] {
            let count_writes = |interval_max| {
                simulate_leader(interval_max, vec![MS; clients], Some(think_time)).writes
            };
            let paced_writes = count_writes(INTERVAL_MAX);
            let unpaced_writes = count_writes(Duration::ZERO);
            assert!(
                paced_writes * 100 >= unpaced_writes * 97,
                "{clients} clients, {think_time:?}: {paced_writes} of {unpaced_writes}"
            );
        }
    }
}
