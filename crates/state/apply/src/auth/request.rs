//! The requests of the Auth service, as stored in log entries.

use std::fmt;

use bytes::Bytes;
use mainstay_proto::etcdserverpb as pb;

use crate::EntryFault;
use crate::entry::decode_escaping_names;

/// A request to manage users and roles, log in, or enable or disable authentication.
#[derive(Clone, PartialEq)]
#[expect(missing_docs, reason = "the variants are named after the etcd requests")]
pub enum AuthRequest {
    Enable,
    Disable,
    Status,
    Authenticate(pb::InternalAuthenticateRequest),
    UserAdd(pb::AuthUserAddRequest),
    UserDelete(pb::AuthUserDeleteRequest),
    UserGet(pb::AuthUserGetRequest),
    UserChangePassword(pb::AuthUserChangePasswordRequest),
    UserGrantRole(pb::AuthUserGrantRoleRequest),
    UserRevokeRole(pb::AuthUserRevokeRoleRequest),
    UserList,
    RoleList,
    RoleAdd(pb::AuthRoleAddRequest),
    RoleDelete(pb::AuthRoleDeleteRequest),
    RoleGet(pb::AuthRoleGetRequest),
    RoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    RoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
}

/// Prints only the request type, because the requests contain passwords, hashes and tokens.
impl fmt::Debug for AuthRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl AuthRequest {
    /// Decodes a field of an `InternalRaftRequest`. Returns `None` if it is not an auth request.
    pub(crate) fn decode(
        field_number: u32,
        body: Bytes,
    ) -> Result<Option<AuthRequest>, EntryFault> {
        Ok(Some(match field_number {
            1000 => {
                decode_escaping_names(body).map(|pb::AuthEnableRequest {}| AuthRequest::Enable)?
            }
            1011 => {
                decode_escaping_names(body).map(|pb::AuthDisableRequest {}| AuthRequest::Disable)?
            }
            1012 => AuthRequest::Authenticate(decode_escaping_names(body)?),
            1013 => {
                decode_escaping_names(body).map(|pb::AuthStatusRequest {}| AuthRequest::Status)?
            }
            1100 => AuthRequest::UserAdd(decode_escaping_names(body)?),
            1101 => AuthRequest::UserDelete(decode_escaping_names(body)?),
            1102 => AuthRequest::UserGet(decode_escaping_names(body)?),
            1103 => AuthRequest::UserChangePassword(decode_escaping_names(body)?),
            1104 => AuthRequest::UserGrantRole(decode_escaping_names(body)?),
            1105 => AuthRequest::UserRevokeRole(decode_escaping_names(body)?),
            1106 => decode_escaping_names(body)
                .map(|pb::AuthUserListRequest {}| AuthRequest::UserList)?,
            1107 => decode_escaping_names(body)
                .map(|pb::AuthRoleListRequest {}| AuthRequest::RoleList)?,
            1200 => AuthRequest::RoleAdd(decode_escaping_names(body)?),
            1201 => AuthRequest::RoleDelete(decode_escaping_names(body)?),
            1202 => AuthRequest::RoleGet(decode_escaping_names(body)?),
            1203 => AuthRequest::RoleGrantPermission(decode_escaping_names(body)?),
            1204 => AuthRequest::RoleRevokePermission(decode_escaping_names(body)?),
            _ => return Ok(None),
        }))
    }

    /// Returns whether the request is a query. Members other than the proposer skip queries.
    pub fn is_query(&self) -> bool {
        match self {
            AuthRequest::Status
            | AuthRequest::UserGet(_)
            | AuthRequest::UserList
            | AuthRequest::RoleGet(_)
            | AuthRequest::RoleList => true,
            AuthRequest::Enable
            | AuthRequest::Disable
            | AuthRequest::Authenticate(_)
            | AuthRequest::UserAdd(_)
            | AuthRequest::UserDelete(_)
            | AuthRequest::UserChangePassword(_)
            | AuthRequest::UserGrantRole(_)
            | AuthRequest::UserRevokeRole(_)
            | AuthRequest::RoleAdd(_)
            | AuthRequest::RoleDelete(_)
            | AuthRequest::RoleGrantPermission(_)
            | AuthRequest::RoleRevokePermission(_) => false,
        }
    }

    /// Returns the name of the request's field in `InternalRaftRequest`.
    pub fn name(&self) -> &'static str {
        match self {
            AuthRequest::Enable => "auth_enable",
            AuthRequest::Disable => "auth_disable",
            AuthRequest::Status => "auth_status",
            AuthRequest::Authenticate(_) => "authenticate",
            AuthRequest::UserAdd(_) => "auth_user_add",
            AuthRequest::UserDelete(_) => "auth_user_delete",
            AuthRequest::UserGet(_) => "auth_user_get",
            AuthRequest::UserChangePassword(_) => "auth_user_change_password",
            AuthRequest::UserGrantRole(_) => "auth_user_grant_role",
            AuthRequest::UserRevokeRole(_) => "auth_user_revoke_role",
            AuthRequest::UserList => "auth_user_list",
            AuthRequest::RoleList => "auth_role_list",
            AuthRequest::RoleAdd(_) => "auth_role_add",
            AuthRequest::RoleDelete(_) => "auth_role_delete",
            AuthRequest::RoleGet(_) => "auth_role_get",
            AuthRequest::RoleGrantPermission(_) => "auth_role_grant_permission",
            AuthRequest::RoleRevokePermission(_) => "auth_role_revoke_permission",
        }
    }
}
