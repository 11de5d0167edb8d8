//! The queues of reservations that wait for memory, one for each account.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use tokio::sync::oneshot;

use super::gauge::Level;
use super::{ClientBudget, MemoryAccount, MemoryBudget, MemoryReservation, ReservationTooLarge};
use crate::Limit;

/// Self-clocked fair queueing (Golestani, 1994): waiting clients receive equal shares of bytes, and
/// each client's reservations are granted in order.
#[derive(Debug, Default)]
pub(super) struct FairQueue {
    waiters: BTreeMap<QueuePosition, MemoryWaiter>,
    /// The [`QueuePosition::finish_tag`] of the most recently served waiter.
    virtual_time: usize,
    arrival_count: usize,
}

/// The sort key of a waiter. The field order matters: arrival only breaks ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    /// The virtual time, measured in bytes, at which the waiter is due to be served.
    finish_tag: usize,
    arrival_number: usize,
}

pub(super) type GrantResult = Result<MemoryReservation, ReservationTooLarge>;

#[derive(Debug)]
struct MemoryWaiter {
    client: ClientBudget,
    bytes: usize,
    arrival_tick: usize,
    sender: oneshot::Sender<GrantResult>,
}

impl ClientBudget {
    pub(super) fn reserve_or_queue(
        &self,
        account: MemoryAccount,
        bytes: usize,
        is_first: bool,
    ) -> PendingReservation {
        let budget = self.budget();
        let (sender, receiver) = oneshot::channel();
        let mut future =
            PendingReservation { client: self.clone(), account, position: None, receiver };

        match self.try_reserve(account, bytes) {
            Some(reservation) => {
                let _ = sender.send(Ok(reservation));
            }
            None if bytes > budget.pressure_threshold() => {
                let _ = sender.send(Err(budget.too_large_error(bytes)));
            }
            None => {
                let mut queues = budget.queues.lock();
                let queue = &mut queues[account as usize];
                let last_finish_tag = &self.usage(account).last_finish_tag;
                let finish_tag = last_finish_tag.load(Relaxed).max(queue.virtual_time) + bytes;
                last_finish_tag.store(finish_tag, Relaxed);

                queue.arrival_count += 1;
                let finish_tag = if is_first { 0 } else { finish_tag };
                let position = QueuePosition { finish_tag, arrival_number: queue.arrival_count };
                future.position = Some(position);
                let arrival_tick = budget.tick_count.load(Relaxed);
                let waiter = MemoryWaiter { client: self.clone(), bytes, arrival_tick, sender };
                queue.waiters.insert(position, waiter);
                budget.queue_lengths.set(account as usize, queue.waiters.len());
                drop(queues);

                // Memory may have been released after `try_reserve` but before we were queued.
                budget.grant_queued_reservations();
            }
        }
        future
    }
}

impl MemoryBudget {
    pub(super) fn grant_queued_reservations(&self) {
        // Between ticks, a measurement includes memory that has already been freed.
        self.serve_queues(|_| !self.gauge.has_meter());
    }

    /// Grants queued reservations in order while they fit. Fails those that are too large, if
    /// `may_refuse` allows it for the tick of their arrival.
    pub(super) fn serve_queues(&self, may_refuse: impl Fn(usize) -> bool) {
        let mut queues = self.queues.lock();
        let mut results = Vec::new();

        // Responses come first, because they complete calls.
        for (account, queue) in MemoryAccount::ALL.into_iter().zip(&mut *queues).rev() {
            while let Some(head) = queue.waiters.first_entry() {
                let MemoryWaiter { ref client, bytes, arrival_tick, .. } = *head.get();
                let level = client.allowed_level(account, bytes);
                let result = match client.try_reserve_up_to(account, bytes, level) {
                    Some(reservation) => Ok(reservation),
                    None if may_refuse(arrival_tick) && bytes > self.max_reservation_bytes() => {
                        Err(self.too_large_error(bytes))
                    }
                    None => break,
                };

                queue.virtual_time = queue.virtual_time.max(head.key().finish_tag);
                results.push((head.remove(), result));
            }
            self.queue_lengths.set(account as usize, queue.waiters.len());
        }

        // Unlock first: if a receiver is gone, dropping its reservation takes the lock again.
        drop(queues);
        for (waiter, result) in results {
            let _ = waiter.sender.send(result);
        }
    }

    /// Grants the queued reservations of light clients that fit by now. They pass the others, as
    /// they would have on arrival.
    pub(super) fn serve_light_clients(&self) {
        let mut queues = self.queues.lock();
        let mut grants = Vec::new();
        for (account, queue) in MemoryAccount::ALL.into_iter().zip(&mut *queues) {
            let mut reservations = Vec::new();
            for (position, MemoryWaiter { client, bytes, .. }) in &queue.waiters {
                if client.allowed_level(account, *bytes) == Level::Full {
                    let reservation = client.try_reserve(account, *bytes);
                    reservations.extend(reservation.map(|reservation| (*position, reservation)));
                }
            }
            for (position, reservation) in reservations {
                grants.extend(queue.waiters.remove(&position).map(|waiter| (waiter, reservation)));
            }
            self.queue_lengths.set(account as usize, queue.waiters.len());
        }

        drop(queues);
        for (waiter, reservation) in grants {
            let _ = waiter.sender.send(Ok(reservation));
        }
    }
}

/// The future returned by [`ClientBudget::reserve`]. Dropping it cancels the reservation.
#[derive(Debug)]
pub struct PendingReservation {
    client: ClientBudget,
    account: MemoryAccount,
    position: Option<QueuePosition>,
    receiver: oneshot::Receiver<GrantResult>,
}

impl Future for PendingReservation {
    type Output = GrantResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<GrantResult> {
        let receive_result = std::task::ready!(Pin::new(&mut self.receiver).poll(cx));
        self.position = None;

        let result = receive_result.expect("a live waiter is never dequeued without a result");
        if result.is_err() {
            self.client.record_refusal(Limit::Memory);
        }
        Poll::Ready(result)
    }
}

impl Drop for PendingReservation {
    fn drop(&mut self) {
        if let Some(position) = self.position {
            let budget = self.client.budget();
            let waiter = budget.queues.lock()[self.account as usize].waiters.remove(&position);
            drop(waiter);
            // The reservations queued after this one may fit.
            budget.grant_queued_reservations();
        }
    }
}
