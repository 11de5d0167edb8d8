//! Sorted keys of a node, packed into one buffer.

use std::cmp::Ordering;
use std::ops::Range;

/// Sorted keys, whose common prefix is stored once. The first four bytes of each suffix are also
/// stored separately, so that a search reads few of the suffixes themselves.
#[derive(Clone, Debug, Default)]
pub(crate) struct Keys {
    /// The prefix, then the suffix of each key.
    bytes: Vec<u8>,
    /// The end of each suffix in `bytes`.
    ends: Vec<u32>,
    /// The first four bytes of each suffix, padded with zeros.
    heads: Vec<u32>,
    /// Length of the prefix. The keys may have more in common.
    shared: usize,
}

impl Keys {
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the memory of the keys.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.capacity() + 4 * (self.ends.capacity() + self.heads.capacity())
    }

    pub(crate) fn prefix(&self) -> &[u8] {
        &self.bytes[..self.shared]
    }

    pub(crate) fn suffix(&self, at: usize) -> &[u8] {
        &self.bytes[self.start(at)..self.ends[at] as usize]
    }

    /// Returns a copy of a whole key.
    pub(crate) fn key(&self, at: usize) -> Vec<u8> {
        [self.prefix(), self.suffix(at)].concat()
    }

    fn start(&self, at: usize) -> usize {
        if at == 0 { self.shared } else { self.ends[at - 1] as usize }
    }

    /// Returns the position of `key`, or where to insert it as an error.
    pub(crate) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let (begin, suffix) = key.split_at(key.len().min(self.shared));
        match begin.cmp(self.prefix()) {
            Ordering::Less => return Err(0),
            Ordering::Greater => return Err(self.len()),
            Ordering::Equal => {}
        }
        let head = head_of(suffix);
        let mut low = self.heads.partition_point(|other| *other < head);
        let mut high = low + self.heads[low..].partition_point(|other| *other == head);
        while low < high {
            let middle = usize::midpoint(low, high);
            match self.suffix(middle).cmp(suffix) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    pub(crate) fn insert(&mut self, at: usize, key: &[u8]) {
        if self.len() == 0 {
            *self = Keys { bytes: key.to_vec(), shared: key.len(), ..Keys::default() };
        } else if !key.starts_with(self.prefix()) {
            *self = self.copy_with_prefix(0..self.len(), shared(self.prefix(), key));
        }
        let start = self.start(at);
        let suffix = &key[self.shared..];
        let length = u32::try_from(suffix.len()).expect("a key is shorter than a request");
        reserve_tightly(&mut self.bytes, suffix.len());
        reserve_tightly(&mut self.ends, 1);
        reserve_tightly(&mut self.heads, 1);
        self.bytes.splice(start..start, suffix.iter().copied());
        self.ends.insert(at, start as u32 + length);
        self.ends[at + 1..].iter_mut().for_each(|end| *end += length);
        self.heads.insert(at, head_of(suffix));
    }

    pub(crate) fn remove(&mut self, at: usize) {
        let start = self.start(at);
        let end = self.ends[at] as usize;
        self.bytes.drain(start..end);
        self.ends.remove(at);
        self.ends[at..].iter_mut().for_each(|e| *e -= (end - start) as u32);
        self.heads.remove(at);
    }

    /// Removes and returns the keys from `at` on.
    pub(crate) fn split_off(&mut self, at: usize) -> Keys {
        let right = self.copy(at..self.len());
        *self = self.copy(0..at);
        right
    }

    /// Appends keys, which must all be greater.
    pub(crate) fn extend(&mut self, right: &Keys) {
        for at in 0..right.len() {
            self.insert(self.len(), &right.key(at));
        }
    }

    /// Returns some keys with their longest prefix, which the first and the last one determine.
    fn copy(&self, keys: Range<usize>) -> Keys {
        if keys.is_empty() {
            return Keys::default();
        }
        let more = shared(self.suffix(keys.start), self.suffix(keys.end - 1));
        self.copy_with_prefix(keys, self.shared + more)
    }

    /// Returns at least one key, with a common prefix of `length` bytes and no spare capacity.
    fn copy_with_prefix(&self, keys: Range<usize>, length: usize) -> Keys {
        let (kept, moved) = self.prefix().split_at(length.min(self.shared));
        let cut = length - kept.len();
        let suffixes = self.start(keys.end) - self.start(keys.start);
        let mut bytes =
            Vec::with_capacity(length + suffixes + keys.len() * moved.len() - keys.len() * cut);
        bytes.extend_from_slice(kept);
        bytes.extend_from_slice(&self.suffix(keys.start)[..cut]);
        let mut ends = Vec::with_capacity(keys.len());
        let mut heads = Vec::with_capacity(keys.len());
        for at in keys {
            let start = bytes.len();
            bytes.extend_from_slice(moved);
            bytes.extend_from_slice(&self.suffix(at)[cut..]);
            ends.push(bytes.len() as u32);
            heads.push(head_of(&bytes[start..]));
        }
        Keys { bytes, ends, heads, shared: length }
    }
}

/// Collects ascending keys for one node after the other.
#[derive(Default)]
pub(crate) struct KeysBuilder(Keys);

impl KeysBuilder {
    pub(crate) fn push(&mut self, key: &[u8]) {
        self.0.bytes.extend_from_slice(key);
        self.0.ends.push(self.0.bytes.len() as u32);
    }

    /// Returns the collected keys, and begins anew.
    pub(crate) fn take(&mut self) -> Keys {
        let keys = self.0.copy(0..self.0.len());
        self.0.bytes.clear();
        self.0.ends.clear();
        keys
    }
}

/// Makes room for `more` elements, or for an eighth more. Doubling would leave a third of the index
/// unused, because the copy of a node has no spare capacity.
pub(crate) fn reserve_tightly<T>(list: &mut Vec<T>, more: usize) {
    if list.capacity() - list.len() < more {
        list.reserve_exact(more.max(list.len() / 8).max(4));
    }
}

/// Returns the length of the common prefix.
pub(crate) fn shared(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

fn head_of(suffix: &[u8]) -> u32 {
    let mut head = [0; 4];
    let length = suffix.len().min(4);
    head[..length].copy_from_slice(&suffix[..length]);
    u32::from_be_bytes(head)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        let tail = || prop::collection::vec(0u8..3, 0..7);
        let begin = prop::sample::select(vec![&b""[..], b"/registry/", b"/registry/pods/"]);
        (begin, tail()).prop_map(|(begin, tail)| [begin, &tail[..]].concat())
    }

    proptest! {
        #[test]
        fn packed_keys_are_found_as_in_a_sorted_list(
            keys in prop::collection::vec((key(), any::<bool>()), 1..60), ask in key(), cut: u8,
        ) {
            let mut packed = Keys::default();
            let mut list = Vec::<Vec<u8>>::new();
            for (key, removed) in keys {
                let at = packed.find(&key);
                prop_assert_eq!(at, list.binary_search(&key));
                match (at, removed) {
                    (Ok(at), true) => { packed.remove(at); list.remove(at); }
                    (Err(at), _) => { packed.insert(at, &key); list.insert(at, key); }
                    (Ok(_), false) => {}
                }
                prop_assert_eq!(packed.find(&ask), list.binary_search(&ask));
            }
            let cut = usize::from(cut) % (list.len() + 1);
            let right = packed.split_off(cut);
            let right_list = list.split_off(cut);
            prop_assert_eq!(right.find(&ask), right_list.binary_search(&ask));
            prop_assert_eq!(packed.find(&ask), list.binary_search(&ask));
            packed.extend(&right);
            list.extend(right_list);
            prop_assert_eq!(packed.find(&ask), list.binary_search(&ask));
            prop_assert!((0..list.len()).all(|at| packed.key(at) == list[at]));
        }
    }
}
