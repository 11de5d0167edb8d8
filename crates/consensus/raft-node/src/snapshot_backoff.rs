//! Delays the next snapshot for a member that keeps failing to receive one.
//!
//! Raft sends another snapshot at the first heartbeat after a failure. A member with a full disk
//! fails for days, and each attempt commits and reads the leader's db.

use std::collections::BTreeMap;

use mainstay_types::MemberId;

/// Longest delay, in election timeouts.
const DELAY_ELECTIONS_MAX: u64 = 8;

/// The failures of one receiver since its last success.
#[derive(Debug, Default)]
struct Failures {
    /// Delay after the next failure, in election timeouts.
    next_delay: u64,
    /// Tick at which raft learns of the last failure.
    report_at: Option<u64>,
}

/// Failed snapshots, by receiver. Raft sends nothing to a receiver until it learns of the failure.
#[derive(Debug, Default)]
pub(crate) struct SnapshotBackoff(BTreeMap<MemberId, Failures>);

impl SnapshotBackoff {
    /// Records the outcome of a snapshot, and returns whether raft learns of it now.
    pub(crate) fn record(&mut self, to: MemberId, ok: bool, now: u64, election: u64) -> bool {
        if ok {
            self.0.remove(&to);
            return true;
        }
        let failures = self.0.entry(to).or_default();
        let delay = failures.next_delay;
        failures.next_delay = (2 * delay).clamp(1, DELAY_ELECTIONS_MAX);
        failures.report_at = (delay > 0).then_some(now + delay * election);
        delay == 0
    }

    /// Returns the receivers of whose failures raft learns now.
    pub(crate) fn take_due(&mut self, now: u64) -> impl Iterator<Item = MemberId> {
        self.0.iter_mut().filter_map(move |(to, failures)| {
            failures.report_at.take_if(|at| *at <= now).map(|_| *to)
        })
    }

    /// Forgets all failures. A new leader has sent no snapshot yet.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}
