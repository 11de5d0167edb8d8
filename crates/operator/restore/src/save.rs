//! Saves a backup. Every backup command uses [`save_backup`], so all apply the same rules.
//!
//! A member streams its snapshot whether or not its data is current and intact. So a snapshot counts
//! only if its member has just reached a quorum, and a restore would accept the file.

use std::cmp::Reverse;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_cli::progress::start_spinner;
use mainstay_env_os::{OsDisk, sync_directory_if_supported};
use mainstay_local_host::terminal::{print_line, report};
use tempfile::NamedTempFile;

use crate::{Backup, MemberFacts, Risk, describe_time, format_facts, read_corrupt_members};

/// A way to reach one member.
pub trait SnapshotSource {
    /// Returns the member's address, for messages.
    fn name(&self) -> String;

    /// Connects to the member, and returns its revision. This needs no quorum.
    fn connect(&mut self) -> Result<i64>;

    /// Makes a linearizable request, which returns once the member has all acknowledged writes.
    fn catch_up(&mut self) -> Result<()>;

    /// Replaces the file at `path` with a snapshot of the member.
    fn download(&mut self, path: &Path) -> Result<()>;

    /// Returns whether an entry in the snapshot's list of members is this member.
    fn is_member(&self, member: &MemberFacts) -> bool;
}

/// The result of [`save_backup`].
pub struct SavedBackup {
    backup: Backup,
    source_name: String,
    has_quorum: bool,
    /// Why other members were passed over.
    problems: Vec<String>,
}

impl SavedBackup {
    /// Prints where the backup is from, what it contains, and the warnings.
    pub fn print(&self) {
        let name = self.backup.path.display();
        print_line(format_args!("Saved and verified {name}, from {}.", self.source_name));
        print_line(format_facts(&[("Backup", Some(&self.backup.facts))]));
        self.print_warnings();
    }

    /// Prints the warnings to standard error.
    pub fn print_warnings(&self) {
        for problem in &self.problems {
            report(format_args!("Warning: {problem}"));
        }
        for warning in &self.backup.warnings {
            report(format_args!("Warning: in a restore, {warning}."));
        }
        if !self.has_quorum {
            report("Warning: the member has no quorum, so the latest writes may be missing.");
        }
    }
}

/// Saves a verified snapshot as `file`, from the first member that has a quorum. If
/// [`Risk::NoQuorum`] is `accepted`, falls back to the member with the highest revision. A failure
/// leaves no file.
pub fn save_backup(
    sources: &mut [impl SnapshotSource],
    file: &Path,
    accepted: &[Risk],
) -> Result<SavedBackup> {
    ensure!(!file.exists(), "{} already exists", file.display());
    let mut attempt = BackupAttempt { file, accepted, problems: Vec::new() };

    let mut cut_off_sources = Vec::new();
    for source in sources {
        let name = source.name();
        let spinner = start_spinner(format!("Checking {name}"));
        let revision = match source.connect() {
            Ok(revision) => revision,
            Err(error) => {
                attempt.problems.push(format!("no snapshot from {name}: {error:#}"));
                continue;
            }
        };
        if let Err(error) = source.catch_up() {
            attempt.problems.push(format!("{name} has not reached a quorum: {error:#}"));
            cut_off_sources.push((revision, source));
            continue;
        }
        drop(spinner);
        if let Some(saved) = attempt.save_from(source, true)? {
            return Ok(saved);
        }
    }

    if !cut_off_sources.is_empty() {
        let explanation = format!(
            "{}\nA member without a quorum may lack the latest writes. Take the backup from a \
             member that has one. If none is left, this data is worth saving, but keep your earlier \
             backups too",
            attempt.problems.join("\n")
        );
        Risk::NoQuorum.require(accepted, explanation)?;
    }
    cut_off_sources.sort_by_key(|(revision, _)| Reverse(*revision));
    for (_, source) in cut_off_sources {
        if let Some(saved) = attempt.save_from(source, false)? {
            return Ok(saved);
        }
    }
    bail!("{}", attempt.problems.join("\n"))
}

struct BackupAttempt<'a> {
    file: &'a Path,
    accepted: &'a [Risk],
    /// Why the members so far have provided no backup.
    problems: Vec<String>,
}

impl BackupAttempt<'_> {
    /// Saves a snapshot of one member. Returns `None` if another member may do better.
    fn save_from(
        &mut self,
        source: &mut impl SnapshotSource,
        has_quorum: bool,
    ) -> Result<Option<SavedBackup>> {
        let source_name = source.name();
        let write_error = || format!("cannot write {}", self.file.display());
        let file_dir = std::path::absolute(self.file)?.with_file_name("");
        // The directory also takes whatever an interrupted download leaves behind.
        let temp_dir = tempfile::tempdir_in(&file_dir).with_context(write_error)?;
        let temp_path =
            NamedTempFile::new_in(&temp_dir).with_context(write_error)?.into_temp_path();

        let mut backup = match download_and_verify(source, &temp_path) {
            Ok(backup) => backup,
            Err(error) if error.downcast_ref::<io::Error>().is_some_and(is_out_of_space) => {
                return Err(error.context(write_error()));
            }
            Err(error) => {
                self.problems.push(format!("no snapshot from {source_name}: {error:#}"));
                return Ok(None);
            }
        };
        if !read_corrupt_members(&temp_path)?.is_empty() {
            let explanation = format!(
                "the cluster has a CORRUPT alarm, so a restore would refuse the snapshot. The alarm \
                 does not name {source_name}"
            );
            Risk::CorruptAlarm.require(self.accepted, explanation)?;
        }

        File::open(&temp_path).and_then(|file| file.sync_all()).with_context(write_error)?;
        temp_path.persist_noclobber(self.file).with_context(write_error)?;
        drop(temp_dir);
        sync_directory_if_supported(&file_dir).with_context(write_error)?;

        backup.path = self.file.to_owned();
        if has_quorum {
            backup.facts.time = Some(describe_time(jiff::Timestamp::now(), "now"));
        }
        let problems = std::mem::take(&mut self.problems);
        Ok(Some(SavedBackup { backup, source_name, has_quorum, problems }))
    }
}

/// Downloads a snapshot, and runs the checks of a restore that depend on the member.
fn download_and_verify(source: &mut impl SnapshotSource, path: &Path) -> Result<Backup> {
    source.download(path)?;

    let _spinner = start_spinner("Verifying the snapshot");
    let backup = Backup::inspect(path, &[Risk::CorruptAlarm])?;
    mainstay_snapshot_file::verify(&OsDisk, path)?;
    let corrupt_ids = read_corrupt_members(path)?;
    let is_corrupt = |member| source.is_member(member) && corrupt_ids.contains(&member.id);
    ensure!(
        !backup.facts.members.iter().any(is_corrupt),
        "a CORRUPT alarm names this member, so its data may be wrong. If it has the last copy, save \
         that with `etcdctl snapshot save`, and keep your earlier backups too"
    );
    Ok(backup)
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}
