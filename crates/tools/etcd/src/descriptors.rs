//! Warns when the process approaches its open file limit.

use std::io;
use std::time::{Duration, Instant};

use mainstay_env_os::{count_open_descriptors, descriptor_limit};

/// Minimum time between two counts of the open file descriptors. Upstream etcd counts them only
/// every ten minutes, and therefore misses short peaks.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// After counting the descriptors, the monitor sleeps this many times as long as the count took.
/// This limits CPU usage on old kernels, where counting requires listing every descriptor.
const PAUSE_FACTOR: u32 = 1_000;
/// Caps the pause, in case a count was slow only because the thread was descheduled.
const PAUSE_MAX: Duration = Duration::from_secs(20);
/// Time between two warnings, as in upstream etcd.
const WARN_INTERVAL: Duration = Duration::from_mins(10);

/// Starts a thread that warns while at least 80% of the file descriptors are in use.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub(crate) fn start_monitor() -> io::Result<()> {
    let monitor_usage = || {
        loop {
            let start = Instant::now();
            let limit = descriptor_limit();
            // Counting requires `/proc`. Without it, the listeners still warn at the limit.
            let open_count = count_open_descriptors().unwrap_or(0);

            if open_count >= limit / 5 * 4 {
                tracing::warn!(used = open_count, limit, "80% of file descriptors are used");
                std::thread::sleep(WARN_INTERVAL);
            } else {
                let pause = start.elapsed() * PAUSE_FACTOR;
                std::thread::sleep(pause.clamp(COUNT_INTERVAL, PAUSE_MAX));
            }
        }
    };

    std::thread::Builder::new().name("descriptors".to_owned()).spawn(monitor_usage).map(drop)
}
