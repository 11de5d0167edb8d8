//! Asks systemd for the state of a unit, and for the settings with which it starts etcd.
//!
//! No unit file or environment file is parsed here. `systemctl show` resolves drop-ins and
//! specifiers, and a transient unit with the same environment expands the variables.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mainstay_local_host::process::run_command;
use mainstay_restore::MemberInvocation;

const QUERY_TIMEOUT: Duration = Duration::from_mins(1);
/// Properties that make a path or an address mean something else inside the unit.
const ISOLATING_PROPERTIES: [&str; 5] =
    ["RootDirectory", "RootImage", "BindPaths", "MountImages", "NetworkNamespacePath"];

/// The properties of a unit, as printed by `systemctl show`.
pub(crate) struct SystemdUnit {
    properties: String,
}

impl SystemdUnit {
    pub(crate) fn query(name: &str) -> Result<SystemdUnit> {
        Ok(SystemdUnit { properties: run_systemctl(&["show", name], QUERY_TIMEOUT)? })
    }

    fn values(&self, property: &str) -> impl Iterator<Item = &str> {
        let lines = self.properties.lines();
        let values = lines.filter_map(move |line| line.strip_prefix(property)?.strip_prefix('='));
        values.filter(|value| !value.is_empty())
    }

    fn value(&self, property: &'static str) -> &str {
        self.values(property).next().unwrap_or_default()
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.value("LoadState") == "loaded"
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.value("UnitFileState") == "enabled"
    }

    /// Returns whether the unit is neither running nor about to restart.
    pub(crate) fn is_inactive(&self) -> bool {
        matches!(self.value("ActiveState"), "inactive" | "failed" | "")
    }

    /// Returns the ID of the main process, or 0.
    pub(crate) fn main_pid(&self) -> u32 {
        self.value("MainPID").parse().unwrap_or(0)
    }

    /// Returns how the unit starts etcd. If it does so through a script and is not running, that is
    /// known only from `read_saved`.
    pub(super) fn read_invocation(
        &self,
        read_saved: impl FnOnce() -> Option<MemberInvocation>,
    ) -> Result<MemberInvocation> {
        let load_state = self.value("LoadState");
        ensure!(self.is_loaded(), "the unit is {load_state}; select another with --unit");
        ensure!(
            self.value("NeedDaemonReload") != "yes",
            "the unit's files have changed; run `systemctl daemon-reload`"
        );
        for property in ISOLATING_PROPERTIES {
            ensure!(self.value(property).is_empty(), "{property} is set; restore manually");
        }

        // systemctl does not quote arguments. One that contains a space is split here, and then
        // rejected as an invalid flag.
        let mut fields = self.value("ExecStart").split(" ; ");
        let argv = fields.find_map(|field| field.strip_prefix("argv[]=")).unwrap_or_default();
        let argv: Vec<&str> = argv.split(' ').collect();
        if !is_etcd(argv[0]) {
            return self.read_main_process().or_else(read_saved).context(
                "the unit does not start etcd directly, and its main process is not a running \
                 etcd; restore manually",
            );
        }

        // This is the invocation of the next startup. The unit need not be running.
        let run_probe = |args: &[&str]| run_command(self.build_probe()?.args(args), QUERY_TIMEOUT);
        let command_line = run_probe(&[&["printf", r"%s\0"], &argv[..]].concat())?;
        let working_dir = self.value("WorkingDirectory").trim_start_matches(['!', '-']);
        let working_dir = Path::new("/").join(working_dir);
        Ok(parse_invocation(
            Some(argv[0].into()),
            &command_line,
            &run_probe(&["env", "-0"])?,
            working_dir,
        ))
    }

    /// Returns a command that runs its arguments in a transient unit with this unit's variables.
    fn build_probe(&self) -> Result<Command> {
        let mut command = Command::new("systemd-run");
        command.args(["--quiet", "--pipe", "--wait", "--collect"]).stdin(Stdio::null());
        for variable in shlex::split(self.value("Environment")).context("invalid Environment")? {
            command.arg(format!("--setenv={variable}"));
        }
        for file in self.values("EnvironmentFiles") {
            let (path, options) = file.rsplit_once(' ').context("invalid EnvironmentFiles")?;
            let prefix = if options == "(ignore_errors=yes)" { "-" } else { "" };
            command.arg(format!("--property=EnvironmentFile={prefix}{path}"));
        }
        for property in ["User", "DynamicUser", "PassEnvironment", "UnsetEnvironment"] {
            command
                .args(self.values(property).map(|value| format!("--property={property}={value}")));
        }
        command.arg("--");
        Ok(command)
    }

    /// Returns the invocation of the running etcd, for a unit that starts it through a script.
    fn read_main_process(&self) -> Option<MemberInvocation> {
        let process_dir = Path::new("/proc").join(self.value("MainPID"));
        let command_line = fs::read_to_string(process_dir.join("cmdline")).ok()?;
        let environment = fs::read_to_string(process_dir.join("environ")).ok()?;
        let working_dir = fs::read_link(process_dir.join("cwd")).ok()?;
        // A trial must not run a program that the member names, because it runs as root.
        let invocation = parse_invocation(None, &command_line, &environment, working_dir);
        is_etcd(command_line.split('\0').next()?).then_some(invocation)
    }
}

/// Each argument and variable is terminated by a null byte.
fn parse_invocation(
    binary: Option<PathBuf>,
    command_line: &str,
    environment: &str,
    working_dir: PathBuf,
) -> MemberInvocation {
    let variables = environment.split('\0').filter_map(|entry| entry.split_once('='));
    MemberInvocation {
        binary,
        args: command_line.split_terminator('\0').skip(1).map(String::from).collect(),
        env: variables.map(|(name, value)| (name.into(), value.into())).collect(),
        working_dir,
        mounts: None,
    }
}

fn is_etcd(program: &str) -> bool {
    Path::new(program).ends_with("etcd")
}

pub(crate) fn run_systemctl(args: &[&str], timeout: Duration) -> Result<String> {
    run_command(Command::new("systemctl").args(args).stdin(Stdio::null()), timeout)
}
