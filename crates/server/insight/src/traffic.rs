//! The tables in which serving threads count the requests of the current second.

use std::hash::BuildHasher as _;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use mainstay_proto::mainstaypb as pb;
use mainstay_types::limits::{
    INSIGHT_SLOW_PER_SECOND_MAX, INSIGHT_TABLE_ROWS, INSIGHT_WRITERS_WAITING_MAX,
};

use crate::period::{LATENCY_BUCKETS, bucket_of, weight};
use crate::short_name;
use crate::tally::group_of;

/// Rows among which a name can lie.
const WAYS: usize = 4;

/// The seed keeps a client from choosing keys that evict a certain row.
static HASHER: LazyLock<foldhash::fast::RandomState> = LazyLock::new(Default::default);

/// A request that has ended.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// From [`crate::Insight::client`].
    pub client: &'a Arc<str>,
    /// Such as `get` or `list all`.
    pub operation: &'static str,
    /// The key, the start of the range, or nothing.
    pub key: &'a [u8],
    /// Whether `key` is the only key of the request.
    pub is_one_key: bool,
    /// Whether the request goes through the log.
    pub is_write: bool,
    /// Whether the request has failed, or its client has given up.
    pub is_error: bool,
    /// Whether the comparison of a transaction has failed.
    pub is_conflict: bool,
    /// Bytes of request and response.
    pub bytes: (u64, u64),
    /// Its duration.
    pub micros: u64,
    /// The revision that the request has made, or 0.
    pub revision: i64,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    errors: u32,
    conflicts: u32,
    bytes: (u64, u64),
    micros: u64,
    latency: [u32; LATENCY_BUCKETS],
}

impl Counts {
    /// The counters wrap, because the thread that empties them may stall for ever.
    fn add(&mut self, request: &Request<'_>) {
        self.errors = self.errors.wrapping_add(request.is_error.into());
        self.conflicts = self.conflicts.wrapping_add(request.is_conflict.into());
        self.bytes = (self.bytes.0 + request.bytes.0, self.bytes.1 + request.bytes.1);
        self.micros += request.micros;
        let bucket = &mut self.latency[bucket_of(request.micros)];
        *bucket = bucket.wrapping_add(1);
    }

    fn to_message(self) -> pb::Counts {
        let used = self.latency.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1);
        let latency: Vec<u64> =
            self.latency[..used].iter().map(|count| u64::from(*count)).collect();
        pb::Counts {
            requests: latency.iter().sum(),
            errors: self.errors.into(),
            conflicts: self.conflicts.into(),
            request_bytes: self.bytes.0,
            response_bytes: self.bytes.1,
            micros: self.micros,
            latency,
        }
    }
}

#[derive(Default)]
struct Row {
    client: Option<Arc<str>>,
    operation: &'static str,
    name: Vec<u8>,
    counts: Counts,
}

/// A set-associative table. A new row replaces the lightest of its set and inherits its weight, so a
/// heavy row stays among any number of rare ones (Metwally, Agrawal, El Abbadi: Space-Saving, 2005).
#[derive(Default)]
struct Table {
    /// Hash and weight of each row, so that a search reads one cache line. Empty until the first use.
    heads: Vec<(u64, u64)>,
    rows: Vec<Row>,
}

impl Table {
    fn add(&mut self, client: Option<&Arc<str>>, name: &[u8], request: &Request<'_>) {
        if self.heads.is_empty() {
            self.heads.resize(INSIGHT_TABLE_ROWS, (0, 0));
            self.rows.resize_with(INSIGHT_TABLE_ROWS, Row::default);
        }
        // Equal clients have one address, which their row keeps in use.
        let hash = HASHER.hash_one((client.map(|it| it.as_ptr()), request.operation, name));
        let first = hash as usize % (INSIGHT_TABLE_ROWS / WAYS) * WAYS;
        let set = first..first + WAYS;
        let at = set.clone().find(|at| self.heads[*at].0 == hash).unwrap_or_else(|| {
            let lightest = set.min_by_key(|at| self.heads[*at].1).unwrap_or(first);
            let row = &mut self.rows[lightest];
            (row.client, row.operation, row.counts) =
                (client.cloned(), request.operation, Counts::default());
            row.name.clear();
            row.name.reserve_exact(name.len());
            row.name.extend_from_slice(name);
            lightest
        });
        self.heads[at] = (hash, self.heads[at].1 + weight(1, request.bytes.0 + request.bytes.1));
        self.rows[at].counts.add(request);
    }

    fn into_rows(self) -> Vec<pb::TrafficRow> {
        let message = |row: Row| pb::TrafficRow {
            client: row.client.as_deref().unwrap_or_default().to_owned(),
            operation: row.operation.to_owned(),
            name: Bytes::from(row.name),
            counts: Some(row.counts.to_message()),
        };
        self.rows.into_iter().filter(|row| !row.operation.is_empty()).map(message).collect()
    }
}

/// A revision, its time, and the client that has written it.
pub(crate) type Writer = (i64, i64, Arc<str>);

/// Everything that one thread has counted since the stripe was last emptied.
#[derive(Default)]
pub(crate) struct Stripe {
    reads: Counts,
    writes: Counts,
    groups: Table,
    keys: Table,
    pub(crate) writers: Vec<Writer>,
    pub(crate) slow: Vec<pb::SlowRequest>,
}

impl Stripe {
    pub(crate) fn count(&mut self, request: &Request<'_>) {
        if request.is_write { &mut self.writes } else { &mut self.reads }.add(request);
        let key = short_name(request.key);
        self.groups.add(Some(request.client), group_of(key), request);
        if request.is_one_key {
            self.keys.add(None, key, request);
        }
        if request.revision > 0 && self.writers.len() < INSIGHT_WRITERS_WAITING_MAX {
            self.writers.push((request.revision, crate::now(), Arc::clone(request.client)));
        }
    }

    pub(crate) fn add_slow(&mut self, slow: pb::SlowRequest) {
        self.slow.push(slow);
        keep_slowest(&mut self.slow);
    }

    /// Returns the counts, without times and without the member's state. `None` without a request.
    pub(crate) fn into_period(self) -> Option<pb::Period> {
        (!self.groups.heads.is_empty()).then(|| pb::Period {
            reads: Some(self.reads.to_message()),
            writes: Some(self.writes.to_message()),
            groups: self.groups.into_rows(),
            keys: self.keys.into_rows(),
            ..pb::Period::default()
        })
    }
}

pub(crate) fn keep_slowest(slow: &mut Vec<pb::SlowRequest>) {
    slow.sort_by_key(|request| std::cmp::Reverse(request.micros));
    slow.truncate(INSIGHT_SLOW_PER_SECOND_MAX);
}
