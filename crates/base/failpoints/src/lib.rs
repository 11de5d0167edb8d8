//! Failpoints: named places in the code where a test can crash or delay a running member. They use
//! the names and term syntax of upstream (gofail), so that etcd's chaos tests work with Mainstay.
//! Any crate may contain failpoints, so this crate depends on no other.
//!
//! [`fail_point!`] marks such a place. With [`fail_value!`], the test can also inject an error.
//! [`fail_delay!`] is for tasks that must not block their thread.
//!
//! Failpoints exist only if this crate is compiled with debug assertions. Otherwise the macros
//! generate no code. A Cargo feature would make the tests compile every dependent crate again, and
//! could reach a release through feature unification. `cargo xtask` and the Dockerfile override the
//! setting for this crate, so that no package has failpoints, whatever its profile.
//!
//! A failpoint costs one atomic load while none is enabled. Only the `etcd` binary calls
//! [`init_from_env`], so no failpoint triggers in other programs.
//!
//! A *term* is gofail's word for an expression that says what a failpoint does. It is unrelated to
//! Raft terms.
//!
//! | term | effect |
//! | --- | --- |
//! | `off` | none |
//! | `panic` | exits the process |
//! | `sleep(100)`, `sleep("1s")` | sleeps for a number of milliseconds, or for a Go duration |
//! | `return`, `return("x")` | returns a value to [`fail_value!`] |
//! | `3*TERM` | applies the term three times, and then the next one in the chain |
//! | `25%TERM` | applies the term with 25% probability, and otherwise the next one in the chain |
//! | `A->B` | a chain: applies B when A no longer applies |

#[cfg(debug_assertions)]
mod points;
#[cfg(debug_assertions)]
mod server;
#[cfg(debug_assertions)]
mod terms;

#[cfg(debug_assertions)]
pub use points::{NAMES, delay, hit};
#[cfg(debug_assertions)]
pub use server::init_from_env;

/// Whether this build has failpoints. The simulator's planted bugs depend on the same switch.
pub const IS_COMPILED_IN: bool = cfg!(debug_assertions);

/// Lets a test control the failpoints of this process. Does nothing in a release.
///
/// # Errors
/// Never fails in a release.
#[cfg(not(debug_assertions))]
pub fn init_from_env() -> std::io::Result<()> {
    Ok(())
}

/// Marks a place where a test can crash or delay the member.
#[cfg(debug_assertions)]
#[macro_export]
macro_rules! fail_point {
    ($name:literal) => {{
        // A `return` term has no effect on this kind of failpoint.
        let _ = $crate::hit($name);
    }};
}

/// Marks a place where a test can crash or delay the member. Generates no code in a release.
#[cfg(not(debug_assertions))]
#[macro_export]
macro_rules! fail_point {
    ($name:literal) => {{}};
}

/// Like [`fail_point!`], but evaluates to an `Option<String>` that describes an injected error.
#[cfg(debug_assertions)]
#[macro_export]
macro_rules! fail_value {
    ($name:literal) => {
        $crate::hit($name)
    };
}

/// Like [`fail_point!`], but evaluates to an injected error. Always `None` in a release.
#[cfg(not(debug_assertions))]
#[macro_export]
macro_rules! fail_value {
    ($name:literal) => {
        None::<String>
    };
}

/// Like [`fail_point!`], for a task that must not block its thread. Evaluates to an
/// `Option<Duration>` for which the task must sleep.
#[cfg(debug_assertions)]
#[macro_export]
macro_rules! fail_delay {
    ($name:literal) => {
        $crate::delay($name)
    };
}

/// Like [`fail_point!`], but evaluates to a delay. Always `None` in a release.
#[cfg(not(debug_assertions))]
#[macro_export]
macro_rules! fail_delay {
    ($name:literal) => {
        None::<std::time::Duration>
    };
}
