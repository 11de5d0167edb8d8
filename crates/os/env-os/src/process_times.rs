//! Measures how much CPU time this process has used, and how long it has waited for a CPU.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Cumulative CPU times and current memory usage. Values that Linux does not report are zero.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessTimes {
    /// CPU time consumed by the process.
    pub cpu: Duration,
    /// Time for which a CPU limit has throttled the cgroup, summed over all CPUs.
    pub throttled: Duration,
    /// The current resident set size.
    pub resident_bytes: u64,
}

/// Returns the `cpu.stat` paths of this process's cgroup and its ancestors. They are not cached,
/// because a running process may be moved to another cgroup.
fn cpu_stat_paths() -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for line in fs::read_to_string("/proc/self/cgroup").unwrap_or_default().lines() {
        if let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..]
            && (controllers.is_empty() || controllers.split(',').any(|name| name == "cpu"))
        {
            let stat_path =
                |group| Path::new("/sys/fs/cgroup").join(controllers).join(group).join("cpu.stat");
            paths.extend(Path::new(group.trim_start_matches('/')).ancestors().map(stat_path));
        }
    }
    paths
}

fn read_throttled_time(path: &Path) -> Option<Duration> {
    fs::read_to_string(path).ok()?.lines().find_map(|line| match line.split_once(' ')? {
        ("throttled_usec", micros) => micros.parse().ok().map(Duration::from_micros),
        ("throttled_time", nanos) => nanos.parse().ok().map(Duration::from_nanos),
        _ => None,
    })
}

/// Parses the second space-separated field of a `/proc` file as a number.
fn read_second_field(path: impl AsRef<Path>) -> Option<u64> {
    fs::read_to_string(path).ok()?.split(' ').nth(1)?.parse().ok()
}

impl ProcessTimes {
    /// Reads the current values from the kernel.
    pub fn read() -> ProcessTimes {
        ProcessTimes {
            cpu: clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default(),
            throttled: cpu_stat_paths().iter().filter_map(|path| read_throttled_time(path)).sum(),
            resident_bytes: read_second_field("/proc/self/statm").unwrap_or(0)
                * rustix::param::page_size() as u64,
        }
    }
}

/// The total time that each thread has spent waiting for a CPU, in nanoseconds, by thread ID.
#[derive(Debug, Default)]
pub struct RunQueueWaits(BTreeMap<OsString, u64>);

impl RunQueueWaits {
    /// Returns the longest time that any one thread has spent waiting since the previous call.
    pub fn sample_longest_wait(&mut self) -> Duration {
        let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        let waits = threads.filter_map(|thread| {
            let wait_nanos = read_second_field(thread.path().join("schedstat"))?;
            Some((thread.file_name(), wait_nanos))
        });
        let previous_waits = std::mem::replace(&mut self.0, waits.collect());

        let deltas = self
            .0
            .iter()
            .filter_map(|(thread, total)| total.checked_sub(*previous_waits.get(thread)?));
        Duration::from_nanos(deltas.max().unwrap_or(0))
    }
}
