//! The node's configuration, and its policy for taking snapshots and compacting the in-memory log.

use std::collections::BTreeMap;

use mainstay_raft::RaftConfig;
use mainstay_types::{Index, MemberId, limits};

/// Maximum number of applied entries between compactions of the in-memory log (etcd 3.7).
const COMPACTION_INTERVAL_ENTRIES: u64 = 100;

/// The configuration of a Raft node. A tick is one heartbeat interval.
#[derive(Clone, Debug, Hash)]
pub struct RaftNodeConfig {
    /// The configuration of the Raft algorithm itself.
    pub raft: RaftConfig,
    /// The index of the newest snapshot on disk.
    pub last_snapshot: Index,
    /// Number of applied entries between snapshots.
    pub snapshot_count: u64,
    /// Bytes of applied entries between snapshots. Startup must hold these entries in memory.
    pub snapshot_bytes: u64,
    /// Number of applied entries to retain for slow followers.
    pub catchup_entries: u64,
    /// Maximum bytes of applied entries kept in memory. Older entries are read from the WAL.
    pub catchup_bytes: u64,
    /// Maximum number of committed but unapplied entries before proposals have to wait.
    pub apply_backlog_max: u64,
    /// Maximum bytes of local proposals that are queued until Raft can accept them.
    pub proposals_waiting_bytes: u64,
    /// Returns whether the data of a proposal is maintenance. Configuration changes always are.
    pub is_maintenance: fn(&[u8]) -> bool,
    /// How long a proposal may stay queued before it is refused.
    pub proposal_timeout_ticks: u64,
    /// How long a read may stay unconfirmed before it is retried (etcd: 500 ms).
    pub read_retry_ticks: u64,
    /// How long log compaction is paused after sending a snapshot, because the receiver needs the
    /// entries that follow the snapshot (etcd: 30 s).
    pub compaction_pause_ticks: u64,
    /// Offset added to read contexts on the wire. It should change at every startup, so that a
    /// response meant for an earlier run of this member cannot confirm a read.
    pub read_epoch: u64,
}

impl RaftNodeConfig {
    /// Returns etcd's defaults, for ticks of 100 ms.
    pub fn new(id: MemberId) -> RaftNodeConfig {
        RaftNodeConfig {
            raft: RaftConfig {
                count_reader_in_quorum: true,
                retry_elections_early: true,
                sync_conf_change_commits: true,
                max_inflight_bytes: limits::RAFT_BACKLOG_BYTES_MAX,
                max_unapplied_bytes: limits::RAFT_BACKLOG_BYTES_MAX,
                ..RaftConfig::new(id)
            },
            last_snapshot: Index(0),
            snapshot_bytes: limits::SNAPSHOT_BYTES,
            snapshot_count: limits::SNAPSHOT_COUNT_DEFAULT,
            catchup_entries: limits::SNAPSHOT_CATCHUP_ENTRIES_DEFAULT,
            apply_backlog_max: limits::APPLY_BACKLOG_ENTRIES_MAX,
            proposals_waiting_bytes: 2 * limits::PROPOSAL_WINDOW_BYTES,
            catchup_bytes: limits::CATCHUP_BYTES_MAX,
            is_maintenance: |_| false,
            proposal_timeout_ticks: 70,
            read_retry_ticks: 5,
            compaction_pause_ticks: 300,
            read_epoch: 0,
        }
    }
}

/// Decides when to take snapshots and when to compact the in-memory log.
#[derive(Clone, Debug, Hash)]
pub(crate) struct SnapshotPolicy {
    snapshot_count: u64,
    snapshot_bytes: u64,
    /// Bytes of the entries that were applied since the last snapshot was requested.
    bytes_since_snapshot: u64,
    catchup_entries: u64,
    compaction_pause_ticks: u64,
    last_snapshot: Index,
    /// Whether a requested snapshot has not finished yet.
    is_taking_snapshot: bool,
    last_compaction: Index,
    /// Snapshot recipients, which block compaction until they have had time to fetch the entries
    /// after the snapshot. The value is the tick at which the pause ends, or `None` while the
    /// snapshot is still in flight.
    compaction_pauses: BTreeMap<MemberId, Option<u64>>,
}

impl SnapshotPolicy {
    pub(crate) fn new(
        config: &RaftNodeConfig,
        applied_index: Index,
        applied_bytes: u64,
    ) -> SnapshotPolicy {
        SnapshotPolicy {
            snapshot_bytes: config.snapshot_bytes,
            bytes_since_snapshot: applied_bytes,
            snapshot_count: config.snapshot_count,
            catchup_entries: config.catchup_entries,
            compaction_pause_ticks: config.compaction_pause_ticks,
            last_snapshot: config.last_snapshot,
            is_taking_snapshot: false,
            last_compaction: applied_index,
            compaction_pauses: BTreeMap::new(),
        }
    }

    pub(crate) fn set_snapshot_bytes(&mut self, bytes: u64) {
        self.snapshot_bytes = bytes;
    }

    /// Counts `bytes` of newly applied entries, and returns whether to start a snapshot now.
    pub(crate) fn poll_snapshot(&mut self, applied_index: Index, bytes: u64) -> bool {
        self.bytes_since_snapshot += bytes;

        let is_snapshot_due = applied_index.0.saturating_sub(self.last_snapshot.0)
            > self.snapshot_count
            || self.bytes_since_snapshot > self.snapshot_bytes;
        let should_snapshot = is_snapshot_due && !self.is_taking_snapshot;
        if should_snapshot {
            self.is_taking_snapshot = true;
            self.bytes_since_snapshot = 0;
        }
        should_snapshot
    }

    pub(crate) fn on_snapshot_taken(&mut self, index: Index) {
        self.is_taking_snapshot = false;
        self.last_snapshot = self.last_snapshot.max(index);
    }

    /// Records that a leader's snapshot has replaced the log.
    pub(crate) fn on_snapshot_installed(&mut self, index: Index) {
        self.last_snapshot = self.last_snapshot.max(index);
        self.last_compaction = self.last_compaction.max(index);
        self.bytes_since_snapshot = 0;
    }

    /// If compaction is due, records it as done and returns the index to compact up to.
    pub(crate) fn poll_compaction(&mut self, applied_index: Index) -> Option<Index> {
        // As in etcd, compactions are at least as frequent as snapshots.
        let interval_entries = COMPACTION_INTERVAL_ENTRIES.min(self.snapshot_count);
        if applied_index.0 < self.last_compaction.0 + interval_entries
            || !self.compaction_pauses.is_empty()
        {
            return None;
        }
        self.last_compaction = applied_index;
        applied_index.0.checked_sub(self.catchup_entries).map(Index)
    }

    pub(crate) fn on_snapshot_send_started(&mut self, follower: MemberId) {
        self.compaction_pauses.insert(follower, None);
    }

    pub(crate) fn on_snapshot_send_finished(
        &mut self,
        follower: MemberId,
        is_delivered: bool,
        now: u64,
    ) {
        if is_delivered {
            self.compaction_pauses.insert(follower, Some(now + self.compaction_pause_ticks));
        } else {
            self.compaction_pauses.remove(&follower);
        }
    }

    pub(crate) fn tick(&mut self, now: u64) {
        self.compaction_pauses.retain(|_, expiry| expiry.is_none_or(|expiry| expiry > now));
    }
}
