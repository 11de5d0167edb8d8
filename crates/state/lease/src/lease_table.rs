//! Replicated lease state: the existing leases and the keys attached to them.

use bytes::Bytes;
use immutable_chunkmap::map::Map;
use immutable_chunkmap::set::Set;
use mainstay_types::LeaseId;
use mainstay_types::limits::LEASE_TTL_SECONDS_MAX;

use crate::attachments::Attachments;

/// Number of items per tree node. A node that is shared with a clone is copied on write.
const ITEMS_PER_NODE: usize = 32;

/// A row of the `lease` bucket. It does not list the attached keys: each key stores its lease id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The lease id, never [`LeaseId::NONE`].
    pub id: LeaseId,
    /// The granted time to live in seconds, which is never below the table's minimum TTL.
    pub ttl: i64,
    /// The remaining time to live from the last checkpoint, in seconds; 0 without a checkpoint.
    pub remaining_ttl: i64,
}

impl Lease {
    /// Returns the seconds that a new leader counts down from: the checkpointed remaining
    /// TTL if there is one, otherwise the full TTL (etcd, `Lease.getRemainingTTL`).
    pub fn countdown_secs(&self) -> i64 {
        if self.remaining_ttl > 0 { self.remaining_ttl } else { self.ttl }
    }
}

/// The reason why a lease grant was rejected, which is the same on every member. The variants are
/// listed in the order in which they are checked.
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

/// A [`Lease`] without its id, which is the key of the map.
#[derive(Clone, Copy, Debug)]
struct StoredTtls {
    ttl: i64,
    remaining_ttl: i64,
}

/// Replicated table of leases and their keys. The key index knows the lease of each key, so the caller
/// detaches a key from its old lease.
///
/// Cloning takes constant time because clones share their content. This lets other threads read a
/// clone while the state machine applies a slow entry.
#[derive(Clone, Debug)]
pub struct LeaseTable {
    ttl_min: i64,
    leases: Map<LeaseId, StoredTtls, ITEMS_PER_NODE>,
    /// The attached keys. Most leases have a single key, so one sorted set needs less memory than a
    /// set per lease.
    attachments: Attachments,
    /// The leases whose remaining TTL has been checkpointed.
    checkpointed: Set<LeaseId, ITEMS_PER_NODE>,
    /// Number of attached keys.
    key_count: usize,
    /// Total length of the attached keys.
    key_bytes: usize,
    change_count: u64,
}

impl LeaseTable {
    /// Creates an empty table, in which every lease lasts at least `ttl_min` seconds. etcd uses
    /// `ceil(1.5 * election timeout)`, so members with different election timeouts may store
    /// different TTLs.
    pub fn new(ttl_min: i64) -> LeaseTable {
        LeaseTable {
            ttl_min,
            leases: Map::new(),
            attachments: Attachments::default(),
            checkpointed: Set::new(),
            key_count: 0,
            key_bytes: 0,
            change_count: 0,
        }
    }

    /// Creates the table from the rows of the lease bucket. The caller attaches the keys
    /// afterwards.
    pub fn load(ttl_min: i64, rows: impl IntoIterator<Item = Lease>) -> LeaseTable {
        let mut table = LeaseTable::new(ttl_min);
        for row in rows {
            let ttls = StoredTtls { ttl: row.ttl.max(ttl_min), remaining_ttl: row.remaining_ttl };
            table.leases.insert_cow(row.id, ttls);
            table.update_checkpointed_set(row.id, row.remaining_ttl);
        }
        table
    }

    /// Adds a lease and returns it with its effective TTL, in seconds.
    ///
    /// # Errors
    /// Fails if the id is 0 or already in use, or if `ttl` is too large.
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

        let ttls = StoredTtls { ttl: ttl.max(self.ttl_min), remaining_ttl: 0 };
        self.leases.insert_cow(id, ttls);
        self.change_count += 1;
        Ok(Lease { id, ttl: ttls.ttl, remaining_ttl: 0 })
    }

    /// Removes a lease and returns its keys in byte order, in which the caller must delete them.
    /// Returns `None` when the lease does not exist.
    pub fn revoke(&mut self, id: LeaseId) -> Option<Vec<Bytes>> {
        self.leases.remove_cow(&id)?;
        self.change_count += 1;
        self.checkpointed.remove_cow(&id);

        let keys = self.copy_keys(id);
        self.attachments.remove_lease(id);
        self.key_count -= keys.len();
        self.key_bytes -= keys.iter().map(Bytes::len).sum::<usize>();
        Some(keys)
    }

    /// Sets the remaining time to live of a lease (0 clears the checkpoint) and returns the changed
    /// lease. As in etcd, a missing lease is not an error.
    pub fn checkpoint(&mut self, id: LeaseId, remaining_ttl: i64) -> Option<Lease> {
        let ttls = self.leases.get_mut_cow(&id)?;
        ttls.remaining_ttl = remaining_ttl;
        let ttl = ttls.ttl;
        self.change_count += 1;
        self.update_checkpointed_set(id, remaining_ttl);
        Some(Lease { id, ttl, remaining_ttl })
    }

    fn update_checkpointed_set(&mut self, id: LeaseId, remaining_ttl: i64) {
        if remaining_ttl > 0 {
            self.checkpointed.insert_cow(id);
        } else {
            self.checkpointed.remove_cow(&id);
        }
    }

    /// Returns the leases with a checkpoint, ordered by id.
    pub fn checkpointed_lease_ids(&self) -> impl Iterator<Item = LeaseId> {
        self.checkpointed.into_iter().copied()
    }

    /// Attaches `key` to a lease. Returns `false` when the lease does not exist. The key is copied,
    /// so that it does not keep the request's buffer in memory.
    pub fn attach(&mut self, id: LeaseId, key: &[u8]) -> bool {
        if !self.contains(id) {
            return false;
        }

        if self.attachments.insert((id, key)) {
            self.key_count += 1;
            self.key_bytes += key.len();
            self.change_count += 1;
        }
        true
    }

    /// Detaches `key` from a lease. Returns whether it was attached to it.
    pub fn detach(&mut self, id: LeaseId, key: &[u8]) -> bool {
        let was_attached = self.contains(id) && self.attachments.remove((id, key));
        if was_attached {
            self.key_count -= 1;
            self.key_bytes -= key.len();
            self.change_count += 1;
        }
        was_attached
    }

    /// Returns all attached keys, each with its lease.
    pub fn attached_keys(&self) -> impl Iterator<Item = (&[u8], LeaseId)> {
        self.attachments.iter_from((LeaseId(i64::MIN), b"")).map(|(id, key)| (key, id))
    }

    /// Looks up a lease by its id.
    pub fn lease(&self, id: LeaseId) -> Option<Lease> {
        let ttls = self.leases.get(&id)?;
        Some(Lease { id, ttl: ttls.ttl, remaining_ttl: ttls.remaining_ttl })
    }

    /// Whether the lease exists.
    pub fn contains(&self, id: LeaseId) -> bool {
        self.leases.get(&id).is_some()
    }

    /// Returns the keys of a lease in byte order; none for a missing lease.
    pub fn keys(&self, id: LeaseId) -> impl Iterator<Item = &[u8]> {
        self.attachments
            .iter_from((id, b""))
            .take_while(move |(owner, _)| *owner == id)
            .map(|(_, key)| key)
    }

    /// Returns copies of [`LeaseTable::keys`] in one buffer.
    pub fn copy_keys(&self, id: LeaseId) -> Vec<Bytes> {
        let keys: Vec<&[u8]> = self.keys(id).collect();
        let mut buffer = Bytes::from(keys.concat());
        keys.iter().map(|key| buffer.split_to(key.len())).collect()
    }

    /// Returns the first key of a lease that is greater than or equal to `start_key`.
    pub fn first_key_from(&self, id: LeaseId, start_key: &[u8]) -> Option<Bytes> {
        let (owner, key) = self.attachments.iter_from((id, start_key)).next()?;
        (owner == id).then(|| Bytes::copy_from_slice(key))
    }

    /// Returns all leases, ordered by id.
    pub fn leases(&self) -> impl Iterator<Item = Lease> {
        self.leases.into_iter().map(|(id, ttls)| Lease {
            id: *id,
            ttl: ttls.ttl,
            remaining_ttl: ttls.remaining_ttl,
        })
    }

    /// Returns a counter that every change increments, for detecting an outdated clone.
    pub fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Returns the number of leases.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Returns the approximate memory used by the leases, their timers and their keys.
    pub fn memory_bytes(&self) -> usize {
        LeaseTable::estimate_memory_bytes(self.len(), self.key_count, self.key_bytes)
    }

    /// Returns [`LeaseTable::memory_bytes`] for a table whose keys have a total length of
    /// `key_bytes`.
    pub fn estimate_memory_bytes(lease_count: usize, key_count: usize, key_bytes: usize) -> usize {
        const BYTES_PER_LEASE: usize = 240;
        // After many deletions, each key may be the only one in its block.
        const BYTES_PER_KEY: usize = 200;
        lease_count * BYTES_PER_LEASE + key_count * BYTES_PER_KEY + key_bytes
    }

    /// Whether the table contains no leases.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests;
