//! Waiting queue for locks and elections, whose caller may disconnect.
//!
//! The holder of a lock, or the leader of an election, owns the oldest key below a prefix. Other
//! callers create a key and wait until all older keys are deleted. The transaction that creates the
//! key may be in progress when the caller disconnects. So a separate task runs all steps, and
//! deletes the key if the caller is gone.

use std::future::Future;

use mainstay_grpc::{Code, Status};
use tokio::sync::oneshot;

/// A key in the queue.
pub(super) trait QueueEntry: 'static {
    /// Response for the caller once the key is the first.
    type Reply: 'static;

    /// Returns whether this call has created the key, and not an earlier call with the same lease.
    fn is_new(&self) -> bool;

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

/// Creates a key and waits until it is the first. If this future is dropped, the key is given up,
/// even if its creation is still in progress.
pub(super) async fn wait_in_queue<P: QueueEntry>(
    enter: impl Future<Output = Result<P, Status>> + 'static,
    stopped: impl Future<Output = Status> + 'static,
) -> Result<P::Reply, Status> {
    let (mut sender, receiver) = oneshot::channel();
    let task = async move {
        let mut entry = match enter.await {
            Ok(entry) => entry,
            // If the caller is gone, the error is dropped.
            Err(status) => return drop(sender.send(Err(status))),
        };
        let waited = tokio::select! {
            biased;
            () = sender.closed() => Err((CallerState::Disconnected, gone())),
            status = stopped => Err((CallerState::Disconnected, status)),
            waited = entry.wait_until_first() => waited.map_err(|status| (CallerState::Connected, status)),
        };
        match waited {
            Ok(reply) => {
                // A key that already existed belongs to an earlier call, so it stays.
                if sender.send(Ok(reply)).is_err() && entry.is_new() {
                    entry.give_up(CallerState::Disconnected).await;
                }
            }
            Err((caller, status)) => {
                entry.give_up(caller).await;
                let _ = sender.send(Err(status));
            }
        }
    };
    drop(tokio::task::spawn_local(task));
    receiver.await.unwrap_or_else(|_| Err(gone()))
}

fn gone() -> Status {
    Status::new(Code::Canceled, "context canceled")
}
