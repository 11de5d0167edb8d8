//! Panic handling: a panic stops the member unless it occurs in an optional component.
//!
//! After a panic, the member's state may be inconsistent and must not be served to clients. The
//! backup archive, the KMS client, traffic statistics and tracing only read that state. They are
//! the optional components, and run inside [`contain_panic`].
//!
//! The binaries call [`exit_on_panic`]. An embedded member learns of a panic from its
//! [`ThreadGroup`](crate::threads::ThreadGroup) instead.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::exit_hook::run_exit_hook;

/// Exit code of a Go program that panicked.
const EXIT_CODE: i32 = 2;
/// How long the process waits for standard error to accept the message of a panic.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

static CONTAINED_PANIC_COUNT: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static IN_OPTIONAL_COMPONENT: Cell<bool> = const { Cell::new(false) };
    /// Location and message of this thread's last contained panic.
    static LAST_PANIC: Cell<Option<String>> = const { Cell::new(None) };
}

/// The error returned when an optional component panics.
#[derive(Debug, thiserror::Error)]
#[error("internal error in component {component}, please report it: {message}")]
pub struct ContainedPanic {
    component: &'static str,
    message: String,
}

/// Installs a hook that prints any panic outside [`contain_panic`] to standard error and exits.
pub fn exit_on_panic() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !IN_OPTIONAL_COMPONENT.get() {
            run_exit_hook();
            exit_after(MESSAGE_TIMEOUT);
            previous_hook(panic);
            std::process::exit(EXIT_CODE);
        }

        CONTAINED_PANIC_COUNT.fetch_add(1, Ordering::Relaxed);
        LAST_PANIC.set(Some(panic.to_string()));
    }));
}

/// Starts a thread that exits the process after `timeout`.
fn exit_after(timeout: Duration) {
    // Without the thread, the process still exits unless standard error hangs.
    let _ = std::thread::Builder::new().name("shutdown".to_owned()).spawn(move || {
        std::thread::sleep(timeout);
        std::process::exit(EXIT_CODE)
    });
}

/// Runs `work` for an optional component, catching any panic. `work` must not modify anything that
/// the member relies on.
///
/// # Errors
/// Fails if `work` panics. The caller should report the error and retry later.
pub fn contain_panic<T>(
    component: &'static str,
    work: impl FnOnce() -> T,
) -> Result<T, ContainedPanic> {
    let was_in_optional_component = IN_OPTIONAL_COMPONENT.replace(true);
    let result = catch_unwind(AssertUnwindSafe(|| {
        #[cfg(debug_assertions)]
        inject_panic(component);
        work()
    }));
    IN_OPTIONAL_COMPONENT.set(was_in_optional_component);

    result.map_err(|payload| {
        let message = LAST_PANIC.take().unwrap_or_else(|| {
            // The hook of `exit_on_panic` is not installed.
            CONTAINED_PANIC_COUNT.fetch_add(1, Ordering::Relaxed);
            panic_message(&*payload)
        });
        ContainedPanic { component, message }
    })
}

/// Returns the message of a caught panic.
pub(crate) fn panic_message(payload: &(dyn Any + Send)) -> String {
    let literal = payload.downcast_ref::<&str>().copied();
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    literal.or(formatted).unwrap_or("the panic has no message").to_owned()
}

/// Prevents panics on this thread from exiting the process. Meant for the threads of an optional
/// component whose async runtime catches panics itself.
pub fn contain_panics_on_thread() {
    IN_OPTIONAL_COMPONENT.set(true);
}

/// Returns the number of panics that were contained instead of exiting the process.
pub fn contained_panic_count() -> u64 {
    CONTAINED_PANIC_COUNT.load(Ordering::Relaxed)
}

/// Panics if the directory `$MAINSTAY_PANICS` contains a file named after the component. Tests use
/// this to inject panics into debug builds.
#[cfg(debug_assertions)]
fn inject_panic(component: &str) {
    use std::path::PathBuf;
    static DIRECTORY: std::sync::LazyLock<Option<PathBuf>> =
        std::sync::LazyLock::new(|| std::env::var_os("MAINSTAY_PANICS").map(PathBuf::from));

    assert!(!DIRECTORY.as_ref().is_some_and(|dir| dir.join(component).exists()), "injected");
}
