//! Runs one seed, and returns the message of a failure.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::sync::Once;

use crate::bug::Bug;
use crate::stats::Stats;
use crate::world::World;

/// Options of a run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Seed, from which the whole run follows.
    pub seed: u64,
    /// Simulated minutes with faults.
    pub minutes: u64,
    /// Bug to reintroduce.
    pub bug: Option<Bug>,
    /// Logs events to standard error.
    pub trace: bool,
}

/// Failure of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Seed of the run.
    pub seed: u64,
    /// Message of a checker, or of an assertion in a product crate.
    pub story: String,
}

thread_local! {
    static STORY: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Replaces the panic hook, which would print the panics of runs.
fn listen() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info: &PanicHookInfo<'_>| {
            if std::thread::current().name().is_some_and(|name| name.starts_with("main")) {
                before(info);
            }
            let location = info.location().map(|at| format!("{}:{}", at.file(), at.line()));
            let text = info.payload_as_str().unwrap_or("a panic without words");
            let story = format!("{text} ({})", location.unwrap_or_default());
            STORY.with(|slot| *slot.borrow_mut() = Some(story));
        }));
    });
}

/// Runs one seed.
///
/// # Errors
/// A checker found a violation. A run with equal options returns an equal error.
pub fn run(options: Options) -> Result<Stats, Failure> {
    listen();
    let Options { seed, minutes, bug, trace } = options;
    // The timeouts of the driver need a runtime. No thread drives it, so they never expire.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.expect("a runtime without sockets needs nothing from the system");
    let _context = runtime.enter();
    let done = catch_unwind(AssertUnwindSafe(|| World::new(seed, minutes, bug, trace).run()));
    done.map_err(|_| {
        let story = STORY.with(|slot| slot.borrow_mut().take()).unwrap_or_default();
        Failure { seed, story }
    })
}
