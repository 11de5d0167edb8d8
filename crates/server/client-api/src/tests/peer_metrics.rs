//! Tests for the `etcd_network_*` metrics about peers.

use std::sync::Arc;
use std::time::Duration;

use mainstay_member_runtime::peer_stats::NetworkStats;
use mainstay_types::MemberId;

use super::client::{HttpResponse, http_get, run};
use super::member::Setup;

#[test]
fn peer_metrics_include_only_series_with_activity() {
    let network_stats = Arc::new(NetworkStats::default());
    let peer = network_stats.for_peer(MemberId(0xb));
    peer.active.set(1);
    peer.sent_bytes.inc_by(100);
    peer.round_trip.observe(Duration::from_micros(150));

    // A snapshot transfer that is dropped before it finishes counts as a failure.
    drop(peer.snapshots_sent.begin_transfer());
    network_stats.for_peer(MemberId::NONE).snapshots_received.failures.inc();

    let server = Setup::default().start_customized(|server| server.with_network(network_stats));
    let HttpResponse { status, body: text, .. } = run(http_get(&server.address(), "/metrics"));

    assert_eq!(status, 200);
    for line in [
        "etcd_network_active_peers{Local=\"a\",Remote=\"b\"} 1\n",
        "etcd_network_peer_sent_bytes_total{To=\"b\"} 100\n",
        "etcd_network_peer_round_trip_time_seconds_count{To=\"b\"} 1\n",
        "etcd_network_snapshot_send_failures{To=\"b\"} 1\n",
        "etcd_network_snapshot_send_inflights_total{To=\"b\"} 0\n",
        "etcd_network_snapshot_receive_failures{From=\"UNKNOWN_SNAPSHOT_SENDER\"} 1\n",
    ] {
        assert!(text.contains(line), "{line} in\n{text}");
    }
    for name in ["peer_received_bytes", "disconnected_peers", "snapshot_send_success"] {
        assert!(!text.contains(name), "{name} in\n{text}");
    }
}
