//! Expiry, retry, renewal, spreading and checkpoints, with simulated time.

use std::assert_matches;

use super::*;

const OPTIONS: LeaseTimerOptions =
    LeaseTimerOptions { retry_interval: Duration::from_secs(7), checkpoint_interval: None };

/// Returns the simulated time `secs` seconds after the start of the test.
fn at_second(secs: u64) -> Duration {
    Duration::from_secs(1_000_000 + secs)
}

fn lease(id: i64, ttl: i64) -> Lease {
    Lease { id: LeaseId(id), ttl, remaining_ttl: 0 }
}

fn lease_ttl(granted_secs: i64, remaining_secs: i64) -> LeaseTtl {
    LeaseTtl { granted_secs, remaining_secs }
}
#[test]
fn expired_lease_is_reported_again_until_revoked() {
    let mut timer =
        LeaseTimer::for_new_leader(OPTIONS, at_second(0), Duration::from_secs(1), [lease(1, 10)]);
    timer.on_grant(at_second(0), lease(2, 5));
    assert_eq!(timer.expiries(), [(at_second(11), LeaseId(1)), (at_second(5), LeaseId(2))]);
    assert_eq!(timer.time_to_live(at_second(3), LeaseId(1)), Some(lease_ttl(10, 8)));
    assert_eq!(timer.time_to_live(at_second(14), LeaseId(1)), Some(lease_ttl(10, -3)));

    assert!(timer.poll_expired(at_second(4), 500).is_empty());
    assert_eq!(timer.poll_expired(at_second(5), 500), [LeaseId(2)]);
    assert_eq!(timer.renew(at_second(5), LeaseId(2)), LeaseRenewal::Expired);
    assert!(
        timer.poll_expired(at_second(6), 500).is_empty(),
        "reported again before the retry interval"
    );
    assert_eq!(timer.poll_expired(at_second(12), 500), [LeaseId(1), LeaseId(2)]);

    timer.on_revoke(LeaseId(1));
    timer.on_revoke(LeaseId(2));
    assert!(timer.poll_expired(at_second(100), 500).is_empty());
    assert_eq!(timer.next_expiry(), None);
    assert_eq!(timer.renew(at_second(5), LeaseId(2)), LeaseRenewal::Missing);
}

#[test]
fn lease_renewal_postpones_expiry_without_growing_queue() {
    let mut timer =
        LeaseTimer::for_new_leader(OPTIONS, at_second(0), Duration::ZERO, [lease(1, 10)]);
    for second in 0..1000 {
        assert_eq!(timer.renew(at_second(second), LeaseId(1)), LeaseRenewal::Renewed(10));
        assert!(timer.poll_expired(at_second(second), 500).is_empty());
        assert_eq!(timer.expiry_queue.len(), 1);
    }
    assert!(timer.poll_expired(at_second(1008), 500).is_empty());
    assert_eq!(timer.poll_expired(at_second(1009), 500), [LeaseId(1)]);
}

#[test]
fn expired_leases_are_returned_in_batches_up_to_limit() {
    let mut timer = LeaseTimer::for_new_leader(
        OPTIONS,
        at_second(0),
        Duration::ZERO,
        (1..=900).map(|i| lease(i, 1)),
    );
    assert_eq!(timer.poll_expired(at_second(1), 500).len(), 500);
    assert_eq!(timer.poll_expired(at_second(1), 500).len(), 400);
    assert_eq!(timer.poll_expired(at_second(1), 500).len(), 0);
}

#[test]
fn new_leader_spreads_out_simultaneous_lease_expiries() {
    let mut timer = LeaseTimer::for_new_leader(
        OPTIONS,
        at_second(0),
        Duration::from_secs(1),
        (1..=5000).map(|i| lease(i, 10)),
    );

    let mut peak_per_second = 0;
    let mut total_expired = 0;
    for second in 11..40 {
        let expired_count = timer.poll_expired(at_second(second), usize::MAX).len();
        timer.leases.retain(|_, lease| lease.expiry > at_second(second));
        peak_per_second = peak_per_second.max(expired_count);
        total_expired += expired_count;
    }
    assert_eq!(total_expired, 5000);
    assert_eq!(peak_per_second, 750);
}

#[test]
fn new_leader_does_not_spread_expiries_of_fewer_than_1000_leases() {
    let timer = LeaseTimer::for_new_leader(
        OPTIONS,
        at_second(0),
        Duration::ZERO,
        (1..=999).map(|i| lease(i, 10)),
    );
    assert!(
        timer.leases.values().all(|lease| lease.expiry == at_second(10)),
        "an expiry was moved"
    );
}

#[test]
fn new_leader_counts_down_from_lease_checkpoint() {
    let options =
        LeaseTimerOptions { checkpoint_interval: Some(Duration::from_secs(300)), ..OPTIONS };
    let checkpointed_lease = Lease { id: LeaseId(1), ttl: 1000, remaining_ttl: 400 };
    let mut timer = LeaseTimer::for_new_leader(
        options,
        at_second(0),
        Duration::ZERO,
        [checkpointed_lease, lease(2, 1000)],
    );
    assert_eq!(timer.time_to_live(at_second(0), LeaseId(1)), Some(lease_ttl(1000, 400)));

    assert!(timer.poll_due_checkpoints(at_second(299), 1000).is_empty());
    assert_eq!(
        timer.poll_due_checkpoints(at_second(300), 1000),
        [
            TtlCheckpoint { id: LeaseId(1), remaining_ttl: 100 },
            TtlCheckpoint { id: LeaseId(2), remaining_ttl: 700 }
        ]
    );

    timer.on_checkpoint(at_second(300), LeaseId(2), 700);
    assert_eq!(timer.renew(at_second(301), LeaseId(2)), LeaseRenewal::ClearCheckpoint(1));
    timer.on_checkpoint(at_second(301), LeaseId(2), 0);
    assert_eq!(timer.renew(at_second(301), LeaseId(2)), LeaseRenewal::Renewed(1000));
    assert_eq!(timer.time_to_live(at_second(301), LeaseId(2)), Some(lease_ttl(1000, 1000)));
}

#[test]
fn lease_renewal_clears_ttl_checkpoint_of_previous_leader() {
    // The previous leader created the checkpoint. This leader has checkpoints disabled.
    let checkpointed_lease = Lease { id: LeaseId(1), ttl: 1000, remaining_ttl: 40 };
    let mut timer = LeaseTimer::for_new_leader(
        OPTIONS,
        at_second(0),
        Duration::ZERO,
        [checkpointed_lease, lease(2, 1000)],
    );
    assert_eq!(timer.checkpointed_leases(10), [LeaseId(1)]);

    assert_eq!(timer.renew(at_second(1), LeaseId(1)), LeaseRenewal::ClearCheckpoint(0));
    timer.on_checkpoint(at_second(1), LeaseId(1), 0);
    assert!(timer.checkpointed_leases(10).is_empty());
    assert_eq!(
        timer.time_to_live(at_second(1), LeaseId(1)),
        Some(lease_ttl(1000, 1000)),
        "the lease must not expire while its checkpoint is being cleared"
    );

    assert_eq!(timer.renew(at_second(1), LeaseId(1)), LeaseRenewal::Renewed(1000));
    assert_eq!(
        timer.poll_expired(at_second(1000), 500),
        [LeaseId(2)],
        "lease 1 must last its reported TTL"
    );
    assert_eq!(timer.poll_expired(at_second(1001), 500), [LeaseId(1)]);
    assert!(timer.poll_due_checkpoints(at_second(100_000), 10).is_empty());
}

#[test]
fn lease_renewal_waits_until_in_flight_ttl_checkpoint_is_cleared() {
    let options =
        LeaseTimerOptions { checkpoint_interval: Some(Duration::from_secs(300)), ..OPTIONS };
    let mut timer =
        LeaseTimer::for_new_leader(options, at_second(0), Duration::ZERO, [lease(1, 325)]);
    let id = LeaseId(1);
    assert_eq!(
        timer.poll_due_checkpoints(at_second(300), 10),
        [TtlCheckpoint { id, remaining_ttl: 25 }]
    );

    assert_eq!(timer.renew(at_second(301), id), LeaseRenewal::ClearCheckpoint(1));
    // This clearing entry precedes the checkpoint in the log, so the checkpoint still counts.
    timer.on_checkpoint(at_second(302), id, 0);
    assert_eq!(
        timer.renew(at_second(302), id),
        LeaseRenewal::ClearCheckpoint(1),
        "still in flight"
    );

    timer.on_checkpoint(at_second(303), id, 25);
    timer.on_checkpoint(at_second(303), id, 0);
    assert_eq!(timer.renew(at_second(303), id), LeaseRenewal::Renewed(325));
}

/// The first checkpoint is applied only after it has been cleared and a second one has been
/// proposed. The second one must still count as in flight.
#[test]
fn delayed_lease_checkpoint_is_not_mistaken_for_newer_one() {
    let options =
        LeaseTimerOptions { checkpoint_interval: Some(Duration::from_secs(300)), ..OPTIONS };
    let mut timer =
        LeaseTimer::for_new_leader(options, at_second(0), Duration::ZERO, [lease(1, 325)]);
    let id = LeaseId(1);
    assert_eq!(timer.poll_due_checkpoints(at_second(300), 10).len(), 1);
    assert_eq!(timer.renew(at_second(301), id), LeaseRenewal::ClearCheckpoint(1));
    timer.on_checkpoint_cleared(id, 1);

    assert_eq!(timer.poll_due_checkpoints(at_second(600), 10).len(), 1);
    timer.on_checkpoint(at_second(601), id, 25);
    timer.on_checkpoint(at_second(601), id, 0);
    assert_eq!(timer.renew(at_second(602), id), LeaseRenewal::ClearCheckpoint(2));
}

#[test]
fn lost_lease_checkpoint_is_retried_after_interval() {
    let options =
        LeaseTimerOptions { checkpoint_interval: Some(Duration::from_secs(300)), ..OPTIONS };
    let mut timer =
        LeaseTimer::for_new_leader(options, at_second(0), Duration::ZERO, [lease(1, 1000)]);
    let checkpoints_with_ttl = |remaining_ttl| [TtlCheckpoint { id: LeaseId(1), remaining_ttl }];
    assert_eq!(timer.poll_due_checkpoints(at_second(300), 10), checkpoints_with_ttl(700));
    assert!(timer.poll_due_checkpoints(at_second(599), 10).is_empty());
    assert_eq!(timer.poll_due_checkpoints(at_second(600), 10), checkpoints_with_ttl(400));

    // Right after a renewal there is nothing to checkpoint until the next interval.
    assert_eq!(timer.renew(at_second(900), LeaseId(1)), LeaseRenewal::ClearCheckpoint(2));
    timer.on_checkpoint_cleared(LeaseId(1), 2);
    assert_eq!(timer.renew(at_second(900), LeaseId(1)), LeaseRenewal::Renewed(1000));
    assert!(timer.poll_due_checkpoints(at_second(900), 10).is_empty());
    assert_eq!(timer.poll_due_checkpoints(at_second(1200), 10), checkpoints_with_ttl(700));

    timer.on_checkpoint(at_second(1600), LeaseId(1), 300);
    assert!(
        timer.poll_due_checkpoints(at_second(1899), 10).is_empty(),
        "the remaining TTL is too short"
    );
}

#[test]
fn lease_checkpoint_queue_stays_bounded_across_renewals() {
    let options =
        LeaseTimerOptions { checkpoint_interval: Some(Duration::from_secs(300)), ..OPTIONS };
    let mut timer =
        LeaseTimer::for_new_leader(options, at_second(0), Duration::ZERO, [lease(1, 1000)]);

    let mut checkpoint_count = 0;
    for second in (0..30_000).step_by(50) {
        for checkpoint in timer.poll_due_checkpoints(at_second(second), 10) {
            checkpoint_count += 1;
            timer.on_checkpoint(at_second(second), checkpoint.id, checkpoint.remaining_ttl);
        }
        if let LeaseRenewal::ClearCheckpoint(_) = timer.renew(at_second(second), LeaseId(1)) {
            timer.on_checkpoint(at_second(second), LeaseId(1), 0);
            assert_eq!(timer.renew(at_second(second), LeaseId(1)), LeaseRenewal::Renewed(1000));
        }
        assert!(timer.checkpoint_queue.len() <= 3, "{} at {second}", timer.checkpoint_queue.len());
    }
    assert!((90..=100).contains(&checkpoint_count), "{checkpoint_count} in a hundred intervals");
}

#[test]
fn timer_handles_one_million_leases() {
    let leases = (1..=1_000_000).map(|i| lease(i, 60 + i % 600));
    let mut timer =
        LeaseTimer::for_new_leader(OPTIONS, at_second(0), Duration::from_secs(1), leases);
    assert_eq!(timer.leases.len(), 1_000_000);

    for i in (1..=1_000_000).step_by(7) {
        assert_matches!(timer.renew(at_second(30), LeaseId(i)), LeaseRenewal::Renewed(_));
    }
    assert!(timer.poll_expired(at_second(59), 500).is_empty());
    assert!(timer.expiry_queue.len() <= 1_000_000);
}

#[test]
fn revoked_leases_do_not_accumulate_in_expiry_queue() {
    let mut timer = LeaseTimer::for_new_leader(OPTIONS, at_second(0), Duration::ZERO, []);
    for i in 1..=100_000 {
        timer.on_grant(at_second(0), lease(i, 1_000_000));
        timer.on_revoke(LeaseId(i));
    }
    assert!(timer.expiry_queue.len() <= 2 * REVOKES_PER_SECOND);
}

#[test]
fn revoked_leases_do_not_accumulate_in_checkpoint_queue() {
    let options =
        LeaseTimerOptions { checkpoint_interval: Some(Duration::from_secs(300)), ..OPTIONS };
    let mut timer = LeaseTimer::for_new_leader(options, at_second(0), Duration::ZERO, []);
    for i in 1..=100_000 {
        timer.on_grant(at_second(0), lease(i, 1_000_000));
        timer.on_revoke(LeaseId(i));
    }
    assert!(timer.checkpoint_queue.len() <= 2 * REVOKES_PER_SECOND);
}

#[test]
fn regranted_lease_id_expires_only_once() {
    let mut timer =
        LeaseTimer::for_new_leader(OPTIONS, at_second(0), Duration::ZERO, [lease(1, 5)]);
    timer.on_revoke(LeaseId(1));
    timer.on_grant(at_second(1), lease(1, 10));
    assert!(timer.poll_expired(at_second(6), 500).is_empty());
    assert_eq!(timer.poll_expired(at_second(11), 500), [LeaseId(1)]);
}
