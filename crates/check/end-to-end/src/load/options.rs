//! The settings of a load. They shape its traffic, while the checker's rules are always the same.

use mainstay_client::{ClientCredentials, ClientOptions};

/// When a client sends its next request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    Burst,
    Background,
    Overlapping,
}

/// The settings of a [`Load`](super::Load).
#[derive(Clone, Debug)]
pub struct LoadOptions {
    /// Connection settings. The user must be able to read all keys, and to write those of the load.
    pub client: ClientOptions,
    /// The credentials for periodic compactions, which only root may request.
    pub root_credentials: Option<ClientCredentials>,
    pub(super) seed: u64,
    pub(super) pace: Pace,
    pub(super) initial_revision: i64,
    pub(super) writers_per_member: usize,
    pub(super) key_groups: u64,
    pub(super) padding_len_max: usize,
    pub(super) compacts_periodically: bool,
    /// Number of revisions by which periodic compaction lags behind the watchers.
    pub(super) compaction_lag: i64,
}

impl LoadOptions {
    /// Settings for [`Load::run_burst`](super::Load::run_burst) on a new member that nothing else
    /// writes to. Writers never pause, and stop at their first failure.
    pub fn bursts(seed: u64, writer_count: usize) -> LoadOptions {
        LoadOptions {
            client: crate::long_timeouts::options(),
            root_credentials: None,
            seed,
            pace: Pace::Burst,
            initial_revision: 1,
            writers_per_member: writer_count,
            key_groups: 3 * writer_count as u64,
            padding_len_max: 60_000,
            compacts_periodically: false,
            compaction_lag: 300,
        }
    }

    /// Settings for a load that runs throughout a test, on members that are at `initial_revision`.
    /// It runs slowly, except in soak tests and after [`Load::speed_up`](super::Load::speed_up).
    /// One watcher moves from member to member.
    pub fn background(seed: u64, initial_revision: i64, should_compact: bool) -> LoadOptions {
        LoadOptions {
            pace: Pace::Background,
            initial_revision,
            key_groups: 12,
            padding_len_max: 8_000,
            compacts_periodically: should_compact,
            ..LoadOptions::bursts(seed, 2)
        }
    }

    /// Settings for a new cluster whose members stall. A client waits only briefly for a response
    /// before it sends another request. Each member has its own watcher, which a compaction may
    /// overtake, and short leases that expire. The store is therefore never idle, and the load can
    /// be verified only once.
    pub fn overlapping(seed: u64) -> LoadOptions {
        LoadOptions {
            pace: Pace::Overlapping,
            key_groups: 1,
            padding_len_max: 0,
            compacts_periodically: true,
            compaction_lag: 50,
            ..LoadOptions::bursts(seed, 1)
        }
    }
}
