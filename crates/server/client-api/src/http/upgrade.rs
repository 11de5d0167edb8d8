//! Switch of a connection to another protocol than HTTP.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

/// A connection's bytes in both directions.
pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Io for T {}

/// A task that takes a connection over.
pub(crate) type UpgradeTask =
    Box<dyn FnOnce(Box<dyn Io>, Bytes) -> Pin<Box<dyn Future<Output = ()>>>>;

/// Slot for the task that takes a connection over after the response that switches protocols. The
/// task gets the connection and the bytes that were already read.
#[derive(Clone, Default)]
pub(crate) struct Upgrade(Rc<RefCell<Option<UpgradeTask>>>);

impl Upgrade {
    /// Leaves a task that takes the connection over after the response.
    pub(crate) fn set(&self, task: UpgradeTask) {
        *self.0.borrow_mut() = Some(task);
    }

    /// Takes the task, if the request has left one.
    pub(crate) fn take(&self) -> Option<UpgradeTask> {
        self.0.borrow_mut().take()
    }
}
