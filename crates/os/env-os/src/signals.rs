//! Signal handling that matches the behavior of a Go program.

use std::io::{self, Read as _};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use nix::libc::{
    SIGALRM, SIGHUP, SIGINT, SIGIO, SIGPROF, SIGPWR, SIGQUIT, SIGRTMAX, SIGTERM, SIGUSR1, SIGUSR2,
    SIGVTALRM, SIGXCPU, SIGXFSZ,
};
use nix::sys::signal::{SigSet, Signal};
use parking_lot::Mutex;
use procfs::process::Process;
use signal_hook::flag::{register, register_conditional_shutdown, register_usize};
use signal_hook::{SigId, low_level};
use tokio::signal::unix::{self, SignalKind};

/// Signals that Go ignores, but that would terminate this process by default. Scripts send `USR1`
/// after rotating logs. `XFSZ` reports that a file is too large, and the write fails anyway.
const IGNORED_SIGNALS: [i32; 9] =
    [SIGUSR1, SIGUSR2, SIGALRM, SIGVTALRM, SIGPROF, SIGIO, SIGPWR, SIGXCPU, SIGXFSZ];

/// The first real-time signal that no C library reserves.
const FIRST_REAL_TIME_SIGNAL: i32 = 35;

/// Go's exit code for a fatal signal when the signal's default action does not kill the process.
const EXIT_CODE: i32 = 2;

/// Whether `TERM` and `INT` exit immediately. True until a [`StopSignals`] or the thread for fatal
/// signals takes them over.
static SHOULD_EXIT_IMMEDIATELY: LazyLock<Arc<AtomicBool>> =
    LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Whether `QUIT` and `HUP` exit immediately. True until the thread for fatal signals starts.
static SHOULD_QUIT_IMMEDIATELY: LazyLock<Arc<AtomicBool>> =
    LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// The handlers that pass `TERM` and `INT` to the thread for fatal signals, until a [`StopSignals`]
/// is created.
static FATAL_STOP_HANDLERS: Mutex<Vec<SigId>> = Mutex::new(Vec::new());

/// Installs the signal handlers. Errors are ignored, since an unsupported signal is never sent.
pub(crate) fn install_signal_handlers() {
    // Install no-op handlers instead of `SIG_IGN`, which child processes would inherit.
    for signal in IGNORED_SIGNALS.into_iter().chain(FIRST_REAL_TIME_SIGNAL..=SIGRTMAX()) {
        let _ = register(signal, Arc::default());
    }

    let quit_condition = || Arc::clone(&SHOULD_QUIT_IMMEDIATELY);
    // Exit on `SIGQUIT`, whose default action would dump core and expose all keys and passwords.
    let _ = register_conditional_shutdown(SIGQUIT, EXIT_CODE, quit_condition());

    // A container's PID 1 needs explicit handlers, because the kernel discards its unhandled
    // signals.
    if std::process::id() == 1 {
        let _ = register_conditional_shutdown(SIGHUP, EXIT_CODE, quit_condition());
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

/// Passes the signals that would end the process at once to a thread, which runs `before_exit` and
/// then ends the process in the same way.
pub(crate) fn start_fatal_signal_thread(before_exit: fn()) -> io::Result<()> {
    let (mut wakeup_reader, wakeup_writer) = UnixStream::pair()?;
    let last_signal = Arc::new(AtomicUsize::new(0));
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        if is_ignored(signal) {
            continue;
        }

        let handlers = [
            register_usize(signal, Arc::clone(&last_signal), signal as usize)?,
            low_level::pipe::register(signal, wakeup_writer.try_clone()?)?,
        ];
        if signal == SIGINT || signal == SIGTERM {
            FATAL_STOP_HANDLERS.lock().extend(handlers);
        }
    }

    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        if wakeup_reader.read_exact(&mut [0]).is_ok() {
            let signal = last_signal.load(Ordering::SeqCst) as i32;
            before_exit();
            exit_for_signal(signal);
        }
    })?;
    SHOULD_EXIT_IMMEDIATELY.store(false, Ordering::SeqCst);
    SHOULD_QUIT_IMMEDIATELY.store(false, Ordering::SeqCst);
    Ok(())
}

/// Returns whether the process ignores `signal`, as it does `HUP` under `nohup`.
fn is_ignored(signal: i32) -> bool {
    match Process::myself().and_then(|process| process.status()) {
        Ok(status) => status.sigign & (1 << (signal - 1)) != 0,
        // Without `/proc`, leave `HUP` alone, unless PID 1 has a handler for it anyway.
        Err(_) => signal == SIGHUP && std::process::id() != 1,
    }
}

fn exit_for_signal(signal: i32) -> ! {
    if signal != SIGQUIT && std::process::id() != 1 {
        // This returns only if it fails.
        let _ = low_level::emulate_default_handler(signal);
    }
    low_level::exit(EXIT_CODE)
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
        for handler in FATAL_STOP_HANDLERS.lock().drain(..) {
            low_level::unregister(handler);
        }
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
