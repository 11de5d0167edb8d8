//! Sizes of tests with random inputs: small in the gate, large in `cargo xtask test --soak`.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// Variable that selects the large sizes.
pub const SOAK_VARIABLE: &str = "MAINSTAY_SOAK";

static IS_SOAK: LazyLock<AtomicBool> =
    LazyLock::new(|| std::env::var_os(SOAK_VARIABLE).is_some().into());

/// Returns whether this is a soak run, which has time and a machine of its own.
pub fn is_soak() -> bool {
    IS_SOAK.load(Ordering::Relaxed)
}

/// Makes this process a soak run, for programs that run for hours.
pub fn enable_soak() {
    IS_SOAK.store(true, Ordering::Relaxed);
}

/// Returns the size of a test in this run, such as a number of seeds.
pub fn gate_or_soak<T>(gate: T, soak: T) -> T {
    if is_soak() { soak } else { gate }
}

/// Returns variables that make a program of Go cheaper, outside soak runs. With several processors,
/// Go's scheduler spends much of a test's time on waking idle threads. Our programs ignore them.
pub fn go_variables() -> Vec<(&'static str, &'static str)> {
    gate_or_soak(vec![("GOMAXPROCS", "1"), ("GOGC", "400")], Vec::new())
}
