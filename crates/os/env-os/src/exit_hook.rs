//! Work that a server does before a panic or a signal ends it, such as writing queued log lines.

use std::io;
use std::sync::OnceLock;

use crate::signals;

static EXIT_HOOK: OnceLock<fn()> = OnceLock::new();

/// Runs `hook` before the process exits because of a panic, or of a signal that
/// [`StopSignals`](crate::StopSignals) does not receive. The hook must return within a bounded
/// time, and the other threads keep running meanwhile.
///
/// # Errors
/// Fails if the process already has a hook, or if its signals cannot be redirected to a thread.
pub fn set_exit_hook(hook: fn()) -> io::Result<()> {
    EXIT_HOOK.set(hook).map_err(|_| io::Error::other("the process already has an exit hook"))?;
    signals::start_fatal_signal_thread(hook)
}

/// Runs the hook, if there is one.
pub(crate) fn run_exit_hook() {
    if let Some(hook) = EXIT_HOOK.get() {
        hook();
    }
}
