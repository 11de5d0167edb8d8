//! A writer that sends random operations one at a time and records their results.

use bytes::Bytes;
use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::SplitMix64;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

use super::model::{WriterOp, WriterState};

const KEYS_PER_WRITER: u64 = 24;
/// Long enough that no lease expires during a test.
const LEASE_TTL_SECONDS: i64 = 36_000;
const LEASES_PER_WRITER_MAX: usize = 4;

/// Operation that was sent, and its revision if acknowledged.
#[derive(Clone, Debug)]
pub(crate) struct SentOp {
    pub(crate) op: WriterOp,
    /// `None` if no reply arrived, in which case the operation may or may not have taken effect.
    pub(crate) revision: Option<i64>,
}

/// Client that sends one operation at a time.
#[derive(Clone, Debug)]
pub(crate) struct LoadWriter {
    pub(crate) index: usize,
    pub(crate) state: WriterState,
    pub(crate) sent_ops: Vec<SentOp>,
    rng: SplitMix64,
    sequence: u64,
}

impl LoadWriter {
    pub(crate) fn new(index: usize, seed: u64) -> LoadWriter {
        let rng = SplitMix64::new(seed ^ (index as u64) << 32);
        LoadWriter { index, state: WriterState::default(), sent_ops: Vec::new(), rng, sequence: 0 }
    }

    /// Returns the prefix of the writer's keys.
    pub(crate) fn prefix(&self) -> String {
        format!("{}{:03}/", super::LOAD_KEY_PREFIX, self.index)
    }

    /// Returns the range end that covers all of the writer's keys.
    fn prefix_end(&self) -> String {
        format!("{}{:03}0", super::LOAD_KEY_PREFIX, self.index)
    }

    /// Returns a random operation that is valid given all operations acknowledged so far.
    pub(crate) fn next_op(&mut self) -> WriterOp {
        self.sequence += 1;
        match self.rng.below(100) {
            0..60 => WriterOp::Put(self.random_put()),
            60..70 => WriterOp::Delete(pb::DeleteRangeRequest {
                key: self.random_key(),
                ..Default::default()
            }),
            70..72 => WriterOp::Delete(pb::DeleteRangeRequest {
                key: self.random_key(),
                range_end: self.prefix_end().into(),
                ..Default::default()
            }),
            72..88 => WriterOp::Txn(self.random_txn()),
            88..95 if self.state.leases.len() < LEASES_PER_WRITER_MAX => {
                WriterOp::Grant(self.new_lease_id())
            }
            95..100 if !self.state.leases.is_empty() => WriterOp::Revoke(self.pick_lease()),
            _ => WriterOp::Put(self.random_put()),
        }
    }

    fn random_key(&mut self) -> Bytes {
        format!("{}{:02}", self.prefix(), self.rng.below(KEYS_PER_WRITER)).into()
    }

    /// Returns a unique value, made of the writer's index, the sequence number and random padding.
    fn random_value(&mut self) -> Bytes {
        let mut value = format!("{}-{}-", self.index, self.sequence).into_bytes();
        let max_padding = match self.rng.below(100) {
            0..2 => 60_000,
            2..10 => 4_000,
            _ => 40,
        };
        let padding_len = self.rng.below(max_padding) as usize;
        value.resize(value.len() + padding_len, b'x');
        value.into()
    }

    fn new_lease_id(&self) -> i64 {
        ((self.index as i64 + 1) << 40) | self.sequence as i64
    }

    fn pick_lease(&mut self) -> i64 {
        let lease_count = self.state.leases.len() as u64;
        self.state.leases[self.rng.below(lease_count) as usize]
    }

    fn random_put(&mut self) -> pb::PutRequest {
        let has_lease = !self.state.leases.is_empty() && self.rng.below(5) == 0;
        let lease = if has_lease { self.pick_lease() } else { 0 };
        pb::PutRequest {
            key: self.random_key(),
            value: self.random_value(),
            lease,
            ..Default::default()
        }
    }

    /// Returns a transaction that compares one key's version. One in four comparisons fails.
    fn random_txn(&mut self) -> pb::TxnRequest {
        let key = self.random_key();
        let version = self.state.rows.get(&key).map_or(0, |row| row.version);
        let compared_version = if self.rng.below(4) == 0 { version + 1 } else { version };
        let compare = pb::Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Version as i32,
            key,
            target_union: Some(TargetUnion::Version(compared_version)),
            ..Default::default()
        };

        let success = self.random_txn_branch();
        let failure = self.random_txn_branch();
        pb::TxnRequest { compare: vec![compare], success, failure }
    }

    /// Returns up to four operations on distinct keys: a delete followed by puts.
    fn random_txn_branch(&mut self) -> Vec<pb::RequestOp> {
        let mut keys: Vec<Bytes> = (0..self.rng.below(5)).map(|_| self.random_key()).collect();
        keys.sort_unstable();
        keys.dedup();

        let mut ops = Vec::new();
        for (position, key) in keys.into_iter().enumerate() {
            let request = if position == 0 {
                Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
            } else {
                Request::RequestPut(pb::PutRequest { key, ..self.random_put() })
            };
            ops.push(pb::RequestOp { request: Some(request) });
        }
        ops
    }

    /// Sends one operation and records the result. Returns `false` if no reply arrives. The effect
    /// is then unknown, so the writer must stop.
    pub(crate) async fn send_next_op(&mut self, client: &Client) -> bool {
        let op = self.next_op();
        let result = send_op(client, &op).await;
        if let Ok(revision) = &result {
            self.state.apply(&op, *revision);
        }

        let revision = result.ok();
        self.sent_ops.push(SentOp { op, revision });
        revision.is_some()
    }
}

/// Sends `op` and returns the revision in the response header.
async fn send_op(client: &Client, op: &WriterOp) -> Result<i64, tonic::Status> {
    let header = match op.clone() {
        WriterOp::Put(put) => client.kv().put(put).await?.into_inner().header,
        WriterOp::Delete(delete) => client.kv().delete_range(delete).await?.into_inner().header,
        WriterOp::Txn(txn) => client.kv().txn(txn).await?.into_inner().header,
        WriterOp::Grant(id) => {
            let grant = pb::LeaseGrantRequest { id, ttl: LEASE_TTL_SECONDS };
            client.lease().lease_grant(grant).await?.into_inner().header
        }
        WriterOp::Revoke(id) => {
            client.lease().lease_revoke(pb::LeaseRevokeRequest { id }).await?.into_inner().header
        }
    };
    header.map(|header| header.revision).ok_or_else(|| tonic::Status::internal("no header"))
}
