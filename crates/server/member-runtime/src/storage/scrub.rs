//! Scrub thread: checks every page of the database periodically, so that damage is found while
//! other members can still repair it.
//!
//! A pass reads the file in chunks, and pauses after each one to keep to the configured rate.
//! Damage is handled in the same way as when any other read finds it.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backend::BackendError;
use mainstay_backend::bolt::Error;
use mainstay_sync::queue::{Receiver, RecvError};

use crate::shared::Shared;

/// Number of bytes read between pauses.
const CHUNK_BYTES: u64 = 1 << 20;
/// Delay between startup and the first pass.
const FIRST_PASS_DELAY: Duration = Duration::from_mins(1);

/// Periodically verifies the checksums of all database pages.
pub(crate) struct Scrubber {
    pub(crate) shared: Arc<Shared>,
}

impl Scrubber {
    /// Runs scrub passes until the `stop` channel closes.
    pub(crate) fn run(self, stop: &Receiver<()>) {
        let scrub_interval = self.shared.options.scrub_period;
        let mut delay = FIRST_PASS_DELAY.min(scrub_interval);
        while let Err(RecvError::Timeout) = stop.recv_timeout(delay) {
            let start = self.shared.clock.now();
            if !self.verify_all_pages(stop) {
                return;
            }
            let elapsed = self.shared.clock.now().saturating_sub(start);
            delay = scrub_interval.saturating_sub(elapsed).max(Duration::from_secs(1));
        }
    }

    /// Verifies the whole file once. Returns `false` if the member is stopping.
    fn verify_all_pages(&self, stop: &Receiver<()>) -> bool {
        let shared = &self.shared;
        let page_bytes = shared.backend.page_bytes();
        let pages_per_chunk = (CHUNK_BYTES / page_bytes).max(1);
        let bytes_per_second = shared.options.scrub_bytes_per_second.max(1);

        let mut next_page = 0;
        let mut page_count = 0;
        let mut damaged_count = 0;
        let start = shared.clock.now();
        loop {
            match shared.backend.scrub(next_page, pages_per_chunk) {
                Ok(progress) => {
                    page_count += progress.verified_pages;
                    shared.stats.scrubbed_pages.inc_by(progress.verified_pages);
                    let Some(resume_page) = progress.next_page else { break };
                    next_page = resume_page;
                }
                Err(BackendError::Bolt(Error::Damaged { page, .. })) => {
                    // The backend has already passed this page to the damage handler.
                    damaged_count += 1;
                    next_page = page + 1;
                }
                Err(BackendError::Bolt(error)) if error.is_bad_sector() => {
                    tracing::warn!(%error, "failed to verify some pages of the database");
                    damaged_count += 1;
                    next_page += pages_per_chunk;
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to verify the pages of the database");
                    return true;
                }
            }

            let pause = Duration::from_secs_f64(CHUNK_BYTES as f64 / bytes_per_second as f64);
            if !matches!(stop.recv_timeout(pause), Err(RecvError::Timeout)) {
                return false;
            }
        }

        shared.stats.scrub_passes.inc();
        let unix_secs = shared.clock.wall().as_secs();
        shared.stats.scrub_ended.set(i64::try_from(unix_secs).unwrap_or(i64::MAX));
        let elapsed = shared.clock.now().saturating_sub(start);
        tracing::info!(
            pages = page_count,
            damaged = damaged_count,
            took = ?elapsed,
            "verified every page of the database"
        );
        true
    }
}
