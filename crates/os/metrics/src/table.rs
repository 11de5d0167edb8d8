//! The values of one scrape, and their text in the format 0.0.4.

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
pub enum Sample {
    /// Of a counter or a gauge.
    Value(Labels, f64),
    /// Of a histogram.
    Buckets {
        /// Labels besides `le`.
        labels: Labels,
        /// Inclusive upper bounds.
        bounds: Vec<f64>,
        /// Not cumulative; one more than there are bounds.
        counts: Vec<u64>,
        /// Sum of all values.
        sum: f64,
    },
}

impl Sample {
    /// Reads a metric.
    pub fn of(labels: Labels, metric: &impl Metric) -> Sample {
        metric.sample(labels)
    }

    fn encode(&self, kind: Type, family: &mut MetricEncoder<'_>) -> fmt::Result {
        let (Sample::Value(labels, _) | Sample::Buckets { labels, .. }) = self;
        let mut series = family.encode_family(labels)?;
        match self {
            Sample::Buckets { bounds, counts, sum, .. } => {
                let buckets: Vec<_> = bounds.iter().copied().zip(counts.iter().copied()).collect();
                series.encode_histogram::<NoLabelSet>(*sum, counts.iter().sum(), &buckets, None)
            }
            // Scripts compare with `1`, and the library writes that float as `1.0`.
            Sample::Value(_, value) => match (kind, *value as u64 as f64 == *value) {
                (Type::Counter, true) => {
                    series.encode_counter::<NoLabelSet, _, u64>(&(*value as u64), None)
                }
                (Type::Counter, false) => series.encode_counter::<NoLabelSet, _, u64>(value, None),
                (_, true) => series.encode_gauge(&(*value as u64)),
                (_, false) => series.encode_gauge(value),
            },
        }
    }
}

/// Something that threads record in.
pub trait Metric {
    /// Type of its family.
    const TYPE: Type;

    /// Reads the present value.
    fn sample(&self, labels: Labels) -> Sample;
}

impl Metric for Counter {
    const TYPE: Type = Type::Counter;

    fn sample(&self, labels: Labels) -> Sample {
        Sample::Value(labels, self.get() as f64)
    }
}

impl Metric for Gauge {
    const TYPE: Type = Type::Gauge;

    fn sample(&self, labels: Labels) -> Sample {
        Sample::Value(labels, self.get() as f64)
    }
}

impl Metric for Histogram {
    const TYPE: Type = Type::Histogram;

    fn sample(&self, labels: Labels) -> Sample {
        let bounds = self.bounds().to_vec();
        let counts = self.counts();
        Sample::Buckets { labels, bounds, counts, sum: self.sum() }
    }
}

/// One metric with all its sets of labels.
#[derive(Debug)]
struct Family {
    name: &'static str,
    help: &'static str,
    kind: Type,
    samples: Vec<Sample>,
}

/// The metric families of one scrape.
#[derive(Debug, Default)]
pub struct Table(Vec<Family>);

impl Table {
    /// Adds a family. One without samples is left out, as in Go.
    pub fn add(
        &mut self,
        kind: Type,
        name: &'static str,
        help: &'static str,
        samples: Vec<Sample>,
    ) {
        if !samples.is_empty() {
            self.0.push(Family { name, help, kind, samples });
        }
    }

    /// Adds a metric without labels.
    pub fn metric<M: Metric>(&mut self, name: &'static str, help: &'static str, metric: &M) {
        self.add(M::TYPE, name, help, vec![metric.sample(Vec::new())]);
    }

    /// Adds a counter without labels that is kept elsewhere.
    pub fn counter(&mut self, name: &'static str, help: &'static str, value: u64) {
        self.add(Type::Counter, name, help, vec![Sample::Value(Vec::new(), value as f64)]);
    }

    /// Adds a gauge without labels that is kept elsewhere.
    pub fn gauge(&mut self, name: &'static str, help: &'static str, value: f64) {
        self.add(Type::Gauge, name, help, vec![Sample::Value(Vec::new(), value)]);
    }

    /// Adds a gauge that is always 1 and has its information in a label.
    pub fn info(
        &mut self,
        name: &'static str,
        help: &'static str,
        label: &'static str,
        is: String,
    ) {
        self.add(Type::Gauge, name, help, vec![Sample::Value(vec![(label, is)], 1.0)]);
    }

    /// Returns the text of all families, sorted by name.
    pub fn text(mut self) -> String {
        self.0.sort_by_key(|family| family.name);
        self.0.into_iter().map(Family::text).collect()
    }
}

impl Family {
    fn text(self) -> String {
        // The library ends each counter with `_total`, which some counters of etcd lack.
        let name = self.name;
        let is_renamed = matches!(self.kind, Type::Counter) && !name.ends_with("_total");
        let mut registry = Registry::default();
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("a String takes all that is written");
        if is_renamed { text.replace(&format!("{name}_total"), name) } else { text }
    }
}

impl Collector for Family {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let base = self.name.strip_suffix("_total").filter(|_| matches!(self.kind, Type::Counter));
        let name = base.unwrap_or(self.name);
        let mut family = encoder.encode_descriptor(name, self.help, None, self.kind)?;
        self.samples.iter().try_for_each(|sample| sample.encode(self.kind, &mut family))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    crate::declare! {
        struct Declared {
            /// First.
            sizes: Histogram(524_288.0, 2.0, 2) = "a",
            /// Not a counter.
            open: Gauge = "b_total",
            /// Without the suffix.
            done: Counter = "c",
        }
        others {}
    }

    #[test]
    fn names_and_labels_are_those_of_go() {
        let declared = Declared::default();
        let mut table = Table::default();
        let labels = vec![("l", "x\"\\\n".to_owned())];
        table.add(Type::Counter, "z_total", "Last.", vec![Sample::Value(labels, 2.5)]);
        table.add(Type::Gauge, "none", "Empty.", Vec::new());
        declared.sizes.observe_value(0.25);
        declared.sizes.observe_value(3e6);
        declared.open.set(7);
        declared.done.inc();
        declared.report(&mut table);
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
        assert_eq!(table.text(), expected);
    }
}
