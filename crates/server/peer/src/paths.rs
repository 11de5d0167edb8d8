//! Paths that only Mainstay members answer. An upstream member answers 404 to unknown paths below
//! `/raft/`.

/// Returns the features for which etcd has no query ([`PeerCall::Features`]).
///
/// [`PeerCall::Features`]: mainstay_member_runtime::PeerCall::Features
pub(crate) const FEATURES_PATH: &str = "/raft/mainstay";

/// Returns the db, for a member that has lost its own.
pub(crate) const DB_PATH: &str = "/raft/mainstay/db";

/// Query of [`DB_PATH`] that requests only the head of the response.
pub(crate) const STATUS_QUERY: &str = "look";

/// Bytes of the checksum behind the db, in the response to [`DB_PATH`].
pub(crate) const CHECKSUM_BYTES: u64 = 32;

/// Returns the member's term, for a member that has lost the end of its log.
pub(crate) const TERM_PATH: &str = "/raft/mainstay/term";
