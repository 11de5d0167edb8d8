//! Ends a connection that holds memory and makes no progress while others wait.
//!
//! Each connection judges itself, on its own thread, and counts ticks instead of time. A thread that
//! stalls for a minute sees one tick, and reads its sockets before the next. So a stall of the
//! server is never taken for one of the client.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use mainstay_protection::Limit;
use mainstay_types::limits::PROGRESS_BYTES;
use tokio::time::{Sleep, sleep};

use super::{Admission, Stage};

/// Ticks in the stall timeout.
const TICKS: u32 = 10;
/// Ticks after which a connection is closed during an attack, or if it exceeds its reservation.
const FEW_TICKS: u32 = 2;

#[derive(Default)]
struct Ticks {
    timer: Option<Pin<Box<Sleep>>>,
    /// Ticks without progress.
    count: u32,
}

impl Admission {
    /// Runs the work of the connection's task. Returns `None` if the connection must be closed.
    pub async fn run<T>(&self, work: Pin<&mut impl Future<Output = T>>) -> Option<T> {
        let (mut work, mut ticks) = (work, Ticks::default());
        poll_fn(|cx| {
            self.task.replace(Some(cx.waker().clone()));
            Poll::Ready(())
        })
        .await;
        let running = pin!(poll_fn(|cx| {
            self.poll_first_message(cx);
            if let Poll::Ready(outcome) = work.as_mut().poll(cx) {
                return Poll::Ready(Some(outcome));
            }
            let limit = ready!(self.poll_stalled(&mut ticks, cx));
            limit.refuse(&self.remote);
            if !self.is_trusted() {
                self.control.count_stall();
            }
            Poll::Ready(None)
        }));
        self.cancel_token.run_until_cancelled(running).await.flatten()
    }

    /// Counts bytes that were read from the socket. 0 means that the client had sent nothing.
    pub(crate) fn count_progress(&self, bytes: usize) {
        self.was_silent.set(self.was_silent.get() || bytes == 0);
        self.progress.set(self.progress.get().saturating_add(bytes));
    }

    pub(super) fn mark_progress(&self) {
        self.progress.set(PROGRESS_BYTES);
    }

    /// Notes whether the server keeps the connection from being read.
    pub(crate) fn set_held_back(&self, held_back: bool) {
        self.held_back.set(held_back);
    }

    fn holds_request_memory(&self) -> bool {
        self.excess.get() > 0 || matches!(self.stage.get(), Stage::Reading(_))
    }

    /// Ready with the reason when the connection must be closed.
    fn poll_stalled(&self, ticks: &mut Ticks, cx: &mut Context<'_>) -> Poll<Limit> {
        if !self.holds_request_memory() && !self.holds_message_memory() {
            *ticks = Ticks::default();
            return Poll::Pending;
        }
        loop {
            let timer = ticks.timer.get_or_insert_with(|| {
                self.progress.set(0);
                Box::pin(sleep(self.control.stall_timeout / TICKS))
            });
            ready!(timer.as_mut().poll(cx));
            timer.set(sleep(self.control.stall_timeout / TICKS));
            // A connection beyond its reservation has no excuse. Such connections can fill the memory
            // and so pause each other, and a paused reader does not see that its client has left.
            let is_greedy = self.excess.get() > 0;
            // The tick itself makes the reader queue for its turn, which is no excuse for the client.
            let is_excused = !self.was_silent.take() && self.held_back.get();
            if !is_greedy && is_excused {
                continue;
            }
            if !is_greedy && self.progress.get() >= PROGRESS_BYTES {
                self.progress.set(0);
                ticks.count = 0;
                continue;
            }
            ticks.count += 1;
            if let Some(limit) = self.verdict(ticks.count, is_greedy) {
                return Poll::Ready(limit);
            }
        }
    }

    /// Returns the reason to close a connection that has made no progress for `ticks`.
    fn verdict(&self, ticks: u32, is_greedy: bool) -> Option<Limit> {
        if ticks >= TICKS && self.is_message_memory_needed() {
            return Some(Limit::StallSeconds);
        }
        if ticks < FEW_TICKS || !self.holds_request_memory() {
            return None;
        }
        let requests = self.control.requests.lock();
        let others_wait = requests.line.has_waiters();
        if is_greedy {
            let is_full = requests.line.taken > self.control.unreserved_bytes_max();
            return (others_wait || is_full && ticks >= 2 * TICKS).then_some(Limit::UntrustedBytes);
        }
        let is_late = ticks >= TICKS || self.control.is_attacked(&requests);
        (others_wait && is_late).then_some(Limit::StallSeconds)
    }
}
