//! Returns freed memory to the system on a separate thread.
//!
//! By default, mimalloc returns memory that was free for a second, during a later allocation. After
//! a hundred megabytes were freed, one request had to wait 20 ms for that (measured). So the
//! allocator's own delay is set to its maximum, and this thread returns free memory every second,
//! or more often under a small memory limit.
//!
//! The unsafe code declares three functions of mimalloc for which mimalloc's crate has no safe
//! interface.

use std::ffi::{c_int, c_long};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Functions of the allocator.
pub use mimalloc::MiMalloc;

#[expect(unsafe_code, reason = "mimalloc's crate has no safe form of these")]
mod ffi {
    use super::{c_int, c_long};

    // SAFETY: the signatures are those of mimalloc.h. All three take plain numbers, check them, and
    // may be called at any time; the options are only written before there is a second thread.
    unsafe extern "C" {
        pub(super) safe fn mi_collect(force: bool);
        pub(super) safe fn mi_option_get(option: c_int) -> c_long;
        pub(super) safe fn mi_option_set(option: c_int, value: c_long);
    }
}

/// Index of the option `mi_option_purge_delay` in mimalloc.h, version 3. The option is the time in
/// milliseconds until an allocation returns freed memory.
const PURGE_DELAY: c_int = 15;
/// Default of the option. If the current value is another one, the index may stand for another
/// option.
const PURGE_DELAY_DEFAULT: c_long = 1_000;
/// Two weeks. The allocator multiplies the value and adds it to a clock, so it must not be too
/// large.
const NEVER: c_long = 1_200_000_000;
/// Milliseconds between two returns of memory.
static INTERVAL_MILLIS: AtomicU64 = AtomicU64::new(1_000);

/// Shortens the interval for a process that may use less than 4 GiB. Within a second, heavy clients
/// leave 70 MiB of freed memory behind (measured).
pub fn fit_to_limit(bytes: u64) {
    INTERVAL_MILLIS.store((bytes >> 22).clamp(50, 1_000), Ordering::Relaxed);
}

/// Starts the thread. Must be called before any other thread exists. If `MIMALLOC_PURGE_DELAY` is
/// set, the allocator keeps that delay, and no thread is started.
///
/// # Errors
/// The thread could not be started. The allocator then keeps its default.
pub fn start_purge_thread() -> std::io::Result<()> {
    if ffi::mi_option_get(PURGE_DELAY) != PURGE_DELAY_DEFAULT {
        return Ok(());
    }
    ffi::mi_option_set(PURGE_DELAY, NEVER);
    let thread = std::thread::Builder::new().name("heap".to_owned()).spawn(purge_loop);
    if thread.is_err() {
        ffi::mi_option_set(PURGE_DELAY, PURGE_DELAY_DEFAULT);
    }
    thread.map(drop)
}

fn purge_loop() {
    loop {
        std::thread::sleep(Duration::from_millis(INTERVAL_MILLIS.load(Ordering::Relaxed)));
        ffi::mi_collect(true);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[global_allocator]
    static ALLOCATOR: MiMalloc = MiMalloc;

    fn resident_mb() -> usize {
        let statm = std::fs::read_to_string("/proc/self/statm").expect("Linux has it");
        let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok());
        (pages.expect("a number") * rustix::param::page_size()) >> 20
    }

    #[test]
    fn freed_memory_is_returned_without_further_allocations() {
        assert_eq!(ffi::mi_option_get(PURGE_DELAY), PURGE_DELAY_DEFAULT, "another mimalloc");
        start_purge_thread().expect("a thread");
        assert_eq!(ffi::mi_option_get(PURGE_DELAY), NEVER);
        let much: Vec<Vec<u8>> = (0..100).map(|n| vec![n + 1; 1 << 20]).collect();
        let before = resident_mb();
        assert!(before >= 100, "{before} MB");
        drop(much);
        let deadline = Instant::now() + Duration::from_secs(240);
        while resident_mb() + 90 > before {
            assert!(Instant::now() < deadline, "{} MB of {before} are left", resident_mb());
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
