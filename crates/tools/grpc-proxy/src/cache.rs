//! Cache for the replies to serializable reads.
//!
//! Replies to linearizable reads are stored, too, but only serializable reads are answered from the
//! cache (etcd, `grpcproxy/cache`). Differences to etcd:
//!
//! - A reply is returned only to clients with the same token. etcd's proxy returns it to anyone.
//! - A reply expires after a second, so that writes past this proxy become visible. In etcd a reply
//!   never expires while clients request it.
//! - A reply is not stored if its keys were written during the read.
//! - The cache has a limit in bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstay_types::{KeyRange, RangeEnd};

/// Maximum number of replies (etcd, `DefaultMaxEntries`).
const ENTRIES_MAX: usize = 2048;
/// Maximum number of replies to reads of several keys.
const RANGES_MAX: usize = 256;
/// Maximum bytes of all replies.
const BYTES_MAX: usize = 64 << 20;
/// Maximum bytes of one reply and its request.
const REPLY_BYTES_MAX: usize = 1 << 20;
/// Lifetime of a reply.
const REPLY_LIFETIME: Duration = Duration::from_secs(1);

/// Cache key of a reply: the request and the client's token.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CacheKey {
    /// Encoded request, with the flag `serializable` set.
    pub(crate) request: Bytes,
    /// Token of the client.
    pub(crate) token: Option<Bytes>,
}

impl CacheKey {
    /// Estimates the bytes of this key: the request is stored twice, and its keys are also in the
    /// entry's range.
    fn size(&self) -> usize {
        4 * self.request.len() + self.token.as_ref().map_or(0, Bytes::len)
    }
}

struct Entry {
    reply: Bytes,
    range: KeyRange,
    /// Revision in the request; 0 for the newest.
    revision: i64,
    stored_at: Instant,
    /// Position in the order of use.
    last_use: u64,
}

/// Read in progress.
struct PendingRead {
    range: KeyRange,
    /// Set when a write has changed the read's keys meanwhile.
    is_stale: bool,
}

/// Replies, with indexes by use and by key.
#[derive(Default)]
pub(crate) struct Cache {
    entries: BTreeMap<CacheKey, Entry>,
    /// Requests by their last use, the oldest first.
    by_use: BTreeMap<u64, CacheKey>,
    /// Replies with the newest state of one key, which a write to this key removes.
    by_key: BTreeMap<Bytes, BTreeSet<u64>>,
    /// Replies with the newest state of several keys, by use. Each write scans all of them.
    ranges: BTreeMap<u64, KeyRange>,
    pending: BTreeMap<u64, PendingRead>,
    bytes: usize,
    clock: u64,
}

impl Cache {
    /// Returns the number of replies.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the reply to a request, unless it has expired.
    pub(crate) fn get(&mut self, question: &CacheKey, now: Instant) -> Option<Bytes> {
        let entry = self.entries.get_mut(question)?;
        if now.duration_since(entry.stored_at) >= REPLY_LIFETIME {
            self.remove(question);
            return None;
        }
        let answer = entry.reply.clone();
        self.clock += 1;
        let from = std::mem::replace(&mut entry.last_use, self.clock);
        let to = self.clock;
        let range = entry.range.clone();
        let revision = entry.revision;
        self.by_use.remove(&from);
        self.by_use.insert(to, question.clone());
        if revision == 0 {
            self.unlist(&range, from);
            self.list(range, to);
        }
        Some(answer)
    }

    /// Registers a read in progress. The returned number is for [`Cache::end_read`].
    pub(crate) fn begin_read(&mut self, range: KeyRange) -> u64 {
        self.clock += 1;
        self.pending.insert(self.clock, PendingRead { range, is_stale: false });
        self.clock
    }

    /// Removes a read whose client no longer waits.
    pub(crate) fn cancel_read(&mut self, number: u64) {
        self.pending.remove(&number);
    }

    /// Ends a read, and stores its reply if there is one and it is small enough.
    pub(crate) fn end_read(
        &mut self,
        number: u64,
        question: CacheKey,
        revision: i64,
        answer: Option<&Bytes>,
        now: Instant,
    ) {
        let Some(PendingRead { range, is_stale }) = self.pending.remove(&number) else { return };
        let is_good = revision != 0 || !is_stale;
        let size = |answer: &Bytes| answer.len() + question.size();
        let fits = |answer: &&Bytes| is_good && size(answer) <= REPLY_BYTES_MAX;
        let Some(answer) = answer.filter(fits) else { return };
        self.remove(&question);
        self.clock += 1;
        let used = self.clock;
        self.bytes += size(answer);
        self.by_use.insert(used, question.clone());
        if revision == 0 {
            self.list(range.clone(), used);
        }
        // Copy the reply, because the buffer it arrived in may hold more.
        let answer = Bytes::copy_from_slice(answer);
        self.entries.insert(
            question,
            Entry { reply: answer, range, revision, stored_at: now, last_use: used },
        );
        loop {
            let oldest = if self.ranges.len() > RANGES_MAX {
                self.ranges.first_key_value().and_then(|(used, _)| self.by_use.get(used))
            } else if self.entries.len() > ENTRIES_MAX || self.bytes > BYTES_MAX {
                self.by_use.first_key_value().map(|(_, oldest)| oldest)
            } else {
                None
            };
            let Some(oldest) = oldest.cloned() else { break };
            self.remove(&oldest);
        }
    }

    /// Adds a reply to the index that writes search.
    fn list(&mut self, range: KeyRange, used: u64) {
        if range.end == RangeEnd::Single {
            self.by_key.entry(range.start).or_default().insert(used);
        } else {
            self.ranges.insert(used, range);
        }
    }

    fn unlist(&mut self, range: &KeyRange, used: u64) {
        self.ranges.remove(&used);
        if let Some(uses) = self.by_key.get_mut(&range.start) {
            uses.remove(&used);
            if uses.is_empty() {
                self.by_key.remove(&range.start);
            }
        }
    }

    /// Removes all replies with the newest state of these keys, and marks reads in progress as
    /// stale.
    pub(crate) fn invalidate(&mut self, range: &KeyRange) {
        for asking in self.pending.values_mut() {
            asking.is_stale |= overlap(&asking.range, range);
        }
        let keys = self.by_key.range(range.start.clone()..);
        let keys = keys.take_while(|(key, _)| range.contains(key));
        let uses = keys.flat_map(|(_, uses)| uses.iter().copied());
        let ranges = self.ranges.iter().filter(|(_, known)| overlap(known, range));
        let uses: Vec<u64> = uses.chain(ranges.map(|(used, _)| *used)).collect();
        for used in uses {
            if let Some(question) = self.by_use.get(&used).cloned() {
                self.remove(&question);
            }
        }
    }

    /// Removes replies at revisions below `revision`, which can no longer be read.
    pub(crate) fn compacted(&mut self, revision: i64) {
        let gone = self.entries.iter().filter(|(_, e)| (1..revision).contains(&e.revision));
        let gone: Vec<CacheKey> = gone.map(|(question, _)| question.clone()).collect();
        gone.iter().for_each(|question| self.remove(question));
    }

    fn remove(&mut self, question: &CacheKey) {
        let Some(entry) = self.entries.remove(question) else { return };
        self.bytes -= entry.reply.len() + question.size();
        self.by_use.remove(&entry.last_use);
        if entry.revision == 0 {
            self.unlist(&entry.range, entry.last_use);
        }
    }
}

/// Returns whether two ranges overlap.
fn overlap(one: &KeyRange, other: &KeyRange) -> bool {
    let begins_before_end = |range: &KeyRange, key: &Bytes| match &range.end {
        RangeEnd::Single => *key <= range.start,
        RangeEnd::Before(end) => key < end,
        RangeEnd::Unbounded => true,
    };
    begins_before_end(one, &other.start) && begins_before_end(other, &one.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &[u8], end: &[u8]) -> KeyRange {
        KeyRange::from_wire(Bytes::copy_from_slice(key), Bytes::copy_from_slice(end))
    }

    fn question(name: impl Into<Vec<u8>>) -> CacheKey {
        CacheKey { request: Bytes::from(name.into()), token: None }
    }

    fn store_reply(cache: &mut Cache, name: &str, range: KeyRange, revision: i64, now: Instant) {
        let number = cache.begin_read(range);
        let answer = Bytes::copy_from_slice(name.as_bytes());
        cache.end_read(number, question(name), revision, Some(&answer), now);
    }

    #[test]
    fn a_write_takes_away_what_it_changes() {
        let now = Instant::now();
        let all = [
            ("b", "b", ""),
            ("a-c", "a", "c"),
            ("a-b", "a", "b"),
            ("c", "c", ""),
            ("from b", "b", "\0"),
        ];
        for (key, end, left) in [
            ("b", "", vec!["a-b", "c"]),
            ("a", "b", vec!["b", "c", "from b"]),
            ("0", "\0", vec![]),
            ("z", "", vec!["b", "a-c", "a-b", "c"]),
        ] {
            let mut cache = Cache::default();
            for (name, key, end) in all {
                store_reply(&mut cache, name, range(key.as_bytes(), end.as_bytes()), 0, now);
            }
            store_reply(&mut cache, "pinned", range(b"b", b""), 7, now);
            cache.invalidate(&range(key.as_bytes(), end.as_bytes()));
            let kept = all.iter().filter(|(name, ..)| cache.get(&question(*name), now).is_some());
            let kept: Vec<&str> = kept.map(|(name, ..)| *name).collect();
            assert_eq!(kept, left, "{key}-{end}");
            assert!(cache.get(&question("pinned"), now).is_some());
            cache.compacted(8);
            assert!(cache.get(&question("pinned"), now).is_none());
        }
    }

    #[test]
    fn reads_that_overlap_a_write_are_not_cached() {
        let mut cache = Cache::default();
        let now = Instant::now();
        let old = cache.begin_read(range(b"a", b""));
        let other = cache.begin_read(range(b"b", b""));
        cache.invalidate(&range(b"a", b""));
        cache.end_read(old, question("a"), 0, Some(&"old".into()), now);
        cache.end_read(other, question("b"), 0, Some(&"good".into()), now);
        assert_eq!(cache.get(&question("a"), now), None);
        assert_eq!(cache.get(&question("b"), now), Some("good".into()));
        assert_eq!(cache.get(&question("b"), now + REPLY_LIFETIME), None);
        assert_eq!(
            (cache.len(), cache.bytes, cache.by_use.len(), cache.by_key.len()),
            (0, 0, 0, 0)
        );
    }

    #[test]
    fn the_cache_is_bounded_and_keeps_recently_used_replies() {
        let mut cache = Cache::default();
        let now = Instant::now();
        for n in 0..ENTRIES_MAX as u32 + 10 {
            store_reply(&mut cache, &n.to_string(), range(&n.to_be_bytes(), b""), 0, now);
            assert!(cache.get(&question("0"), now).is_some());
        }
        assert_eq!(cache.len(), ENTRIES_MAX);
        assert!(cache.get(&question("1"), now).is_none());
        let large = Bytes::from(vec![0; REPLY_BYTES_MAX - 4]);
        for n in 0..100 {
            let number = cache.begin_read(range(b"a", b"z"));
            cache.end_read(number, question([n]), 0, Some(&large), now);
        }
        assert!(cache.bytes <= BYTES_MAX && cache.len() == 64);
    }
}
