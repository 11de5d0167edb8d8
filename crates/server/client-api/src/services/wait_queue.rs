//! Waiting queue for locks and elections, whose caller may disconnect.
//!
//! The holder of a lock, or the leader of an election, owns the oldest key below a prefix. Other
//! callers create a key and wait until all older keys are deleted. A caller that disconnects while it
//! waits gives up its key.
//!
//! A caller may repeat its call on another member, with the same lease and so with the same key. A
//! member that lags must not delete that key, or two callers hold the lock. So, as in etcd, a
//! call ends with its caller until the wait begins, and keeps its key once the wait has ended.

use std::future::Future;

use mainstay_grpc::{Code, Status};
use tokio::sync::oneshot;

/// A key in the queue.
pub(super) trait QueueEntry: 'static {
    /// Response for the caller once the key is the first.
    type Reply: 'static;

    /// Waits until the key is the first.
    fn wait_until_first(&mut self) -> impl Future<Output = Result<Self::Reply, Status>>;

    /// Gives up the key, because the caller is gone or waiting has failed.
    fn give_up(&mut self, caller: CallerState) -> impl Future<Output = ()>;
}

/// Whether the caller is still connected when its key is given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallerState {
    Connected,
    Disconnected,
}

/// Creates a key and waits until it is the first. `lease` is that of the request. A call without one
/// cannot be repeated, so its key is given up whenever its caller leaves.
pub(super) async fn wait_in_queue<P: QueueEntry>(
    lease: i64,
    enter: impl Future<Output = Result<P, Status>> + 'static,
    stopped: impl Future<Output = Status> + 'static,
) -> Result<P::Reply, Status> {
    let (sender, receiver) = oneshot::channel();
    if lease == 0 {
        drop(tokio::task::spawn_local(async move {
            match enter.await {
                Ok(entry) => wait(entry, stopped, sender, false).await,
                // If the caller is gone, the error is dropped.
                Err(status) => drop(sender.send(Err(status))),
            }
        }));
    } else {
        drop(tokio::task::spawn_local(wait(enter.await?, stopped, sender, true)));
    }
    receiver.await.unwrap_or_else(|_| Err(gone()))
}

/// Waits until the key is the first, and tells the caller. Gives the key up if the caller leaves.
async fn wait<P: QueueEntry>(
    mut entry: P,
    stopped: impl Future<Output = Status>,
    mut sender: oneshot::Sender<Result<P::Reply, Status>>,
    may_be_repeated: bool,
) {
    let waited = tokio::select! {
        biased;
        waited = entry.wait_until_first() => waited.map_err(|status| (CallerState::Connected, status)),
        () = sender.closed() => Err((CallerState::Disconnected, gone())),
        status = stopped => Err((CallerState::Disconnected, status)),
    };
    match waited {
        Ok(reply) => {
            if sender.send(Ok(reply)).is_err() && !may_be_repeated {
                entry.give_up(CallerState::Disconnected).await;
            }
        }
        Err((caller, status)) => {
            entry.give_up(caller).await;
            let _ = sender.send(Err(status));
        }
    }
}

fn gone() -> Status {
    Status::new(Code::Canceled, "context canceled")
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;
    use std::rc::Rc;

    use super::*;

    /// A key that is first at once or never, and notes whether it was given up.
    struct Key {
        is_first: bool,
        is_given_up: Rc<Cell<bool>>,
    }

    impl QueueEntry for Key {
        type Reply = ();

        async fn wait_until_first(&mut self) -> Result<(), Status> {
            if self.is_first { Ok(()) } else { pending().await }
        }

        async fn give_up(&mut self, _: CallerState) {
            self.is_given_up.set(true);
        }
    }

    /// Lets the caller leave before the key exists or, with `is_slow` false, just afterwards. Returns
    /// whether the key is created, and whether it is given up.
    fn abandon(lease: i64, is_slow: bool, is_first: bool) -> [bool; 2] {
        let key = Key { is_first, is_given_up: Rc::default() };
        let outcome = [Rc::<Cell<bool>>::default(), Rc::clone(&key.is_given_up)];
        let is_created = Rc::clone(&outcome[0]);
        let enter = async move {
            if is_slow {
                tokio::task::yield_now().await;
            }
            is_created.set(true);
            Ok(key)
        };
        let tasks = tokio::task::LocalSet::new();
        tasks.spawn_local(async move {
            let call = wait_in_queue(lease, enter, pending());
            tokio::select! {
                biased;
                _ = call => panic!("the wait cannot have ended"),
                () = async {} => {}
            }
        });
        tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(tasks);
        outcome.map(|flag| flag.get())
    }

    #[test]
    fn an_abandoned_call_leaves_the_key_alone_that_its_repetition_may_hold() {
        assert_eq!(abandon(7, true, true), [false, false], "no write follows the caller's end");
        assert_eq!(abandon(7, false, true), [true, false], "the key holds the lock");
        assert_eq!(abandon(7, false, false), [true, true], "the key waits");
        assert_eq!(abandon(0, true, true), [true, true], "nobody else knows the lease");
    }
}
