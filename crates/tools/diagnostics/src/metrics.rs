//! The samples of `/metrics`, which are all that upstream etcd tells about its work.

use mainstay_insight::{LATENCY_BUCKETS, bucket_of};
use mainstay_proto::mainstaypb as pb;

/// Name, labels and value of each sample.
#[derive(Clone, Debug, Default)]
pub struct Metrics(Vec<(String, String, f64)>);

impl Metrics {
    /// Reads Prometheus' text format, and skips what it does not understand.
    pub fn parse(text: &str) -> Metrics {
        let sample = |line: &str| {
            let (series, value) = line.rsplit_once(' ')?;
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            Some((name.to_owned(), labels.to_owned(), value.parse().ok()?))
        };
        Metrics(text.lines().filter(|line| !line.starts_with('#')).filter_map(sample).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the labels and the value of each sample of a metric.
    pub(crate) fn samples<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        self.0.iter().filter(move |it| it.0 == name).map(|it| (it.1.as_str(), it.2))
    }

    /// Returns the sum of a metric's samples, or `None` without any.
    pub fn get(&self, name: &str) -> Option<f64> {
        self.samples(name).map(|(_, value)| value).reduce(|sum, value| sum + value)
    }

    /// Returns a histogram of seconds in the buckets of [`pb::Counts::latency`].
    pub(crate) fn buckets(&self, name: &str, has_labels: impl Fn(&str) -> bool) -> Vec<u64> {
        let mut buckets = vec![0u64; LATENCY_BUCKETS];
        let mut below = 0.0;
        for (labels, total) in self.samples(&format!("{name}_bucket")).filter(|it| has_labels(it.0))
        {
            let end: f64 = label(labels, "le").parse().unwrap_or(f64::INFINITY);
            let bucket = &mut buckets[bucket_of((end * 1e6) as u64)];
            *bucket = bucket.saturating_add((total - below) as u64);
            below = if end.is_finite() { total } else { 0.0 };
        }
        buckets
    }

    /// Returns the durations of all syncs of the log since the start.
    pub(crate) fn syncs(&self) -> Vec<u64> {
        self.buckets("etcd_disk_wal_fsync_duration_seconds", |_| true)
    }

    /// Returns what has happened since the `earlier` samples, without its times.
    pub(crate) fn period_since(&self, earlier: &Metrics) -> pb::Period {
        let state = |name| self.get(name).unwrap_or_default();
        let grown = |name| state(name) - earlier.get(name).unwrap_or_default();
        let calls = |methods: &[&str]| {
            let total = |metrics: &Metrics| -> f64 {
                let started = metrics.samples("grpc_server_started_total");
                started
                    .filter(|it| methods.contains(&label(it.0, "grpc_method")))
                    .map(|it| it.1)
                    .sum()
            };
            Some(pb::Counts {
                requests: (total(self) - total(earlier)) as u64,
                ..pb::Counts::default()
            })
        };
        pb::Period {
            revision: state("etcd_debugging_mvcc_current_revision") as i64,
            db_bytes: state("etcd_mvcc_db_total_size_in_bytes") as u64,
            db_bytes_in_use: state("etcd_mvcc_db_total_size_in_use_in_bytes") as u64,
            resident_bytes: state("process_resident_memory_bytes") as u64,
            watchers: state("etcd_debugging_mvcc_watcher_total") as u64,
            is_leader: state("etcd_server_is_leader") > 0.0,
            cpu_micros: (grown("process_cpu_seconds_total") * 1e6) as u64,
            syncs: self
                .syncs()
                .iter()
                .zip(earlier.syncs())
                .map(|(now, before)| now.saturating_sub(before))
                .collect(),
            reads: calls(&["Range", "RangeStream"]),
            writes: calls(&["Put", "DeleteRange", "Txn", "LeaseGrant", "LeaseRevoke", "Compact"]),
            ..pb::Period::default()
        }
    }
}

/// Returns the value of a label as it is written, or nothing.
pub(crate) fn label<'a>(labels: &'a str, name: &str) -> &'a str {
    let value = |pair: &'a str| pair.strip_prefix(name)?.strip_prefix("=\"");
    labels.trim_end_matches("\"}").split("\",").find_map(value).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_scrapes_give_a_period() {
        let scrape = |calls: u32, slow: u32| {
            Metrics::parse(&format!(
                "# HELP x\ngrpc_server_started_total{{grpc_method=\"Txn\",grpc_type=\"unary\"}} {calls}\n\
                 etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"0.001\"}} 5\n\
                 etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"0.002\"}} {slow}\n\
                 etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"+Inf\"}} {slow}\n\
                 process_resident_memory_bytes 1.5e+06\nnonsense\n"
            ))
        };
        let period = scrape(30, 9).period_since(&scrape(10, 6));
        assert_eq!((period.writes.unwrap().requests, period.resident_bytes), (20, 1_500_000));
        assert_eq!(period.syncs[..5], [0, 0, 0, 3, 0]);
    }
}
