//! Metrics that the member's threads record, for `/metrics`.
//!
//! Frequently updated values are atomics, so recording them takes no lock. The metric names match
//! etcd 3.7.1, where some gauges end in `_total` and some counters do not. The doc comment of
//! each declared metric is also its `# HELP` text.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use mainstay_apply::{ApplyError, ApplyOp, ApplyReply, LeaseChange};
use mainstay_metrics::{Counter, Histogram};
use mainstay_mvcc::MvccOpCounts;
use mainstay_types::limits::METRIC_REASONS_MAX;
use parking_lot::Mutex;

use crate::options::RuntimeOptions;

/// Counts of rare events, by reason.
#[derive(Debug, Default)]
pub struct ReasonCounts(Mutex<BTreeMap<String, u64>>);

impl ReasonCounts {
    /// Increments the count for `reason`. Once there are [`METRIC_REASONS_MAX`] distinct
    /// reasons, new ones are counted as `other`.
    pub fn inc(&self, reason: &str) {
        let mut counts = self.0.lock();
        let has_own_label = counts.contains_key(reason) || counts.len() < METRIC_REASONS_MAX;
        let reason = if has_own_label { reason } else { "other" };
        *counts.entry(reason.to_owned()).or_default() += 1;
    }

    /// Returns the counts so far, by reason.
    pub fn get(&self) -> Vec<(String, u64)> {
        self.0.lock().iter().map(|(reason, count)| (reason.clone(), *count)).collect()
    }
}

/// Duration of applying one kind of request.
#[derive(Debug)]
pub struct ApplyStats {
    /// Durations of successful requests (a compacted revision counts as success, as in etcd).
    pub success: Histogram,
    /// Durations of failed requests.
    pub failure: Histogram,
}

impl Default for ApplyStats {
    fn default() -> ApplyStats {
        let new_histogram = || Histogram::exponential(1e-4, 2.0, 20);
        ApplyStats { success: new_histogram(), failure: new_histogram() }
    }
}

/// Threads that have pending work but have made no progress for several seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StuckThreads {
    /// The thread names, as listed in docs/reference/threads.md.
    pub names: Vec<String>,
    /// Whether any thread has been stuck for a minute, which makes liveness probes fail.
    pub fails_liveness: bool,
}

mainstay_metrics::declare! {
    /// All metrics recorded by the member's threads.
    #[derive(Debug)]
    pub struct Stats {
        /// How long syncs of the WAL took.
        wal_fsync: Histogram(0.001, 2.0, 14) = "etcd_disk_wal_fsync_duration_seconds",
        /// How long writes to the WAL took.
        wal_write: Histogram(0.001, 2.0, 14) = "etcd_disk_wal_write_duration_seconds",
        /// Bytes written to the WAL.
        wal_write_bytes: Gauge = "etcd_disk_wal_write_bytes_total",
        /// How long commits of the backend took.
        backend_commit: Histogram(0.001, 2.0, 14) = "etcd_disk_backend_commit_duration_seconds",
        /// How long defragmentations took.
        backend_defrag: Histogram(0.1, 2.0, 13) = "etcd_disk_backend_defrag_duration_seconds",
        /// How long snapshots of the backend took.
        backend_snapshot: Histogram(0.01, 2.0, 17) = "etcd_disk_backend_snapshot_duration_seconds",
        /// 1 while a defragmentation is running.
        defrag_inflight: Gauge = "etcd_disk_defrag_inflight",
        /// How long syncs of .snap files took.
        snap_fsync: Histogram(0.001, 2.0, 14) = "etcd_snap_fsync_duration_seconds",
        /// How long saving .snap files took.
        snap_save: Histogram(0.001, 2.0, 14) = "etcd_debugging_snap_save_total_duration_seconds",
        /// Time taken to receive and store a database from the leader.
        snap_db_save: Histogram(0.1, 2.0, 10) = "etcd_snap_db_save_total_duration_seconds",
        /// Time taken to sync a database received from the leader.
        snap_db_fsync: Histogram(0.001, 2.0, 14) = "etcd_snap_db_fsync_duration_seconds",
        /// 1 while a leader's snapshot is being installed.
        snapshots_applying: Gauge = "etcd_server_snapshot_apply_in_progress_total",
        /// Learners promoted while this member was the leader.
        learners_promoted: Counter = "etcd_server_learner_promote_successes",
        /// Entries that took longer than --warning-apply-duration.
        slow_apply: Counter = "etcd_server_slow_apply_total",
        /// Read rounds that took too long.
        slow_read_indexes: Counter = "etcd_server_slow_read_indexes_total",
        /// Read rounds that failed.
        read_indexes_failed: Counter = "etcd_server_read_indexes_failed_total",
        /// Heartbeats that a leader sent late.
        heartbeat_failures: Counter = "etcd_server_heartbeat_send_failures_total",
        /// Total number of distinct database pages found to be damaged.
        damaged_pages: Counter = "mainstay_db_damaged_pages_total",
        /// Total number of database pages verified against their checksums in the background.
        scrubbed_pages: Counter = "mainstay_db_scrubbed_pages_total",
        /// Bytes of the log entries that this member has not applied yet.
        unapplied_bytes: Gauge = "mainstay_raft_unapplied_bytes",
        /// Total number of scrubs of the whole database.
        scrub_passes: Counter = "mainstay_db_scrubs_total",
        /// Unix time at which the last scrub of the database finished; 0 before the first.
        scrub_ended: Gauge = "mainstay_db_scrub_last_end_seconds",
        /// Total number of damaged or outdated databases replaced from another member at startup.
        refetched_dbs: Counter = "mainstay_databases_refetched_total",
        /// Total number of times a damaged log was restarted at startup.
        restarted_logs: Counter = "mainstay_logs_restarted_total",
        /// Keys put.
        puts: Counter = "etcd_mvcc_put_total",
        /// Keys deleted.
        deletes: Counter = "etcd_mvcc_delete_total",
        /// Transactions of more than one operation.
        txns: Counter = "etcd_mvcc_txn_total",
        /// Reads of a range.
        ranges: Counter = "etcd_mvcc_range_total",
        /// How long hashing the db took.
        hash: Histogram(0.01, 2.0, 15) = "etcd_mvcc_hash_duration_seconds",
        /// How long hashing the key space took.
        hash_rev: Histogram(0.01, 2.0, 15) = "etcd_mvcc_hash_rev_duration_seconds",
        /// Events sent.
        events: Counter = "etcd_debugging_mvcc_events_total",
        /// Watch streams.
        watch_streams: Gauge = "etcd_debugging_mvcc_watch_stream_total",
        /// Watchers.
        watchers: Gauge = "etcd_debugging_mvcc_watcher_total",
        /// Watchers that are catching up on past events.
        slow_watchers: Gauge = "etcd_debugging_mvcc_slow_watcher_total",
        /// Events that wait to be sent.
        pending_events: Gauge = "etcd_debugging_mvcc_pending_events_total",
        /// How long sending events to a watcher took.
        watch_send: Histogram(0.001, 2.0, 14) = "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds",
        /// Time taken to send events to a watcher, per event.
        watch_send_per_event: Histogram(0.001, 2.0, 14) = "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds",
        /// Time taken to send the confirmation of a created or canceled watcher.
        watch_send_control: Histogram(0.001, 2.0, 14) = "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds",
        /// How long sending a progress notification took.
        watch_send_progress: Histogram(0.001, 2.0, 14) = "etcd_debugging_server_watch_send_loop_progress_duration_seconds",
        /// Bytes of keys and values put.
        put_bytes: Gauge = "etcd_debugging_mvcc_total_put_size_in_bytes",
        /// Time taken by one batch of a compaction.
        compaction_pause_ms: Histogram(1.0, 2.0, 13) = "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        /// How long compactions held the index.
        index_compaction_pause_ms: Histogram(0.5, 2.0, 14) = "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
        /// How long compactions took.
        compaction_total_ms: Histogram(100.0, 2.0, 14) = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        /// When the last compaction ended, in unix seconds.
        compaction_last: Gauge = "etcd_debugging_mvcc_db_compaction_last",
        /// Revisions removed by compactions.
        compaction_keys: Counter = "etcd_debugging_mvcc_db_compaction_keys_total",
        /// Leases granted.
        leases_granted: Counter = "etcd_debugging_lease_granted_total",
        /// Leases revoked.
        leases_revoked: Counter = "etcd_debugging_lease_revoked_total",
        /// Leases renewed.
        leases_renewed: Counter = "etcd_debugging_lease_renewed_total",
        /// Leases expired.
        leases_expired: Counter = "etcd_debugging_server_lease_expired_total",
        /// TTLs granted, in seconds.
        lease_ttl: Histogram(1.0, 2.0, 24) = "etcd_debugging_lease_ttl_total",
    }
    others {
        /// `etcd_server_leader_changes_seen_total`.
        pub(crate) leader_changes: Counter,
        /// `etcd_server_proposals_failed_total`.
        pub(crate) proposals_failed: Counter,
        /// When a read last timed out, in seconds on the member's clock.
        last_read_timeout_secs: AtomicU64,
        /// `etcd_server_learner_promote_failures`, by reason.
        pub learners_not_promoted: ReasonCounts,
        /// `etcd_server_apply_duration_seconds`, indexed by [`ApplyOp`].
        pub apply: [ApplyStats; ApplyOp::ALL.len()],
        /// The watchdog's latest result, for `mainstay_stuck_threads` and the health endpoints.
        pub stuck: ArcSwap<StuckThreads>,
        /// Pauses of the whole process, as measured by the watchdog.
        pub(crate) process_pauses: crate::delays::ProcessPauses,
        /// Delays caused by slow WAL writes.
        pub log_delays: crate::delays::DelayHistory,
        /// Delays caused by entries that were slow to apply.
        pub apply_delays: crate::delays::DelayHistory,
        /// Receives the member's events.
        pub cluster_events: mainstay_events::EventSink,
        /// `mainstay_archive_*`, if the member has an archive.
        pub archive: Option<std::sync::Arc<crate::archive::ArchiveLink>>,
    }
}

impl Stats {
    pub(crate) fn new(options: &RuntimeOptions) -> Stats {
        Stats {
            archive: options.archive.clone(),
            cluster_events: options.events.clone(),
            ..Stats::default()
        }
    }

    /// Counts a linearizable read that timed out. Returns whether it is the first in this second.
    pub(crate) fn record_read_timeout(&self, now: Duration) -> bool {
        self.slow_read_indexes.inc();
        self.last_read_timeout_secs.swap(now.as_secs(), Ordering::Relaxed) != now.as_secs()
    }

    /// Records the metrics for an entry that took `elapsed` to apply.
    pub(crate) fn record_applied(
        &self,
        op: Option<ApplyOp>,
        outcome: &Result<ApplyReply, ApplyError>,
        counts: MvccOpCounts,
        lease_changes: &[LeaseChange],
        elapsed: Duration,
    ) {
        let Some(op) = op else { return };

        let op_stats = &self.apply[op as usize];
        // A `Compacted` error counts as a success (etcd, `dispatch`).
        let is_success = matches!(outcome, Ok(_) | Err(ApplyError::Compacted));
        let histogram = if is_success { &op_stats.success } else { &op_stats.failure };
        histogram.observe(elapsed);

        self.record_counts(counts);
        for change in lease_changes {
            match change {
                LeaseChange::Granted(lease) => {
                    self.leases_granted.inc();
                    self.lease_ttl.observe_value(lease.ttl as f64);
                }
                LeaseChange::Revoked(_) => {
                    self.leases_revoked.inc();
                }
                LeaseChange::Checkpointed(..) => {}
            }
        }
    }

    /// Records the key-value operations that a transaction performed.
    fn record_counts(&self, counts: MvccOpCounts) {
        let MvccOpCounts { ranges, puts, deletes, put_bytes, txns } = counts;
        for (counter, count) in [
            (&self.ranges, ranges),
            (&self.puts, puts),
            (&self.deletes, deletes),
            (&self.txns, txns),
        ] {
            if count > 0 {
                counter.inc_by(count);
            }
        }

        if put_bytes > 0 {
            self.put_bytes.inc_by(i64::try_from(put_bytes).unwrap_or(i64::MAX));
        }
    }
}
