//! Runs the script `realkube` for one cluster.

use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Path of the script.
pub(crate) const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/realkube/realkube");
/// Beginning of the names of all directories, followed by the process id.
const DIRECTORY: &str = "mainstay-bed-";

/// The directories of one cluster.
#[derive(Clone)]
pub(crate) struct Realkube {
    /// Programs and images that `realkube install` has unpacked.
    pub(crate) tools: PathBuf,
    /// Files of the test, with the state of the hosts in `state`.
    pub(crate) directory: PathBuf,
}

impl Realkube {
    /// Creates a directory, and ends the clusters of processes that were killed.
    pub(crate) fn new(tools: &Path) -> Realkube {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let all = std::env::temp_dir();
        for entry in fs::read_dir(&all).expect("a directory for temporary files").flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let pid = name.strip_prefix(DIRECTORY).and_then(|rest| rest.split('-').next());
            if pid.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
                Realkube { tools: tools.to_owned(), directory: entry.path() }.remove();
            }
        }
        let n = COUNT.fetch_add(1, Ordering::Relaxed);
        let directory = all.join(format!("{DIRECTORY}{}-{n}", std::process::id()));
        fs::create_dir_all(&directory).expect("a directory");
        Realkube { tools: tools.to_owned(), directory }
    }

    pub(crate) fn state(&self) -> PathBuf {
        self.directory.join("state")
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(SCRIPT);
        command.arg("--tools").arg(&self.tools).arg("--state").arg(self.state());
        command.args(args).stdin(Stdio::null());
        command
    }

    /// Runs a command of the script, which must succeed.
    pub(crate) fn run(&self, args: &[&str]) {
        succeeded(&format!("realkube {args:?}"), &self.command(args).output().expect("it runs"));
    }

    /// Returns the directory in `/proc` of the first process of `switch` or of `host-N`.
    pub(crate) fn first_process(&self, name: &str) -> PathBuf {
        let pid = fs::read_to_string(self.state().join(format!("{name}.pid"))).expect("it runs");
        Path::new("/proc").join(pid.trim())
    }

    /// Ends all hosts, and removes all files.
    pub(crate) fn remove(&self) {
        // No host may have started, and another process may remove the directory at the same time.
        let _ = self.command(&["down"]).output();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Moves the calling thread into the network of a process. Its later threads and children follow.
pub(crate) fn enter_network(process: &Path) {
    let network = File::open(process.join("ns/net")).expect("the process runs");
    move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).expect("root");
}

/// Returns the output of a command that must succeed.
///
/// # Panics
/// The command has failed.
#[track_caller]
pub(crate) fn succeeded(line: &str, told: &Output) -> String {
    let [out, err] = [&told.stdout, &told.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(told.status.success(), "{line}\n{}\n{out}{err}", told.status);
    out.into_owned()
}
