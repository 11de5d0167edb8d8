//! Identifiers and log positions.

use std::fmt;

macro_rules! integer_newtype {
    ($(#[$doc:meta])* $name:ident($inner:ty), $format:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $format, self.0)
            }
        }
    };
}

integer_newtype!(
    /// A Raft term (Raft paper, section 5.1). It is 0 before the first election.
    Term(u64),
    "{}"
);
integer_newtype!(
    /// Position of an entry in the Raft log. The first entry has index 1, and 0 is the position
    /// before the log.
    Index(u64),
    "{}"
);
integer_newtype!(
    /// A member ID. Printed in lowercase hex without leading zeros, as in etcd. 0 means no
    /// member.
    MemberId(u64),
    "{:x}"
);
integer_newtype!(
    /// A cluster ID. Printed like a [`MemberId`].
    ClusterId(u64),
    "{:x}"
);
integer_newtype!(
    /// A lease ID. Printed as 16 hex digits. 0 means no lease.
    LeaseId(i64),
    "{:016x}"
);

impl Index {
    /// Returns the index of the following log entry.
    pub fn next(self) -> Index {
        Index(self.0 + 1)
    }
}

impl MemberId {
    /// The placeholder for an unknown leader, or for a vote that has not been cast.
    pub const NONE: MemberId = MemberId(0);
}

impl LeaseId {
    /// The lease ID of a key that is not attached to a lease.
    pub const NONE: LeaseId = LeaseId(0);
}
