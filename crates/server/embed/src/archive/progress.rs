//! Reports the progress of `--archive-restore` to the log, and to the program that runs the member.

use std::time::{Duration, Instant};

use mainstay_member_runtime::MemberHandle;
use mainstay_types::format_bytes;
use parking_lot::Mutex;

use crate::lifecycle::{PhaseObserver, StartupPhase};

/// Minimum time between two reports of the download.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// A store that does not respond causes an archiving error within this time.
const ERROR_INTERVAL_MAX: Duration = Duration::from_mins(1);

pub(super) struct RestoreProgress {
    on_phase: PhaseObserver,
    reported_at: Mutex<Option<Instant>>,
}

impl RestoreProgress {
    pub(super) fn new(on_phase: PhaseObserver) -> RestoreProgress {
        RestoreProgress { on_phase, reported_at: Mutex::default() }
    }

    /// Reports that `bytes` of about `total_bytes` have been downloaded, unless a report is recent.
    pub(super) fn report_download(&self, bytes: u64, total_bytes: u64) {
        let mut reported_at = self.reported_at.lock();
        if reported_at.is_some_and(|time| time.elapsed() < REPORT_INTERVAL) {
            return;
        }
        *reported_at = Some(Instant::now());
        drop(reported_at);

        tracing::info!(
            downloaded = format_bytes(bytes),
            total = format_bytes(total_bytes),
            "the restore from the archive is in progress"
        );
        (self.on_phase)(StartupPhase::Restoring);
    }

    /// Reports every interval in which archiving has not failed, and never returns.
    pub(super) async fn report_while_archiving_succeeds(&self, handle: &MemberHandle) {
        let count_errors = || handle.options().archive.as_ref().map(|link| link.stats.errors.get());
        let mut error_count = count_errors();
        loop {
            let previous_count = std::mem::replace(&mut error_count, count_errors());
            if error_count == previous_count {
                (self.on_phase)(StartupPhase::Restoring);
            }
            tokio::time::sleep(ERROR_INTERVAL_MAX).await;
        }
    }
}
