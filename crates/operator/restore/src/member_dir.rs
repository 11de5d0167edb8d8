//! A member's data directory. Each change is a single rename, so it is atomic across crashes.
//!
//! | Entry | Contents |
//! | --- | --- |
//! | `member` | The member's WAL and database |
//! | `replaced-TIME` | The data directory of a former member, which only an administrator deletes |
//! | `.mainstay-staging` | A data directory that is being prepared, and has never served a client |
//! | `.mainstay-joining` | The same, for a supervisor that joins its cluster |
//! | `.mainstay-upload.db` | The copy of a backup that is being restored |
//! | `.mainstay-trash` | What is being deleted |
//!
//! The last four are deleted without a question, so they have names that no person would choose.
//!
//! The directory belongs to the member's user, who must not be able to direct root elsewhere. So
//! every change goes through an [`OpenDirectory`].

use std::fmt::Display;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use mainstay_env_os::{OpenDirectory, OsDisk, inherit_owner, sync_directory};
use mainstay_local_host::crash;
use mainstay_local_host::files::{format_now, list_dir, none_if_not_found};
use mainstay_types::DataDir;
use mainstay_wal::{SnapshotRecord, WalError, WalMetadata, WalReplay};
use rustix::fs::{RenameFlags, renameat_with};

use crate::machine::MemberKind;
use crate::{RestoreProgress, RestoreRecord};

const MEMBER: &str = DataDir::MEMBER;
const OLD_DATA_PREFIX: &str = "replaced-";
const STAGING: &str = ".mainstay-staging";
const JOINING: &str = ".mainstay-joining";
const UPLOAD: &str = ".mainstay-upload.db";
const TRASH: &str = ".mainstay-trash";
/// The data directory inside the staging directory.
const STAGED_DATA: &str = "data";
/// What a new member needs besides its database: two WAL segments, and its reserve for a full disk.
const MEMBER_OVERHEAD_BYTES: u64 = 200_000_000;

/// Returns a name for data that is set aside now. Later names sort after earlier ones.
pub fn new_old_data_name() -> String {
    format!("{OLD_DATA_PREFIX}{}", format_now())
}

/// Returns whether `name` could be a result of [`new_old_data_name`].
pub fn is_old_data_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    name.starts_with(OLD_DATA_PREFIX) && name.chars().all(is_allowed)
}

/// The data directory of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberDir {
    path: PathBuf,
    /// The directory of the member's files. Only in a backup can it be other than `member`.
    member: PathBuf,
    /// The entry in which a member is staged.
    staging_name: &'static str,
}

impl MemberDir {
    /// Refers to the directory at `path`, which need not exist.
    pub fn new(path: &Path) -> MemberDir {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        MemberDir { member: path.join(MEMBER), path, staging_name: STAGING }
    }

    /// Returns the member in a directory of any name, for reading. That is a data directory, or the
    /// `member` directory of one.
    pub fn find_copy(path: &Path) -> Option<MemberDir> {
        let dir = MemberDir::new(path);
        let renamed_member = MemberDir { member: dir.path.clone(), ..dir.clone() };
        [dir, renamed_member].into_iter().find(|dir| dir.db_path().exists())
    }

    /// Refers to the same directory, but stages members apart from those of the commands. A
    /// supervisor keeps trying to join while a restore prepares its backup on that host.
    pub fn for_joining(&self) -> MemberDir {
        MemberDir { staging_name: JOINING, ..self.clone() }
    }

    /// Returns the absolute path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the paths inside the directory.
    pub fn layout(&self) -> DataDir {
        DataDir::from_member_dir(&self.member)
    }

    /// Returns the path of the database.
    pub fn db_path(&self) -> PathBuf {
        self.layout().db
    }

    /// Adds this directory's path to an error.
    pub fn with_path_context<T>(&self, result: io::Result<T>) -> Result<T> {
        result.with_context(|| self.path.display().to_string())
    }

    /// Returns whether a WAL exists. Without one, etcd would create a new member from its flags.
    pub fn has_member(&self) -> Result<bool> {
        Ok(mainstay_wal::exists(&OsDisk, &self.layout().wal)?)
    }

    /// Returns whether the directory has ever held a member, even one that is unusable now.
    pub fn has_held_member(&self) -> Result<bool> {
        for entry in self.with_path_context(fs::read_dir(&self.path))? {
            let name = self.with_path_context(entry)?.file_name();
            if name == MEMBER || is_old_data_name(&name.to_string_lossy()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads the member ID and cluster ID from the WAL.
    pub fn read_wal_metadata(&self) -> Result<WalMetadata, WalError> {
        mainstay_wal::read_owner(&OsDisk, &self.layout().wal)
    }

    /// Returns the member's cluster ID, unless its WAL is missing or unreadable.
    pub fn cluster_id(&self) -> Option<u64> {
        self.read_wal_metadata().ok().map(|owner| owner.cluster.0)
    }

    /// Reads the newest snapshot record in the WAL, and everything after it.
    pub fn read_log(&self) -> Result<(SnapshotRecord, WalReplay), WalError> {
        let wal_dir = self.layout().wal;
        let snapshot = mainstay_wal::valid_snapshots(&OsDisk, &wal_dir)?.pop().unwrap_or_default();
        let replay = mainstay_wal::read(&OsDisk, &wal_dir, &snapshot)?;
        Ok((snapshot, replay))
    }

    /// Returns the term and index of the last log entry, unless the log is unreadable.
    pub fn read_log_end(&self) -> Option<(u64, u64)> {
        let (snapshot, replay) = self.read_log().ok()?;
        let last_entry = replay.entries.last().map(|entry| (entry.term.0, entry.index.0));
        Some(last_entry.unwrap_or((snapshot.term.0, snapshot.index.0)))
    }

    /// Returns the free space of the file system on which the directory is, or will be.
    pub fn free_bytes(&self) -> u64 {
        let space = self.path.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok());
        space.map_or(0, |space| space.f_bavail.saturating_mul(space.f_frsize))
    }

    /// Checks that no process has the member's log open.
    pub fn check_unused(&self) -> Result<()> {
        // Other errors mean that the log is missing or damaged, which a restore must tolerate.
        match mainstay_wal::lock_segments(&OsDisk, &self.layout().wal) {
            Err(error @ WalError::Locked { .. }) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Checks that `member` can be renamed within this directory.
    pub(crate) fn check_member_can_move(&self) -> Result<()> {
        let path = self.path.join(MEMBER);
        let device = self.with_path_context(fs::metadata(&self.path))?.dev();
        let metadata = self.with_path_context(none_if_not_found(fs::symlink_metadata(&path)))?;
        ensure!(
            metadata.is_none_or(|metadata| metadata.is_dir() && metadata.dev() == device),
            "{} is a link or a mount point; restore manually",
            path.display()
        );
        Ok(())
    }

    /// Opens the directory for a change.
    pub fn open(&self) -> Result<OpenDirectory> {
        self.with_path_context(OpenDirectory::open(&self.path))
    }

    /// Excludes other commands on this host until the result is dropped.
    pub(crate) fn lock(&self) -> Result<OpenDirectory> {
        let dir = self.open()?;
        let result = dir.as_file().try_lock();
        result.with_context(|| format!("another command is at work in {}", self.path.display()))?;
        Ok(dir)
    }

    /// Returns the member that is staged, for reading.
    pub fn staged(&self) -> MemberDir {
        MemberDir::new(&self.path.join(self.staging_name).join(STAGED_DATA))
    }

    /// Returns where the copy of a backup is kept until it has been restored.
    pub fn upload_path(&self) -> PathBuf {
        self.path.join(UPLOAD)
    }

    /// Creates an empty file at [`MemberDir::upload_path`], which belongs to the directory's owner.
    pub fn create_upload(&self) -> Result<File> {
        let file = self.with_path_context(self.open()?.create_file(UPLOAD))?;
        inherit_owner(&file);
        Ok(file)
    }

    /// Deletes the file at [`MemberDir::upload_path`], if there is one.
    pub fn delete_upload(&self) -> Result<()> {
        let dir = self.open()?;
        self.with_path_context(none_if_not_found(fs::remove_file(dir.entry(UPLOAD)))).map(drop)
    }

    /// Creates an empty directory in which to prepare a member, deleting any earlier one.
    pub fn create_staging_dir(&self) -> Result<StagingDir> {
        self.delete_staging_dir()?;
        let dir = self.open()?;
        let create = || {
            create_subdirectory(&dir, self.staging_name)?;
            let staging_dir = dir.open_subdirectory(self.staging_name)?;
            check_private(&staging_dir).map(|()| staging_dir)
        };
        let path = self.path.join(self.staging_name);
        Ok(StagingDir { dir: self.with_path_context(create())?, path })
    }

    /// Deletes the result of [`MemberDir::create_staging_dir`], if there is one.
    pub fn delete_staging_dir(&self) -> Result<()> {
        let dir = self.open()?;
        let result = fs::remove_dir_all(dir.entry(self.staging_name));
        self.with_path_context(none_if_not_found(result)).map(drop)
    }

    /// Deletes everything that only an unfinished command needs.
    pub fn clear_staging(&self) -> Result<()> {
        if !self.with_path_context(self.path.try_exists())? {
            return Ok(());
        }
        let dir = self.open()?;
        for name in [STAGING, TRASH] {
            self.with_path_context(none_if_not_found(fs::remove_dir_all(dir.entry(name))))?;
        }
        self.delete_upload()
    }

    /// Gives the staged files to the owner of the old member. If that is missing or belongs to root,
    /// as after a manual restore, they go to the owner of this directory.
    pub(crate) fn give_staged_member_to_owner(&self, staging_dir: &StagingDir) -> Result<()> {
        let dir = self.open()?;
        let member_owner = fs::symlink_metadata(dir.entry(MEMBER)).ok();
        let owner = match member_owner.filter(|owner| owner.uid() != 0) {
            Some(owner) => owner,
            None => self.with_path_context(dir.as_file().metadata())?,
        };
        let mut pending_paths = vec![staging_dir.member().path];
        while let Some(path) = pending_paths.pop() {
            if self.with_path_context(fs::symlink_metadata(&path))?.is_dir() {
                pending_paths.extend(list_dir(&path).into_iter().map(|(_, path)| path));
            }
            self.with_path_context(lchown(&path, Some(owner.uid()), Some(owner.gid())))?;
        }
        Ok(())
    }

    /// Returns the old data with this name, which need not exist.
    pub fn old_data(&self, name: &str) -> MemberDir {
        MemberDir::new(&self.path.join(name))
    }

    /// Returns the names of the old data, oldest first.
    pub fn list_old_data(&self) -> Vec<String> {
        // The directory of another user's copy cannot be searched, but is still worth listing.
        let has_member =
            |path: &Path| path.is_dir() && path.join(MEMBER).try_exists().unwrap_or(true);
        let mut entries = list_dir(&self.path);
        entries.retain(|(name, path)| is_old_data_name(name) && has_member(path));
        entries.into_iter().map(|(name, _)| name).collect()
    }

    /// Moves the member's files to the old data `name`, and returns that. Returns `None` if there are
    /// no files.
    pub fn set_member_aside(&self, name: &str) -> Result<Option<MemberDir>> {
        if !self.with_path_context(self.path.join(MEMBER).try_exists())? {
            return Ok(None);
        }

        let dir = self.open()?;
        let set_aside = || {
            create_subdirectory(&dir, name)?;
            let old_dir = dir.open_subdirectory(name)?;
            inherit_owner(old_dir.as_file());
            move_member(&dir, &old_dir)
        };
        if let Err(error) = set_aside() {
            // Otherwise every failed attempt would leave another empty directory.
            let _ = fs::remove_dir(dir.entry(name));
            return self.with_path_context(Err(error));
        }
        Ok(Some(self.old_data(name)))
    }

    /// Puts the staged member in place. Any former member becomes the old data `name`, which is
    /// returned.
    ///
    /// The two are exchanged atomically, because an unsupervised etcd that finds no member after a
    /// power failure would create an empty cluster.
    pub fn install_staged_member(&self, name: &str) -> Result<Option<MemberDir>> {
        let dir = self.open()?;
        let staging_dir = self.with_path_context(dir.open_subdirectory(self.staging_name))?;
        let staged_dir = self.with_path_context(staging_dir.open_subdirectory(STAGED_DATA))?;
        let has_member = self.with_path_context(self.path.join(MEMBER).try_exists())?;
        let install = || {
            if !has_member {
                return move_member(&staged_dir, &dir);
            }

            fs::rename(staging_dir.entry(STAGED_DATA), dir.entry(name))?;
            // Sync before the exchange. Otherwise a power failure could leave the former member in
            // the staging directory, which is deleted.
            sync_directory(dir.path())?;
            crash::inject_after("rename the staged member");
            if !exchange_members(&dir, &staged_dir)? {
                move_member(&staged_dir, &staging_dir)?;
                move_member(&dir, &staged_dir)?;
                move_member(&staging_dir, &dir)?;
            }
            Ok(())
        };
        self.with_path_context(install())?;
        self.delete_staging_dir()?;
        Ok(has_member.then(|| self.old_data(name)))
    }

    /// Reverses whatever an unfinished restore has done here. Its member is deleted, because it has
    /// never run, and the old one returns to its place. Both must be stopped.
    pub fn put_back(&self, record: &RestoreRecord) -> Result<()> {
        match record.observe(self)?.progress {
            RestoreProgress::NotStarted | RestoreProgress::Recorded => return Ok(()),
            RestoreProgress::Switching => {}
            RestoreProgress::Superseded | RestoreProgress::Served => {
                return Err(anyhow!("the member in {} has started meanwhile", self.path.display()));
            }
        }

        let name = &record.old_data_name;
        let dir = self.open()?;
        let is_unused =
            |dir: &MemberDir| anyhow::Ok(record.classify(dir)? == Some(MemberKind::Unused));
        if record.classify(&self.old_data(name))? == Some(MemberKind::Other) {
            let old_dir = self.with_path_context(dir.open_subdirectory(name))?;
            if !is_unused(self)? || !self.with_path_context(exchange_members(&dir, &old_dir))? {
                self.with_path_context(delete_entry(&dir, &dir, MEMBER))?;
                self.with_path_context(move_member(&old_dir, &dir))?;
            }
            crash::inject_after("exchange the old member");
        } else if is_unused(self)? {
            self.with_path_context(delete_entry(&dir, &dir, MEMBER))?;
        }

        if is_unused(&self.old_data(name))? {
            let old_dir = self.with_path_context(dir.open_subdirectory(name))?;
            self.with_path_context(delete_entry(&dir, &old_dir, MEMBER))?;
        }
        // The directory stays if somebody has put other files there.
        let _ = fs::remove_dir(dir.entry(name));
        Ok(())
    }

    /// Deletes the old data `name`. An interruption leaves all of it or nothing under that name.
    pub fn delete_old_data(&self, name: &str) -> Result<()> {
        ensure!(is_old_data_name(name), "{name} is not the name of old data");
        self.old_data(name).check_unused()?;
        let dir = self.open()?;
        self.with_path_context(delete_entry(&dir, &dir, name))
    }
}

/// The directory in which a member is prepared. Only the user of this process can enter it, so the
/// paths below it are safe for any code.
pub struct StagingDir {
    dir: OpenDirectory,
    /// The path by which an administrator knows the directory.
    path: PathBuf,
}

impl StagingDir {
    /// Returns the data directory to prepare, which does not exist at first.
    pub fn member(&self) -> MemberDir {
        MemberDir::new(&self.dir.entry(STAGED_DATA))
    }

    /// Returns the path of a temporary file. It is short enough for a Unix socket.
    pub fn temp_path(&self, name: &str) -> PathBuf {
        self.dir.entry(name)
    }

    /// Replaces the paths in an error by those that an administrator knows.
    pub fn clarify(&self, error: &anyhow::Error) -> anyhow::Error {
        let open_path = self.dir.path().display().to_string();
        anyhow!(format!("{error:#}").replace(&open_path, &self.path.display().to_string()))
    }
}

fn create_subdirectory(dir: &OpenDirectory, name: &str) -> io::Result<()> {
    match fs::DirBuilder::new().mode(0o700).create(dir.entry(name)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Checks that nobody has replaced a new directory by one that they can write to.
fn check_private(dir: &OpenDirectory) -> io::Result<()> {
    // Some file systems have no modes.
    let _ = dir.as_file().set_permissions(Permissions::from_mode(0o700));
    let is_empty = fs::read_dir(dir.path())?.next().is_none();
    // NFS may map this process to another user, so a new file shows who it is.
    let own_uid = dir.create_file("owner")?.metadata()?.uid();
    if !is_empty || dir.as_file().metadata()?.uid() != own_uid {
        return Err(io::Error::other("another user has replaced the staging directory"));
    }
    Ok(())
}

fn move_member(source: &OpenDirectory, target: &OpenDirectory) -> io::Result<()> {
    fs::rename(source.entry(MEMBER), target.entry(MEMBER))?;
    sync_directory(target.path())?;
    sync_directory(source.path())
}

/// Exchanges the members of two directories. Returns false if the file system cannot, like NFS and
/// older versions of ZFS.
fn exchange_members(left: &OpenDirectory, right: &OpenDirectory) -> io::Result<bool> {
    match renameat_with(left.as_file(), MEMBER, right.as_file(), MEMBER, RenameFlags::EXCHANGE) {
        Err(rustix::io::Errno::INVAL) => return Ok(false),
        result => result?,
    }
    sync_directory(left.path())?;
    sync_directory(right.path())?;
    Ok(true)
}

/// Deletes `name` in `parent` if it exists, by way of the trash in `data_dir`.
fn delete_entry(data_dir: &OpenDirectory, parent: &OpenDirectory, name: &str) -> io::Result<()> {
    let trash = data_dir.entry(TRASH);
    none_if_not_found(fs::remove_dir_all(&trash))?;
    none_if_not_found(fs::rename(parent.entry(name), &trash))?;
    sync_directory(parent.path())?;
    none_if_not_found(fs::remove_dir_all(&trash)).map(drop)
}

/// Checks that `free_bytes` at `place` are enough for a new member with `data_bytes` of data.
pub fn check_space(place: impl Display, free_bytes: u64, data_bytes: u64) -> Result<()> {
    let required_bytes = data_bytes.saturating_add(MEMBER_OVERHEAD_BYTES);
    ensure!(
        free_bytes >= required_bytes,
        "{place} needs {} MB of free disk space, but has {} MB",
        required_bytes.div_ceil(1_000_000),
        free_bytes / 1_000_000
    );
    Ok(())
}

#[cfg(test)]
mod tests;
