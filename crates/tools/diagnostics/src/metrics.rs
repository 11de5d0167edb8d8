//! Parses `/metrics`, the only source of information about the load on an upstream member.

use mainstay_insight::{LATENCY_BUCKETS, latency_bucket_index};
use mainstay_proto::mainstaypb as pb;

/// The samples from one scrape of a member's `/metrics` endpoint.
#[derive(Clone, Debug, Default)]
pub struct ScrapedMetrics {
    samples: Vec<MetricSample>,
}

#[derive(Clone, Debug)]
struct MetricSample {
    name: String,
    /// The unparsed text after the opening brace, such as `le="0.1"}`.
    labels: String,
    value: f64,
}

impl ScrapedMetrics {
    /// Parses the Prometheus text format, skipping comments and malformed lines.
    pub fn parse(text: &str) -> ScrapedMetrics {
        let parse_sample = |line: &str| {
            let (series, value) = line.rsplit_once(' ')?;
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            Some(MetricSample {
                name: name.to_owned(),
                labels: labels.to_owned(),
                value: value.parse().ok()?,
            })
        };

        let samples =
            text.lines().filter(|line| !line.starts_with('#')).filter_map(parse_sample).collect();
        ScrapedMetrics { samples }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.samples.is_empty()
    }

    /// Returns the labels and the value of each sample of a metric.
    pub(crate) fn samples<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        self.samples
            .iter()
            .filter(move |sample| sample.name == name)
            .map(|sample| (sample.labels.as_str(), sample.value))
    }

    /// Returns the sum of a metric's samples, or `None` if it has no samples.
    pub fn get(&self, name: &str) -> Option<f64> {
        self.samples(name).map(|(_, value)| value).reduce(|sum, value| sum + value)
    }

    /// Converts a cumulative histogram of seconds to the buckets of [`pb::Counts::latency`].
    pub(crate) fn latency_buckets(
        &self,
        name: &str,
        matches_labels: impl Fn(&str) -> bool,
    ) -> Vec<u64> {
        let mut buckets = vec![0u64; LATENCY_BUCKETS];
        let mut previous_count = 0.0;
        for (labels, cumulative_count) in
            self.samples(&format!("{name}_bucket")).filter(|(labels, _)| matches_labels(labels))
        {
            let upper_bound: f64 = label_value(labels, "le").parse().unwrap_or(f64::INFINITY);
            let bucket = &mut buckets[latency_bucket_index((upper_bound * 1e6) as u64)];
            *bucket = bucket.saturating_add((cumulative_count - previous_count) as u64);
            // `+Inf` is the last bucket of a series, so the next sample counts from zero again.
            previous_count = if upper_bound.is_finite() { cumulative_count } else { 0.0 };
        }
        buckets
    }

    /// Returns the latency histogram of all WAL syncs since the member's startup.
    pub(crate) fn wal_sync_buckets(&self) -> Vec<u64> {
        self.latency_buckets("etcd_disk_wal_fsync_duration_seconds", |_| true)
    }

    /// Returns the activity since `previous_scrape`. The caller sets the start and end times.
    pub(crate) fn activity_since_scrape(&self, previous_scrape: &ScrapedMetrics) -> pb::Period {
        let read_gauge = |name| self.get(name).unwrap_or_default();
        let counter_increase =
            |name| read_gauge(name) - previous_scrape.get(name).unwrap_or_default();
        let count_calls = |methods: &[&str]| {
            let sum_calls = |metrics: &ScrapedMetrics| -> f64 {
                metrics
                    .samples("grpc_server_started_total")
                    .filter(|(labels, _)| methods.contains(&label_value(labels, "grpc_method")))
                    .map(|(_, value)| value)
                    .sum()
            };
            Some(pb::Counts {
                requests: (sum_calls(self) - sum_calls(previous_scrape)) as u64,
                ..pb::Counts::default()
            })
        };

        pb::Period {
            revision: read_gauge("etcd_debugging_mvcc_current_revision") as i64,
            db_bytes: read_gauge("etcd_mvcc_db_total_size_in_bytes") as u64,
            db_bytes_in_use: read_gauge("etcd_mvcc_db_total_size_in_use_in_bytes") as u64,
            resident_bytes: read_gauge("process_resident_memory_bytes") as u64,
            watchers: read_gauge("etcd_debugging_mvcc_watcher_total") as u64,
            is_leader: read_gauge("etcd_server_is_leader") > 0.0,
            cpu_micros: (counter_increase("process_cpu_seconds_total") * 1e6) as u64,
            syncs: self
                .wal_sync_buckets()
                .iter()
                .zip(previous_scrape.wal_sync_buckets())
                .map(|(new_count, old_count)| new_count.saturating_sub(old_count))
                .collect(),
            reads: count_calls(&["Range", "RangeStream"]),
            writes: count_calls(&[
                "Put",
                "DeleteRange",
                "Txn",
                "LeaseGrant",
                "LeaseRevoke",
                "Compact",
            ]),
            ..pb::Period::default()
        }
    }
}

/// Returns the value of a label without unescaping it, or an empty string if it is absent.
pub(crate) fn label_value<'a>(labels: &'a str, name: &str) -> &'a str {
    let strip_name = |pair: &'a str| pair.strip_prefix(name)?.strip_prefix("=\"");
    labels.trim_end_matches("\"}").split("\",").find_map(strip_name).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upstream_activity_is_computed_from_difference_between_metric_scrapes() {
        let scrape = |calls: u32, syncs: u32| {
            ScrapedMetrics::parse(&format!(
                "# HELP x\n\
                 grpc_server_started_total{{grpc_method=\"Txn\",grpc_type=\"unary\"}} {calls}\n\
                 etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"0.001\"}} 5\n\
                 etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"0.002\"}} {syncs}\n\
                 etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"+Inf\"}} {syncs}\n\
                 process_resident_memory_bytes 1.5e+06\nnonsense\n"
            ))
        };

        let period = scrape(30, 9).activity_since_scrape(&scrape(10, 6));

        assert_eq!(period.writes.unwrap().requests, 20);
        assert_eq!(period.resident_bytes, 1_500_000);
        assert_eq!(period.syncs[..5], [0, 0, 0, 3, 0]);
    }
}
