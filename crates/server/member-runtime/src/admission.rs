//! Limits a member's pending proposals and linearizable reads (docs/design/back-pressure.md).
//!
//! Requests beyond a limit wait in line. As a result, a follower forwards no more than its
//! leader can buffer, and a client that gives up while waiting leaves nothing in any queue.

use std::sync::Arc;

use mainstay_types::limits::{ITEM_OVERHEAD_BYTES, PROPOSALS_WAITING_MAX};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Decides when a request may be queued for Raft.
pub(crate) struct Admission {
    /// The limit on pending proposals, with one permit per byte.
    proposal_window: Arc<Semaphore>,
    window_bytes: u32,
    /// Keeps linearizable reads from filling Raft's command queue.
    read_permits: Semaphore,
}

impl Admission {
    pub(crate) fn new(window_bytes: u64) -> Admission {
        let window_bytes = u32::try_from(window_bytes).unwrap_or(u32::MAX);
        Admission {
            proposal_window: Arc::new(Semaphore::new(window_bytes as usize)),
            window_bytes,
            read_permits: Semaphore::new(PROPOSALS_WAITING_MAX / 4),
        }
    }

    /// Admits a linearizable read, unless it would have to wait.
    pub(crate) fn try_admit_read(&self) -> Option<SemaphorePermit<'_>> {
        self.read_permits.try_acquire().ok()
    }

    /// Admits linearizable reads in order of arrival.
    pub(crate) async fn admit_read(&self) -> SemaphorePermit<'_> {
        self.read_permits.acquire().await.expect("the semaphore is never closed")
    }

    /// Reserves capacity for a proposal, if enough is free and no other proposal is waiting.
    pub(crate) fn try_admit_proposal(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.proposal_window).try_acquire_many_owned(self.required_permits(bytes)).ok()
    }

    /// Waits for capacity in order of arrival. Waiting requests count towards the memory budget.
    pub(crate) async fn admit_proposal(&self, bytes: usize) -> OwnedSemaphorePermit {
        Arc::clone(&self.proposal_window)
            .acquire_many_owned(self.required_permits(bytes))
            .await
            .expect("the semaphore is never closed")
    }

    /// Returns the number of permits that a proposal needs.
    ///
    /// A proposal larger than the window takes all permits. Small proposals take a minimum number,
    /// so that a full window fills at most half of Raft's command queue.
    fn required_permits(&self, bytes: usize) -> u32 {
        let bytes = u32::try_from(bytes as u64 + ITEM_OVERHEAD_BYTES).unwrap_or(u32::MAX);
        let min_permits = self.window_bytes / (PROPOSALS_WAITING_MAX as u32 / 2);
        bytes.clamp(min_permits, self.window_bytes)
    }
}

#[cfg(test)]
mod tests {
    use mainstay_types::limits::PROPOSAL_WINDOW_BYTES;

    use super::*;

    #[test]
    fn proposal_window_limits_small_writes_to_half_of_raft_queue() {
        let admission = Admission::new(PROPOSAL_WINDOW_BYTES);
        let permits: Vec<_> = std::iter::from_fn(|| admission.try_admit_proposal(20)).collect();
        assert_eq!(permits.len(), PROPOSALS_WAITING_MAX / 2);
    }
}
