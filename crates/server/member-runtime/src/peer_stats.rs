//! Counters about other members, for `/metrics` (`etcd_network_*`).
//!
//! The `peer` crate updates them, and `metrics` shows them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstay_types::MemberId;
use parking_lot::Mutex;

use mainstay_metrics::{Counter, Gauge, Histogram};

/// Counters about one other member.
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
    /// `etcd_network_snapshot_send_success`, and so on.
    pub snapshots_sent: SnapshotStats,
    /// `etcd_network_snapshot_receive_success`, and so on.
    pub snapshots_received: SnapshotStats,
}

/// Counters of snapshots in one direction.
#[derive(Debug)]
pub struct SnapshotStats {
    /// `*_success`.
    pub done: Counter,
    /// `*_failures`.
    pub failed: Counter,
    /// `*_inflights_total` (a gauge despite its name).
    pub in_flight: Gauge,
    /// `*_total_duration_seconds`.
    pub duration: Histogram,
}

impl SnapshotStats {
    /// Counts a snapshot as in progress until the returned value is dropped. The snapshot has
    /// failed unless [`TransferGuard::done`] was called.
    pub fn begin(&self) -> TransferGuard<'_> {
        self.in_flight.inc();
        TransferGuard { stats: self, done: false }
    }
}

/// A snapshot in progress. Counts as failed if the transfer is cancelled and drops this value.
#[derive(Debug)]
pub struct TransferGuard<'a> {
    stats: &'a SnapshotStats,
    done: bool,
}

impl TransferGuard<'_> {
    /// Counts the snapshot as completed, `elapsed` after its start.
    pub fn done(mut self, elapsed: Duration) {
        self.done = true;
        self.stats.done.inc();
        self.stats.duration.observe(elapsed);
    }
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        // In this order, a reader of the metrics never misses the transfer.
        if !self.done {
            self.stats.failed.inc();
        }
        self.stats.in_flight.dec();
    }
}

impl Default for SnapshotStats {
    fn default() -> SnapshotStats {
        SnapshotStats {
            done: Counter::default(),
            failed: Counter::default(),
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
            snapshots_sent: SnapshotStats::default(),
            snapshots_received: SnapshotStats::default(),
        }
    }
}

/// Counters about all other members. Counters of removed members remain.
#[derive(Debug, Default)]
pub struct NetworkStats {
    peers: Mutex<BTreeMap<MemberId, Arc<PeerStats>>>,
}

impl NetworkStats {
    /// Returns the counters of `member`, which begin at zero.
    pub fn of(&self, member: MemberId) -> Arc<PeerStats> {
        Arc::clone(self.peers.lock().entry(member).or_default())
    }

    /// Returns all counters, ordered by member id.
    pub fn all(&self) -> Vec<(MemberId, Arc<PeerStats>)> {
        let peers = self.peers.lock();
        peers.iter().map(|(member, stats)| (*member, Arc::clone(stats))).collect()
    }
}
