//! Decryption of snapshot files.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use mainstay_archive::ArchiveCipher as _;
use mainstay_encryption::EncryptionKeys;

use crate::scratch::ScratchFile;

/// An unencrypted snapshot file: either the original or a temporary decrypted copy.
pub(crate) struct PlaintextSnapshot {
    pub(crate) path: PathBuf,
    _copy: Option<ScratchFile>,
}

impl PlaintextSnapshot {
    /// Decrypts `file` into `TMPDIR` if `keys_file` is set. Otherwise `file` must be unencrypted.
    pub(crate) fn prepare(
        file: &Path,
        keys_file: Option<&Path>,
    ) -> anyhow::Result<PlaintextSnapshot> {
        let Some(keys_file) = keys_file else {
            // If the file is unreadable, the caller reports that with upstream's message.
            if file.is_file() && mainstay_encryption::is_encrypted(file).unwrap_or(false) {
                bail!("{} is encrypted: pass --encryption-provider-config", file.display());
            }
            return Ok(PlaintextSnapshot { path: file.to_owned(), _copy: None });
        };

        let mut copy = ScratchFile::new(None)?;
        decrypt(file, keys_file, &mut copy.file)?;
        Ok(PlaintextSnapshot { path: copy.path.clone(), _copy: Some(copy) })
    }
}

/// Decrypts `file` and writes the plaintext to `destination`.
pub(crate) fn decrypt(file: &Path, keys_file: &Path, destination: &mut File) -> anyhow::Result<()> {
    let mut copy_plaintext = || -> io::Result<()> {
        let keys = EncryptionKeys::new(Some(keys_file));
        let mut plaintext = keys.decrypt(Box::new(File::open(file)?))?;
        io::copy(&mut plaintext, destination)?;
        Ok(())
    };
    copy_plaintext().with_context(|| format!("{} cannot be decrypted", file.display()))
}

/// Runs `encryption decrypt`.
pub(crate) fn decrypt_file(
    source: &Path,
    destination: &Path,
    keys_file: &Path,
) -> anyhow::Result<()> {
    let mut plaintext_file = ScratchFile::for_destination(destination)?;
    decrypt(source, keys_file, &mut plaintext_file.file)?;
    plaintext_file.persist(destination)
}
