//! Decides when a leader hands leadership over, because its disk or its applier is stuck.
//!
//! Raft does not wait for either, so such a leader would keep sending heartbeats and stay in office.
//! Its clients would get no answers, no lease would expire, and its backlog would stop all writes.

use mainstay_raft::{PeerStatus, Raft, Role};
use mainstay_types::{Index, MemberId};

/// Election timeouts for which a leader waits for its own disk.
const STUCK_DISK_ELECTIONS: u64 = 3;
/// Election timeouts for which a leader waits for its applier. Longer, because a slow entry is slow
/// on the next leader too.
const STUCK_APPLIER_ELECTIONS: u64 = 5;

/// An index, and the tick at which it last grew or nothing was left to do.
#[derive(Clone, Copy, Debug, Default)]
struct Progress(Index, u64);

impl Progress {
    /// Returns for how many ticks `reached` has stood still below `goal`.
    fn stuck_for(&mut self, now: u64, reached: Index, goal: Index) -> u64 {
        if reached >= goal || reached != self.0 {
            *self = Progress(reached, now);
        }
        now - self.1
    }
}

/// Progress of a leader's disk and applier.
#[derive(Debug, Default)]
pub(crate) struct Handover {
    durable: Progress,
    applied: Progress,
}

impl Handover {
    /// Returns the voter that should lead now, if this leader is stuck. Call at every tick.
    pub(crate) fn successor(&mut self, raft: &Raft, now: u64, election: u64) -> Option<MemberId> {
        let status = raft.status();
        let goal = |index| if status.role == Role::Leader { index } else { Index(0) };
        let disk = self.durable.stuck_for(now, status.durable, goal(status.last));
        let ready = goal(status.commit.min(status.durable));
        let applier = self.applied.stuck_for(now, status.applied, ready);
        let needed = if applier >= STUCK_APPLIER_ELECTIONS * election {
            status.commit
        } else if disk >= STUCK_DISK_ELECTIONS * election {
            status.durable.next()
        } else {
            return None;
        };
        let is_fit = |peer: &PeerStatus| {
            peer.id != status.id && !peer.is_learner && peer.recent_active && peer.matched >= needed
        };
        // Among equals, the next id in a circle: two stuck members must not only choose each other.
        let distance = |peer: &PeerStatus| peer.id.0.wrapping_sub(status.id.0);
        let fit = raft.peers().into_iter().filter(is_fit);
        let next = fit.max_by_key(|peer| (peer.matched, std::cmp::Reverse(distance(peer))))?;
        // One transfer is attempted in that time.
        (self.durable.1, self.applied.1) = (now, now);
        Some(next.id)
    }
}
