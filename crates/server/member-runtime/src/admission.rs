//! Limits a member's pending proposals and linearizable reads (docs/design/memory.md).
//!
//! Requests beyond a limit wait in line. As a result, a follower forwards no more than its
//! leader can buffer, and a client that gives up while waiting leaves nothing in any queue.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mainstay_limits::memory::MemoryBudget;
use mainstay_raft_node::MAINTENANCE_BYTES_MAX;
use mainstay_types::limits::{ITEM_OVERHEAD_BYTES, PROPOSALS_WAITING_MAX};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::options::{min_queue_allowance, queue_allowance};
use crate::threads::queue_counter::QueueCounter;

/// A proposal's place in the window, which is released on drop.
pub(crate) struct ProposalPermit {
    _permit: OwnedSemaphorePermit,
    bytes: usize,
    admitted_bytes: Arc<QueueCounter>,
}

impl Drop for ProposalPermit {
    fn drop(&mut self) {
        self.admitted_bytes.subtract(self.bytes, Ordering::Relaxed);
    }
}

/// How a proposal reaches the log of the leader.
#[derive(Clone, Copy)]
pub(crate) enum ProposalRoute {
    Direct,
    /// Through a window of its own, on any member.
    Maintenance,
    /// `follower_count` includes this member.
    Forwarded {
        follower_count: u64,
    },
}

/// Decides when a request may be queued for Raft.
pub(crate) struct Admission {
    /// The limit on pending proposals, with one permit per byte while memory is free.
    proposal_window: Arc<Semaphore>,
    window_bytes: u32,
    /// The limit on pending maintenance, with one permit per byte.
    maintenance_window: Arc<Semaphore>,
    /// Total size of the proposals that hold a permit.
    admitted_bytes: Arc<QueueCounter>,
    memory: Arc<MemoryBudget>,
    /// Keeps linearizable reads from filling Raft's command queue.
    read_permits: Semaphore,
}

impl Admission {
    pub(crate) fn new(window_bytes: u64, memory: Arc<MemoryBudget>) -> Admission {
        let window_bytes = u32::try_from(window_bytes).unwrap_or(u32::MAX);
        Admission {
            proposal_window: Arc::new(Semaphore::new(window_bytes as usize)),
            window_bytes,
            maintenance_window: Arc::new(Semaphore::new(MAINTENANCE_BYTES_MAX as usize)),
            admitted_bytes: Arc::default(),
            memory,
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
    pub(crate) fn try_admit_proposal(
        &self,
        bytes: usize,
        route: ProposalRoute,
    ) -> Option<ProposalPermit> {
        let window = self.window(route);
        let permit = window.try_acquire_many_owned(self.required_permits(bytes, route)).ok()?;
        Some(self.record_admission(permit, bytes))
    }

    /// Waits for capacity in order of arrival. Waiting requests count towards the memory budget.
    pub(crate) async fn admit_proposal(
        &self,
        bytes: usize,
        route: ProposalRoute,
    ) -> ProposalPermit {
        let window = self.window(route);
        let permit = window.acquire_many_owned(self.required_permits(bytes, route)).await;
        self.record_admission(permit.expect("the semaphore is never closed"), bytes)
    }

    fn window(&self, route: ProposalRoute) -> Arc<Semaphore> {
        match route {
            ProposalRoute::Maintenance => Arc::clone(&self.maintenance_window),
            _ => Arc::clone(&self.proposal_window),
        }
    }

    fn record_admission(&self, permit: OwnedSemaphorePermit, bytes: usize) -> ProposalPermit {
        let bytes = (bytes + ITEM_OVERHEAD_BYTES as usize).min(permit.num_permits());
        self.admitted_bytes.add(bytes, Ordering::Relaxed);
        ProposalPermit { _permit: permit, bytes, admitted_bytes: Arc::clone(&self.admitted_bytes) }
    }

    /// Returns how many bytes of proposals may be queued for Raft: those that are admitted, even
    /// if the window has shrunk since, and another window of abandoned ones.
    pub(crate) fn queued_bytes_max(&self) -> u64 {
        let window_bytes = self.current_window_bytes();
        window_bytes + window_bytes.max(self.admitted_bytes.load(Ordering::Relaxed) as u64)
    }

    fn current_window_bytes(&self) -> u64 {
        queue_allowance(&self.memory).min(self.window_bytes.into())
    }

    /// Returns the number of permits that a proposal needs: its share of the current window.
    ///
    /// A proposal larger than the window takes all permits. Small proposals take a minimum number,
    /// so that a full window fills at most half of Raft's command queue.
    fn required_permits(&self, bytes: usize, route: ProposalRoute) -> u32 {
        let bytes = bytes as u64 + ITEM_OVERHEAD_BYTES;
        if matches!(route, ProposalRoute::Maintenance) {
            return bytes.min(MAINTENANCE_BYTES_MAX) as u32;
        }

        let mut window_bytes = self.current_window_bytes();
        if let ProposalRoute::Forwarded { follower_count } = route {
            // The leader may be under pressure although this member is not. It cannot make a
            // follower wait, and drops the proposals that exceed four of its allowances.
            let leader_queue_bytes = 4 * min_queue_allowance(&self.memory);
            window_bytes = window_bytes.min(leader_queue_bytes / follower_count);
        }

        let permits = bytes.saturating_mul(self.window_bytes.into()) / window_bytes;
        let min_permits = self.window_bytes / (PROPOSALS_WAITING_MAX as u32 / 2);
        u32::try_from(permits).unwrap_or(u32::MAX).clamp(min_permits, self.window_bytes)
    }
}

#[cfg(test)]
mod tests {
    use mainstay_limits::ClientLimits;
    use mainstay_limits::memory::{ClientBudget, MemoryAccount};
    use mainstay_types::limits::PROPOSAL_WINDOW_BYTES;

    use super::*;

    #[test]
    fn proposal_window_shrinks_under_pressure_without_rejecting_admitted_proposals() {
        let memory = Arc::new(MemoryBudget::with_limit(ClientLimits::for_tests(), 256 << 20));
        let admission = Admission::new(PROPOSAL_WINDOW_BYTES, Arc::clone(&memory));
        let fill_window = || -> Vec<_> {
            std::iter::from_fn(|| admission.try_admit_proposal(1_000_000, ProposalRoute::Direct))
                .collect()
        };
        let permits = fill_window();
        assert_eq!(permits.len(), 67);

        let _index = ClientBudget::new(&memory, "").force_reserve(MemoryAccount::Index, 256 << 20);
        assert!(admission.queued_bytes_max() > 67_000_000);

        drop(permits);
        assert_eq!(fill_window().len(), 4);
        assert_eq!(admission.queued_bytes_max(), 8 << 20);
    }

    #[test]
    fn followers_forward_no_more_than_leader_under_pressure_accepts() {
        for (limit, follower_count) in [(256 << 20, 2), (256 << 20, 4), (1 << 30, 2)] {
            let route = ProposalRoute::Forwarded { follower_count };
            let memory = Arc::new(MemoryBudget::with_limit(ClientLimits::for_tests(), limit));
            let admission = Admission::new(PROPOSAL_WINDOW_BYTES, Arc::clone(&memory));
            let permits: Vec<_> =
                std::iter::from_fn(|| admission.try_admit_proposal(1_000_000, route)).collect();
            let forwarded_bytes = 1_000_000 * permits.len() as u64;

            let _index = ClientBudget::new(&memory, "").force_reserve(MemoryAccount::Index, limit);
            assert!(follower_count * forwarded_bytes <= 4 * queue_allowance(&memory));
        }
    }

    #[test]
    fn proposal_window_limits_small_writes_to_half_of_raft_queue() {
        let admission = Admission::new(PROPOSAL_WINDOW_BYTES, MemoryBudget::for_tests());
        let permits: Vec<_> =
            std::iter::from_fn(|| admission.try_admit_proposal(20, ProposalRoute::Direct))
                .collect();
        assert_eq!(permits.len(), PROPOSALS_WAITING_MAX / 2);
    }
}
