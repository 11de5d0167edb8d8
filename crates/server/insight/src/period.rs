//! Arithmetic on periods, which the member and its tools share.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mainstay_proto::Message as _;
use mainstay_proto::mainstaypb as pb;

/// Number of buckets of durations. The last one has all that are longer than four seconds.
pub const LATENCY_BUCKETS: usize = 16;
/// End of the first bucket. Each further one ends at twice the one before.
const FIRST_BUCKET_MICROS: u64 = 250;
/// Bytes that weigh as much as one request.
const BYTES_PER_REQUEST: u64 = 4096;

/// Returns the bucket of a duration.
pub fn bucket_of(micros: u64) -> usize {
    let doublings = u64::BITS - (micros.saturating_sub(1) / FIRST_BUCKET_MICROS).leading_zeros();
    (doublings as usize).min(LATENCY_BUCKETS - 1)
}

/// Returns the microseconds within which this share of the durations lies, or `None` without any.
pub fn percentile(buckets: &[u64], share: f64) -> Option<u64> {
    let mut left = buckets.iter().map(|count| *count as f64).sum::<f64>() * share;
    buckets.iter().take(LATENCY_BUCKETS).enumerate().find_map(|(at, count)| {
        let count = *count as f64;
        let end = (FIRST_BUCKET_MICROS << at) as f64;
        let start = if at == 0 { 0.0 } else { end / 2.0 };
        left -= count;
        (left <= 0.0 && count > 0.0).then(|| (end + (end - start) * left / count) as u64)
    })
}

/// Returns how much a row matters when rows are dropped.
pub fn weight(requests: u64, bytes: u64) -> u64 {
    requests + bytes / BYTES_PER_REQUEST
}

fn add_buckets(sum: &mut Vec<u64>, more: &[u64]) {
    sum.resize(sum.len().max(more.len()), 0);
    sum.iter_mut().zip(more).for_each(|(sum, more)| *sum += more);
}

/// Adds `more` to `sum`.
pub fn add_counts(sum: &mut pb::Counts, more: Option<&pb::Counts>) {
    let Some(more) = more else { return };
    sum.requests += more.requests;
    sum.errors += more.errors;
    sum.conflicts += more.conflicts;
    sum.request_bytes += more.request_bytes;
    sum.response_bytes += more.response_bytes;
    sum.micros += more.micros;
    add_buckets(&mut sum.latency, &more.latency);
}

/// Returns one period for several, which must be oldest first.
pub fn merge(periods: impl IntoIterator<Item = pb::Period>) -> pb::Period {
    let mut sum = pb::Period::default();
    for mut next in periods {
        add_counts(sum.reads.get_or_insert_default(), next.reads.as_ref());
        add_counts(sum.writes.get_or_insert_default(), next.writes.as_ref());
        add_buckets(&mut sum.syncs, &next.syncs);
        sum.groups.append(&mut next.groups);
        sum.keys.append(&mut next.keys);
        sum = pb::Period {
            start: if sum.start == 0 { next.start } else { sum.start },
            resident_bytes: sum.resident_bytes.max(next.resident_bytes),
            cpu_micros: sum.cpu_micros + next.cpu_micros,
            throttled_micros: sum.throttled_micros + next.throttled_micros,
            sizes: if next.sizes.is_empty() { sum.sizes } else { next.sizes },
            syncs: sum.syncs,
            reads: sum.reads,
            writes: sum.writes,
            groups: sum.groups,
            keys: sum.keys,
            ..next
        };
    }
    pb::Period { groups: combine(sum.groups), keys: combine(sum.keys), ..sum }
}

/// Adds up equal rows, and returns the heaviest first.
fn combine(rows: Vec<pb::TrafficRow>) -> Vec<pb::TrafficRow> {
    let mut sums = BTreeMap::<_, pb::Counts>::new();
    for row in rows {
        add_counts(
            sums.entry((row.name, row.operation, row.client)).or_default(),
            row.counts.as_ref(),
        );
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|(_, it)| Reverse(weight(it.requests, it.request_bytes + it.response_bytes)));
    let row = |((name, operation, client), counts)| pb::TrafficRow {
        client,
        operation,
        name,
        counts: Some(counts),
    };
    sums.into_iter().map(row).collect()
}

/// Drops the lightest rows of a merged period, until it fits into `bytes`.
pub(crate) fn trim(period: &mut pb::Period, bytes: usize) {
    keep(&mut period.sizes, bytes / 8);
    keep(&mut period.keys, bytes * 3 / 8);
    // A crowd of light clients still shows in the row of its group.
    let mut light = keep(&mut period.groups, bytes * 3 / 8);
    light.iter_mut().for_each(|row| row.client.clear());
    let mut light = combine(light);
    keep(&mut light, bytes / 8);
    period.groups.append(&mut light);
}

/// Keeps the first rows that fit into `bytes`, and returns the others.
fn keep<M: mainstay_proto::Message>(rows: &mut Vec<M>, mut bytes: usize) -> Vec<M> {
    let fits =
        |row: &&M| bytes.checked_sub(row.encoded_len() + 4).map(|left| bytes = left).is_some();
    let kept = rows.iter().take_while(fits).count();
    rows.split_off(kept)
}

/// Returns the bytes of a period that [`trim`] has fitted into `bytes`.
pub(crate) fn encode(mut period: pb::Period, bytes: usize) -> Box<[u8]> {
    trim(&mut period, bytes);
    period.encode_to_vec().into()
}
