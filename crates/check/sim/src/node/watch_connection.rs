//! The connection of a watch stream, which the member closes if its client does not read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mainstay_driver::WatchClient;

/// A connection whose client takes whole responses, so it shows no progress within one.
#[derive(Debug, Default)]
pub(super) struct WatchConnection {
    is_closed: AtomicBool,
}

impl WatchConnection {
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }
}

impl WatchClient for WatchConnection {
    fn name(&self) -> Arc<str> {
        "watcher".into()
    }

    fn needs_copies(&self) -> bool {
        false
    }

    fn written_bytes(&self) -> u64 {
        0
    }

    fn disconnect(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }
}
