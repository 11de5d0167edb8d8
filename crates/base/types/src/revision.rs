//! Revisions of the key space.

use std::fmt;

/// A point in the history of the key space. `main` counts the write requests, and `sub` counts the
/// changes within one request, from 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// Revision of the request. A new store is at revision 1, so its first write has revision 2.
    pub main: i64,
    /// Zero-based position of the change within the request.
    pub sub: i64,
}

impl Revision {
    /// Creates the revision of change `sub` in request `main`.
    pub const fn new(main: i64, sub: i64) -> Revision {
        Revision { main, sub }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.main, self.sub)
    }
}
