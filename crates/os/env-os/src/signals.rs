//! Signal handling that matches the behavior of a Go program.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use nix::libc::{
    SIGALRM, SIGHUP, SIGINT, SIGIO, SIGPROF, SIGPWR, SIGQUIT, SIGRTMAX, SIGTERM, SIGUSR1, SIGUSR2,
    SIGVTALRM, SIGXCPU, SIGXFSZ,
};
use nix::sys::signal::{SigSet, Signal};
use signal_hook::flag::{register, register_conditional_shutdown};
use tokio::signal::unix::{self, SignalKind};

/// Signals that Go ignores, but that would terminate this process by default. Scripts send `USR1`
/// after rotating logs. `XFSZ` reports that a file is too large, and the write fails anyway.
const IGNORED_SIGNALS: [i32; 9] =
    [SIGUSR1, SIGUSR2, SIGALRM, SIGVTALRM, SIGPROF, SIGIO, SIGPWR, SIGXCPU, SIGXFSZ];

/// The first real-time signal that no C library reserves.
const FIRST_REAL_TIME_SIGNAL: i32 = 35;

/// Go's exit code for a fatal signal when the signal's default action does not kill the process.
const EXIT_CODE: i32 = 2;

/// Whether `TERM` and `INT` exit immediately. True until a [`StopSignals`] is created.
static SHOULD_EXIT_IMMEDIATELY: LazyLock<Arc<AtomicBool>> =
    LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Installs the signal handlers. Errors are ignored, since an unsupported signal is never sent.
pub(crate) fn install_signal_handlers() {
    // Install no-op handlers instead of `SIG_IGN`, which child processes would inherit.
    for signal in IGNORED_SIGNALS.into_iter().chain(FIRST_REAL_TIME_SIGNAL..=SIGRTMAX()) {
        let _ = register(signal, Arc::default());
    }

    let always_true_condition = || Arc::new(AtomicBool::new(true));
    // Exit on `SIGQUIT`, whose default action would dump core and expose all keys and passwords.
    let _ = register_conditional_shutdown(SIGQUIT, EXIT_CODE, always_true_condition());

    // A container's PID 1 needs explicit handlers, because the kernel discards its unhandled
    // signals.
    if std::process::id() == 1 {
        let _ = register_conditional_shutdown(SIGHUP, EXIT_CODE, always_true_condition());
        for signal in [SIGTERM, SIGINT] {
            let _ = register_conditional_shutdown(
                signal,
                EXIT_CODE,
                Arc::clone(&SHOULD_EXIT_IMMEDIATELY),
            );
        }
    }

    // Unblock the termination signals, in case the parent process had blocked them.
    let termination_signals = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM];
    let _ = SigSet::from_iter(termination_signals).thread_unblock();
}

/// A receiver for `TERM` and `INT`. Once it is created, they no longer terminate the process.
pub struct StopSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

impl StopSignals {
    /// Starts listening for both signals.
    ///
    /// # Errors
    /// Fails if the signal handlers cannot be installed.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn listen() -> io::Result<StopSignals> {
        let terminate = unix::signal(SignalKind::terminate())?;
        let interrupt = unix::signal(SignalKind::interrupt())?;
        SHOULD_EXIT_IMMEDIATELY.store(false, Ordering::SeqCst);
        Ok(StopSignals { terminate, interrupt })
    }

    /// Waits for one of the signals, and returns its number.
    pub async fn recv(&mut self) -> i32 {
        tokio::select! {
            _ = self.terminate.recv() => SIGTERM,
            _ = self.interrupt.recv() => SIGINT,
        }
    }
}
