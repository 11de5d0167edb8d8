//! The wait of a listener for a free file descriptor.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Time between two warnings of a process.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Returns a permit for one more connection. Warns if there is none, because clients then wait in
/// the kernel's queue without any error.
///
/// # Errors
/// The semaphore is closed.
pub async fn connection_permit(
    permits: &Arc<Semaphore>,
) -> Result<OwnedSemaphorePermit, AcquireError> {
    static WARNED: Mutex<Option<Instant>> = Mutex::new(None);
    let is_due = || {
        let mut warned = WARNED.lock();
        let is_due = warned.is_none_or(|last| last.elapsed() >= WARN_INTERVAL);
        if is_due {
            *warned = Some(Instant::now());
        }
        is_due
    };
    if permits.available_permits() == 0 && is_due() {
        tracing::warn!(
            limit = mainstay_env_os::descriptor_limit(),
            "too many open files: new connections wait until others close; raise the hard limit \
             (ulimit -Hn, LimitNOFILE= of systemd)"
        );
    }
    Arc::clone(permits).acquire_owned().await
}
