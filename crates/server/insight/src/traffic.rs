//! The tables in which request threads count the requests of the current second.

use std::hash::BuildHasher as _;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use mainstay_proto::mainstaypb as pb;
use mainstay_types::limits::{
    INSIGHT_SLOW_PER_SECOND_MAX, INSIGHT_TABLE_ROWS, INSIGHT_WRITERS_WAITING_MAX,
};

use crate::period::{LATENCY_BUCKETS, latency_bucket_index, traffic_weight};
use crate::tally::key_group;
use crate::truncate_key;

/// Associativity of a table: the number of rows in which a given name can be stored.
const ROWS_PER_SET: usize = 4;

/// Randomly seeded, so that a client cannot choose keys that evict a particular row.
static HASHER: LazyLock<foldhash::fast::RandomState> = LazyLock::new(Default::default);

/// The properties of a completed request that the traffic statistics record.
#[derive(Clone, Copy, Debug)]
pub struct CompletedRequest<'a> {
    /// The client's name, as returned by [`crate::InsightCollector::intern_client`].
    pub client: &'a Arc<str>,
    /// The name of the operation, such as `get` or `list all`.
    pub operation: &'static str,
    /// The key or the start of the range. Empty if the request has no key.
    pub key: &'a [u8],
    /// Whether `key` is the only key of the request.
    pub is_single_key: bool,
    /// Whether the request goes through the Raft log.
    pub is_write: bool,
    /// Whether the request failed or was canceled by its client.
    pub is_error: bool,
    /// Whether the comparison of a transaction has failed.
    pub is_conflict: bool,
    /// Size of the request, in bytes.
    pub request_bytes: u64,
    /// Size of the response, in bytes.
    pub response_bytes: u64,
    /// How long the request took, in microseconds.
    pub duration_micros: u64,
    /// The revision that the request created, or 0.
    pub revision: i64,
}

#[derive(Clone, Copy, Default)]
struct RequestCounters {
    errors: u32,
    conflicts: u32,
    request_bytes: u64,
    response_bytes: u64,
    micros: u64,
    latency: [u32; LATENCY_BUCKETS],
}

impl RequestCounters {
    /// Counts a request. The 32-bit counters wrap instead of panicking, because they can overflow
    /// if the thread that resets them stalls.
    fn add(&mut self, request: &CompletedRequest<'_>) {
        self.errors = self.errors.wrapping_add(request.is_error.into());
        self.conflicts = self.conflicts.wrapping_add(request.is_conflict.into());

        self.request_bytes += request.request_bytes;
        self.response_bytes += request.response_bytes;

        self.micros += request.duration_micros;
        let bucket = &mut self.latency[latency_bucket_index(request.duration_micros)];
        *bucket = bucket.wrapping_add(1);
    }

    fn to_proto(self) -> pb::Counts {
        let bucket_count =
            self.latency.iter().rposition(|count| *count > 0).map_or(0, |index| index + 1);
        let latency: Vec<u64> =
            self.latency[..bucket_count].iter().map(|count| u64::from(*count)).collect();
        pb::Counts {
            requests: latency.iter().sum(),
            errors: self.errors.into(),
            conflicts: self.conflicts.into(),
            request_bytes: self.request_bytes,
            response_bytes: self.response_bytes,
            micros: self.micros,
            latency,
        }
    }
}

#[derive(Default)]
struct TrafficEntry {
    client: Option<Arc<str>>,
    operation: &'static str,
    name: Vec<u8>,
    counts: RequestCounters,
}

#[derive(Clone, Copy, Default)]
struct RowHeader {
    hash: u64,
    weight: u64,
}

/// A set-associative table of the heaviest sources of traffic.
///
/// A new row replaces the lightest row of its set and inherits its weight, so a heavy row survives
/// any number of rare ones (Metwally, Agrawal, El Abbadi: Space-Saving, 2005).
#[derive(Default)]
struct HeavyHitterTable {
    /// Stored apart from `rows`, so that a lookup reads one cache line. Empty until first use.
    headers: Vec<RowHeader>,
    rows: Vec<TrafficEntry>,
}

impl HeavyHitterTable {
    fn add(&mut self, client: Option<&Arc<str>>, name: &[u8], request: &CompletedRequest<'_>) {
        if self.headers.is_empty() {
            self.headers.resize(INSIGHT_TABLE_ROWS, RowHeader::default());
            self.rows.resize_with(INSIGHT_TABLE_ROWS, TrafficEntry::default);
        }

        // Client names are interned, so the pointer identifies the client. The row holds a
        // reference to the name, which prevents the address from being reused.
        let hash = HASHER.hash_one((client.map(|client| client.as_ptr()), request.operation, name));
        let set_start = hash as usize % (INSIGHT_TABLE_ROWS / ROWS_PER_SET) * ROWS_PER_SET;
        let candidate_rows = set_start..set_start + ROWS_PER_SET;
        let index = if let Some(index) =
            candidate_rows.clone().find(|index| self.headers[*index].hash == hash)
        {
            index
        } else {
            let lightest_index =
                candidate_rows.min_by_key(|index| self.headers[*index].weight).unwrap_or(set_start);
            let row = &mut self.rows[lightest_index];
            row.client = client.cloned();
            row.operation = request.operation;
            row.counts = RequestCounters::default();
            row.name.clear();
            row.name.reserve_exact(name.len());
            row.name.extend_from_slice(name);
            lightest_index
        };

        let total_bytes = request.request_bytes + request.response_bytes;
        self.headers[index].hash = hash;
        self.headers[index].weight += traffic_weight(1, total_bytes);
        self.rows[index].counts.add(request);
    }

    fn into_rows(self) -> Vec<pb::TrafficRow> {
        let to_proto = |row: TrafficEntry| pb::TrafficRow {
            client: row.client.as_deref().unwrap_or_default().to_owned(),
            operation: row.operation.to_owned(),
            name: Bytes::from(row.name),
            counts: Some(row.counts.to_proto()),
        };
        self.rows.into_iter().filter(|row| !row.operation.is_empty()).map(to_proto).collect()
    }
}

/// Records which client created a revision, and when.
pub(crate) struct RevisionWriter {
    pub(crate) revision: i64,
    pub(crate) time_ms: i64,
    pub(crate) client: Arc<str>,
}

/// One independently locked set of counters, holding the requests since it was last collected.
#[derive(Default)]
pub(crate) struct TrafficStripe {
    reads: RequestCounters,
    writes: RequestCounters,
    groups: HeavyHitterTable,
    keys: HeavyHitterTable,
    pub(crate) writers: Vec<RevisionWriter>,
    pub(crate) slow_requests: Vec<pb::SlowRequest>,
}

impl TrafficStripe {
    pub(crate) fn record_request(&mut self, request: &CompletedRequest<'_>) {
        let totals = if request.is_write { &mut self.writes } else { &mut self.reads };
        totals.add(request);

        let key = truncate_key(request.key);
        self.groups.add(Some(request.client), key_group(key), request);
        if request.is_single_key {
            self.keys.add(None, key, request);
        }

        if request.revision > 0 && self.writers.len() < INSIGHT_WRITERS_WAITING_MAX {
            self.writers.push(RevisionWriter {
                revision: request.revision,
                time_ms: crate::unix_now_ms(),
                client: Arc::clone(request.client),
            });
        }
    }

    pub(crate) fn record_slow_request(&mut self, request: pb::SlowRequest) {
        self.slow_requests.push(request);
        keep_slowest_requests(&mut self.slow_requests);
    }

    /// Converts the counts to a `pb::Period` without timestamps or member state. Returns `None` if
    /// no request was counted.
    pub(crate) fn into_period(self) -> Option<pb::Period> {
        (!self.groups.headers.is_empty()).then(|| pb::Period {
            reads: Some(self.reads.to_proto()),
            writes: Some(self.writes.to_proto()),
            groups: self.groups.into_rows(),
            keys: self.keys.into_rows(),
            ..pb::Period::default()
        })
    }
}

pub(crate) fn keep_slowest_requests(slow_requests: &mut Vec<pb::SlowRequest>) {
    slow_requests.sort_by_key(|request| std::cmp::Reverse(request.micros));
    slow_requests.truncate(INSIGHT_SLOW_PER_SECOND_MAX);
}
