//! Reads the kernel's counters of disk operations and bytes, for a cgroup or for a whole disk.

use std::collections::BTreeSet;
use std::fs;
use std::os::linux::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};

const SECTOR_BYTES: u64 = 512;

/// Reads and writes, added together.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct DiskUsage {
    pub(crate) operations: u64,
    pub(crate) bytes: u64,
}

impl DiskUsage {
    pub(crate) fn read_total(counters: &BTreeSet<DiskCounter>) -> DiskUsage {
        let mut total = DiskUsage::default();
        for usage in counters.iter().map(DiskCounter::read) {
            total.operations += usage.operations;
            total.bytes += usage.bytes;
        }
        total
    }

    pub(crate) fn since(self, earlier: DiskUsage) -> DiskUsage {
        DiskUsage {
            operations: self.operations.saturating_sub(earlier.operations),
            bytes: self.bytes.saturating_sub(earlier.bytes),
        }
    }
}

/// The directory in which the kernel counts a server's disk usage.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiskCounter {
    CgroupV1(PathBuf),
    CgroupV2(PathBuf),
    /// Includes all other processes. Linux does not count operations per process.
    Device(PathBuf),
}

impl DiskCounter {
    fn read(&self) -> DiskUsage {
        let sum = |file: PathBuf, prefixes: &[&str]| {
            sum_fields(&fs::read_to_string(file).unwrap_or_default(), prefixes)
        };
        match self {
            DiskCounter::CgroupV1(path) => DiskUsage {
                operations: sum(path.join("blkio.throttle.io_serviced"), &["Read", "Write"]),
                bytes: sum(path.join("blkio.throttle.io_service_bytes"), &["Read", "Write"]),
            },
            DiskCounter::CgroupV2(path) => DiskUsage {
                operations: sum(path.join("io.stat"), &["rios=", "wios="]),
                bytes: sum(path.join("io.stat"), &["rbytes=", "wbytes="]),
            },
            DiskCounter::Device(path) => {
                let stats = DeviceStats::read(path);
                DiskUsage {
                    operations: stats.operations,
                    bytes: stats.read_bytes + stats.written_bytes,
                }
            }
        }
    }
}

/// Adds up the numbers that follow any of `prefixes`.
fn sum_fields(text: &str, prefixes: &[&str]) -> u64 {
    prefixes
        .iter()
        .flat_map(|prefix| text.split(prefix).skip(1))
        .filter_map(|rest| rest.split_whitespace().next()?.parse::<u64>().ok())
        .sum()
}

/// The activity of a block device since boot.
#[derive(Debug, PartialEq)]
pub(crate) struct DeviceStats {
    /// Completed reads and writes.
    pub(crate) operations: u64,
    pub(crate) pending_operations: u64,
    read_bytes: u64,
    written_bytes: u64,
}

impl DeviceStats {
    /// Reads the statistics of a device that [`find_device`] returned.
    pub(crate) fn read(device: &Path) -> DeviceStats {
        DeviceStats::parse(&fs::read_to_string(device.join("stat")).unwrap_or_default())
    }

    /// Parses the format of the kernel's `Documentation/block/stat.rst`.
    fn parse(text: &str) -> DeviceStats {
        let fields: Vec<u64> = text.split_whitespace().flat_map(str::parse).collect();
        let field = |index: usize| fields.get(index).copied().unwrap_or(0);
        DeviceStats {
            operations: field(0) + field(4),
            pending_operations: field(8),
            read_bytes: field(2) * SECTOR_BYTES,
            written_bytes: field(6) * SECTOR_BYTES,
        }
    }
}

/// Returns the sysfs directory of the disk that contains `path`. There is none for tmpfs or btrfs.
pub(crate) fn find_device(path: &Path) -> Option<PathBuf> {
    let number = fs::metadata(path).ok()?.st_dev();
    let link = format!("/sys/dev/block/{}:{}", major(number), minor(number));
    let mut device = fs::canonicalize(link).ok()?;
    if device.join("partition").exists() {
        device.pop();
    }
    Some(device)
}

/// Returns the bytes that all processes have written since boot to the disk containing `directory`,
/// or 0 if the disk is unknown.
///
/// This is more accurate than the per-process counter, which counts whole page cache folios even if
/// only a few bytes changed.
pub(crate) fn disk_bytes_written(directory: &Path) -> u64 {
    find_device(directory).map_or(0, |device| DeviceStats::read(&device).written_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_stats_are_parsed_from_stat_file() {
        let expected = DeviceStats {
            operations: 30,
            pending_operations: 3,
            read_bytes: 512,
            written_bytes: 1024,
        };
        assert_eq!(DeviceStats::parse("  10 99 1 99   20 99 2 99  3 99 99\n"), expected);
    }

    #[test]
    fn cgroup_counters_are_summed_over_directions_and_devices() {
        let v1_text = "8:0 Read 1\n8:0 Write 2\n8:0 Total 3\n7:0 Read 4\nTotal 7\n";
        assert_eq!(sum_fields(v1_text, &["Read", "Write"]), 7);
        let v2_text = "8:0 rbytes=512 wbytes=512 rios=1 wios=2 dios=9\n7:0 rios=4 wios=0\n";
        assert_eq!(sum_fields(v2_text, &["rios=", "wios="]), 7);
    }
}
