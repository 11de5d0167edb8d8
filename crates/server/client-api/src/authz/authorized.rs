//! Proof that a request was checked. Only [`authz`](super) can make it from a client's request.

use std::fmt;
use std::ops::Deref;

use mainstay_apply::{AuthError, AuthInfo};
use mainstay_grpc::Status;
use mainstay_proto::etcdserverpb as pb;

use crate::api::IntoStatus;

/// A request that its caller is allowed to make.
pub struct Authorized<T> {
    request: T,
    identity: AuthInfo,
    /// Whether authentication was on when the request was checked.
    checked: bool,
}

/// Leaves out the request, which may hold values and passwords.
impl<T> fmt::Debug for Authorized<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authorized").field("user", &self.identity.user).finish_non_exhaustive()
    }
}

impl<T> Deref for Authorized<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.request
    }
}

impl<T> Authorized<T> {
    /// Wraps a request that `identity` may make. `checked` says whether authentication was on.
    pub(super) fn new(request: T, identity: AuthInfo, checked: bool) -> Authorized<T> {
        Authorized { request, identity, checked }
    }

    /// Wraps a request of this member, or of another member that has checked its caller. Never use
    /// it for a request from a client.
    pub(crate) fn from_member(request: T) -> Authorized<T> {
        Authorized { request, identity: AuthInfo::default(), checked: true }
    }

    /// Returns the identity under which the request goes into the log.
    pub fn identity(&self) -> &AuthInfo {
        &self.identity
    }

    /// Returns the request and its identity.
    pub fn into_parts(self) -> (T, AuthInfo) {
        (self.request, self.identity)
    }

    /// Checks after a read that its result may be returned. `auth` gives the auth revision as of
    /// now.
    ///
    /// # Errors
    /// Authentication was turned on, or users or roles changed, since the request was checked.
    pub fn recheck(&self, enabled: bool, auth: impl FnOnce() -> u64) -> Result<(), Status> {
        if !enabled {
            return Ok(());
        }
        if !self.checked {
            return Err(AuthError::UserEmpty.into_status());
        }
        if self.identity.revision != 0 && self.identity.revision != auth() {
            return Err(AuthError::OldRevision.into_status());
        }
        Ok(())
    }
}

impl Authorized<pb::RangeRequest> {
    /// Moves on to the next part of the same range. The new range begins at or behind the old
    /// beginning, and its end stays.
    pub(crate) fn advance_to(&mut self, key: bytes::Bytes, revision: i64) {
        assert!(key >= self.request.key, "a stream of pieces goes forward");
        self.request.key = key;
        self.request.revision = revision;
    }

    /// Limits the number of keys that are returned.
    pub(crate) fn set_limit(&mut self, limit: i64) {
        self.request.limit = limit;
    }
}

/// Requests that only root may make. Their caller may also make every request that follows from
/// them.
pub trait RootOnly {}

impl<T: RootOnly> Authorized<T> {
    /// Returns a request that follows from this one, with the same permission.
    pub(crate) fn map<U>(&self, meaning: U) -> Authorized<U> {
        Authorized { request: meaning, identity: self.identity.clone(), checked: self.checked }
    }
}
