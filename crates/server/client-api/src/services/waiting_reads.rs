//! Memory limit for the requests of calls that wait: reads, and all others but writes of keys.

use std::cell::Cell;

use mainstay_grpc::{Status, errors};
use mainstay_protection::Limit;
use mainstay_types::limits::LARGE_READ_REQUEST_BYTES;

/// Counts the bytes of the large requests of one shard.
#[derive(Default)]
pub(super) struct WaitingReads(Cell<usize>);

/// The share of one request, returned on drop.
pub(super) struct Reservation<'a> {
    reads: &'a WaitingReads,
    bytes: usize,
}

impl WaitingReads {
    /// Counts a request of `bytes`. Small requests always pass.
    ///
    /// # Errors
    /// `too many requests` while the limit is reached.
    pub(super) fn reserve(&self, bytes: usize) -> Result<Reservation<'_>, Status> {
        let bytes = if bytes < LARGE_READ_REQUEST_BYTES { 0 } else { bytes };
        if bytes > 0 && self.0.get() >= Limit::WaitingReads.size() {
            Limit::WaitingReads.refuse("");
            return Err(errors::TOO_MANY_REQUESTS.status());
        }
        self.0.set(self.0.get() + bytes);
        Ok(Reservation { reads: self, bytes })
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.reads.0.set(self.reads.0.get() - self.bytes);
    }
}
