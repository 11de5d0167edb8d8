//! Limits the memory of a server with cgroups v1 or v2. Requires root.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// A cgroup that is removed on drop, provided that its processes have exited.
pub(crate) struct Cgroup {
    path: PathBuf,
}

impl Cgroup {
    /// Creates a cgroup whose memory, including the page cache, is limited to `limit_bytes`.
    pub(crate) fn new(name: &str, limit_bytes: u64) -> anyhow::Result<Cgroup> {
        let is_cgroup_v1 = Path::new("/sys/fs/cgroup/memory").is_dir();
        let (root, limit_file) = if is_cgroup_v1 {
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
        } else {
            ("/sys/fs/cgroup", "memory.max")
        };

        let path = Path::new(root).join(format!("mainstay-bench-{}-{name}", std::process::id()));
        fs::create_dir(&path)
            .with_context(|| format!("{}: a memory limit needs root", path.display()))?;

        let cgroup = Cgroup { path };
        fs::write(cgroup.path.join(limit_file), limit_bytes.to_string()).context(limit_file)?;
        Ok(cgroup)
    }

    /// Returns a command that joins the cgroup and then executes `binary`.
    pub(crate) fn command(&self, binary: &Path) -> std::process::Command {
        let mut command = std::process::Command::new("sh");
        command
            .args(["-c", r#"echo $$ > "$0" && exec "$@""#])
            .arg(self.path.join("cgroup.procs"))
            .arg(binary);
        command
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // Errors are ignored, because a leftover empty cgroup is harmless.
        let _ = fs::remove_dir(&self.path);
    }
}
