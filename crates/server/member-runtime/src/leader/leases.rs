//! The leader's countdown of leases, shared by the shards that renew, the apply thread that grants
//! and revokes, and the thread that revokes expired leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_apply::LeaseChange;
use mainstay_env::Clock;
use mainstay_failpoints::fail_point;
use mainstay_lease::{Lease, Renewal, Timer, TimerOptions};
use mainstay_types::{LeaseId, Term};
use parking_lot::Mutex;

use crate::request::LeaseTimes;

/// A wait for the timer's lock that is longer than this stops the countdown.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(100);

/// Lease timer behind a lock. Present only while this member leads.
pub(crate) struct LeaseTimers {
    clock: Arc<dyn Clock>,
    options: TimerOptions,
    leadership: Mutex<Leadership>,
    /// Monotonic time and time of day after which a quorum last confirmed the leader.
    confirmed_at: Mutex<Option<(Duration, Duration)>>,
    /// Set when the member no longer takes renewals, because it is about to stop.
    has_stopped_expiry: AtomicBool,
    /// Set while the member takes no renewals yet, because it is starting.
    is_starting: AtomicBool,
}

#[derive(Default)]
struct Leadership {
    /// The term in which this member leads, if it does.
    term: Option<Term>,
    /// The timer, once the first entry of that term is applied.
    timer: Option<Timer>,
    /// The time by which the timer is behind the clock.
    paused: Duration,
    /// The time of the clock at which the timer was last used.
    used_at: Duration,
}

impl Leadership {
    /// Returns the timer's time for a thread that has waited for the lock from `asked` until `now`.
    /// A long wait does not count, because no lease could be renewed meanwhile. The result never
    /// goes back, so an expired lease stays expired.
    fn timer_time(&mut self, asked: Duration, now: Duration) -> Duration {
        let waited = now.saturating_sub(asked.max(std::mem::replace(&mut self.used_at, now)));
        if waited > LOCK_WAIT_MAX {
            self.paused += waited;
        }
        now.saturating_sub(self.paused)
    }
}

impl LeaseTimers {
    pub(crate) fn new(clock: Arc<dyn Clock>, options: TimerOptions) -> LeaseTimers {
        LeaseTimers {
            clock,
            options,
            leadership: Mutex::default(),
            confirmed_at: Mutex::new(None),
            has_stopped_expiry: AtomicBool::new(false),
            is_starting: AtomicBool::new(false),
        }
    }

    /// Stops the countdown of this and any later term while the member starts.
    pub(crate) fn set_starting(&self, is_starting: bool) {
        // The time up to now counts as before.
        self.with_timer(|_, _, _| self.is_starting.store(is_starting, Ordering::SeqCst));
        self.is_starting.store(is_starting, Ordering::SeqCst);
    }

    /// Keeps this member from revoking expired leases, for good.
    pub(crate) fn stop_expiry(&self) {
        self.has_stopped_expiry.store(true, Ordering::SeqCst);
    }

    pub(crate) fn has_stopped_expiry(&self) -> bool {
        self.has_stopped_expiry.load(Ordering::SeqCst)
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

    /// Records the term in which this member leads now, or `None`. The countdown of an earlier term
    /// ends.
    pub(crate) fn lead(&self, term: Option<Term>) {
        let next = Leadership { term, ..Leadership::default() };
        let ended = std::mem::replace(&mut *self.leadership.lock(), next);
        // Freeing a million leases takes time, so the lock is released first.
        drop(ended);
    }

    /// Starts the countdown of every lease, if this member leads in `term`. An applier that lags
    /// meets the first entries of earlier terms, where it knows leases that have ended since.
    pub(crate) fn promote(
        &self,
        term: Term,
        leases: impl IntoIterator<Item = Lease>,
        extend: Duration,
    ) {
        let is_due = |state: &Leadership| state.term == Some(term) && state.timer.is_none();
        if !is_due(&self.leadership.lock()) {
            return;
        }
        // Made without the lock, because a million leases take a second.
        let begun = self.clock.now();
        let timer = Timer::promote(self.options, begun, extend, leases);
        let mut state = self.leadership.lock();
        if is_due(&state) {
            // No lease could be renewed meanwhile, so the timer's time is still that of its start.
            state.used_at = self.clock.now();
            (state.timer, state.paused) = (Some(timer), state.used_at.saturating_sub(begun));
        }
    }

    /// Calls `work` with the timer, its time and the term, under the lock. Returns `None`
    /// when this member counts no leases down.
    ///
    /// Only the leader of that term may propose what the timer finds, because a later leader starts
    /// its own countdown.
    pub(crate) fn with_timer<T>(
        &self,
        work: impl FnOnce(&mut Timer, Duration, Term) -> T,
    ) -> Option<T> {
        let asked = self.clock.now();
        // After a long hold, parking_lot gives the lock to the thread that has waited longest.
        let mut state = self.leadership.lock();
        let term = state.term?;
        // The time is read under the lock. With an older time, a thread that has stalled could
        // renew a lease whose revocation is proposed.
        let now = self.clock.now();
        if self.is_starting.load(Ordering::SeqCst) {
            let used_at = std::mem::replace(&mut state.used_at, now);
            state.paused += now.saturating_sub(used_at);
        }
        let now = state.timer_time(asked, now);
        Some(work(state.timer.as_mut()?, now, term))
    }

    /// Passes the changes of an applied entry on to the timer.
    pub(crate) fn apply(&self, changes: &[LeaseChange]) {
        for change in changes {
            self.with_timer(|timer, now, _| match *change {
                LeaseChange::Granted(lease) => timer.granted(now, lease),
                LeaseChange::Revoked(id) => timer.revoked(id),
                LeaseChange::Checkpointed(id, remaining) => timer.checkpointed(now, id, remaining),
            });
        }
    }

    /// Renews a lease, in the returned term. Returns `None` when this member counts no leases down.
    pub(crate) fn renew(&self, id: LeaseId) -> Option<(Renewal, Term)> {
        fail_point!("beforeCheckpointInLeaseRenew");
        self.with_timer(|timer, now, term| (timer.renew(now, id), term))
    }

    pub(crate) fn times(&self, id: LeaseId) -> Option<LeaseTimes> {
        let (granted, remaining) =
            self.with_timer(|timer, now, _| timer.time_to_live(now, id))??;
        Some(LeaseTimes { granted, remaining })
    }

    /// Returns the leases in the order in which they expire (etcd's order of `LeaseLeases`), or
    /// `None` when this member does not lead.
    pub(crate) fn by_expiry(&self) -> Option<Vec<LeaseId>> {
        // Sorted without the lock, which every grant and renewal needs.
        let mut order = self.with_timer(|timer, _, _| timer.expiries())?;
        order.sort_unstable();
        Some(order.into_iter().map(|(_, id)| id).collect())
    }
}

#[cfg(test)]
mod tests {
    use mainstay_env_os::OsClock;
    use mainstay_env_sim::SimClock;

    use super::*;

    #[test]
    fn the_countdown_stands_still_while_threads_wait_for_a_stalled_one() {
        let mut state = Leadership::default();
        let mut time = |asked, now| {
            state.timer_time(Duration::from_millis(asked), Duration::from_millis(now)).as_millis()
        };
        assert_eq!(time(950, 1_000), 1_000, "a short wait counts");
        assert_eq!(time(1_200, 60_000), 1_200, "the first waiter");
        assert_eq!(time(1_700, 60_001), 1_201, "the same stall counts once");
        assert_eq!(time(70_000, 70_000), 11_200, "nobody has waited");
    }

    #[test]
    fn the_countdown_begins_when_the_timer_is_made() {
        let options = TimerOptions { retry: Duration::ZERO, checkpoint_every: None };
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let timers = LeaseTimers::new(clock.clone(), options);
        timers.lead(Some(Term(1)));
        let lease = Lease { id: LeaseId(1), ttl: 3, remaining: 0 };
        let stall = |_: &Lease| clock.advance(Duration::from_secs(60));
        timers.promote(Term(1), [lease].into_iter().inspect(stall), Duration::ZERO);
        assert_eq!(timers.renew(lease.id), Some((Renewal::Renewed(3), Term(1))));
    }

    #[test]
    fn only_the_first_entry_of_the_current_term_starts_the_countdown() {
        let options = TimerOptions { retry: Duration::ZERO, checkpoint_every: None };
        let timers = LeaseTimers::new(Arc::new(OsClock::new()), options);
        let lease = Lease { id: LeaseId(1), ttl: 1000, remaining: 0 };
        let promote = |term| {
            timers.promote(Term(term), [lease], Duration::ZERO);
            timers.renew(lease.id)
        };
        assert_eq!(promote(2), None, "a follower");
        timers.lead(Some(Term(4)));
        assert_eq!(promote(2), None, "the applier lags");
        assert_eq!(promote(4), Some((Renewal::Renewed(1000), Term(4))));
        timers.lead(None);
        assert_eq!(promote(4), None, "deposed before the entry was applied");
    }
}
