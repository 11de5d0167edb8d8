//! Settings of a member, and the policy for snapshots and for compaction of the log in memory.

use std::collections::BTreeMap;

use mainstay_raft::Config;
use mainstay_types::{Index, MemberId, limits};

/// Applied entries between two compactions of the log in memory (etcd 3.7).
const COMPACTION_STEP: u64 = 100;

/// The settings of a member. Ticks are heartbeat intervals.
#[derive(Clone, Debug)]
pub struct MemberConfig {
    /// Settings of raft.
    pub raft: Config,
    /// The index of the newest snapshot on disk.
    pub last_snapshot: Index,
    /// Applied entries between snapshots.
    pub snapshot_count: u64,
    /// Bytes of applied entries between snapshots. A start has to hold these entries in memory.
    pub snapshot_bytes: u64,
    /// Applied entries that are kept for slow followers.
    pub catchup_entries: u64,
    /// Most bytes of these entries in memory. Older ones are read from the log files.
    pub catchup_bytes: u64,
    /// Committed entries that may wait for apply before proposals are refused.
    pub apply_backlog_max: u64,
    /// Most bytes of proposals that may wait for a leader, or for room in the backlog.
    pub proposals_waiting_bytes: u64,
    /// How long a proposal waits for that.
    pub proposal_timeout_ticks: u64,
    /// How long a read may stay unconfirmed before it is repeated (etcd: 500 ms).
    pub read_retry_ticks: u64,
    /// How long the log is kept for the receiver of a snapshot, which needs the entries
    /// after it (etcd: 30 s).
    pub compaction_hold_ticks: u64,
    /// Added to read contexts on the wire. Should differ between starts, so that a response to an
    /// earlier run of this member confirms nothing.
    pub read_epoch: u64,
}

impl MemberConfig {
    /// Returns etcd's defaults, for ticks of 100 ms.
    pub fn new(id: MemberId) -> MemberConfig {
        MemberConfig {
            raft: Config {
                count_reading_voter: true,
                retry_elections_early: true,
                sync_change_commits: true,
                max_inflight_bytes: limits::RAFT_BACKLOG_BYTES_MAX,
                max_unapplied_bytes: limits::RAFT_BACKLOG_BYTES_MAX,
                ..Config::new(id)
            },
            last_snapshot: Index(0),
            snapshot_bytes: limits::SNAPSHOT_BYTES,
            snapshot_count: limits::SNAPSHOT_COUNT_DEFAULT,
            catchup_entries: limits::SNAPSHOT_CATCHUP_ENTRIES_DEFAULT,
            apply_backlog_max: limits::APPLY_BACKLOG_ENTRIES_MAX,
            proposals_waiting_bytes: 2 * limits::PROPOSAL_WINDOW_BYTES,
            catchup_bytes: limits::CATCHUP_BYTES_MAX,
            proposal_timeout_ticks: 70,
            read_retry_ticks: 5,
            compaction_hold_ticks: 300,
            read_epoch: 0,
        }
    }
}

/// Decides when to take snapshots and when to compact the log in memory.
#[derive(Debug)]
pub(crate) struct SnapshotPolicy {
    snapshot_count: u64,
    snapshot_bytes: u64,
    /// Bytes of the entries that were applied since the last snapshot was requested.
    bytes_since_snapshot: u64,
    catchup_entries: u64,
    hold_ticks: u64,
    last_snapshot: Index,
    /// Whether a snapshot was requested and not reported yet.
    taking: bool,
    last_compaction: Index,
    /// Snapshots on their way, by receiver. The log is not compacted until the receivers
    /// had time to ask for the entries after them. The value is the tick at which that time ends,
    /// once a snapshot is delivered.
    sending: BTreeMap<MemberId, Option<u64>>,
}

impl SnapshotPolicy {
    pub(crate) fn new(config: &MemberConfig, applied: Index, applied_bytes: u64) -> SnapshotPolicy {
        SnapshotPolicy {
            snapshot_bytes: config.snapshot_bytes,
            bytes_since_snapshot: applied_bytes,
            snapshot_count: config.snapshot_count,
            catchup_entries: config.catchup_entries,
            hold_ticks: config.compaction_hold_ticks,
            last_snapshot: config.last_snapshot,
            taking: false,
            last_compaction: applied,
            sending: BTreeMap::new(),
        }
    }

    /// Returns whether to take a snapshot now, after further entries of `bytes` were applied.
    pub(crate) fn wants_snapshot(&mut self, applied: Index, bytes: u64) -> bool {
        self.bytes_since_snapshot += bytes;
        let due = applied.0.saturating_sub(self.last_snapshot.0) > self.snapshot_count
            || self.bytes_since_snapshot > self.snapshot_bytes;
        let wants = due && !self.taking;
        if wants {
            (self.taking, self.bytes_since_snapshot) = (true, 0);
        }
        wants
    }

    pub(crate) fn snapshot_taken(&mut self, index: Index) {
        self.taking = false;
        self.last_snapshot = self.last_snapshot.max(index);
    }

    /// Records that a leader's snapshot has replaced the log.
    pub(crate) fn snapshot_installed(&mut self, index: Index) {
        self.last_snapshot = self.last_snapshot.max(index);
        self.last_compaction = self.last_compaction.max(index);
        self.bytes_since_snapshot = 0;
    }

    /// Returns the index up to which the log in memory is to be compacted now.
    pub(crate) fn wants_compaction(&mut self, applied: Index) -> Option<Index> {
        if applied.0 < self.last_compaction.0 + COMPACTION_STEP || !self.sending.is_empty() {
            return None;
        }
        self.last_compaction = applied;
        applied.0.checked_sub(self.catchup_entries).map(Index)
    }

    pub(crate) fn sending(&mut self, to: MemberId) {
        self.sending.insert(to, None);
    }

    pub(crate) fn sent(&mut self, to: MemberId, ok: bool, now: u64) {
        if ok {
            self.sending.insert(to, Some(now + self.hold_ticks));
        } else {
            self.sending.remove(&to);
        }
    }

    pub(crate) fn tick(&mut self, now: u64) {
        self.sending.retain(|_, until| until.is_none_or(|until| until > now));
    }
}
