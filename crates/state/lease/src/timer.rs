//! Expiry timer of all leases, which only the leader has.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use mainstay_types::LeaseId;

use crate::Lease;

/// Maximum number of leases that etcd revokes per second. A new leader with at least so many leases
/// spreads their expiries (etcd, `defaultLeaseRevokeRate`).
const REVOKES_PER_SECOND: usize = 1000;
/// Maximum number of expiries per second after spreading. Lower than the revoke rate, so that other
/// leases can be revoked as well (etcd, `3 * leaseRevokeRate / 4`).
const SPREAD_PER_SECOND: usize = REVOKES_PER_SECOND * 3 / 4;

/// Settings of a [`Timer`].
#[derive(Clone, Copy, Debug)]
pub struct TimerOptions {
    /// Time after which an expired lease is reported again, if it was not revoked (etcd: the
    /// request timeout).
    pub retry: Duration,
    /// Interval between checkpoints of the remaining time; `None` disables them (etcd, gate
    /// `LeaseCheckpoint`, 5 minutes).
    pub checkpoint_every: Option<Duration>,
}

/// Result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed for its whole time to live, in seconds.
    Renewed(i64),
    /// The lease has a checkpoint, applied or on its way, which must be cleared through the log
    /// before the renewal is answered. Otherwise the next leader would count down from the
    /// checkpoint. The number is the argument for [`Timer::cleared`].
    ClearCheckpoint(u32),
    /// The lease has expired and will be revoked. The caller must wait for the revocation.
    Expired,
    /// The lease does not exist.
    Missing,
}

/// The remaining time of a lease, to be replicated through the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The lease.
    pub id: LeaseId,
    /// The remaining seconds, rounded up.
    pub remaining: i64,
}

#[derive(Clone, Copy, Debug)]
struct TimedLease {
    ttl: i64,
    remaining: i64,
    expiry: Duration,
    /// The time of the next checkpoint. Heap entries with another time are obsolete.
    checkpoint_at: Option<Duration>,
    /// Number of checkpoints that were proposed.
    proposed: u32,
    /// Number of checkpoints that were applied. Lost ones keep it below `proposed`.
    applied: u32,
    /// Number of proposed checkpoints that a committed entry has cleared, applied or not.
    cleared: u32,
}

impl TimedLease {
    fn new(lease: &Lease, expiry: Duration) -> TimedLease {
        let Lease { ttl, remaining, .. } = *lease;
        TimedLease {
            ttl,
            remaining,
            expiry,
            checkpoint_at: None,
            proposed: 0,
            applied: 0,
            cleared: 0,
        }
    }

    fn countdown(&self) -> i64 {
        if self.remaining > 0 { self.remaining } else { self.ttl }
    }
}

/// Expiry times of all leases on the leader. A member creates the timer when it has applied the
/// first entry of its term as leader, and drops it when it steps down. Meanwhile it reports every
/// grant, revocation and checkpoint.
///
/// The heap contains one alarm per lease, plus those of leases revoked since. A renewal changes
/// only the expiry, which costs one map lookup. An alarm that comes too early is set again for the
/// real expiry.
#[derive(Debug)]
pub struct Timer {
    options: TimerOptions,
    leases: BTreeMap<LeaseId, TimedLease>,
    expiry_queue: BinaryHeap<Reverse<(Duration, LeaseId)>>,
    checkpoints: BinaryHeap<Reverse<(Duration, LeaseId)>>,
    /// Leases with a checkpoint.
    checkpointed_leases: BTreeSet<LeaseId>,
}

impl Timer {
    /// Creates the timer for all leases of the table. Each lease gets its remaining time plus
    /// `extend` (etcd: one election timeout). From 1000 leases on, the expiries are spread to 750
    /// per second.
    pub fn promote(
        options: TimerOptions,
        now: Duration,
        extend: Duration,
        leases: impl IntoIterator<Item = Lease>,
    ) -> Timer {
        let mut clocks: BTreeMap<LeaseId, TimedLease> = BTreeMap::new();
        for lease in leases {
            let expiry = now + extend + seconds(lease.countdown());
            clocks.insert(lease.id, TimedLease::new(&lease, expiry));
        }
        if clocks.len() >= REVOKES_PER_SECOND {
            spread(now, extend, &mut clocks);
        }
        let alarms = clocks.iter().map(|(id, clock)| Reverse((clock.expiry, *id))).collect();
        let carry = clocks.iter().filter(|(_, clock)| clock.remaining > 0);
        let marked = carry.map(|(id, _)| *id).collect();
        let mut timer = Timer {
            options,
            leases: clocks,
            expiry_queue: alarms,
            checkpoints: BinaryHeap::new(),
            checkpointed_leases: marked,
        };
        if options.checkpoint_every.is_some() {
            let ids: Vec<LeaseId> = timer.leases.keys().copied().collect();
            ids.into_iter().for_each(|id| timer.schedule_checkpoint(now, id));
        }
        timer
    }

    /// Adds a lease that was just granted.
    pub fn granted(&mut self, now: Duration, lease: Lease) {
        let expiry = now + seconds(lease.countdown());
        self.leases.insert(lease.id, TimedLease::new(&lease, expiry));
        self.expiry_queue.push(Reverse((expiry, lease.id)));
        self.schedule_checkpoint(now, lease.id);
    }

    /// Removes a lease that was just revoked.
    pub fn revoked(&mut self, id: LeaseId) {
        self.leases.remove(&id);
        self.checkpointed_leases.remove(&id);
        // Without this cleanup, many long leases that are soon revoked would leave their alarms in
        // the heaps.
        let most = 2 * self.leases.len() + REVOKES_PER_SECOND;
        let clocks = &self.leases;
        if self.expiry_queue.len() > most {
            self.expiry_queue.retain(|Reverse((_, id))| clocks.contains_key(id));
        }
        if self.checkpoints.len() > most {
            let counts =
                |at, id: &LeaseId| clocks.get(id).is_some_and(|c| c.checkpoint_at == Some(at));
            self.checkpoints.retain(|Reverse((at, id))| counts(*at, id));
        }
    }

    /// Records an applied checkpoint. The expiry does not change, because only the next leader uses
    /// the checkpoint.
    pub fn checkpointed(&mut self, now: Duration, id: LeaseId, remaining: i64) {
        let Some(clock) = self.leases.get_mut(&id) else { return };
        clock.remaining = remaining;
        if remaining > 0 {
            clock.applied = clock.proposed.min(clock.applied + 1);
            self.checkpointed_leases.insert(id);
        } else {
            self.checkpointed_leases.remove(&id);
        }
        self.schedule_checkpoint(now, id);
    }

    /// Records that the entry is committed which was proposed for a [`Renewal::ClearCheckpoint`] with
    /// this number. The checkpoints that were proposed before that entry cannot follow it.
    pub fn cleared(&mut self, id: LeaseId, proposed: u32) {
        if let Some(clock) = self.leases.get_mut(&id) {
            clock.cleared = clock.cleared.max(proposed).min(clock.proposed);
        }
    }

    /// Returns up to `limit` leases with a checkpoint. A leader that must not create checkpoints
    /// clears them. A later leader without support for checkpoints would renew such a lease only
    /// for its remaining time, but report the whole time to live.
    pub fn checkpointed_leases(&self, limit: usize) -> Vec<LeaseId> {
        self.checkpointed_leases.iter().take(limit).copied().collect()
    }

    /// Renews a lease for its whole time to live.
    pub fn renew(&mut self, now: Duration, id: LeaseId) -> Renewal {
        let Some(clock) = self.leases.get_mut(&id) else { return Renewal::Missing };
        if clock.expiry <= now {
            return Renewal::Expired;
        }
        // Extended before the clearing, so that later checkpoints contain the extension.
        clock.expiry = clock.expiry.max(now + seconds(clock.ttl));
        if clock.remaining > 0 || clock.applied.max(clock.cleared) < clock.proposed {
            // Also when checkpoints are disabled. etcd would renew the lease only for its remaining
            // time. The lease would then expire before a client that relies on the reported time
            // renews it.
            return Renewal::ClearCheckpoint(clock.proposed);
        }
        Renewal::Renewed(clock.ttl)
    }

    /// Returns whether the lease exists and has expired.
    pub fn is_expired(&self, now: Duration, id: LeaseId) -> bool {
        self.leases.get(&id).is_some_and(|clock| clock.expiry <= now)
    }

    /// Returns the granted and the remaining seconds of a lease. The remainder is rounded toward
    /// zero, and can be negative just before the revocation.
    pub fn time_to_live(&self, now: Duration, id: LeaseId) -> Option<(i64, i64)> {
        let clock = self.leases.get(&id)?;
        let left = match clock.expiry.checked_sub(now) {
            Some(left) => as_seconds(left),
            None => -as_seconds(now - clock.expiry),
        };
        Some((clock.ttl, left))
    }

    /// Returns up to `limit` expired leases, the earliest first. Each is returned again after the
    /// retry time, until it is revoked.
    pub fn expired(&mut self, now: Duration, limit: usize) -> Vec<LeaseId> {
        let mut ids = Vec::new();
        while ids.len() < limit {
            match self.expiry_queue.peek() {
                Some(Reverse((at, _))) if *at <= now => {}
                _ => break,
            }
            let Some(alarm @ Reverse((_, id))) = self.expiry_queue.pop() else { break };
            // An id that was granted again has inherited the alarm of its earlier lease.
            let is_double = self.expiry_queue.peek() == Some(&alarm);
            let Some(clock) = self.leases.get(&id).filter(|_| !is_double) else { continue };
            if clock.expiry > now {
                self.expiry_queue.push(Reverse((clock.expiry, id)));
            } else {
                self.expiry_queue.push(Reverse((now + self.options.retry, id)));
                ids.push(id);
            }
        }
        ids
    }

    /// Returns the next time at which [`Timer::expired`] may have results. The time may be too
    /// early.
    pub fn next_expiry(&self) -> Option<Duration> {
        self.expiry_queue.peek().map(|Reverse((at, _))| *at)
    }

    /// Returns up to `limit` due checkpoints (etcd batches 1000); none when checkpoints are
    /// disabled. A checkpoint that gets lost is due again after the interval.
    ///
    /// The caller must propose the checkpoints before it calls [`Timer::renew`] again, so that an
    /// entry which clears them follows them in the log.
    pub fn due_checkpoints(&mut self, now: Duration, limit: usize) -> Vec<Checkpoint> {
        let mut due = Vec::new();
        while due.len() < limit {
            match self.checkpoints.peek() {
                Some(Reverse((at, _))) if *at <= now => {}
                _ => break,
            }
            let Some(Reverse((at, id))) = self.checkpoints.pop() else { break };
            let Some(clock) = self.leases.get_mut(&id) else { continue };
            if clock.checkpoint_at != Some(at) {
                continue;
            }
            let Some(left) = clock.expiry.checked_sub(now).filter(|left| !left.is_zero()) else {
                continue;
            };
            let remaining = as_seconds(left) + i64::from(left.subsec_nanos() > 0);
            if remaining < clock.ttl {
                clock.proposed += 1;
                due.push(Checkpoint { id, remaining });
            }
            self.schedule_checkpoint(now, id);
        }
        due
    }

    /// Returns the expiry of each lease, in no particular order.
    pub fn expiries(&self) -> Vec<(Duration, LeaseId)> {
        self.leases.iter().map(|(id, clock)| (clock.expiry, *id)).collect()
    }

    /// Schedules the next checkpoint, at most one per lease. etcd adds one for every checkpoint and
    /// every clearing, so their number doubles with each interval in which a lease is renewed.
    fn schedule_checkpoint(&mut self, now: Duration, id: LeaseId) {
        let Some(every) = self.options.checkpoint_every else { return };
        let Some(clock) = self.leases.get_mut(&id) else { return };
        if clock.countdown() > as_seconds(every) {
            let at = now + every;
            if clock.checkpoint_at.replace(at) != Some(at) {
                self.checkpoints.push(Reverse((at, id)));
            }
        } else {
            clock.checkpoint_at = None;
        }
    }
}

/// Spreads expiries so that at most [`SPREAD_PER_SECOND`] fall into one second (etcd,
/// `lessor.Promote`). A window begins at the expiry of a lease. Every further lease in the window
/// beyond the limit is delayed in proportion.
fn spread(now: Duration, extend: Duration, clocks: &mut BTreeMap<LeaseId, TimedLease>) {
    let mut order: Vec<(Duration, LeaseId)> =
        clocks.iter().map(|(id, clock)| (clock.expiry, *id)).collect();
    order.sort_unstable();
    let second = Duration::from_secs(1);
    let mut window = order.first().map_or(Duration::ZERO, |(expiry, _)| *expiry);
    let mut window_end = window + second;
    let mut expiring: u32 = 0;
    for (expiry, id) in order {
        if expiry > window_end {
            window = expiry;
            window_end = window + second;
            expiring = 1;
            continue;
        }
        expiring += 1;
        if expiring as usize <= SPREAD_PER_SECOND {
            continue;
        }
        let share = second.mul_f64(f64::from(expiring) / SPREAD_PER_SECOND as f64);
        let delay = share.saturating_sub(expiry.saturating_sub(window));
        window_end = window + delay;
        let clock = clocks.get_mut(&id).expect("the order was made from these clocks");
        clock.expiry = now + extend + delay + seconds(clock.countdown());
    }
}

/// Converts whole seconds. The times to live in the table are never negative.
fn seconds(count: i64) -> Duration {
    Duration::from_secs(u64::try_from(count).unwrap_or(0))
}

fn as_seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
