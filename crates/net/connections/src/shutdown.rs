//! Broadcasts a server's shutdown to all of its threads and tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

/// A handle for checking or awaiting the server's shutdown.
#[derive(Clone)]
pub struct ShutdownSignal {
    is_triggered: Arc<AtomicBool>,
    signal: watch::Receiver<bool>,
}

/// Triggers the shutdown that [`ShutdownSignal`] signals.
pub struct ShutdownTrigger {
    is_triggered: Arc<AtomicBool>,
    signal: watch::Sender<bool>,
}

impl ShutdownSignal {
    /// Creates a connected trigger and signal.
    pub fn pair() -> (ShutdownTrigger, ShutdownSignal) {
        let is_triggered = Arc::new(AtomicBool::new(false));
        let (sender, receiver) = watch::channel(false);
        (
            ShutdownTrigger { is_triggered: Arc::clone(&is_triggered), signal: sender },
            ShutdownSignal { is_triggered, signal: receiver },
        )
    }

    /// Returns whether the server is shutting down.
    pub fn is_set(&self) -> bool {
        self.is_triggered.load(Ordering::Acquire)
    }

    /// Waits until the server shuts down.
    pub async fn wait(&self) {
        let mut receiver = self.signal.clone();
        // An error means that the server is already gone.
        let _ = receiver.wait_for(|is_triggered| *is_triggered).await;
    }
}

impl ShutdownTrigger {
    /// Signals the shutdown to all clones of [`ShutdownSignal`].
    pub fn trigger(&self) {
        self.is_triggered.store(true, Ordering::Release);
        // An error means that all receivers are gone.
        let _ = self.signal.send(true);
    }
}
