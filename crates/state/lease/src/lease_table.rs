//! Replicated lease state: the existing leases and the keys attached to them.

use bytes::Bytes;
use immutable_chunkmap::map::Map;
use immutable_chunkmap::set::Set;
use mainstay_types::LeaseId;
use mainstay_types::limits::LEASE_TTL_SECONDS_MAX;
use rpds::RedBlackTreeSetSync;

/// Items in one node of the table's trees. A change copies a node that a clone shares.
const NODE_ITEMS: usize = 32;

/// A lease as it is stored. The attached keys are stored with the key-value pairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The lease id, never [`LeaseId::NONE`].
    pub id: LeaseId,
    /// The granted time to live in seconds, at least the minimum.
    pub ttl: i64,
    /// The remaining time to live from the last checkpoint, in seconds; 0 without a checkpoint.
    pub remaining: i64,
}

impl Lease {
    /// Returns the seconds from which a new leader counts down: those of the checkpoint, or the
    /// whole time to live (etcd, `Lease.getRemainingTTL`).
    pub fn countdown(&self) -> i64 {
        if self.remaining > 0 { self.remaining } else { self.ttl }
    }
}

/// Error of a refused grant, which is the same on every member. The variants are in the order of
/// the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrantError {
    /// The id is 0, which means "no lease".
    #[error("lease not found")]
    ZeroId,
    /// The time to live exceeds [`LEASE_TTL_SECONDS_MAX`] seconds.
    #[error("too large lease TTL")]
    TtlTooLarge,
    /// A lease with this id exists.
    #[error("lease already exists")]
    Exists,
}

#[derive(Clone, Copy, Debug)]
struct LeaseTimes {
    ttl: i64,
    remaining: i64,
}

/// Replicated table of leases. A key is attached to at most one lease.
///
/// A clone takes constant time and shares the content. So other threads read a clone while the
/// state machine works on a slow entry.
#[derive(Clone, Debug)]
pub struct LeaseTable {
    ttl_min: i64,
    leases: Map<LeaseId, LeaseTimes, NODE_ITEMS>,
    owners: Map<Bytes, LeaseId, NODE_ITEMS>,
    // The pairs of `owners`, ordered by lease. One sorted set is smaller than a set per lease,
    // because most of a million leases have a single key. It is not a `Set` like the others,
    // because `Set::range` visits every node before the start of the range.
    attached: RedBlackTreeSetSync<(LeaseId, Bytes)>,
    /// Leases with a checkpoint.
    checkpointed: Set<LeaseId, NODE_ITEMS>,
    changes: u64,
}

impl LeaseTable {
    /// Creates an empty table. Shorter times to live are raised to `ttl_min` seconds. etcd uses
    /// `ceil(1.5 * election timeout)`, so the members only agree if their configurations do.
    pub fn new(ttl_min: i64) -> LeaseTable {
        LeaseTable {
            ttl_min,
            leases: Map::new(),
            owners: Map::new(),
            attached: RedBlackTreeSetSync::new_sync(),
            checkpointed: Set::new(),
            changes: 0,
        }
    }

    /// Creates the table from the rows of the lease bucket. The caller attaches the keys
    /// afterwards.
    pub fn load(ttl_min: i64, rows: impl IntoIterator<Item = Lease>) -> LeaseTable {
        let mut table = LeaseTable::new(ttl_min);
        for row in rows {
            let terms = LeaseTimes { ttl: row.ttl.max(ttl_min), remaining: row.remaining };
            table.leases.insert_cow(row.id, terms);
            table.update_checkpointed(row.id, row.remaining);
        }
        table
    }

    /// Adds a lease and returns it with its effective time to live.
    pub fn grant(&mut self, id: LeaseId, ttl: i64) -> Result<Lease, GrantError> {
        if id == LeaseId::NONE {
            return Err(GrantError::ZeroId);
        }
        if ttl > LEASE_TTL_SECONDS_MAX {
            return Err(GrantError::TtlTooLarge);
        }
        if self.contains(id) {
            return Err(GrantError::Exists);
        }
        let terms = LeaseTimes { ttl: ttl.max(self.ttl_min), remaining: 0 };
        self.leases.insert_cow(id, terms);
        self.changes += 1;
        Ok(Lease { id, ttl: terms.ttl, remaining: 0 })
    }

    /// Removes a lease and returns its keys in byte order, in which the caller must delete them.
    /// Returns `None` when the lease does not exist.
    pub fn revoke(&mut self, id: LeaseId) -> Option<Vec<Bytes>> {
        self.leases.remove_cow(&id)?;
        self.changes += 1;
        self.checkpointed.remove_cow(&id);
        let keys: Vec<Bytes> = self.keys(id).cloned().collect();
        for key in &keys {
            self.owners.remove_cow(key);
            self.attached.remove_mut(&(id, key.clone()));
        }
        Some(keys)
    }

    /// Sets the remaining time to live of a lease (0 clears the checkpoint) and returns the changed
    /// lease. As in etcd, a missing lease is no error.
    pub fn checkpoint(&mut self, id: LeaseId, remaining: i64) -> Option<Lease> {
        let terms = self.leases.get_mut_cow(&id)?;
        terms.remaining = remaining;
        let ttl = terms.ttl;
        self.changes += 1;
        self.update_checkpointed(id, remaining);
        Some(Lease { id, ttl, remaining })
    }

    fn update_checkpointed(&mut self, id: LeaseId, remaining: i64) {
        if remaining > 0 {
            self.checkpointed.insert_cow(id);
        } else {
            self.checkpointed.remove_cow(&id);
        }
    }

    /// Returns the leases with a checkpoint, ordered by id.
    pub fn checkpointed(&self) -> impl Iterator<Item = LeaseId> {
        self.checkpointed.into_iter().copied()
    }

    /// Attaches `key` to a lease and detaches it from any other. Returns `false` when the lease
    /// does not exist. The key is copied, so that it does not keep the request's buffer in memory.
    pub fn attach(&mut self, id: LeaseId, key: &[u8]) -> bool {
        if !self.contains(id) {
            return false;
        }
        if self.owners.get(key) == Some(&id) {
            return true;
        }
        self.detach(key);
        let key = Bytes::copy_from_slice(key);
        self.owners.insert_cow(key.clone(), id);
        self.attached.insert_mut((id, key));
        self.changes += 1;
        true
    }

    /// Detaches `key` from its lease, if it has one, and returns the lease.
    pub fn detach(&mut self, key: &[u8]) -> Option<LeaseId> {
        // Few keys have a lease, so the lookup comes before any copy.
        let (key, id) = self.owners.get_full(key).map(|(key, id)| (key.clone(), *id))?;
        self.owners.remove_cow(&key);
        self.changes += 1;
        self.attached.remove_mut(&(id, key));
        Some(id)
    }

    /// Returns the lease to which `key` is attached.
    pub fn owner(&self, key: &[u8]) -> Option<LeaseId> {
        self.owners.get(key).copied()
    }

    /// Returns all attached keys in byte order, each with its lease.
    pub fn attached_keys(&self) -> impl Iterator<Item = (&Bytes, LeaseId)> {
        self.owners.into_iter().map(|(key, id)| (key, *id))
    }

    /// Returns the lease with this id.
    pub fn lease(&self, id: LeaseId) -> Option<Lease> {
        let terms = self.leases.get(&id)?;
        Some(Lease { id, ttl: terms.ttl, remaining: terms.remaining })
    }

    /// Whether the lease exists.
    pub fn contains(&self, id: LeaseId) -> bool {
        self.leases.get(&id).is_some()
    }

    /// Returns the keys of a lease in byte order; none for a missing lease.
    pub fn keys(&self, id: LeaseId) -> impl Iterator<Item = &Bytes> {
        self.attached
            .range((id, Bytes::new())..)
            .take_while(move |(owner, _)| *owner == id)
            .map(|(_, key)| key)
    }

    /// Returns the first key of a lease that is `from` or greater.
    pub fn key_from(&self, id: LeaseId, from: &Bytes) -> Option<&Bytes> {
        let (owner, key) = self.attached.range((id, from.clone())..).next()?;
        (*owner == id).then_some(key)
    }

    /// Returns all leases, ordered by id.
    pub fn leases(&self) -> impl Iterator<Item = Lease> {
        self.leases.into_iter().map(|(id, terms)| Lease {
            id: *id,
            ttl: terms.ttl,
            remaining: terms.remaining,
        })
    }

    /// Returns a number that grows with every change, so that an outdated clone can be told.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the number of leases.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Returns about the memory of the leases with their timers, and of their keys.
    pub fn memory_bytes(&self) -> usize {
        const LEASE_BYTES: usize = 160;
        const KEY_BYTES: usize = 200;
        self.len() * LEASE_BYTES + self.owners.len() * KEY_BYTES
    }

    /// Whether there is no lease.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests;
