//! What archiver and keeper need of their member.

use std::io;
use std::time::Duration;

use mainstay_raft::Entry;
use mainstay_types::{ClusterId, Index};
use mainstay_wal::WalError;

/// The state of a member after an entry.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Checkpoint {
    /// Index of the entry.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// Revision of the key space.
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// Milliseconds since 1970 at which the entry had been applied.
    #[prost(uint64, tag = "3")]
    pub time: u64,
    /// The state has every write that the cluster acknowledged before this time; 0 if unknown.
    #[prost(uint64, tag = "4")]
    pub complete_until: u64,
}

/// The flags of a member that concern its archive.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The member's cluster.
    pub cluster: ClusterId,
    /// Options of the state machine, which a replay needs too.
    pub machine: mainstay_apply::Options,
    /// `--archive-interval`.
    pub interval: Duration,
    /// `--archive-retention`. Zero keeps everything.
    pub retention: Duration,
}

/// A db as one read transaction sees it.
pub struct Database {
    /// The last entry that is in it.
    pub index: Index,
    /// Length in bytes.
    pub len: u64,
    /// Its bytes.
    pub bytes: Box<dyn io::Read>,
}

/// Reason why a member cannot serve its archive at the moment.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// The log cannot be read, or no longer has the entries.
    #[error(transparent)]
    Log(#[from] WalError),
    /// The member has no leader, is stopping, or has a CORRUPT alarm.
    #[error("the member is not ready: {0}")]
    Unavailable(Box<dyn std::error::Error + Send + Sync>),
}

/// A running member. Calls may block.
#[expect(clippy::missing_errors_doc, reason = "`MemberError` has the errors of all calls")]
pub trait Member: Send + Sync {
    /// Returns the newest checkpoint.
    fn applied(&self) -> Checkpoint;

    /// Returns checkpoints before the newest one that no call has returned yet, oldest first.
    fn take_checkpoints(&self) -> Vec<Checkpoint>;

    /// Returns applied entries from `from` to at most `to`, and stops after about `bytes`. Returns
    /// fewer, or none, while the log on the disk lags.
    fn entries(&self, from: Index, to: Index, bytes: usize) -> Result<Vec<Entry>, MemberError>;

    /// Waits until everything that is committed now has been applied.
    fn catch_up(&self) -> Result<(), MemberError>;

    /// Returns the db, with everything that is applied now.
    fn database(&self) -> Result<Database, MemberError>;

    /// Returns the number of members with a lower id, and the number of all members.
    fn rank(&self) -> (u32, u32);
}
