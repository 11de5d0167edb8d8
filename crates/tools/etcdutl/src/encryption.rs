//! Encrypted snapshot files.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use mainstay_archive::Cipher as _;
use mainstay_keys::Keys;
use tempfile::NamedTempFile;

/// The plain form of a snapshot file.
pub(crate) struct Plain {
    pub(crate) path: PathBuf,
    /// A decrypted copy. It has no name, so it goes away however the program ends.
    _copy: Option<File>,
}

impl Plain {
    /// Decrypts a file into `TMPDIR` if there are keys. Without keys, refuses an encrypted file.
    pub(crate) fn of(file: &Path, keys: Option<&Path>) -> anyhow::Result<Plain> {
        let Some(keys) = keys else {
            // The caller reports a file that cannot be read, in etcd's words.
            if file.is_file() && mainstay_keys::is_encrypted(file).unwrap_or(false) {
                bail!("{} is encrypted: give --encryption-provider-config", file.display());
            }
            return Ok(Plain { path: file.to_owned(), _copy: None });
        };
        let mut copy = tempfile::tempfile().context("no temporary file can be made in TMPDIR")?;
        decrypt(file, keys, &mut copy)?;
        Ok(Plain { path: format!("/proc/self/fd/{}", copy.as_raw_fd()).into(), _copy: Some(copy) })
    }
}

/// Writes the plain bytes of a file.
pub(crate) fn decrypt(file: &Path, keys: &Path, to: &mut File) -> anyhow::Result<()> {
    let mut copy =
        || io::copy(&mut Keys::new(Some(keys)).decrypt(Box::new(File::open(file)?))?, to);
    copy().map(drop).with_context(|| format!("{} cannot be decrypted", file.display()))
}

/// Runs `encryption decrypt`.
pub(crate) fn decrypt_to(from: &Path, to: &Path, keys: &Path) -> anyhow::Result<()> {
    let mut part = beside(to)?;
    decrypt(from, keys, part.as_file_mut())?;
    give_name(part, to)
}

/// Returns a temporary file in the directory of a file that does not exist yet.
pub(crate) fn beside(path: &Path) -> anyhow::Result<NamedTempFile> {
    if path.exists() {
        bail!("{} is there already", path.display());
    }
    let made = tempfile::Builder::new().suffix(".part").tempfile_in(directory_of(path));
    let made = made.inspect(|file| crate::interrupt::remove_at_signal(file.path()));
    made.with_context(|| format!("{} cannot be written", path.display()))
}

/// Syncs a temporary file, and gives it a name that nothing has.
pub(crate) fn give_name(part: NamedTempFile, path: &Path) -> anyhow::Result<()> {
    let name = || {
        File::open(part.path())?.sync_all()?;
        part.persist_noclobber(path)?;
        File::open(directory_of(path))?.sync_all()
    };
    name().with_context(|| format!("{} cannot be written", path.display()))
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."))
}
