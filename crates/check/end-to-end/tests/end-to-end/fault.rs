//! Fault injection for disks: failing system calls, and small file systems that can be filled.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use mainstay_end_to_end::require_tool;
use mainstay_testing::until;

/// An attached strace process that tampers with another process's system calls until dropped.
pub(crate) struct SyscallFault {
    strace: Child,
}

impl SyscallFault {
    /// Makes `syscall` on `path` fail with `error` in process `pid`.
    ///
    /// # Panics
    /// Panics if strace is missing or not allowed to attach.
    pub(crate) fn inject_error(pid: u32, syscall: &str, error: &str, path: &str) -> SyscallFault {
        SyscallFault::inject(pid, syscall, &format!("error={error}"), path)
    }

    /// Applies `action`, in the syntax of strace's `inject=`, to `syscall` on `path` in process
    /// `pid`.
    ///
    /// # Panics
    /// Panics if strace is missing or not allowed to attach.
    pub(crate) fn inject(pid: u32, syscall: &str, action: &str, path: &str) -> SyscallFault {
        SyscallFault::attach(pid, syscall, action, &["-P", path])
    }

    /// Keeps every sync of process `pid` from returning until the fault is dropped. Reads and
    /// other writes continue, so a test of a hung disk needs a `Volume` instead.
    pub(crate) fn stall_syncs(pid: u32) -> SyscallFault {
        SyscallFault::attach(pid, "fsync,fdatasync", "delay_exit=600s", &[])
    }

    /// Kills process `pid` when one of its threads enters `syscall` for the `nth` time (1-based).
    pub(crate) fn kill_at(pid: u32, syscall: &str, nth: u32) -> SyscallFault {
        SyscallFault::attach(pid, syscall, &format!("signal=KILL:when={nth}"), &[])
    }

    fn attach(pid: u32, syscall: &str, action: &str, filter: &[&str]) -> SyscallFault {
        let strace = require_tool("strace");
        let mut command = Command::new(strace);
        command
            .args(["-f", "-qq", "-o", "/dev/null", "-p", &pid.to_string()])
            .args(filter)
            .args(["-e", &format!("trace={syscall}")])
            .args(["-e", &format!("inject={syscall}:{action}")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut strace = command.spawn().expect("strace starts");

        until("strace has attached to every thread", || {
            if let Ok(Some(status)) = strace.try_wait() {
                let mut message = String::new();
                let stderr = strace.stderr.as_mut().expect("the output is piped");
                // A partial message is good enough for the panic.
                let _ = stderr.read_to_string(&mut message);
                panic!("strace exited with {status}: {message}");
            }
            is_traced(pid)
        });

        SyscallFault { strace }
    }
}

impl Drop for SyscallFault {
    fn drop(&mut self) {
        // strace exits with the traced process, so it may be gone already.
        let _ = self.strace.kill();
        let _ = self.strace.wait();
    }
}

fn is_traced(pid: u32) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    threads.flatten().all(|thread| {
        let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        let tracer = status.lines().find_map(|line| line.strip_prefix("TracerPid:"));
        tracer.is_some_and(|tracer| tracer.trim() != "0")
    })
}

/// Small disk in a separate mount namespace. The disk disappears with the process that holds the
/// namespace, even if the test is killed.
pub(crate) struct SmallDisk {
    namespace_holder: Child,
    path: PathBuf,
}

impl SmallDisk {
    /// Mounts a tmpfs of the given size under `directory`.
    ///
    /// # Panics
    /// Panics if mounting is not permitted.
    pub(crate) fn tmpfs(directory: &Path, megabytes: u64) -> SmallDisk {
        SmallDisk::mount(r#"mount -t tmpfs -o "size=$2" tmpfs "$1""#, directory, megabytes)
    }

    /// Like [`SmallDisk::tmpfs`], but with XFS, which needs at least 300 MB.
    pub(crate) fn xfs(directory: &Path, megabytes: u64) -> SmallDisk {
        require_tool("mkfs.xfs");
        let script = r#"truncate -s "$2" "$1.img" && mkfs.xfs -q "$1.img" && mount "$1.img" "$1""#;
        SmallDisk::mount(script, directory, megabytes)
    }

    /// Like [`SmallDisk::tmpfs`], but with ext4. Tests of the disk reserve need this, because
    /// members do not allocate a reserve file on tmpfs.
    pub(crate) fn ext4(directory: &Path, megabytes: u64) -> SmallDisk {
        require_tool("mkfs.ext4");
        let script =
            r#"truncate -s "$2" "$1.img" && mkfs.ext4 -qm0 -b4096 "$1.img" && mount "$1.img" "$1""#;
        SmallDisk::mount(script, directory, megabytes)
    }

    /// Runs `script` in a new mount namespace, with the mount point as `$1` and the size as `$2`.
    /// The shell then blocks on its stdin, which keeps the namespace alive.
    fn mount(script: &str, directory: &Path, megabytes: u64) -> SmallDisk {
        let script = format!("{script} && echo mounted && cat");
        let mount_point = directory.join("disk");
        fs::create_dir_all(&mount_point)
            .unwrap_or_else(|e| panic!("{}: {e}", mount_point.display()));

        // Try a plain mount namespace, which needs root, and then one inside a user namespace.
        for flags in ["-m", "-rm"] {
            let mut command = Command::new("unshare");
            command
                .args([flags, "--propagation", "private", "sh", "-c", &script, "sh"])
                .arg(&mount_point)
                .arg(format!("{megabytes}M"))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::null());
            let Ok(mut namespace_holder) = command.spawn() else { continue };

            let mut first_line = String::new();
            let stdout = namespace_holder.stdout.take().expect("the output is piped");
            // If the line cannot be read, the mount counts as failed.
            let _ = BufReader::new(stdout).read_line(&mut first_line);
            if first_line.trim() == "mounted" {
                // Access the disk from outside its namespace, through the shell's root directory.
                let root = PathBuf::from(format!("/proc/{}/root", namespace_holder.id()));
                let path = root.join(mount_point.strip_prefix("/").expect("the path is absolute"));
                return SmallDisk { namespace_holder, path };
            }

            // The process may have exited already.
            let _ = namespace_holder.kill();
            let _ = namespace_holder.wait();
        }

        panic!("cannot mount a small disk; run the test as root outside a container");
    }

    /// Returns a path to the disk that works from outside its mount namespace.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    fn filler_file_path(&self) -> PathBuf {
        self.path.join("ballast")
    }

    /// Fills the disk completely.
    ///
    /// # Panics
    /// Panics if writing fails for any reason other than a full disk.
    pub(crate) fn fill(&self) {
        let mut zeros = fs::File::open("/dev/zero").expect("/dev/zero exists");
        let filler_file_path = self.filler_file_path();
        let mut file = fs::File::create(&filler_file_path).expect("create the filler file");
        let error = std::io::copy(&mut zeros, &mut file).expect_err("the disk fills up");
        assert_eq!(error.kind(), std::io::ErrorKind::StorageFull, "{}", filler_file_path.display());
    }

    /// Frees the space that [`SmallDisk::fill`] used up.
    ///
    /// # Panics
    /// Panics if the disk was not filled.
    pub(crate) fn free_space(&self) {
        fs::remove_file(self.filler_file_path()).expect("the disk was filled");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.namespace_holder.kill();
        let _ = self.namespace_holder.wait();
    }
}
