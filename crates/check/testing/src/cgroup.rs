//! Limits the memory or the threads of a server with cgroups v1 or v2. Requires root.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

/// A cgroup that is removed on drop, provided that its processes have exited.
struct Cgroup {
    path: PathBuf,
    is_v1: bool,
}

impl Cgroup {
    fn new(controller: &str, name: &str) -> io::Result<Cgroup> {
        let own_cgroups = fs::read_to_string("/proc/self/cgroup")?;
        let marker = format!(":{controller}:/");
        let own_v1_cgroup = own_cgroups.lines().find_map(|line| line.split_once(&marker));
        let root = Path::new("/sys/fs/cgroup");
        let parent = match own_v1_cgroup {
            Some((_, own_cgroup)) => root.join(controller).join(own_cgroup),
            // In v2, only the root can have both processes and children with limits.
            None => root.to_owned(),
        };

        // A container may have its own cgroup mounted as the root, but list the host's path.
        let parent = parent.ancestors().find(|path| path.is_dir()).unwrap_or(&parent);
        let path = parent.join(format!("mainstay-{}-{name}", std::process::id()));
        let cgroup = Cgroup { path, is_v1: own_v1_cgroup.is_some() };
        fs::create_dir(&cgroup.path).map_err(|error| cgroup.add_context(&error))?;
        Ok(cgroup)
    }

    fn write(&self, file_name: &str, value: u64) -> io::Result<()> {
        fs::write(self.path.join(file_name), value.to_string())
            .map_err(|error| self.add_context(&error))
    }

    fn add_context(&self, error: &io::Error) -> io::Error {
        let remedy = "a limit needs root, and its controller must be enabled";
        io::Error::new(error.kind(), format!("{}: {error}; {remedy}", self.path.display()))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // Errors are ignored, because a leftover empty cgroup is harmless.
        let _ = fs::remove_dir(&self.path);
    }
}

/// A cgroup whose processes cannot start threads, as on a host that has run out of process IDs.
pub struct NoThreadsCgroup(Cgroup);

impl NoThreadsCgroup {
    /// Creates an empty cgroup.
    ///
    /// # Errors
    /// Fails without root, or if the pids controller is not enabled.
    pub fn new(name: &str) -> io::Result<NoThreadsCgroup> {
        let cgroup = Cgroup::new("pids", name)?;
        cgroup.write("pids.max", 0)?;
        Ok(NoThreadsCgroup(cgroup))
    }

    /// Moves a process into the cgroup. It keeps the threads that it has.
    ///
    /// # Errors
    /// Fails if the process does not exist.
    pub fn add_process(&self, pid: u32) -> io::Result<()> {
        self.0.write("cgroup.procs", pid.into())
    }
}

/// A cgroup with a memory limit. It is removed on drop, provided that its processes have exited.
pub struct MemoryCgroup(Cgroup);

impl MemoryCgroup {
    /// Creates a cgroup whose memory, including the page cache, is limited to `limit_bytes`.
    ///
    /// # Errors
    /// Fails without root, or if the memory controller is not enabled.
    pub fn new(name: &str, limit_bytes: u64) -> io::Result<MemoryCgroup> {
        let cgroup = Cgroup::new("memory", name)?;
        let (limit_file, swap_file) = if cgroup.is_v1 {
            ("memory.limit_in_bytes", "memory.swappiness")
        } else {
            ("memory.max", "memory.swap.max")
        };
        cgroup.write(limit_file, limit_bytes)?;
        // A kernel without swap lacks this file.
        let _ = cgroup.write(swap_file, 0);
        Ok(MemoryCgroup(cgroup))
    }

    /// Returns a command that joins the cgroup and then executes `binary`.
    pub fn command(&self, binary: &Path) -> Command {
        let mut command = Command::new("sh");
        command
            .args(["-c", r#"echo $$ > "$0" && exec "$@""#])
            .arg(self.0.path.join("cgroup.procs"))
            .arg(binary);
        command
    }
}
