//! Request types, named as in etcd's metrics.

use crate::entry::{AuthRequest, Request};

/// The type of a request, as reported in the `op` label of `etcd_server_apply_duration_seconds`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are named after the etcd requests")]
pub enum ApplyOp {
    Range,
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    LeaseCheckpoint,
    Alarm,
    ClusterVersionSet,
    ClusterMemberAttrSet,
    DowngradeInfoSet,
    DowngradeVersionTest,
    Authenticate,
    AuthEnable,
    AuthDisable,
    AuthUserAdd,
    AuthUserDelete,
    AuthUserChangePassword,
    AuthUserGrantRole,
    AuthUserGet,
    AuthUserRevokeRole,
    AuthUserList,
    AuthRoleAdd,
    AuthRoleGrantPermission,
    AuthRoleGet,
    AuthRoleRevokePermission,
    AuthRoleDelete,
    AuthRoleList,
    /// A request that has no label of its own: `AuthStatus` or a v2 no-op.
    Unknown,
}

impl ApplyOp {
    /// All types, in the order of their discriminants.
    pub const ALL: [ApplyOp; 30] = [
        ApplyOp::Range,
        ApplyOp::Put,
        ApplyOp::DeleteRange,
        ApplyOp::Txn,
        ApplyOp::Compaction,
        ApplyOp::LeaseGrant,
        ApplyOp::LeaseRevoke,
        ApplyOp::LeaseCheckpoint,
        ApplyOp::Alarm,
        ApplyOp::ClusterVersionSet,
        ApplyOp::ClusterMemberAttrSet,
        ApplyOp::DowngradeInfoSet,
        ApplyOp::DowngradeVersionTest,
        ApplyOp::Authenticate,
        ApplyOp::AuthEnable,
        ApplyOp::AuthDisable,
        ApplyOp::AuthUserAdd,
        ApplyOp::AuthUserDelete,
        ApplyOp::AuthUserChangePassword,
        ApplyOp::AuthUserGrantRole,
        ApplyOp::AuthUserGet,
        ApplyOp::AuthUserRevokeRole,
        ApplyOp::AuthUserList,
        ApplyOp::AuthRoleAdd,
        ApplyOp::AuthRoleGrantPermission,
        ApplyOp::AuthRoleGet,
        ApplyOp::AuthRoleRevokePermission,
        ApplyOp::AuthRoleDelete,
        ApplyOp::AuthRoleList,
        ApplyOp::Unknown,
    ];

    /// Returns the value of the `op` metric label.
    pub fn name(self) -> &'static str {
        match self {
            ApplyOp::Range => "Range",
            ApplyOp::Put => "Put",
            ApplyOp::DeleteRange => "DeleteRange",
            ApplyOp::Txn => "Txn",
            ApplyOp::Compaction => "Compaction",
            ApplyOp::LeaseGrant => "LeaseGrant",
            ApplyOp::LeaseRevoke => "LeaseRevoke",
            ApplyOp::LeaseCheckpoint => "LeaseCheckpoint",
            ApplyOp::Alarm => "Alarm",
            ApplyOp::ClusterVersionSet => "ClusterVersionSet",
            ApplyOp::ClusterMemberAttrSet => "ClusterMemberAttrSet",
            ApplyOp::DowngradeInfoSet => "DowngradeInfoSet",
            ApplyOp::DowngradeVersionTest => "DowngradeVersionTest",
            ApplyOp::Authenticate => "Authenticate",
            ApplyOp::AuthEnable => "AuthEnable",
            ApplyOp::AuthDisable => "AuthDisable",
            ApplyOp::AuthUserAdd => "AuthUserAdd",
            ApplyOp::AuthUserDelete => "AuthUserDelete",
            ApplyOp::AuthUserChangePassword => "AuthUserChangePassword",
            ApplyOp::AuthUserGrantRole => "AuthUserGrantRole",
            ApplyOp::AuthUserGet => "AuthUserGet",
            ApplyOp::AuthUserRevokeRole => "AuthUserRevokeRole",
            ApplyOp::AuthUserList => "AuthUserList",
            ApplyOp::AuthRoleAdd => "AuthRoleAdd",
            ApplyOp::AuthRoleGrantPermission => "AuthRoleGrantPermission",
            ApplyOp::AuthRoleGet => "AuthRoleGet",
            ApplyOp::AuthRoleRevokePermission => "AuthRoleRevokePermission",
            ApplyOp::AuthRoleDelete => "AuthRoleDelete",
            ApplyOp::AuthRoleList => "AuthRoleList",
            ApplyOp::Unknown => "unknown",
        }
    }

    pub(crate) fn from_request(request: &Request) -> ApplyOp {
        match request {
            Request::Range(_) => ApplyOp::Range,
            Request::Put(_) => ApplyOp::Put,
            Request::DeleteRange(_) => ApplyOp::DeleteRange,
            Request::Txn(_) => ApplyOp::Txn,
            Request::Compaction(_) => ApplyOp::Compaction,
            Request::LeaseGrant(_) => ApplyOp::LeaseGrant,
            Request::LeaseRevoke(_) => ApplyOp::LeaseRevoke,
            Request::LeaseCheckpoint(_) => ApplyOp::LeaseCheckpoint,
            Request::Alarm(_) => ApplyOp::Alarm,
            Request::Auth(request) => ApplyOp::from_auth_request(request),
            Request::ClusterVersionSet(_) => ApplyOp::ClusterVersionSet,
            Request::MemberAttributesSet(..) => ApplyOp::ClusterMemberAttrSet,
            Request::DowngradeInfoSet(_) => ApplyOp::DowngradeInfoSet,
            Request::DowngradeVersionTest => ApplyOp::DowngradeVersionTest,
            Request::V2NoOp => ApplyOp::Unknown,
        }
    }

    /// Looks up an auth request by its protobuf field name, which differs from the metric label
    /// only in case and underscores.
    fn from_auth_request(request: &AuthRequest) -> ApplyOp {
        let field_name_letters = || request.name().chars().filter(|letter| *letter != '_');
        let has_matching_name = |op: &ApplyOp| {
            let lowercase_label = op.name().chars().map(|letter| letter.to_ascii_lowercase());
            lowercase_label.eq(field_name_letters())
        };
        ApplyOp::ALL.into_iter().find(has_matching_name).unwrap_or(ApplyOp::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apply_op_list_matches_enum_order_and_variant_names() {
        for (position, op) in ApplyOp::ALL.into_iter().enumerate() {
            assert_eq!(op as usize, position);
            if op != ApplyOp::Unknown {
                assert_eq!(op.name(), format!("{op:?}"));
            }
        }
    }
}
