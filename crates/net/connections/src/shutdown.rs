//! Shutdown signal of a server, for all its threads and tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

/// Shutdown signal of the server.
#[derive(Clone)]
pub struct Shutdown {
    flag: Arc<AtomicBool>,
    signal: watch::Receiver<bool>,
}

/// Triggers the shutdown that [`Shutdown`] signals.
pub struct ShutdownTrigger {
    flag: Arc<AtomicBool>,
    signal: watch::Sender<bool>,
}

impl Shutdown {
    /// Makes a signal and its trigger.
    pub fn pair() -> (ShutdownTrigger, Shutdown) {
        let flag = Arc::new(AtomicBool::new(false));
        let (sender, receiver) = watch::channel(false);
        (
            ShutdownTrigger { flag: Arc::clone(&flag), signal: sender },
            Shutdown { flag, signal: receiver },
        )
    }

    /// Returns whether the server is shutting down.
    pub fn is_set(&self) -> bool {
        self.flag.load(Ordering::Acquire)
    }

    /// Waits until the server shuts down.
    pub async fn wait(&self) {
        let mut receiver = self.signal.clone();
        // An error means that the server is already gone.
        let _ = receiver.wait_for(|ended| *ended).await;
    }
}

impl ShutdownTrigger {
    /// Signals the shutdown to all clones of [`Shutdown`].
    pub fn trigger(&self) {
        self.flag.store(true, Ordering::Release);
        // An error means that all receivers are gone.
        let _ = self.signal.send(true);
    }
}
