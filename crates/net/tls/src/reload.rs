//! A thread that reloads changed certificates and revocation lists, so that revocations take effect
//! and expiry warnings are logged even while no client connects.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use mainstay_env_os::threads;

use super::ServerTls;

/// How often the files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Stops the reload thread when dropped. The thread is not joined, because reading a file may block
/// indefinitely.
pub struct TlsReloadThread {
    _stop: Sender<()>,
}

impl TlsReloadThread {
    /// Starts the thread for these configurations. Returns `None` if there are none.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start<'a>(
        configs: impl Iterator<Item = &'a Arc<ServerTls>>,
    ) -> io::Result<Option<TlsReloadThread>> {
        let mut unique_configs: Vec<Arc<ServerTls>> = Vec::new();
        for config in configs {
            if !unique_configs.iter().any(|existing| Arc::ptr_eq(existing, config)) {
                unique_configs.push(Arc::clone(config));
            }
        }
        if unique_configs.is_empty() {
            return Ok(None);
        }

        let (stop_sender, stop_receiver) = channel();
        let run_reload_loop = move || {
            while stop_receiver.recv_timeout(RELOAD_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                for config in &unique_configs {
                    config.reload_if_changed();
                }
            }
        };
        threads::spawn("certificates", run_reload_loop)?;
        Ok(Some(TlsReloadThread { _stop: stop_sender }))
    }
}
