//! Reports about which prefixes, keys and clients cause the load.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_insight::{add_counts, percentile, traffic_weight};
use mainstay_proto::mainstaypb as pb;

use crate::report::{DiagnosticReport, ReportCell, format_local_time, format_micros, fraction_of};
use crate::state::period_seconds;
use crate::{InspectedCluster, total_request_counts};

/// The request counts of all Mainstay members over one time span.
pub(crate) struct ClusterTraffic {
    /// Requests by client, operation and key group.
    pub(crate) groups: Vec<pb::TrafficRow>,
    /// Requests to the busiest individual keys.
    pub(crate) keys: Vec<pb::TrafficRow>,
    total: pb::Counts,
    pub(crate) seconds: f64,
    end_ms: i64,
}

/// The total of the traffic rows that share a grouping key.
pub(crate) struct TrafficSum<'a> {
    pub(crate) counts: pb::Counts,
    /// The row that contributes the most load.
    pub(crate) heaviest_row: &'a pb::TrafficRow,
}

fn load_weight(counts: &pb::Counts) -> u64 {
    traffic_weight(counts.requests, counts.request_bytes.saturating_add(counts.response_bytes))
}

/// Groups the rows by `group_key` and adds up each group. The highest load comes first.
pub(crate) fn sum_traffic_by<'a, K: Ord>(
    rows: impl IntoIterator<Item = &'a pb::TrafficRow>,
    group_key: impl Fn(&'a pb::TrafficRow) -> K,
) -> Vec<TrafficSum<'a>> {
    let mut sums_by_key = BTreeMap::new();
    for row in rows {
        let sum = sums_by_key
            .entry(group_key(row))
            .or_insert_with(|| TrafficSum { counts: pb::Counts::default(), heaviest_row: row });
        add_counts(&mut sum.counts, row.counts.as_ref());
        sum.heaviest_row =
            std::cmp::max_by_key(row, sum.heaviest_row, |row| row.counts.as_ref().map(load_weight));
    }

    let mut traffic_sums = Vec::from_iter(sums_by_key.into_values());
    traffic_sums.sort_by_key(|sum| Reverse(load_weight(&sum.counts)));
    traffic_sums
}

pub(crate) fn client_name(row: &pb::TrafficRow) -> &str {
    if row.client.is_empty() { "(several)" } else { &row.client }
}

impl ClusterTraffic {
    /// Sums the requests of all sampling intervals that end at or after `since_ms` (Unix time).
    pub(crate) fn since(cluster: &InspectedCluster, since_ms: i64) -> ClusterTraffic {
        let mut traffic = ClusterTraffic {
            groups: Vec::new(),
            keys: Vec::new(),
            total: pb::Counts::default(),
            seconds: 1.0,
            end_ms: 0,
        };

        for period in cluster
            .members
            .iter()
            .filter(|member| member.is_mainstay)
            .map(|member| member.activity_since(since_ms))
        {
            add_counts(&mut traffic.total, Some(&total_request_counts(&period)));
            traffic.seconds = traffic.seconds.max(period_seconds(&period));
            traffic.end_ms = traffic.end_ms.max(period.end);
            traffic.groups.extend(period.groups);
            traffic.keys.extend(period.keys);
        }
        traffic
    }

    /// Returns the cells for the columns `requests/s` through `errors`.
    fn request_stats_cells(&self, counts: &pb::Counts) -> Vec<ReportCell> {
        let throughput_cell = |bytes: u64| ReportCell::Bytes((bytes as f64 / self.seconds) as u64);
        let percent_cell = |requests: u64| {
            (requests > 0)
                .then(|| ReportCell::Percent(fraction_of(requests, counts.requests)))
                .into()
        };
        let p99 = percentile(&counts.latency, 0.99).map(ReportCell::Micros).into();
        let rate = ReportCell::Rate(counts.requests as f64 / self.seconds);

        vec![
            rate,
            throughput_cell(counts.request_bytes),
            throughput_cell(counts.response_bytes),
            p99,
            percent_cell(counts.conflicts),
            percent_cell(counts.errors),
        ]
    }

    /// Builds a report without rows, whose summary names the largest contributor to the load.
    fn summary_report(
        &self,
        cluster: &InspectedCluster,
        top_contributor: Option<(String, &pb::Counts)>,
    ) -> DiagnosticReport {
        let length = format_micros((self.seconds * 1e6) as u64);
        let span_text = if cluster.span.until == 0 {
            format!("the last {length}")
        } else {
            // Without a recorded period, there is only the requested time.
            let end_ms = if self.end_ms == 0 { cluster.span.until } else { self.end_ms };
            format!("the {length} before {}", format_local_time(end_ms))
        };

        let rate = ReportCell::Rate(self.total.requests as f64 / self.seconds).to_text();
        let summary = match top_contributor {
            Some((name, counts)) => {
                let percent = ReportCell::Percent(
                    fraction_of(load_weight(counts), load_weight(&self.total)).min(1.0),
                )
                .to_text();
                format!(
                    "{name} accounted for {percent} of the load in {span_text}, out of {rate} \
                 requests per second."
                )
            }
            None if self.total.requests > 0 => format!("No single key stood out in {span_text}."),
            None => format!("No requests were recorded in {span_text}."),
        };

        cluster.no_data_report("requests").unwrap_or_else(|| {
            DiagnosticReport::new(summary).with_notes(cluster.missing_data_notes("requests"))
        })
    }
}

/// Lists the load by key group and operation.
pub fn prefixes_report(cluster: &InspectedCluster) -> DiagnosticReport {
    let traffic = ClusterTraffic::since(cluster, 0);
    let traffic_sums = sum_traffic_by(&traffic.groups, |row| (&row.name, &row.operation));

    let build_row = |TrafficSum { counts, heaviest_row }: &TrafficSum<'_>| {
        [
            vec![
                ReportCell::Prefix(heaviest_row.name.clone()),
                heaviest_row.operation.as_str().into(),
            ],
            traffic.request_stats_cells(counts),
            vec![client_name(heaviest_row).into()],
        ]
        .concat()
    };
    let describe_row = |row: &pb::TrafficRow| {
        format!("\"{}\" on {}", row.operation, ReportCell::Prefix(row.name.clone()).to_text())
    };
    let columns = &[
        "prefix",
        "operation",
        "requests/s",
        "in/s",
        "out/s",
        "p99",
        "conflicts",
        "errors",
        "top client",
    ];

    traffic
        .summary_report(
            cluster,
            traffic_sums.first().map(|sum| (describe_row(sum.heaviest_row), &sum.counts)),
        )
        .with_rows(columns, traffic_sums.iter().map(build_row))
}

/// Lists the load on the busiest individual keys.
pub fn hot_keys_report(cluster: &InspectedCluster) -> DiagnosticReport {
    let traffic = ClusterTraffic::since(cluster, 0);
    let traffic_sums = sum_traffic_by(&traffic.keys, |row| (&row.name, &row.operation));

    let build_row = |TrafficSum { counts, heaviest_row }: &TrafficSum<'_>| {
        [
            vec![
                ReportCell::recorded_key(heaviest_row.name.clone()),
                heaviest_row.operation.as_str().into(),
            ],
            traffic.request_stats_cells(counts),
        ]
        .concat()
    };
    let columns =
        &["key", "operation", "requests/s", "in/s", "out/s", "p99", "conflicts", "errors"];

    let top_contributor = traffic_sums
        .first()
        .map(|sum| (ReportCell::Key(sum.heaviest_row.name.clone()).to_text(), &sum.counts));
    traffic
        .summary_report(cluster, top_contributor)
        .with_rows(columns, traffic_sums.iter().map(build_row))
}

/// Lists the load by client, operation and key group.
pub fn clients_report(cluster: &InspectedCluster) -> DiagnosticReport {
    let traffic = ClusterTraffic::since(cluster, 0);
    let client_sums =
        sum_traffic_by(traffic.groups.iter().filter(|row| !row.client.is_empty()), |row| {
            &row.client
        });
    let traffic_sums =
        sum_traffic_by(&traffic.groups, |row| (&row.client, &row.operation, &row.name));

    let build_row = |TrafficSum { counts, heaviest_row }: &TrafficSum<'_>| {
        [
            vec![
                client_name(heaviest_row).into(),
                heaviest_row.operation.as_str().into(),
                ReportCell::Prefix(heaviest_row.name.clone()),
            ],
            traffic.request_stats_cells(counts),
        ]
        .concat()
    };
    let columns = &[
        "client",
        "operation",
        "prefix",
        "requests/s",
        "in/s",
        "out/s",
        "p99",
        "conflicts",
        "errors",
    ];

    traffic
        .summary_report(
            cluster,
            client_sums.first().map(|sum| (sum.heaviest_row.client.clone(), &sum.counts)),
        )
        .with_rows(columns, traffic_sums.iter().map(build_row))
}

/// Returns the request rate of each key group over time, busiest group first.
///
/// The time from `start_ms` to `end_ms` is divided into `steps` equal intervals, and each group has
/// one rate per interval, in requests per second.
pub fn request_heat_map(
    cluster: &InspectedCluster,
    start_ms: i64,
    end_ms: i64,
    steps: usize,
) -> Vec<(Bytes, Vec<f64>)> {
    let mut rates_by_group = BTreeMap::<&Bytes, Vec<f64>>::new();
    let step_ms = (end_ms - start_ms).max(1) as f64 / steps as f64;

    for period in cluster.members.iter().flat_map(|member| &member.activity.periods) {
        // The step numbers are fractional, because sampling intervals are not aligned with steps.
        let start_step = period.start.saturating_sub(start_ms) as f64 / step_ms;
        let end_step = period.end.saturating_sub(start_ms) as f64 / step_ms;
        let period_ms = ((end_step - start_step) * step_ms).max(1.0);

        for row in &period.groups {
            let requests = row.counts.as_ref().map_or(0, |counts| counts.requests);
            let period_rate = requests as f64 * 1000.0 / period_ms;
            let rates = rates_by_group.entry(&row.name).or_insert_with(|| vec![0.0; steps]);
            let covered_steps = rates
                .iter_mut()
                .enumerate()
                .take(end_step.ceil() as usize)
                .skip(start_step as usize);
            for (step, rate) in covered_steps {
                let overlap = end_step.min(step as f64 + 1.0) - start_step.max(step as f64);
                *rate += period_rate * overlap;
            }
        }
    }

    let mut heat_map: Vec<_> =
        rates_by_group.into_iter().map(|(name, rates)| (name.clone(), rates)).collect();
    heat_map.sort_by_key(|(_, rates)| Reverse(rates.iter().sum::<f64>() as u64));
    heat_map
}
