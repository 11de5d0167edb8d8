//! A cache of the responses to range reads.
//!
//! Responses to linearizable reads are stored too, but only serializable reads are served from the
//! cache (etcd, `grpcproxy/cache`). The differences from etcd's proxy are:
//!
//! - A response is returned only to clients with the same token. etcd returns it to anyone.
//! - A response expires after a second, so that writes that bypass this proxy become visible. In
//!   etcd, a response never expires as long as clients keep requesting it.
//! - A response is not stored if its keys were written during the read.
//! - The total size of the cache is limited.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstay_types::{KeyRange, RangeEnd};

/// Maximum number of cached responses (etcd, `DefaultMaxEntries`).
const ENTRIES_MAX: usize = 2048;
/// Maximum number of cached multi-key reads, which every write has to scan.
const RANGES_MAX: usize = 256;
/// Maximum total size of all entries.
const BYTES_MAX: usize = 64 << 20;
/// Maximum size of one entry, counting both the response and its request.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// How long a response may be served from the cache.
const ENTRY_TTL: Duration = Duration::from_secs(1);

/// Identifies a cached response by the request and the client's token.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CacheKey {
    /// The encoded request, with its `serializable` flag set.
    pub(crate) request: Bytes,
    /// The client's auth token, if it sent one.
    pub(crate) token: Option<Bytes>,
}

impl CacheKey {
    /// Estimates the memory used by this cache key. The request counts four times: it is stored
    /// twice, and so is the key range that it contains.
    fn size(&self) -> usize {
        4 * self.request.len() + self.token.as_ref().map_or(0, Bytes::len)
    }
}

struct CacheEntry {
    response: Bytes,
    range: KeyRange,
    /// The requested revision, or 0 for the current one.
    revision: i64,
    stored_at: Instant,
    /// The cache's logical clock at the last use. It is unique, so it also identifies the entry.
    last_use: u64,
}

/// A read that has been sent to the cluster but has not completed.
struct PendingRead {
    range: KeyRange,
    /// Whether a write to the same keys overlapped with the read.
    is_stale: bool,
}

/// An LRU cache of range responses, indexed by key so that writes can invalidate them.
#[derive(Default)]
pub(crate) struct RangeCache {
    entries: BTreeMap<CacheKey, CacheEntry>,
    /// All entries, least recently used first.
    by_last_use: BTreeMap<u64, CacheKey>,
    /// The `last_use` of each single-key read at the current revision, by key.
    by_key: BTreeMap<Bytes, BTreeSet<u64>>,
    /// The multi-key reads at the current revision, by `last_use`. Each write scans all of them.
    ranges: BTreeMap<u64, KeyRange>,
    pending_reads: BTreeMap<u64, PendingRead>,
    bytes: usize,
    /// A logical clock that supplies `last_use` values and read IDs.
    clock: u64,
}

impl RangeCache {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the cached response unless it has expired, and marks it as recently used.
    pub(crate) fn get(&mut self, cache_key: &CacheKey, now: Instant) -> Option<Bytes> {
        let entry = self.entries.get_mut(cache_key)?;
        if now.duration_since(entry.stored_at) >= ENTRY_TTL {
            self.remove(cache_key);
            return None;
        }

        let response = entry.response.clone();
        self.clock += 1;
        let previous_use = std::mem::replace(&mut entry.last_use, self.clock);
        let current_use = self.clock;
        let range = entry.range.clone();
        let revision = entry.revision;

        self.by_last_use.remove(&previous_use);
        self.by_last_use.insert(current_use, cache_key.clone());
        if revision == 0 {
            self.remove_from_key_index(&range, previous_use);
            self.add_to_key_index(range, current_use);
        }
        Some(response)
    }

    /// Registers a read in progress, and returns the ID to pass to [`RangeCache::end_read`].
    pub(crate) fn begin_read(&mut self, range: KeyRange) -> u64 {
        self.clock += 1;
        self.pending_reads.insert(self.clock, PendingRead { range, is_stale: false });
        self.clock
    }

    /// Forgets a read that failed or was canceled. Does nothing if it has already completed.
    pub(crate) fn cancel_read(&mut self, read_id: u64) {
        self.pending_reads.remove(&read_id);
    }

    /// Completes a read, and caches its response unless that is stale or too large.
    pub(crate) fn end_read(
        &mut self,
        read_id: u64,
        cache_key: CacheKey,
        revision: i64,
        response: Option<&Bytes>,
        now: Instant,
    ) {
        let Some(PendingRead { range, is_stale }) = self.pending_reads.remove(&read_id) else {
            return;
        };
        let Some(response) = response else { return };
        // A write cannot change the result of a read at a fixed revision.
        let is_cacheable = revision != 0 || !is_stale;
        let entry_bytes = response.len() + cache_key.size();
        if !is_cacheable || entry_bytes > ENTRY_BYTES_MAX {
            return;
        }

        self.remove(&cache_key);
        self.clock += 1;
        let last_use = self.clock;
        self.bytes += entry_bytes;
        self.by_last_use.insert(last_use, cache_key.clone());
        if revision == 0 {
            self.add_to_key_index(range.clone(), last_use);
        }

        // Copy the response, so that the entry does not keep a larger receive buffer alive.
        let response = Bytes::copy_from_slice(response);
        self.entries
            .insert(cache_key, CacheEntry { response, range, revision, stored_at: now, last_use });
        self.evict_excess_entries();
    }

    /// Removes the least recently used entries until the cache is within all its limits.
    fn evict_excess_entries(&mut self) {
        loop {
            let oldest_key = if self.ranges.len() > RANGES_MAX {
                self.ranges
                    .first_key_value()
                    .and_then(|(last_use, _)| self.by_last_use.get(last_use))
            } else if self.entries.len() > ENTRIES_MAX || self.bytes > BYTES_MAX {
                self.by_last_use.first_key_value().map(|(_, oldest_key)| oldest_key)
            } else {
                None
            };
            let Some(oldest_key) = oldest_key.cloned() else { break };
            self.remove(&oldest_key);
        }
    }

    /// Adds an entry to the index that [`RangeCache::invalidate`] searches.
    fn add_to_key_index(&mut self, range: KeyRange, last_use: u64) {
        if range.end == RangeEnd::Single {
            self.by_key.entry(range.start).or_default().insert(last_use);
        } else {
            self.ranges.insert(last_use, range);
        }
    }

    fn remove_from_key_index(&mut self, range: &KeyRange, last_use: u64) {
        self.ranges.remove(&last_use);
        if let Some(use_times) = self.by_key.get_mut(&range.start) {
            use_times.remove(&last_use);
            if use_times.is_empty() {
                self.by_key.remove(&range.start);
            }
        }
    }

    /// Removes all current-revision responses that overlap `range`, and marks overlapping reads
    /// in progress as stale.
    pub(crate) fn invalidate(&mut self, range: &KeyRange) {
        for read in self.pending_reads.values_mut() {
            read.is_stale |= ranges_overlap(&read.range, range);
        }

        let single_key_entries = self
            .by_key
            .range(range.start.clone()..)
            .take_while(|(key, _)| range.contains(key))
            .flat_map(|(_, use_times)| use_times.iter().copied());
        let multi_key_entries = self
            .ranges
            .iter()
            .filter(|(_, cached_range)| ranges_overlap(cached_range, range))
            .map(|(last_use, _)| *last_use);
        let stale_entries: Vec<u64> = single_key_entries.chain(multi_key_entries).collect();

        for last_use in stale_entries {
            if let Some(cache_key) = self.by_last_use.get(&last_use).cloned() {
                self.remove(&cache_key);
            }
        }
    }

    /// Removes the responses that a compaction at `revision` has made unreadable.
    pub(crate) fn remove_compacted(&mut self, revision: i64) {
        let compacted_keys: Vec<CacheKey> = self
            .entries
            .iter()
            .filter(|(_, entry)| (1..revision).contains(&entry.revision))
            .map(|(cache_key, _)| cache_key.clone())
            .collect();
        for cache_key in &compacted_keys {
            self.remove(cache_key);
        }
    }

    fn remove(&mut self, cache_key: &CacheKey) {
        let Some(entry) = self.entries.remove(cache_key) else { return };
        self.bytes -= entry.response.len() + cache_key.size();
        self.by_last_use.remove(&entry.last_use);
        if entry.revision == 0 {
            self.remove_from_key_index(&entry.range, entry.last_use);
        }
    }
}

fn ranges_overlap(a: &KeyRange, b: &KeyRange) -> bool {
    let extends_to_key = |range: &KeyRange, key: &Bytes| match &range.end {
        RangeEnd::Single => *key <= range.start,
        RangeEnd::Before(end) => key < end,
        RangeEnd::Unbounded => true,
    };
    extends_to_key(a, &b.start) && extends_to_key(b, &a.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &[u8], end: &[u8]) -> KeyRange {
        KeyRange::from_wire(Bytes::copy_from_slice(key), Bytes::copy_from_slice(end))
    }

    fn cache_key(name: impl Into<Vec<u8>>) -> CacheKey {
        CacheKey { request: Bytes::from(name.into()), token: None }
    }

    fn store_response(
        cache: &mut RangeCache,
        name: &str,
        range: KeyRange,
        revision: i64,
        now: Instant,
    ) {
        let read_id = cache.begin_read(range);
        let response = Bytes::copy_from_slice(name.as_bytes());
        cache.end_read(read_id, cache_key(name), revision, Some(&response), now);
    }

    #[test]
    fn cache_drops_entries_affected_by_write_or_compaction() {
        let now = Instant::now();
        let cached_reads = [
            ("b", "b", ""),
            ("a-c", "a", "c"),
            ("a-b", "a", "b"),
            ("c", "c", ""),
            ("from b", "b", "\0"),
        ];
        for (key, end, expected_names) in [
            ("b", "", vec!["a-b", "c"]),
            ("a", "b", vec!["b", "c", "from b"]),
            ("0", "\0", vec![]),
            ("z", "", vec!["b", "a-c", "a-b", "c"]),
        ] {
            let mut cache = RangeCache::default();
            for (name, key, end) in cached_reads {
                store_response(&mut cache, name, range(key.as_bytes(), end.as_bytes()), 0, now);
            }
            store_response(&mut cache, "pinned", range(b"b", b""), 7, now);

            cache.invalidate(&range(key.as_bytes(), end.as_bytes()));
            let remaining_names: Vec<&str> = cached_reads
                .iter()
                .map(|(name, ..)| *name)
                .filter(|name| cache.get(&cache_key(*name), now).is_some())
                .collect();
            assert_eq!(remaining_names, expected_names, "{key}-{end}");
            assert!(cache.get(&cache_key("pinned"), now).is_some());

            cache.remove_compacted(8);
            assert!(cache.get(&cache_key("pinned"), now).is_none());
        }
    }

    #[test]
    fn cache_does_not_store_read_concurrent_with_write_to_same_key() {
        let mut cache = RangeCache::default();
        let now = Instant::now();
        let stale_read = cache.begin_read(range(b"a", b""));
        let unaffected_read = cache.begin_read(range(b"b", b""));

        cache.invalidate(&range(b"a", b""));
        cache.end_read(stale_read, cache_key("a"), 0, Some(&"old".into()), now);
        cache.end_read(unaffected_read, cache_key("b"), 0, Some(&"good".into()), now);

        assert_eq!(cache.get(&cache_key("a"), now), None);
        assert_eq!(cache.get(&cache_key("b"), now), Some("good".into()));
        // Expiry of the last entry leaves the cache and its indexes empty.
        assert_eq!(cache.get(&cache_key("b"), now + ENTRY_TTL), None);
        assert_eq!(
            (cache.len(), cache.bytes, cache.by_last_use.len(), cache.by_key.len()),
            (0, 0, 0, 0)
        );
    }

    #[test]
    fn cache_evicts_least_recently_used_entries_at_count_and_byte_limits() {
        let mut cache = RangeCache::default();
        let now = Instant::now();
        for i in 0..ENTRIES_MAX as u32 + 10 {
            store_response(&mut cache, &i.to_string(), range(&i.to_be_bytes(), b""), 0, now);
            assert!(cache.get(&cache_key("0"), now).is_some());
        }
        assert_eq!(cache.len(), ENTRIES_MAX);
        assert!(cache.get(&cache_key("1"), now).is_none());

        let large_response = Bytes::from(vec![0; ENTRY_BYTES_MAX - 4]);
        for i in 0..100 {
            let read_id = cache.begin_read(range(b"a", b"z"));
            cache.end_read(read_id, cache_key([i]), 0, Some(&large_response), now);
        }
        assert!(cache.bytes <= BYTES_MAX && cache.len() == 64);
    }
}
