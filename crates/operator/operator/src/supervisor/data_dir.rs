//! The member's data directory. Each change is a single rename, so it is atomic across crashes.
//!
//! | entry | content |
//! | --- | --- |
//! | `member` | the member's WAL and database |
//! | `replaced-TIME` | the data directory of a former member, which only an administrator deletes |
//! | `staging` | a data directory that is being prepared, and has never served a client |
//! | `recover` | an administrator's request to recover the cluster |

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use mainstay_backend::{Backend, BackendOptions, Bucket, bolt, meta};
use mainstay_env_os::{OsDisk, sync_directory, sync_directory_if_supported};
use mainstay_operator_plan::supervisor::VolumeState;
use mainstay_types::{ClusterId, DataDir, MemberId};
use mainstay_wal::{Wal, WalError, WalMetadata};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tracing::warn;

use super::process::{run_tool, tool_command};

const MEMBER: &str = DataDir::MEMBER;
const REPLACED_PREFIX: &str = "replaced-";

/// The data directory of the supervised member.
pub(super) struct SupervisedDataDir {
    path: PathBuf,
}

impl SupervisedDataDir {
    pub(super) fn new(path: &Path) -> SupervisedDataDir {
        SupervisedDataDir { path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()) }
    }

    fn with_path_context<T>(&self, result: io::Result<T>) -> Result<T> {
        result.with_context(|| self.path.display().to_string())
    }

    /// Returns whether a WAL exists. Without one, etcd would create a new member from its flags.
    pub(super) fn has_member(&self) -> Result<bool> {
        Ok(mainstay_wal::exists(&OsDisk, &DataDir::new(&self.path).wal)?)
    }

    /// Reads the member ID and cluster ID from the WAL.
    pub(super) fn read_wal_metadata(&self) -> Result<WalMetadata, WalError> {
        mainstay_wal::read_owner(&OsDisk, &self.wal_dir())
    }

    pub(super) fn wal_dir(&self) -> PathBuf {
        DataDir::new(&self.path).wal
    }

    pub(super) fn snap_dir(&self) -> PathBuf {
        DataDir::new(&self.path).snap
    }

    pub(super) fn db_path(&self) -> PathBuf {
        DataDir::new(&self.path).db
    }

    /// Returns the index of the last entry that the database has applied.
    pub(super) fn applied_index(&self) -> Result<u64> {
        let reader = bolt::BoltReader::open(&OsDisk, &self.db_path())?;
        let Some(value) = reader.get(Bucket::Meta.name(), meta::CONSISTENT_INDEX)? else {
            return Ok(0);
        };
        Ok(u64::from_be_bytes(value[..].try_into().context("consistent_index is damaged")?))
    }

    /// Creates the directory if necessary, and classifies it as new or as holding unusable data.
    /// Call this only if it has no WAL.
    pub(super) fn classify_volume(&self) -> Result<VolumeState> {
        self.with_path_context(
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.path),
        )?;
        // The parent may be on a read-only container file system that does not support syncing.
        if let Some(parent) = self.path.parent() {
            self.with_path_context(sync_directory_if_supported(parent))?;
        }

        for entry in self.with_path_context(fs::read_dir(&self.path))? {
            let name = self.with_path_context(entry)?.file_name();
            if name == MEMBER || name.to_string_lossy().starts_with(REPLACED_PREFIX) {
                return Ok(VolumeState::Unusable);
            }
        }
        Ok(VolumeState::New)
    }

    fn new_replaced_path(&self) -> PathBuf {
        self.path.join(format!(
            "{REPLACED_PREFIX}{}",
            jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ")
        ))
    }

    /// Moves the member's files, if there are any, to a new `replaced-TIME` directory.
    pub(super) fn set_member_aside(&self) -> Result<()> {
        if !self.with_path_context(self.path.join(MEMBER).try_exists())? {
            return Ok(());
        }

        let replaced_dir = self.new_replaced_path();
        self.with_path_context(fs::create_dir(&replaced_dir))?;
        if let Err(error) = fs::rename(self.path.join(MEMBER), replaced_dir.join(MEMBER)) {
            // Otherwise every failed attempt would leave another empty directory.
            let _ = fs::remove_dir(&replaced_dir);
            return self.with_path_context(Err(error));
        }

        self.with_path_context(sync_directory(&replaced_dir).and(sync_directory(&self.path)))?;
        log_old_data_location(&replaced_dir);
        Ok(())
    }

    /// Creates an empty directory in which to prepare a member, deleting any earlier one.
    pub(super) fn create_staging_dir(&self) -> Result<PathBuf> {
        let staging_dir = self.path.join("staging");
        match fs::remove_dir_all(&staging_dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => self.with_path_context(result)?,
        }
        self.with_path_context(fs::DirBuilder::new().mode(0o700).create(&staging_dir))?;
        Ok(staging_dir)
    }

    /// Moves the member in `prepared_dir` into this directory. An existing member is set aside.
    pub(super) fn install_member(&self, prepared_dir: &Path) -> Result<()> {
        if self.has_member()? {
            let replaced_dir = self.new_replaced_path();
            self.with_path_context(fs::rename(prepared_dir, &replaced_dir))?;
            // Sync before the swap. Otherwise a power failure could leave the former member in
            // `staging`, which is deleted.
            self.with_path_context(sync_directory(&self.path))?;
            self.swap_member_dirs(&replaced_dir)?;
        } else {
            self.with_path_context(fs::rename(prepared_dir.join(MEMBER), self.path.join(MEMBER)))?;
        }

        self.with_path_context(sync_directory(&self.path))?;
        self.with_path_context(fs::remove_dir_all(self.path.join("staging")))
    }

    /// Creates an empty database and WAL for a newly added member, so that it starts with this ID.
    /// Otherwise etcd would ask its peers for the ID, and a lagging peer could return the ID of
    /// this host's former member, whose log is lost.
    pub(super) fn create_member(&self, cluster: ClusterId, member: MemberId) -> Result<()> {
        let staging_dir = self.create_staging_dir()?;
        let DataDir { snap, db, wal, .. } = DataDir::new(&staging_dir);
        self.with_path_context(fs::DirBuilder::new().recursive(true).mode(0o700).create(&snap))?;

        Backend::open(Arc::new(OsDisk), &db, BackendOptions::default(), &mut |_, _, _| {})?;
        self.with_path_context(sync_directory(&snap))?;
        Wal::create(Arc::new(OsDisk), &wal, WalMetadata { member, cluster })?;
        self.install_member(&staging_dir)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn recovery_request_path(&self) -> PathBuf {
        self.path.join("recover")
    }

    /// Removes the recovery request file, and returns whether it existed.
    pub(super) fn take_recovery_request(&self) -> bool {
        fs::remove_file(self.recovery_request_path()).is_ok()
    }

    /// Turns the stopped member into a single-member cluster. Its old files are kept.
    pub(super) async fn recover(&self) -> Result<()> {
        let replaced_dir = self.new_replaced_path();
        run_tool(
            tool_command("etcdutl")?
                .args(["recover", "--apply", "--to"])
                .arg(&replaced_dir)
                .arg(&self.path),
        )
        .await?;
        self.swap_member_dirs(&replaced_dir)
    }

    /// Swaps this directory's member with the member of `other_dir`, atomically.
    fn swap_member_dirs(&self, other_dir: &Path) -> Result<()> {
        let old_member_dir = self.path.join(MEMBER);
        let new_member_dir = other_dir.join(MEMBER);
        self.with_path_context(
            renameat_with(CWD, &old_member_dir, CWD, &new_member_dir, RenameFlags::EXCHANGE)
                .map_err(Into::into),
        )?;
        log_old_data_location(other_dir);
        self.with_path_context(sync_directory(other_dir).and(sync_directory(&self.path)))
    }
}

fn log_old_data_location(directory: &Path) {
    warn!(
        "the former data is in {}. Keep it until you have checked that the cluster has your data, \
         and have taken a backup",
        directory.display()
    );
}
