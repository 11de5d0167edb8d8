//! Makes a member's directory from a snapshot file.

use std::path::Path;
use std::sync::Arc;

use mainstay_env::Disk;
use mainstay_proto::etcdserverpb::AlarmType;
use mainstay_types::{DataDir, Revision, Version};
use mainstay_wal::{Metadata, WalOptions};

use crate::copy::copy_db;
use crate::db::{Rewrite, rewrite};
use crate::error::BackupError;
use crate::initial_members::InitialMembers;
use crate::log;
use crate::staging::StagingDir;

/// Source, target and settings of a restore.
#[derive(Clone, Copy, Debug)]
pub struct Restore<'a> {
    /// The snapshot file, or a copy of a db.
    pub snapshot: &'a Path,
    /// The directory to make. An existing one must not hold a member; its other files stay.
    pub data_dir: &'a Path,
    /// The directory for the log, or `None` for the usual one in the data directory. An existing
    /// one must not hold a log; its other files stay.
    pub wal_dir: Option<&'a Path>,
    /// The members of the new cluster, and which of them is restored.
    pub initial_members: &'a InitialMembers,
    /// Accept a file without a checksum, and do not verify an existing one.
    pub skip_hash_check: bool,
    /// By how much the revision rises; 0 for not at all. Everything below the new revision is
    /// compacted.
    pub bump_revision: u64,
    /// The revision rises at least to this one, in the same way; 0 for not at all.
    pub revision_min: i64,
    /// Remove the alarms, which are about members of the old cluster.
    pub drop_alarms: bool,
    /// The version of schema and cluster after the restore; `None` keeps both.
    pub target_version: Option<Version>,
    /// How the log is written.
    pub wal: WalOptions,
}

/// Progress of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The target can be restored to, and the db is being copied.
    Begun,
    /// The db was copied. Next, every page and row is verified, and the rows of the old cluster are
    /// replaced.
    Rewriting,
    /// The db is verified, and its rows are replaced.
    Rewritten(Restored),
    /// The log and the `.snap` file are written.
    Logged,
}

/// Summary of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The newest revision of the snapshot.
    pub latest: Revision,
    /// Rows of bucket `key` in the snapshot.
    pub rows: u64,
    /// The raised revision, if the restore raises it.
    pub bumped: Option<i64>,
    /// The version of the schema before.
    pub schema_before: Version,
    /// The version of the schema now.
    pub schema: Version,
    /// The type of the gravest alarm of the snapshot, which the restored member has too.
    pub alarm: Option<AlarmType>,
}

/// Makes a member's directory from a snapshot file. When this function returns, everything was
/// verified, is durable, and has its name. An interruption at any point leaves nothing that could
/// be taken for a member's directory.
///
/// # Errors
/// When the file is damaged, incomplete or not etcd's, a directory is in the way, or the disk
/// fails. Everything that was built is removed then.
pub fn restore(
    disk: &Arc<dyn Disk>,
    wanted: &Restore<'_>,
    on_event: &mut dyn FnMut(Event),
) -> Result<Restored, BackupError> {
    let metadata =
        Metadata { member: wanted.initial_members.me(), cluster: wanted.initial_members.cluster() };
    let mut staging_dir = StagingDir::prepare(&**disk, wanted.data_dir, wanted.wal_dir, metadata)?;
    match build(disk, wanted, &mut staging_dir, on_event) {
        Ok(restored) => {
            staging_dir.remove_staging();
            Ok(restored)
        }
        Err(error) => {
            staging_dir.roll_back();
            Err(error)
        }
    }
}

fn build(
    disk: &Arc<dyn Disk>,
    wanted: &Restore<'_>,
    staging_dir: &mut StagingDir<'_>,
    on_event: &mut dyn FnMut(Event),
) -> Result<Restored, BackupError> {
    let snap_dir = staging_dir.snap_dir();
    let db = DataDir::from_snap_dir(&snap_dir).db;
    on_event(Event::Begun);
    copy_db(&**disk, wanted.snapshot, &db, wanted.skip_hash_check)?;
    on_event(Event::Rewriting);
    let changes = Rewrite {
        members: wanted.initial_members.members(),
        bump_revision: wanted.bump_revision,
        revision_min: wanted.revision_min,
        drop_alarms: wanted.drop_alarms,
        target: wanted.target_version,
    };
    let restored = rewrite(&**disk, &db, &changes)?;
    on_event(Event::Rewritten(restored));
    log::write(disk, &staging_dir.wal_dir()?, &snap_dir, wanted.initial_members, wanted.wal)?;
    on_event(Event::Logged);
    staging_dir.rename_into_place()?;
    Ok(restored)
}
