//! Determines how much memory this process may use.

use std::fs;
use std::path::Path;

/// The cgroup mount point used by systemd and all container runtimes.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Returns the memory limit in bytes: the minimum of physical memory and the limits of this
/// process's cgroup and its ancestors. Returns `None` if none of them can be read.
pub fn memory_limit() -> Option<u64> {
    let read_file = |path: &Path| fs::read_to_string(path).ok();
    let physical_bytes =
        read_file("/proc/meminfo".as_ref()).and_then(|text| parse_mem_total(&text));
    let cgroups = read_file("/proc/self/cgroup".as_ref()).unwrap_or_default();
    physical_bytes.into_iter().chain(cgroup_limit(&cgroups, read_file)).min()
}

fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the lowest limit, given the contents of `/proc/self/cgroup` (cgroups(7), v1 and v2).
///
/// A container may have its own cgroup mounted as the root while the listed path is the host's.
/// The search walks up to the root, so it finds that limit too.
fn cgroup_limit(cgroups: &str, read_file: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let mut limits = Vec::new();
    for line in cgroups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let controllers = fields.next()?;
        let group = fields.next()?.trim_start_matches('/');
        let (mount, files) = match controllers {
            // The cgroup v2 line lists no controllers.
            "" => ("", ["memory.max", "memory.high"].as_slice()),
            _ if controllers.split(',').any(|name| name == "memory") => {
                (controllers, ["memory.limit_in_bytes"].as_slice())
            }
            _ => continue,
        };

        for group in Path::new(group).ancestors() {
            let directory = Path::new(CGROUP_ROOT).join(mount).join(group);
            let contents = files.iter().filter_map(|file| read_file(&directory.join(file)));
            // An unlimited cgroup contains "max", which fails to parse and is skipped.
            limits.extend(contents.filter_map(|text| text.trim().parse::<u64>().ok()));
        }
    }

    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cgroup_limit_from_files(cgroups: &str, files: &[(&str, &str)]) -> Option<u64> {
        cgroup_limit(cgroups, |path| {
            let file = files.iter().find(|(name, _)| Path::new(CGROUP_ROOT).join(name) == path);
            file.map(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn cgroup_limit_is_minimum_over_group_and_ancestors() {
        let pod_files = [("pod/etcd/memory.max", "max"), ("pod/memory.max", "512")];
        assert_eq!(cgroup_limit_from_files("0::/pod/etcd\n", &pod_files), Some(512));
        assert_eq!(
            cgroup_limit_from_files("0::/\n", &[("memory.max", "512"), ("memory.high", "400")]),
            Some(400)
        );
        assert_eq!(cgroup_limit_from_files("0::/\n", &[("memory.max", "max")]), None);

        let docker_cgroups = "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n0::/\n";
        assert_eq!(
            cgroup_limit_from_files(docker_cgroups, &[("memory/memory.limit_in_bytes", "512")]),
            Some(512)
        );
    }

    #[test]
    fn memory_limit_reads_mem_total_from_meminfo() {
        assert_eq!(parse_mem_total("MemTotal:       16 kB\nMemFree: 1 kB\n"), Some(16 << 10));
        assert!(memory_limit().is_some_and(|bytes| bytes > 1 << 20));
    }
}
