//! Generates the ids that match applied entries with the requests that are waiting for them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mainstay_types::MemberId;

/// Request ids (semantics 10.13): 2 bytes of the member id, 5 bytes of the start
/// time in milliseconds, then a counter that overflows into the time.
pub(crate) struct RequestIdGenerator {
    last_id: AtomicU64,
}

impl RequestIdGenerator {
    pub(crate) fn new(member: MemberId, wall_time: Duration) -> RequestIdGenerator {
        let member_prefix = (member.0 & 0xffff) << 48;
        let timestamp_ms = (wall_time.as_millis() as u64) & ((1 << 40) - 1);
        RequestIdGenerator { last_id: AtomicU64::new(member_prefix | (timestamp_ms << 8)) }
    }

    /// Returns the most recently issued id.
    pub(crate) fn last(&self) -> u64 {
        self.last_id.load(Ordering::Relaxed)
    }

    /// Returns an id that is unique in the cluster.
    pub(crate) fn next(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }
}
