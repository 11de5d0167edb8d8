//! A store in a directory, which may be shared over NFS.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use mainstay_archive::{Listed, PROBE, Store, StoreError};
use mainstay_env_os::{create_private_directory, create_private_file, inherit_owner};
use rustix::fs::{statfs, statvfs};

/// Start of the name of a file that is being written.
const UNFINISHED: &str = ".unfinished-";
/// Age at which such a file counts as left by a crash.
const UNFINISHED_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Free bytes that the archive leaves on the member's disk, or a tenth of a smaller disk.
const FREE_BYTES_MIN: u64 = 512 << 20;
/// Bytes that are written between two looks at the free space.
const PIECE_BYTES: u64 = 8 << 20;
/// tmpfs and ramfs (statfs(2)).
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];
/// overlayfs, which is the root of a container.
const OVERLAY: u32 = 0x794c_7630;

/// The files of the member that writes an archive.
#[derive(Clone, Debug)]
pub struct MemberFiles {
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// A file in which the member notes that the directory has had an archive.
    pub note: PathBuf,
}

pub(crate) struct Directory {
    pub(crate) root: PathBuf,
    pub(crate) member: Option<MemberFiles>,
}

impl Store for Directory {
    fn create(&self, name: &str, bytes: Bytes) -> Result<(), StoreError> {
        self.write(name, &mut &bytes[..])
    }

    fn upload(&self, name: &str, from: &mut dyn Read) -> Result<(), StoreError> {
        // Uploads are rare, so they remove what crashes have left.
        for entry in entries(&self.root)? {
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
        match File::open(self.root.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Err(StoreError::Missing),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                Err(StoreError::Withheld(error))
            }
            file => Ok(Box::new(file?)),
        }
    }

    fn list(&self, directory: &str, after: &str, limit: usize) -> Result<Vec<Listed>, StoreError> {
        let names =
            entries(&self.root.join(directory))?.filter_map(|it| it.file_name().into_string().ok());
        let mut names: Vec<String> = names.filter(|name| name.as_str() > after).collect();
        names.sort_unstable();
        let mut listed = Vec::new();
        for name in names.into_iter().take(limit) {
            let about = match fs::metadata(self.root.join(directory).join(&name)) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Ok(about) if !about.is_file() => continue,
                about => about?,
            };
            let created = about.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
            listed.push(Listed { name, bytes: about.len(), created: created.as_millis() as u64 });
        }
        Ok(listed)
    }

    fn directories(&self) -> Result<Vec<String>, StoreError> {
        let directories = entries(&self.root)?.filter(|entry| entry.path().is_dir());
        Ok(directories.filter_map(|entry| entry.file_name().into_string().ok()).collect())
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        match fs::remove_file(self.root.join(name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        // The directories of a timeline go with their last object.
        let above = Path::new(name).ancestors().skip(1).filter(|it| *it != Path::new(""));
        let _ = above.into_iter().try_for_each(|it| fs::remove_dir(self.root.join(it)));
        Ok(())
    }

    fn check_place(&self) -> io::Result<()> {
        let Some(MemberFiles { data_dir, .. }) = &self.member else { return Ok(()) };
        let kind = |path: &Path| statfs(path).map(|it| it.f_type as u32);
        let is_in_memory = |path| kind(path).map(|it| MEMORY_FILE_SYSTEMS.contains(&it));
        let place = if self.root.canonicalize()?.starts_with(data_dir.canonicalize()?) {
            "in the data directory, and is removed with it"
        } else if is_in_memory(&self.root)? && !is_in_memory(data_dir)? {
            "in memory, and is lost on reboot"
        } else if kind(&self.root)? == OVERLAY
            && is_same_disk(&self.root, Path::new("/"))?
            && !is_same_disk(&self.root, data_dir)?
        {
            "outside any volume, and is lost with the container"
        } else {
            return Ok(());
        };
        let root = self.root.display();
        Err(io::Error::other(format!("the archive {root} is {place}: put it on another disk")))
    }
}

impl Directory {
    /// Writes and syncs a file, and gives it a name that nothing has.
    fn write(&self, name: &str, from: &mut dyn Read) -> Result<(), StoreError> {
        let path = self.root.join(name);
        let directory = path.parent().unwrap_or(&self.root);
        self.check_presence()?;
        create_synced(directory)?;
        let mut file = tempfile::Builder::new().prefix(UNFINISHED).tempfile_in(&self.root)?;
        inherit_owner(file.as_file());
        while io::copy(&mut from.take(PIECE_BYTES), &mut file)? > 0 {
            self.check_room()?;
        }
        file.as_file().sync_all()?;
        match file.persist_noclobber(&path) {
            Err(refused) if refused.error.kind() == ErrorKind::AlreadyExists => {
                Err(StoreError::Exists)
            }
            Err(refused) => Err(refused.error.into()),
            Ok(_) => Ok(mainstay_env_os::sync_directory_if_supported(directory)?),
        }
    }

    /// Fails if the member has had an archive here that is gone. A new one would lie below the mount
    /// point of a missing disk.
    fn check_presence(&self) -> io::Result<()> {
        let Some(MemberFiles { note, .. }) = &self.member else { return Ok(()) };
        let root = self.root.as_os_str().as_encoded_bytes();
        let is_noted = fs::read(note).is_ok_and(|noted| noted == root);
        let is_present = self.root.join(PROBE).try_exists()?;
        if is_noted && !is_present {
            let root = self.root.display();
            return Err(io::Error::other(format!(
                "the archive in {root} has disappeared: mount its disk or volume again. To begin \
                 a new archive there, create the empty file {root}/{PROBE}"
            )));
        }
        if is_present && !is_noted {
            // The next object tries again, and a full disk of the member must not stop the archive.
            let _ = create_private_file(note).and_then(|mut file| {
                file.write_all(root)?;
                file.sync_all()?;
                mainstay_env_os::sync_directory(note.parent().unwrap_or(note))
            });
        }
        Ok(())
    }

    /// Fails before the archive fills the disk of its member.
    fn check_room(&self) -> io::Result<()> {
        let Some(MemberFiles { data_dir, .. }) = &self.member else { return Ok(()) };
        let disk = statvfs(&self.root)?;
        let [free, total] =
            [disk.f_bavail, disk.f_blocks].map(|it| it.saturating_mul(disk.f_frsize));
        if free < FREE_BYTES_MIN.min(total / 10) && is_same_disk(&self.root, data_dir)? {
            let why = "the archive shares the member's disk, which is nearly full: free up space";
            return Err(io::Error::new(ErrorKind::StorageFull, why));
        }
        Ok(())
    }
}

fn is_same_disk(one: &Path, other: &Path) -> io::Result<bool> {
    Ok(fs::metadata(one)?.dev() == fs::metadata(other)?.dev())
}

/// Creates a directory and its parents, which only the owner may enter, and makes them durable.
fn create_synced(directory: &Path) -> io::Result<()> {
    let Some(parent) = directory.parent().filter(|_| !directory.is_dir()) else { return Ok(()) };
    create_synced(parent)?;
    create_private_directory(directory)?;
    mainstay_env_os::sync_directory_if_supported(parent)
}

/// Returns the entries of a directory. A missing one has none.
fn entries(directory: &Path) -> io::Result<impl Iterator<Item = fs::DirEntry> + use<>> {
    let all = match fs::read_dir(directory) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Vec::new()
        }
        entries => entries?.collect::<io::Result<_>>()?,
    };
    Ok(all.into_iter())
}
