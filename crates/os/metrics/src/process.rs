//! Resource usage of this process, as reported by the kernel.

use std::fs;

use procfs::process::Process;
use rustix::process::{Resource, getrlimit};

use crate::table::{MetricSample, MetricsTable, Type};

/// Values from `/proc/self`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct ProcessStats {
    cpu_seconds: f64,
    resident_bytes: u64,
    virtual_bytes: u64,
    virtual_bytes_max: f64,
    open_fds: u64,
    start_seconds: f64,
    received_bytes: u64,
    transmitted_bytes: u64,
}

/// Adds the `process_*` and `os_fd_*` metrics to `table`.
pub fn report(table: &mut MetricsTable) {
    let fd_limit = mainstay_env_os::descriptor_limit() as f64;
    table.gauge("os_fd_limit", "Maximum number of open file descriptors.", fd_limit);
    table.gauge("process_max_fds", "Maximum number of open file descriptors.", fd_limit);

    let Some(stats) = read_stats() else { return };
    table.gauge("os_fd_used", "Number of open file descriptors.", stats.open_fds as f64);
    table.gauge("process_open_fds", "Number of open file descriptors.", stats.open_fds as f64);

    let cpu_sample = MetricSample::Value(Vec::new(), stats.cpu_seconds);
    table.add(
        Type::Counter,
        "process_cpu_seconds_total",
        "User and system CPU time in seconds.",
        vec![cpu_sample],
    );
    table.gauge(
        "process_resident_memory_bytes",
        "Resident memory in bytes.",
        stats.resident_bytes as f64,
    );
    table.gauge(
        "process_virtual_memory_bytes",
        "Virtual memory in bytes.",
        stats.virtual_bytes as f64,
    );
    table.gauge(
        "process_virtual_memory_max_bytes",
        "Maximum virtual memory in bytes.",
        stats.virtual_bytes_max,
    );
    table.gauge(
        "process_start_time_seconds",
        "When the process started, in unix seconds.",
        stats.start_seconds,
    );
    table.counter(
        "process_network_receive_bytes_total",
        "Bytes received over the network.",
        stats.received_bytes,
    );
    table.counter(
        "process_network_transmit_bytes_total",
        "Bytes sent over the network.",
        stats.transmitted_bytes,
    );
}

/// Returns the resident memory of this process, or 0 on systems without `/proc`.
pub fn resident_bytes() -> u64 {
    read_stats().map_or(0, |stats| stats.resident_bytes)
}

/// Reads the statistics of this process. Returns `None` on systems without `/proc`.
fn read_stats() -> Option<ProcessStats> {
    let stat = Process::myself().ok()?.stat().ok()?;
    let boot_seconds = procfs::boot_time_secs().ok()? as f64;
    let ticks_per_second = procfs::ticks_per_second() as f64;

    let traffic = read_network_traffic().unwrap_or_default();
    let address_space_limit = getrlimit(Resource::As).current;
    Some(ProcessStats {
        cpu_seconds: (stat.utime + stat.stime) as f64 / ticks_per_second,
        resident_bytes: stat.rss * procfs::page_size(),
        virtual_bytes: stat.vsize,
        // Go shows an unlimited address space as 2^64-1.
        virtual_bytes_max: address_space_limit.unwrap_or(u64::MAX) as f64,
        open_fds: mainstay_env_os::count_open_descriptors().unwrap_or(0),
        start_seconds: boot_seconds + stat.starttime as f64 / ticks_per_second,
        received_bytes: traffic.received_bytes,
        transmitted_bytes: traffic.transmitted_bytes,
    })
}

/// Total IP traffic in the network namespace of the process.
#[derive(Default)]
struct NetworkTraffic {
    received_bytes: u64,
    transmitted_bytes: u64,
}

fn read_network_traffic() -> Option<NetworkTraffic> {
    let netstat = fs::read_to_string("/proc/self/net/netstat").ok()?;
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt: "));
    let names = lines.next()?;
    let values = lines.next()?;

    let parse_counter = |counter_name: &str| {
        let position = names.split(' ').position(|name| name == counter_name)?;
        values.split(' ').nth(position)?.parse().ok()
    };
    Some(NetworkTraffic {
        received_bytes: parse_counter("InOctets")?,
        transmitted_bytes: parse_counter("OutOctets")?,
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn process_stats_report_open_fds_memory_and_start_time() {
        let stats = super::read_stats().expect("Linux has /proc");
        assert!(stats.open_fds > 0 && stats.open_fds <= mainstay_env_os::descriptor_limit());
        assert!(stats.resident_bytes > 0);
        assert!(stats.start_seconds > 1e9);
    }
}
