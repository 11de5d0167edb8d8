//! Raft's status, for threads that do not hold the Raft lock.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mainstay_env::Clock;
use mainstay_raft_node::Unavailability;
use mainstay_types::{Index, MemberId, Term};
use parking_lot::Mutex;
use tokio::sync::watch;

/// What the holder of the Raft lock last published. The values are updated one by one, so two of
/// them may be from different turns.
#[derive(Default)]
pub(crate) struct ConsensusStatus {
    term: AtomicU64,
    leader: AtomicU64,
    commit_index: AtomicU64,
    last_log_term: AtomicU64,
    last_log_index: AtomicU64,
    is_view_linearizable: AtomicBool,
    is_lone_leader: AtomicBool,
    leader_elected_at_ms: AtomicU64,
    leader_lost_at_ms: AtomicU64,
    quorum_depends_on_full_disk: Mutex<Option<bool>>,
    unavailability: watch::Sender<Option<Unavailability>>,
}

/// The values that are published before Raft's effects are executed. The methods of
/// [`ConsensusStatus`] describe them.
pub(super) struct StatusUpdate {
    pub(super) term: Term,
    pub(super) leader: Option<MemberId>,
    pub(super) commit_index: Index,
    pub(super) last_log_term: Term,
    pub(super) last_log_index: Index,
    pub(super) is_view_linearizable: bool,
    pub(super) is_lone_leader: bool,
}

impl ConsensusStatus {
    pub(crate) fn term(&self) -> Term {
        Term(self.term.load(Ordering::Acquire))
    }

    /// Returns the known leader, or [`MemberId::NONE`].
    pub(crate) fn leader(&self) -> MemberId {
        MemberId(self.leader.load(Ordering::Acquire))
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.leader() != MemberId::NONE
    }

    /// Returns when the member gave up its last leader, unless it has a new one.
    pub(crate) fn leaderless_since(&self) -> Option<Duration> {
        let load_time = || Duration::from_millis(self.leader_lost_at_ms.load(Ordering::Acquire));
        (!self.has_leader()).then(load_time)
    }

    pub(crate) fn commit_index(&self) -> Index {
        Index(self.commit_index.load(Ordering::Acquire))
    }

    pub(crate) fn last_log_term(&self) -> Term {
        Term(self.last_log_term.load(Ordering::Acquire))
    }

    pub(crate) fn last_log_index(&self) -> Index {
        Index(self.last_log_index.load(Ordering::Acquire))
    }

    /// Returns whether reads need no ReadIndex request, because this member leads and has no peers,
    /// not even learners. Becomes false before the first message is sent to a new member.
    pub(crate) fn is_view_linearizable(&self) -> bool {
        self.is_view_linearizable.load(Ordering::Acquire)
    }

    /// Returns whether this member leads as the only voter, so that no other member can depose it.
    pub(crate) fn is_lone_leader(&self) -> bool {
        self.is_lone_leader.load(Ordering::Acquire)
    }

    /// Returns whether the latest leader was elected less than `window` after `start`.
    pub(crate) fn was_leader_elected_within(&self, start: Duration, window: Duration) -> bool {
        let elected_at = Duration::from_millis(self.leader_elected_at_ms.load(Ordering::Acquire));
        start > elected_at.saturating_sub(window) && start < elected_at
    }

    /// Returns the result of `RaftNode::quorum_depends_on_full_disk` at the last tick.
    pub(crate) fn quorum_depends_on_full_disk(&self) -> Option<bool> {
        *self.quorum_depends_on_full_disk.lock()
    }

    /// Returns a receiver of the reason why this member is unavailable, if it is.
    pub(crate) fn unavailability(&self) -> watch::Receiver<Option<Unavailability>> {
        self.unavailability.subscribe()
    }

    pub(super) fn set_unavailability(&self, reason: Option<Unavailability>) {
        self.unavailability.send_replace(reason);
    }

    /// Stores the term before the leader, so that a thread that sees a leader also sees its term.
    pub(super) fn publish(&self, update: &StatusUpdate, clock: &dyn Clock) {
        if update.leader.is_none() && self.has_leader() {
            self.leader_lost_at_ms.store(to_millis(clock.now()), Ordering::Release);
        }
        self.term.store(update.term.0, Ordering::Release);
        self.commit_index.store(update.commit_index.0, Ordering::Release);
        self.last_log_term.store(update.last_log_term.0, Ordering::Release);
        self.last_log_index.store(update.last_log_index.0, Ordering::Release);
        self.leader.store(update.leader.unwrap_or(MemberId::NONE).0, Ordering::Release);
        self.is_view_linearizable.store(update.is_view_linearizable, Ordering::Release);
        self.is_lone_leader.store(update.is_lone_leader, Ordering::Release);
    }

    pub(super) fn record_election(&self, now: Duration) {
        self.leader_elected_at_ms.store(to_millis(now), Ordering::Release);
    }

    pub(super) fn set_quorum_depends_on_full_disk(&self, depends: Option<bool>) {
        *self.quorum_depends_on_full_disk.lock() = depends;
    }
}

fn to_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
