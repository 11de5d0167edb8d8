//! Inspects a snapshot file, or exports one from an archive.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mainstay_env_os::OsDisk;
use mainstay_proto::etcdserverpb::AlarmType;
use mainstay_snapshot_file::{
    check_damage_marker, checksum_matches, describe_dropped_alarm, read_alarm,
    verify_page_checksums,
};
use serde::{Deserialize, Serialize};

use crate::files::none_if_not_found;
use crate::process::{DATA_TIMEOUT_FACTOR, run_to_completion};
use crate::{DataFacts, Risk};

/// The length of a database is a multiple of this, whatever its page size.
const SECTOR_BYTES: u64 = 512;

/// The flags that select a state in an archive.
#[derive(Clone, Debug, Default, PartialEq, clap::Args, Serialize, Deserialize)]
pub struct ArchivePoint {
    /// Time to restore from the archive, such as 2026-12-22T10:14:59Z, or -15m for 15 minutes ago.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, conflicts_with = "to_revision")]
    pub to_time: Option<String>,
    /// Revision to restore from the archive.
    #[arg(long, value_name = "N")]
    pub to_revision: Option<i64>,
    /// The archive's timeline to use, if several contain that point.
    #[arg(long, value_name = "N")]
    pub timeline: Option<u32>,
}

impl ArchivePoint {
    /// Returns the flags of `etcdutl archive export`. The default is the latest state.
    pub fn to_args(&self) -> Vec<String> {
        let mut args = vec![match (&self.to_time, self.to_revision) {
            (Some(time), _) => format!("--to-time={time}"),
            (None, Some(revision)) => format!("--to-revision={revision}"),
            (None, None) => "--latest".to_owned(),
        }];
        args.extend(self.timeline.map(|timeline| format!("--timeline={timeline}")));
        args
    }
}

/// A snapshot file that has passed inspection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Backup {
    /// The file.
    pub path: PathBuf,
    /// What it contains.
    pub facts: DataFacts,
    /// What the administrator should know before restoring it.
    pub warnings: Vec<String>,
    pub(crate) has_checksum: bool,
}

/// The output of `etcdutl archive export -w json`.
#[derive(Deserialize)]
struct ExportResult {
    revision: i64,
    time: String,
    alarm: String,
}

impl Backup {
    /// Verifies a snapshot file, and reads its facts. Fails if it has a CORRUPT alarm or no
    /// checksum, unless that is `accepted`.
    pub fn inspect(path: &Path, accepted: &[Risk]) -> Result<Backup> {
        let name = path.display();
        let is_encrypted = mainstay_encryption::is_encrypted(path)
            .with_context(|| format!("cannot read {name}"))?;
        ensure!(!is_encrypted, "{name} is encrypted. Run `etcdutl encryption decrypt` first");
        Backup::verify(path, accepted).with_context(|| format!("cannot restore {name}"))
    }

    fn verify(path: &Path, accepted: &[Risk]) -> Result<Backup> {
        let is_intact = checksum_matches(&OsDisk, path)?;
        ensure!(is_intact != Some(false), "it does not match its checksum. Use another backup");
        let has_checksum = is_intact.is_some();
        let is_whole = has_checksum || fs::metadata(path)?.len().is_multiple_of(SECTOR_BYTES);
        ensure!(is_whole, "it is truncated, or not a snapshot");
        let facts = DataFacts::read_file(path)?;

        if !has_checksum {
            let explanation = "it has no checksum, like a copy of member/snap/db, so damage may go \
                               unnoticed and the latest writes may be missing";
            Risk::NoChecksum.require(accepted, explanation)?;
            let disk = Arc::new(OsDisk) as _;
            check_damage_marker(&disk, path)?;
            verify_page_checksums(&disk, path)?;
        }

        let mut backup =
            Backup { path: path.to_owned(), facts, warnings: Vec::new(), has_checksum };
        backup.check_alarm(read_alarm(&OsDisk, path)?, accepted)?;
        Ok(backup)
    }

    /// Exports a state from an archive to `path`, and inspects it. `export` is the command
    /// `etcdutl archive export` with the archive's URL and settings.
    pub fn export(
        mut export: Command,
        point: &ArchivePoint,
        path: &Path,
        accepted: &[Risk],
        timeout: Duration,
    ) -> Result<Backup> {
        none_if_not_found(fs::remove_file(path)).with_context(|| path.display().to_string())?;
        export.args(point.to_args()).arg("--write-out=json").arg(path);
        export.stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = run_to_completion(&mut export, timeout.saturating_mul(DATA_TIMEOUT_FACTOR))
            .context("cannot export from the archive")?;
        let result: ExportResult = serde_json::from_slice(&output.stdout)
            .context("etcdutl is not from this release of Mainstay")?;

        let mut backup = Backup::inspect(path, accepted)?;
        // The export has raised the file's revision, and dropped its alarms.
        backup.facts.revision = result.revision;
        backup.facts.unix_secs = result.time.parse::<jiff::Timestamp>()?.as_second();
        backup.facts.time_source = "archive".to_owned();
        backup
            .check_alarm(AlarmType::from_str_name(&result.alarm), accepted)
            .context("cannot restore that state")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let warnings = stderr.lines().map(|line| line.trim_start_matches("warning: ").to_owned());
        backup.warnings.extend(warnings);
        Ok(backup)
    }

    fn check_alarm(&mut self, alarm: Option<AlarmType>, accepted: &[Risk]) -> Result<()> {
        if alarm == Some(AlarmType::Corrupt) {
            let explanation = "it was saved during a CORRUPT alarm, so its data may be wrong. Use \
                               an earlier backup, unless this one is from an intact member";
            Risk::CorruptAlarm.require(accepted, explanation)?;
        }
        self.warnings.extend(alarm.and_then(describe_dropped_alarm).map(str::to_owned));
        Ok(())
    }

    /// Returns the facts of this backup beside the `current` ones, followed by the warnings.
    pub fn compare(&self, current: Option<&DataFacts>) -> String {
        let mut text = crate::format_facts(&[("Backup", Some(&self.facts)), ("Current", current)]);
        for warning in &self.warnings {
            text += &format!("\nWarning: {warning}.");
        }
        text
    }

    /// Checks that the backup belongs to the cluster that it would replace.
    pub fn check_cluster(&self, current: Option<&DataFacts>, accepted: &[Risk]) -> Result<()> {
        if current.is_none_or(|current| self.facts.shares_member_with(current)) {
            return Ok(());
        }
        let explanation = "the backup has no member in common with this cluster. Check the file";
        Risk::OtherCluster.require(accepted, explanation)
    }
}
