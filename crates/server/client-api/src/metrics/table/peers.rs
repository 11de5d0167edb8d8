//! The `etcd_network_*` metrics about other members.

use std::sync::Arc;

use mainstay_member_runtime::peer_stats::{NetworkStats, PeerStats, SnapshotTransferStats};
use mainstay_metrics::{Histogram, MetricSample, MetricsTable, Type};
use mainstay_types::MemberId;

use crate::local_member::LocalMember;

type Peers = [(MemberId, Arc<PeerStats>)];

/// Adds the metric families about other members. Without peers, the families stay empty.
pub(super) fn report_peers(table: &mut MetricsTable, member: &LocalMember, network: &NetworkStats) {
    let local_id = member.identity().member;
    let peers = network.all_peers();
    let link_labels = |remote_id: MemberId| {
        vec![("Local", local_id.to_string()), ("Remote", remote_id.to_string())]
    };

    let membership = member.membership();
    let known_peers =
        membership.members().map(|member| MetricSample::Value(link_labels(member.id), 1.0));
    let help = "Known members, including this one.";
    table.add(Type::Gauge, "etcd_network_known_peers", help, known_peers.collect());

    // Peers that have never been connected are omitted.
    let active_peers = peers
        .iter()
        .filter(|(_, stats)| stats.active.get() > 0 || stats.disconnected.get() > 0)
        .map(|(id, stats)| MetricSample::Value(link_labels(*id), stats.active.get() as f64));
    let help = "Peers with an active connection.";
    table.add(Type::Gauge, "etcd_network_active_peers", help, active_peers.collect());

    let disconnections = peers
        .iter()
        .filter(|(_, stats)| stats.disconnected.get() > 0)
        .map(|(id, stats)| MetricSample::Value(link_labels(*id), stats.disconnected.get() as f64));
    let help = "Total number of peer disconnections.";
    table.add(
        Type::Counter,
        "etcd_network_disconnected_peers_total",
        help,
        disconnections.collect(),
    );

    report_traffic(table, &peers);
    report_snapshots(
        table,
        &peers,
        "To",
        |stats| &stats.snapshots_sent,
        &SnapshotMetricNames {
            successes: "etcd_network_snapshot_send_success",
            failures: "etcd_network_snapshot_send_failures",
            in_flight: "etcd_network_snapshot_send_inflights_total",
            duration: "etcd_network_snapshot_send_total_duration_seconds",
        },
    );
    report_snapshots(
        table,
        &peers,
        "From",
        |stats| &stats.snapshots_received,
        &SnapshotMetricNames {
            successes: "etcd_network_snapshot_receive_success",
            failures: "etcd_network_snapshot_receive_failures",
            in_flight: "etcd_network_snapshot_receive_inflights_total",
            duration: "etcd_network_snapshot_receive_total_duration_seconds",
        },
    );
}

fn report_traffic(table: &mut MetricsTable, peers: &Peers) {
    table.add(
        Type::Counter,
        "etcd_network_peer_sent_bytes_total",
        "Bytes sent to peers.",
        counter_samples(peers, "To", |stats| stats.sent_bytes.get()),
    );
    table.add(
        Type::Counter,
        "etcd_network_peer_received_bytes_total",
        "Bytes received from peers.",
        counter_samples(peers, "From", |stats| stats.received_bytes.get()),
    );
    table.add(
        Type::Counter,
        "etcd_network_peer_sent_failures_total",
        "Messages that could not be sent to peers.",
        counter_samples(peers, "To", |stats| stats.sent_failures.get()),
    );
    table.add(
        Type::Counter,
        "etcd_network_peer_received_failures_total",
        "Messages from peers that could not be processed.",
        counter_samples(peers, "From", |stats| stats.received_failures.get()),
    );
    table.add(
        Type::Histogram,
        "etcd_network_peer_round_trip_time_seconds",
        "Round-trip time of probes to peers.",
        histogram_samples(peers, "To", |stats| &stats.round_trip),
    );
}

/// Names of the metrics about snapshot transfers in one direction.
struct SnapshotMetricNames {
    successes: &'static str,
    failures: &'static str,
    in_flight: &'static str,
    duration: &'static str,
}

/// Reports the snapshot transfers in one direction.
fn report_snapshots(
    table: &mut MetricsTable,
    peers: &Peers,
    label: &'static str,
    select: fn(&PeerStats) -> &SnapshotTransferStats,
    names: &SnapshotMetricNames,
) {
    table.add(
        Type::Counter,
        names.successes,
        "Total number of successful snapshot transfers.",
        counter_samples(peers, label, |stats| select(stats).successes.get()),
    );
    table.add(
        Type::Counter,
        names.failures,
        "Total number of failed snapshot transfers.",
        counter_samples(peers, label, |stats| select(stats).failures.get()),
    );

    let peers_with_transfers = peers.iter().filter(|(_, stats)| {
        let stats = select(stats);
        stats.in_flight.get() + (stats.successes.get() + stats.failures.get()) as i64 > 0
    });
    let in_flight_samples = peers_with_transfers.map(|(id, stats)| {
        let value = select(stats).in_flight.get() as f64;
        MetricSample::Value(vec![(label, peer_label(*id))], value)
    });
    table.add(
        Type::Gauge,
        names.in_flight,
        "Number of snapshot transfers in progress.",
        in_flight_samples.collect(),
    );

    let duration_samples = histogram_samples(peers, label, |stats| &select(stats).duration);
    table.add(
        Type::Histogram,
        names.duration,
        "Duration of complete snapshot transfers.",
        duration_samples,
    );
}

/// Returns one sample for each peer whose selected counter is nonzero.
fn counter_samples(
    peers: &Peers,
    label: &'static str,
    select: impl Fn(&PeerStats) -> u64,
) -> Vec<MetricSample> {
    peers
        .iter()
        .map(|(id, stats)| (*id, select(stats)))
        .filter(|(_, count)| *count > 0)
        .map(|(id, count)| MetricSample::Value(vec![(label, peer_label(id))], count as f64))
        .collect()
}

/// Returns one sample for each peer whose selected histogram is not empty.
fn histogram_samples(
    peers: &Peers,
    label: &'static str,
    select: impl Fn(&PeerStats) -> &Histogram,
) -> Vec<MetricSample> {
    peers
        .iter()
        .filter(|(_, stats)| has_observations(select(stats)))
        .map(|(id, stats)| MetricSample::from_metric(vec![(label, peer_label(*id))], select(stats)))
        .collect()
}

/// Empty histograms are omitted from the output, as in Go's Prometheus client.
fn has_observations(histogram: &Histogram) -> bool {
    histogram.counts().iter().any(|count| *count > 0)
}

/// Returns the label value for a peer, using upstream's placeholder for an unknown sender.
fn peer_label(peer: MemberId) -> String {
    if peer == MemberId::NONE { "UNKNOWN_SNAPSHOT_SENDER".to_owned() } else { peer.to_string() }
}
