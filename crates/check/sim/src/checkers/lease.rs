//! Checker for leases: none ends before its promised time, or while its leader could have renewed
//! it, and all expire.

use std::collections::BTreeMap;

use mainstay_apply::{ApplyError, Reply};
use mainstay_types::Index;

use crate::ops::{Operation, PendingOperation};
use crate::plan::{MS, SECOND, Time};

#[derive(Debug)]
struct Promise {
    ttl: Time,
    /// Time at which the client got the response to its grant.
    granted_at: Time,
    until: Time,
    /// Whether a client has requested the revocation.
    revoked: bool,
}

impl Promise {
    /// Returns by how much the lease may end early. Clock rates differ by up to a twentieth.
    fn margin(&self) -> Time {
        self.ttl / 15 + 100 * MS
    }
}

/// Times to live that clients were promised.
#[derive(Default)]
pub(crate) struct LeaseChecker {
    promises: BTreeMap<i64, Promise>,
    /// Leases whose checkpoint is shorter than their promise, with the commit index at that time.
    short_checkpoints: BTreeMap<i64, Index>,
    /// Number of leases that have ended without a request.
    pub(crate) expired: u64,
}

impl LeaseChecker {
    /// Records the request for a revocation. From now on the lease may end at any time.
    pub(crate) fn revocation_requested(&mut self, lease: i64) {
        let gone = Promise { ttl: 0, granted_at: 0, until: 0, revoked: true };
        self.promises.entry(lease).or_insert(gone).revoked = true;
    }

    pub(crate) fn handle_reply(
        &mut self,
        op: &PendingOperation,
        outcome: &Result<Reply, ApplyError>,
        now: Time,
    ) {
        let Operation::Propose(request) = &op.operation else { return };
        if let (Some(grant), Ok(Reply::LeaseGrant(response))) = (&request.lease_grant, outcome) {
            let ttl = response.ttl as Time * SECOND;
            let until = op.invoked + ttl;
            self.promises.entry(grant.id).or_insert(Promise {
                ttl,
                granted_at: now,
                until,
                revoked: false,
            });
        }
    }

    /// Records a renewal. The lease must last for its whole time to live, counted from the client's
    /// request.
    pub(crate) fn renewed(&mut self, lease: i64, ttl: i64, invoked: Time) {
        if let Some(promise) = self.promises.get_mut(&lease) {
            assert_eq!(promise.ttl, ttl as Time * SECOND, "lease {lease} changes its time to live");
            promise.until = promise.until.max(invoked + promise.ttl);
        }
    }

    /// Records that a renewal has reached the newest leader. If it came in time, the lease must
    /// last for its time to live, even if a stalled thread keeps the leader from answering.
    pub(crate) fn reached_leader(&mut self, lease: i64, now: Time) {
        if let Some(promise) = self.promises.get_mut(&lease)
            && now + promise.margin() < promise.until
        {
            promise.until = promise.until.max(now + promise.ttl);
        }
    }

    /// Records that the newest leader has accepted no client from `since` until `now`. That time
    /// must not count against a lease, because its holder may have found no other member either.
    pub(crate) fn leader_was_closed(&mut self, since: Time, now: Time) {
        for promise in self.promises.values_mut() {
            if since + promise.margin() < promise.until {
                let extended = (promise.until + now - since).min(now + promise.ttl);
                promise.until = promise.until.max(extended);
            }
        }
    }

    /// Records an applied checkpoint, while the log is committed up to `commit`. A leader that was
    /// elected now would apply that much, and count down from the last checkpoint.
    pub(crate) fn checkpointed(&mut self, lease: i64, remaining: i64, now: Time, commit: Index) {
        self.short_checkpoints.remove(&lease);
        let Some(promise) = self.promises.get(&lease).filter(|_| remaining > 0) else { return };
        if promise.until > now + remaining as Time * SECOND + promise.margin() {
            self.short_checkpoints.insert(lease, commit);
        }
    }

    /// Checks that every checkpoint that breaks a promise was cleared by an entry which was
    /// committed before the promise.
    pub(crate) fn applied(&self, index: Index) {
        for (lease, commit) in &self.short_checkpoints {
            assert!(index < *commit, "a checkpoint would end lease {lease} before its time");
        }
    }

    /// Checks the response that a lease does not exist, to a renewal that began at `invoked`.
    pub(crate) fn not_found(&self, lease: i64, invoked: Time, now: Time) {
        let Some(promise) = self.promises.get(&lease) else { return };
        let lives = promise.granted_at <= invoked && now + promise.margin() < promise.until;
        assert!(!lives || promise.revoked, "lease {lease} is not found before its time");
    }

    /// Returns the time to live of a lease whose grant was answered.
    pub(crate) fn ttl(&self, lease: i64) -> Option<Time> {
        self.promises.get(&lease).map(|promise| promise.ttl)
    }

    /// Checks that the lease has not ended early.
    pub(crate) fn revoked(&mut self, lease: i64, now: Time) {
        let Some(promise) = self.promises.get(&lease) else { return };
        self.expired += u64::from(!promise.revoked);
        let early = promise.until.saturating_sub(now);
        assert!(
            promise.revoked || early <= promise.margin(),
            "lease {lease} ends {early} us before its time ({} us)",
            promise.ttl
        );
    }
}
