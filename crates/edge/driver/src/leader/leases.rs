//! The leader's countdown of leases, shared by the shards that renew, the apply thread that grants
//! and revokes, and the thread that revokes expired leases.

use std::sync::Arc;
use std::time::Duration;

use mainstay_env::Clock;
use mainstay_failpoints::fail_point;
use mainstay_lease::{Checkpoint, Lease, Renewal, Timer, TimerOptions};
use mainstay_types::{LeaseId, Term};
use parking_lot::Mutex;

use crate::request::LeaseTimes;

/// Lease timer behind a lock. Present only while this member leads.
pub(crate) struct LeaseTimers {
    clock: Arc<dyn Clock>,
    options: TimerOptions,
    /// The timer, with the term in which this member leads.
    timer: Mutex<Option<(Term, Timer)>>,
    /// Monotonic time and time of day after which a quorum last confirmed the leader.
    confirmed_at: Mutex<Option<(Duration, Duration)>>,
}

/// Outcome of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RenewOutcome {
    /// The lease lives for this many seconds again.
    Renewed(i64),
    /// The lease has a checkpoint, which must be cleared first.
    ClearCheckpoint,
    /// The lease has expired and waits for its revocation.
    Expired,
    /// There is no such lease.
    Missing,
    /// Only a leader renews leases, and this member does not lead.
    NotLeading,
}

impl LeaseTimers {
    pub(crate) fn new(clock: Arc<dyn Clock>, options: TimerOptions) -> LeaseTimers {
        LeaseTimers { clock, options, timer: Mutex::new(None), confirmed_at: Mutex::new(None) }
    }

    /// Records that a quorum has confirmed the leader after these times.
    pub(crate) fn confirmed(&self, now: Duration, wall: Duration) {
        *self.confirmed_at.lock() = Some((now, wall));
    }

    /// Returns whether the last confirmation is younger than `age`. The time of day counts too,
    /// because the monotonic clock stands still while a machine is suspended.
    pub(crate) fn is_confirmed_within(&self, age: Duration) -> bool {
        let Some((then, wall)) = *self.confirmed_at.lock() else { return false };
        self.clock.now() < then + age && self.clock.wall().abs_diff(wall) < age
    }

    /// Starts the countdown of every lease anew, when this member has become leader.
    pub(crate) fn promote(
        &self,
        term: Term,
        leases: impl IntoIterator<Item = Lease>,
        extend: Duration,
    ) {
        let timer = Timer::promote(self.options, self.clock.now(), extend, leases);
        *self.timer.lock() = Some((term, timer));
    }

    /// Ends the countdown, when this member does not lead any more.
    pub(crate) fn demote(&self) {
        *self.timer.lock() = None;
    }

    pub(crate) fn granted(&self, lease: Lease) {
        let now = self.clock.now();
        if let Some((_, timer)) = self.timer.lock().as_mut() {
            timer.granted(now, lease);
        }
    }

    pub(crate) fn revoked(&self, id: LeaseId) {
        if let Some((_, timer)) = self.timer.lock().as_mut() {
            timer.revoked(id);
        }
    }

    pub(crate) fn checkpointed(&self, id: LeaseId, remaining: i64) {
        let now = self.clock.now();
        if let Some((_, timer)) = self.timer.lock().as_mut() {
            timer.checkpointed(now, id, remaining);
        }
    }

    pub(crate) fn renew(&self, id: LeaseId) -> RenewOutcome {
        fail_point!("beforeCheckpointInLeaseRenew");
        let now = self.clock.now();
        let mut timer = self.timer.lock();
        let Some((_, timer)) = timer.as_mut() else { return RenewOutcome::NotLeading };
        match timer.renew(now, id) {
            Renewal::Renewed(ttl) => RenewOutcome::Renewed(ttl),
            Renewal::ClearCheckpoint => RenewOutcome::ClearCheckpoint,
            Renewal::Missing => RenewOutcome::Missing,
            Renewal::Expired => RenewOutcome::Expired,
        }
    }

    pub(crate) fn times(&self, id: LeaseId) -> Option<LeaseTimes> {
        let now = self.clock.now();
        let (granted, remaining) = self.timer.lock().as_ref()?.1.time_to_live(now, id)?;
        Some(LeaseTimes { granted, remaining })
    }

    /// Returns the leases in the order in which they expire (etcd's order of `LeaseLeases`), or
    /// `None` when this member does not lead.
    pub(crate) fn by_expiry(&self) -> Option<Vec<LeaseId>> {
        // Sorted without the lock, which every grant and renewal needs.
        let mut order = self.timer.lock().as_ref().map(|(_, timer)| timer.expiries())?;
        order.sort_unstable();
        Some(order.into_iter().map(|(_, id)| id).collect())
    }

    /// Returns expired leases, to be revoked through the log, with the term in which this member
    /// leads. Only the leader of that term may revoke them, because a later leader starts its own
    /// countdown.
    pub(crate) fn expired(&self, limit: usize) -> (Term, Vec<LeaseId>) {
        let now = self.clock.now();
        match self.timer.lock().as_mut() {
            Some((term, timer)) => (*term, timer.expired(now, limit)),
            None => (Term(0), Vec::new()),
        }
    }

    /// Returns at most `limit` remaining times that are due for the log, with the term in which
    /// this member leads. Only the leader of that term may propose them.
    pub(crate) fn due_checkpoints(&self, limit: usize) -> (Term, Vec<Checkpoint>) {
        let now = self.clock.now();
        match self.timer.lock().as_mut() {
            Some((term, timer)) => (*term, timer.due_checkpoints(now, limit)),
            None => (Term(0), Vec::new()),
        }
    }

    /// Returns at most `limit` leases with a checkpoint, and the term in which this member leads.
    /// On other members the list is empty.
    pub(crate) fn marked(&self, limit: usize) -> (Term, Vec<LeaseId>) {
        match self.timer.lock().as_ref() {
            Some((term, timer)) => (*term, timer.checkpointed_leases(limit)),
            None => (Term(0), Vec::new()),
        }
    }
}
