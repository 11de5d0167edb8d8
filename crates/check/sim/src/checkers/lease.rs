//! Checks that no lease expires before its promised time, or while its leader could have renewed
//! it. The recovery check in `world.rs` verifies that all leases expire eventually.
//!
//! Each acknowledged grant or renewal *promises* the client that the lease lasts for its TTL. A
//! lease *checkpoint* is a log entry with the remaining TTL, from which a new leader counts down.

use std::collections::BTreeMap;

use mainstay_apply::{ApplyError, ApplyReply};
use mainstay_types::Index;

use crate::ops::{Operation, PendingOperation};
use crate::plan::{MS, SECOND, Time};

/// How long the holder of a lease may rely on it.
#[derive(Debug)]
struct LeasePromise {
    ttl: Time,
    /// Time at which the client received the response to its grant request.
    granted_at: Time,
    valid_until: Time,
    /// Whether a client has requested the revocation.
    is_revoke_requested: bool,
}

impl LeasePromise {
    /// Returns how long before `valid_until` the lease may expire, since clocks drift by up to 5%.
    fn clock_drift_margin(&self) -> Time {
        self.ttl / 15 + 100 * MS
    }
}

/// Tracks the lifetime that clients were promised for each lease.
#[derive(Default)]
pub(crate) struct LeaseChecker {
    promises: BTreeMap<i64, LeasePromise>,
    /// Leases whose checkpointed TTL would end before the promised time, each with the commit index
    /// at the moment when the checkpoint was applied.
    short_checkpoints: BTreeMap<i64, Index>,
    /// Number of leases that expired, as opposed to being revoked by a client.
    pub(crate) expired_count: u64,
}

impl LeaseChecker {
    /// Records that a client requested a revocation, after which the lease may vanish at any time.
    pub(crate) fn record_revoke_request(&mut self, lease: i64) {
        let placeholder =
            LeasePromise { ttl: 0, granted_at: 0, valid_until: 0, is_revoke_requested: true };
        self.promises.entry(lease).or_insert(placeholder).is_revoke_requested = true;
    }

    /// Records the lifetime that a successful lease grant guarantees. Ignores all other replies.
    pub(crate) fn handle_reply(
        &mut self,
        op: &PendingOperation,
        outcome: &Result<ApplyReply, ApplyError>,
        now: Time,
    ) {
        let Operation::Propose(request) = &op.operation else { return };
        if let (Some(grant), Ok(ApplyReply::LeaseGrant(response))) = (&request.lease_grant, outcome)
        {
            let ttl = response.ttl as Time * SECOND;
            let valid_until = op.invoked_at + ttl;
            self.promises.entry(grant.id).or_insert(LeasePromise {
                ttl,
                granted_at: now,
                valid_until,
                is_revoke_requested: false,
            });
        }
    }

    /// Records a renewal. The lease must last for its full TTL, counted from when the client sent
    /// the request.
    pub(crate) fn record_renewal(&mut self, lease: i64, ttl: i64, invoked_at: Time) {
        if let Some(promise) = self.promises.get_mut(&lease) {
            assert_eq!(promise.ttl, ttl as Time * SECOND, "lease {lease} changes its time to live");
            promise.valid_until = promise.valid_until.max(invoked_at + promise.ttl);
        }
    }

    /// Records that a renewal reached the newest leader. If it arrived in time, the lease must last
    /// for its full TTL, even if a stalled thread keeps the leader from responding.
    pub(crate) fn record_renewal_at_leader(&mut self, lease: i64, now: Time) {
        if let Some(promise) = self.promises.get_mut(&lease)
            && now + promise.clock_drift_margin() < promise.valid_until
        {
            promise.valid_until = promise.valid_until.max(now + promise.ttl);
        }
    }

    /// Records that the newest leader accepted no clients from `start` until `now`. That time must
    /// not count against a lease, because its holder may not have reached any other member either.
    pub(crate) fn record_leader_unavailable(&mut self, start: Time, now: Time) {
        for promise in self.promises.values_mut() {
            if start + promise.clock_drift_margin() < promise.valid_until {
                let extended_expiry = (promise.valid_until + now - start).min(now + promise.ttl);
                promise.valid_until = promise.valid_until.max(extended_expiry);
            }
        }
    }

    /// Records that a lease checkpoint was applied while the log was committed up to `commit`. A
    /// leader elected now would apply the log up to there and count down from the last checkpoint.
    pub(crate) fn record_lease_checkpoint(
        &mut self,
        lease: i64,
        remaining_secs: i64,
        now: Time,
        commit: Index,
    ) {
        self.short_checkpoints.remove(&lease);
        let Some(promise) = self.promises.get(&lease).filter(|_| remaining_secs > 0) else {
            return;
        };
        if promise.valid_until
            > now + remaining_secs as Time * SECOND + promise.clock_drift_margin()
        {
            self.short_checkpoints.insert(lease, commit);
        }
    }

    /// Checks, after the entry at `index`, that no lease checkpoint can end a lease too early.
    ///
    /// A checkpoint whose TTL is too short is harmless only if a later one replaces it, and if that
    /// later one was already committed when the short one was applied.
    pub(crate) fn check_no_checkpoint_shortens_lease(&self, index: Index) {
        for (lease, commit) in &self.short_checkpoints {
            assert!(index < *commit, "a checkpoint would expire lease {lease} too early");
        }
    }

    /// Checks that "lease not found" is a valid response to a renewal sent at `invoked_at`.
    pub(crate) fn check_lease_not_found_reply(&self, lease: i64, invoked_at: Time, now: Time) {
        let Some(promise) = self.promises.get(&lease) else { return };
        let must_exist = promise.granted_at <= invoked_at
            && now + promise.clock_drift_margin() < promise.valid_until;
        assert!(
            !must_exist || promise.is_revoke_requested,
            "lease {lease} is reported as missing before its TTL has elapsed"
        );
    }

    /// Returns the TTL of a lease whose grant was acknowledged.
    pub(crate) fn ttl(&self, lease: i64) -> Option<Time> {
        self.promises.get(&lease).map(|promise| promise.ttl)
    }

    /// Returns the time before which a renewal must reach the leader to be certain to succeed.
    pub(crate) fn renewal_deadline(&self, lease: i64) -> Option<Time> {
        let promise = self.promises.get(&lease)?;
        Some(promise.valid_until.saturating_sub(promise.clock_drift_margin()))
    }

    /// Checks that a lease that has just been revoked did not expire too early.
    pub(crate) fn check_revocation(&mut self, lease: i64, now: Time) {
        let Some(promise) = self.promises.get(&lease) else { return };
        self.expired_count += u64::from(!promise.is_revoke_requested);

        let remaining_time = promise.valid_until.saturating_sub(now);
        assert!(
            promise.is_revoke_requested || remaining_time <= promise.clock_drift_margin(),
            "lease {lease} expired {remaining_time} us too early (TTL {} us)",
            promise.ttl
        );
    }
}
