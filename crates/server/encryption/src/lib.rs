//! Encrypts archives and snapshot files in the format of [age](https://age-encryption.org/v1).
//!
//! age draws a key for each file. Every key of the key file wraps that key in a stanza of the
//! header, so any one of them opens the file. Only a holder of such a key can make a file.

mod key_file;
mod kms;
mod stanzas;

use std::io::{self, Cursor, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use age::stream::StreamWriter;
use mainstay_archive::Cipher;
use mainstay_env_os::ReloadedFiles;
use parking_lot::Mutex;

pub use key_file::KeyError;
use key_file::Providers;
use stanzas::{Unwrapper, Wrapper};

/// The first bytes of an encrypted file.
const MAGIC: &[u8] = b"age-encryption.org/";
/// Maximum length of a header. A KMS plugin may return 32 KiB of annotations.
const HEADER_BYTES_MAX: u64 = 256 << 10;

/// Returns whether a file begins as an encrypted one does.
///
/// # Errors
/// The file cannot be read.
pub fn is_encrypted(path: &Path) -> io::Result<bool> {
    let mut start = Vec::new();
    std::fs::File::open(path)?.take(MAGIC.len() as u64).read_to_end(&mut start)?;
    Ok(start == MAGIC)
}

/// The keys of a file, which is read again when it changes.
pub struct Keys {
    /// `None` stands for a file with only `identity`.
    path: Option<PathBuf>,
    loaded: Mutex<Option<(ReloadedFiles, Arc<Providers>)>>,
}

/// A writer that encrypts, or that passes plain bytes on if `identity` is the first provider.
pub struct Writer<W: Write>(Result<StreamWriter<W>, W>);

impl Keys {
    /// Reads nothing yet. Without a path, data is plain.
    pub fn new(path: Option<&Path>) -> Keys {
        Keys { path: path.map(Path::to_owned), loaded: Mutex::default() }
    }

    /// Reads the key file.
    ///
    /// # Errors
    /// The file cannot be read, or is invalid.
    pub fn check(&self) -> Result<(), KeyError> {
        self.providers().map(drop)
    }

    fn providers(&self) -> Result<Arc<Providers>, KeyError> {
        let Some(path) = &self.path else { return Ok(Arc::new(Providers::plain())) };
        let mut loaded = self.loaded.lock();
        match &mut *loaded {
            None => {
                let first = (ReloadedFiles::new([path]), Arc::new(Providers::read(path)?));
                Ok(Arc::clone(&loaded.insert(first).1))
            }
            Some((file, providers)) => {
                match file.reload(|| Providers::read(path)) {
                    None => {}
                    Some(Ok(new)) => *providers = Arc::new(new),
                    Some(Err(error)) => tracing::warn!(%error, "the previous keys stay in use"),
                }
                Ok(Arc::clone(providers))
            }
        }
    }

    /// Returns a writer that encrypts. [`Writer::finish`] has to end it.
    ///
    /// # Errors
    /// The key file or a KMS plugin gives no key, or the header cannot be written.
    pub fn writer<W: Write>(&self, to: W) -> io::Result<Writer<W>> {
        let providers = self.providers().map_err(io::Error::other)?;
        if providers.writes_plain {
            return Ok(Writer(Err(to)));
        }
        let wrapper = Wrapper::new(&providers).map_err(io::Error::other)?;
        let encryptor = age::Encryptor::with_recipients(std::iter::once(&wrapper as _));
        Ok(Writer(Ok(encryptor.map_err(io::Error::other)?.wrap_output(to)?)))
    }
}

impl<W: Write> Writer<W> {
    /// Writes the last chunk, without which the file counts as cut off.
    ///
    /// # Errors
    /// The write fails.
    pub fn finish(self) -> io::Result<W> {
        self.0.map_or_else(Ok, StreamWriter::finish)
    }

    fn inner(&mut self) -> &mut dyn Write {
        match &mut self.0 {
            Ok(encrypting) => encrypting,
            Err(plain) => plain,
        }
    }
}

impl<W: Write> Write for Writer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner().flush()
    }
}

impl Cipher for Keys {
    fn encrypt(
        &self,
        to: &mut dyn Write,
        fill: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut writer = self.writer(to)?;
        fill(&mut writer)?;
        writer.finish().map(drop)
    }

    fn decrypt<'a>(&self, mut from: Box<dyn Read + 'a>) -> io::Result<Box<dyn Read + 'a>> {
        let invalid = |why: &str| io::Error::new(ErrorKind::InvalidData, why);
        let locked = |why: &str| io::Error::new(ErrorKind::PermissionDenied, why);
        let providers = self.providers().map_err(io::Error::other)?;
        let mut start = Vec::new();
        from.by_ref().take(HEADER_BYTES_MAX).read_to_end(&mut start)?;
        let has_header = start.windows(5).any(|bytes| bytes == b"\n--- ");
        let is_short = MAGIC.starts_with(&start);
        let is_plain = !start.starts_with(MAGIC);
        let whole = Cursor::new(start).chain(from);
        match (is_plain, &self.path) {
            (true, _) if providers.reads_plain => return Ok(Box::new(whole)),
            (true, _) if is_short => return Err(invalid("it is truncated")),
            // Otherwise a writer of the store could replace encrypted objects by its own.
            (true, _) => {
                return Err(locked("it is not encrypted, and the key file lacks `identity`"));
            }
            (false, None) => return Err(locked("it is encrypted, and no key file is given")),
            (false, Some(_)) if !has_header => return Err(invalid("its header is incomplete")),
            (false, Some(_)) => {}
        }
        let unwrapper = Unwrapper::new(&providers);
        let plain = age::Decryptor::new_buffered(io::BufReader::new(whole))
            .and_then(|decryptor| decryptor.decrypt(std::iter::once(&unwrapper as _)));
        match (plain, unwrapper.into_failure()) {
            (Ok(plain), _) => Ok(Box::new(plain)),
            (Err(_), Some(failure @ KeyError::NoKey(_))) => Err(locked(&failure.to_string())),
            (Err(_), Some(failure)) => Err(io::Error::other(failure)),
            (Err(error), None) => Err(invalid(&error.to_string())),
        }
    }

    fn key_names(&self) -> io::Result<Vec<String>> {
        let providers = self.providers().map_err(io::Error::other)?;
        if providers.writes_plain {
            return Ok(Vec::new());
        }
        Ok(Wrapper::new(&providers).map_err(io::Error::other)?.key_names())
    }

    fn key_names_in(&self, start: &[u8]) -> Vec<String> {
        if start.starts_with(MAGIC) { stanzas::key_names_in(start) } else { Vec::new() }
    }
}

#[cfg(test)]
mod tests;
