//! Memory limits for servers, with version 1 or 2 of cgroups. Needs root.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// A cgroup, which is removed when it is dropped after its processes.
pub(crate) struct Cgroup(PathBuf);

impl Cgroup {
    /// Makes a cgroup whose processes and their cached pages have `bytes` of memory.
    pub(crate) fn new(name: &str, bytes: u64) -> anyhow::Result<Cgroup> {
        let (root, limit) = match Path::new("/sys/fs/cgroup/memory").is_dir() {
            true => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            false => ("/sys/fs/cgroup", "memory.max"),
        };
        let path = Path::new(root).join(format!("mainstay-bench-{}-{name}", std::process::id()));
        fs::create_dir(&path)
            .with_context(|| format!("{}: a memory limit needs root", path.display()))?;
        let cgroup = Cgroup(path);
        fs::write(cgroup.0.join(limit), bytes.to_string()).context(limit)?;
        Ok(cgroup)
    }

    /// Returns a command that runs `binary` in the cgroup from its start.
    pub(crate) fn command(&self, binary: &Path) -> std::process::Command {
        let mut command = std::process::Command::new("sh");
        command
            .args(["-c", r#"echo $$ > "$0" && exec "$@""#])
            .arg(self.0.join("cgroup.procs"))
            .arg(binary);
        command
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // An empty cgroup that stays does no harm.
        let _ = fs::remove_dir(&self.0);
    }
}
