//! The limit of open files of a server: the check at the start, and the warning near the limit.

use std::io;
use std::time::{Duration, Instant};

use mainstay_env_os::{descriptor_limit, open_descriptors};
use mainstay_types::limits::RESERVED_FDS;

/// Shortest time between two counts. etcd counts every ten minutes, and misses a short peak.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// A count is followed by a pause of this many times its duration. Old kernels list each descriptor.
const PAUSE_FACTOR: u32 = 1_000;
/// Longest pause, for a count during which the thread did not run.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// Time between two warnings (etcd).
const WARN_INTERVAL: Duration = Duration::from_secs(600);

/// The error of a process with this limit of open files, in etcd's words.
#[derive(Debug, thiserror::Error)]
#[error(
    "file descriptor limit of etcd process is too low; please set higher (limit {0}, recommended \
     more than {RESERVED_FDS})"
)]
pub(crate) struct LimitTooLow(u64);

/// Refuses a process whose limit of open files is hardly above the member's own need.
///
/// # Errors
/// The limit is too low.
pub(crate) fn check_limit() -> Result<(), LimitTooLow> {
    match descriptor_limit() {
        limit @ ..=RESERVED_FDS => Err(LimitTooLow(limit)),
        _ => Ok(()),
    }
}

/// Starts the thread that warns while 80 % of the descriptors are in use.
///
/// # Errors
/// The thread could not be started.
pub(crate) fn monitor() -> io::Result<()> {
    let count = || {
        loop {
            let began = Instant::now();
            let limit = descriptor_limit();
            // Without `/proc` there is no count. The listeners still warn at the limit.
            let used = open_descriptors().unwrap_or(0);
            if used >= limit / 5 * 4 {
                tracing::warn!(used, limit, "80% of file descriptors are used");
                std::thread::sleep(WARN_INTERVAL);
            } else {
                let pause = began.elapsed() * PAUSE_FACTOR;
                std::thread::sleep(pause.clamp(COUNT_INTERVAL, PAUSE_MAX));
            }
        }
    };
    std::thread::Builder::new().name("descriptors".to_owned()).spawn(count).map(drop)
}
