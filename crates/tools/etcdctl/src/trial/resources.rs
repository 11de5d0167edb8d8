//! Limits the memory, disk space and CPU priority of a trial, which may share a host with etcd.

use std::convert::Infallible;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mainstay_limits::{Limit, Overrides};
use mainstay_types::format_bytes;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

/// Free disk space that a trial leaves to others.
const SPACE_LEFT: u64 = 1 << 30;
const MEMORY_BYTES_MIN: u64 = 64 << 20;
/// Interval between two measurements.
const INTERVAL: Duration = Duration::from_millis(100);

/// The memory limit of this process and the private member together.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemoryLimit(u64);

impl MemoryLimit {
    /// Parses `--memory`. The result is at most half of the memory of the host or container.
    pub(super) fn parse(text: &str) -> Result<MemoryLimit> {
        let limits = format!("memory-bytes={text}").parse::<Overrides>().ok();
        let bytes = limits.and_then(|limits| limits.get(Limit::Memory));
        let bytes = bytes.filter(|bytes| *bytes >= MEMORY_BYTES_MIN).with_context(|| {
            format!("--memory {text} is not a valid memory limit: use a value of 64MiB or more")
        })?;
        let total = mainstay_env_os::memory_limit().unwrap_or(1 << 40);
        Ok(MemoryLimit(bytes.min(total / 2).max(MEMORY_BYTES_MIN)))
    }

    /// Returns the memory budget of the private member.
    pub(super) fn member_bytes(self) -> u64 {
        self.0 / 4 * 3
    }

    /// Returns the capacity of the queue of changes.
    pub(super) fn queue_bytes(self) -> usize {
        (self.0 / 4) as usize
    }

    /// Returns the maximum size of a watch response, which is several times larger once decoded.
    pub(super) fn message_bytes(self) -> usize {
        (self.0 / 32) as usize
    }

    /// Fails unless `directory` has space for `bytes` more. On tmpfs, they must fit in memory too.
    pub(super) fn check_space(self, directory: &Path, bytes: u64) -> Result<()> {
        let name = directory.display();
        let stats = rustix::fs::statvfs(directory).with_context(|| format!("--dir {name}"))?;
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);
        ensure!(
            free >= bytes + SPACE_LEFT,
            "{name} has {} free, but {} is required: choose another --dir",
            format_bytes(free),
            format_bytes(bytes + SPACE_LEFT)
        );
        ensure!(
            bytes <= self.0 || !is_in_memory(directory),
            "{name} is on tmpfs, where the copy would exceed --memory: choose another --dir"
        );
        Ok(())
    }

    /// Returns when the trial in `root` exceeds this limit, or its disk is nearly full. The member's
    /// budget alone is not enough, because its key index grows with the data.
    pub(super) async fn enforce(self, root: &Path) -> Result<Infallible> {
        loop {
            self.check_space(root, 0)?;

            let own = anonymous_bytes("self").context("cannot read /proc/self/status")?;
            let pid = fs::read_to_string(root.join("pid")).ok();
            let member = pid.and_then(|pid| anonymous_bytes(&pid)).unwrap_or(0);
            let files = if is_in_memory(root) { allocated_bytes(root) } else { 0 };
            ensure!(
                own + member + files <= self.0,
                "the trial reached its memory limit of {}: raise --memory, on a host with at \
                 least twice that much",
                format_bytes(self.0)
            );
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

/// Returns the resident memory of a process, without the file pages that the kernel can drop.
fn anonymous_bytes(pid: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(value.trim_end_matches("kB").trim().parse::<u64>().ok()? << 10)
}

fn is_in_memory(directory: &Path) -> bool {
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
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
}

/// Runs `work` on a thread with low CPU priority, which the processes that it starts inherit. The
/// main thread keeps its priority, because etcd must not wait for it.
pub(super) async fn at_low_priority<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().spawn(move || {
        // On Linux, this changes only the calling thread.
        let _ = rustix::process::setpriority_process(None, 10);
        let _ = sender.send(work());
    })?;
    result.await?
}
