//! The member's data directory. Each change is a single rename, so it is atomic across crashes.
//!
//! | entry | content |
//! | --- | --- |
//! | `member` | the member's WAL and database |
//! | `replaced-TIME` | the data directory of a former member, which only an administrator deletes |
//! | `staging` | a data directory that is being prepared, and has never served a client |
//! | `create`, `join`, `recover` | an administrator's request, which is removed when it is read |

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use mainstay_backend::{Backend, BackendOptions, Bucket, bolt, meta};
use mainstay_cli::etcdutl::TERMS_PER_EPOCH;
use mainstay_env_os::{
    OsDisk, create_private_directory, sync_directory, sync_directory_if_supported,
};
use mainstay_operator_plan::supervisor::{ClusterHistory, SupervisorRequest, VolumeState};
use mainstay_types::{ClusterId, DataDir, MemberId};
use mainstay_wal::{SnapshotRecord, Wal, WalError, WalMetadata, WalReplay};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use tracing::warn;

use super::process::run_tool;

const MEMBER: &str = DataDir::MEMBER;
const STAGING: &str = "staging";
const REPLACED_PREFIX: &str = "replaced-";

/// The data directory of the supervised member.
pub(crate) struct SupervisedDataDir {
    path: PathBuf,
}

impl SupervisedDataDir {
    pub(crate) fn new(path: &Path) -> SupervisedDataDir {
        SupervisedDataDir { path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()) }
    }

    fn with_path_context<T>(&self, result: io::Result<T>) -> Result<T> {
        result.with_context(|| self.path.display().to_string())
    }

    /// Returns whether a WAL exists. Without one, etcd would create a new member from its flags.
    pub(crate) fn has_member(&self) -> Result<bool> {
        Ok(mainstay_wal::exists(&OsDisk, &DataDir::new(&self.path).wal)?)
    }

    /// Reads the member ID and cluster ID from the WAL.
    pub(crate) fn read_wal_metadata(&self) -> Result<WalMetadata, WalError> {
        mainstay_wal::read_owner(&OsDisk, &self.wal_dir())
    }

    pub(crate) fn wal_dir(&self) -> PathBuf {
        DataDir::new(&self.path).wal
    }

    pub(crate) fn snap_dir(&self) -> PathBuf {
        DataDir::new(&self.path).snap
    }

    pub(crate) fn db_path(&self) -> PathBuf {
        DataDir::new(&self.path).db
    }

    /// Reads the newest snapshot record in the WAL, and everything after it.
    pub(crate) fn read_log(&self) -> Result<(SnapshotRecord, WalReplay), WalError> {
        let wal_dir = self.wal_dir();
        let snapshot = mainstay_wal::valid_snapshots(&OsDisk, &wal_dir)?.pop().unwrap_or_default();
        let replay = mainstay_wal::read(&OsDisk, &wal_dir, &snapshot)?;
        Ok((snapshot, replay))
    }

    /// Returns the history of the member's data, or `None` if the WAL does not name its cluster.
    pub(super) fn read_history(&self) -> Option<ClusterHistory> {
        let cluster_id = self.read_wal_metadata().ok()?.cluster.0;
        // The current term says nothing about the data, because any message can raise it.
        let term = match self.read_log() {
            Ok((snapshot, replay)) => {
                replay.entries.last().map_or(snapshot.term, |entry| entry.term).0
            }
            Err(_) => self.read_db_number(meta::TERM).unwrap_or(0),
        };
        Some(ClusterHistory { cluster_id, epoch: term / TERMS_PER_EPOCH })
    }

    /// Returns the index of the last entry that the database has applied.
    pub(super) fn applied_index(&self) -> Result<u64> {
        self.read_db_number(meta::CONSISTENT_INDEX)
    }

    fn read_db_number(&self, key: &[u8]) -> Result<u64> {
        let reader = bolt::BoltReader::open(&OsDisk, &self.db_path())?;
        let Some(value) = reader.get(Bucket::Meta.name(), key)? else { return Ok(0) };
        Ok(u64::from_be_bytes(value[..].try_into().context("the metadata is damaged")?))
    }

    /// Creates the directory if necessary, and classifies it as new or as holding unusable data.
    /// Call this only if it has no WAL.
    pub(crate) fn classify_volume(&self) -> Result<VolumeState> {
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
    pub(crate) fn set_member_aside(&self) -> Result<()> {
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
    pub(crate) fn create_staging_dir(&self) -> Result<PathBuf> {
        let staging_dir = self.path.join(STAGING);
        self.remove_staging_dir()?;
        self.with_path_context(create_private_directory(&staging_dir))?;
        Ok(staging_dir)
    }

    pub(crate) fn remove_staging_dir(&self) -> Result<()> {
        match fs::remove_dir_all(self.path.join(STAGING)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => self.with_path_context(result),
        }
    }

    /// Moves the member in `prepared_dir` into this directory. An existing member is set aside.
    pub(crate) fn install_member(&self, prepared_dir: &Path) -> Result<()> {
        if self.has_member()? {
            let replaced_dir = self.new_replaced_path();
            self.with_path_context(fs::rename(prepared_dir, &replaced_dir))?;
            // Sync before the swap. Otherwise a power failure could leave the former member in
            // `staging`, which is deleted.
            self.with_path_context(sync_directory(&self.path))?;
            self.swap_member_dirs(&replaced_dir)?;
        } else {
            self.set_member_aside()?;
            self.with_path_context(fs::rename(prepared_dir.join(MEMBER), self.path.join(MEMBER)))?;
        }

        self.with_path_context(sync_directory(&self.path))?;
        self.remove_staging_dir()
    }

    /// Creates an empty database and WAL for a newly added member, so that it starts with this ID.
    /// Otherwise etcd would ask its peers for the ID, and a lagging peer could return the ID of
    /// this host's former member, whose log is lost.
    pub(crate) fn create_member(&self, cluster: ClusterId, member: MemberId) -> Result<()> {
        let staging_dir = self.create_staging_dir()?;
        let DataDir { snap, db, wal, .. } = DataDir::new(&staging_dir);
        self.with_path_context(fs::DirBuilder::new().recursive(true).mode(0o700).create(&snap))?;

        Backend::open(Arc::new(OsDisk), &db, BackendOptions::default(), &mut |_, _, _| {})?;
        self.with_path_context(sync_directory(&snap))?;
        Wal::create(Arc::new(OsDisk), &wal, WalMetadata { member, cluster })?;
        self.install_member(&staging_dir)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the data directory in which a new, restored or recovered member is prepared.
    pub(crate) fn staged(&self) -> SupervisedDataDir {
        SupervisedDataDir { path: self.path.join(STAGING).join("data") }
    }

    pub(crate) fn request_path(&self, request: SupervisorRequest) -> PathBuf {
        self.path.join(match request {
            SupervisorRequest::Create => "create",
            SupervisorRequest::Join => "join",
            SupervisorRequest::Recover => "recover",
        })
    }

    /// Removes all request files, and returns one of the requests.
    pub(super) fn take_request(&self) -> Option<SupervisorRequest> {
        use SupervisorRequest::{Create, Join, Recover};
        let mut taken_request = None;
        for request in [Create, Recover, Join] {
            if fs::remove_file(self.request_path(request)).is_ok() {
                taken_request = Some(request);
            }
        }
        taken_request
    }

    /// Stages a copy of the stopped member that forms a single-member cluster.
    pub(crate) async fn stage_recovery(&self, mut etcdutl: Command) -> Result<()> {
        self.create_staging_dir()?;
        etcdutl.args(["recover", "--apply", "--to"]).arg(self.staged().path).arg(&self.path);
        run_tool(&mut etcdutl).await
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

#[cfg(test)]
mod tests {
    use mainstay_raft::{Entry, EntryKind, HardState};
    use mainstay_testing::TestDirectory;
    use mainstay_types::{Index, Term};

    use super::*;

    #[test]
    fn history_ignores_term_that_member_only_heard_from_recovered_cluster() {
        let directory = TestDirectory::new("supervisor-history");
        let data_dir = SupervisedDataDir::new(directory.path());
        fs::create_dir_all(data_dir.snap_dir()).unwrap();
        let metadata = WalMetadata { member: MemberId(1), cluster: ClusterId(7) };
        let mut wal = Wal::create(Arc::new(OsDisk), &data_dir.wal_dir(), metadata).unwrap();

        let entry = Entry {
            term: Term(TERMS_PER_EPOCH),
            index: Index(1),
            kind: EntryKind::Normal,
            data: Default::default(),
        };
        let hard_state =
            HardState { term: Term(2 * TERMS_PER_EPOCH), vote: MemberId(0), commit: Index(1) };
        wal.save(Some(&hard_state), &[entry], true).unwrap();
        wal.close().unwrap();

        assert_eq!(data_dir.read_history(), Some(ClusterHistory { cluster_id: 7, epoch: 1 }));
    }
}
