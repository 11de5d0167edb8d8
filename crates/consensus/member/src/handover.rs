//! Decides when a leader hands leadership over, because its disk does not answer.
//!
//! Raft does not wait for the disk, so such a leader would keep sending heartbeats and stay in
//! office. A leader without a disk applies and answers nothing.

use mainstay_raft::{Raft, Role};
use mainstay_types::{Index, MemberId};

/// Election timeouts for which a leader waits for its own disk.
const STUCK_DISK_ELECTIONS: u64 = 3;

/// Progress of a leader's disk.
#[derive(Debug, Default)]
pub(crate) struct DiskHandover {
    durable: Index,
    /// Tick at which `durable` last grew, or nothing was left to write.
    since: u64,
}

impl DiskHandover {
    /// Returns the voter that has synced most, if this leader's disk is stuck. Call at every tick.
    pub(crate) fn successor(&mut self, raft: &Raft, now: u64, election: u64) -> Option<MemberId> {
        let status = raft.status();
        let waits = status.role == Role::Leader
            && (status.durable < status.last || raft.has_unsynced_change());
        if !waits || status.durable != self.durable {
            *self = DiskHandover { durable: status.durable, since: now };
        }
        if now < self.since + STUCK_DISK_ELECTIONS * election {
            return None;
        }
        let mut others = raft.peers();
        others.retain(|peer| peer.id != status.id && !peer.is_learner);
        // A successor would need this disk for its election.
        if others.iter().filter(|peer| peer.recent_active).count() <= others.len().div_ceil(2) {
            return None;
        }
        let needed = status.durable.next().min(status.last);
        let fit = others.iter().filter(|peer| peer.recent_active && peer.matched >= needed);
        let next = fit.max_by_key(|peer| peer.matched)?;
        // One transfer is attempted in that time.
        self.since = now;
        Some(next.id)
    }
}

/// Returns whether a leadership transfer could leave the only other voter without a quorum. This
/// leader is being removed, and only a leader tells that voter of the commit.
pub(crate) fn strands_last_voter(raft: &Raft) -> bool {
    raft.peers().iter().filter(|peer| !peer.is_learner).count() == 2 && raft.has_pending_removal()
}
