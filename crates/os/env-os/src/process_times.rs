//! How much processor time this process has got, and how long it has waited for more.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Totals since the start. What Linux does not tell is zero.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessTimes {
    /// Time on a processor.
    pub cpu: Duration,
    /// Time for which a CPU limit has stopped the control group, summed over the processors.
    pub throttled: Duration,
    /// Memory in use now.
    pub resident_bytes: u64,
}

/// Returns the files `cpu.stat` of this process's control group and its parents. A running process
/// may be moved to another group.
fn cpu_stats() -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for line in fs::read_to_string("/proc/self/cgroup").unwrap_or_default().lines() {
        if let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..]
            && (controllers.is_empty() || controllers.split(',').any(|name| name == "cpu"))
        {
            let path =
                |group| Path::new("/sys/fs/cgroup").join(controllers).join(group).join("cpu.stat");
            paths.extend(Path::new(group.trim_start_matches('/')).ancestors().map(path));
        }
    }
    paths
}

fn throttled(path: &Path) -> Option<Duration> {
    fs::read_to_string(path).ok()?.lines().find_map(|line| match line.split_once(' ')? {
        ("throttled_usec", micros) => micros.parse().ok().map(Duration::from_micros),
        ("throttled_time", nanos) => nanos.parse().ok().map(Duration::from_nanos),
        _ => None,
    })
}

/// Returns the second number of a file in `/proc`.
fn second_number(path: impl AsRef<Path>) -> Option<u64> {
    fs::read_to_string(path).ok()?.split(' ').nth(1)?.parse().ok()
}

impl ProcessTimes {
    /// Reads the totals.
    pub fn read() -> ProcessTimes {
        ProcessTimes {
            cpu: clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default(),
            throttled: cpu_stats().iter().filter_map(|path| throttled(path)).sum(),
            resident_bytes: second_number("/proc/self/statm").unwrap_or(0)
                * rustix::param::page_size() as u64,
        }
    }
}

/// The nanoseconds for which each thread was ready and did not run.
#[derive(Debug, Default)]
pub struct RunQueueWaits(BTreeMap<OsString, u64>);

impl RunQueueWaits {
    /// Returns the longest wait of one thread since the last call.
    pub fn longest(&mut self) -> Duration {
        let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        let waits = threads
            .filter_map(|it| Some((it.file_name(), second_number(it.path().join("schedstat"))?)));
        let before = std::mem::replace(&mut self.0, waits.collect());
        let new =
            self.0.iter().filter_map(|(thread, total)| total.checked_sub(*before.get(thread)?));
        Duration::from_nanos(new.max().unwrap_or(0))
    }
}
