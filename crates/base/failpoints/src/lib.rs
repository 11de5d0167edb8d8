//! Failpoints: named places in the code where a test can crash or delay a running member. They use
//! the names and term syntax of upstream (gofail), so that etcd's chaos tests work with Mainstay.
//! Any crate may contain failpoints, so this crate depends on no other.
//!
//! [`fail_point!`] marks such a place. With [`fail_value!`], the test can also inject an error.
//! [`fail_delay!`] is for tasks that must not block their thread. Without the `on` feature, the
//! macros generate no code. With it, a failpoint costs one atomic load while none is enabled.
//!
//! A dev-dependency of `mainstay-etcd` enables the feature in every build of the workspace's tests.
//! Only the `etcd` binary calls [`init_from_env`], so no failpoint triggers in other programs.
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

#[cfg(feature = "on")]
mod points;
#[cfg(feature = "on")]
mod server;
#[cfg(feature = "on")]
mod terms;

#[cfg(feature = "on")]
pub use points::{NAMES, delay, hit};
#[cfg(feature = "on")]
pub use server::init_from_env;

/// Lets a test control the failpoints of this process. Does nothing without the `on` feature.
///
/// # Errors
/// Never fails without the `on` feature.
#[cfg(not(feature = "on"))]
pub fn init_from_env() -> std::io::Result<()> {
    Ok(())
}

/// Marks a place where a test can crash or delay the member.
#[cfg(feature = "on")]
#[macro_export]
macro_rules! fail_point {
    ($name:literal) => {{
        // A `return` term has no effect on this kind of failpoint.
        let _ = $crate::hit($name);
    }};
}

/// Marks a place where a test can crash or delay the member. Generates no code without the `on`
/// feature.
#[cfg(not(feature = "on"))]
#[macro_export]
macro_rules! fail_point {
    ($name:literal) => {{}};
}

/// Like [`fail_point!`], but evaluates to an `Option<String>` that describes an injected error.
#[cfg(feature = "on")]
#[macro_export]
macro_rules! fail_value {
    ($name:literal) => {
        $crate::hit($name)
    };
}

/// Like [`fail_point!`], but evaluates to an injected error. Always `None` without feature `on`.
#[cfg(not(feature = "on"))]
#[macro_export]
macro_rules! fail_value {
    ($name:literal) => {
        None::<String>
    };
}

/// Like [`fail_point!`], for a task that must not block its thread. Evaluates to an
/// `Option<Duration>` for which the task must sleep.
#[cfg(feature = "on")]
#[macro_export]
macro_rules! fail_delay {
    ($name:literal) => {
        $crate::delay($name)
    };
}

/// Like [`fail_point!`], but evaluates to a delay. Always `None` without feature `on`.
#[cfg(not(feature = "on"))]
#[macro_export]
macro_rules! fail_delay {
    ($name:literal) => {
        None::<std::time::Duration>
    };
}
