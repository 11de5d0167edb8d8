//! Reads the kernel's statistics of processes and of the machine.

use std::fs;
use std::os::linux::fs::MetadataExt as _;
use std::path::Path;

use nix::sys::stat::{major, minor};
use nix::time::{ClockId, clock_getcpuclockid};
use nix::unistd::Pid;

/// Bytes of a MB in the tables.
pub(crate) const MB: f64 = 1e6;

/// Counters of one process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reading {
    /// CPU time of all threads, also of those that ended, in nanoseconds.
    pub(crate) cpu_ns: u64,
    /// Resident memory in bytes.
    pub(crate) rss: u64,
    /// Resident memory without file pages, in bytes.
    pub(crate) rss_anon: u64,
    /// Highest value of `rss` so far, in bytes.
    pub(crate) rss_peak: u64,
    /// Bytes written towards the disk.
    pub(crate) written: u64,
}

/// Reads the counters of a process; zeros if it has ended.
pub(crate) fn read(pid: u32) -> Reading {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    Reading {
        cpu_ns: cpu_ns(pid),
        rss: field(&status, "VmRSS:") * 1024,
        rss_anon: field(&status, "RssAnon:") * 1024,
        rss_peak: field(&status, "VmHWM:") * 1024,
        written: field(&io, "write_bytes:"),
    }
}

/// Sums the counters of several processes.
pub(crate) fn read_all(pids: &[u32]) -> Reading {
    pids.iter().map(|pid| read(*pid)).fold(Reading::default(), |sum, one| Reading {
        cpu_ns: sum.cpu_ns + one.cpu_ns,
        rss: sum.rss + one.rss,
        rss_anon: sum.rss_anon + one.rss_anon,
        rss_peak: sum.rss_peak + one.rss_peak,
        written: sum.written + one.written,
    })
}

/// Returns the bytes written to the disk that holds `directory` since the machine started, by all
/// processes; 0 if the disk is unknown. The counter of a single process is less exact: it includes
/// whole folios of the page cache, even if only a few bytes changed.
pub(crate) fn disk_bytes_written(directory: &Path) -> u64 {
    let Ok(there) = fs::metadata(directory) else { return 0 };
    let major = major(there.st_dev());
    let minor = minor(there.st_dev());
    let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat"));
    sectors_written(&stat.unwrap_or_default()) * 512
}

/// Returns the seventh figure of a block device's statistics.
fn sectors_written(stat: &str) -> u64 {
    stat.split_whitespace().nth(6).and_then(|sectors| sectors.parse().ok()).unwrap_or(0)
}

/// Reads the CPU clock of a process in nanoseconds. `/proc/PID/stat` only has ticks of 10 ms.
fn cpu_ns(pid: u32) -> u64 {
    let clock = i32::try_from(pid).ok().and_then(|p| clock_getcpuclockid(Pid::from_raw(p)).ok());
    let time = clock.and_then(|c: ClockId| c.now().ok());
    time.map_or(0, |t| (t.tv_sec() as u64) * 1_000_000_000 + t.tv_nsec() as u64)
}

/// Returns the time that all CPUs together were busy since the machine started, in nanoseconds.
pub(crate) fn machine_busy_ns() -> u64 {
    busy_ticks(&fs::read_to_string("/proc/stat").unwrap_or_default()) * 10_000_000
}

/// Sums user, nice, system, interrupt and stolen time. Idle time and waits for a disk do not count.
fn busy_ticks(stat: &str) -> u64 {
    let Some(line) = stat.lines().find_map(|l| l.strip_prefix("cpu ")) else { return 0 };
    let ticks: Vec<u64> = line.split_whitespace().filter_map(|t| t.parse().ok()).collect();
    [0, 1, 2, 5, 6, 7].iter().filter_map(|at| ticks.get(*at)).sum()
}

/// Returns the machine's load averages as text.
pub(crate) fn load_average() -> String {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').take(3).collect::<Vec<_>>().join(" ")
}

/// Returns the number behind `name` at the start of a line, or 0.
pub(crate) fn field(text: &str, name: &str) -> u64 {
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_this_process() {
        let me = read(std::process::id());
        assert!(me.cpu_ns > 0);
        assert!(me.rss_anon > 0 && me.rss >= me.rss_anon && me.rss_peak >= me.rss);
    }

    #[test]
    fn a_disk_counts_sectors() {
        let stat =
            "  713305    42828 26361970  1126709  1972094   287452 154974216  1902453  1 2 3\n";
        assert_eq!(sectors_written(stat), 154_974_216);
        assert_eq!(sectors_written(""), 0);
    }

    #[test]
    fn missing_processes_have_zero_counters() {
        assert_eq!(read(u32::MAX).cpu_ns, 0);
        assert_eq!(read(u32::MAX).rss, 0);
    }

    #[test]
    fn idle_and_waiting_are_not_busy() {
        assert_eq!(busy_ticks("cpu  1 2 4 1000 2000 8 16 32 64 128\ncpu0 9 9"), 63);
        assert_eq!(busy_ticks(""), 0);
    }
}
