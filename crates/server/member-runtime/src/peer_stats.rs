//! Per-peer network metrics for `/metrics` (`etcd_network_*`).
//!
//! The `peer` crate updates them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_types::MemberId;
use parking_lot::Mutex;

use mainstay_metrics::{Counter, Gauge, Histogram};

/// Network metrics for one peer.
#[derive(Debug)]
pub struct PeerStats {
    /// `etcd_network_active_peers`: 1 while the last attempt to connect or send succeeded.
    pub active: Gauge,
    /// `etcd_network_disconnected_peers_total`.
    pub disconnected: Counter,
    /// `etcd_network_peer_sent_bytes_total`.
    pub sent_bytes: Counter,
    /// `etcd_network_peer_received_bytes_total`.
    pub received_bytes: Counter,
    /// `etcd_network_peer_sent_failures_total`.
    pub sent_failures: Counter,
    /// `etcd_network_peer_received_failures_total`.
    pub received_failures: Counter,
    /// `etcd_network_peer_round_trip_time_seconds`.
    pub round_trip: Histogram,
    /// The `etcd_network_snapshot_send_*` metrics.
    pub snapshots_sent: SnapshotTransferStats,
    /// The `etcd_network_snapshot_receive_*` metrics.
    pub snapshots_received: SnapshotTransferStats,
}

/// Metrics for snapshot transfers in one direction.
#[derive(Debug)]
pub struct SnapshotTransferStats {
    /// Number of completed transfers (`*_success`).
    pub successes: Counter,
    /// Number of failed or cancelled transfers (`*_failures`).
    pub failures: Counter,
    /// Number of transfers in progress (`*_inflights_total`, a gauge despite its name).
    pub in_flight: Gauge,
    /// Duration of completed transfers (`*_total_duration_seconds`).
    pub duration: Histogram,
}

impl SnapshotTransferStats {
    /// Counts a transfer as in progress until the returned guard is dropped. The transfer
    /// counts as failed unless [`SnapshotTransferGuard::record_success`] is called.
    pub fn begin_transfer(&self) -> SnapshotTransferGuard<'_> {
        self.in_flight.inc();
        SnapshotTransferGuard { stats: self, has_succeeded: false }
    }
}

/// Tracks a snapshot transfer. Dropping the guard before completion records a failure.
#[derive(Debug)]
pub struct SnapshotTransferGuard<'a> {
    stats: &'a SnapshotTransferStats,
    has_succeeded: bool,
}

impl SnapshotTransferGuard<'_> {
    /// Records a successful transfer that took `elapsed`.
    pub fn record_success(mut self, elapsed: Duration) {
        self.has_succeeded = true;
        self.stats.successes.inc();
        self.stats.duration.observe(elapsed);
    }
}

impl Drop for SnapshotTransferGuard<'_> {
    fn drop(&mut self) {
        // Count the failure before lowering the gauge, so that a scrape never misses the transfer.
        if !self.has_succeeded {
            self.stats.failures.inc();
        }
        self.stats.in_flight.dec();
    }
}

impl Default for SnapshotTransferStats {
    fn default() -> SnapshotTransferStats {
        SnapshotTransferStats {
            successes: Counter::default(),
            failures: Counter::default(),
            in_flight: Gauge::default(),
            duration: Histogram::exponential(0.1, 2.0, 10),
        }
    }
}

impl Default for PeerStats {
    fn default() -> PeerStats {
        PeerStats {
            active: Gauge::default(),
            disconnected: Counter::default(),
            sent_bytes: Counter::default(),
            received_bytes: Counter::default(),
            sent_failures: Counter::default(),
            received_failures: Counter::default(),
            round_trip: Histogram::exponential(0.0001, 2.0, 16),
            snapshots_sent: SnapshotTransferStats::default(),
            snapshots_received: SnapshotTransferStats::default(),
        }
    }
}

/// Network metrics for all current peers.
#[derive(Debug, Default)]
pub struct NetworkStats {
    peers: Mutex<BTreeMap<MemberId, Arc<PeerStats>>>,
}

impl NetworkStats {
    /// Returns the metrics for `member`, creating them on first use.
    pub fn for_peer(&self, member: MemberId) -> Arc<PeerStats> {
        Arc::clone(self.peers.lock().entry(member).or_default())
    }

    /// Stops reporting the metrics for `member`.
    pub fn remove_peer(&self, member: MemberId) {
        self.peers.lock().remove(&member);
    }

    /// Returns the metrics of every peer, ordered by member ID.
    pub fn all_peers(&self) -> Vec<(MemberId, Arc<PeerStats>)> {
        let peers = self.peers.lock();
        peers.iter().map(|(member, stats)| (*member, Arc::clone(stats))).collect()
    }
}
