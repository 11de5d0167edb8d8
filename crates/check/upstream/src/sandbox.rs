//! Isolates a test process, because etcd's tests use fixed ports and leak files and processes.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{self, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{env, fs, io};

use crate::pattern;
use crate::suites::Suite;

/// The variables that tests inherit. Others could redirect clients to a proxy, and etcd's tests
/// write their whole environment to the log.
const INHERITED_VARIABLES: &[&str] =
    &["PATH", "HOME", "MAINSTAY_*", "ETCD_*", "GOFAIL_*", "EXPECT_DEBUG", "LLVM_PROFILE_FILE"];

/// The first process of the PID namespace. `exit` keeps the shell alive to reap orphans.
const INIT_SCRIPT: &str = r#"ip link set lo up && "$@"; exit"#;

/// Starts a member, and runs its arguments once that is healthy.
const MEMBER_SCRIPT: &str = r#"
    "$MAINSTAY_OURS/etcd" --data-dir "$TMPDIR/member.etcd" 2>"$RESULTS_DIR/member.log" &
    until curl --silent --fail --output /dev/null http://127.0.0.1:2379/health; do sleep 0.1; done
    exec "$@"
"#;

/// How long a test binary may take to print its stacks after a timeout.
const KILL_DELAY: Duration = Duration::from_secs(30);

/// The files that appear in every sandbox.
pub(crate) struct SandboxFiles {
    pub(crate) binaries: Vec<PathBuf>,
    pub(crate) fixtures_dir: PathBuf,
}

/// A temporary directory with the layout of etcd's repository, in which the tests find
/// `../../bin` and `../fixtures`.
pub(crate) struct Sandbox {
    pub(crate) root: PathBuf,
}

impl Sandbox {
    pub(crate) fn create(files: &SandboxFiles) -> io::Result<Sandbox> {
        let root = create_unique_dir()?;
        for directory in ["bin", "tests/suite", "tmp", "results"] {
            fs::create_dir_all(root.join(directory))?;
        }

        symlink(&files.fixtures_dir, root.join("tests/fixtures"))?;
        for binary in &files.binaries {
            let name = binary.file_name().expect("a binary has a name");
            symlink(binary, root.join("bin").join(name))?;
        }
        Ok(Sandbox { root })
    }

    /// Returns a command that runs a Go test binary in new network and PID namespaces. When it
    /// exits, the kernel kills every process that it started.
    pub(crate) fn command(&self, test_binary: &Path, suite: &Suite) -> Command {
        let timeout = suite.timeout;
        let kill_seconds = (timeout + KILL_DELAY).as_secs().to_string();
        let mut command = Command::new("unshare");
        command.args(["--net", "--pid", "--mount-proc", "--kill-child"]);
        command.args(["sh", "-c", INIT_SCRIPT, "sh"]);
        command.args(["timeout", "--foreground", "--signal=KILL", &kill_seconds]);
        if suite.needs_member {
            command.args(["sh", "-c", MEMBER_SCRIPT, "sh"]);
        }
        command.arg(test_binary).arg(format!("-test.timeout={}s", timeout.as_secs()));
        command.current_dir(self.root.join("tests/suite")).stdin(Stdio::null());

        let inherited_variables = env::vars_os()
            .filter(|(name, _)| pattern::matches_any(INHERITED_VARIABLES, &name.to_string_lossy()));
        command.env_clear().envs(inherited_variables);
        command.env("MAINSTAY_OURS", self.root.join("bin"));
        command.env("TMPDIR", self.root.join("tmp"));
        command.env("RESULTS_DIR", self.root.join("results"));
        // The tests of upgrades expect the cluster version to rise by itself.
        command.env("ETCD_HOLD_CLUSTER_VERSION", "false");
        command
    }

    pub(crate) fn remove(self) -> io::Result<()> {
        fs::remove_dir_all(self.root)
    }
}

/// Creates a directory whose path is short enough to contain Unix sockets.
fn create_unique_dir() -> io::Result<PathBuf> {
    static NEXT_NUMBER: AtomicUsize = AtomicUsize::new(0);

    loop {
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = env::temp_dir().join(format!("upstream-{}-{number}", process::id()));
        if !path.exists() {
            fs::create_dir(&path)?;
            return Ok(path);
        }
    }
}
