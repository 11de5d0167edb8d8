//! Determines how much memory this process uses, and how much it may use.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use procfs::{FromBufRead as _, ProcessCGroups};

/// The cgroup mount point used by systemd and all container runtimes.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// How often the limit is read again, since a container can be resized while it runs.
const LIMIT_READ_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the memory limit in bytes: the minimum of physical memory and the limits of this
/// process's cgroup and its ancestors. Returns `None` if `/proc` cannot be read.
pub fn memory_limit() -> Option<u64> {
    read_limit().map(|limit| limit.bytes)
}

/// Measures the memory that counts toward this process's limit and that cannot be reclaimed.
///
/// That is its anonymous memory and, if a cgroup sets the limit, the socket buffers, tmpfs files and
/// kernel memory of its own cgroup. Other processes do not count, because delaying this member's
/// clients would not stop them from growing.
#[derive(Debug)]
pub struct ProcessMemory {
    statm: File,
    anonymous_bytes: AtomicU64,
    kernel_bytes: AtomicU64,
    limit: Mutex<Limit>,
}

#[derive(Debug)]
struct Limit {
    bytes: u64,
    /// The directory of this process's cgroup, if the limit is set there or on an ancestor.
    own_cgroup: Option<PathBuf>,
    /// `None` if the limit is fixed.
    read_at: Option<Instant>,
}

impl ProcessMemory {
    /// Starts measuring. `fixed_limit` replaces the limit of the machine or the container.
    ///
    /// # Errors
    /// Fails if `/proc` cannot be read.
    pub fn open(fixed_limit: Option<u64>) -> io::Result<ProcessMemory> {
        let limit = match fixed_limit {
            Some(bytes) => Limit { bytes, own_cgroup: None, read_at: None },
            None => read_limit().ok_or(io::ErrorKind::NotFound)?,
        };
        Ok(ProcessMemory {
            statm: File::open("/proc/self/statm")?,
            anonymous_bytes: AtomicU64::default(),
            kernel_bytes: AtomicU64::default(),
            limit: Mutex::new(limit),
        })
    }

    /// Returns the bytes in use, with one system call. The cgroup's part is that of the last
    /// [`ProcessMemory::refresh`].
    pub fn used_bytes(&self) -> u64 {
        if let Some(pages) = self.read_anonymous_pages() {
            self.anonymous_bytes.store(pages * rustix::param::page_size() as u64, Relaxed);
        }
        self.anonymous_bytes.load(Relaxed) + self.kernel_bytes.load(Relaxed)
    }

    fn read_anonymous_pages(&self) -> Option<u64> {
        let mut buffer = [0; 160];
        let length = self.statm.read_at(&mut buffer, 0).ok()?;
        let mut fields = str::from_utf8(&buffer[..length]).ok()?.split(' ').skip(1);
        let resident_pages: u64 = fields.next()?.parse().ok()?;
        let file_pages: u64 = fields.next()?.parse().ok()?;
        Some(resident_pages.saturating_sub(file_pages))
    }

    /// Reads the cgroup's files again, and returns the current limit in bytes.
    pub fn refresh(&self) -> u64 {
        let mut limit = self.limit.lock();
        if limit.read_at.is_some_and(|time| time.elapsed() >= LIMIT_READ_INTERVAL)
            && let Some(new_limit) = read_limit()
        {
            *limit = new_limit;
        }

        self.kernel_bytes.store(read_kernel_bytes(&limit, read_file).unwrap_or(0), Relaxed);
        limit.bytes
    }
}

fn read_file(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok()
}

fn read_limit() -> Option<Limit> {
    // systemd's `ProcSubset=pid` hides this file.
    let physical_bytes =
        read_file("/proc/meminfo".as_ref()).and_then(|text| parse_mem_total(&text));
    let physical_limit =
        physical_bytes.map(|bytes| Limit { bytes, own_cgroup: None, read_at: None });

    let cgroups = read_file("/proc/self/cgroup".as_ref()).unwrap_or_default();
    let limits = physical_limit.into_iter().chain(cgroup_limit(&cgroups, read_file));
    let lowest_limit = limits.min_by_key(|limit| limit.bytes)?;
    Some(Limit { read_at: Some(Instant::now()), ..lowest_limit })
}

/// Returns the memory that the kernel holds for this process's cgroup, except for caches.
fn read_kernel_bytes(limit: &Limit, read_file: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    /// The keys of `memory.stat` in cgroup v2. Version 1 has only the first, and does not count
    /// socket buffers toward the limit.
    const KEYS: [&str; 5] = ["shmem", "sock", "slab_unreclaimable", "kernel_stack", "pagetables"];

    let directory = limit.own_cgroup.as_ref()?;
    let stat = read_file(&directory.join("memory.stat"))?;
    let stat_bytes: u64 = KEYS.iter().filter_map(|key| parse_stat_value(&stat, key)).sum();

    // Version 1 adds reclaimable caches to this figure, which can fill the whole cgroup. The rest
    // is mostly sockets, which cannot take more than an eighth beside their connections.
    let v1_text = read_file(&directory.join("memory.kmem.usage_in_bytes")).unwrap_or_default();
    let v1_bytes = v1_text.trim().parse().unwrap_or(0).min(limit.bytes / 8);
    Some(stat_bytes + v1_bytes)
}

fn parse_stat_value(stat: &str, key: &str) -> Option<u64> {
    stat.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok())
}

/// procfs rejects the file of gVisor, which lacks some of Linux's other lines.
fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the lowest limit, given the contents of `/proc/self/cgroup` (cgroups(7), v1 and v2).
///
/// A container may have its own cgroup mounted as the root while the listed path is the host's.
/// The search walks up to the root, so it finds that limit too.
fn cgroup_limit(cgroups: &str, read_file: impl Fn(&Path) -> Option<String>) -> Option<Limit> {
    let mut limits = Vec::new();
    for cgroup in ProcessCGroups::from_buf_read(cgroups.as_bytes()).ok()? {
        let files = match cgroup.controllers.as_slice() {
            // The cgroup v2 line lists no controllers.
            [] => ["memory.max", "memory.high"].as_slice(),
            names if names.iter().any(|name| name == "memory") => &["memory.limit_in_bytes"],
            _ => continue,
        };
        let mount = Path::new(CGROUP_ROOT).join(cgroup.controllers.join(","));

        let mut own_cgroup = None;
        for group in Path::new(cgroup.pathname.trim_start_matches('/')).ancestors() {
            let directory = mount.join(group);
            let contents: Vec<String> =
                files.iter().filter_map(|file| read_file(&directory.join(file))).collect();
            if own_cgroup.is_none() && !contents.is_empty() {
                own_cgroup = Some(directory.clone());
            }

            // An unlimited cgroup contains "max" in version 2, and about `i64::MAX` in version 1.
            let values = contents.iter().filter_map(|text| text.trim().parse::<u64>().ok());
            if let Some(bytes) = values.filter(|bytes| *bytes < 1 << 62).min() {
                limits.push(Limit { bytes, own_cgroup: own_cgroup.clone(), read_at: None });
            }
        }
    }

    limits.into_iter().min_by_key(|limit| limit.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_reader(files: &[(&str, &str)]) -> impl Fn(&Path) -> Option<String> {
        |path| {
            let file = files.iter().find(|(name, _)| Path::new(CGROUP_ROOT).join(name) == path);
            file.map(|(_, text)| format!("{text}\n"))
        }
    }

    fn cgroup_limit_from_files(cgroups: &str, files: &[(&str, &str)]) -> Option<u64> {
        cgroup_limit(cgroups, file_reader(files)).map(|limit| limit.bytes)
    }

    fn kernel_bytes_from_files(cgroups: &str, files: &[(&str, &str)]) -> Option<u64> {
        read_kernel_bytes(&cgroup_limit(cgroups, file_reader(files))?, file_reader(files))
    }

    #[test]
    fn cgroup_v2_usage_counts_own_sockets_and_tmpfs_but_not_caches() {
        let stat = "anon 9000\nfile 8000\nkernel 7007\nkernel_stack 1\npagetables 2\n\
                    sec_pagetables 0\nsock 300\nshmem 50\nfile_dirty 6000\nshmem_thp 10\n\
                    slab_reclaimable 7000\nslab_unreclaimable 4\nslab 7004";
        let kernel_bytes = |own_limit| {
            let files = [
                ("pod/etcd/memory.max", own_limit),
                ("pod/etcd/memory.stat", stat),
                ("pod/memory.max", "99999"),
                ("pod/memory.stat", "sock 9000"),
            ];
            kernel_bytes_from_files("0::/pod/etcd\n", &files)
        };

        assert_eq!(kernel_bytes("99999"), Some(357));
        assert_eq!(kernel_bytes("max"), Some(357), "only the parent has a limit");
    }

    #[test]
    fn cgroup_v1_usage_caps_kernel_memory_because_it_includes_caches() {
        for (kernel_memory, expected_bytes) in [("30", 35), ("700", 105)] {
            let files = [
                ("memory/memory.limit_in_bytes", "800"),
                ("memory/memory.stat", "cache 60\nrss 20\nshmem 5\ntotal_shmem 5"),
                ("memory/memory.kmem.usage_in_bytes", kernel_memory),
            ];
            let kernel_bytes = kernel_bytes_from_files("4:memory:/docker/1\n", &files);
            assert_eq!(kernel_bytes, Some(expected_bytes));
        }
    }

    #[test]
    fn process_memory_counts_only_touched_pages() {
        let memory = ProcessMemory::open(Some(1 << 30)).unwrap();
        let mut buffer = std::hint::black_box(vec![0_u8; 1 << 30]);
        buffer[..64 << 20].fill(1);
        std::hint::black_box(&buffer);

        assert_eq!(memory.refresh(), 1 << 30);
        assert!((64 << 20..1 << 30).contains(&memory.used_bytes()));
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
