//! Key counts and sizes that the index aggregates. The size of a revision is the combined length of
//! its key and value.

use std::ops::{AddAssign, SubAssign};

/// The count and total sizes of a set of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
// RENAME Sizes=KeySizes
pub struct Sizes {
    /// Number of live keys.
    pub keys: u64,
    /// Total size of the newest revisions of the live keys.
    pub live_bytes: u64,
    /// Size of all revisions, deletions included.
    pub stored_bytes: u64,
}

impl AddAssign for Sizes {
    fn add_assign(&mut self, other: Sizes) {
        self.keys += other.keys;
        self.live_bytes += other.live_bytes;
        self.stored_bytes += other.stored_bytes;
    }
}

impl SubAssign for Sizes {
    fn sub_assign(&mut self, other: Sizes) {
        self.keys -= other.keys;
        self.live_bytes -= other.live_bytes;
        self.stored_bytes -= other.stored_bytes;
    }
}

impl std::iter::Sum for Sizes {
    fn sum<I: Iterator<Item = Sizes>>(iter: I) -> Sizes {
        let mut sum = Sizes::default();
        for sizes in iter {
            sum += sizes;
        }
        sum
    }
}

/// The index's metadata for a key, or for one of its revisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeySummary {
    /// The live and stored size of the key or revision.
    pub sizes: Sizes,
    /// Number of puts since the key was created, or 0 after a deletion.
    pub version: i64,
    /// Main revision of the last change.
    pub revision: i64,
}
