//! Fault injection for disks: failing system calls, and small file systems that can be filled.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use mainstay_interop::{missing, tool};
use mainstay_testing::until;

/// strace attached to a process, which changes the results of system calls on one path.
pub(crate) struct Injection {
    strace: Child,
}

impl Injection {
    /// Makes `call` of the process `pid` on `path` fail with `error`. Returns `None` after
    /// recording that strace is missing.
    ///
    /// # Panics
    /// strace is not allowed to attach.
    pub(crate) fn into(pid: u32, call: &str, error: &str, path: &str) -> Option<Injection> {
        Injection::of(pid, call, &format!("error={error}"), path)
    }

    /// Applies strace's injection `what` to `call` of the process `pid` on `path`. Returns `None`
    /// after recording that strace is missing.
    ///
    /// # Panics
    /// strace is not allowed to attach.
    pub(crate) fn of(pid: u32, call: &str, what: &str, path: &str) -> Option<Injection> {
        Injection::attach(pid, call, what, &["-P", path])
    }

    /// Kills the process `pid` when one of its threads enters `call` for the `nth` time, from 1.
    pub(crate) fn kill_at(pid: u32, call: &str, nth: u32) -> Option<Injection> {
        Injection::attach(pid, call, &format!("signal=KILL:when={nth}"), &[])
    }

    fn attach(pid: u32, call: &str, what: &str, filter: &[&str]) -> Option<Injection> {
        let strace = tool("strace")?;
        let mut command = Command::new(strace);
        command
            .args(["-f", "-qq", "-o", "/dev/null", "-p", &pid.to_string()])
            .args(filter)
            .args(["-e", &format!("trace={call}")])
            .args(["-e", &format!("inject={call}:{what}")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut strace = command.spawn().expect("strace starts");
        until("strace holds every thread", || {
            if let Ok(Some(status)) = strace.try_wait() {
                let mut why = String::new();
                let stderr = strace.stderr.as_mut().expect("piped");
                // Part of the message suffices.
                let _ = stderr.read_to_string(&mut why);
                panic!("strace ended with {status}: {why}");
            }
            is_traced(pid)
        });
        Some(Injection { strace })
    }
}

impl Drop for Injection {
    fn drop(&mut self) {
        // strace ends with the traced process, and may have ended already.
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
    holder: Child,
    path: PathBuf,
}

impl SmallDisk {
    /// Mounts a disk of this size at `directory`. Returns `None` after recording that the system
    /// allows no mounts.
    ///
    /// # Panics
    /// Mounting is not allowed although `MAINSTAY_REQUIRE_PEERS` is set.
    pub(crate) fn tmpfs(directory: &Path, megabytes: u64) -> Option<SmallDisk> {
        SmallDisk::mount(r#"mount -t tmpfs -o "size=$2" tmpfs "$1""#, directory, megabytes)
    }

    /// Mounts a disk like [`SmallDisk::tmpfs`], with XFS, which needs 300 MB.
    pub(crate) fn xfs(directory: &Path, megabytes: u64) -> Option<SmallDisk> {
        tool("mkfs.xfs")?;
        let script = r#"truncate -s "$2" "$1.img" && mkfs.xfs -q "$1.img" && mount "$1.img" "$1""#;
        SmallDisk::mount(script, directory, megabytes)
    }

    /// Mounts a disk like [`SmallDisk::tmpfs`], with ext4. A member keeps no reserve on tmpfs.
    pub(crate) fn ext4(directory: &Path, megabytes: u64) -> Option<SmallDisk> {
        tool("mkfs.ext4")?;
        let script =
            r#"truncate -s "$2" "$1.img" && mkfs.ext4 -qm0 -b4096 "$1.img" && mount "$1.img" "$1""#;
        SmallDisk::mount(script, directory, megabytes)
    }

    /// Runs `script` with the mount point and the size, in a shell that stays until it is killed.
    fn mount(script: &str, directory: &Path, megabytes: u64) -> Option<SmallDisk> {
        let script = format!("{script} && echo mounted && cat");
        let at = directory.join("disk");
        fs::create_dir_all(&at).unwrap_or_else(|e| panic!("{}: {e}", at.display()));
        for flags in ["-m", "-rm"] {
            let mut command = Command::new("unshare");
            command
                .args([flags, "--propagation", "private", "sh", "-c", &script, "sh"])
                .arg(&at)
                .arg(format!("{megabytes}M"))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::null());
            let Ok(mut holder) = command.spawn() else { continue };
            let mut told = String::new();
            let stdout = holder.stdout.take().expect("piped");
            // A missing line counts as a refusal.
            let _ = BufReader::new(stdout).read_line(&mut told);
            if told.trim() == "mounted" {
                // Access the disk from outside, through the holder's root directory.
                let root = PathBuf::from(format!("/proc/{}/root", holder.id()));
                let path = root.join(at.strip_prefix("/").expect("absolute"));
                return Some(SmallDisk { holder, path });
            }
            // The process may have ended already.
            let _ = holder.kill();
            let _ = holder.wait();
        }
        missing("the right to mount a small disk", "run the tests as root outside a container");
        None
    }

    /// Returns the path of the disk.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    fn ballast(&self) -> PathBuf {
        self.path.join("ballast")
    }

    /// Fills the disk completely.
    ///
    /// # Panics
    /// The disk does not fill up.
    pub(crate) fn fill(&self) {
        let mut zeros = fs::File::open("/dev/zero").expect("every Linux has it");
        let ballast = self.ballast();
        let mut file = fs::File::create(&ballast).expect("there is room for a name");
        let error = std::io::copy(&mut zeros, &mut file).expect_err("the disk fills up");
        assert_eq!(error.kind(), std::io::ErrorKind::StorageFull, "{}", ballast.display());
    }

    /// Frees the space again.
    ///
    /// # Panics
    /// The disk was not filled.
    pub(crate) fn free_space(&self) {
        fs::remove_file(self.ballast()).expect("the ballast is there");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
