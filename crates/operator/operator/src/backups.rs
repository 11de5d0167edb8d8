//! Scheduled backups: each host saves its own member, in the form that `cluster-restore.sh` takes.
//!
//! A backup is a directory that gets its name only after the snapshot is verified.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use aws_lc_rs::digest;
use flate2::Compression;
use flate2::write::GzEncoder;
use tracing::info;

use crate::context::{Context, now};
use crate::error::{Error, Result};
use crate::etcd::OWN;
use crate::files::{self, Files};

/// Backups that are kept if `spec.backup.keep` is not set, as on OpenShift.
const KEPT: usize = 15;
/// Free space that a backup needs, as a multiple of the database. etcd often shares the disk.
const ROOM_FACTOR: u64 = 4;
/// Directory of the backup that is being written.
const UNFINISHED: &str = ".new";

/// Makes a backup if the last one on this host is old enough, and removes the oldest ones.
///
/// # Errors
/// The member is unhealthy, the disk is too full, or the snapshot is damaged.
pub(crate) async fn round(context: &Context) -> Result<()> {
    let server = context.ready_server().await.ok_or(Error::SpecUnknown)?;
    let Some(wanted) = context.etcd_object(&server).await?.and_then(|etcd| etcd.spec.backup) else {
        return Ok(());
    };
    let every = mainstay_cli::duration::parse(&wanted.every).ok_or(Error::BackupSchedule)?;
    let keep = wanted.keep.and_then(|keep| keep.try_into().ok()).unwrap_or(KEPT);
    if context.refusal(&server).await?.is_some() {
        return Ok(());
    }
    let directory = context.flags.root.join(files::BACKUPS);
    let made = back_up_if_due(context, &directory, every, keep).await;
    made.map_err(|error| Error::Backup(directory, Box::new(error)))
}

async fn back_up_if_due(
    context: &Context,
    directory: &Path,
    every: Duration,
    keep: usize,
) -> Result<()> {
    let age = newest_age(directory)?;
    let time = age.map_or(0, |age| now().saturating_sub(age.as_secs()));
    context.metrics.last_backup.set(time.cast_signed());
    if age.is_some_and(|age| age < every) {
        return Ok(());
    }
    // Old data of a member that is cut off must not replace good backups.
    if !context.etcd.is_healthy(OWN).await {
        return Err(Error::OwnMemberUnhealthy);
    }
    let size = context.etcd.status(OWN).await?.db_size.unsigned_abs();
    let files = context.files.clone();
    let to = directory.to_owned();
    let work = move || prune(&to, &back_up(&files, &to, size)?, keep);
    Ok(tokio::task::spawn_blocking(work).await.map_err(io::Error::other)??)
}

/// Returns the age of the newest backup.
fn newest_age(directory: &Path) -> io::Result<Option<Duration>> {
    files::create_private(directory)?;
    let mut ages = Vec::new();
    for backup in files::list_backups(directory)? {
        // A backup from the future, after a clock went back, must not end the schedule.
        ages.extend(fs::metadata(backup)?.modified()?.elapsed());
    }
    Ok(ages.into_iter().min())
}

/// Returns a `.tar.gz` of files that only root may read.
fn pack(files: &[(String, Vec<u8>)]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now());
        archive.append_data(&mut header, name, &bytes[..])?;
    }
    archive.into_inner()?.finish()
}

fn back_up(files: &Files, directory: &Path, size: u64) -> io::Result<PathBuf> {
    let new = directory.join(UNFINISHED);
    files::optional(fs::remove_dir_all(&new))?;
    check_room(directory, size)?;
    files::create_private(&new)?;
    let time = jiff::Timestamp::now().strftime(files::BACKUP_NAME).to_string();
    let archive = pack(&files.resources_to_back_up()?)?;
    files::write_bytes(&new, &format!("static_kuberesources_{time}.tar.gz"), &archive)?;
    let snapshot = new.join(format!("snapshot_{time}.db"));
    run(Command::new("etcdctl")
        .env("ETCDCTL_ENDPOINTS", OWN)
        .env("ETCDCTL_CACERT", files.kubernetes("pki/etcd/ca.crt"))
        .env("ETCDCTL_CERT", files.kubernetes("pki/apiserver-etcd-client.crt"))
        .env("ETCDCTL_KEY", files.kubernetes("pki/apiserver-etcd-client.key"))
        .args(["--dial-timeout=30s", "--command-timeout=1h", "snapshot", "save"])
        .arg(&snapshot))?;
    run(Command::new("etcdutl").args(["snapshot", "status"]).arg(&snapshot))?;
    verify(&snapshot)?;
    File::open(&new)?.sync_all()?;
    let done = directory.join(time);
    fs::rename(&new, &done)?;
    mainstay_env_os::sync_directory_if_supported(directory)?;
    info!("a verified backup is in {}", done.display());
    Ok(done)
}

/// Fails unless a copy of a db of this size leaves room for the member.
pub(crate) fn check_room(directory: &Path, size: u64) -> io::Result<()> {
    let disk = rustix::fs::statvfs(directory)?;
    let free = disk.f_bavail * disk.f_frsize;
    let need = size.saturating_mul(ROOM_FACTOR);
    if free < need {
        return Err(io::Error::other(format!("{free} bytes are free: {need} are needed")));
    }
    Ok(())
}

/// Runs a tool. An error has its last line.
pub(crate) fn run(command: &mut Command) -> io::Result<()> {
    let why = match command.output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stderr);
            format!("{}: {}", output.status, text.lines().last().unwrap_or_default())
        }
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!("{}: {why}", command.get_program().display())))
}

/// Compares a snapshot with the SHA-256 at its end, as a restore will.
fn verify(snapshot: &Path) -> io::Result<()> {
    let mut file = File::open(snapshot)?;
    let mut sum = [0; digest::SHA256_OUTPUT_LEN];
    let mut body = (&file).take(file.metadata()?.len().saturating_sub(sum.len() as u64));
    let mut hash = digest::Context::new(&digest::SHA256);
    let mut buffer = vec![0; 1 << 20];
    while let count @ 1.. = body.read(&mut buffer)? {
        hash.update(&buffer[..count]);
    }
    file.read_exact(&mut sum)?;
    if hash.finish().as_ref() == sum {
        return Ok(());
    }
    Err(io::Error::other("the snapshot does not match its checksum: check the disk"))
}

/// Removes the oldest backups beyond `keep`. The backup `new` stays, whatever the clock has done.
fn prune(directory: &Path, new: &Path, keep: usize) -> io::Result<()> {
    let others = files::list_backups(directory)?.into_iter().rev().filter(|backup| backup != new);
    others.skip(keep.saturating_sub(1)).try_for_each(fs::remove_dir_all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_spares_the_new_backup_and_renamed_ones() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let names = ["01_000000", "02_000000", "02_000000-kept", "03_000000"];
        let paths = names.map(|name| directory.join(format!("2026-01-{name}")));
        paths.iter().for_each(|path| fs::create_dir_all(path).unwrap());
        prune(directory, &paths[0], 2).unwrap();
        assert_eq!(paths.map(|path| path.exists()), [true, false, true, true]);
    }

    #[test]
    fn damaged_snapshots_are_noticed() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let sum = digest::digest(&digest::SHA256, b"pages");
        for (body, is_sound) in [("pages", true), ("paxes", false), ("", false)] {
            fs::write(&path, [body.as_bytes(), sum.as_ref()].concat()).unwrap();
            assert_eq!(verify(&path).is_ok(), is_sound);
        }
    }
}
