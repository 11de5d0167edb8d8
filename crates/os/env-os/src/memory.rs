//! Finds out how much memory this process may use.

use std::fs;
use std::path::Path;

/// Mount point of the control groups, as systemd and all container runtimes have it.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Returns the smallest of the machine's memory and the limits of this process's control group and
/// its parents, in bytes. Returns `None` if Linux tells none of them.
pub fn memory_limit() -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let machine = read("/proc/meminfo".as_ref()).and_then(|text| machine_memory(&text));
    let groups = read("/proc/self/cgroup".as_ref()).unwrap_or_default();
    machine.into_iter().chain(cgroup_limit(&groups, read)).min()
}

fn machine_memory(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the lowest limit of the `groups` in `/proc/self/cgroup` (cgroups(7), versions 1 and 2).
///
/// A container may have its own group mounted as the root, while the path is that of the host. The
/// search ends at the root, so it finds that limit too.
fn cgroup_limit(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let controllers = fields.next()?;
        let group = fields.next()?.trim_start_matches('/');
        let (mount, files) = match controllers {
            "" => ("", ["memory.max", "memory.high"].as_slice()),
            _ if controllers.split(',').any(|name| name == "memory") => {
                (controllers, ["memory.limit_in_bytes"].as_slice())
            }
            _ => continue,
        };
        for group in Path::new(group).ancestors() {
            let directory = Path::new(CGROUP_ROOT).join(mount).join(group);
            let texts = files.iter().filter_map(|file| read(&directory.join(file)));
            // A group without a limit says "max".
            limits.extend(texts.filter_map(|text| text.trim().parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        cgroup_limit(groups, |path| {
            let file = files.iter().find(|(name, _)| Path::new(CGROUP_ROOT).join(name) == path);
            file.map(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_parents_counts() {
        let pod = [("pod/etcd/memory.max", "max"), ("pod/memory.max", "512")];
        assert_eq!(limit("0::/pod/etcd\n", &pod), Some(512));
        assert_eq!(limit("0::/\n", &[("memory.max", "512"), ("memory.high", "400")]), Some(400));
        assert_eq!(limit("0::/\n", &[("memory.max", "max")]), None);
        let docker = "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n0::/\n";
        assert_eq!(limit(docker, &[("memory/memory.limit_in_bytes", "512")]), Some(512));
    }

    #[test]
    fn the_machine_has_memory() {
        assert_eq!(machine_memory("MemTotal:       16 kB\nMemFree: 1 kB\n"), Some(16 << 10));
        assert!(memory_limit().is_some_and(|bytes| bytes > 1 << 20));
    }
}
