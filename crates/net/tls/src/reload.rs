//! Thread that reloads changed certificates and revocation lists, even while no client connects. So
//! connections with revoked certificates are closed, and expiry warnings are logged, in time.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use super::ServerTls;

/// Interval between two checks.
const EVERY: Duration = Duration::from_secs(1);

/// Handle of the thread, which ends when this is dropped. Nothing waits for that end, because a
/// file may hang.
pub struct ReloadThread {
    _stop: Sender<()>,
}

impl ReloadThread {
    /// Starts the thread for these configurations. Returns `None` if there are none.
    ///
    /// # Errors
    /// A thread could not be started.
    pub fn start<'a>(
        tls: impl Iterator<Item = &'a Arc<ServerTls>>,
    ) -> io::Result<Option<ReloadThread>> {
        let mut all: Vec<Arc<ServerTls>> = Vec::new();
        for one in tls {
            if !all.iter().any(|known| Arc::ptr_eq(known, one)) {
                all.push(Arc::clone(one));
            }
        }
        if all.is_empty() {
            return Ok(None);
        }
        let (stop, stopped) = channel();
        let reload = move || {
            while stopped.recv_timeout(EVERY) == Err(RecvTimeoutError::Timeout) {
                all.iter().for_each(|tls| tls.reload_if_changed());
            }
        };
        std::thread::Builder::new().name("certificates".to_owned()).spawn(reload)?;
        Ok(Some(ReloadThread { _stop: stop }))
    }
}
