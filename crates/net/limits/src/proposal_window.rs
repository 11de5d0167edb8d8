//! Limits a member's unanswered proposals (docs/design/memory.md).
//!
//! Proposals beyond the limit wait in line. As a result, a follower forwards no more than its leader
//! can buffer, and a client that gives up while waiting leaves nothing in any queue. Light clients
//! have a second line, so that they never wait for the backlog of the others.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;

use mainstay_types::limits::{ITEM_OVERHEAD_BYTES, PROPOSALS_WAITING_MAX};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::memory::MemoryBudget;

/// One part in this many of the window is kept for light clients.
const LIGHT_SHARE_DIVISOR: u32 = 16;
/// The largest proposal that may use that part. A few dozen larger ones would fill it.
const LIGHT_PROPOSAL_BYTES_MAX: usize = 16 << 10;

/// How a proposal reaches the log of the leader.
#[derive(Clone, Copy, Debug)]
pub enum ProposalRoute {
    /// This member is the leader.
    Direct,
    /// Through a window of its own, on any member.
    Maintenance,
    /// Through the leader.
    Forwarded {
        /// The number of followers, including this member.
        follower_count: u64,
    },
}

/// What decides a proposal's place in the window.
#[derive(Clone, Copy, Debug)]
pub struct ProposalSize {
    /// The length of the encoded proposal.
    pub bytes: usize,
    /// How it reaches the log.
    pub route: ProposalRoute,
    /// See [`ClientBudget::is_light_writer`](crate::memory::ClientBudget::is_light_writer).
    pub is_from_light_client: bool,
}

/// A proposal's place in the window, which is released on drop.
#[derive(Debug)]
pub struct ProposalPermit {
    _permit: OwnedSemaphorePermit,
    bytes: usize,
    admitted_bytes: Arc<AtomicUsize>,
}

impl Drop for ProposalPermit {
    fn drop(&mut self) {
        self.admitted_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

/// Decides when a proposal may be queued for Raft.
#[derive(Debug)]
pub struct ProposalWindow {
    /// The size of the window while memory is free. There is then one permit per byte.
    window_bytes: u32,
    common_lane: Lane,
    light_lane: Lane,
    maintenance_lane: Lane,
    /// Total size of the proposals that hold a permit.
    admitted_bytes: Arc<AtomicUsize>,
    memory: Arc<MemoryBudget>,
}

/// A part of the window, which admits proposals in order of arrival.
#[derive(Debug)]
struct Lane {
    permits: Arc<Semaphore>,
    capacity: u32,
}

impl Lane {
    fn new(capacity: u32) -> Lane {
        Lane { permits: Arc::new(Semaphore::new(capacity as usize)), capacity }
    }

    /// A proposal that is larger than the lane takes all of it.
    fn try_acquire(&self, count: u32) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_many_owned(count.min(self.capacity)).ok()
    }

    async fn acquire(&self, count: u32) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.permits).acquire_many_owned(count.min(self.capacity)).await;
        permit.expect("the semaphore is never closed")
    }
}

impl ProposalWindow {
    /// Creates a window of `window_bytes` for writes, and one of `maintenance_bytes`.
    pub fn new(
        window_bytes: u64,
        maintenance_bytes: u64,
        memory: Arc<MemoryBudget>,
    ) -> ProposalWindow {
        let window_bytes = u32::try_from(window_bytes).unwrap_or(u32::MAX);
        let light_bytes = window_bytes / LIGHT_SHARE_DIVISOR;
        ProposalWindow {
            window_bytes,
            common_lane: Lane::new(window_bytes - light_bytes),
            light_lane: Lane::new(light_bytes),
            maintenance_lane: Lane::new(u32::try_from(maintenance_bytes).unwrap_or(u32::MAX)),
            admitted_bytes: Arc::default(),
            memory,
        }
    }

    /// Admits a proposal, if enough of the window is free and no other proposal is waiting for it.
    pub fn try_admit(&self, size: ProposalSize) -> Option<ProposalPermit> {
        let count = self.count_permits(size);
        let (lane, second_lane) = self.choose_lanes(size);
        let permit = lane.try_acquire(count).or_else(|| second_lane?.try_acquire(count))?;
        Some(self.record_admission(permit, size))
    }

    /// Waits until a proposal is admitted. Waiting requests count towards the memory budget.
    pub async fn admit(&self, size: ProposalSize) -> ProposalPermit {
        loop {
            let count = self.count_permits(size);
            let permit = self.acquire(size, count).await;
            // If the window has halved meanwhile, a long line of such proposals would overflow it.
            // It can halve only a few times before it reaches its minimum.
            if self.count_permits(size) / 2 <= count {
                return self.record_admission(permit, size);
            }
        }
    }

    async fn acquire(&self, size: ProposalSize, count: u32) -> OwnedSemaphorePermit {
        let (lane, second_lane) = self.choose_lanes(size);
        let mut first = pin!(lane.acquire(count));
        let mut second = pin!(second_lane.map(|lane| lane.acquire(count)));
        poll_fn(|cx| match first.as_mut().poll(cx) {
            Poll::Pending => second.as_mut().as_pin_mut().map_or(Poll::Pending, |f| f.poll(cx)),
            ready => ready,
        })
        .await
    }

    fn choose_lanes(&self, size: ProposalSize) -> (&Lane, Option<&Lane>) {
        if matches!(size.route, ProposalRoute::Maintenance) {
            return (&self.maintenance_lane, None);
        }
        let fits_light_lane = size.is_from_light_client && size.bytes <= LIGHT_PROPOSAL_BYTES_MAX;
        (&self.common_lane, fits_light_lane.then_some(&self.light_lane))
    }

    fn record_admission(&self, permit: OwnedSemaphorePermit, size: ProposalSize) -> ProposalPermit {
        let bytes = (size.bytes + ITEM_OVERHEAD_BYTES as usize).min(permit.num_permits());
        self.admitted_bytes.fetch_add(bytes, Relaxed);
        // The request is about to be copied into a proposal, and that into the log.
        self.memory.record_copy(2 * size.bytes);
        ProposalPermit { _permit: permit, bytes, admitted_bytes: Arc::clone(&self.admitted_bytes) }
    }

    /// Returns how many bytes of proposals may be queued for Raft: those that are admitted, even
    /// if the window has shrunk since, and another window of abandoned ones.
    pub fn queued_bytes_max(&self) -> u64 {
        let window_bytes = self.current_window_bytes();
        window_bytes + window_bytes.max(self.admitted_bytes.load(Relaxed) as u64)
    }

    fn current_window_bytes(&self) -> u64 {
        self.memory.queue_allowance().min(self.window_bytes.into())
    }

    /// Returns the number of permits that a proposal needs: its share of the current window.
    ///
    /// Small proposals take a minimum number, so that a full window fills at most half of Raft's
    /// command queue.
    fn count_permits(&self, size: ProposalSize) -> u32 {
        let bytes = size.bytes as u64 + ITEM_OVERHEAD_BYTES;
        let mut window_bytes = self.current_window_bytes();
        match size.route {
            ProposalRoute::Maintenance => return u32::try_from(bytes).unwrap_or(u32::MAX),
            ProposalRoute::Direct => {}
            ProposalRoute::Forwarded { follower_count } => {
                // The leader may be under pressure although this member is not. It cannot make a
                // follower wait, and drops the proposals that exceed four of its allowances.
                let leader_queue_bytes = 4 * self.memory.min_queue_allowance();
                window_bytes = window_bytes.min(leader_queue_bytes / follower_count);
            }
        }

        let permits = bytes.saturating_mul(self.window_bytes.into()) / window_bytes;
        let min_permits = self.window_bytes / (PROPOSALS_WAITING_MAX as u32 / 2);
        u32::try_from(permits).unwrap_or(u32::MAX).max(min_permits)
    }
}

#[cfg(test)]
mod tests {
    use mainstay_types::limits::PROPOSAL_WINDOW_BYTES;

    use super::*;
    use crate::ClientLimits;
    use crate::memory::{ClientBudget, MemoryAccount};

    fn create_window(limit: usize) -> (ProposalWindow, Arc<MemoryBudget>) {
        let memory = Arc::new(MemoryBudget::with_limit(ClientLimits::for_tests(), limit));
        (ProposalWindow::new(PROPOSAL_WINDOW_BYTES, 0, Arc::clone(&memory)), memory)
    }

    fn fill(window: &ProposalWindow, size: ProposalSize) -> Vec<ProposalPermit> {
        std::iter::from_fn(|| window.try_admit(size)).collect()
    }

    const LARGE_PUT: ProposalSize =
        ProposalSize { bytes: 900_000, route: ProposalRoute::Direct, is_from_light_client: false };
    const LIGHT_PUT: ProposalSize =
        ProposalSize { bytes: 20, route: ProposalRoute::Direct, is_from_light_client: true };

    #[test]
    fn window_shrinks_under_pressure_without_rejecting_admitted_proposals() {
        let (window, memory) = create_window(256 << 20);
        let permits = fill(&window, LARGE_PUT);
        assert_eq!(permits.len(), 69);

        let _index = ClientBudget::new(&memory, "").force_reserve(MemoryAccount::Index, 256 << 20);
        assert!(window.queued_bytes_max() > 69 * 900_000);

        drop(permits);
        assert_eq!(fill(&window, LARGE_PUT).len(), 4);
        assert_eq!(window.queued_bytes_max(), 8 << 20);
    }

    #[test]
    fn followers_forward_no_more_than_leader_under_pressure_accepts() {
        for (limit, follower_count) in [(256 << 20, 2), (256 << 20, 4), (1 << 30, 2)] {
            let (window, memory) = create_window(limit);
            let route = ProposalRoute::Forwarded { follower_count };
            let permits = fill(&window, ProposalSize { bytes: 100_000, route, ..LIGHT_PUT });
            let forwarded_bytes = 100_000 * permits.len() as u64;

            let _index = ClientBudget::new(&memory, "").force_reserve(MemoryAccount::Index, limit);
            assert!(follower_count * forwarded_bytes <= 4 * memory.queue_allowance());
        }
    }

    #[test]
    fn window_limits_small_writes_to_half_of_raft_queue() {
        let (window, _) = create_window(16 << 30);
        assert_eq!(fill(&window, LIGHT_PUT).len(), PROPOSALS_WAITING_MAX / 2);
    }

    #[test]
    fn light_client_is_admitted_while_others_fill_window() {
        let (window, _) = create_window(16 << 30);
        let _permits = fill(&window, ProposalSize { is_from_light_client: false, ..LIGHT_PUT });
        assert!(window.try_admit(LIGHT_PUT).is_some());
    }
}
