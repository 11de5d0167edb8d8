//! Runs one seed and converts a checker's panic into an error.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::sync::Once;

use crate::bug::Bug;
use crate::stats::SimStats;
use crate::world::World;

/// The inputs of a simulation run.
#[derive(Clone, Copy, Debug)]
pub struct SimOptions {
    /// The seed that determines the whole run.
    pub seed: u64,
    /// Duration of the fault injection phase, in simulated minutes.
    pub minutes: u64,
    /// The bug to plant, if any.
    pub bug: Option<Bug>,
    /// Whether to log every event to standard error.
    pub trace: bool,
}

/// A violation that a simulation run has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimFailure {
    /// The seed that reproduces the failure.
    pub seed: u64,
    /// The panic message of a checker or of an assertion in production code, with its location.
    pub message: String,
}

thread_local! {
    static PANIC_MESSAGE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a hook that stores panic messages and prints only the main thread's panics.
fn install_panic_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info: &PanicHookInfo<'_>| {
            if std::thread::current().name().is_some_and(|name| name.starts_with("main")) {
                previous_hook(info);
            }

            let location = info.location().map(|site| format!("{}:{}", site.file(), site.line()));
            let payload = info.payload_as_str().unwrap_or("panic without a message");
            let message = format!("{payload} ({})", location.unwrap_or_default());
            PANIC_MESSAGE.with(|slot| *slot.borrow_mut() = Some(message));
        }));
    });
}

/// Simulates one cluster and returns the statistics of the run.
///
/// The first call replaces the process's panic hook.
///
/// # Errors
///
/// Fails if a checker finds a violation or a member panics. The same options always produce the
/// same error.
pub fn run(options: SimOptions) -> Result<SimStats, SimFailure> {
    install_panic_hook();
    let SimOptions { seed, minutes, bug, trace } = options;

    // The member's timeouts need a tokio runtime. No thread drives it, so they never fire.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("building a runtime without I/O cannot fail");
    let _runtime_guard = runtime.enter();

    let result = catch_unwind(AssertUnwindSafe(|| World::new(seed, minutes, bug, trace).run()));
    result.map_err(|_| {
        let message = PANIC_MESSAGE.with(|slot| slot.borrow_mut().take()).unwrap_or_default();
        SimFailure { seed, message }
    })
}
