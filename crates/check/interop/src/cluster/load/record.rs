//! Recorded requests and replies of a load.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::bail;

/// Write and its result.
#[derive(Clone, Debug)]
pub(super) struct Write {
    /// Member that received the request.
    pub(super) member: usize,
    /// Keys and values. The first value is unique.
    pub(super) puts: Vec<(String, String)>,
    pub(super) deletes: Option<String>,
    pub(super) sent: Duration,
    /// Revision of the write; `None` without a reply.
    pub(super) revision: Option<i64>,
}

/// Successful linearizable read of a key.
#[derive(Clone, Debug)]
#[expect(dead_code, reason = "some of it is for the message of a failure only")]
pub(super) struct Read {
    pub(super) member: usize,
    pub(super) key: String,
    pub(super) revision: i64,
    /// Value and mod revision of the key.
    pub(super) found: Option<(String, i64)>,
}

/// Failed request.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) member: usize,
    pub(super) sent: Duration,
    pub(super) at: Duration,
    pub(super) what: &'static str,
    pub(super) message: String,
}

/// Reply: time of the request, time of the reply, and the term in its header.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyTimes {
    pub(super) sent: Duration,
    pub(super) at: Duration,
    pub(super) term: u64,
}

/// All requests and replies of a load.
#[derive(Debug)]
pub(super) struct Record {
    began: Instant,
    /// Revision before the first write.
    pub(super) from: i64,
    pub(super) writes: Vec<Write>,
    pub(super) reads: Vec<Read>,
    pub(super) failures: Vec<Failure>,
    pub(super) replies: BTreeMap<usize, Vec<ReplyTimes>>,
    /// Times during which requests through a member may fail.
    pub(super) failures_allowed: Vec<(usize, Duration, Option<Duration>)>,
    pub(super) removed: BTreeSet<usize>,
    pub(super) acknowledged: usize,
    pub(super) by_member: BTreeMap<usize, usize>,
    /// Highest acknowledged revision. Replies to later requests must not be older.
    pub(super) floor: i64,
    pub(super) compacted: i64,
    /// Revision up to which the watcher has seen all changes.
    pub(super) watched: i64,
    pub(super) resumed: usize,
    /// End of the load at full speed, and its member; `None` means all.
    full_speed: (Duration, Option<usize>),
}

impl Record {
    pub(super) fn new(from: i64) -> Record {
        Record {
            began: Instant::now(),
            from,
            writes: Vec::new(),
            reads: Vec::new(),
            failures: Vec::new(),
            replies: BTreeMap::new(),
            failures_allowed: Vec::new(),
            removed: BTreeSet::new(),
            acknowledged: 0,
            by_member: BTreeMap::new(),
            floor: from,
            compacted: from,
            watched: from,
            resumed: 0,
            full_speed: (Duration::ZERO, None),
        }
    }

    /// Returns the time since the start.
    pub(super) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Lets the load through one member, or through all, run at full speed for a moment.
    pub(super) fn speed_up(&mut self, member: Option<usize>) {
        self.full_speed = (self.now() + super::FULL_SPEED_TIME, member);
    }

    /// Returns the pause before the next request through `member`: `shortest` at full speed.
    pub(super) fn pause(&self, member: usize, shortest: Duration) -> Duration {
        let (until, only) = self.full_speed;
        let is_awaited = self.now() < until && only.is_none_or(|only| only == member);
        if is_awaited || mainstay_testing::is_soak() { shortest } else { super::SLOW_PAUSE }
    }

    pub(super) fn allow_failures(&mut self, n: usize) {
        if !self.may_fail(n) {
            let now = self.now();
            self.failures_allowed.push((n, now, None));
        }
    }

    pub(super) fn allow_failures_during(&mut self, n: usize, time: &std::ops::Range<Instant>) {
        let since = |at: Instant| at.saturating_duration_since(self.began);
        self.failures_allowed.push((n, since(time.start), Some(since(time.end))));
    }

    pub(super) fn forbid_failures(&mut self, n: usize) {
        let now = self.now();
        for window in self.failures_allowed.iter_mut().filter(|w| w.0 == n && w.2.is_none()) {
            window.2 = Some(now);
        }
    }

    pub(super) fn may_fail(&self, n: usize) -> bool {
        self.failures_allowed.iter().any(|window| window.0 == n && window.2.is_none())
    }

    /// Returns whether a request was sent after member `n` was told to end, or shortly before.
    pub(super) fn was_ending(&self, n: usize, sent: Duration) -> bool {
        self.failures_allowed.iter().any(|(member, from, to)| {
            let early = sent + super::DRAIN_TIME < *from;
            *member == n && !early && to.is_none_or(|to| sent <= to)
        })
    }

    /// Records a reply, and checks that it is not older than an acknowledgement before its request.
    pub(super) fn record_reply(
        &mut self,
        member: usize,
        sent: Duration,
        floor: i64,
        (revision, term): (i64, u64),
    ) -> anyhow::Result<()> {
        if revision < floor {
            bail!(
                "member {} answered at revision {revision}, and {floor} was acknowledged before",
                member + 1
            );
        }
        self.floor = self.floor.max(revision);
        let at = self.now();
        self.replies.entry(member).or_default().push(ReplyTimes { sent, at, term });
        Ok(())
    }
}
