//! Describes groups of clients, and the container in which a member serves them.

use std::fmt;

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
