//! A member's data directory. Each change is a single rename, so it is atomic across crashes.
//!
//! | Entry | Contents |
//! | --- | --- |
//! | `member` | The member's WAL and database |
//! | `replaced-TIME` | The data directory of a former member, which only an administrator deletes |
//! | `staging` | A data directory that is being prepared, and has never served a client |
//! | `staging.db` | The copy of a backup that is being restored |

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use mainstay_env_os::{OsDisk, create_private_directory, sync_directory};
use mainstay_snapshot_file::read_latest_revision;
use mainstay_types::{ClusterId, DataDir};
use mainstay_wal::{SnapshotRecord, WalError, WalMetadata, WalReplay};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};

use crate::files::{format_now, list_dir, none_if_not_found};

const MEMBER: &str = DataDir::MEMBER;
const STAGING: &str = "staging";
const REPLACED_PREFIX: &str = "replaced-";
/// What a new member needs besides its database: two WAL segments, and its reserve for a full disk.
const MEMBER_OVERHEAD_BYTES: u64 = 200_000_000;

/// The data directory of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberDir {
    path: PathBuf,
}

/// A former member whose data was set aside.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAsideMember {
    /// The name of its `replaced-TIME` directory.
    pub dir_name: String,
    /// The ID of its cluster.
    pub cluster_id: u64,
    /// Its own ID.
    pub member_id: u64,
}

impl SetAsideMember {
    /// Returns the lines for an error message that say how to return to each cluster's data.
    pub fn describe_all(members: &[SetAsideMember]) -> String {
        let mut members = members.to_vec();
        members.sort_by(|left, right| left.dir_name.cmp(&right.dir_name));
        let newest_dirs: BTreeMap<u64, String> =
            members.into_iter().map(|member| (member.cluster_id, member.dir_name)).collect();
        let describe = |(cluster_id, dir_name): (u64, String)| {
            let dir_name = dir_name.escape_debug();
            format!("\n  --undo={} returns to the data in {dir_name}", ClusterId(cluster_id))
        };
        newest_dirs.into_iter().map(describe).collect()
    }
}

impl MemberDir {
    /// Refers to the directory at `path`, which need not exist.
    pub fn new(path: &Path) -> MemberDir {
        MemberDir { path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()) }
    }

    /// Returns the absolute path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the paths inside the directory.
    pub fn layout(&self) -> DataDir {
        DataDir::new(&self.path)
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
            if name == MEMBER || name.to_string_lossy().starts_with(REPLACED_PREFIX) {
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

    /// Returns the data directory in which a new, restored or recovered member is prepared.
    pub fn staged(&self) -> MemberDir {
        MemberDir { path: self.path.join(STAGING).join("data") }
    }

    /// Returns where the copy of a backup is kept until it has been restored.
    pub fn staged_backup_path(&self) -> PathBuf {
        self.path.join("staging.db")
    }

    /// Creates an empty directory in which to prepare a member, deleting any earlier one.
    pub fn create_staging_dir(&self) -> Result<PathBuf> {
        let staging_dir = self.path.join(STAGING);
        self.with_path_context(none_if_not_found(fs::remove_dir_all(&staging_dir)))?;
        self.with_path_context(create_private_directory(&staging_dir))?;
        Ok(staging_dir)
    }

    pub(crate) fn has_staging_dir(&self) -> bool {
        self.path.join(STAGING).exists()
    }

    /// Deletes the staging directory and the copy of a backup.
    pub fn clear_staging(&self) -> Result<()> {
        self.with_path_context(none_if_not_found(fs::remove_dir_all(self.path.join(STAGING))))?;
        self.with_path_context(none_if_not_found(fs::remove_file(self.staged_backup_path())))?;
        Ok(())
    }

    /// Gives the staged files to the owner of the old member. If that is missing or belongs to root,
    /// as after a manual restore, they go to the owner of this directory.
    pub(crate) fn give_staged_member_to_owner(&self) -> Result<()> {
        let member_owner = fs::metadata(self.path.join(MEMBER)).ok();
        let owner = match member_owner.filter(|owner| owner.uid() != 0) {
            Some(owner) => owner,
            None => self.with_path_context(fs::metadata(&self.path))?,
        };
        let mut pending_paths = vec![self.staged().path];
        while let Some(path) = pending_paths.pop() {
            if self.with_path_context(fs::symlink_metadata(&path))?.is_dir() {
                pending_paths.extend(list_dir(&path).into_iter().map(|(_, path)| path));
            }
            self.with_path_context(lchown(&path, Some(owner.uid()), Some(owner.gid())))?;
        }
        Ok(())
    }

    fn new_replaced_path(&self) -> PathBuf {
        loop {
            let path = self.path.join(format!("{REPLACED_PREFIX}{}", format_now()));
            if !path.exists() {
                return path;
            }
        }
    }

    /// Moves the member's files to a new `replaced-TIME` directory, which it returns. Returns `None`
    /// if there are none.
    pub fn set_member_aside(&self) -> Result<Option<PathBuf>> {
        if !self.with_path_context(self.path.join(MEMBER).try_exists())? {
            return Ok(None);
        }

        let replaced_dir = self.new_replaced_path();
        self.with_path_context(create_private_directory(&replaced_dir))?;
        if let Err(error) = fs::rename(self.path.join(MEMBER), replaced_dir.join(MEMBER)) {
            // Otherwise every failed attempt would leave another empty directory.
            let _ = fs::remove_dir(&replaced_dir);
            return self.with_path_context(Err(error));
        }

        self.with_path_context(sync_directory(&replaced_dir).and(sync_directory(&self.path)))?;
        Ok(Some(replaced_dir))
    }

    /// Moves the member in `source_dir` into this directory, and clears the staging directory.
    /// Returns where the former member was set aside, if there was one.
    ///
    /// The two are exchanged atomically, because an unsupervised etcd that finds no member after a
    /// power failure would create an empty cluster.
    pub fn install_member(&self, source_dir: &Path) -> Result<Option<PathBuf>> {
        let member_dir = self.path.join(MEMBER);
        let mut source_dir = source_dir.to_owned();
        let mut is_exchanged = false;
        if self.has_member()? {
            let replaced_dir = self.new_replaced_path();
            self.with_path_context(fs::rename(&source_dir, &replaced_dir))?;
            source_dir = replaced_dir;
            // Sync before the exchange. Otherwise a power failure could leave the former member in
            // `staging`, which is deleted.
            self.with_path_context(sync_directory(&self.path))?;
            let source = source_dir.join(MEMBER);
            is_exchanged = match renameat_with(CWD, &member_dir, CWD, source, RenameFlags::EXCHANGE)
            {
                // NFS and older versions of ZFS cannot exchange directories.
                Err(rustix::io::Errno::INVAL) => false,
                result => self.with_path_context(result.map_err(Into::into)).map(|()| true)?,
            };
        }

        let replaced_dir = if is_exchanged {
            self.with_path_context(sync_directory(&source_dir))?;
            Some(source_dir)
        } else {
            let replaced_dir = self.set_member_aside()?;
            self.with_path_context(fs::rename(source_dir.join(MEMBER), &member_dir))?;
            // The directory stays if it has other files.
            let _ = fs::remove_dir(&source_dir);
            replaced_dir
        };
        self.with_path_context(sync_directory(&self.path))?;
        self.clear_staging()?;
        Ok(replaced_dir)
    }

    /// Lists the former members whose logs are readable, oldest first.
    pub fn list_set_aside(&self) -> Vec<SetAsideMember> {
        let identify = |(dir_name, path): (String, PathBuf)| {
            let owner = MemberDir { path }.read_wal_metadata().ok()?;
            Some(SetAsideMember {
                dir_name,
                cluster_id: owner.cluster.0,
                member_id: owner.member.0,
            })
        };
        let entries = list_dir(&self.path).into_iter();
        entries.filter(|(name, _)| name.starts_with(REPLACED_PREFIX)).filter_map(identify).collect()
    }

    /// Returns the directory with this host's latest member of a cluster, in place or set aside.
    pub fn find_member(&self, cluster_id: u64) -> Result<MemberDir> {
        let set_aside = self.list_set_aside().into_iter();
        let mut copies: Vec<MemberDir> =
            set_aside.map(|member| MemberDir { path: self.path.join(member.dir_name) }).collect();
        copies.push(self.clone());
        copies.retain(|copy| copy.cluster_id() == Some(cluster_id));
        let mut latest = copies.pop().with_context(|| {
            format!("{} has no data of cluster {}", self.path.display(), ClusterId(cluster_id))
        })?;

        // An etcd that finds no data creates an empty member with the same IDs as before.
        for copy in copies {
            if copy.is_ahead_of(&latest) {
                latest = copy;
            }
        }
        Ok(latest)
    }

    /// Returns whether both directories have the same member, and this one has a higher revision.
    fn is_ahead_of(&self, other: &MemberDir) -> bool {
        let read = |dir: &MemberDir| {
            let member_id = dir.read_wal_metadata().ok()?.member;
            Some((member_id, read_latest_revision(&OsDisk, &dir.db_path()).ok()?))
        };
        read(self).zip(read(other)).is_some_and(|((id, revision), (other_id, other_revision))| {
            id == other_id && revision > other_revision
        })
    }

    /// Puts this host's latest member of a cluster in place, and sets any other one aside.
    pub fn put_back(&self, cluster_id: u64) -> Result<()> {
        let source = self.find_member(cluster_id)?;
        if source != *self {
            self.install_member(&source.path)?;
        }
        Ok(())
    }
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
