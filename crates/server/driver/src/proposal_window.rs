//! Limits the bytes of a member's unanswered proposals (docs/design/back-pressure.md).
//!
//! A client beyond the limit waits for its turn. So a follower forwards no more than its leader can
//! keep, and a client that gives up while it waits leaves nothing behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mainstay_protection::Limit;
use mainstay_types::limits::{ITEM_OVERHEAD_BYTES, PROPOSALS_WAITING_MAX};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::request::RequestError;

/// The window, with one permit for each byte.
pub(crate) struct ProposalWindow {
    permits: Arc<Semaphore>,
    size: u32,
    blocked_bytes: AtomicU64,
}

/// Counts the bytes of a waiting proposal, until it is dropped.
struct Blocked<'a>(&'a AtomicU64, u64);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl ProposalWindow {
    pub(crate) fn new(bytes: u64) -> ProposalWindow {
        let size = u32::try_from(bytes).unwrap_or(u32::MAX);
        let permits = Arc::new(Semaphore::new(size as usize));
        ProposalWindow { permits, size, blocked_bytes: AtomicU64::new(0) }
    }

    /// Returns the room for a proposal of this length, if it is free and no other proposal waits.
    pub(crate) fn try_enter(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_many_owned(self.cost(bytes)).ok()
    }

    /// Waits for the room, in the order of arrival.
    ///
    /// # Errors
    /// `TooManyRequests` if too many bytes wait already.
    pub(crate) async fn enter(&self, bytes: usize) -> Result<OwnedSemaphorePermit, RequestError> {
        let before = self.blocked_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let _blocked = Blocked(&self.blocked_bytes, bytes as u64);
        if before > Limit::WaitingWrites.get() {
            Limit::WaitingWrites.refuse("");
            return Err(RequestError::TooManyRequests);
        }
        let room = Arc::clone(&self.permits).acquire_many_owned(self.cost(bytes)).await;
        Ok(room.expect("the semaphore is never closed"))
    }

    /// Returns the bytes of the proposals that wait for room.
    pub(crate) fn blocked_bytes(&self) -> u64 {
        self.blocked_bytes.load(Ordering::Relaxed)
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
