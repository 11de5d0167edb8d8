//! The effects of signals, as in a Go program.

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

/// Signals that a Go program ignores, but that would end this process. Scripts send `USR1` after a
/// rotation of logs. `XFSZ` reports a file that is too large, and the write fails anyway.
const IGNORED: [i32; 9] =
    [SIGUSR1, SIGUSR2, SIGALRM, SIGVTALRM, SIGPROF, SIGIO, SIGPWR, SIGXCPU, SIGXFSZ];

/// First real-time signal that no C library keeps for itself.
const FIRST_REAL_TIME: i32 = 35;

/// Exit code of a Go program that a signal ends, if the signal's own action does not.
const EXIT_CODE: i32 = 2;

/// Whether `TERM` and `INT` still end the process at once, because no [`StopSignals`] exist.
static ENDS_AT_ONCE: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Sets the actions of signals. Errors are ignored: a system without a signal never sends it.
pub(crate) fn set_default_actions() {
    // Unlike an ignored signal, a caught one has its usual effect on child processes.
    for signal in IGNORED.into_iter().chain(FIRST_REAL_TIME..=SIGRTMAX()) {
        let _ = register(signal, Arc::default());
    }
    let always = || Arc::new(AtomicBool::new(true));
    // The usual action writes a core file, with all keys and passwords.
    let _ = register_conditional_shutdown(SIGQUIT, EXIT_CODE, always());
    // The kernel drops signals that the first process of a container does not catch.
    if std::process::id() == 1 {
        let _ = register_conditional_shutdown(SIGHUP, EXIT_CODE, always());
        for signal in [SIGTERM, SIGINT] {
            let _ = register_conditional_shutdown(signal, EXIT_CODE, Arc::clone(&ENDS_AT_ONCE));
        }
    }
    // A process inherits the blocked signals of its parent.
    let ending = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM];
    let _ = SigSet::from_iter(ending).thread_unblock();
}

/// Receiver of `TERM` and `INT`. Once it exists, they no longer end the process.
pub struct StopSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

impl StopSignals {
    /// Starts to catch both signals. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// The system refuses the handlers.
    pub fn listen() -> io::Result<StopSignals> {
        let terminate = unix::signal(SignalKind::terminate())?;
        let interrupt = unix::signal(SignalKind::interrupt())?;
        ENDS_AT_ONCE.store(false, Ordering::SeqCst);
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
