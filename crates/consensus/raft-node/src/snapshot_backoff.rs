//! Delays the next snapshot for a member that keeps failing to receive one.
//!
//! Raft sends another snapshot at the first heartbeat after a failure. A member with a full disk
//! can fail for days, and each attempt commits and reads the leader's database.

use std::collections::BTreeMap;

use mainstay_types::MemberId;

/// Maximum delay, in election timeouts.
const DELAY_ELECTION_TIMEOUTS_MAX: u64 = 8;

/// The backoff for a follower whose last snapshot transfer failed.
#[derive(Clone, Debug, Default, Hash)]
struct BackoffState {
    /// Delay after the next failure, in election timeouts.
    next_delay: u64,
    /// The tick at which to report the last failure to Raft.
    report_at: Option<u64>,
}

/// Delays snapshot retries by reporting failed transfers to Raft late. Raft sends a follower no new
/// snapshot until it knows that the previous one has failed.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct SnapshotBackoff(BTreeMap<MemberId, BackoffState>);

impl SnapshotBackoff {
    /// Records the outcome of a transfer, and returns whether to report it to Raft immediately.
    pub(crate) fn record(
        &mut self,
        follower: MemberId,
        is_delivered: bool,
        now: u64,
        election_ticks: u64,
    ) -> bool {
        if is_delivered {
            self.0.remove(&follower);
            return true;
        }

        let state = self.0.entry(follower).or_default();
        let delay = state.next_delay;
        state.next_delay = (2 * delay).clamp(1, DELAY_ELECTION_TIMEOUTS_MAX);
        state.report_at = (delay > 0).then_some(now + delay * election_ticks);
        delay == 0
    }

    /// Yields each follower whose failure is now due to be reported to Raft, once per failure.
    pub(crate) fn take_failures_to_report(&mut self, now: u64) -> impl Iterator<Item = MemberId> {
        self.0.iter_mut().filter_map(move |(follower, state)| {
            state.report_at.take_if(|tick| *tick <= now)?;
            Some(*follower)
        })
    }

    /// Resets all backoffs after a leader change, since the new leader has sent no snapshots yet.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}
