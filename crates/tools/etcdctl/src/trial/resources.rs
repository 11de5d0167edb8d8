//! Limits the memory, disk space and CPU priority of a trial, which may share a host with etcd.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mainstay_limits::{Limit, LimitOverrides};
use mainstay_types::format_bytes;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use procfs::process::Process;

/// Disk space that a trial leaves free for other processes.
const DISK_RESERVE_BYTES: u64 = 1 << 30;
const MEMORY_BYTES_MIN: u64 = 64 << 20;
/// How often memory use and free disk space are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The combined memory limit of this process and the private member, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemoryLimit(u64);

impl MemoryLimit {
    /// Parses `--memory`. The result is at most half of the memory of the host or container.
    pub(super) fn parse(text: &str) -> Result<MemoryLimit> {
        let limits = format!("memory-bytes={text}").parse::<LimitOverrides>().ok();
        let bytes = limits
            .and_then(|limits| limits.get(Limit::Memory))
            .filter(|bytes| *bytes >= MEMORY_BYTES_MIN)
            .with_context(|| {
                format!("--memory {text} is not a valid memory limit: use a value of 64MiB or more")
            })?;

        let total_bytes = mainstay_env_os::memory_limit().unwrap_or(1 << 40);
        Ok(MemoryLimit(bytes.min(total_bytes / 2).max(MEMORY_BYTES_MIN)))
    }

    /// Returns the memory budget of the private member.
    pub(super) fn member_budget_bytes(self) -> u64 {
        self.0 / 4 * 3
    }

    /// Returns the capacity of the queue of changes.
    pub(super) fn change_queue_bytes(self) -> usize {
        (self.0 / 4) as usize
    }

    /// Returns the maximum size of a watch response, which is several times larger once decoded.
    pub(super) fn max_watch_response_bytes(self) -> usize {
        (self.0 / 32) as usize
    }

    /// Fails unless `directory` can hold `bytes` more. On tmpfs, they must also fit this limit.
    pub(super) fn check_disk_space(self, directory: &Path, bytes: u64) -> Result<()> {
        let name = directory.display();
        let stats = rustix::fs::statvfs(directory).with_context(|| format!("--dir {name}"))?;
        let free_bytes = stats.f_bavail.saturating_mul(stats.f_frsize);

        ensure!(
            free_bytes >= bytes + DISK_RESERVE_BYTES,
            "{name} has {} free, but {} is required: choose another --dir",
            format_bytes(free_bytes),
            format_bytes(bytes + DISK_RESERVE_BYTES)
        );
        ensure!(
            bytes <= self.0 || !is_on_tmpfs(directory),
            "{name} is on tmpfs, where the copy would exceed --memory: choose another --dir"
        );
        Ok(())
    }

    /// Runs until the trial exceeds this limit or the disk of `parent` is nearly full. The
    /// member's own memory budget cannot enforce the limit, as its key index grows with the data.
    pub(super) async fn enforce(self, parent: &Path, trial_dir: &Path) -> Result<!> {
        loop {
            self.check_disk_space(parent, 0)?;

            let process_bytes = Process::myself().ok().and_then(anonymous_memory_bytes);
            let process_bytes = process_bytes.context("cannot read /proc/self/status")?;
            let member_bytes = find_member(trial_dir).and_then(anonymous_memory_bytes).unwrap_or(0);
            let tmpfs_bytes = if is_on_tmpfs(trial_dir) { allocated_bytes(trial_dir) } else { 0 };
            ensure!(
                process_bytes + member_bytes + tmpfs_bytes <= self.0,
                "the trial reached its memory limit of {}: raise --memory, on a host with at \
                 least twice that much",
                format_bytes(self.0)
            );

            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Returns the resident memory of a process, without the file pages that the kernel can drop.
fn anonymous_memory_bytes(process: Process) -> Option<u64> {
    Some(process.status().ok()?.rssanon? << 10)
}

fn find_member(trial_dir: &Path) -> Option<Process> {
    let pid = fs::read_to_string(trial_dir.join("pid")).ok()?;
    Process::new(pid.parse().ok()?).ok()
}

fn is_on_tmpfs(directory: &Path) -> bool {
    statfs(directory).is_ok_and(|stats| stats.filesystem_type() == TMPFS_MAGIC)
}

fn allocated_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| allocated_bytes(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |metadata| metadata.blocks() * 512),
    }
}

/// Makes this process and its children the OOM killer's first choice, if the system allows it.
pub(super) fn raise_oom_score() {
    let _ = Process::myself().and_then(|process| process.set_oom_score_adj(1000));
}

/// Runs `work` on a thread with low CPU priority, which child processes inherit. The main thread
/// keeps its priority, because it must read etcd's snapshot and watch streams promptly.
pub(super) async fn run_at_low_priority<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().spawn(move || {
        // On Linux, this changes only the calling thread.
        let _ = rustix::process::setpriority_process(None, 10);
        let _ = sender.send(work());
    })?;
    receiver.await?
}
