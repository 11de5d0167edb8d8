//! Reports about the watchers and leases that clients hold.

use mainstay_proto::mainstaypb as pb;

use crate::InspectedCluster;
use crate::report::{DiagnosticReport, ReportCell, format_count, pluralize};
use crate::traffic::{ClusterTraffic, client_name, sum_traffic_by};

/// Lists the watcher groups returned by [`InspectedCluster::fetch_watchers`].
pub fn watches_report(
    cluster: &InspectedCluster,
    groups: &[(String, pb::WatcherGroup)],
) -> DiagnosticReport {
    let has_no_metrics = cluster.members.iter().all(|member| member.metrics.is_empty());
    if has_no_metrics && let Some(report) = cluster.no_data_report("watchers") {
        return report;
    }

    let count_watchers_from_metrics = || {
        cluster
            .members
            .iter()
            .filter_map(|member| member.metrics.get("etcd_debugging_mvcc_watcher_total"))
            .sum::<f64>() as u64
    };
    let total_watchers: u64 = groups.iter().map(|(_, group)| group.watchers).sum();

    let summary = match groups.first() {
        Some((_, group)) if group.blocked > 0 => format!(
            "{} is not reading events and is {} behind.",
            group.client,
            pluralize(group.lag.unsigned_abs(), "revision", "revisions")
        ),
        Some((_, group)) => format!(
            "{} has {} of {}, on {}.",
            group.client,
            format_count(group.watchers),
            pluralize(total_watchers, "watcher", "watchers"),
            ReportCell::Prefix(group.prefix.clone()).to_text()
        ),
        None => format!(
            "The members have {}.",
            pluralize(count_watchers_from_metrics(), "watcher", "watchers")
        ),
    };

    let build_row = |(member, group): &(String, pb::WatcherGroup)| {
        let status = match group {
            pb::WatcherGroup { blocked: 1.., .. } => {
                format!("{} blocked", format_count(group.blocked))
            }
            pb::WatcherGroup { lagging: 1.., .. } => {
                format!("{} catching up", format_count(group.lagging))
            }
            _ => "live".to_owned(),
        };
        let prefix = ReportCell::Prefix(group.prefix.clone());
        let lag = ReportCell::Count(group.lag.unsigned_abs());
        vec![
            group.client.as_str().into(),
            prefix,
            ReportCell::Count(group.watchers),
            lag,
            status.into(),
            member.as_str().into(),
        ]
    };

    let columns = &["client", "prefix", "watchers", "lag", "state", "member"];
    DiagnosticReport::new(summary)
        .with_rows(columns, groups.iter().map(build_row))
        .with_notes(cluster.missing_data_notes("watchers"))
}

/// Returns the number of leases without a key.
pub(crate) fn count_empty_leases(leases: &pb::LeaseGroupsResponse) -> u64 {
    leases.groups.iter().filter(|group| group.keys == 0).map(|group| group.leases).sum()
}

/// Returns a sentence about the client that has granted the most leases.
pub(crate) fn describe_top_lease_granter(cluster: &InspectedCluster) -> Option<String> {
    let traffic = ClusterTraffic::since(cluster, 0);
    let grants_by_client =
        sum_traffic_by(traffic.groups.iter().filter(|row| row.operation == "lease grant"), |row| {
            &row.client
        });
    grants_by_client.first().map(|sum| {
        format!(
            "{} has granted the most leases recently: {}.",
            client_name(sum.heaviest_row),
            format_count(sum.counts.requests)
        )
    })
}

/// Lists the leases by TTL and prefix.
pub fn leases_report(
    cluster: &InspectedCluster,
    leases: &pb::LeaseGroupsResponse,
) -> DiagnosticReport {
    let summary = match (count_empty_leases(leases), leases.leases) {
        (_, 0) => "There are no leases.".to_owned(),
        (0, total_count) => {
            format!(
                "{}, and none is without keys.",
                pluralize(total_count, "lease exists", "leases exist")
            )
        }
        (empty_count, total_count) => format!(
            "{} of {} {} no keys.",
            format_count(empty_count),
            pluralize(total_count, "lease", "leases"),
            if empty_count == 1 { "has" } else { "have" }
        ),
    };

    let build_row = |group: &pb::LeaseGroup| {
        let prefix = if group.keys == 0 {
            "(no keys)".into()
        } else {
            ReportCell::Prefix(group.prefix.clone())
        };
        let ttl = (group.ttl > 0)
            .then(|| ReportCell::Micros(group.ttl.unsigned_abs().saturating_mul(1_000_000)));
        vec![prefix, ttl.into(), ReportCell::Count(group.leases), ReportCell::Count(group.keys)]
    };

    DiagnosticReport::new(summary)
        .with_rows(&["prefix", "ttl", "leases", "keys"], leases.groups.iter().map(build_row))
        .with_notes(describe_top_lease_granter(cluster))
}
