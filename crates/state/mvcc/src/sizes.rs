//! Key counts and sizes that the index aggregates. The size of a revision is the combined length of
//! its key and value.

use std::ops::{AddAssign, SubAssign};

/// The count and total sizes of a set of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeySizes {
    /// Number of live keys.
    pub keys: u64,
    /// Total size of the newest revisions of the live keys.
    pub live_bytes: u64,
    /// Size of all revisions, deletions included.
    pub stored_bytes: u64,
}

impl AddAssign for KeySizes {
    fn add_assign(&mut self, other: KeySizes) {
        self.keys += other.keys;
        self.live_bytes += other.live_bytes;
        self.stored_bytes += other.stored_bytes;
    }
}

impl SubAssign for KeySizes {
    fn sub_assign(&mut self, other: KeySizes) {
        self.keys -= other.keys;
        self.live_bytes -= other.live_bytes;
        self.stored_bytes -= other.stored_bytes;
    }
}

impl std::iter::Sum for KeySizes {
    fn sum<I: Iterator<Item = KeySizes>>(iter: I) -> KeySizes {
        let mut sum = KeySizes::default();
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
    pub sizes: KeySizes,
    /// Number of puts since the key was created, or 0 after a deletion.
    pub version: i64,
    /// Main revision of the last change.
    pub revision: i64,
}
