//! A store in a directory, which may be shared over NFS.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use mainstay_archive::{Listed, Store, StoreError};

/// Start of the name of a file that is being written.
const UNFINISHED: &str = ".unfinished-";
/// Age at which such a file counts as left by a crash.
const UNFINISHED_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

pub(crate) struct Directory(pub(crate) PathBuf);

impl Store for Directory {
    fn create(&self, name: &str, bytes: Bytes) -> Result<(), StoreError> {
        self.write(name, &mut &bytes[..])
    }

    fn upload(&self, name: &str, from: &mut dyn Read) -> Result<(), StoreError> {
        // Uploads are rare, so they remove what crashes have left.
        for entry in entries(&self.0)? {
            let age =
                entry.metadata().and_then(|it| it.modified()).ok().and_then(|it| it.elapsed().ok());
            let is_unfinished =
                entry.file_name().as_encoded_bytes().starts_with(UNFINISHED.as_bytes());
            if is_unfinished && age > Some(UNFINISHED_AGE_MAX) {
                let _ = fs::remove_file(entry.path());
            }
        }
        self.write(name, from)
    }

    fn open(&self, name: &str) -> Result<Box<dyn Read>, StoreError> {
        match File::open(self.0.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Err(StoreError::Missing),
            file => Ok(Box::new(file?)),
        }
    }

    fn list(&self, directory: &str, after: &str, limit: usize) -> Result<Vec<Listed>, StoreError> {
        let names =
            entries(&self.0.join(directory))?.filter_map(|it| it.file_name().into_string().ok());
        let mut names: Vec<String> = names.filter(|name| name.as_str() > after).collect();
        names.sort_unstable();
        let mut listed = Vec::new();
        for name in names.into_iter().take(limit) {
            let about = match fs::metadata(self.0.join(directory).join(&name)) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                about => about?,
            };
            let created = about.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
            listed.push(Listed { name, bytes: about.len(), created: created.as_millis() as u64 });
        }
        Ok(listed)
    }

    fn directories(&self) -> Result<Vec<String>, StoreError> {
        Ok(entries(&self.0)?.filter_map(|entry| entry.file_name().into_string().ok()).collect())
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        match fs::remove_file(self.0.join(name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }
}

impl Directory {
    /// Writes and syncs a file, and gives it a name that nothing has.
    fn write(&self, name: &str, from: &mut dyn Read) -> Result<(), StoreError> {
        let path = self.0.join(name);
        let directory = path.parent().unwrap_or(&self.0);
        create_synced(directory)?;
        let mut file = tempfile::Builder::new().prefix(UNFINISHED).tempfile_in(&self.0)?;
        io::copy(from, &mut file)?;
        file.as_file().sync_all()?;
        match file.persist_noclobber(&path) {
            Err(refused) if refused.error.kind() == ErrorKind::AlreadyExists => {
                Err(StoreError::Exists)
            }
            Err(refused) => Err(refused.error.into()),
            Ok(_) => Ok(File::open(directory)?.sync_all()?),
        }
    }
}

/// Creates a directory and its parents, which only the owner may enter, and makes them durable.
fn create_synced(directory: &Path) -> io::Result<()> {
    let Some(parent) = directory.parent().filter(|_| !directory.is_dir()) else { return Ok(()) };
    create_synced(parent)?;
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    File::open(parent)?.sync_all()
}

/// Returns the entries of a directory. A missing one has none.
fn entries(directory: &Path) -> io::Result<impl Iterator<Item = fs::DirEntry> + use<>> {
    let all = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries?.collect::<io::Result<_>>()?,
    };
    Ok(all.into_iter())
}
