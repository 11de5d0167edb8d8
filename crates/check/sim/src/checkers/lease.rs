//! Checks that no lease expires before its promised time, or while its leader could have renewed
//! it. The recovery check in `world.rs` verifies that all leases expire eventually.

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
    /// Returns how much too early the lease may expire, given that clocks drift by up to 5%.
    fn margin(&self) -> Time {
        self.ttl / 15 + 100 * MS
    }
}

/// Tracks the lifetime that clients were promised for each lease.
#[derive(Default)]
pub(crate) struct LeaseChecker {
    promises: BTreeMap<i64, LeasePromise>,
    /// Leases whose checkpoint is shorter than their promise, with the commit index at that time.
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

    /// Records the promise that a successful grant makes. Ignores all other replies.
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
            && now + promise.margin() < promise.valid_until
        {
            promise.valid_until = promise.valid_until.max(now + promise.ttl);
        }
    }

    /// Records that the newest leader accepted no clients from `start` until `now`. That time must
    /// not count against a lease, because its holder may not have reached any other member either.
    pub(crate) fn record_leader_unavailable(&mut self, start: Time, now: Time) {
        for promise in self.promises.values_mut() {
            if start + promise.margin() < promise.valid_until {
                let extended_expiry = (promise.valid_until + now - start).min(now + promise.ttl);
                promise.valid_until = promise.valid_until.max(extended_expiry);
            }
        }
    }

    /// Records an applied checkpoint while the log is committed up to `commit`. A leader elected
    /// now would apply all of those entries and count down from the last checkpoint among them.
    pub(crate) fn record_checkpoint(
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
        if promise.valid_until > now + remaining_secs as Time * SECOND + promise.margin() {
            self.short_checkpoints.insert(lease, commit);
        }
    }

    /// Checks, after the entry at `index`, that every checkpoint that would break a promise is
    /// superseded by an entry that was already committed when the checkpoint was applied.
    pub(crate) fn check_short_checkpoints(&self, index: Index) {
        for (lease, commit) in &self.short_checkpoints {
            assert!(index < *commit, "a checkpoint would end lease {lease} before its time");
        }
    }

    /// Checks that "lease not found" is a valid response to a renewal sent at `invoked_at`.
    pub(crate) fn check_not_found(&self, lease: i64, invoked_at: Time, now: Time) {
        let Some(promise) = self.promises.get(&lease) else { return };
        let must_exist =
            promise.granted_at <= invoked_at && now + promise.margin() < promise.valid_until;
        assert!(
            !must_exist || promise.is_revoke_requested,
            "lease {lease} is not found before its time"
        );
    }

    /// Returns the TTL of a lease whose grant was acknowledged.
    pub(crate) fn ttl(&self, lease: i64) -> Option<Time> {
        self.promises.get(&lease).map(|promise| promise.ttl)
    }

    /// Checks that a lease that has just been revoked did not expire too early.
    pub(crate) fn check_revocation(&mut self, lease: i64, now: Time) {
        let Some(promise) = self.promises.get(&lease) else { return };
        self.expired_count += u64::from(!promise.is_revoke_requested);

        let remaining_time = promise.valid_until.saturating_sub(now);
        assert!(
            promise.is_revoke_requested || remaining_time <= promise.margin(),
            "lease {lease} ends {remaining_time} us before its time ({} us)",
            promise.ttl
        );
    }
}
