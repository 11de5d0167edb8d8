//! How long a call may hold a view while it waits for its client or for memory.
//!
//! A view keeps its overlay in memory, and prevents the database from reusing its pages. A waiting
//! call therefore keeps moving to the newest view. Once a compaction has passed its revision, it
//! cannot, and the view is *stale*. Every wait with such a view has a deadline.

use std::time::Duration;

use mainstay_grpc::{Code, Status};
use mainstay_limits::{ClientLimits, Limit};

/// How often a waiting call moves to the newest view. The waiting calls together hold the writes of
/// this period in memory.
pub(super) const VIEW_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// How long a call may wait with a stale view, as a multiple of `stall-seconds`.
const STALE_VIEW_STALL_FACTOR: u32 = 60;

/// Returns how long a call may wait with a view that it cannot replace.
pub(super) fn stale_view_timeout(limits: &ClientLimits) -> Duration {
    limits.get_duration(Limit::StallSeconds).saturating_mul(STALE_VIEW_STALL_FACTOR)
}

/// Counts a response that has exceeded [`stale_view_timeout`], and returns its error.
pub(super) fn refuse_stale_response(limits: &ClientLimits) -> Status {
    limits.record_refusal(Limit::StallSeconds, "");
    let message = "the response's revision was compacted, and the member has no memory for the \
                   rest of the response";
    Status::new(Code::Unavailable, message)
}
