//! Stores each distinct value once, so that a state of the cluster is only a few numbers.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use foldhash::HashMap;

/// Identifies a value in an [`Interner`].
pub(crate) type Key = u32;

/// Returns a hash that is the same in every run. Values with the same hash are treated as equal.
pub(crate) fn fingerprint(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

pub(crate) struct Interner<T> {
    values: Vec<T>,
    keys_by_fingerprint: HashMap<u64, Key>,
}

impl<T: Hash> Interner<T> {
    pub(crate) fn new() -> Interner<T> {
        Interner { values: Vec::new(), keys_by_fingerprint: HashMap::default() }
    }

    pub(crate) fn intern(&mut self, value: T) -> Key {
        *self.keys_by_fingerprint.entry(fingerprint(&value)).or_insert_with(|| {
            self.values.push(value);
            Key::try_from(self.values.len() - 1).expect("memory runs out before the keys do")
        })
    }

    pub(crate) fn get(&self, key: Key) -> &T {
        &self.values[key as usize]
    }
}
