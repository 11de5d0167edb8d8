//! Broadcasts a server's shutdown to all of its threads and tasks.

use tokio::sync::watch;

/// A handle for checking or awaiting the server's shutdown.
#[derive(Clone)]
pub struct ShutdownSignal {
    signal: watch::Receiver<bool>,
}

/// Triggers the shutdown that [`ShutdownSignal`] signals.
pub struct ShutdownTrigger {
    signal: watch::Sender<bool>,
}

impl ShutdownSignal {
    /// Creates a connected trigger and signal.
    pub fn pair() -> (ShutdownTrigger, ShutdownSignal) {
        let (sender, receiver) = watch::channel(false);
        (ShutdownTrigger { signal: sender }, ShutdownSignal { signal: receiver })
    }

    /// Returns whether the server is shutting down.
    pub fn is_set(&self) -> bool {
        *self.signal.borrow()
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
        // An error means that all receivers are gone.
        let _ = self.signal.send(true);
    }
}
