//! Measures how much CPU time this process has used, and how long it has waited for a CPU.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::ProcessCGroup;
use procfs::process::Process;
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
    let cgroups = Process::myself().and_then(|process| process.cgroups());
    let mut paths = Vec::new();
    for ProcessCGroup { controllers, pathname, .. } in cgroups.into_iter().flatten() {
        // The cgroup v2 line lists no controllers.
        if controllers.is_empty() || controllers.iter().any(|name| name == "cpu") {
            let mount = Path::new("/sys/fs/cgroup").join(controllers.join(","));
            let groups = Path::new(pathname.trim_start_matches('/')).ancestors();
            paths.extend(groups.map(|group| mount.join(group).join("cpu.stat")));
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

impl ProcessTimes {
    /// Reads the current values from the kernel.
    pub fn read() -> ProcessTimes {
        let pages = Process::myself().and_then(|process| process.statm());
        ProcessTimes {
            cpu: clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default(),
            throttled: cpu_stat_paths().iter().filter_map(|path| read_throttled_time(path)).sum(),
            resident_bytes: pages.map_or(0, |pages| pages.resident) * procfs::page_size(),
        }
    }
}

/// The total time that each thread has spent waiting for a CPU, in nanoseconds, by thread ID.
#[derive(Debug, Default)]
pub struct RunQueueWaits(BTreeMap<i32, u64>);

impl RunQueueWaits {
    /// Returns the longest time that any one thread has spent waiting since the previous call.
    pub fn sample_longest_wait(&mut self) -> Duration {
        let threads = Process::myself().and_then(|process| process.tasks());
        let threads = threads.into_iter().flatten().flatten();
        let waits =
            threads.filter_map(|thread| Some((thread.tid, thread.schedstat().ok()?.run_delay)));
        let previous_waits = std::mem::replace(&mut self.0, waits.collect());

        let deltas = self
            .0
            .iter()
            .filter_map(|(thread, total)| total.checked_sub(*previous_waits.get(thread)?));
        Duration::from_nanos(deltas.max().unwrap_or(0))
    }
}
