//! `go-back.sh`: the shell commands that undo a restore, newest first.
//!
//! Each command is on the disk before its step begins, so the script survives a kill and a reboot.
//! Each is also right if its step never happened.

use std::fmt::Display;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;

use super::host::{Host, list, local_time, output};
use crate::files;

/// Directory with one directory for each attempt. It is on the file system of the manifests, so
/// that each manifest is in one of the two places.
pub(super) const STOPPED: &str = "/etc/kubernetes/manifests-stopped";
const SCRIPT: &str = "go-back.sh";

/// Returns the script of each restore that has not come to its end, oldest first.
pub(super) fn unfinished(host: &Host) -> Vec<PathBuf> {
    let attempts = list(&host.path(STOPPED)).into_iter();
    attempts.map(|(_, attempt)| attempt.join(SCRIPT)).filter(|script| script.exists()).collect()
}

/// Returns a path as one word of a shell.
pub(super) fn quote(path: impl AsRef<Path>) -> String {
    shlex::try_quote(&path.as_ref().to_string_lossy()).expect("a path has no NUL").into_owned()
}

/// The script of one attempt.
pub(super) struct Rollback {
    /// Directory of the script and of the stopped manifests.
    pub(super) directory: PathBuf,
    /// Name of that directory, which no other attempt has.
    pub(super) time: String,
    /// Oldest first.
    commands: Vec<String>,
}

impl Rollback {
    pub(super) fn begin(host: &Host) -> anyhow::Result<Rollback> {
        let stopped = host.path(STOPPED);
        let mut time = host.time.clone();
        fs::create_dir_all(&stopped).with_context(|| stopped.display().to_string())?;
        while let Err(error) = fs::create_dir(stopped.join(&time)) {
            if error.kind() != ErrorKind::AlreadyExists {
                return Err(error).with_context(|| stopped.display().to_string());
            }
            // Another attempt began in this second.
            std::thread::sleep(Duration::from_secs(1));
            time = local_time();
        }
        let mut rollback = Rollback { directory: stopped.join(&time), time, commands: Vec::new() };
        rollback.will_create(&rollback.directory.join(SCRIPT))?;
        Ok(rollback)
    }

    pub(super) fn add(&mut self, command: impl Display) -> anyhow::Result<()> {
        self.commands.push(command.to_string());
        let script: String = self.commands.iter().rev().flat_map(|line| [line, "\n"]).collect();
        write(&self.directory.join(SCRIPT), script.as_bytes())
    }

    /// Adds the removal of a file.
    pub(super) fn will_create(&mut self, path: &Path) -> anyhow::Result<()> {
        self.add(format_args!("rm -f {}", quote(path)))
    }

    /// Adds the way back, and moves a file or a directory.
    pub(super) fn move_aside(&mut self, from: &Path, to: &Path) -> anyhow::Result<()> {
        self.add(format_args!("[ -e {0} ] || mv {1} {0}", quote(from), quote(to)))?;
        rename(from, to)
    }

    /// Returns the command that runs the script, and the script as comments.
    pub(super) fn describe(&self) -> String {
        let comments = self.commands.iter().rev().flat_map(|line| ["\n  # ", line]);
        format!("  bash -e {}{}", quote(self.directory.join(SCRIPT)), comments.collect::<String>())
    }
}

/// Moves a file or a directory, also to another file system.
pub(super) fn rename(from: &Path, to: &Path) -> anyhow::Result<()> {
    let moved = match fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            output(Command::new("mv").args(["-T", "--"]).args([from, to])).map(drop)
        }
        moved => moved.map_err(Into::into),
    };
    moved.with_context(|| format!("{} cannot be moved to {}", from.display(), to.display()))
}

/// Replaces a file in one step. The kubelet never sees a part of it.
pub(super) fn write(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let written = match (path.parent(), path.file_name().and_then(|name| name.to_str())) {
        (Some(directory), Some(name)) => files::write_bytes(directory, name, bytes),
        _ => Err(io::Error::from(ErrorKind::InvalidFilename)),
    };
    written.with_context(|| format!("{} cannot be written", path.display()))
}
