//! Resource usage of this process, as reported by the kernel.

use std::fs;

pub(crate) use mainstay_env_os::descriptor_limit as fd_limit;
use rustix::process::{Resource, getrlimit};

/// Values from `/proc/self`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct ProcessStats {
    pub(crate) cpu_seconds: f64,
    pub(crate) resident_bytes: u64,
    pub(crate) virtual_bytes: u64,
    pub(crate) virtual_bytes_max: f64,
    pub(crate) open_fds: u64,
    pub(crate) start_seconds: f64,
    pub(crate) received_bytes: u64,
    pub(crate) transmitted_bytes: u64,
}

/// Reads the statistics of this process. Returns `None` on systems without `/proc`.
pub(crate) fn read_stats() -> Option<ProcessStats> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;

    // The command name is in parentheses and may contain spaces.
    let (_, stat_tail) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = stat_tail.split_whitespace().collect();
    // Fields are numbered as in proc(5), where field 3 is the first one after the command name.
    let parse_field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let user_ticks = parse_field(14)?;
    let system_ticks = parse_field(15)?;
    let start_ticks = parse_field(22)?;
    let virtual_bytes = parse_field(23)?;
    let resident_pages = parse_field(24)?;

    let traffic = read_network_traffic().unwrap_or_default();
    let address_space_limit = getrlimit(Resource::As).current;
    Some(ProcessStats {
        cpu_seconds: (user_ticks + system_ticks) as f64 / ticks_per_second,
        resident_bytes: resident_pages * rustix::param::page_size() as u64,
        virtual_bytes,
        // Go shows an unlimited address space as 2^64-1.
        virtual_bytes_max: address_space_limit.unwrap_or(u64::MAX) as f64,
        open_fds: mainstay_env_os::count_open_descriptors().unwrap_or(0),
        start_seconds: read_boot_time_seconds()? + start_ticks as f64 / ticks_per_second,
        received_bytes: traffic.received_bytes,
        transmitted_bytes: traffic.transmitted_bytes,
    })
}

fn read_boot_time_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    stat.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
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
        assert!(stats.open_fds > 0 && stats.open_fds <= super::fd_limit());
        assert!(stats.resident_bytes > 0);
        assert!(stats.start_seconds > 1e9);
    }
}
