//! Statistics of the kernel about this process.

use std::fs;

pub(crate) use mainstay_env_os::descriptor_limit as fd_limit;
use rustix::process::{Resource, getrlimit};

/// Values from `/proc/self`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Process {
    pub(crate) cpu_seconds: f64,
    pub(crate) resident_bytes: u64,
    pub(crate) virtual_bytes: u64,
    pub(crate) virtual_bytes_max: f64,
    pub(crate) open_fds: u64,
    pub(crate) start_seconds: f64,
    pub(crate) received_bytes: u64,
    pub(crate) transmitted_bytes: u64,
}

/// Reads the values. Returns `None` on systems without `/proc`.
pub(crate) fn read() -> Option<Process> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let ticks = rustix::param::clock_ticks_per_second() as f64;
    // The command name is in parentheses and may contain spaces.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let user = field(14)?;
    let system = field(15)?;
    let start = field(22)?;
    let virtual_bytes = field(23)?;
    let resident_pages = field(24)?;
    let (received_bytes, transmitted_bytes) = network().unwrap_or_default();
    let address_space = getrlimit(Resource::As).current;
    Some(Process {
        cpu_seconds: (user + system) as f64 / ticks,
        resident_bytes: resident_pages * rustix::param::page_size() as u64,
        virtual_bytes,
        // Go shows an unlimited address space as 2^64-1.
        virtual_bytes_max: address_space.unwrap_or(u64::MAX) as f64,
        open_fds: mainstay_env_os::open_descriptors().unwrap_or(0),
        start_seconds: boot_seconds()? + start as f64 / ticks,
        received_bytes,
        transmitted_bytes,
    })
}

fn boot_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    stat.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
}

/// Returns the bytes received and sent in the network namespace of the process.
fn network() -> Option<(u64, u64)> {
    let netstat = fs::read_to_string("/proc/self/net/netstat").ok()?;
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt: "));
    let names = lines.next()?;
    let values = lines.next()?;
    let named = |wanted: &str| {
        let position = names.split(' ').position(|name| name == wanted)?;
        values.split(' ').nth(position)?.parse().ok()
    };
    Some((named("InOctets")?, named("OutOctets")?))
}

#[cfg(test)]
mod tests {
    #[test]
    fn own_process_has_descriptors_and_memory() {
        let process = super::read().expect("Linux has /proc");
        assert!(process.open_fds > 0 && process.open_fds <= super::fd_limit());
        assert!(process.resident_bytes > 0);
        assert!(process.start_seconds > 1e9);
    }
}
