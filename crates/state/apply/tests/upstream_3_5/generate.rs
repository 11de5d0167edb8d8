//! Random requests on a small key space, so that many of them affect the same keys.

use mainstay_proto::etcdserverpb as pb;
use pb::compare::TargetUnion;
use pb::request_op::Request as TxnOp;

/// Generates reproducible random requests from a seed, using xorshift64*.
pub(crate) struct RequestGenerator {
    state: u64,
    is_in_txn: bool,
}

impl RequestGenerator {
    pub(crate) fn new(seed: u64) -> RequestGenerator {
        RequestGenerator { state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1, is_in_txn: false }
    }

    pub(crate) fn next_below(&mut self, bound: u64) -> u64 {
        self.state ^= self.state >> 12;
        self.state ^= self.state << 25;
        self.state ^= self.state >> 27;
        (self.state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) % bound
    }

    pub(crate) fn one_in(&mut self, odds: u64) -> bool {
        self.next_below(odds) == 0
    }

    fn random_key(&mut self) -> bytes::Bytes {
        let len = 1 + self.next_below(2);
        (0..len).map(|_| b'a' + self.next_below(5) as u8).collect()
    }

    fn random_range_end(&mut self, key: &[u8]) -> bytes::Bytes {
        match self.next_below(6) {
            // Transactions must not contain unbounded deletes, because etcd panics if a later put
            // uses `ignore_value` on a deleted key.
            0 if !self.is_in_txn => bytes::Bytes::from_static(b"\0"),
            1 | 2 => {
                let mut end = key.to_vec();
                *end.last_mut().expect("keys are not empty") += 1 + self.next_below(2) as u8;
                end.into()
            }
            _ => bytes::Bytes::new(),
        }
    }

    /// Returns a random put. `leases` are the IDs of all leases so far, including revoked ones.
    pub(crate) fn random_put(&mut self, leases: &[i64]) -> pb::PutRequest {
        let ignore_value = self.one_in(12);
        let ignore_lease = self.one_in(12);
        let lease = match leases.len() as u64 {
            0 => 0,
            _ if ignore_lease || !self.one_in(3) => 0,
            count => leases[self.next_below(count) as usize],
        };
        let value = if ignore_value { String::new() } else { format!("v{}", self.next_below(4)) };

        pb::PutRequest {
            key: self.random_key(),
            value: value.into(),
            lease,
            prev_kv: self.one_in(2),
            ignore_value,
            ignore_lease,
        }
    }

    pub(crate) fn random_delete(&mut self) -> pb::DeleteRangeRequest {
        let key = self.random_key();
        let range_end = self.random_range_end(&key);
        pb::DeleteRangeRequest { range_end, key, prev_kv: self.one_in(2) }
    }

    fn random_range(&mut self, revision: i64) -> pb::RangeRequest {
        let key = self.random_key();
        let range_end = self.random_range_end(&key);
        let revision = match self.next_below(8) {
            0 => revision + 3 - self.next_below(12) as i64,
            _ => 0,
        };

        // Use only sort orders without ties, because etcd's sort is not stable.
        let (sort_order, sort_target) = match self.next_below(4) {
            0 => (2, 0),
            1 => (1, 0),
            2 => (self.next_below(3) as i32, 3 - 3 * self.next_below(2) as i32),
            _ => (0, 0),
        };

        pb::RangeRequest {
            key,
            range_end,
            revision,
            limit: if self.one_in(3) { 1 + self.next_below(4) as i64 } else { 0 },
            sort_order,
            // Never sort by mod revision (3), because keys written together would tie.
            sort_target: if sort_target == 3 { 0 } else { sort_target },
            keys_only: self.one_in(5),
            count_only: self.one_in(8),
            min_mod_revision: if self.one_in(6) { 1 + self.next_below(20) as i64 } else { 0 },
            max_create_revision: if self.one_in(8) { 1 + self.next_below(60) as i64 } else { 0 },
            ..Default::default()
        }
    }

    fn random_compare(&mut self, revision: i64) -> pb::Compare {
        let key = self.random_key();
        let range_end =
            if self.one_in(3) { self.random_range_end(&key) } else { bytes::Bytes::new() };
        let target = self.next_below(5) as i32;
        let recent_revision = (revision - self.next_below(20) as i64).max(0);
        let target_union = match target {
            _ if self.one_in(10) => None,
            0 => Some(TargetUnion::Version(self.next_below(3) as i64)),
            1 => {
                Some(TargetUnion::CreateRevision(if self.one_in(2) { 0 } else { recent_revision }))
            }
            2 => Some(TargetUnion::ModRevision(if self.one_in(2) { 0 } else { recent_revision })),
            3 => Some(TargetUnion::Value(format!("v{}", self.next_below(4)).into())),
            _ => Some(TargetUnion::Lease(0)),
        };
        pb::Compare { result: self.next_below(4) as i32, target, key, range_end, target_union }
    }

    pub(crate) fn random_txn(
        &mut self,
        leases: &[i64],
        revision: i64,
        depth: u64,
    ) -> pb::TxnRequest {
        let is_outermost = !self.is_in_txn;
        self.is_in_txn = true;

        let compare_count = self.next_below(3);
        let compare = (0..compare_count).map(|_| self.random_compare(revision)).collect();
        let random_branch = |rng: &mut RequestGenerator| {
            let op_count = rng.next_below(4);
            (0..op_count).map(|_| rng.random_op(leases, revision, depth)).collect()
        };
        let txn =
            pb::TxnRequest { compare, success: random_branch(self), failure: random_branch(self) };

        if is_outermost {
            self.is_in_txn = false;
        }
        txn
    }

    fn random_op(&mut self, leases: &[i64], revision: i64, depth: u64) -> pb::RequestOp {
        let request = match self.next_below(if depth > 0 { 6 } else { 5 }) {
            0 | 1 => TxnOp::RequestPut(self.random_put(leases)),
            2 => TxnOp::RequestDeleteRange(self.random_delete()),
            3 | 4 => TxnOp::RequestRange(self.random_range(revision)),
            _ => TxnOp::RequestTxn(self.random_txn(leases, revision, depth - 1)),
        };
        pb::RequestOp { request: Some(request) }
    }
}
