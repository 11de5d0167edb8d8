//! Helpers for snapshot tests: members to save from, the programs that save and restore, and their
//! output.

use std::cell::RefCell;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use mainstay_interop::{
    Directory, Kind, Load, Member, RealProgram, Start, our_program, real_program,
};
pub(crate) use mainstay_testing::TIMEOUT;

use crate::member_state::{MemberState, read_state};
use crate::patient;

/// Output of a program.
#[derive(Clone, Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CommandOutput {
    /// Returns the line with the error, if there is one.
    pub(crate) fn error(&self) -> String {
        let line = self.err.lines().find(|line| line.starts_with("Error: "));
        line.unwrap_or_default().to_owned()
    }
}

/// Runs a program and waits for its end.
pub(crate) fn run(program: &Path, args: &[&str]) -> CommandOutput {
    // A command with endpoints is one of etcdctl.
    let is_client = args.iter().any(|arg| arg.starts_with("--endpoints"));
    let mut command = if is_client { patient::etcdctl(program) } else { Command::new(program) };
    let told = command.args(args).env("ETCDCTL_API", "3").output();
    let told = told.unwrap_or_else(|e| panic!("{}: {e}", program.display()));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    CommandOutput { code: told.status.code(), out: text(&told.stdout), err: text(&told.stderr) }
}

/// Runs a program, which must succeed.
pub(crate) fn run_ok(program: &Path, args: &[&str]) -> CommandOutput {
    let said = run(program, args);
    assert_eq!(said.code, Some(0), "{} {args:?}: {said:?}", program.display());
    said
}

/// Returns the arguments to restore a single member for the settings `start`.
pub(crate) fn restore_args(file: &Path, start: &Start) -> Vec<String> {
    let peer = format!("http://127.0.0.1:{}", start.ports.1);
    vec![
        "snapshot".to_owned(),
        "restore".to_owned(),
        file.display().to_string(),
        format!("--data-dir={}", start.data_dir.display()),
        "--name=m1".to_owned(),
        format!("--initial-cluster=m1={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
    ]
}

/// Restores a single member with `program` and additional flags.
pub(crate) fn restore(program: &Path, file: &Path, start: &Start, more: &[&str]) -> CommandOutput {
    let args = restore_args(file, start);
    let mut args: Vec<&str> = args.iter().map(String::as_str).collect();
    args.extend(more);
    run_ok(program, &args)
}

/// Snapshot file, and the state of the member from which it was taken.
pub(crate) struct Saved {
    pub(crate) directory: Directory,
    pub(crate) file: PathBuf,
    /// Directory of the stopped member.
    pub(crate) data_dir: PathBuf,
    pub(crate) state: MemberState,
    pub(crate) load: RefCell<Load>,
    pub(crate) runtime: tokio::runtime::Runtime,
}

impl Saved {
    /// Reads the whole state of a member.
    pub(crate) fn read_state(&self, member: &Member) -> MemberState {
        self.runtime
            .block_on(read_state(member))
            .unwrap_or_else(|why| panic!("{why}\n{}", member.log()))
    }

    /// Checks that the member has all acknowledged data, and a state equal to the saved one. Only
    /// the members and the version may differ.
    pub(crate) fn check_same(&self, member: &Member, what: &str) {
        let found = self.read_state(member);
        let MemberState { members, cluster_version, .. } = &self.state;
        let as_before = MemberState {
            members: members.clone(),
            cluster_version: cluster_version.clone(),
            ..found.clone()
        };
        assert_eq!(as_before.differences(&self.state), "", "{what}");
        assert_eq!(found.members.len(), 1, "{what}");
        assert_ne!(found.members[0].id, members[0].id, "{what}: it has a new identity");
        let verified = self.runtime.block_on(self.load.borrow_mut().verify(&member.endpoint()));
        let figures = verified.unwrap_or_else(|why| panic!("{what}: {why}"));
        eprintln!("{what}: {figures:?}, {found}");
    }

    /// Returns the settings of a member to restore.
    pub(crate) fn start(&self, kind: Kind, name: &str) -> Start {
        Start::new(kind, &self.directory.path().join(name))
    }

    /// Starts a restored member, and checks its data before and after a write.
    pub(crate) fn check_serves(&self, start: &Start, what: &str) -> Member {
        let member = start.run().expect("asked for before");
        self.check_same(&member, what);
        let endpoint = format!("--endpoints={}", member.endpoint());
        run_ok(&our_program("etcdctl"), &["put", "new", "value", &endpoint]);
        let got = run_ok(&our_program("etcdctl"), &["get", "new", "--print-value-only", &endpoint]);
        assert_eq!(got.out, "value\n", "{what}");
        member
    }
}

/// Writes a load to a member of this kind, saves a snapshot with the etcdctl of its kind, and stops
/// the member. `None` when a real program is missing.
pub(crate) fn save(kind: Kind, name: &str, flags: &[&str]) -> Option<Saved> {
    let ctl = match kind {
        Kind::Ours => our_program("etcdctl"),
        Kind::Real => real_program(RealProgram::Etcdctl)?,
    };
    let directory = Directory::new(&format!("restore-{name}"));
    let mut start = Start::new(kind, &directory.path().join("source.etcd"));
    start.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    let member = start.run()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("an event loop");
    let mut load = Load::new(11, 4);
    let ran = runtime.block_on(load.run(&member.endpoint(), 300, || {}));
    ran.unwrap_or_else(|why| panic!("{why}"));
    let told = runtime.block_on(read_state(&member)).unwrap_or_else(|why| panic!("{why}"));
    let file = directory.path().join("s.db");
    let path = file.display().to_string();
    let said =
        run_ok(&ctl, &["snapshot", "save", &path, &format!("--endpoints={}", member.endpoint())]);
    assert!(said.out.contains(&format!("Snapshot saved at {path}\n")), "{said:?}");
    assert!(!file.with_extension("db.part").exists());
    member.stop();
    Some(Saved {
        directory,
        file,
        data_dir: start.data_dir,
        state: told,
        load: RefCell::new(load),
        runtime,
    })
}

/// Running member of any version, killed on drop.
pub(crate) struct Running {
    child: Child,
    endpoint: String,
    log: PathBuf,
}

impl Running {
    /// Starts member `name` of `cluster`, the value of `--initial-cluster`.
    pub(crate) fn start(
        etcd: &Path,
        dir: &Path,
        name: &str,
        ports: (u16, u16),
        cluster: &str,
        flags: &[&str],
    ) -> Running {
        let client = format!("http://127.0.0.1:{}", ports.0);
        let peer = format!("http://127.0.0.1:{}", ports.1);
        let log = dir.with_extension("log");
        let child = Command::new(etcd)
            .envs(mainstay_testing::go_variables())
            .arg(format!("--name={name}"))
            .arg(format!("--data-dir={}", dir.display()))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster={cluster}"))
            .args(flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).expect("a new file"))
            .spawn();
        let child = child.unwrap_or_else(|e| panic!("{}: {e}", etcd.display()));
        Running { child, endpoint: format!("127.0.0.1:{}", ports.0), log }
    }

    /// Starts a single member.
    pub(crate) fn alone(etcd: &Path, dir: &Path, ports: (u16, u16), flags: &[&str]) -> Running {
        let cluster = format!("m1=http://127.0.0.1:{}", ports.1);
        let mut member = Running::start(etcd, dir, "m1", ports, &cluster, flags);
        member.wait_healthy();
        member
    }

    fn wait_healthy(&mut self) {
        let patience = Instant::now() + TIMEOUT;
        while self.ctl(&["put", "probe", "x", "--command-timeout=5s"]).code != Some(0) {
            let ended = self.child.try_wait().expect("our own child").is_some();
            let log = std::fs::read_to_string(&self.log).unwrap_or_default();
            let end = log.lines().rev().take(5).collect::<Vec<_>>().join("\n");
            assert!(!ended && Instant::now() < patience, "{}: {end}", self.log.display());
        }
    }

    /// Runs our etcdctl against the member.
    pub(crate) fn ctl(&self, args: &[&str]) -> CommandOutput {
        let endpoint = format!("--endpoints={}", self.endpoint);
        let mut all = args.to_vec();
        all.push(&endpoint);
        run(&our_program("etcdctl"), &all)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
