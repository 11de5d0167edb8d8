//! Preload thread: reads the database into the page cache after startup.
//!
//! Upstream etcd reads the whole file before it serves clients. A member that starts from an index
//! checkpoint does so afterwards, one request at a time, which leaves room for the log.

use std::time::Duration;

use mainstay_backend::bolt::PREFETCH_REGION_BYTES;
use mainstay_sync::queue::{Receiver, RecvError};

use crate::shared::Shared;

/// Reads as much of the database as fits into free memory, unless `stop` closes first.
pub(crate) fn preload_db(shared: &Shared, stop: &Receiver<()>) {
    let mut loaded_bytes = 0;
    for region in 0..shared.backend.size().div_ceil(PREFETCH_REGION_BYTES) {
        let is_stopping = stop.recv_timeout(Duration::ZERO) == Err(RecvError::Closed);
        if is_stopping || loaded_bytes >= shared.options.memory.free_bytes() as u64 {
            return;
        }
        loaded_bytes += shared.backend.snapshot().reader().preload_region(region);
    }
}
