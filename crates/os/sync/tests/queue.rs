//! Tests the queue with real locks, whose timeouts loom does not model.

use std::time::Duration;

use mainstay_sync::queue::{RecvError, TrySendError, bounded};

#[test]
fn queue_preserves_order_and_enforces_capacity() {
    let (sender, receiver) = bounded(2);
    assert_eq!(sender.try_send(1), Ok(()));
    assert_eq!(sender.try_send(2), Ok(()));
    assert_eq!(sender.try_send(3), Err(TrySendError::Full));

    assert_eq!(receiver.recv(), Ok(1));
    assert_eq!(receiver.try_recv(), Some(2));
    assert_eq!(receiver.try_recv(), None);
    assert_eq!(receiver.recv_timeout(Duration::from_millis(1)), Err(RecvError::Timeout));
}

#[test]
fn recv_drains_queue_then_fails_after_sender_is_dropped() {
    let (sender, receiver) = bounded(1);
    sender.force_send(1);
    drop(sender);
    assert_eq!(receiver.recv(), Ok(1));
    assert_eq!(receiver.recv(), Err(RecvError::Closed));
}
