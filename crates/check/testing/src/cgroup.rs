//! Limits the memory of a server with cgroups v1 or v2. Requires root.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

/// A cgroup that is removed on drop, provided that its processes have exited.
pub struct MemoryCgroup {
    path: PathBuf,
}

impl MemoryCgroup {
    /// Creates a cgroup whose memory, including the page cache, is limited to `limit_bytes`.
    ///
    /// # Errors
    /// Fails without root, or if the memory controller is not enabled.
    pub fn new(name: &str, limit_bytes: u64) -> io::Result<MemoryCgroup> {
        let own_cgroups = fs::read_to_string("/proc/self/cgroup")?;
        let (parent, limit_file, swap_file) =
            match own_cgroups.lines().find_map(|line| line.split_once(":memory:/")) {
                Some((_, own_cgroup)) => (
                    Path::new("/sys/fs/cgroup/memory").join(own_cgroup),
                    "memory.limit_in_bytes",
                    "memory.swappiness",
                ),
                // In v2, only the root can have both processes and children with limits.
                None => (PathBuf::from("/sys/fs/cgroup"), "memory.max", "memory.swap.max"),
            };

        // A container may have its own cgroup mounted as the root, but list the host's path.
        let parent = parent.ancestors().find(|path| path.is_dir()).unwrap_or(&parent);
        let path = parent.join(format!("mainstay-{}-{name}", std::process::id()));
        let add_context = |error: io::Error| {
            let remedy = "a memory limit needs root and the memory controller";
            io::Error::new(error.kind(), format!("{}: {error}; {remedy}", path.display()))
        };
        fs::create_dir(&path).map_err(add_context)?;

        let cgroup = MemoryCgroup { path: path.clone() };
        fs::write(path.join(limit_file), limit_bytes.to_string()).map_err(add_context)?;
        // A kernel without swap lacks this file.
        let _ = fs::write(path.join(swap_file), "0");
        Ok(cgroup)
    }

    /// Returns a command that joins the cgroup and then executes `binary`.
    pub fn command(&self, binary: &Path) -> Command {
        let mut command = Command::new("sh");
        command
            .args(["-c", r#"echo $$ > "$0" && exec "$@""#])
            .arg(self.path.join("cgroup.procs"))
            .arg(binary);
        command
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        // Errors are ignored, because a leftover empty cgroup is harmless.
        let _ = fs::remove_dir(&self.path);
    }
}
