//! Permission checks for requests, with the same results as in etcd 3.7.1.
//!
//! Compactions, alarms and membership changes require the root role, but etcd checks this only
//! before it proposes them. Mainstay must not check them again when they are applied, because it
//! could then reject an entry that upstream members accept.

use bytes::Bytes;
use mainstay_auth::{AuthError, AuthInfo, AuthStore};
use mainstay_lease::LeaseTable;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::LeaseId;
use pb::request_op::Request as TxnOp;

use crate::auth::AuthRequest;
use crate::entry::Request;

/// An empty `range_end`, which selects a single key.
const EMPTY_RANGE_END: Bytes = Bytes::new();

/// Checks that the user may execute a request. While authentication is disabled, every request is
/// allowed.
pub(crate) fn check_request(
    auth: &AuthStore,
    leases: &LeaseTable,
    auth_info: &AuthInfo,
    request: &Request,
) -> Result<(), AuthError> {
    if !auth.is_enabled() {
        return Ok(());
    }

    let checker = PermissionChecker { auth, leases: Some(leases), auth_info };
    match request {
        Request::Range(range) => auth.check_read(auth_info, &range.key, &range.range_end),
        Request::Put(put) => checker.check_put(put),
        Request::DeleteRange(delete) => checker.check_delete_range(delete),
        Request::Txn(txn) => checker.check_txn(txn),
        Request::LeaseRevoke(revoke) => checker.check_lease(LeaseId(revoke.id)),
        Request::Auth(request) => checker.check_auth_request(request),
        Request::Compaction(_)
        | Request::LeaseGrant(_)
        | Request::LeaseCheckpoint(_)
        | Request::Alarm(_)
        | Request::ClusterVersionSet(_)
        | Request::MemberAttributesSet(..)
        | Request::DowngradeInfoSet(_)
        | Request::DowngradeVersionTest
        | Request::V2NoOp => Ok(()),
    }
}

/// Checks the permissions for a put before it is proposed. If the put names a lease, the user also
/// needs access to the other keys of that lease, which is checked only when the put is applied.
///
/// # Errors
/// Fails if the user may not write the key, or requests `prev_kv` and may not read it.
pub fn check_put(
    auth: &AuthStore,
    auth_info: &AuthInfo,
    put: &pb::PutRequest,
) -> Result<(), AuthError> {
    check_before_proposal(auth, auth_info, |checker| checker.check_put(put))
}

/// Checks the permissions for a delete before it is proposed.
///
/// # Errors
/// Fails if the user may not write the range, or requests `prev_kv` and may not read it.
pub fn check_delete_range(
    auth: &AuthStore,
    auth_info: &AuthInfo,
    delete: &pb::DeleteRangeRequest,
) -> Result<(), AuthError> {
    check_before_proposal(auth, auth_info, |checker| checker.check_delete_range(delete))
}

/// Checks the permissions for a transaction before it is proposed. Access to the keys of leases
/// is checked only when the transaction is applied.
///
/// # Errors
/// Fails if any comparison or operation is not permitted, in either branch and at any depth.
pub fn check_txn(
    auth: &AuthStore,
    auth_info: &AuthInfo,
    txn: &pb::TxnRequest,
) -> Result<(), AuthError> {
    check_before_proposal(auth, auth_info, |checker| checker.check_txn(txn))
}

/// Checks the permissions for an Auth service request before it is proposed.
///
/// # Errors
/// Fails if the request requires the root role and the user does not have it.
pub fn check_auth_request(
    auth: &AuthStore,
    auth_info: &AuthInfo,
    request: &AuthRequest,
) -> Result<(), AuthError> {
    check_before_proposal(auth, auth_info, |checker| checker.check_auth_request(request))
}

fn check_before_proposal(
    auth: &AuthStore,
    auth_info: &AuthInfo,
    check: impl FnOnce(&PermissionChecker<'_>) -> Result<(), AuthError>,
) -> Result<(), AuthError> {
    if auth.is_enabled() {
        check(&PermissionChecker { auth, leases: None, auth_info })
    } else {
        Ok(())
    }
}

/// Checks requests against the permissions of one user.
struct PermissionChecker<'a> {
    auth: &'a AuthStore,
    /// `None` before a proposal, when the lease table is not available.
    leases: Option<&'a LeaseTable>,
    auth_info: &'a AuthInfo,
}

impl PermissionChecker<'_> {
    /// Checks a put, which writes its key and may attach the key to a lease. For `prev_kv` the put
    /// also reads the key.
    fn check_put(&self, put: &pb::PutRequest) -> Result<(), AuthError> {
        self.auth.check_write(self.auth_info, &put.key, &EMPTY_RANGE_END)?;
        self.check_lease(LeaseId(put.lease))?;
        if put.prev_kv {
            self.auth.check_read(self.auth_info, &put.key, &EMPTY_RANGE_END)?;
        }
        Ok(())
    }

    fn check_delete_range(&self, delete: &pb::DeleteRangeRequest) -> Result<(), AuthError> {
        self.auth.check_write(self.auth_info, &delete.key, &delete.range_end)?;
        if delete.prev_kv {
            self.auth.check_read(self.auth_info, &delete.key, &delete.range_end)?;
        }
        Ok(())
    }

    /// Checks all operations of a transaction, in both branches and in nested transactions.
    fn check_txn(&self, txn: &pb::TxnRequest) -> Result<(), AuthError> {
        for compare in &txn.compare {
            self.auth.check_read(self.auth_info, &compare.key, &compare.range_end)?;
        }

        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(TxnOp::RequestRange(range)) => {
                    self.auth.check_read(self.auth_info, &range.key, &range.range_end)?;
                }
                Some(TxnOp::RequestPut(put)) => self.check_put(put)?,
                Some(TxnOp::RequestDeleteRange(delete)) => self.check_delete_range(delete)?,
                Some(TxnOp::RequestTxn(nested_txn)) => self.check_txn(nested_txn)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Checks that the user may attach a key to a lease, or revoke the lease. Both require write
    /// permission for all keys of the lease. Users with the root role pass even if their auth
    /// revision is stale. If the lease does not exist, this check passes and the request later
    /// fails with `LeaseNotFound`.
    fn check_lease(&self, id: LeaseId) -> Result<(), AuthError> {
        let Some(leases) = self.leases.filter(|leases| leases.contains(id)) else { return Ok(()) };
        if self.auth.check_admin(self.auth_info).is_ok() {
            return Ok(());
        }

        // This runs for every put with a lease, and a lease can have very many keys. The callback
        // lets the check seek through the keys instead of visiting each one.
        self.auth.check_write_all(self.auth_info, |start_key| leases.first_key_from(id, start_key))
    }

    fn check_auth_request(&self, request: &AuthRequest) -> Result<(), AuthError> {
        match request {
            AuthRequest::Status | AuthRequest::Authenticate(_) => Ok(()),
            // Users may read their own account and their own roles.
            AuthRequest::UserGet(request) if request.name == self.auth_info.user => Ok(()),
            AuthRequest::RoleGet(request)
                if self.auth.has_role(&self.auth_info.user, &request.role) =>
            {
                Ok(())
            }
            AuthRequest::UserGet(_)
            | AuthRequest::RoleGet(_)
            | AuthRequest::Enable
            | AuthRequest::Disable
            | AuthRequest::UserAdd(_)
            | AuthRequest::UserDelete(_)
            | AuthRequest::UserChangePassword(_)
            | AuthRequest::UserGrantRole(_)
            | AuthRequest::UserRevokeRole(_)
            | AuthRequest::UserList
            | AuthRequest::RoleList
            | AuthRequest::RoleAdd(_)
            | AuthRequest::RoleDelete(_)
            | AuthRequest::RoleGrantPermission(_)
            | AuthRequest::RoleRevokePermission(_) => self.auth.check_admin(self.auth_info),
        }
    }
}
