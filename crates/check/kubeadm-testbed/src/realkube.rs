//! Runs `realkube`, the script that creates kubeadm hosts in Linux namespaces, for one cluster.

use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Path of the `realkube` script.
pub(crate) const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/realkube/realkube");
/// Name prefix of every cluster directory. The ID of the owning process follows it.
const DIRECTORY_PREFIX: &str = "mainstay-bed-";

/// Handle for running `realkube` on the directories of one cluster.
#[derive(Clone)]
pub(crate) struct Realkube {
    /// Directory of the binaries and images that `realkube install` has unpacked.
    pub(crate) tools: PathBuf,
    /// The test's working directory. Its `state` subdirectory holds the hosts' files.
    pub(crate) directory: PathBuf,
}

impl Realkube {
    /// Creates a cluster directory, after removing clusters left over by killed test processes.
    pub(crate) fn new(tools: &Path) -> Realkube {
        static NEXT_CLUSTER_ID: AtomicU32 = AtomicU32::new(0);

        let temp_dir = std::env::temp_dir();
        for entry in fs::read_dir(&temp_dir).expect("a directory for temporary files").flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let pid = name.strip_prefix(DIRECTORY_PREFIX).and_then(|rest| rest.split('-').next());
            if pid.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
                Realkube { tools: tools.to_owned(), directory: entry.path() }.remove();
            }
        }

        let cluster_id = NEXT_CLUSTER_ID.fetch_add(1, Ordering::Relaxed);
        let directory =
            temp_dir.join(format!("{DIRECTORY_PREFIX}{}-{cluster_id}", std::process::id()));
        fs::create_dir_all(&directory).expect("the directory is accessible");
        Realkube { tools: tools.to_owned(), directory }
    }

    pub(crate) fn state_dir(&self) -> PathBuf {
        self.directory.join("state")
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(SCRIPT);
        command.arg("--tools").arg(&self.tools).arg("--state").arg(self.state_dir());
        command.args(args).stdin(Stdio::null());
        command
    }

    /// Runs a `realkube` subcommand and panics if it fails.
    pub(crate) fn run(&self, args: &[&str]) {
        expect_success(
            &format!("realkube {args:?}"),
            &self.command(args).output().expect("realkube can be spawned"),
        );
    }

    /// Returns the `/proc` directory of the init process of `name`, which is either `host-N` or
    /// `switch` (the virtual network switch).
    pub(crate) fn init_proc_dir(&self, name: &str) -> PathBuf {
        let pid = fs::read_to_string(self.state_dir().join(format!("{name}.pid")))
            .expect("the PID file exists");
        Path::new("/proc").join(pid.trim())
    }

    /// Stops all hosts and removes all files.
    pub(crate) fn remove(&self) {
        // Errors are expected if no host has started, or if another process is also cleaning up.
        let _ = self.command(&["down"]).output();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Moves the calling thread into the network namespace of a process. Threads and child processes
/// that it spawns afterwards inherit the namespace.
pub(crate) fn enter_network_namespace(proc_dir: &Path) {
    let namespace = File::open(proc_dir.join("ns/net")).expect("the process runs");
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
        .expect("the test runs as root");
}

/// Returns the output of a command that must succeed.
///
/// # Panics
/// Panics if the command has failed.
#[track_caller]
pub(crate) fn expect_success(command: &str, output: &Output) -> String {
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{command}\n{}\n{stdout}{stderr}", output.status);
    stdout.into_owned()
}
