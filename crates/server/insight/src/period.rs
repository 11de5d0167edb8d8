//! Merges and trims *periods* (`pb::Period`), each of which holds the statistics of one time
//! interval. This code is shared by the member and the diagnostic tools.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mainstay_proto::Message as _;
use mainstay_proto::mainstaypb as pb;

/// Number of latency histogram buckets. The last one holds everything above about four seconds.
pub const LATENCY_BUCKETS: usize = 16;
/// Upper bound of the first bucket. The bound doubles with each further bucket.
const FIRST_BUCKET_MICROS: u64 = 250;
/// Number of transferred bytes that count as much as one request when rows are ranked.
const BYTES_PER_REQUEST: u64 = 4096;

/// Returns the index of the histogram bucket for a latency in microseconds.
pub fn latency_bucket_index(micros: u64) -> usize {
    let doublings = u64::BITS - (micros.saturating_sub(1) / FIRST_BUCKET_MICROS).leading_zeros();
    (doublings as usize).min(LATENCY_BUCKETS - 1)
}

/// Estimates the latency at `quantile` (0.0 to 1.0) in microseconds, interpolating linearly within
/// a bucket. Returns `None` if the histogram is empty.
pub fn percentile(buckets: &[u64], quantile: f64) -> Option<u64> {
    let mut remaining_samples = buckets.iter().map(|count| *count as f64).sum::<f64>() * quantile;
    for (index, count) in buckets.iter().take(LATENCY_BUCKETS).enumerate() {
        let count = *count as f64;
        let upper_bound = (FIRST_BUCKET_MICROS << index) as f64;
        let lower_bound = if index == 0 { 0.0 } else { upper_bound / 2.0 };

        remaining_samples -= count;
        if remaining_samples <= 0.0 && count > 0.0 {
            return Some(
                (upper_bound + (upper_bound - lower_bound) * remaining_samples / count) as u64,
            );
        }
    }
    None
}

/// Combines request and byte counts into one measure of traffic. When space runs out, the rows with
/// the least traffic are dropped first.
pub fn traffic_weight(requests: u64, bytes: u64) -> u64 {
    requests + bytes / BYTES_PER_REQUEST
}

fn add_histogram(sum: &mut Vec<u64>, addend: &[u64]) {
    sum.resize(sum.len().max(addend.len()), 0);
    for (total, count) in sum.iter_mut().zip(addend) {
        *total += count;
    }
}

/// Adds the counters and latency histogram of `addend`, if present, to `sum`.
pub fn add_counts(sum: &mut pb::Counts, addend: Option<&pb::Counts>) {
    let Some(addend) = addend else { return };
    sum.requests += addend.requests;
    sum.errors += addend.errors;
    sum.conflicts += addend.conflicts;
    sum.request_bytes += addend.request_bytes;
    sum.response_bytes += addend.response_bytes;
    sum.micros += addend.micros;
    add_histogram(&mut sum.latency, &addend.latency);
}

/// Merges the statistics of consecutive time intervals, which must be ordered oldest first.
pub fn merge_periods(periods: impl IntoIterator<Item = pb::Period>) -> pb::Period {
    let mut sum = pb::Period::default();
    for mut period in periods {
        add_counts(sum.reads.get_or_insert_default(), period.reads.as_ref());
        add_counts(sum.writes.get_or_insert_default(), period.writes.as_ref());
        add_histogram(&mut sum.syncs, &period.syncs);
        sum.groups.append(&mut period.groups);
        sum.keys.append(&mut period.keys);

        sum = pb::Period {
            start: if sum.start == 0 { period.start } else { sum.start },
            resident_bytes: sum.resident_bytes.max(period.resident_bytes),
            cpu_micros: sum.cpu_micros + period.cpu_micros,
            throttled_micros: sum.throttled_micros + period.throttled_micros,
            sizes: if period.sizes.is_empty() { sum.sizes } else { period.sizes },
            syncs: sum.syncs,
            reads: sum.reads,
            writes: sum.writes,
            groups: sum.groups,
            keys: sum.keys,
            ..period
        };
    }
    pb::Period { groups: combine_rows(sum.groups), keys: combine_rows(sum.keys), ..sum }
}

/// Sums the rows that have the same name, operation and client, and sorts them by descending
/// traffic.
fn combine_rows(rows: Vec<pb::TrafficRow>) -> Vec<pb::TrafficRow> {
    let mut sums = BTreeMap::<_, pb::Counts>::new();
    for row in rows {
        add_counts(
            sums.entry((row.name, row.operation, row.client)).or_default(),
            row.counts.as_ref(),
        );
    }

    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|(_, counts)| {
        Reverse(traffic_weight(counts.requests, counts.request_bytes + counts.response_bytes))
    });
    let to_row = |((name, operation, client), counts)| pb::TrafficRow {
        client,
        operation,
        name,
        counts: Some(counts),
    };
    sums.into_iter().map(to_row).collect()
}

/// Drops the rows with the least traffic until the rest fit into `max_bytes`. The rows must be
/// sorted, as [`merge_periods`] leaves them.
pub(crate) fn trim_period(period: &mut pb::Period, max_bytes: usize) {
    split_off_excess_rows(&mut period.sizes, max_bytes / 8);
    split_off_excess_rows(&mut period.keys, max_bytes * 3 / 8);

    // Sum the dropped rows across clients, so that many low-traffic clients still appear as a
    // total.
    let mut low_traffic_rows = split_off_excess_rows(&mut period.groups, max_bytes * 3 / 8);
    for row in &mut low_traffic_rows {
        row.client.clear();
    }
    let mut group_totals = combine_rows(low_traffic_rows);
    split_off_excess_rows(&mut group_totals, max_bytes / 8);
    period.groups.append(&mut group_totals);
}

/// Keeps the leading rows that fit into `max_bytes`, and returns the rest.
fn split_off_excess_rows<M: mainstay_proto::Message>(
    rows: &mut Vec<M>,
    max_bytes: usize,
) -> Vec<M> {
    let mut total_bytes = 0;
    for (index, row) in rows.iter().enumerate() {
        // Allow four bytes for the field tag and the length prefix.
        total_bytes += row.encoded_len() + 4;
        if total_bytes > max_bytes {
            return rows.split_off(index);
        }
    }
    Vec::new()
}

/// Trims the statistics of a time interval to `max_bytes`, and encodes them as protobuf.
pub(crate) fn encode_period(mut period: pb::Period, max_bytes: usize) -> Box<[u8]> {
    trim_period(&mut period, max_bytes);
    period.encode_to_vec().into()
}
