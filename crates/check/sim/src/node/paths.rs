//! The layout of the data directory, which is the same on every simulated node.

use std::path::PathBuf;

use mainstay_types::Index;

pub(super) const DATA_DIR: &str = "/m";

pub(super) fn wal_dir() -> PathBuf {
    PathBuf::from("/m/member/wal")
}

/// Returns the directory of the `.snap` files and the database.
pub(crate) fn snap_dir() -> PathBuf {
    PathBuf::from("/m/member/snap")
}

pub(super) fn db_path() -> PathBuf {
    snap_dir().join("db")
}

/// Returns the path of a database that was received with a snapshot.
pub(super) fn received_db_path(index: Index) -> PathBuf {
    mainstay_member_runtime::received_db_path(&snap_dir(), index)
}
