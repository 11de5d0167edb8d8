//! Proof that a request was authorized. Only [`authz`](super) creates it for client requests.

use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use mainstay_apply::{AuthError, AuthInfo};
use mainstay_grpc::Status;
use mainstay_proto::etcdserverpb as pb;

use crate::api::IntoStatus;

/// A request that its caller is allowed to make.
pub(crate) struct Authorized<T> {
    request: T,
    identity: AuthInfo,
    /// Whether authentication was enabled when the request was checked.
    was_auth_enabled: bool,
    /// See [`RpcCall::patience`](crate::api::RpcCall::patience).
    pub(crate) patience: Option<Duration>,
    /// See [`Caller::is_light`](super::Caller::is_light).
    pub(crate) is_from_light_client: bool,
}

/// Omits the request, which may contain values and passwords.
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
    /// Wraps a request that `identity` is allowed to make.
    pub(super) fn new(request: T, identity: AuthInfo, was_auth_enabled: bool) -> Authorized<T> {
        Authorized {
            request,
            identity,
            was_auth_enabled,
            patience: None,
            is_from_light_client: false,
        }
    }

    /// Wraps a request made by this member, or by a peer that has already authorized its caller.
    /// Never use this for a request from a client.
    pub(crate) fn from_member(request: T) -> Authorized<T> {
        Authorized::new(request, AuthInfo::default(), true)
    }

    /// Returns the identity that is recorded in the request's log entry.
    pub(crate) fn identity(&self) -> &AuthInfo {
        &self.identity
    }

    /// Returns the request and its identity.
    pub(crate) fn into_parts(self) -> (T, AuthInfo) {
        (self.request, self.identity)
    }

    /// Checks after a read that its result may still be returned to the caller.
    ///
    /// # Errors
    /// Fails if authentication was enabled, or users or roles changed, since the first check.
    pub(crate) fn recheck(
        &self,
        is_auth_enabled: bool,
        current_auth_revision: impl FnOnce() -> u64,
    ) -> Result<(), Status> {
        if !is_auth_enabled {
            return Ok(());
        }
        if !self.was_auth_enabled {
            return Err(AuthError::UserEmpty.into_status());
        }
        if self.identity.revision != 0 && self.identity.revision != current_auth_revision() {
            return Err(AuthError::OldRevision.into_status());
        }
        Ok(())
    }
}

impl Authorized<pb::RangeRequest> {
    /// Advances to the next chunk of the range. The range can only shrink, so it stays authorized.
    ///
    /// # Panics
    /// Panics if `key` is before the current start of the range.
    pub(crate) fn advance_to(&mut self, key: bytes::Bytes, revision: i64) {
        assert!(key >= self.request.key, "the start of the range must not move backwards");
        self.request.key = key;
        self.request.revision = revision;
    }

    /// Limits the number of keys that are returned.
    pub(crate) fn set_limit(&mut self, limit: i64) {
        self.request.limit = limit;
    }
}

/// Marks requests that only root may make. Any request derived from one is authorized as well.
pub(crate) trait RootOnlyRequest {}

impl<T: RootOnlyRequest> Authorized<T> {
    /// Authorizes `request`, which is derived from this one, under the same identity.
    pub(crate) fn with_request<U>(&self, request: U) -> Authorized<U> {
        Authorized {
            request,
            identity: self.identity.clone(),
            was_auth_enabled: self.was_auth_enabled,
            patience: self.patience,
            is_from_light_client: self.is_from_light_client,
        }
    }
}
