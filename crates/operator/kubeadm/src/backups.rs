//! Scheduled backups. Each host backs up its own member in the format of `cluster-restore.sh`.
//!
//! A backup is a directory, which is renamed to its final name only after its snapshot is verified.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use mainstay_etcd_admin::LOCAL_ENDPOINT;
use mainstay_local_host::files::{none_if_not_found, write_atomically};
use mainstay_local_host::process;
use mainstay_restore::save_backup;
use tracing::info;

use crate::context::{OperatorContext, unix_time_secs};
use crate::error::{Error, Result};
use crate::files::{self, HostFiles};
use crate::snapshot_source::EtcdctlSource;

/// Number of backups to keep if `spec.backup.keep` is not set. OpenShift has the same default.
const DEFAULT_KEEP_COUNT: usize = 15;
/// Free space required, as a multiple of the database size, since etcd often shares the disk.
const FREE_SPACE_FACTOR: u64 = 4;
/// Directory of the backup that is being written.
const STAGING_DIR: &str = ".new";
/// A tool that hangs must not prevent all later backups.
const TOOL_TIMEOUT: Duration = Duration::from_hours(6);

/// Creates a backup if one is due on this host, and then removes the oldest backups.
///
/// # Errors
/// Fails if the member is unhealthy, the disk is too full, or the snapshot is damaged.
pub(crate) async fn reconcile(context: &OperatorContext) -> Result<()> {
    let server = context.ready_api_server().await.ok_or(Error::SpecUnknown)?;
    let Some(spec) = context.fetch_etcd_object(&server).await?.and_then(|etcd| etcd.spec.backup)
    else {
        return Ok(());
    };
    let interval =
        mainstay_cli::duration::parse(&spec.every).ok_or(Error::InvalidBackupSchedule)?;
    let keep_count =
        spec.keep.and_then(|keep_count| keep_count.try_into().ok()).unwrap_or(DEFAULT_KEEP_COUNT);
    if context.unsupported_reason(&server).await?.is_some() {
        return Ok(());
    }

    let directory = context.flags.root.join(files::BACKUPS_DIR);
    let result = back_up_if_due(context, &directory, interval, keep_count).await;
    result.map_err(|error| Error::Backup(directory, Box::new(error)))
}

async fn back_up_if_due(
    context: &OperatorContext,
    directory: &Path,
    interval: Duration,
    keep_count: usize,
) -> Result<()> {
    let age = newest_backup_age(directory)?;
    let last_backup_time = age.map_or(0, |age| unix_time_secs().saturating_sub(age.as_secs()));
    context.metrics.last_backup.set(last_backup_time.cast_signed());
    if age.is_some_and(|age| age < interval) {
        return Ok(());
    }

    let db_size = context.etcd.status(LOCAL_ENDPOINT).await?.db_size.unsigned_abs();
    let files = context.files.clone();
    let directory = directory.to_owned();
    let task = tokio::task::spawn_blocking(move || {
        let new_backup = create_backup(&files, &directory, db_size)?;
        prune_backups(&directory, &new_backup, keep_count)
    });
    Ok(task.await.map_err(io::Error::other)??)
}

/// Returns the age of the newest backup in `directory`, which is created if it is missing.
fn newest_backup_age(directory: &Path) -> io::Result<Option<Duration>> {
    files::create_private_dir(directory)?;
    let mut ages = Vec::new();
    for backup in files::list_backups(directory)? {
        // Skip backups dated in the future, so that a clock set back does not stop the schedule.
        if let Ok(age) = fs::metadata(backup)?.modified()?.elapsed() {
            ages.push(age);
        }
    }
    Ok(ages.into_iter().min())
}

/// Packs `(name, contents)` pairs into a `.tar.gz` whose files are readable only by root.
fn pack_tar_gz(files: &[(String, Vec<u8>)]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(unix_time_secs());
        archive.append_data(&mut header, name, &bytes[..])?;
    }
    archive.into_inner()?.finish()
}

/// Writes and verifies a backup under `directory`, and returns its path.
fn create_backup(files: &HostFiles, directory: &Path, db_size: u64) -> io::Result<PathBuf> {
    let staging_dir = directory.join(STAGING_DIR);
    none_if_not_found(fs::remove_dir_all(&staging_dir))?;
    check_free_space(directory, db_size)?;
    files::create_private_dir(&staging_dir)?;

    let timestamp = jiff::Timestamp::now().strftime(files::BACKUP_TIME_FORMAT).to_string();
    let archive = pack_tar_gz(&files.resources_to_back_up()?)?;
    write_atomically(&staging_dir, &format!("static_kuberesources_{timestamp}.tar.gz"), &archive)?;

    let snapshot_path = staging_dir.join(format!("snapshot_{timestamp}.db"));
    let build_etcdctl = || {
        let mut etcdctl = Command::new("etcdctl");
        etcdctl
            .env("ETCDCTL_ENDPOINTS", LOCAL_ENDPOINT)
            .env("ETCDCTL_CACERT", files.kubernetes_path("pki/etcd/ca.crt"))
            .env("ETCDCTL_CERT", files.kubernetes_path("pki/apiserver-etcd-client.crt"))
            .env("ETCDCTL_KEY", files.kubernetes_path("pki/apiserver-etcd-client.key"))
            .args(["--dial-timeout=30s", "--command-timeout=1h"]);
        etcdctl
    };
    // No risk is accepted, because a doubtful backup would displace a good one.
    save_backup(&mut [EtcdctlSource::new(LOCAL_ENDPOINT, &build_etcdctl)], &snapshot_path, &[])
        .map_err(|error| io::Error::other(format!("as in cluster-backup.sh, {error:#}")))?;

    File::open(&staging_dir)?.sync_all()?;
    let backup_dir = directory.join(timestamp);
    fs::rename(&staging_dir, &backup_dir)?;
    mainstay_env_os::sync_directory_if_supported(directory)?;
    info!("a verified backup is in {}", backup_dir.display());
    Ok(backup_dir)
}

/// Fails unless the disk can hold a copy of `db_size` bytes and still has space for the member.
pub(crate) fn check_free_space(directory: &Path, db_size: u64) -> io::Result<()> {
    let stats = rustix::fs::statvfs(directory)?;
    let free_bytes = stats.f_bavail * stats.f_frsize;
    let required_bytes = db_size.saturating_mul(FREE_SPACE_FACTOR);
    if free_bytes < required_bytes {
        return Err(io::Error::other(format!(
            "{free_bytes} bytes are free: {required_bytes} are needed"
        )));
    }
    Ok(())
}

/// Runs a tool that reads a whole database.
pub(crate) fn run_command(command: &mut Command) -> io::Result<()> {
    process::run_command(command, TOOL_TIMEOUT).map(drop).map_err(files::to_io_error)
}

/// Removes the oldest backups until `keep_count` remain. `new_backup` is always kept, even if a
/// clock change makes it appear to be the oldest.
fn prune_backups(directory: &Path, new_backup: &Path, keep_count: usize) -> io::Result<()> {
    let other_backups =
        files::list_backups(directory)?.into_iter().rev().filter(|backup| backup != new_backup);
    for backup in other_backups.skip(keep_count.saturating_sub(1)) {
        fs::remove_dir_all(backup)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_keeps_just_created_and_manually_renamed_backups() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path();
        let names = ["01_000000", "02_000000", "02_000000-kept", "03_000000"];
        let paths = names.map(|name| directory.join(format!("2026-01-{name}")));
        for path in &paths {
            fs::create_dir_all(path).unwrap();
        }

        prune_backups(directory, &paths[0], 2).unwrap();
        assert_eq!(paths.map(|path| path.exists()), [true, false, true, true]);
    }
}
