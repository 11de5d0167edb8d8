//! Generates the random operations of one client. All clients use the same keys.

use std::collections::BTreeSet;

use mainstay_types::SplitMix64;

use super::history::{KEY_PREFIX, Keys, LEASE_IDS, LONG_TTL_SECS, Op, Value, Write};
use super::options::LoadOptions;
use super::wire::LARGE_PADDING_LEN;

const KEYS_PER_GROUP: u64 = 8;
const LEASES_PER_WRITER_MAX: usize = 4;

pub(super) struct Generator {
    pub(super) rng: SplitMix64,
    /// Leases that are known to exist, and that no other client uses.
    pub(super) leases: Vec<i64>,
    /// The last value label or lease ID. Its upper bits identify the client.
    last_id: i64,
    key_groups: u64,
    padding_len_max: usize,
}

impl Generator {
    pub(super) fn new(options: &LoadOptions, client_number: u32) -> Generator {
        Generator {
            rng: SplitMix64::new(options.seed ^ u64::from(client_number) << 32),
            leases: Vec::new(),
            last_id: LEASE_IDS.start + (i64::from(client_number) << 32),
            key_groups: options.key_groups,
            padding_len_max: options.padding_len_max,
        }
    }

    pub(super) fn next_id(&mut self) -> i64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn next_write(&mut self) -> Op {
        match self.rng.below(100) {
            0..10 => Op::Write(Write::Delete(Keys::single(self.next_key()))),
            10..12 => Op::Write(Write::Delete(Keys::with_prefix(&self.next_group()))),
            12..28 => Op::Txn {
                key: self.next_key(),
                version: self.rng.below(2).cast_signed(),
                // etcd serves a transaction without operations as a serializable read.
                success: self.next_branch(1),
                failure: self.next_branch(0),
            },
            28..35 if self.leases.len() < LEASES_PER_WRITER_MAX => {
                Op::Grant { lease: self.next_id(), ttl: LONG_TTL_SECS }
            }
            35..40 if !self.leases.is_empty() => {
                Op::Revoke { lease: self.leases.swap_remove(self.rng.index(self.leases.len())) }
            }
            _ => Op::Write(self.next_put()),
        }
    }

    /// Returns a transaction with a large value in the branch that is not taken, so that the log
    /// entry is large and the database stays small.
    pub(super) fn next_large_write(&mut self) -> Op {
        let key = format!("{KEY_PREFIX}absent");
        let value = Value { padding_len: LARGE_PADDING_LEN, ..self.next_value() };
        let failure = vec![Write::Put { key: key.clone(), value, lease: 0 }];
        Op::Txn { key, version: 0, success: vec![self.next_put()], failure }
    }

    pub(super) fn next_put(&mut self) -> Write {
        let key = self.next_key();
        self.next_put_of(key)
    }

    pub(super) fn next_read(&mut self, is_serializable: bool) -> Op {
        let keys = match self.rng.below(3) {
            0 => Keys::single(self.next_key()),
            _ => Keys::with_prefix(&self.next_group()),
        };
        Op::Read { keys, is_serializable }
    }

    pub(super) fn next_value(&mut self) -> Value {
        let padding_len_max = match self.rng.below(100) {
            0..2 => self.padding_len_max,
            2..10 => self.padding_len_max / 15,
            _ => 40,
        };
        let padding_len = self.rng.index(padding_len_max + 1);
        Value { label: self.next_id().to_string().into(), padding_len }
    }

    fn next_group(&mut self) -> String {
        format!("{KEY_PREFIX}{:02}/", self.rng.below(self.key_groups))
    }

    fn next_key(&mut self) -> String {
        format!("{}{}", self.next_group(), self.rng.below(KEYS_PER_GROUP))
    }

    fn next_put_of(&mut self, key: String) -> Write {
        let has_lease = !self.leases.is_empty() && self.rng.below(5) == 0;
        let lease = if has_lease { self.leases[self.rng.index(self.leases.len())] } else { 0 };
        Write::Put { key, value: self.next_value(), lease }
    }

    fn next_branch(&mut self, writes_min: u64) -> Vec<Write> {
        let key_count = self.rng.below(5).max(writes_min);
        let keys: BTreeSet<String> = (0..key_count).map(|_| self.next_key()).collect();
        let writes = keys.into_iter().map(|key| match self.rng.below(3) {
            0 => Write::Delete(Keys::single(key)),
            _ => self.next_put_of(key),
        });
        writes.collect()
    }
}
