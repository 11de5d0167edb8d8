//! Scrub thread: checks every page of the db periodically, so that damage is found while other
//! members can still repair it.
//!
//! A pass reads the file in slices and pauses after each, as the configured rate demands. Damage is
//! handled like damage that any other read finds.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backend::BackendError;
use mainstay_backend::bolt::Error;

use crate::shared::Shared;
use crate::threads::queue::{Receiver, RecvError};

/// Bytes that are checked between two pauses.
const SLICE_BYTES: u64 = 1 << 20;
/// Time from the start of the member to the first pass.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(60);

/// State of the thread.
pub(crate) struct Scrub {
    pub(crate) shared: Arc<Shared>,
}

impl Scrub {
    /// Runs until the channel closes.
    pub(crate) fn run(self, stop: &Receiver<()>) {
        let period = self.shared.options.scrub_period;
        let mut rest = FIRST_PASS_DELAY.min(period);
        while let Err(RecvError::Timeout) = stop.recv_timeout(rest) {
            let begun = self.shared.clock.now();
            if !self.pass(stop) {
                return;
            }
            let took = self.shared.clock.now().saturating_sub(begun);
            rest = period.saturating_sub(took).max(Duration::from_secs(1));
        }
    }

    /// Checks the whole file once. Returns `false` when the member stops.
    fn pass(&self, stop: &Receiver<()>) -> bool {
        let shared = &self.shared;
        let page_bytes = shared.backend.page_bytes();
        let slice = (SLICE_BYTES / page_bytes).max(1);
        let rate = shared.options.scrub_bytes_per_second.max(1);
        let mut at = 0;
        let mut pages = 0;
        let mut damaged = 0;
        let begun = shared.clock.now();
        loop {
            let scrubbed = match shared.backend.scrub(at, slice) {
                Ok(done) => {
                    pages += done.pages;
                    shared.stats.scrubbed_pages.inc_by(done.pages);
                    let Some(next) = done.next else { break };
                    at = next;
                    done.pages
                }
                Err(BackendError::Bolt(Error::Damaged { page, .. })) => {
                    // The read has reported the damage already.
                    damaged += 1;
                    at = page + 1;
                    slice
                }
                Err(BackendError::Bolt(error)) if error.is_bad_sector() => {
                    tracing::warn!(%error, "failed to verify some pages of the database");
                    damaged += 1;
                    at += slice;
                    slice
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to verify the pages of the database");
                    return true;
                }
            };
            let pause = Duration::from_secs_f64((scrubbed * page_bytes) as f64 / rate as f64);
            if !matches!(stop.recv_timeout(pause), Err(RecvError::Timeout)) {
                return false;
            }
        }
        shared.stats.scrub_passes.inc();
        let wall = shared.clock.wall().as_secs();
        shared.stats.scrub_ended.set(i64::try_from(wall).unwrap_or(i64::MAX));
        let took = shared.clock.now().saturating_sub(begun);
        tracing::info!(pages, damaged, took = ?took, "verified every page of the database");
        true
    }
}
