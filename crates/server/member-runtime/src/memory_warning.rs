//! Warns before the replicated state outgrows the memory limit (docs/design/memory.md).
//!
//! The sizes are estimates, and not every limit gets the process killed, so nothing is refused. If
//! the member is killed, its last warning tells the administrator how to recover.

use std::path::Path;

use mainstay_apply::LoadProgress;
use mainstay_env::Disk;
use mainstay_limits::memory::MemoryBudget;

/// Memory for an idle process and for queues of the minimum size, in bytes.
const PROCESS_BYTES: usize = 48 << 20;

/// Logs a warning when the key index, leases and users take half of the memory budget, and again
/// for every further eighth.
pub struct MemoryWarning<'a> {
    budget: &'a MemoryBudget,
    /// The smallest size of the state since the last warning.
    baseline_bytes: usize,
}

impl MemoryWarning<'_> {
    /// Creates the warning for a member with this budget.
    pub fn new(budget: &MemoryBudget) -> MemoryWarning<'_> {
        MemoryWarning { budget, baseline_bytes: 0 }
    }

    /// Checks the size of a state that is completely loaded.
    pub fn check(&mut self, state_bytes: usize) {
        self.check_partial(state_bytes, || 1.0);
    }

    /// Checks a state that is being loaded. `loaded_fraction` returns a number from 0 to 1.
    fn check_partial(&mut self, state_bytes: usize, loaded_fraction: impl FnOnce() -> f64) {
        let budget_bytes = self.budget.pressure_threshold();
        self.baseline_bytes = self.baseline_bytes.min(state_bytes);
        if state_bytes <= budget_bytes / 2 || state_bytes < self.baseline_bytes + budget_bytes / 8 {
            return;
        }
        self.baseline_bytes = state_bytes;

        // The margin keeps the whole state below the budget, so that clients need not wait.
        let loaded_fraction = loaded_fraction();
        let required_bytes = state_bytes as f64 / loaded_fraction * 1.25 + PROCESS_BYTES as f64;
        tracing::warn!(
            "index-bytes" = state_bytes,
            "loaded-percent" = (loaded_fraction * 100.0) as u64,
            "memory-limit-mib" = self.budget.limit() >> 20,
            "estimated-need-mib" = required_bytes as u64 >> 20,
            "keys, history and leases use more than half of the memory budget: discard history \
             with `etcdctl compaction REVISION`, and set --auto-compaction-retention. If the \
             member is killed before that, first raise its memory limit to the estimated need"
        );
    }
}

/// Returns a progress callback that warns while the state is loaded from the file at `path`.
pub(crate) fn warn_while_loading<'a>(
    disk: &dyn Disk,
    path: &Path,
    budget: &'a MemoryBudget,
) -> impl FnMut(LoadProgress) + use<'a> {
    // If the file is unreadable, loading it reports the error.
    let file_len = disk.metadata(path).ok().flatten().map_or(0, |metadata| metadata.len);
    let mut warning = MemoryWarning::new(budget);
    move |progress| match progress.read_bytes {
        Some(read_bytes) if read_bytes < file_len => {
            warning.check_partial(progress.memory_bytes, || read_bytes as f64 / file_len as f64);
        }
        _ => warning.check(progress.memory_bytes),
    }
}
