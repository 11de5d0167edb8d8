//! Asks systemd for the state of a unit, and for the settings with which it starts etcd.
//!
//! `systemctl show` resolves drop-ins and specifiers, and a transient unit with the same
//! environment expands the variables.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use super::unit_file::UnitFile;
use super::{DIRECTORY_VARIABLES, ISOLATING_SETTINGS};
use crate::MemberInvocation;
use crate::command::file_name;

/// This directory exists while systemd is the service manager, according to sd_booted(3).
const RUNTIME_DIR: &str = "/run/systemd/system";

/// The properties of a unit, as printed by `systemctl show`.
pub struct SystemdUnit {
    name: String,
    properties: String,
}

impl SystemdUnit {
    /// Asks systemd about a unit, which need not exist.
    pub fn query(name: &str) -> Result<SystemdUnit> {
        let properties = run(Command::new("systemctl").args(["show", name]))?;
        Ok(SystemdUnit { name: name.to_owned(), properties })
    }

    /// Returns the unit that systemd has loaded from the file at `path` as it is now. Only root may
    /// start the transient unit that shows its settings.
    pub(super) fn find_by_file(path: &Path) -> Result<Option<SystemdUnit>> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_unit_name = name.ends_with(".service") && !name.ends_with("@.service");
        let can_ask = Path::new(RUNTIME_DIR).is_dir() && rustix::process::geteuid().is_root();
        if !is_unit_name || !can_ask {
            return Ok(None);
        }

        let unit = SystemdUnit::query(&name)?;
        let loaded_path = fs::canonicalize(unit.value("FragmentPath")).ok();
        let is_same_file = loaded_path == Some(fs::canonicalize(path)?);
        Ok((is_same_file && unit.is_loaded() && !unit.has_changed()).then_some(unit))
    }

    fn values(&self, property: &str) -> impl Iterator<Item = &str> {
        let lines = self.properties.lines();
        let values = lines.filter_map(move |line| line.strip_prefix(property)?.strip_prefix('='));
        values.filter(|value| !value.is_empty())
    }

    fn value(&self, property: &'static str) -> &str {
        self.values(property).next().unwrap_or_default()
    }

    /// Returns whether the unit exists and is valid.
    pub fn is_loaded(&self) -> bool {
        self.value("LoadState") == "loaded"
    }

    /// Returns whether the unit starts at boot.
    pub fn is_enabled(&self) -> bool {
        self.value("UnitFileState") == "enabled"
    }

    /// Returns whether the unit is neither running nor about to restart.
    pub fn is_inactive(&self) -> bool {
        matches!(self.value("ActiveState"), "inactive" | "failed" | "")
    }

    fn has_changed(&self) -> bool {
        self.value("NeedDaemonReload") == "yes"
    }

    /// Returns the ID of the main process, or 0.
    pub fn main_pid(&self) -> u32 {
        self.value("MainPID").parse().unwrap_or(0)
    }

    /// Returns how the unit starts etcd. If only its process shows that, and it is not running, that
    /// is known only from `read_saved`.
    pub fn read_invocation(
        &self,
        read_saved: impl FnOnce() -> Option<MemberInvocation>,
    ) -> Result<MemberInvocation> {
        ensure!(self.is_loaded(), "the unit {} is {}", self.name, self.value("LoadState"));
        ensure!(
            !self.has_changed(),
            "the unit's files have changed; run `systemctl daemon-reload`"
        );
        for property in ISOLATING_SETTINGS {
            ensure!(self.value(property).is_empty(), "{property} is set");
        }

        let command = self.read_command();
        let program = command.first().filter(|program| file_name(program) == "etcd");
        // The transient unit does not have these variables.
        let is_used = |name: &&str| self.value("ExecStart").contains(name);
        let Some(program) = program.filter(|_| !DIRECTORY_VARIABLES.iter().any(is_used)) else {
            return self.read_main_process().or_else(read_saved).context(
                "the unit does not start etcd directly with its own variables, and its main \
                 process is not a running etcd",
            );
        };

        // This is the invocation of the next startup. The unit need not be running.
        let command_line = run(self.build_probe()?.args(["printf", r"%s\0"]).args(&command))?;
        let environment = run(self.build_probe()?.args(["env", "-0"]))?;
        let working_dir = self.value("WorkingDirectory").trim_start_matches(['!', '-']);
        let working_dir = Path::new("/").join(working_dir);
        Ok(parse_invocation(Some(program.into()), &command_line, &environment, working_dir))
    }

    /// Returns the words of `ExecStart=`.
    fn read_command(&self) -> Vec<String> {
        let mut fields = self.value("ExecStart").split(" ; ");
        let argv = fields.find_map(|field| field.strip_prefix("argv[]=")).unwrap_or_default();
        let (program, args) = argv.split_once(' ').unwrap_or((argv, ""));

        // systemctl does not quote arguments, so only the unit's files show which spaces are within
        // one. Without them, such an argument is split, and then rejected as an invalid flag.
        let unit_path = Path::new(self.value("FragmentPath"));
        match UnitFile::read(unit_path).and_then(|unit| unit.command()).as_deref() {
            Ok([_, words @ ..]) if words.join(" ") == args => {
                [&[program.to_owned()], words].concat()
            }
            _ => argv.split(' ').map(str::to_owned).collect(),
        }
    }

    /// Returns a command that runs its arguments in a transient unit with this unit's variables.
    fn build_probe(&self) -> Result<Command> {
        let mut command = Command::new("systemd-run");
        command.args(["--quiet", "--pipe", "--wait", "--collect", "--property=RuntimeMaxSec=60"]);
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

    /// Returns the invocation of the running etcd.
    fn read_main_process(&self) -> Option<MemberInvocation> {
        let process_dir = Path::new("/proc").join(self.value("MainPID"));
        // The procfs crate would drop empty arguments.
        let command_line = fs::read_to_string(process_dir.join("cmdline")).ok()?;
        let environment = fs::read_to_string(process_dir.join("environ")).ok()?;
        let working_dir = fs::read_link(process_dir.join("cwd")).ok()?;
        // A restore must not run a program that the member names, because it runs as root.
        let invocation = parse_invocation(None, &command_line, &environment, working_dir);
        (file_name(command_line.split('\0').next()?) == "etcd").then_some(invocation)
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
        working_dir: Some(working_dir),
        ..MemberInvocation::default()
    }
}

/// Returns the output of one of systemd's tools. They give up by themselves if it does not respond.
fn run(command: &mut Command) -> Result<String> {
    let name = command.get_program().display().to_string();
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("{name} cannot be run"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name} failed ({}): {}", output.status, stderr.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_decides_where_arguments_end_only_if_it_has_loaded_command() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "[Service]\nExecStart=-/bin/etcd --name 'a b'").unwrap();
        let read_command = |argv: &str| {
            let properties = format!(
                "FragmentPath={}\nExecStart={{ path=/bin/etcd ; argv[]={argv} ; pid=0 }}",
                file.path().display()
            );
            SystemdUnit { name: "etcd".to_owned(), properties }.read_command()
        };

        assert_eq!(read_command("/bin/etcd --name a b"), ["/bin/etcd", "--name", "a b"]);
        assert_eq!(read_command("/bin/etcd --name c"), ["/bin/etcd", "--name", "c"]);
    }
}
