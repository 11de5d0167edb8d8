//! Limits the total size of a member's pending proposals (docs/design/back-pressure.md).
//!
//! Proposals beyond the limit wait in line. As a result, a follower forwards no more than its
//! leader can buffer, and a client that gives up while waiting leaves nothing in any queue.

use std::sync::Arc;

use mainstay_types::limits::{ITEM_OVERHEAD_BYTES, PROPOSALS_WAITING_MAX};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The limit on pending proposals, as a semaphore with one permit per byte.
pub(crate) struct ProposalWindow {
    permits: Arc<Semaphore>,
    capacity_bytes: u32,
}

impl ProposalWindow {
    pub(crate) fn new(bytes: u64) -> ProposalWindow {
        let capacity_bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let permits = Arc::new(Semaphore::new(capacity_bytes as usize));
        ProposalWindow { permits, capacity_bytes }
    }

    /// Reserves capacity for a proposal, if enough is free and no other proposal is waiting.
    pub(crate) fn try_acquire(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_many_owned(self.required_permits(bytes)).ok()
    }

    /// Waits for capacity in order of arrival. Waiting requests count towards the memory budget.
    pub(crate) async fn acquire(&self, bytes: usize) -> OwnedSemaphorePermit {
        Arc::clone(&self.permits)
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
        let min_permits = self.capacity_bytes / (PROPOSALS_WAITING_MAX as u32 / 2);
        bytes.clamp(min_permits, self.capacity_bytes)
    }
}

#[cfg(test)]
mod tests {
    use mainstay_types::limits::PROPOSAL_WINDOW_BYTES;

    use super::*;

    #[test]
    fn proposal_window_limits_small_writes_to_half_of_raft_queue() {
        let window = ProposalWindow::new(PROPOSAL_WINDOW_BYTES);
        let permits: Vec<_> = std::iter::from_fn(|| window.try_acquire(20)).collect();
        assert_eq!(permits.len(), PROPOSALS_WAITING_MAX / 2);
    }
}
