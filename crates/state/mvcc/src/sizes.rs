//! Sizes of keys, as the index sums them. The size of a revision is the length of key and value.

use std::ops::{AddAssign, SubAssign};

/// Sums over some keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Number of live keys.
    pub keys: u64,
    /// Size of their newest revisions.
    pub live_bytes: u64,
    /// Size of all revisions, deletions included.
    pub stored_bytes: u64,
}

impl AddAssign for Sizes {
    fn add_assign(&mut self, more: Sizes) {
        self.keys += more.keys;
        self.live_bytes += more.live_bytes;
        self.stored_bytes += more.stored_bytes;
    }
}

impl SubAssign for Sizes {
    fn sub_assign(&mut self, part: Sizes) {
        self.keys -= part.keys;
        self.live_bytes -= part.live_bytes;
        self.stored_bytes -= part.stored_bytes;
    }
}

impl std::iter::Sum for Sizes {
    fn sum<I: Iterator<Item = Sizes>>(all: I) -> Sizes {
        let mut sum = Sizes::default();
        all.for_each(|sizes| sum += sizes);
        sum
    }
}

/// What the index knows of a key, or of one of its revisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeySummary {
    /// Its sizes.
    pub sizes: Sizes,
    /// Number of puts since its creation; 0 after a deletion.
    pub version: i64,
    /// Main revision of its last change.
    pub revision: i64,
}
