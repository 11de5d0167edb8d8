//! The wait queue for locks and elections, including cleanup after a caller disconnects.
//!
//! The holder of a lock, or the leader of an election, owns the oldest key under a prefix. Other
//! callers create a key and wait until all older keys are deleted. If a caller disconnects while it
//! waits, its key is deleted.
//!
//! A caller may retry on another member with the same lease, and therefore the same key. A lagging
//! member must not delete that key, or two callers could hold the lock. So, as in etcd, only a
//! disconnect during the wait deletes the key. Before the wait the call is simply dropped, and
//! after the wait the key is kept.

use std::future::Future;

use mainstay_env_os::threads;
use mainstay_grpc::{Code, Status};
use tokio::sync::oneshot;

/// A key in the queue.
pub(super) trait QueueEntry: 'static {
    /// The response that the caller receives once its key is first in the queue.
    type Response: 'static;

    /// Waits until the key is first in the queue.
    fn wait_until_first(&mut self) -> impl Future<Output = Result<Self::Response, Status>>;

    /// Withdraws from the queue, because the caller disconnected or the wait failed.
    fn withdraw(&mut self, caller_state: CallerState) -> impl Future<Output = ()>;
}

/// Whether the caller is still connected when its key is withdrawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallerState {
    Connected,
    Disconnected,
}

/// Creates a key and waits until it is first in the queue.
///
/// `lease` is the lease ID from the request. If it is 0, no retry can reuse the key, so the key is
/// withdrawn no matter when the caller disconnects.
pub(super) async fn wait_in_queue<E: QueueEntry>(
    lease: i64,
    enqueue: impl Future<Output = Result<E, Status>> + 'static,
    shutdown: impl Future<Output = Status> + 'static,
) -> Result<E::Response, Status> {
    let (sender, receiver) = oneshot::channel();
    // Wait in a separate task, which can still clean up after this future is dropped.
    if lease == 0 {
        threads::spawn_local(async move {
            match enqueue.await {
                Ok(entry) => wait_and_respond(entry, shutdown, sender, false).await,
                Err(status) => {
                    // Sending fails only if the caller has disconnected.
                    let _ = sender.send(Err(status));
                }
            }
        });
    } else {
        let entry = enqueue.await?;
        threads::spawn_local(wait_and_respond(entry, shutdown, sender, true));
    }

    receiver.await.unwrap_or_else(|_| Err(canceled_status()))
}

/// Waits until the key is first and sends the response. Withdraws if the caller disconnects.
async fn wait_and_respond<E: QueueEntry>(
    mut entry: E,
    shutdown: impl Future<Output = Status>,
    mut sender: oneshot::Sender<Result<E::Response, Status>>,
    may_be_retried: bool,
) {
    let result = tokio::select! {
        biased;
        result = entry.wait_until_first() => {
            result.map_err(|status| (CallerState::Connected, status))
        }
        () = sender.closed() => Err((CallerState::Disconnected, canceled_status())),
        status = shutdown => Err((CallerState::Disconnected, status)),
    };

    match result {
        Ok(response) => {
            if sender.send(Ok(response)).is_err() && !may_be_retried {
                entry.withdraw(CallerState::Disconnected).await;
            }
        }
        Err((caller_state, status)) => {
            entry.withdraw(caller_state).await;
            let _ = sender.send(Err(status));
        }
    }
}

fn canceled_status() -> Status {
    Status::new(Code::Canceled, "context canceled")
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;
    use std::rc::Rc;

    use super::*;

    /// An entry that is first either immediately or never, and records whether it was withdrawn.
    struct FakeQueueEntry {
        is_first: bool,
        is_withdrawn: Rc<Cell<bool>>,
    }

    impl QueueEntry for FakeQueueEntry {
        type Response = ();

        async fn wait_until_first(&mut self) -> Result<(), Status> {
            if self.is_first { Ok(()) } else { pending().await }
        }

        async fn withdraw(&mut self, _: CallerState) {
            self.is_withdrawn.set(true);
        }
    }

    #[derive(PartialEq)]
    enum DisconnectTime {
        BeforeEnqueue,
        AfterEnqueue,
    }

    #[derive(PartialEq)]
    enum QueuePosition {
        First,
        Waiting,
    }

    #[derive(Debug, PartialEq)]
    struct QueueKeyOutcome {
        is_created: bool,
        is_withdrawn: bool,
    }

    /// Drops a call after polling it once, and returns what happened to its key.
    fn abandon_call(
        lease: i64,
        disconnect: DisconnectTime,
        position: QueuePosition,
    ) -> QueueKeyOutcome {
        let is_created = Rc::new(Cell::new(false));
        let is_withdrawn = Rc::new(Cell::new(false));
        let entry = FakeQueueEntry {
            is_first: position == QueuePosition::First,
            is_withdrawn: Rc::clone(&is_withdrawn),
        };
        let created_flag = Rc::clone(&is_created);
        let enqueue = async move {
            if disconnect == DisconnectTime::BeforeEnqueue {
                tokio::task::yield_now().await;
            }
            created_flag.set(true);
            Ok(entry)
        };

        let tasks = tokio::task::LocalSet::new();
        tasks.spawn_local(async move {
            let call = wait_in_queue(lease, enqueue, pending());
            tokio::select! {
                biased;
                _ = call => panic!("the call must not complete on its first poll"),
                () = async {} => {}
            }
        });
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(tasks);

        QueueKeyOutcome { is_created: is_created.get(), is_withdrawn: is_withdrawn.get() }
    }

    /// A retry with the same lease may already hold the lock through this key.
    #[test]
    fn disconnect_after_acquiring_lock_keeps_key() {
        let outcome = abandon_call(7, DisconnectTime::AfterEnqueue, QueuePosition::First);
        assert_eq!(outcome, QueueKeyOutcome { is_created: true, is_withdrawn: false });
    }

    #[test]
    fn disconnect_before_enqueue_creates_no_lock_key() {
        let outcome = abandon_call(7, DisconnectTime::BeforeEnqueue, QueuePosition::First);
        assert_eq!(outcome, QueueKeyOutcome { is_created: false, is_withdrawn: false });
    }

    #[test]
    fn disconnect_while_waiting_for_lock_withdraws_key() {
        let outcome = abandon_call(7, DisconnectTime::AfterEnqueue, QueuePosition::Waiting);
        assert_eq!(outcome, QueueKeyOutcome { is_created: true, is_withdrawn: true });
    }

    /// The client does not know the lease that was granted for it, so no retry can reuse the key.
    #[test]
    fn disconnect_withdraws_lock_key_if_request_had_no_lease() {
        let outcome = abandon_call(0, DisconnectTime::BeforeEnqueue, QueuePosition::First);
        assert_eq!(outcome, QueueKeyOutcome { is_created: true, is_withdrawn: true });
    }
}
