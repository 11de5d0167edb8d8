//! Makes new connections wait for a free file descriptor.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Minimum interval between warnings.
const WARN_INTERVAL: Duration = Duration::from_mins(1);

/// Limits the number of open connections of a group of listeners.
pub struct ConnectionPermits {
    semaphore: Arc<Semaphore>,
    last_warning: Mutex<Option<Instant>>,
}

impl ConnectionPermits {
    /// Creates permits for `max_connections` connections, but at least one.
    pub fn new(max_connections: usize) -> ConnectionPermits {
        let semaphore = Semaphore::new(max_connections.clamp(1, Semaphore::MAX_PERMITS));
        ConnectionPermits { semaphore: Arc::new(semaphore), last_warning: Mutex::default() }
    }

    /// Waits for a permit to serve another connection. Logs a warning if none is available, because
    /// clients then wait in the kernel's accept queue without seeing an error.
    pub async fn acquire(&self) -> OwnedSemaphorePermit {
        if self.semaphore.available_permits() == 0 {
            self.warn_descriptors_exhausted();
        }
        Arc::clone(&self.semaphore).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Logs a warning, at most once per [`WARN_INTERVAL`].
    fn warn_descriptors_exhausted(&self) {
        let mut last_warning = self.last_warning.lock();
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
}
