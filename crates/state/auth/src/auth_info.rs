//! The identity that a request carries.

/// The user that the proposing member authenticated, and the auth revision at that time
/// (`RequestHeader`). The default value is the anonymous caller: a client without credentials, or
/// any client of a cluster without authentication.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthInfo {
    /// The user's name, or an empty string for an anonymous caller.
    pub user: String,
    /// The auth revision, or 0 for an anonymous caller.
    pub revision: u64,
}
