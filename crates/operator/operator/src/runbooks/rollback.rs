//! Writes `go-back.sh`, the shell script that undoes the steps of a restore in reverse order.
//!
//! Each command is synced to disk before its step begins, so the script survives a kill or a
//! reboot. Because the step may then never happen, each command must also be safe in that case.

use std::fmt::Display;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;

use super::host::{RunbookHost, capture_output, list_dir, local_timestamp};
use crate::files;

/// Holds one subdirectory per restore attempt. It shares a file system with the manifests
/// directory, so moving a manifest between the two is atomic.
pub(super) const STOPPED_MANIFESTS_DIR: &str = "/etc/kubernetes/manifests-stopped";
const SCRIPT_NAME: &str = "go-back.sh";

/// Returns the rollback scripts of all unfinished restores, oldest first.
pub(super) fn list_pending_scripts(host: &RunbookHost) -> Vec<PathBuf> {
    let attempts = list_dir(&host.path(STOPPED_MANIFESTS_DIR)).into_iter();
    attempts
        .map(|(_, attempt)| attempt.join(SCRIPT_NAME))
        .filter(|script| script.exists())
        .collect()
}

/// Quotes a path as a single shell word.
pub(super) fn shell_quote(path: impl AsRef<Path>) -> String {
    shlex::try_quote(&path.as_ref().to_string_lossy()).expect("a path has no NUL").into_owned()
}

/// The rollback script of one restore attempt.
pub(super) struct RollbackScript {
    /// Directory of the script and of the stopped manifests.
    pub(super) directory: PathBuf,
    /// The name of `directory`, a timestamp that is unique to this attempt.
    pub(super) timestamp: String,
    /// The undo commands in the order they were added. The script runs them in reverse.
    commands: Vec<String>,
}

impl RollbackScript {
    /// Creates the attempt's directory and a script that, so far, only removes itself.
    pub(super) fn begin(host: &RunbookHost) -> anyhow::Result<RollbackScript> {
        let stopped_dir = host.path(STOPPED_MANIFESTS_DIR);
        let mut timestamp = host.timestamp.clone();
        fs::create_dir_all(&stopped_dir).with_context(|| stopped_dir.display().to_string())?;
        while let Err(error) = fs::create_dir(stopped_dir.join(&timestamp)) {
            if error.kind() != ErrorKind::AlreadyExists {
                return Err(error).with_context(|| stopped_dir.display().to_string());
            }
            // Another attempt started in the same second.
            std::thread::sleep(Duration::from_secs(1));
            timestamp = local_timestamp();
        }

        let mut rollback = RollbackScript {
            directory: stopped_dir.join(&timestamp),
            timestamp,
            commands: Vec::new(),
        };
        rollback.remove_on_rollback(&rollback.directory.join(SCRIPT_NAME))?;
        Ok(rollback)
    }

    /// Inserts `command` at the top of the script, and writes the script to disk.
    pub(super) fn prepend_command(&mut self, command: impl Display) -> anyhow::Result<()> {
        self.commands.push(command.to_string());
        let script: String = self.commands.iter().rev().flat_map(|line| [line, "\n"]).collect();
        replace_file(&self.directory.join(SCRIPT_NAME), script.as_bytes())
    }

    /// Makes the script remove `path`. Call this before creating the file.
    pub(super) fn remove_on_rollback(&mut self, path: &Path) -> anyhow::Result<()> {
        self.prepend_command(format_args!("rm -f {}", shell_quote(path)))
    }

    /// Moves a file or directory, after adding the reverse move to the script.
    pub(super) fn move_aside(&mut self, from: &Path, to: &Path) -> anyhow::Result<()> {
        self.prepend_command(format_args!(
            "[ -e {0} ] || mv {1} {0}",
            shell_quote(from),
            shell_quote(to)
        ))?;
        move_path(from, to)
    }

    /// Returns the command that runs the script, followed by the script's lines as shell comments.
    pub(super) fn describe(&self) -> String {
        let comments = self.commands.iter().rev().flat_map(|line| ["\n  # ", line]);
        format!(
            "  bash -e {}{}",
            shell_quote(self.directory.join(SCRIPT_NAME)),
            comments.collect::<String>()
        )
    }
}

/// Moves a file or directory, falling back to `mv` across file systems.
pub(super) fn move_path(from: &Path, to: &Path) -> anyhow::Result<()> {
    let result = match fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            capture_output(Command::new("mv").args(["-T", "--"]).args([from, to])).map(drop)
        }
        result => result.map_err(Into::into),
    };
    result.with_context(|| format!("{} cannot be moved to {}", from.display(), to.display()))
}

/// Replaces a file atomically, so that the kubelet never reads partial contents.
pub(super) fn replace_file(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let result = match (path.parent(), path.file_name().and_then(|name| name.to_str())) {
        (Some(directory), Some(name)) => files::write_atomically(directory, name, bytes),
        _ => Err(io::Error::from(ErrorKind::InvalidFilename)),
    };
    result.with_context(|| format!("{} cannot be written", path.display()))
}
