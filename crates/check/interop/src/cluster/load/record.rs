//! Records the requests and replies of a cluster load.
//!
//! Timestamps are durations since the start of the load.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::bail;
use mainstay_proto::etcdserverpb as pb;

/// A write that was sent, whether or not it was acknowledged.
#[derive(Clone, Debug)]
pub(super) struct RecordedWrite {
    /// Member that received the request.
    pub(super) member: usize,
    /// Keys and values. The first value is unique.
    pub(super) puts: Vec<(String, String)>,
    pub(super) deleted_key: Option<String>,
    pub(super) sent_at: Duration,
    /// Revision of the write, or `None` if it was not acknowledged.
    pub(super) revision: Option<i64>,
}

impl RecordedWrite {
    /// Returns the value that identifies this write in the history.
    pub(super) fn unique_value(&self) -> &str {
        let (_, value) = &self.puts[0];
        value
    }
}

/// Successful linearizable read of a key.
#[derive(Clone, Debug)]
#[expect(dead_code, reason = "`member` is read only by `Debug`, for failure messages")]
pub(super) struct RecordedRead {
    pub(super) member: usize,
    pub(super) key: String,
    pub(super) revision: i64,
    /// Value and mod revision of the key, if it existed.
    pub(super) entry: Option<(String, i64)>,
}

/// A request that returned an error or timed out.
#[derive(Clone, Debug)]
pub(super) struct RecordedFailure {
    pub(super) member: usize,
    pub(super) sent_at: Duration,
    pub(super) failed_at: Duration,
    /// Either `"read"` or `"write"`.
    pub(super) request_kind: &'static str,
    pub(super) message: String,
}

/// Timestamps of a successful request and the Raft term of its reply, used to detect elections.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyTimes {
    pub(super) sent_at: Duration,
    pub(super) received_at: Duration,
    pub(super) term: u64,
}

/// Time span during which requests to a member are allowed to fail.
#[derive(Debug)]
pub(super) struct FailureWindow {
    pub(super) member: usize,
    pub(super) start: Duration,
    /// `None` while the window is still open.
    pub(super) end: Option<Duration>,
}

impl FailureWindow {
    fn is_open_for(&self, member: usize) -> bool {
        self.member == member && self.end.is_none()
    }
}

/// All requests and replies of a load.
#[derive(Debug)]
pub(super) struct LoadRecord {
    start_time: Instant,
    /// Revision before the first write.
    pub(super) initial_revision: i64,
    pub(super) writes: Vec<RecordedWrite>,
    pub(super) reads: Vec<RecordedRead>,
    pub(super) failures: Vec<RecordedFailure>,
    /// Successful replies from each member, in order of arrival.
    pub(super) replies: BTreeMap<usize, Vec<ReplyTimes>>,
    pub(super) failure_windows: Vec<FailureWindow>,
    pub(super) removed_members: BTreeSet<usize>,
    pub(super) acknowledged_writes: usize,
    pub(super) acknowledged_writes_by_member: BTreeMap<usize, usize>,
    /// Highest acknowledged revision. Replies to later requests must not be older.
    pub(super) acknowledged_revision: i64,
    pub(super) compact_revision: i64,
    /// Revision up to which the watcher has seen all changes.
    pub(super) watched_revision: i64,
    pub(super) watch_resumptions: usize,
    full_speed_until: Duration,
    /// The only member whose load runs at full speed, or `None` for all members.
    full_speed_member: Option<usize>,
}

impl LoadRecord {
    pub(super) fn new(initial_revision: i64) -> LoadRecord {
        LoadRecord {
            start_time: Instant::now(),
            initial_revision,
            writes: Vec::new(),
            reads: Vec::new(),
            failures: Vec::new(),
            replies: BTreeMap::new(),
            failure_windows: Vec::new(),
            removed_members: BTreeSet::new(),
            acknowledged_writes: 0,
            acknowledged_writes_by_member: BTreeMap::new(),
            acknowledged_revision: initial_revision,
            compact_revision: initial_revision,
            watched_revision: initial_revision,
            watch_resumptions: 0,
            full_speed_until: Duration::ZERO,
            full_speed_member: None,
        }
    }

    /// Returns the time since the load started.
    pub(super) fn elapsed(&self) -> Duration {
        self.start_time.elapsed()
    }

    /// Briefly runs the load at full speed on `member`, or on all members if it is `None`.
    pub(super) fn speed_up(&mut self, member: Option<usize>) {
        self.full_speed_until = self.elapsed() + super::FULL_SPEED_TIME;
        self.full_speed_member = member;
    }

    /// Returns the delay before the next request to `member`, which is `min_pause` at full speed.
    pub(super) fn next_pause(&self, member: usize, min_pause: Duration) -> Duration {
        let is_full_speed = self.elapsed() < self.full_speed_until
            && self.full_speed_member.is_none_or(|fast_member| fast_member == member);
        if is_full_speed || mainstay_testing::is_soak() { min_pause } else { super::SLOW_PAUSE }
    }

    pub(super) fn allow_failures(&mut self, member: usize) {
        if !self.are_failures_allowed(member) {
            self.failure_windows.push(FailureWindow { member, start: self.elapsed(), end: None });
        }
    }

    pub(super) fn allow_failures_during(
        &mut self,
        member: usize,
        time_span: &std::ops::Range<Instant>,
    ) {
        let to_timestamp = |instant: Instant| instant.saturating_duration_since(self.start_time);
        self.failure_windows.push(FailureWindow {
            member,
            start: to_timestamp(time_span.start),
            end: Some(to_timestamp(time_span.end)),
        });
    }

    pub(super) fn forbid_failures(&mut self, member: usize) {
        let now = self.elapsed();
        for window in self.failure_windows.iter_mut().filter(|window| window.is_open_for(member)) {
            window.end = Some(now);
        }
    }

    pub(super) fn are_failures_allowed(&self, member: usize) -> bool {
        self.failure_windows.iter().any(|window| window.is_open_for(member))
    }

    /// Returns whether `member` was shutting down at `sent_at`, or began to shortly afterwards.
    pub(super) fn was_shutting_down(&self, member: usize, sent_at: Duration) -> bool {
        self.failure_windows.iter().any(|window| {
            let is_too_early = sent_at + super::DRAIN_TIME < window.start;
            window.member == member && !is_too_early && window.end.is_none_or(|end| sent_at <= end)
        })
    }

    /// Records a reply. Fails if its revision is below `min_revision`, which makes it stale.
    pub(super) fn record_reply(
        &mut self,
        member: usize,
        sent_at: Duration,
        min_revision: i64,
        header: &pb::ResponseHeader,
    ) -> anyhow::Result<()> {
        let revision = header.revision;
        if revision < min_revision {
            bail!(
                "member {} replied with stale revision {revision}, expected at least \
                {min_revision}",
                member + 1
            );
        }

        self.acknowledged_revision = self.acknowledged_revision.max(revision);
        let reply = ReplyTimes { sent_at, received_at: self.elapsed(), term: header.raft_term };
        self.replies.entry(member).or_default().push(reply);
        Ok(())
    }
}
