//! Generates a random workload from a seed.

use std::fmt;

use mainstay_types::SplitMix64;

use super::link::ClientLink;

/// Groups of clients that run concurrently against a member in a container.
pub(super) struct Workload {
    pub(super) limit_mib: u64,
    pub(super) disk: DiskBehavior,
    pub(super) groups: Vec<ClientGroup>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum DiskBehavior {
    Healthy,
    /// No sync returns during the first seconds.
    Stalled,
    /// Syncs of the database are slow, but those of the WAL are not.
    SlowDatabase,
}

/// Clients that make the same call concurrently, on keys that no other group uses.
#[derive(Clone, Copy)]
pub(super) struct ClientGroup {
    /// Determines the prefix of the keys.
    pub(super) id: usize,
    pub(super) operation: Operation,
    pub(super) link: ClientLink,
    pub(super) connection_count: usize,
    /// Number of calls on all connections together.
    pub(super) call_count: usize,
    /// Number of keys that are written before the workload starts.
    pub(super) key_count: usize,
    pub(super) value_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// Reads a key, and leaves the connection open.
    Idle,
    Put,
    List,
    /// Writes a key and lists all keys in one transaction.
    Txn,
    /// Like `Txn`, with a filter that no key passes.
    FilteredTxn,
    /// Deletes all keys, which nobody watches.
    Delete,
    /// Watches with `prev_kv` while all keys are rewritten.
    WatchPuts,
    /// Watches with `prev_kv` while all keys are deleted in one revision.
    WatchDelete,
}

impl Workload {
    pub(super) fn generate(seed: u64) -> Workload {
        use DiskBehavior::*;
        use Operation::*;

        let rng = &mut SplitMix64::new(seed);
        // Consecutive seeds cover both containers, with and without an overload.
        let limit_mib = if seed.is_multiple_of(4) { 1024 } else { 256 };
        let is_overload = seed.is_multiple_of(3);
        let limit_bytes = (limit_mib as usize) << 20;

        let mut operations = vec![Put, Put, Put, List, Txn, WatchPuts, WatchDelete];
        let mut groups = Vec::new();
        if is_overload {
            let operation = pick(rng, &operations);
            groups.push(ClientGroup::generate(rng, 0, operation, limit_bytes, limit_bytes * 5 / 4));
        }

        operations.extend([Idle, FilteredTxn, Delete]);
        // Upstream etcd needs several times the bytes that it transfers, so these sizes bring it
        // close to the limit.
        for divisor in [7 + rng.index(6), 32, 64] {
            let operation = operations.swap_remove(rng.index(operations.len()));
            let total_bytes = limit_bytes / divisor;
            groups.push(ClientGroup::generate(
                rng,
                groups.len(),
                operation,
                limit_bytes,
                total_bytes,
            ));
        }
        Workload { limit_mib, disk: pick(rng, &[Healthy, Healthy, Stalled, SlowDatabase]), groups }
    }
}

impl ClientGroup {
    /// Generates a group whose calls together read or write up to `total_bytes`.
    fn generate(
        rng: &mut SplitMix64,
        id: usize,
        operation: Operation,
        limit_bytes: usize,
        total_bytes: usize,
    ) -> ClientGroup {
        // The number of values is capped, because it determines how long the workload takes.
        let value_count_max = if operation == Operation::Put { 10_000 } else { 150_000 };
        let value_bytes =
            pick(rng, &[1_000, 8_000, 100_000, 1_000_000]).max(total_bytes / value_count_max);
        let value_count = total_bytes / value_bytes;

        let key_count = match operation {
            Operation::Idle | Operation::Put => 1,
            Operation::Delete | Operation::FilteredTxn => value_count,
            _ => (value_count / pick(rng, &[1, 8, 200])).clamp(1, limit_bytes / 7 / value_bytes),
        };
        let call_count = value_count / key_count;
        let connection_count = pick(rng, &[1, 8, 100]).min(call_count);

        let bytes_per_second = (total_bytes / connection_count / 4).max(100_000);
        let slow_link = ClientLink::Slow { bytes_per_second };
        let link =
            pick(rng, &[ClientLink::Direct, ClientLink::Distant, ClientLink::Frozen, slow_link]);

        let mut group = ClientGroup {
            id,
            operation,
            link,
            connection_count,
            call_count,
            key_count,
            value_bytes,
        };
        if operation == Operation::Idle {
            group.connection_count = (limit_bytes >> 20) * (6 + rng.index(5));
            group.call_count = group.connection_count;
            group.value_bytes = 1;
            // A relay would triple the number of file descriptors.
            group.link = ClientLink::Direct;
        }
        group
    }
}

fn pick<T: Copy>(rng: &mut SplitMix64, choices: &[T]) -> T {
    choices[rng.index(choices.len())]
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} MiB, {:?} disk", self.limit_mib, self.disk)?;
        for group in &self.groups {
            write!(f, ", {group}")?;
        }
        Ok(())
    }
}

impl fmt::Display for ClientGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ClientGroup { operation, call_count, key_count, value_bytes, .. } = self;
        let link = match self.link {
            ClientLink::Direct => "direct",
            ClientLink::Distant => "distant",
            ClientLink::Slow { .. } => "slow",
            ClientLink::Frozen => "frozen",
        };
        write!(f, "{call_count} {operation:?} of {key_count}x{value_bytes} B ")?;
        write!(f, "by {} {link}", self.connection_count)
    }
}
