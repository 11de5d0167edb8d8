//! Inspects a snapshot file, or exports one from an archive or from old data.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_env_os::OsDisk;
use mainstay_local_host::files::list_dir;
use mainstay_local_host::process::run_to_completion;
use mainstay_local_host::terminal::print_line;
use mainstay_local_host::wait::DATA_TIMEOUT_FACTOR;
use mainstay_proto::etcdserverpb::AlarmType;
use mainstay_snapshot_file::{
    LoggedDb, check_damage_marker, checksum_matches, describe_dropped_alarm, into_snapshot,
    is_truncated, read_alarm, verify_page_checksums,
};
use mainstay_types::shell_quote;
use serde::{Deserialize, Serialize};

use crate::{
    DataFacts, MemberDir, Risk, StagingDir, check_space, describe_time, format_facts, old_data,
};

/// The length of the checksum at the end of a snapshot.
const CHECKSUM_BYTES: usize = 32;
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

/// Where a restore gets its data.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum BackupSource {
    /// A snapshot, a copy of a database, or a data directory of any name.
    File(PathBuf),
    /// Data that was set aside.
    OldData {
        /// The data directory that contains it.
        data_dir: PathBuf,
        /// The name of its own directory.
        name: String,
    },
    /// A member without a quorum, which may be running. Restoring it is a *recovery*.
    Survivor {
        /// Its data directory.
        dir: PathBuf,
        /// The term and index of its last log entry.
        log_end: (u64, u64),
    },
    /// A state in an archive.
    Archive {
        /// The archive's URL.
        url: String,
        /// The state.
        point: ArchivePoint,
    },
}

impl BackupSource {
    /// Interprets a path on this host. The bare name of old data refers to `data_dir`.
    pub fn from_path(path: &Path, data_dir: &MemberDir) -> BackupSource {
        let is_bare_name = path.components().count() == 1 && !path.exists();
        let full_path = if is_bare_name { data_dir.path().join(path) } else { path.to_owned() };
        match old_data::split_old_data_path(&full_path) {
            Some((dir, name)) if !full_path.is_file() => {
                BackupSource::OldData { data_dir: dir.path().to_owned(), name }
            }
            _ => BackupSource::File(path.to_owned()),
        }
    }

    /// Returns the member whose files this source is, if it is a directory on this host.
    pub fn find_member(&self) -> Option<MemberDir> {
        match self {
            BackupSource::File(path) => MemberDir::find_copy(path),
            BackupSource::OldData { data_dir, name } => {
                Some(MemberDir::new(data_dir).old_data(name))
            }
            BackupSource::Survivor { dir, .. } => Some(MemberDir::new(dir)),
            BackupSource::Archive { .. } => None,
        }
    }

    /// Returns a text that differs for any other backup. For old data, it is the name.
    pub(crate) fn identify(&self) -> Result<String> {
        match self {
            BackupSource::File(path) => {
                let file = MemberDir::find_copy(path).map_or(path.clone(), |dir| dir.db_path());
                identify_file(&file).with_context(|| format!("cannot read {}", path.display()))
            }
            BackupSource::OldData { name, .. } => Ok(name.clone()),
            BackupSource::Survivor { log_end, .. } => Ok(format!("survivor at {log_end:?}")),
            BackupSource::Archive { url, point } => {
                Ok(format!("{url} {}", point.to_args().join(" ")))
            }
        }
    }

    /// Inspects the backup, after exporting it to `staging_dir` unless it is complete.
    /// `build_export` returns the command `etcdutl archive export` with the settings for an archive's URL.
    pub fn open(
        &self,
        staging_dir: &StagingDir,
        build_export: impl FnOnce(&str) -> Result<Command>,
        accepted: &[Risk],
        timeout: Duration,
    ) -> Result<Backup> {
        let export_path = staging_dir.temp_path("export.db");
        let result = match self {
            BackupSource::File(path) => Backup::open_file(path, &export_path, accepted),
            BackupSource::OldData { data_dir, name } => {
                let member = MemberDir::new(data_dir).old_data(name);
                Backup::export_old_data(&member, &export_path, accepted)
                    .with_context(|| format!("cannot restore {}", member.path().display()))
            }
            BackupSource::Survivor { dir, .. } => {
                Backup::export_survivor(&MemberDir::new(dir), &export_path, accepted)
                    .with_context(|| format!("cannot recover {}", dir.display()))
            }
            BackupSource::Archive { url, point } => {
                Backup::export_archive(build_export(url)?, point, &export_path, accepted, timeout)
            }
        };
        result.map_err(|error| staging_dir.clarify(&error))
    }
}

/// Returns a snapshot's checksum, or else the size and modification time of a database.
fn identify_file(path: &Path) -> std::io::Result<String> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.len() % SECTOR_BYTES != CHECKSUM_BYTES as u64 {
        return Ok(format!("{} bytes at {}", metadata.len(), metadata.mtime()));
    }
    let mut checksum = [0; CHECKSUM_BYTES];
    file.read_exact_at(&mut checksum, metadata.len() - CHECKSUM_BYTES as u64)?;
    Ok(hex::encode(checksum))
}

/// Says that `dir` has no member, and names the data directories in it, as `kubeadm upgrade` and a
/// copy of a whole volume have them.
pub fn describe_other_directory(dir: &Path) -> String {
    let mut subdirs = list_dir(dir);
    subdirs.retain(|(_, path)| MemberDir::find_copy(path).is_some());
    if subdirs.is_empty() {
        return "it is not a data directory, because it has no member/snap/db".to_owned();
    }
    let paths = Vec::from_iter(subdirs.iter().map(|(_, path)| shell_quote(path))).join(" or ");
    format!("it is not a data directory itself. Pass {paths}")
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

    /// Like [`Backup::inspect`]. For a data directory, or a database in one, the result is a copy
    /// at `export_path` to which the log has been applied.
    pub fn open_file(path: &Path, export_path: &Path, accepted: &[Risk]) -> Result<Backup> {
        if path.is_dir() {
            return Backup::export_directory(path, export_path, accepted)
                .with_context(|| format!("cannot restore {}", path.display()));
        }

        let backup = Backup::inspect(path, accepted)?;
        let export = || match LoggedDb::find(&OsDisk, path)? {
            Some(db) => Backup::export_member(&db, export_path, accepted),
            None => Ok(backup),
        };
        export().with_context(|| format!("cannot restore {}", path.display()))
    }

    fn verify(path: &Path, accepted: &[Risk]) -> Result<Backup> {
        let is_intact = checksum_matches(&OsDisk, path)?;
        ensure!(is_intact != Some(false), "it does not match its checksum. Use another backup");
        let has_checksum = is_intact.is_some();
        ensure!(!is_truncated(&OsDisk, path)?, "it is truncated, or not a snapshot");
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

    fn export_directory(dir: &Path, path: &Path, accepted: &[Risk]) -> Result<Backup> {
        let member = MemberDir::find_copy(dir).with_context(|| describe_other_directory(dir))?;
        let backup = Backup::export_old_data(&member, path, accepted)?;
        // The export may be sent to another host, which checks it again.
        into_snapshot(&OsDisk, path, 0)?;
        Ok(Backup { has_checksum: true, ..backup })
    }

    fn export_old_data(member: &MemberDir, path: &Path, accepted: &[Risk]) -> Result<Backup> {
        ensure!(
            member.db_path().exists(),
            "it has no database; see `mainstay-operator old-data list`"
        );
        old_data::check_restorable(member)?;
        let Some(db) = LoggedDb::find(&OsDisk, &member.db_path())? else {
            bail!("its database was replaced. Restore the file {}", member.db_path().display());
        };

        let mut backup = Backup::export_member(&db, path, accepted)?;
        backup.facts = backup.facts.with_directory(member);
        Ok(backup)
    }

    fn export_survivor(member: &MemberDir, path: &Path, accepted: &[Risk]) -> Result<Backup> {
        let db = LoggedDb::find(&OsDisk, &member.db_path())?.context("it has no log")?;
        let metadata = fs::metadata(&db.path)?;
        // The copy itself becomes the recovered member's database.
        check_space("the data directory", member.free_bytes(), metadata.len())?;

        let verify_and_export = || {
            old_data::verify_pages(member)?;
            Backup::export_db(&db, path, accepted)
        };
        let result = verify_and_export();
        // Without a quorum, a member applies nothing, but it may still be finishing a compaction.
        let is_unchanged = fs::metadata(&db.path)?.modified()? == metadata.modified()?;
        ensure!(is_unchanged, "its database has changed while it was copied. Try again");
        let mut backup = result?;
        backup.facts = backup.facts.with_directory(member);
        Ok(backup)
    }

    fn export_member(db: &LoggedDb, path: &Path, accepted: &[Risk]) -> Result<Backup> {
        // The copy and the restored member must not fill the disk of the running member.
        let db_bytes = fs::metadata(&db.path)?.len();
        let free_bytes = MemberDir::new(path).free_bytes();
        check_space("the data directory", free_bytes, db_bytes.saturating_mul(2))?;
        Backup::export_db(db, path, accepted)
    }

    fn export_db(db: &LoggedDb, path: &Path, accepted: &[Risk]) -> Result<Backup> {
        let mut warnings = Vec::new();
        if let Some(loss) = old_data::export_db(db, path)? {
            let explanation = format!("its log is incomplete, so it lacks {loss}");
            // An intact log may also look as if it had lost its end.
            if loss.last_known_index.is_some() {
                Risk::NoChecksum.require(accepted, &explanation)?;
            }
            warnings.push(explanation);
        }

        let facts = DataFacts::read_file(path)?;
        let mut backup = Backup { path: path.to_owned(), facts, warnings, has_checksum: false };
        backup.check_alarm(read_alarm(&OsDisk, path)?, accepted)?;
        Ok(backup)
    }

    fn export_archive(
        mut export: Command,
        point: &ArchivePoint,
        path: &Path,
        accepted: &[Risk],
        timeout: Duration,
    ) -> Result<Backup> {
        export.args(point.to_args()).arg("--write-out=json").arg(path);
        export.stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = run_to_completion(&mut export, timeout.saturating_mul(DATA_TIMEOUT_FACTOR))
            .context("cannot export from the archive")?;
        let result: ExportResult = serde_json::from_slice(&output.stdout)
            .context("etcdutl is not from this release of Mainstay")?;

        let mut backup = Backup::verify(path, accepted).context("cannot restore that state")?;
        // The export has raised the file's revision, and dropped a NOSPACE alarm.
        backup.facts.revision = result.revision;
        backup.facts.time = Some(describe_time(result.time.parse()?, "archive"));
        if result.alarm == AlarmType::Nospace.as_str_name() {
            backup.check_alarm(Some(AlarmType::Nospace), accepted)?;
        }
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

    /// Prints the facts of this backup beside the `current` ones, followed by the warnings. Then
    /// checks that the backup belongs to the cluster that it would replace.
    pub fn review(&self, current: Option<&DataFacts>, accepted: &[Risk]) -> Result<()> {
        print_line(format_facts(&[("Backup", Some(&self.facts)), ("Current", current)]));
        for warning in &self.warnings {
            print_line(format_args!("Warning: {warning}."));
        }

        match current.and_then(|current| self.facts.find_other_cluster(current)) {
            Some(reason) => Risk::OtherCluster.require(accepted, reason),
            None => Ok(()),
        }
    }
}
