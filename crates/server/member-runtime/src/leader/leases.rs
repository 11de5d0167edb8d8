//! The leader's lease timer. It is shared by the shards (renewals), the applier (grants and
//! revocations) and the background thread (expiry).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_apply::LeaseChange;
use mainstay_env::Clock;
use mainstay_failpoints::fail_point;
use mainstay_lease::{Lease, LeaseRenewal, LeaseTimer, LeaseTimerOptions};
use mainstay_types::{LeaseId, Term};
use parking_lot::Mutex;

use crate::request::LeaseTimes;

/// Waits for the timer lock that exceed this duration do not count against lease TTLs.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(100);

/// Thread-safe access to the lease timer, which exists only while this member is the leader.
pub(crate) struct LeaseTimers {
    clock: Arc<dyn Clock>,
    options: LeaseTimerOptions,
    leadership: Mutex<LeaderTimerState>,
    /// When the last successful leadership check started.
    confirmed_at: Mutex<Option<ClockReadings>>,
    /// Set when the member is shutting down and no longer accepts renewals.
    has_stopped_expiry: AtomicBool,
    /// Set while the member is starting and does not accept renewals yet.
    is_starting: AtomicBool,
}

/// One instant, as shown by both clocks.
#[derive(Clone, Copy)]
struct ClockReadings {
    monotonic: Duration,
    wall: Duration,
}

/// The timer state for one term of leadership.
#[derive(Default)]
struct LeaderTimerState {
    /// The current term if this member is the leader, and otherwise `None`.
    term: Option<Term>,
    /// The timer, once the first entry of that term is applied.
    timer: Option<LeaseTimer>,
    /// Total time for which the timer was paused, and by which it now trails the clock.
    paused_duration: Duration,
    /// The clock time at which the timer was last used.
    last_used_at: Duration,
}

impl LeaderTimerState {
    /// Returns the timer's current time for a thread that waited for the lock from `wait_start`
    /// until `now`. A long wait is excluded, because no lease could be renewed during it. The
    /// result never decreases, so an expired lease stays expired.
    fn advance_timer_time(&mut self, wait_start: Duration, now: Duration) -> Duration {
        // Count from the previous use, so that overlapping waits are excluded only once.
        let previous_use = std::mem::replace(&mut self.last_used_at, now);
        let wait_duration = now.saturating_sub(wait_start.max(previous_use));
        if wait_duration > LOCK_WAIT_MAX {
            self.paused_duration += wait_duration;
        }
        now.saturating_sub(self.paused_duration)
    }
}

impl LeaseTimers {
    pub(crate) fn new(clock: Arc<dyn Clock>, options: LeaseTimerOptions) -> LeaseTimers {
        LeaseTimers {
            clock,
            options,
            leadership: Mutex::default(),
            confirmed_at: Mutex::new(None),
            has_stopped_expiry: AtomicBool::new(false),
            is_starting: AtomicBool::new(false),
        }
    }

    /// Pauses the lease countdown during startup, or resumes it. This also applies to later terms.
    pub(crate) fn set_starting(&self, is_starting: bool) {
        // If there is a timer, account for the elapsed time under the old setting first.
        self.with_timer(|_, _, _| self.is_starting.store(is_starting, Ordering::SeqCst));
        self.is_starting.store(is_starting, Ordering::SeqCst);
    }

    /// Permanently stops this member from revoking expired leases.
    pub(crate) fn stop_expiry(&self) {
        self.has_stopped_expiry.store(true, Ordering::SeqCst);
    }

    pub(crate) fn has_stopped_expiry(&self) -> bool {
        self.has_stopped_expiry.load(Ordering::SeqCst)
    }

    /// Records that a quorum confirmed this member's leadership after the given instant.
    pub(crate) fn record_confirmation(&self, now: Duration, wall_time: Duration) {
        *self.confirmed_at.lock() = Some(ClockReadings { monotonic: now, wall: wall_time });
    }

    /// Returns whether leadership was confirmed less than `max_age` ago. The wall clock is
    /// checked too, because the monotonic clock stops while the machine is suspended.
    pub(crate) fn is_confirmed_within(&self, max_age: Duration) -> bool {
        let Some(confirmed_at) = *self.confirmed_at.lock() else { return false };
        self.clock.now() < confirmed_at.monotonic + max_age
            && self.clock.wall().abs_diff(confirmed_at.wall) < max_age
    }

    /// Records the term in which this member is the leader, or `None` if it is not the leader.
    /// Discards the timer of the previous term.
    pub(crate) fn set_leader_term(&self, term: Option<Term>) {
        let new_state = LeaderTimerState { term, ..LeaderTimerState::default() };
        let old_state = std::mem::replace(&mut *self.leadership.lock(), new_state);
        // Freeing a million leases takes time, so the lock is released first.
        drop(old_state);
    }

    /// Starts the countdown of every lease, if this member is the leader in `term`.
    ///
    /// The term matters because a lagging applier also calls this for earlier terms, with
    /// leases that may since have been revoked.
    pub(crate) fn promote(
        &self,
        term: Term,
        leases: impl IntoIterator<Item = Lease>,
        extension: Duration,
    ) {
        let needs_timer =
            |state: &LeaderTimerState| state.term == Some(term) && state.timer.is_none();
        if !needs_timer(&self.leadership.lock()) {
            return;
        }

        // Build the timer outside the lock, because a million leases take about a second.
        let started_at = self.clock.now();
        let timer = LeaseTimer::for_new_leader(self.options, started_at, extension, leases);

        let mut state = self.leadership.lock();
        if needs_timer(&state) {
            // No lease could be renewed while the timer was built, so treat that as a pause.
            state.last_used_at = self.clock.now();
            state.paused_duration = state.last_used_at.saturating_sub(started_at);
            state.timer = Some(timer);
        }
    }

    /// Calls `operation` with the timer, the timer's current time and the term, while holding
    /// the lock. Returns `None` if this member has no running timer.
    ///
    /// Expirations and checkpoints from the timer may be proposed only in that term, because a
    /// later leader starts its own countdown.
    pub(crate) fn with_timer<T>(
        &self,
        operation: impl FnOnce(&mut LeaseTimer, Duration, Term) -> T,
    ) -> Option<T> {
        let wait_start = self.clock.now();
        // No thread starves here: parking_lot hands a long-held lock to the longest waiter.
        let mut state = self.leadership.lock();
        let term = state.term?;

        // Read the clock while holding the lock. With a stale time, a stalled thread could
        // renew a lease whose revocation has already been proposed.
        let now = self.clock.now();
        if self.is_starting.load(Ordering::SeqCst) {
            let last_used_at = std::mem::replace(&mut state.last_used_at, now);
            state.paused_duration += now.saturating_sub(last_used_at);
        }

        let timer_time = state.advance_timer_time(wait_start, now);
        Some(operation(state.timer.as_mut()?, timer_time, term))
    }

    /// Updates the timer with the lease changes of an applied entry.
    pub(crate) fn apply(&self, changes: &[LeaseChange]) {
        for change in changes {
            self.with_timer(|timer, now, _| match *change {
                LeaseChange::Granted(lease) => timer.on_grant(now, lease),
                LeaseChange::Revoked(id) => timer.on_revoke(id),
                LeaseChange::Checkpointed(id, remaining) => timer.on_checkpoint(now, id, remaining),
            });
        }
    }

    /// Renews a lease. Returns the result and the leader's term, or `None` if this member has
    /// no running timer.
    pub(crate) fn renew(&self, id: LeaseId) -> Option<(LeaseRenewal, Term)> {
        fail_point!("beforeCheckpointInLeaseRenew");
        self.with_timer(|timer, now, term| (timer.renew(now, id), term))
    }

    /// Returns the granted and remaining TTL, or `None` if there is no timer or no such lease.
    pub(crate) fn time_to_live(&self, id: LeaseId) -> Option<LeaseTimes> {
        let ttl = self.with_timer(|timer, now, _| timer.time_to_live(now, id))??;
        Some(LeaseTimes { granted: ttl.granted_secs, remaining: ttl.remaining_secs })
    }

    /// Returns the leases in the order in which they expire (etcd's order of `LeaseLeases`), or
    /// `None` if this member is not the leader.
    pub(crate) fn ids_by_expiry(&self) -> Option<Vec<LeaseId>> {
        // Sort outside the lock, which every grant and renewal needs.
        let mut expiries = self.with_timer(|timer, _, _| timer.expiries())?;
        expiries.sort_unstable();
        Some(expiries.into_iter().map(|(_, id)| id).collect())
    }
}

#[cfg(test)]
mod tests {
    use mainstay_env_os::OsClock;
    use mainstay_env_sim::SimClock;

    use super::*;

    #[test]
    fn lease_timer_pauses_during_long_lock_wait() {
        let mut state = LeaderTimerState::default();
        let mut timer_ms_after_wait = |wait_start_ms, now_ms| {
            state
                .advance_timer_time(
                    Duration::from_millis(wait_start_ms),
                    Duration::from_millis(now_ms),
                )
                .as_millis()
        };
        assert_eq!(timer_ms_after_wait(950, 1_000), 1_000, "a short wait counts");
        assert_eq!(timer_ms_after_wait(1_200, 60_000), 1_200, "a long wait is excluded");
        assert_eq!(
            timer_ms_after_wait(1_700, 60_001),
            1_201,
            "overlapping waits are excluded once"
        );
        assert_eq!(timer_ms_after_wait(70_000, 70_000), 11_200, "idle time counts");
    }

    #[test]
    fn lease_countdown_excludes_time_spent_building_timer() {
        let options =
            LeaseTimerOptions { retry_interval: Duration::ZERO, checkpoint_interval: None };
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let timers = LeaseTimers::new(clock.clone(), options);
        timers.set_leader_term(Some(Term(1)));

        let lease = Lease { id: LeaseId(1), ttl: 3, remaining_ttl: 0 };
        let advance_one_minute = |_: &Lease| clock.advance(Duration::from_secs(60));
        timers.promote(Term(1), [lease].into_iter().inspect(advance_one_minute), Duration::ZERO);

        assert_eq!(timers.renew(lease.id), Some((LeaseRenewal::Renewed(3), Term(1))));
    }

    #[test]
    fn lease_timer_starts_only_in_current_leader_term() {
        let options =
            LeaseTimerOptions { retry_interval: Duration::ZERO, checkpoint_interval: None };
        let timers = LeaseTimers::new(Arc::new(OsClock::new()), options);
        let lease = Lease { id: LeaseId(1), ttl: 1000, remaining_ttl: 0 };
        let promote_and_renew = |term| {
            timers.promote(Term(term), [lease], Duration::ZERO);
            timers.renew(lease.id)
        };

        assert_eq!(promote_and_renew(2), None, "not the leader");

        timers.set_leader_term(Some(Term(4)));
        assert_eq!(promote_and_renew(2), None, "the applier lags");
        assert_eq!(promote_and_renew(4), Some((LeaseRenewal::Renewed(1000), Term(4))));

        timers.set_leader_term(None);
        assert_eq!(promote_and_renew(4), None, "deposed before the entry was applied");
    }
}
