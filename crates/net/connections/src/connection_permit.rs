//! Makes new connections wait for a free file descriptor.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Minimum interval between warnings, across the whole process.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Waits for a permit to serve another connection. Logs a warning if none is available, because
/// clients then wait in the kernel's accept queue without seeing an error.
///
/// # Errors
/// Fails if the semaphore is closed.
pub async fn acquire_connection_permit(
    permits: &Arc<Semaphore>,
) -> Result<OwnedSemaphorePermit, AcquireError> {
    if permits.available_permits() == 0 {
        warn_descriptors_exhausted();
    }
    Arc::clone(permits).acquire_owned().await
}

/// Logs a warning, at most once per [`WARN_INTERVAL`].
fn warn_descriptors_exhausted() {
    static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);

    let mut last_warning = LAST_WARNING.lock();
    if last_warning.is_some_and(|time| time.elapsed() < WARN_INTERVAL) {
        return;
    }
    *last_warning = Some(Instant::now());
    drop(last_warning);

    tracing::warn!(
        limit = mainstay_env_os::descriptor_limit(),
        "too many open files: new connections wait until others close; raise the hard limit \
         (ulimit -Hn, LimitNOFILE= of systemd)"
    );
}
