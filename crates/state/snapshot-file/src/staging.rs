//! Staging directory in which a restored directory is built, and the rename that gives it its name.
//!
//! | data directory | is built in | and gets its name by |
//! | --- | --- | --- |
//! | missing | `DATA-DIR.restore.tmp/data` | renaming that to `DATA-DIR` |
//! | exists, without a member | `DATA-DIR/restore.tmp/data` | renaming `member` in it |
//!
//! An existing directory may be a mount point and hold other files, such as `lost+found`. Only data
//! of a member prevents a restore.
//!
//! A log directory outside of the data directory gets its name first. A member whose db is missing
//! does not start, while one whose log is missing would create a new cluster with old rows. Such a
//! log is built in `WAL-DIR.restore.tmp/wal`. If its directory exists, the log is built in
//! `WAL-DIR/restore.tmp/wal`, and its only segment is renamed.
//!
//! A note in the staging directory, synced before that rename, says that the log belongs to this
//! restore. So a run that finds a log without a data directory knows whether it may remove the log.
//! A log to which anything was added is never removed. The note is locked while a restore runs.

use std::path::{Path, PathBuf};

use mainstay_env::{Disk, File, LockKind, OpenMode};
use mainstay_types::DataDir;
use mainstay_wal::Metadata;

use crate::error::{BackupError, IoContext};
use crate::log;

/// Suffix of a directory that is being built.
pub const STAGING_SUFFIX: &str = ".restore.tmp";
/// Name of the directory that is being built inside of an existing directory.
pub const STAGING_DIR: &str = "restore.tmp";

/// File in the staging directory that names the restore.
const OWNER_FILE: &str = "note";
/// The future data directory, in the staging directory.
const DATA_DIR: &str = "data";

/// Staging directory of one restore, which is locked until it is dropped.
pub(crate) struct StagingDir<'a> {
    disk: &'a dyn Disk,
    data_dir: PathBuf,
    /// Whether the data directory exists, without a member.
    data_dir_exists: bool,
    staging: PathBuf,
    /// Path of the log below the data directory.
    wal: PathBuf,
    external_wal: Option<ExternalWal>,
    /// Whether the log outside of the data directory has got its name.
    is_wal_renamed: bool,
    owner_file: Box<dyn File>,
}

/// A log outside of the data directory.
struct ExternalWal {
    wal_dir: PathBuf,
    /// Whether the directory exists, without a log.
    exists: bool,
    /// The staging directory of the log.
    staging: PathBuf,
}

impl ExternalWal {
    fn find(disk: &dyn Disk, wal_dir: PathBuf) -> Result<ExternalWal, BackupError> {
        let found = disk.metadata(&wal_dir).context("stat", &wal_dir)?;
        if found.is_some_and(|found| !found.is_dir) {
            return Err(BackupError::WalDirExists(wal_dir));
        }
        let is_there = found.is_some();
        let staging =
            if is_there { wal_dir.join(STAGING_DIR) } else { with_staging_suffix(&wal_dir)? };
        Ok(ExternalWal { wal_dir, exists: is_there, staging })
    }

    fn staging_wal(&self) -> PathBuf {
        self.staging.join("wal")
    }

    /// Returns both staging directories that an earlier run may have used.
    fn staging_dirs(&self) -> impl Iterator<Item = PathBuf> + use<> {
        with_staging_suffix(&self.wal_dir).ok().into_iter().chain([self.wal_dir.join(STAGING_DIR)])
    }

    /// Gives the log its name, which is not durable yet.
    fn rename_into_place(&self, disk: &dyn Disk) -> Result<(), BackupError> {
        let building = self.staging_wal();
        if !self.exists {
            return disk.rename(&building, &self.wal_dir).context("rename", &building);
        }
        let segments = disk.list(&building).context("list", &building)?;
        assert_eq!(segments.len(), 1, "the first entries of a cluster fit into one segment");
        let segment = building.join(&segments[0]);
        let name = self.wal_dir.join(&segments[0]);
        disk.rename(&segment, &name).context("rename", &segment)
    }
}

/// Name of the only segment that a restore makes.
const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";

/// Removes the log, and no other file in its directory.
fn remove_wal(disk: &dyn Disk, wal_dir: &Path) -> Result<(), BackupError> {
    let path = wal_dir.join(FIRST_SEGMENT);
    if disk.metadata(&path).context("stat", &path)?.is_some() {
        disk.remove_file(&path).context("remove", &path)?;
    }
    disk.sync_dir(wal_dir).context("sync", wal_dir)
}

impl<'a> StagingDir<'a> {
    /// Checks whether `data_dir` and `wal_dir` can be restored to, removes the files of an
    /// interrupted run, and creates the staging directory. `metadata` names the member that the log
    /// will belong to.
    pub(crate) fn prepare(
        disk: &'a dyn Disk,
        data_dir: &Path,
        wal_dir: Option<&Path>,
        metadata: Metadata,
    ) -> Result<StagingDir<'a>, BackupError> {
        let found = disk.metadata(data_dir).context("stat", data_dir)?;
        if found.is_some_and(|found| !found.is_dir) {
            return Err(BackupError::DataDirNotEmpty(data_dir.to_owned()));
        }
        let is_inside = found.is_some();
        let wal_dir = wal_dir.map_or_else(|| DataDir::new(data_dir).wal, Path::to_owned);
        if data_dir.starts_with(&wal_dir) {
            return Err(BackupError::WalDirHolds(wal_dir));
        }
        let below = wal_dir.strip_prefix(data_dir).ok().map(Path::to_owned);
        let below = below.filter(|wal| !is_inside || wal.starts_with(DataDir::MEMBER));
        let elsewhere = match &below {
            Some(_) => None,
            None => Some(ExternalWal::find(disk, wal_dir)?),
        };
        // An existing directory such as `.` or `/` has no name beside which a directory could be
        // built.
        let outside = if is_inside {
            with_staging_suffix(data_dir).ok()
        } else {
            Some(with_staging_suffix(data_dir)?)
        };
        let inside = data_dir.join(STAGING_DIR);
        let stagings = outside.iter().chain([&inside]);
        let left = Leftovers::find(disk, stagings, elsewhere.as_ref(), metadata)?;
        if found.is_some() {
            check_no_member(disk, data_dir)?;
        }
        if let Some(ExternalWal { wal_dir, .. }) = &elsewhere
            && left.log.is_none()
            && mainstay_wal::exists(disk, wal_dir)?
        {
            return Err(BackupError::WalDirExists(wal_dir.clone()));
        }
        left.remove(disk)?;
        let staging = outside.filter(|_| !is_inside).unwrap_or(inside);
        make_dir(disk, &staging)?;
        let path = staging.join(OWNER_FILE);
        let owner_file = disk.open(&path, OpenMode::CreateNew).context("create", &path)?;
        if !owner_file.try_lock(LockKind::Flock).context("lock", &path)? {
            return Err(BackupError::Busy(staging));
        }
        let wal = below.unwrap_or_default();
        let data_dir = data_dir.to_owned();
        let has_log_named = false;
        let staging_dir = StagingDir {
            disk,
            data_dir,
            data_dir_exists: is_inside,
            staging,
            wal,
            external_wal: elsewhere,
            is_wal_renamed: has_log_named,
            owner_file,
        };
        match staging_dir.write_owner(metadata) {
            Ok(()) => Ok(staging_dir),
            Err(error) => {
                staging_dir.roll_back();
                Err(error)
            }
        }
    }

    /// Writes the note and creates the directories.
    fn write_owner(&self, metadata: Metadata) -> Result<(), BackupError> {
        let path = self.staging.join(OWNER_FILE);
        let wal_dir = self.external_wal.as_ref().map(|elsewhere| elsewhere.wal_dir.as_path());
        self.owner_file
            .write_at(0, owner_text(metadata, wal_dir).as_bytes())
            .context("write", &path)?;
        let snap = self.snap_dir();
        self.disk.create_dir_all(&snap).context("mkdir", &snap)
    }

    fn data(&self) -> PathBuf {
        self.staging.join(DATA_DIR)
    }

    /// Returns the directory for the db and the `.snap` file, which exists.
    pub(crate) fn snap_dir(&self) -> PathBuf {
        DataDir::new(&self.data()).snap
    }

    /// Returns the directory for the log, which does not exist yet. The parent directory exists.
    pub(crate) fn wal_dir(&self) -> Result<PathBuf, BackupError> {
        let path = match &self.external_wal {
            Some(elsewhere) => elsewhere.staging_wal(),
            None => self.data().join(&self.wal),
        };
        if let Some(above) = path.parent() {
            make_dir(self.disk, above)?;
        }
        Ok(path)
    }

    /// Makes everything durable and gives it its name, which is durable, too, when this function
    /// returns.
    pub(crate) fn rename_into_place(&mut self) -> Result<(), BackupError> {
        sync_tree(self.disk, &self.data())?;
        if let Some(elsewhere) = &self.external_wal {
            let wal_dir = &elsewhere.wal_dir;
            let building = &elsewhere.staging_wal();
            sync_tree(self.disk, building)?;
            let owner_file = self.staging.join(OWNER_FILE);
            self.owner_file.sync().context("sync", &owner_file)?;
            self.disk.sync_dir(&self.staging).context("sync", &self.staging)?;
            sync_parent(self.disk, &self.staging)?;
            elsewhere.rename_into_place(self.disk)?;
            self.is_wal_renamed = true;
            match elsewhere.exists {
                true => self.disk.sync_dir(wal_dir).context("sync", wal_dir)?,
                false => sync_parent(self.disk, wal_dir)?,
            }
        }
        let (from, to) = match self.data_dir_exists {
            true => (self.data().join(DataDir::MEMBER), self.data_dir.join(DataDir::MEMBER)),
            false => (self.data(), self.data_dir.clone()),
        };
        self.disk.rename(&from, &to).context("rename", &from)?;
        sync_parent(self.disk, &to)
    }

    /// Removes the staging directory, in which only the note is left after the rename. If that
    /// fails, the next run removes it.
    pub(crate) fn remove_staging(self) {
        let elsewhere = self.external_wal.iter().map(|elsewhere| &elsewhere.staging);
        for staging in elsewhere.chain([&self.staging]) {
            if self.disk.remove_dir_all(staging).is_ok() {
                // The removal need not be durable, either.
                let _ = sync_parent(self.disk, staging);
            }
        }
    }

    /// Removes everything after a failed restore, as far as the disk allows. The next run removes
    /// the rest.
    pub(crate) fn roll_back(self) {
        let StagingDir {
            disk,
            staging,
            data_dir,
            external_wal: elsewhere,
            data_dir_exists: is_inside,
            is_wal_renamed: has_log_named,
            ..
        } = &self;
        // After a failed sync, the directory may or may not have got its name.
        let named = if *is_inside { data_dir.join(DataDir::MEMBER) } else { data_dir.clone() };
        if !matches!(disk.metadata(&named), Ok(None)) {
            return;
        }
        if let Some(ExternalWal { wal_dir, exists: is_there, staging }) = elsewhere {
            if *has_log_named {
                let _ = match is_there {
                    true => remove_wal(*disk, wal_dir),
                    false => disk.remove_dir_all(wal_dir).context("remove", wal_dir),
                };
            }
            let _ = disk.remove_dir_all(staging);
        }
        let _ = disk.remove_dir_all(staging);
    }
}

/// Files that an interrupted run has left.
struct Leftovers {
    /// Staging directories.
    directories: Vec<PathBuf>,
    /// A log that got its name, and to which nothing was added.
    log: Option<PathBuf>,
}

impl Leftovers {
    fn find<'p>(
        disk: &dyn Disk,
        stagings: impl Iterator<Item = &'p PathBuf>,
        elsewhere: Option<&ExternalWal>,
        metadata: Metadata,
    ) -> Result<Leftovers, BackupError> {
        let mut left = Leftovers { directories: Vec::new(), log: None };
        for staging in stagings {
            if disk.metadata(staging).context("stat", staging)?.is_none() {
                continue;
            }
            let owner = read_owner(disk, staging)?;
            if let Some(ExternalWal { wal_dir, .. }) = elsewhere
                && owner == owner_text(metadata, Some(wal_dir))
                && log::is_untouched(disk, wal_dir, metadata)?
            {
                left.log = Some(wal_dir.clone());
            }
            left.directories.push(staging.clone());
        }
        for staging in elsewhere.into_iter().flat_map(ExternalWal::staging_dirs) {
            if disk.metadata(&staging).context("stat", &staging)?.is_some() {
                left.directories.push(staging);
            }
        }
        Ok(left)
    }

    /// Removes the files. The log goes first, because the note that names its owner must exist
    /// until then.
    fn remove(&self, disk: &dyn Disk) -> Result<(), BackupError> {
        if let Some(wal_dir) = &self.log {
            remove_wal(disk, wal_dir)?;
        }
        for path in self.directories.iter().rev() {
            disk.remove_dir_all(path).context("remove", path)?;
            sync_parent(disk, path)?;
        }
        Ok(())
    }
}

/// Refuses a data directory with data of a member, or of a v2 proxy, beside which no member starts.
fn check_no_member(disk: &dyn Disk, data_dir: &Path) -> Result<(), BackupError> {
    let taken = || BackupError::DataDirNotEmpty(data_dir.to_owned());
    let member = data_dir.join(DataDir::MEMBER);
    let proxy = data_dir.join(DataDir::PROXY);
    let is_there = |path: &Path| disk.metadata(path).map_err(|_| taken());
    let is_free = match is_there(&member)? {
        None => true,
        Some(found) => found.is_dir && disk.list(&member).map_err(|_| taken())?.is_empty(),
    };
    if is_free && is_there(&proxy)?.is_none() { Ok(()) } else { Err(taken()) }
}

/// Returns the text of the note in a staging directory, or an empty text without a note.
fn read_owner(disk: &dyn Disk, staging: &Path) -> Result<String, BackupError> {
    let path = staging.join(OWNER_FILE);
    if disk.metadata(&path).context("stat", &path)?.is_none() {
        return Ok(String::new());
    }
    let owner_file = disk.open(&path, OpenMode::ReadWrite).context("open", &path)?;
    if !owner_file.try_lock(LockKind::Flock).context("lock", &path)? {
        return Err(BackupError::Busy(staging.to_owned()));
    }
    /// Longer than any path.
    const OWNER_BYTES_MAX: usize = 16 << 10;
    let mut bytes = vec![0; OWNER_BYTES_MAX];
    let len = owner_file.read_at(0, &mut bytes).context("read", &path)?;
    Ok(String::from_utf8_lossy(&bytes[..len]).into_owned())
}

fn owner_text(metadata: Metadata, wal_dir: Option<&Path>) -> String {
    let wal_dir = wal_dir.map(|path| format!("wal-dir {}\n", path.display())).unwrap_or_default();
    let Metadata { member, cluster } = metadata;
    format!("a restore builds here\nmember {member}\ncluster {cluster}\n{wal_dir}end\n")
}

/// Appends [`STAGING_SUFFIX`] to the name of a path.
fn with_staging_suffix(path: &Path) -> Result<PathBuf, BackupError> {
    let Some(name) = path.file_name() else {
        // The root, or `..`: no directory can be built beside it, and it is not empty.
        return Err(BackupError::DataDirNotEmpty(path.to_owned()));
    };
    let mut name = name.to_owned();
    name.push(STAGING_SUFFIX);
    Ok(path.with_file_name(name))
}

/// Creates a directory and its missing parents, with durable names.
fn make_dir(disk: &dyn Disk, path: &Path) -> Result<(), BackupError> {
    let mut missing = Vec::new();
    for dir in path.ancestors().filter(|dir| !dir.as_os_str().is_empty()) {
        if disk.metadata(dir).context("stat", dir)?.is_some() {
            break;
        }
        missing.push(dir);
    }
    disk.create_dir_all(path).context("mkdir", path)?;
    for dir in missing.iter().rev() {
        sync_parent(disk, dir)?;
    }
    Ok(())
}

/// Makes the name of `path` durable, or its absence.
fn sync_parent(disk: &dyn Disk, path: &Path) -> Result<(), BackupError> {
    let above = path.parent().unwrap_or(Path::new("/"));
    let above = if above.as_os_str().is_empty() { Path::new(".") } else { above };
    disk.sync_dir(above).context("sync", above)
}

/// Makes all names in and below a directory durable.
fn sync_tree(disk: &dyn Disk, dir: &Path) -> Result<(), BackupError> {
    for name in disk.list(dir).context("list", dir)? {
        let path = dir.join(name);
        if disk.metadata(&path).context("stat", &path)?.is_some_and(|found| found.is_dir) {
            sync_tree(disk, &path)?;
        }
    }
    disk.sync_dir(dir).context("sync", dir)
}
