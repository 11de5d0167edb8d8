//! The agent's access to systemd, files and the local member.

use std::fs::{self, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use mainstay_client::ClientOptions;
use mainstay_env_os::{StagedFile, sync_directory};
use mainstay_etcd_admin::EtcdClientPool;
use mainstay_restore::MemberDir;

use crate::cluster::binaries::{DIGEST_LEN, INSTALL_ROOT};
use crate::cluster::settings::{DATA_DIR, HOST_DIR};

pub(super) const UNIT: &str = "etcd-supervised.service";
pub(super) const UNIT_PATH: &str = "/etc/systemd/system/etcd-supervised.service";
/// The workstation times each request. If it gives up, the agent's watchdog kills the command.
const NO_TIMEOUT: Duration = Duration::MAX;

/// Runs a command, and returns its standard output.
pub(super) fn run_command(command: &mut Command) -> Result<String> {
    // The agent's own standard input carries the requests.
    let command = command.stdin(std::process::Stdio::null());
    Ok(mainstay_local_host::process::run_command(command, NO_TIMEOUT)?.trim().to_owned())
}

pub(super) fn run_systemctl(args: &[&str]) -> Result<String> {
    crate::systemd_restore::run_systemctl(args, NO_TIMEOUT)
}

/// Replaces a file atomically and durably with exactly `len` bytes. It belongs to root and `group`.
pub(super) fn replace_file(
    path: &Path,
    contents: impl Read,
    len: u64,
    mode: u32,
    group: Option<u32>,
) -> Result<()> {
    commit_file(stage_file(path, contents, len, mode, group)?, path)
}

/// The first half of [`replace_file`], which leaves the old file in place.
pub(super) fn stage_file(
    path: &Path,
    contents: impl Read,
    len: u64,
    mode: u32,
    group: Option<u32>,
) -> Result<StagedFile> {
    let fill = |file: &mut fs::File| {
        if io::copy(&mut contents.take(len), file)? != len {
            return Err(io::Error::other("the upload is incomplete"));
        }
        fchown(&*file, None, group)?;
        file.set_permissions(Permissions::from_mode(mode))
    };
    fs::create_dir_all(path.with_file_name(""))
        .and_then(|()| StagedFile::write(path, fill))
        .with_context(|| format!("cannot write {}", path.display()))
}

pub(super) fn commit_file(staged_file: StagedFile, path: &Path) -> Result<()> {
    staged_file
        .commit()
        .and_then(|()| sync_directory(path.with_file_name("")))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Returns the directories of all installed sets of binaries, except the one with `bin_dir`.
pub(super) fn list_other_binaries(bin_dir: &Path) -> Vec<PathBuf> {
    let is_digest = |entry: &fs::DirEntry| {
        let name = entry.file_name();
        name.len() == DIGEST_LEN && name.as_encoded_bytes().iter().all(u8::is_ascii_hexdigit)
    };
    let entries = fs::read_dir(INSTALL_ROOT).into_iter().flatten().flatten();
    let paths = entries.filter(is_digest).map(|entry| entry.path());
    paths.filter(|path| !bin_dir.starts_with(path)).collect()
}

pub(super) fn data_dir() -> MemberDir {
    MemberDir::new(Path::new(DATA_DIR))
}

/// Returns the options of a client that presents this host's certificate `NAME.crt`.
pub(super) fn client_options(name: &str) -> ClientOptions {
    let stem = Path::new(HOST_DIR).join(name);
    ClientOptions {
        ca_file: Some(stem.with_file_name("ca.crt")),
        cert_and_key_files: Some((stem.with_extension("crt"), stem.with_extension("key"))),
        ..ClientOptions::default()
    }
}

/// Returns a client with the rights of the user root.
pub(super) fn root_client() -> EtcdClientPool {
    EtcdClientPool::new(client_options("supervisor"))
}
