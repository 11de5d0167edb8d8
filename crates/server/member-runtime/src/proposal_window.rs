//! Limits the bytes of a member's unanswered proposals (docs/design/back-pressure.md).
//!
//! A client beyond the limit waits for its turn. So a follower forwards no more than its leader can
//! keep, and a client that gives up while it waits leaves nothing behind.

use std::sync::Arc;

use mainstay_types::limits::{ITEM_OVERHEAD_BYTES, PROPOSALS_WAITING_MAX};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The window, with one permit for each byte.
pub(crate) struct ProposalWindow {
    permits: Arc<Semaphore>,
    size: u32,
}

impl ProposalWindow {
    pub(crate) fn new(bytes: u64) -> ProposalWindow {
        let size = u32::try_from(bytes).unwrap_or(u32::MAX);
        let permits = Arc::new(Semaphore::new(size as usize));
        ProposalWindow { permits, size }
    }

    /// Returns the room for a proposal of this length, if it is free and no other proposal waits.
    pub(crate) fn try_enter(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_many_owned(self.cost(bytes)).ok()
    }

    /// Waits for the room, in the order of arrival. The waiting requests count in the memory budget.
    pub(crate) async fn enter(&self, bytes: usize) -> OwnedSemaphorePermit {
        let room = Arc::clone(&self.permits).acquire_many_owned(self.cost(bytes)).await;
        room.expect("the semaphore is never closed")
    }

    /// A proposal that is larger than the window takes all of it. A small one takes so much that
    /// the proposals in the window fill at most half of the queue of the consensus thread.
    fn cost(&self, bytes: usize) -> u32 {
        let bytes = u32::try_from(bytes as u64 + ITEM_OVERHEAD_BYTES).unwrap_or(u32::MAX);
        bytes.clamp(self.size / (PROPOSALS_WAITING_MAX as u32 / 2), self.size)
    }
}

#[cfg(test)]
mod tests {
    use mainstay_types::limits::PROPOSAL_WINDOW_BYTES;

    use super::*;

    #[test]
    fn small_writes_wait_before_the_queue_of_raft_is_full() {
        let window = ProposalWindow::new(PROPOSAL_WINDOW_BYTES);
        let entered: Vec<_> = std::iter::from_fn(|| window.try_enter(20)).collect();
        assert_eq!(entered.len(), PROPOSALS_WAITING_MAX / 2);
    }
}
