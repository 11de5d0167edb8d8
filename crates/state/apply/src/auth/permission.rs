//! Permission checks when an entry is applied, with the same results as in etcd 3.7.1.
//!
//! Some requests are checked only on the proposing member: compactions, alarms, membership changes,
//! and all others that require role root. As in etcd, this module does not repeat these checks. An
//! entry must have the same effect on every member.

use bytes::Bytes;
use mainstay_auth::{Auth, AuthError, AuthInfo};
use mainstay_lease::LeaseTable;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::LeaseId;
use pb::request_op::Request as Op;

use crate::auth::AuthRequest;
use crate::entry::Request;

/// The empty range end, which makes a range a single key.
const POINT: Bytes = Bytes::new();

/// Checks that the user may execute a request. While authentication is disabled, every request is
/// allowed.
pub(crate) fn check(
    auth: &Auth,
    leases: &LeaseTable,
    auth_info: &AuthInfo,
    request: &Request,
) -> Result<(), AuthError> {
    if !auth.is_enabled() {
        return Ok(());
    }
    let asked = PermissionCheck { auth, leases: Some(leases), auth_info };
    match request {
        Request::Range(range) => auth.check_read(auth_info, &range.key, &range.range_end),
        Request::Put(put) => asked.put(put),
        Request::DeleteRange(delete) => asked.delete(delete),
        Request::Txn(txn) => asked.txn(txn),
        Request::LeaseRevoke(revoke) => asked.lease(LeaseId(revoke.id)),
        Request::Auth(request) => asked.auth_request(request),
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

/// Checks before a proposal that the user may access the keys of a put. The keys of its lease are
/// checked only at apply.
///
/// # Errors
/// The reason for a refusal.
pub fn put(auth: &Auth, auth_info: &AuthInfo, put: &pb::PutRequest) -> Result<(), AuthError> {
    check_before_proposal(auth, auth_info, |asked| asked.put(put))
}

/// Checks a delete before its proposal, as [`put`] does.
///
/// # Errors
/// The reason for a refusal.
pub fn delete_range(
    auth: &Auth,
    auth_info: &AuthInfo,
    delete: &pb::DeleteRangeRequest,
) -> Result<(), AuthError> {
    check_before_proposal(auth, auth_info, |asked| asked.delete(delete))
}

/// Checks all operations of a transaction before its proposal, as [`put`] does.
///
/// # Errors
/// The reason for a refusal.
pub fn txn(auth: &Auth, auth_info: &AuthInfo, txn: &pb::TxnRequest) -> Result<(), AuthError> {
    check_before_proposal(auth, auth_info, |asked| asked.txn(txn))
}

/// Checks a request about users and roles before its proposal, as [`put`] does.
///
/// # Errors
/// The reason for a refusal.
pub fn auth_request(
    auth: &Auth,
    auth_info: &AuthInfo,
    request: &AuthRequest,
) -> Result<(), AuthError> {
    check_before_proposal(auth, auth_info, |asked| asked.auth_request(request))
}

fn check_before_proposal(
    auth: &Auth,
    auth_info: &AuthInfo,
    check: impl FnOnce(&PermissionCheck<'_>) -> Result<(), AuthError>,
) -> Result<(), AuthError> {
    if auth.is_enabled() {
        check(&PermissionCheck { auth, leases: None, auth_info })
    } else {
        Ok(())
    }
}

/// A permission check on behalf of one user.
struct PermissionCheck<'a> {
    auth: &'a Auth,
    /// The leases, or `None` before a proposal, when they are not available.
    leases: Option<&'a LeaseTable>,
    auth_info: &'a AuthInfo,
}

impl PermissionCheck<'_> {
    /// Checks a put, which writes its key and may attach the key to a lease. For `prev_kv` the put
    /// also reads the key.
    fn put(&self, put: &pb::PutRequest) -> Result<(), AuthError> {
        self.auth.check_write(self.auth_info, &put.key, &POINT)?;
        self.lease(LeaseId(put.lease))?;
        if put.prev_kv {
            self.auth.check_read(self.auth_info, &put.key, &POINT)?;
        }
        Ok(())
    }

    fn delete(&self, delete: &pb::DeleteRangeRequest) -> Result<(), AuthError> {
        self.auth.check_write(self.auth_info, &delete.key, &delete.range_end)?;
        if delete.prev_kv {
            self.auth.check_read(self.auth_info, &delete.key, &delete.range_end)?;
        }
        Ok(())
    }

    /// Checks all operations of a transaction, in both branches and in nested transactions.
    fn txn(&self, txn: &pb::TxnRequest) -> Result<(), AuthError> {
        for compare in &txn.compare {
            self.auth.check_read(self.auth_info, &compare.key, &compare.range_end)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Op::RequestRange(range)) => {
                    self.auth.check_read(self.auth_info, &range.key, &range.range_end)?;
                }
                Some(Op::RequestPut(put)) => self.put(put)?,
                Some(Op::RequestDeleteRange(delete)) => self.delete(delete)?,
                Some(Op::RequestTxn(nested)) => self.txn(nested)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Checks that the user may attach a key to a lease, or revoke the lease. Both require write
    /// permission for all keys of the lease. Users with role root are allowed at any auth revision.
    /// A missing lease is refused later, with its own error.
    fn lease(&self, id: LeaseId) -> Result<(), AuthError> {
        let Some(leases) = self.leases.filter(|leases| leases.contains(id)) else { return Ok(()) };
        if self.auth.check_admin(self.auth_info).is_ok() {
            return Ok(());
        }
        // The check must be fast, because it runs for every attached key and a lease may have very
        // many keys.
        self.auth.check_write_all(self.auth_info, |from| leases.key_from(id, from))
    }

    fn auth_request(&self, request: &AuthRequest) -> Result<(), AuthError> {
        use AuthRequest as A;
        let admin = || self.auth.check_admin(self.auth_info);
        match request {
            A::Status | A::Authenticate(_) => Ok(()),
            // Every user may read its own entry and the roles that it has.
            A::UserGet(request) if request.name == self.auth_info.user => Ok(()),
            A::RoleGet(request) if self.auth.has_role(&self.auth_info.user, &request.role) => {
                Ok(())
            }
            A::UserGet(_)
            | A::RoleGet(_)
            | A::Enable
            | A::Disable
            | A::UserAdd(_)
            | A::UserDelete(_)
            | A::UserChangePassword(_)
            | A::UserGrantRole(_)
            | A::UserRevokeRole(_)
            | A::UserList
            | A::RoleList
            | A::RoleAdd(_)
            | A::RoleDelete(_)
            | A::RoleGrantPermission(_)
            | A::RoleRevokePermission(_) => admin(),
        }
    }
}
