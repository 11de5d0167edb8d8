//! Collects the values for one scrape, and encodes them in the Prometheus text format 0.0.4.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
pub use prometheus_client::metrics::MetricType as Type;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::histogram::Histogram;

/// Label names and values.
pub type Labels = Vec<(&'static str, String)>;

/// The value of a metric for one set of labels.
#[derive(Debug)]
pub enum MetricSample {
    /// The value of a counter or a gauge.
    Value(Labels, f64),
    /// The buckets of a histogram.
    Buckets {
        /// All labels except `le`, which holds each bucket's upper bound.
        labels: Labels,
        /// Inclusive upper bounds.
        bounds: Vec<f64>,
        /// The non-cumulative count of each bucket, ending with the overflow bucket.
        counts: Vec<u64>,
        /// Sum of all values.
        sum: f64,
    },
}

impl MetricSample {
    /// Reads the current value of `metric`.
    pub fn from_metric(labels: Labels, metric: &impl Metric) -> MetricSample {
        metric.sample(labels)
    }

    fn encode(&self, kind: Type, family: &mut MetricEncoder<'_>) -> fmt::Result {
        let (MetricSample::Value(labels, _) | MetricSample::Buckets { labels, .. }) = self;
        let mut series = family.encode_family(labels)?;

        match self {
            MetricSample::Buckets { bounds, counts, sum, .. } => {
                let buckets: Vec<_> = bounds.iter().copied().zip(counts.iter().copied()).collect();
                series.encode_histogram::<NoLabelSet>(*sum, counts.iter().sum(), &buckets, None)
            }
            MetricSample::Value(_, value) => {
                // Encode whole numbers as integers: scripts expect `1`, but a float prints `1.0`.
                let integer = *value as u64;
                let is_integer = integer as f64 == *value;
                match kind {
                    Type::Counter if is_integer => {
                        series.encode_counter::<NoLabelSet, _, u64>(&integer, None)
                    }
                    Type::Counter => series.encode_counter::<NoLabelSet, _, u64>(value, None),
                    _ if is_integer => series.encode_gauge(&integer),
                    _ => series.encode_gauge(value),
                }
            }
        }
    }
}

/// A counter, gauge or histogram that a scrape can sample.
pub trait Metric {
    /// The Prometheus type that is reported for this metric.
    const TYPE: Type;

    /// Reads the current value and attaches `labels` to it.
    fn sample(&self, labels: Labels) -> MetricSample;
}

impl Metric for Counter {
    const TYPE: Type = Type::Counter;

    fn sample(&self, labels: Labels) -> MetricSample {
        MetricSample::Value(labels, self.get() as f64)
    }
}

impl Metric for Gauge {
    const TYPE: Type = Type::Gauge;

    fn sample(&self, labels: Labels) -> MetricSample {
        MetricSample::Value(labels, self.get() as f64)
    }
}

impl Metric for Histogram {
    const TYPE: Type = Type::Histogram;

    fn sample(&self, labels: Labels) -> MetricSample {
        let bounds = self.bounds().to_vec();
        let counts = self.counts();
        MetricSample::Buckets { labels, bounds, counts, sum: self.sum() }
    }
}

/// A named metric, with one sample for each set of labels.
#[derive(Debug)]
struct MetricFamily {
    name: &'static str,
    help: &'static str,
    kind: Type,
    samples: Vec<MetricSample>,
}

/// The metric families of one scrape.
#[derive(Debug, Default)]
pub struct MetricsTable(Vec<MetricFamily>);

impl MetricsTable {
    /// Adds a metric family. A family without samples is omitted, as in the Go client.
    pub fn add(
        &mut self,
        kind: Type,
        name: &'static str,
        help: &'static str,
        samples: Vec<MetricSample>,
    ) {
        if !samples.is_empty() {
            self.0.push(MetricFamily { name, help, kind, samples });
        }
    }

    /// Adds a metric without labels.
    pub fn metric<M: Metric>(&mut self, name: &'static str, help: &'static str, metric: &M) {
        self.add(M::TYPE, name, help, vec![metric.sample(Vec::new())]);
    }

    /// Adds an unlabeled counter whose value the caller tracks.
    pub fn counter(&mut self, name: &'static str, help: &'static str, value: u64) {
        self.add(Type::Counter, name, help, vec![MetricSample::Value(Vec::new(), value as f64)]);
    }

    /// Adds an unlabeled gauge whose value the caller tracks.
    pub fn gauge(&mut self, name: &'static str, help: &'static str, value: f64) {
        self.add(Type::Gauge, name, help, vec![MetricSample::Value(Vec::new(), value)]);
    }

    /// Adds an info metric: a gauge that is always 1 and carries its information in a label.
    pub fn info(
        &mut self,
        name: &'static str,
        help: &'static str,
        label: &'static str,
        label_value: String,
    ) {
        self.add(
            Type::Gauge,
            name,
            help,
            vec![MetricSample::Value(vec![(label, label_value)], 1.0)],
        );
    }

    /// Encodes all families in the Prometheus text format, sorted by name.
    pub fn into_text(mut self) -> String {
        self.0.sort_by_key(|family| family.name);
        self.0.into_iter().map(MetricFamily::into_text).collect()
    }
}

impl MetricFamily {
    fn into_text(self) -> String {
        // The library appends `_total` to every counter, but some etcd counters lack that suffix.
        let name = self.name;
        let gets_unwanted_suffix = matches!(self.kind, Type::Counter) && !name.ends_with("_total");

        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("writing to a String cannot fail");

        if gets_unwanted_suffix { text.replace(&format!("{name}_total"), name) } else { text }
    }
}

impl Collector for MetricFamily {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let base_name =
            self.name.strip_suffix("_total").filter(|_| matches!(self.kind, Type::Counter));
        let name = base_name.unwrap_or(self.name);

        let mut family = encoder.encode_descriptor(name, self.help, None, self.kind)?;
        for sample in &self.samples {
            sample.encode(self.kind, &mut family)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    crate::declare! {
        struct TestMetrics {
            /// First.
            histogram: Histogram(524_288.0, 2.0, 2) = "a",
            /// Not a counter.
            gauge: Gauge = "b_total",
            /// Without the suffix.
            counter: Counter = "c",
        }
        others {}
    }

    #[test]
    fn metrics_text_format_matches_go_client() {
        let metrics = TestMetrics::default();
        let mut table = MetricsTable::default();
        let labels = vec![("l", "x\"\\\n".to_owned())];
        table.add(Type::Counter, "z_total", "Last.", vec![MetricSample::Value(labels, 2.5)]);
        table.add(Type::Gauge, "none", "Empty.", Vec::new());

        metrics.histogram.observe_value(0.25);
        metrics.histogram.observe_value(3e6);
        metrics.gauge.set(7);
        metrics.counter.inc();
        metrics.report(&mut table);

        let expected = r#"# HELP a First.
# TYPE a histogram
a_bucket{le="524288"} 1
a_bucket{le="1.048576e+06"} 1
a_bucket{le="+Inf"} 2
a_sum 3000000.25
a_count 2
# HELP b_total Not a counter.
# TYPE b_total gauge
b_total 7
# HELP c Without the suffix.
# TYPE c counter
c 1
# HELP z_total Last.
# TYPE z_total counter
z_total{l="x\"\\\n"} 2.5
"#;
        assert_eq!(table.into_text(), expected);
    }
}
