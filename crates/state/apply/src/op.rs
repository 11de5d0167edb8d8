//! Request types, named as in etcd's metrics.

use crate::entry::{AuthRequest, Request};

/// The type of a request, as reported in the `op` label of `etcd_server_apply_duration_seconds`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are named after the etcd requests")]
// RENAME Op=ApplyOp
pub enum Op {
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

impl Op {
    /// All types, in the order of their discriminants.
    pub const ALL: [Op; 30] = [
        Op::Range,
        Op::Put,
        Op::DeleteRange,
        Op::Txn,
        Op::Compaction,
        Op::LeaseGrant,
        Op::LeaseRevoke,
        Op::LeaseCheckpoint,
        Op::Alarm,
        Op::ClusterVersionSet,
        Op::ClusterMemberAttrSet,
        Op::DowngradeInfoSet,
        Op::DowngradeVersionTest,
        Op::Authenticate,
        Op::AuthEnable,
        Op::AuthDisable,
        Op::AuthUserAdd,
        Op::AuthUserDelete,
        Op::AuthUserChangePassword,
        Op::AuthUserGrantRole,
        Op::AuthUserGet,
        Op::AuthUserRevokeRole,
        Op::AuthUserList,
        Op::AuthRoleAdd,
        Op::AuthRoleGrantPermission,
        Op::AuthRoleGet,
        Op::AuthRoleRevokePermission,
        Op::AuthRoleDelete,
        Op::AuthRoleList,
        Op::Unknown,
    ];

    /// Returns the value of the `op` metric label.
    pub fn name(self) -> &'static str {
        match self {
            Op::Range => "Range",
            Op::Put => "Put",
            Op::DeleteRange => "DeleteRange",
            Op::Txn => "Txn",
            Op::Compaction => "Compaction",
            Op::LeaseGrant => "LeaseGrant",
            Op::LeaseRevoke => "LeaseRevoke",
            Op::LeaseCheckpoint => "LeaseCheckpoint",
            Op::Alarm => "Alarm",
            Op::ClusterVersionSet => "ClusterVersionSet",
            Op::ClusterMemberAttrSet => "ClusterMemberAttrSet",
            Op::DowngradeInfoSet => "DowngradeInfoSet",
            Op::DowngradeVersionTest => "DowngradeVersionTest",
            Op::Authenticate => "Authenticate",
            Op::AuthEnable => "AuthEnable",
            Op::AuthDisable => "AuthDisable",
            Op::AuthUserAdd => "AuthUserAdd",
            Op::AuthUserDelete => "AuthUserDelete",
            Op::AuthUserChangePassword => "AuthUserChangePassword",
            Op::AuthUserGrantRole => "AuthUserGrantRole",
            Op::AuthUserGet => "AuthUserGet",
            Op::AuthUserRevokeRole => "AuthUserRevokeRole",
            Op::AuthUserList => "AuthUserList",
            Op::AuthRoleAdd => "AuthRoleAdd",
            Op::AuthRoleGrantPermission => "AuthRoleGrantPermission",
            Op::AuthRoleGet => "AuthRoleGet",
            Op::AuthRoleRevokePermission => "AuthRoleRevokePermission",
            Op::AuthRoleDelete => "AuthRoleDelete",
            Op::AuthRoleList => "AuthRoleList",
            Op::Unknown => "unknown",
        }
    }

    pub(crate) fn from_request(request: &Request) -> Op {
        match request {
            Request::Range(_) => Op::Range,
            Request::Put(_) => Op::Put,
            Request::DeleteRange(_) => Op::DeleteRange,
            Request::Txn(_) => Op::Txn,
            Request::Compaction(_) => Op::Compaction,
            Request::LeaseGrant(_) => Op::LeaseGrant,
            Request::LeaseRevoke(_) => Op::LeaseRevoke,
            Request::LeaseCheckpoint(_) => Op::LeaseCheckpoint,
            Request::Alarm(_) => Op::Alarm,
            Request::Auth(request) => Op::from_auth_request(request),
            Request::ClusterVersionSet(_) => Op::ClusterVersionSet,
            Request::MemberAttributesSet(..) => Op::ClusterMemberAttrSet,
            Request::DowngradeInfoSet(_) => Op::DowngradeInfoSet,
            Request::DowngradeVersionTest => Op::DowngradeVersionTest,
            Request::V2NoOp => Op::Unknown,
        }
    }

    /// Looks up an auth request by its protobuf field name, which differs from the metric label
    /// only in case and underscores.
    fn from_auth_request(request: &AuthRequest) -> Op {
        let field_name_letters = || request.name().chars().filter(|letter| *letter != '_');
        let has_matching_name = |op: &Op| {
            let lowercase_label = op.name().chars().map(|letter| letter.to_ascii_lowercase());
            lowercase_label.eq(field_name_letters())
        };
        Op::ALL.into_iter().find(has_matching_name).unwrap_or(Op::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn op_list_is_in_discriminant_order_and_labels_match_variants() {
        for (position, op) in Op::ALL.into_iter().enumerate() {
            assert_eq!(op as usize, position);
            if op != Op::Unknown {
                assert_eq!(op.name(), format!("{op:?}"));
            }
        }
    }
}
