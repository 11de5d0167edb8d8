//! Encrypted snapshot files.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use mainstay_archive::Cipher as _;
use mainstay_encryption::Keys;

use crate::scratch::ScratchFile;

/// The plain form of a snapshot file.
pub(crate) struct Plain {
    pub(crate) path: PathBuf,
    _copy: Option<ScratchFile>,
}

impl Plain {
    /// Decrypts a file into `TMPDIR` if there are keys. Without keys, refuses an encrypted file.
    pub(crate) fn of(file: &Path, keys: Option<&Path>) -> anyhow::Result<Plain> {
        let Some(keys) = keys else {
            // The caller reports a file that cannot be read, in etcd's words.
            if file.is_file() && mainstay_encryption::is_encrypted(file).unwrap_or(false) {
                bail!("{} is encrypted: pass --encryption-provider-config", file.display());
            }
            return Ok(Plain { path: file.to_owned(), _copy: None });
        };
        let mut copy = ScratchFile::new(None)?;
        decrypt(file, keys, &mut copy.file)?;
        Ok(Plain { path: copy.path.clone(), _copy: Some(copy) })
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
    let mut plain = ScratchFile::for_name(to)?;
    decrypt(from, keys, &mut plain.file)?;
    plain.give_name(to)
}
