//! An archive store in a directory, which may be shared over NFS.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use mainstay_archive::{ArchiveStore, ArchiveStoreError, ListedObject, PROBE_OBJECT};
use mainstay_env::Disk;
use mainstay_env_os::{GuardedDisk, OsDisk, PinnedPath, create_private_file, inherit_owner};
use rustix::fs::{statfs, statvfs};

/// Name prefix of temporary files that are still being written.
const UNFINISHED_PREFIX: &str = ".unfinished-";
/// Age after which an unfinished file is assumed to be left over from a crash.
const UNFINISHED_AGE_MAX: Duration = Duration::from_hours(24);
/// Free space that the archive leaves on the member's disk, capped at a tenth of the disk's size.
const FREE_BYTES_MIN: u64 = 512 << 20;
/// Number of bytes written between two checks of the free space.
const CHUNK_BYTES: u64 = 8 << 20;
/// Magic numbers of tmpfs and ramfs (statfs(2)).
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];
/// Magic number of overlayfs, which containers use as their root file system.
const OVERLAY_FILE_SYSTEM: u32 = 0x794c_7630;

/// The local paths of the member that writes an archive, used to detect unsafe archive locations.
#[derive(Clone, Debug)]
pub struct MemberFiles {
    /// The member's `--data-dir`.
    pub data_dir: PathBuf,
    /// A file that records the archive's path, so that the member notices if the archive
    /// disappears.
    pub marker_file: PathBuf,
}

pub(crate) struct DirectoryStore {
    pub(crate) root: PathBuf,
    pub(crate) member_files: Option<MemberFiles>,
}

impl ArchiveStore for DirectoryStore {
    fn create(&self, name: &str, bytes: Bytes) -> Result<(), ArchiveStoreError> {
        self.write_new_file(name, &mut &bytes[..])
    }

    fn upload(&self, name: &str, reader: &mut dyn Read) -> Result<(), ArchiveStoreError> {
        // Uploads are rare, so this is a cheap place to remove files left over from crashes.
        for entry in self.read_dir_entries(&self.root)? {
            let entry = entry?;
            let modified_at = entry.metadata().and_then(|metadata| metadata.modified());
            let age = modified_at.ok().and_then(|time| time.elapsed().ok());
            let is_unfinished =
                entry.file_name().as_encoded_bytes().starts_with(UNFINISHED_PREFIX.as_bytes());
            if is_unfinished && age > Some(UNFINISHED_AGE_MAX) {
                let _ = self.disk().remove_file(&entry.path());
            }
        }

        self.write_new_file(name, reader)
    }

    fn open(&self, name: &str) -> Result<Box<dyn Read>, ArchiveStoreError> {
        let path = self.root.join(name);
        match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                ensure_no_broken_link(path.parent().unwrap_or(&self.root))?;
                Err(ArchiveStoreError::Missing)
            }
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                Err(ArchiveStoreError::AccessDenied(error))
            }
            file => Ok(Box::new(file?)),
        }
    }

    fn list(
        &self,
        directory: &str,
        start_after: &str,
        limit: usize,
    ) -> Result<Vec<ListedObject>, ArchiveStoreError> {
        let directory = self.root.join(directory);
        let mut objects = Vec::new();
        let mut start_after = start_after.to_owned();

        // A short listing means the end, so make up for entries that are no objects.
        while objects.len() < limit {
            let wanted_count = limit - objects.len();
            let names =
                first_names(self.read_dir_entries(&directory)?, &start_after, wanted_count)?;
            for name in &names {
                objects.extend(describe_object(&directory, name)?);
            }
            let Some(last_name) = names.into_iter().nth(wanted_count - 1) else { break };
            start_after = last_name;
        }
        Ok(objects)
    }

    fn directories(&self) -> Result<Vec<String>, ArchiveStoreError> {
        let entries: Vec<_> = self.read_dir_entries(&self.root)?.collect::<io::Result<_>>()?;
        // An entry that cannot be examined may be a timeline. Listing it then reports the error.
        let is_file = |path: &Path| fs::metadata(path).is_ok_and(|metadata| !metadata.is_dir());
        let directories = entries.into_iter().filter(|entry| !is_file(&entry.path()));
        Ok(directories.filter_map(|entry| entry.file_name().into_string().ok()).collect())
    }

    fn delete(&self, name: &str) -> Result<(), ArchiveStoreError> {
        match self.disk().remove_file(&self.root.join(name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }

        // When a timeline's last object is deleted, remove its empty directories too. The loop
        // stops at the first non-empty directory, for which `remove_dir` fails.
        let parents = Path::new(name).ancestors().skip(1).filter(|path| *path != Path::new(""));
        for parent in parents {
            let directory = self.root.join(parent);
            if self.with_stable_path(&directory, |path| fs::remove_dir(path)).is_err() {
                break;
            }
        }
        Ok(())
    }

    fn check_location(&self) -> io::Result<()> {
        let Some(MemberFiles { data_dir, .. }) = &self.member_files else { return Ok(()) };
        let file_system_type = |path: &Path| statfs(path).map(|stats| stats.f_type as u32);
        let is_in_memory =
            |path| file_system_type(path).map(|magic| MEMORY_FILE_SYSTEMS.contains(&magic));

        let problem = if self.root.canonicalize()?.starts_with(data_dir.canonicalize()?) {
            "in the data directory, and is removed with it"
        } else if is_in_memory(&self.root)? && !is_in_memory(data_dir)? {
            "in memory, and is lost on reboot"
        } else if file_system_type(&self.root)? == OVERLAY_FILE_SYSTEM
            && is_same_disk(&self.root, Path::new("/"))?
            && !is_same_disk(&self.root, data_dir)?
        {
            "outside any volume, and is lost with the container"
        } else {
            return Ok(());
        };

        let root = self.root.display();
        Err(io::Error::other(format!("the archive {root} is {problem}: put it on another disk")))
    }
}

impl DirectoryStore {
    /// Returns the disk for changes. Root may run a tool on an archive of the member's user.
    fn disk(&self) -> &'static dyn Disk {
        if self.member_files.is_some() { &OsDisk } else { &GuardedDisk }
    }

    /// Returns the entries of a directory, or none if it is known not to exist.
    fn read_dir_entries(
        &self,
        directory: &Path,
    ) -> io::Result<impl Iterator<Item = io::Result<fs::DirEntry>> + use<>> {
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                ensure_no_broken_link(directory)?;
                None
            }
            // A stray file in the archive holds no objects.
            Err(error) if error.kind() == ErrorKind::NotADirectory && self.root.is_dir() => None,
            result => Some(result?),
        };
        Ok(entries.into_iter().flatten())
    }

    /// Pins a directory, unless a member uses this store.
    fn pin_for_tool(&self, directory: &Path) -> io::Result<Option<PinnedPath>> {
        self.member_files.is_none().then(|| GuardedDisk.pin(directory)).transpose()
    }

    /// Calls `change` with `path`. In a tool, no planted link can redirect its parent directory.
    fn with_stable_path<T>(
        &self,
        path: &Path,
        change: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<T> {
        match (self.pin_for_tool(path.parent().unwrap_or(path))?, path.file_name()) {
            (Some(parent), Some(name)) => change(&parent.path().join(name)),
            _ => change(path),
        }
    }

    /// Writes and syncs a temporary file, then renames it to `name` unless that file exists.
    fn write_new_file(&self, name: &str, reader: &mut dyn Read) -> Result<(), ArchiveStoreError> {
        let path = self.root.join(name);
        let directory = path.parent().unwrap_or(&self.root);
        self.check_archive_still_exists()?;
        create_directory_durably(self.disk(), directory)?;

        let pinned_root = self.pin_for_tool(&self.root)?;
        let root = pinned_root.as_ref().map_or(&*self.root, PinnedPath::path);
        let mut file = tempfile::Builder::new().prefix(UNFINISHED_PREFIX).tempfile_in(root)?;
        inherit_owner(file.as_file());
        while io::copy(&mut reader.take(CHUNK_BYTES), &mut file)? > 0 {
            self.check_free_space()?;
        }
        file.as_file().sync_all()?;

        match self.with_stable_path(&path, |path| Ok(file.persist_noclobber(path)?)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                Err(ArchiveStoreError::Exists)
            }
            Err(error) => Err(error.into()),
            Ok(_) => Ok(mainstay_env_os::sync_directory_if_supported(directory)?),
        }
    }

    /// Fails if the archive existed at this path before, but has disappeared. The archive's disk is
    /// then probably not mounted, and writes would go to the file system beneath the mount point.
    fn check_archive_still_exists(&self) -> io::Result<()> {
        let Some(MemberFiles { marker_file, .. }) = &self.member_files else { return Ok(()) };
        let root = self.root.as_os_str().as_encoded_bytes();
        let archive_exists = self.root.join(PROBE_OBJECT).try_exists()?;
        let has_existed_before = match fs::read(marker_file) {
            Ok(recorded_root) => recorded_root == root,
            Err(error) if archive_exists || error.kind() == ErrorKind::NotFound => false,
            Err(error) => {
                let message = format!("{}: {error}", marker_file.display());
                return Err(io::Error::new(error.kind(), message));
            }
        };

        if has_existed_before && !archive_exists {
            let root = self.root.display();
            return Err(io::Error::other(format!(
                "the archive in {root} has disappeared: mount its disk or volume again. To begin \
                 a new archive there, create the empty file {root}/{PROBE_OBJECT}"
            )));
        }

        if archive_exists && !has_existed_before {
            // Ignore errors: the next write retries, and archiving must continue even if the
            // member's disk is full.
            let _ = create_private_file(marker_file).and_then(|mut file| {
                file.write_all(root)?;
                file.sync_all()?;
                mainstay_env_os::sync_directory(marker_file.parent().unwrap_or(marker_file))
            });
        }
        Ok(())
    }

    /// Fails if the archive shares the member's disk and that disk is nearly full.
    fn check_free_space(&self) -> io::Result<()> {
        let Some(MemberFiles { data_dir, .. }) = &self.member_files else { return Ok(()) };
        let disk = statvfs(&self.root)?;
        let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
        let total_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);
        if free_bytes < FREE_BYTES_MIN.min(total_bytes / 10) && is_same_disk(&self.root, data_dir)?
        {
            let message =
                "the archive shares the member's disk, which is nearly full: free up space";
            return Err(io::Error::new(ErrorKind::StorageFull, message));
        }
        Ok(())
    }
}

/// Returns the first `limit` names after `start_after`, in order. There may be millions of entries,
/// so it never holds more than twice as many.
fn first_names(
    entries: impl Iterator<Item = io::Result<fs::DirEntry>>,
    start_after: &str,
    limit: usize,
) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in entries {
        let name = entry?.file_name().into_string().ok();
        names.extend(name.filter(|name| name.as_str() > start_after));
        if names.len() > limit.saturating_mul(2) {
            names.select_nth_unstable(limit);
            names.truncate(limit);
        }
    }
    names.sort_unstable();
    names.truncate(limit);
    Ok(names)
}

/// Returns the metadata of a file, or `None` if it has been deleted or is not a file.
fn describe_object(directory: &Path, name: &str) -> io::Result<Option<ListedObject>> {
    let metadata = match fs::metadata(directory.join(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Ok(metadata) if !metadata.is_file() => return Ok(None),
        metadata => metadata?,
    };
    let since_epoch = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    let created_at = since_epoch.as_millis() as u64;
    Ok(Some(ListedObject { name: name.to_owned(), bytes: metadata.len(), created_at }))
}

fn is_same_disk(path: &Path, other_path: &Path) -> io::Result<bool> {
    Ok(fs::metadata(path)?.dev() == fs::metadata(other_path)?.dev())
}

/// Creates a directory and its missing parents with owner-only permissions, and syncs them.
fn create_directory_durably(disk: &dyn Disk, directory: &Path) -> io::Result<()> {
    let Some(parent) = directory.parent().filter(|_| !directory.is_dir()) else { return Ok(()) };
    create_directory_durably(disk, parent)?;
    disk.create_dir_all(directory)?;
    mainstay_env_os::sync_directory_if_supported(parent)
}

/// Fails if `path` is missing only because a symbolic link to it leads nowhere, as one to a disk
/// that is not mounted does.
fn ensure_no_broken_link(path: &Path) -> io::Result<()> {
    for ancestor in path.ancestors() {
        match fs::symlink_metadata(ancestor) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Ok(metadata) if metadata.is_symlink() && !ancestor.try_exists()? => {
                let link = ancestor.display();
                return Err(io::Error::other(format!("the target of the link {link} is missing")));
            }
            result => return result.map(drop),
        }
    }
    Ok(())
}
