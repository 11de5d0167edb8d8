//! Generates random operations from a seed.
//!
//! The key space is small so that operations interact. Every request option is exercised,
//! occasionally with a value that no sensible client would send.

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;
use pb::compare::TargetUnion;
use pb::request_op::Request;

use super::op::{DifferentialOp, FUTURE_STREAM, STREAM_COUNT, relative_revision};
use super::rng::EpisodeRng;

/// IDs of the long-lived leases, including a negative ID and the largest possible one.
const LEASE_IDS: [i64; 8] = [1, 2, 3, 4, 5, 0x7fff, -2, i64::MAX];

/// ID of the nonexistent member for which alarms are raised.
const ALARM_MEMBER_ID: u64 = 7;

/// Depth at which transactions contain no further transactions.
const TXN_DEPTH_MAX: u32 = 3;

/// A request that clears an active alarm after a delay.
#[derive(Debug)]
struct PendingAlarmDisarm {
    /// Number of operations until `op` is sent.
    delay_ops: u64,
    op: DifferentialOp,
}

/// Generates the operations of one episode, in alternating bursts of reads and writes.
#[derive(Debug)]
pub struct OpGenerator {
    rng: EpisodeRng,
    keys: Vec<Bytes>,
    remaining_burst_ops: u64,
    is_read_burst: bool,
    /// One entry for each alarm that was activated and is not yet disarmed.
    pending_disarms: Vec<PendingAlarmDisarm>,
}

impl OpGenerator {
    /// Creates a generator. The same seed always yields the same operations.
    pub fn new(seed: u64) -> OpGenerator {
        let mut keys: Vec<Bytes> = Vec::new();
        for directory in ["a/", "b/", "b/c/"] {
            keys.extend((0..8).map(|n| Bytes::from(format!("{directory}{n}"))));
        }
        for key in ["a", "b", "a/", "z"] {
            keys.push(Bytes::from_static(key.as_bytes()));
        }
        for key in [&b"\0"[..], b"\0\0", b"\xff", b"\xff\xff", b"a\0", b"\x80\xfe"] {
            keys.push(Bytes::from_static(key));
        }
        keys.push(Bytes::from(vec![b'k'; 300]));

        OpGenerator {
            rng: EpisodeRng::new(seed),
            keys,
            remaining_burst_ops: 0,
            is_read_burst: false,
            pending_disarms: Vec::new(),
        }
    }

    /// Returns the next `count` operations.
    pub fn take(&mut self, count: usize) -> Vec<DifferentialOp> {
        (0..count).map(|_| self.next_op()).collect()
    }

    fn next_op(&mut self) -> DifferentialOp {
        for disarm in &mut self.pending_disarms {
            disarm.delay_ops = disarm.delay_ops.saturating_sub(1);
        }
        if let Some(index) = self.pending_disarms.iter().position(|disarm| disarm.delay_ops == 0) {
            return self.pending_disarms.remove(index).op;
        }

        if self.remaining_burst_ops == 0 {
            self.is_read_burst = !self.is_read_burst;
            self.remaining_burst_ops =
                if self.is_read_burst { 4 + self.rng.below(16) } else { 1 + self.rng.below(6) };
        }
        self.remaining_burst_ops -= 1;
        if self.is_read_burst { self.random_read() } else { self.random_write() }
    }

    fn random_read(&mut self) -> DifferentialOp {
        match self.rng.below(1000) {
            0..560 => DifferentialOp::Range(self.random_range()),
            560..760 => DifferentialOp::RangeStream(self.random_range()),
            760..860 => DifferentialOp::Txn(self.random_read_only_txn()),
            860..920 => DifferentialOp::TimeToLive(pb::LeaseTimeToLiveRequest {
                id: self.random_lease_id(),
                keys: self.rng.chance(2, 3),
            }),
            920..950 => DifferentialOp::Leases,
            950..990 => {
                DifferentialOp::HashKv(pb::HashKvRequest { revision: self.random_revision() })
            }
            _ => DifferentialOp::Members(pb::MemberListRequest {
                linearizable: self.rng.chance(1, 2),
            }),
        }
    }

    fn random_write(&mut self) -> DifferentialOp {
        match self.rng.below(1000) {
            0..430 => {
                let allow_ignore_flags = true;
                DifferentialOp::Put(self.random_put(allow_ignore_flags))
            }
            430..570 => DifferentialOp::Delete(self.random_delete(true)),
            570..790 => DifferentialOp::Txn(self.random_txn()),
            790..810 => DifferentialOp::Compact(self.random_compaction()),
            810..850 => DifferentialOp::Grant(pb::LeaseGrantRequest {
                id: self.random_lease_id(),
                ttl: self.random_long_ttl(),
            }),
            850..854 => DifferentialOp::ShortLease(self.random_short_lease()),
            854..880 => {
                DifferentialOp::Revoke(pb::LeaseRevokeRequest { id: self.random_any_lease_id() })
            }
            880..915 => DifferentialOp::KeepAlive(pb::LeaseKeepAliveRequest {
                id: self.random_any_lease_id(),
            }),
            915..930 => self.random_alarm(),
            930..968 => self.random_watch(),
            968..990 => {
                let id = self.rng.between(-1, 8);
                DifferentialOp::CancelWatch(self.random_stream_index(), id)
            }
            990..996 => DifferentialOp::CloseStream(self.random_stream_index()),
            _ => DifferentialOp::WaitForWatchers,
        }
    }

    fn random_stream_index(&mut self) -> usize {
        usize::try_from(self.rng.below(STREAM_COUNT as u64)).expect("the number is small")
    }

    fn random_key(&mut self) -> Bytes {
        if self.rng.chance(1, 120) {
            return Bytes::new();
        }
        self.rng.pick(&self.keys)
    }

    /// Returns a key and a range end that select one of: a single key, all keys, all keys from a
    /// given key, a prefix, an empty range, or the range between two arbitrary keys.
    fn random_key_range(&mut self) -> (Bytes, Bytes) {
        let key = self.random_key();
        match self.rng.below(16) {
            0..6 => (key, Bytes::new()),
            6 => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            7 => (key, Bytes::from_static(b"\0")),
            8..12 => {
                let start = self.rng.pick(&[&b"a/"[..], b"b/", b"b/c/", b"a", b"\xff"]);
                (Bytes::from_static(start), prefix_end(start))
            }
            12 => (key.clone(), key),
            _ => (key, self.random_key()),
        }
    }

    fn random_value(&mut self) -> Bytes {
        match self.rng.below(4000) {
            // Just below and just above the default request size limit of 1.5 MiB.
            0 => Bytes::from(vec![b'x'; 1_500_000]),
            1 => Bytes::from(vec![b'x'; 1_600_000]),
            2..12 => {
                let len = 10_000 + self.rng.below(150_000);
                Bytes::from(vec![b'y'; usize::try_from(len).expect("the number is small")])
            }
            12..300 => Bytes::new(),
            300..1000 => {
                let random_bytes = self.rng.next().to_be_bytes();
                Bytes::copy_from_slice(&random_bytes[..usize::from(random_bytes[0] % 8)])
            }
            _ => Bytes::from(format!("v{}", self.rng.below(6))),
        }
    }

    fn random_lease_id(&mut self) -> i64 {
        self.rng.pick(&LEASE_IDS)
    }

    /// Usually returns one of [`LEASE_IDS`], and occasionally an ID that is never granted.
    fn random_any_lease_id(&mut self) -> i64 {
        if self.rng.chance(1, 12) {
            self.rng.pick(&[0, 99, i64::MIN])
        } else {
            self.random_lease_id()
        }
    }

    fn random_long_ttl(&mut self) -> i64 {
        let extreme_ttls = [9_000_000_000, 9_000_000_001, i64::MAX, 1 << 32];
        if self.rng.chance(1, 8) {
            self.rng.pick(&extreme_ttls)
        } else {
            self.rng.between(5000, 90_000)
        }
    }

    fn random_short_lease(&mut self) -> pb::LeaseGrantRequest {
        if self.rng.chance(1, 3) {
            return pb::LeaseGrantRequest { id: 0, ttl: self.random_long_ttl() };
        }
        pb::LeaseGrantRequest { id: 777, ttl: self.rng.pick(&[0, 1, 2, -1, i64::MIN]) }
    }

    /// Returns a revision that is usually recent, but sometimes old, in the future or invalid.
    fn random_revision(&mut self) -> i64 {
        match self.rng.below(20) {
            0..9 => 0,
            9..15 => relative_revision(-self.rng.between(0, 12)),
            15..17 => relative_revision(-self.rng.between(0, 200)),
            17 => relative_revision(self.rng.between(1, 4)),
            18 => self.rng.pick(&[1, 2, 0, i64::MAX]),
            _ => self.rng.pick(&[-1, -7, i64::MIN]),
        }
    }

    /// Returns a bound such as `min_mod_revision`. Usually 0, which disables the filter.
    fn random_revision_filter(&mut self) -> i64 {
        match self.rng.below(24) {
            0 => relative_revision(-self.rng.between(0, 60)),
            1 if self.rng.chance(1, 8) => -1,
            _ => 0,
        }
    }

    fn random_range(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.random_key_range();
        let is_sorted = self.rng.chance(1, 4);
        let mut request = pb::RangeRequest {
            key,
            range_end,
            limit: match self.rng.below(12) {
                0..8 => 0,
                8..10 => self.rng.between(1, 4),
                10 => self.rng.between(5, 30),
                _ => self.rng.pick(&[-1, i64::MIN, i64::MAX, 1]),
            },
            revision: if self.rng.chance(1, 2) { self.random_revision() } else { 0 },
            sort_order: if is_sorted { self.rng.pick(&[0, 1, 2]) } else { 0 },
            sort_target: if is_sorted { self.rng.pick(&[0, 1, 2, 3, 4]) } else { 0 },
            serializable: self.rng.chance(1, 3),
            keys_only: self.rng.chance(1, 6),
            count_only: self.rng.chance(1, 8),
            min_mod_revision: self.random_revision_filter(),
            max_mod_revision: self.random_revision_filter(),
            min_create_revision: self.random_revision_filter(),
            max_create_revision: self.random_revision_filter(),
        };

        if self.rng.chance(1, 80) {
            request.sort_order = self.rng.pick(&[0, 3, -1, 99]);
            request.sort_target = self.rng.pick(&[0, 5, -1, 99]);
        }
        request
    }

    fn random_put(&mut self, allow_ignore_flags: bool) -> pb::PutRequest {
        let ignore_value = allow_ignore_flags && self.rng.chance(1, 10);
        let ignore_lease = allow_ignore_flags && self.rng.chance(1, 10);
        // Setting a value or lease together with its `ignore_*` flag makes the request invalid.
        let allow_conflicting_fields = self.rng.chance(1, 10);
        let has_lease = self.rng.chance(1, 4) && (!ignore_lease || allow_conflicting_fields);

        pb::PutRequest {
            key: self.random_key(),
            value: if ignore_value && !allow_conflicting_fields {
                Bytes::new()
            } else {
                self.random_value()
            },
            lease: if has_lease { self.random_lease_id() } else { 0 },
            prev_kv: self.rng.chance(1, 3),
            ignore_value,
            ignore_lease,
        }
    }

    fn random_delete(&mut self, allow_open_range: bool) -> pb::DeleteRangeRequest {
        let (key, mut range_end) = self.random_key_range();
        if &range_end[..] == b"\0" && (!allow_open_range || self.rng.chance(4, 5)) {
            range_end = Bytes::new();
        }
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.rng.chance(1, 3) }
    }

    fn random_compare(&mut self) -> pb::Compare {
        let mut target = self.rng.below(5);
        // Occasionally the operand does not match the target, or is missing.
        let operand_kind = if self.rng.chance(1, 20) { self.rng.below(6) } else { target };
        let version = self.rng.between(0, 3);
        let target_union = match operand_kind {
            0 => Some(TargetUnion::Version(version)),
            1 => Some(TargetUnion::CreateRevision(self.random_compared_revision())),
            2 => Some(TargetUnion::ModRevision(self.random_compared_revision())),
            3 => Some(TargetUnion::Value(self.random_value())),
            4 => Some(TargetUnion::Lease(self.random_any_lease_id())),
            _ => None,
        };

        let mut result = i32::try_from(self.rng.below(4)).expect("the number is small");
        // Occasionally use numbers that the protobuf enums do not define.
        if self.rng.chance(1, 60) {
            target = 5 + self.rng.below(3);
        }
        if self.rng.chance(1, 60) {
            result = self.rng.pick(&[4, 17, -1]);
        }

        let (key, mut range_end) = self.random_key_range();
        if self.rng.chance(2, 3) {
            range_end = Bytes::new();
        }
        let target = i32::try_from(target).expect("the number is small");
        pb::Compare { result, target, key, range_end, target_union }
    }

    fn random_compared_revision(&mut self) -> i64 {
        if self.rng.chance(1, 3) { 0 } else { relative_revision(-self.rng.between(0, 40)) }
    }

    fn random_read_only_txn(&mut self) -> pb::TxnRequest {
        let random_count = |rng: &mut EpisodeRng| rng.below(4);
        let compare_count = random_count(&mut self.rng);
        let success_count = random_count(&mut self.rng);
        let failure_count = random_count(&mut self.rng);
        let random_range_op = |generator: &mut OpGenerator| pb::RequestOp {
            request: Some(Request::RequestRange(generator.random_range())),
        };

        pb::TxnRequest {
            compare: (0..compare_count).map(|_| self.random_compare()).collect(),
            success: (0..success_count).map(|_| random_range_op(self)).collect(),
            failure: (0..failure_count).map(|_| random_range_op(self)).collect(),
        }
    }

    fn random_txn(&mut self) -> pb::TxnRequest {
        // Upstream panics on a put with `ignore_value` after an open-ended delete, because its
        // overlap check treats the range end "\0" as an ordinary key. So a transaction may use
        // one or the other, but never both.
        let allow_ignore_flags = self.rng.chance(1, 2);
        self.random_txn_at_depth(0, allow_ignore_flags)
    }

    fn random_txn_at_depth(&mut self, depth: u32, allow_ignore_flags: bool) -> pb::TxnRequest {
        let mut request = pb::TxnRequest::default();
        for _ in 0..self.rng.below(3) {
            request.compare.push(self.random_compare());
        }
        for branch in [&mut request.success, &mut request.failure] {
            for _ in 0..self.rng.below(4) {
                branch.push(self.random_request_op(depth, allow_ignore_flags));
            }
        }

        // Occasionally probe the default limit of 128 operations per transaction.
        if depth == 0 && self.rng.chance(1, 150) {
            let op = self.random_request_op(TXN_DEPTH_MAX, allow_ignore_flags);
            request.success = vec![op; self.rng.pick(&[127, 128, 129])];
        }
        request
    }

    fn random_request_op(&mut self, depth: u32, allow_ignore_flags: bool) -> pb::RequestOp {
        let request = match self.rng.below(100) {
            0..2 => None,
            2..45 => Some(Request::RequestPut(self.random_put(allow_ignore_flags))),
            45..65 => Some(Request::RequestDeleteRange(self.random_delete(!allow_ignore_flags))),
            65..85 if depth < TXN_DEPTH_MAX => {
                Some(Request::RequestTxn(self.random_txn_at_depth(depth + 1, allow_ignore_flags)))
            }
            _ => Some(Request::RequestRange(self.random_range())),
        };
        pb::RequestOp { request }
    }

    fn random_compaction(&mut self) -> pb::CompactionRequest {
        let revision = match self.rng.below(12) {
            0..9 => relative_revision(-self.rng.between(0, 80)),
            9 => relative_revision(0),
            10 => relative_revision(self.rng.between(1, 3)),
            _ => self.rng.pick(&[0, -1, 1, 2]),
        };
        pb::CompactionRequest { revision, physical: self.rng.chance(1, 3) }
    }

    /// Returns an alarm request, usually a `GET`. An activated alarm is disarmed soon afterwards.
    fn random_alarm(&mut self) -> DifferentialOp {
        // The actions are 0 for `GET`, 1 for `ACTIVATE` and 2 for `DEACTIVATE`.
        let build_request =
            |action, member_id, alarm| pb::AlarmRequest { action, member_id, alarm };
        let alarm = self.rng.pick(&[0, 1, 2]);

        match self.rng.below(8) {
            0 => DifferentialOp::Alarm(build_request(2, ALARM_MEMBER_ID, alarm)),
            1 => {
                let delay_ops = 1 + self.rng.below(12);
                let op = DifferentialOp::Alarm(build_request(2, ALARM_MEMBER_ID, alarm));
                self.pending_disarms.push(PendingAlarmDisarm { delay_ops, op });
                DifferentialOp::Alarm(build_request(1, ALARM_MEMBER_ID, alarm))
            }
            _ => {
                DifferentialOp::Alarm(build_request(0, self.rng.pick(&[0, ALARM_MEMBER_ID]), alarm))
            }
        }
    }

    fn random_watch_request(&mut self) -> pb::WatchCreateRequest {
        let (key, range_end) = self.random_key_range();
        let mut filters = Vec::new();
        if self.rng.chance(1, 4) {
            filters = self.rng.pick(&[vec![0], vec![1], vec![0, 1], vec![7], vec![1, 1]]);
        }

        pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: 0,
            progress_notify: self.rng.chance(1, 3),
            filters,
            prev_kv: self.rng.chance(1, 2),
            watch_id: if self.rng.chance(1, 4) { self.rng.between(1, 6) } else { 0 },
            fragment: self.rng.chance(1, 2),
        }
    }

    fn random_watch(&mut self) -> DifferentialOp {
        let stream = self.random_stream_index();
        let mut request = self.random_watch_request();
        request.start_revision = match self.rng.below(11) {
            _ if stream == FUTURE_STREAM => relative_revision(self.rng.between(1, 15)),
            0..4 => 0,
            4..8 => relative_revision(-self.rng.between(0, 60)),
            8 => relative_revision(1),
            9 => self.rng.pick(&[-1, i64::MIN]),
            _ => self.rng.between(1, 3),
        };

        // Only watchers on `FUTURE_STREAM` may start after the current revision.
        if stream != FUTURE_STREAM && request.start_revision == relative_revision(1) {
            request.start_revision = relative_revision(0);
        }
        DifferentialOp::Watch(stream, request)
    }
}

fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return Bytes::from(end);
        }
    }
    Bytes::from_static(b"\0")
}
