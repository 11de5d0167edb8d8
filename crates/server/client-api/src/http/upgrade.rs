//! Hands an HTTP/1 connection over to another protocol, such as websocket.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

/// The bidirectional byte stream of an upgraded connection.
pub(crate) trait UpgradedIo: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> UpgradedIo for T {}

/// A task that takes over a connection, given its stream and the input that was already buffered.
pub(crate) type UpgradeTask =
    Box<dyn FnOnce(Box<dyn UpgradedIo>, Bytes) -> Pin<Box<dyn Future<Output = ()>>>>;

/// Slot for the task that takes over the connection after a `101 Switching Protocols` response.
#[derive(Clone, Default)]
pub(crate) struct UpgradeSlot(Rc<RefCell<Option<UpgradeTask>>>);

impl UpgradeSlot {
    /// Stores the task to run once the response has been sent.
    pub(crate) fn set(&self, task: UpgradeTask) {
        *self.0.borrow_mut() = Some(task);
    }

    /// Takes the task, if a request handler has stored one.
    pub(crate) fn take(&self) -> Option<UpgradeTask> {
        self.0.borrow_mut().take()
    }
}
