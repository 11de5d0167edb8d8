//! The member's data directory. Each change is one rename, so a kill leaves the old or the new state.
//!
//! | entry | content |
//! | --- | --- |
//! | `member` | the member's log and db |
//! | `replaced-TIME` | the data directory of a former member, which only an administrator deletes |
//! | `staging` | a data directory that is being made, and has never served a client |
//! | `recover` | an administrator's request to recover the cluster |

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use mainstay_backend::{Backend, Bucket, OpenOptions, bolt, meta};
use mainstay_env_os::{OsDisk, sync_directory, sync_directory_if_supported};
use mainstay_operator_plan::supervisor::Volume;
use mainstay_types::{ClusterId, DataDir as Layout, MemberId};
use mainstay_wal::{Metadata, Wal, WalError};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tracing::warn;

use super::process::{run, tool};

const MEMBER: &str = Layout::MEMBER;
const REPLACED: &str = "replaced-";

pub(super) struct DataDir(PathBuf);

impl DataDir {
    pub(super) fn new(path: &Path) -> DataDir {
        DataDir(std::path::absolute(path).unwrap_or_else(|_| path.to_owned()))
    }

    fn named<T>(&self, result: io::Result<T>) -> Result<T> {
        result.with_context(|| self.0.display().to_string())
    }

    /// Returns whether there is a log. Without one, etcd would begin a member by its flags.
    pub(super) fn has_member(&self) -> Result<bool> {
        Ok(mainstay_wal::exists(&OsDisk, &Layout::new(&self.0).wal)?)
    }

    /// Returns the ids in the log.
    pub(super) fn owner(&self) -> Result<Metadata, WalError> {
        mainstay_wal::owner(&OsDisk, &self.wal())
    }

    pub(super) fn wal(&self) -> PathBuf {
        Layout::new(&self.0).wal
    }

    pub(super) fn snap(&self) -> PathBuf {
        Layout::new(&self.0).snap
    }

    pub(super) fn db(&self) -> PathBuf {
        Layout::new(&self.0).db
    }

    /// Returns the index of the last entry that the database has applied.
    pub(super) fn applied_index(&self) -> Result<u64> {
        let reader = bolt::Reader::open(&OsDisk, &self.db())?;
        let Some(value) = reader.get(Bucket::Meta.name(), meta::CONSISTENT_INDEX)? else {
            return Ok(0);
        };
        Ok(u64::from_be_bytes(value[..].try_into().context("consistent_index is damaged")?))
    }

    /// Returns what the directory holds while no member can run on it.
    pub(super) fn volume(&self) -> Result<Volume> {
        self.named(fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0))?;
        // The parent of a mount point may be on a read-only image.
        self.0.parent().map_or(Ok(()), |parent| self.named(sync_directory_if_supported(parent)))?;
        for entry in self.named(fs::read_dir(&self.0))? {
            let name = self.named(entry)?.file_name();
            if name == MEMBER || name.to_string_lossy().starts_with(REPLACED) {
                return Ok(Volume::Unusable);
            }
        }
        Ok(Volume::New)
    }

    fn new_replaced(&self) -> PathBuf {
        self.0.join(format!("{REPLACED}{}", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ")))
    }

    /// Moves the member's files, if there are any, out of the way.
    pub(super) fn set_aside(&self) -> Result<()> {
        if !self.named(self.0.join(MEMBER).try_exists())? {
            return Ok(());
        }
        let to = self.new_replaced();
        self.named(fs::create_dir(&to))?;
        if let Err(error) = fs::rename(self.0.join(MEMBER), to.join(MEMBER)) {
            // Each attempt would leave one more empty directory.
            let _ = fs::remove_dir(&to);
            return self.named(Err(error));
        }
        self.named(sync_directory(&to).and(sync_directory(&self.0)))?;
        log_former_data(&to);
        Ok(())
    }

    /// Returns an empty directory in which a member can be prepared.
    pub(super) fn staging(&self) -> Result<PathBuf> {
        let staging = self.0.join("staging");
        match fs::remove_dir_all(&staging) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => self.named(removed)?,
        }
        self.named(fs::DirBuilder::new().mode(0o700).create(&staging)).map(|()| staging)
    }

    /// Makes the member of a prepared data directory this one's. A former member is kept.
    pub(super) fn install(&self, prepared: &Path) -> Result<()> {
        if self.has_member()? {
            let other = self.new_replaced();
            self.named(fs::rename(prepared, &other))?;
            // After a power failure, the former member must not be in `staging`, which is deleted.
            self.named(sync_directory(&self.0))?;
            self.exchange_member(&other)?;
        } else {
            self.named(fs::rename(prepared.join(MEMBER), self.0.join(MEMBER)))?;
        }
        self.named(sync_directory(&self.0))?;
        self.named(fs::remove_dir_all(self.0.join("staging")))
    }

    /// Creates the empty db and log of a member that was just added. If etcd looked its id up by its peer
    /// URL, a lagging peer could name the former member, whose log is lost.
    pub(super) fn create_member(&self, cluster: ClusterId, member: MemberId) -> Result<()> {
        let staging = self.staging()?;
        let Layout { snap, db, wal, .. } = Layout::new(&staging);
        self.named(fs::DirBuilder::new().recursive(true).mode(0o700).create(&snap))?;
        Backend::open(Arc::new(OsDisk), &db, OpenOptions::default(), &mut |_, _, _| {})?;
        self.named(sync_directory(&snap))?;
        Wal::create(Arc::new(OsDisk), &wal, Metadata { member, cluster })?;
        self.install(&staging)
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn recovery_request(&self) -> PathBuf {
        self.0.join("recover")
    }

    /// Returns whether there was a request, which then counts only once.
    pub(super) fn take_recovery_request(&self) -> bool {
        fs::remove_file(self.recovery_request()).is_ok()
    }

    /// Makes the stopped member the only one of its cluster. Its old files are kept.
    pub(super) async fn recover(&self) -> Result<()> {
        let other = self.new_replaced();
        run(tool("etcdutl")?.args(["recover", "--apply", "--to"]).arg(&other).arg(&self.0)).await?;
        self.exchange_member(&other)
    }

    /// Swaps this directory's member with the member of `other`, atomically.
    fn exchange_member(&self, other: &Path) -> Result<()> {
        let old = self.0.join(MEMBER);
        let new = other.join(MEMBER);
        self.named(renameat_with(CWD, &old, CWD, &new, RenameFlags::EXCHANGE).map_err(Into::into))?;
        log_former_data(other);
        self.named(sync_directory(other).and(sync_directory(&self.0)))
    }
}

fn log_former_data(directory: &Path) {
    warn!(
        "the former data is in {}. Keep it until you have checked that the cluster has your data, \
         and have taken a backup",
        directory.display()
    );
}
