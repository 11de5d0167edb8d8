//! What a panic does in a member: it ends the process, unless it happens in an optional part.
//!
//! After a panic the state of a member may be wrong, and no client may get a reply from it. The
//! archive, KMS, insight and traces only read that state, so they run within [`contain`].

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

/// Exit code of a Go program that panicked.
const EXIT_CODE: i32 = 2;

static CONTAINED: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static IS_OPTIONAL: Cell<bool> = const { Cell::new(false) };
    /// Place and message of this thread's last contained panic.
    static LAST: Cell<String> = const { Cell::new(String::new()) };
}

/// An optional part has panicked.
#[derive(Debug, thiserror::Error)]
#[error("internal error in component {part}, please report it: {message}")]
pub struct Panicked {
    part: &'static str,
    message: String,
}

/// Makes a panic outside of [`contain`] end the process, with its text on standard error.
pub fn exit_on_panic() {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !IS_OPTIONAL.get() {
            usual(panic);
            std::process::exit(EXIT_CODE);
        }
        CONTAINED.fetch_add(1, Ordering::Relaxed);
        LAST.set(panic.to_string());
    }));
}

/// Runs the work of an optional part. The work must change nothing that the member relies on.
///
/// # Errors
/// The work has panicked. The caller reports that, and tries again later.
pub fn contain<T>(part: &'static str, work: impl FnOnce() -> T) -> Result<T, Panicked> {
    let was_optional = IS_OPTIONAL.replace(true);
    let result = catch_unwind(AssertUnwindSafe(|| {
        #[cfg(debug_assertions)]
        inject(part);
        work()
    }));
    IS_OPTIONAL.set(was_optional);
    result.map_err(|_| Panicked { part, message: LAST.take() })
}

/// Marks the current thread as one of an optional part, whose runtime catches panics itself.
pub fn contain_thread() {
    IS_OPTIONAL.set(true);
}

/// Returns the number of panics that have not ended this process.
pub fn contained_panics() -> u64 {
    CONTAINED.load(Ordering::Relaxed)
}

/// Panics while the directory `MAINSTAY_PANICS` has a file with the part's name. Only test builds
/// have this function.
#[cfg(debug_assertions)]
fn inject(part: &str) {
    use std::path::PathBuf;
    static DIRECTORY: std::sync::LazyLock<Option<PathBuf>> =
        std::sync::LazyLock::new(|| std::env::var_os("MAINSTAY_PANICS").map(PathBuf::from));
    assert!(!DIRECTORY.as_ref().is_some_and(|it| it.join(part).exists()), "injected");
}
