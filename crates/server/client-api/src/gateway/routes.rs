//! Mapping of the gateway's paths to calls.
//!
//! The paths come from the HTTP annotations in upstream's `rpc.proto`, `v3lock.proto` and
//! `v3election.proto`.

use mainstay_grpc::method::{Method, Rpc};
use mainstay_proto::descriptors;
use mainstay_proto::reflect::MethodDescriptor;

/// The gRPC method that a gateway path maps to.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub(crate) method: &'static Method,
    /// Describes the request and response types, for the conversion from and to JSON.
    pub(crate) descriptor: MethodDescriptor,
}

/// All gateway paths and their RPCs. Each path accepts only POST.
#[rustfmt::skip]
pub(crate) static PATHS: &[(Rpc, &str)] = &[
    (Rpc::Range, "/v3/kv/range"),
    (Rpc::Put, "/v3/kv/put"),
    (Rpc::DeleteRange, "/v3/kv/deleterange"),
    (Rpc::Txn, "/v3/kv/txn"),
    (Rpc::Compact, "/v3/kv/compaction"),
    (Rpc::Watch, "/v3/watch"),
    (Rpc::LeaseGrant, "/v3/lease/grant"),
    (Rpc::LeaseRevoke, "/v3/lease/revoke"),
    (Rpc::LeaseRevoke, "/v3/kv/lease/revoke"),
    (Rpc::LeaseKeepAlive, "/v3/lease/keepalive"),
    (Rpc::LeaseTimeToLive, "/v3/lease/timetolive"),
    (Rpc::LeaseTimeToLive, "/v3/kv/lease/timetolive"),
    (Rpc::LeaseLeases, "/v3/lease/leases"),
    (Rpc::LeaseLeases, "/v3/kv/lease/leases"),
    (Rpc::MemberAdd, "/v3/cluster/member/add"),
    (Rpc::MemberRemove, "/v3/cluster/member/remove"),
    (Rpc::MemberUpdate, "/v3/cluster/member/update"),
    (Rpc::MemberList, "/v3/cluster/member/list"),
    (Rpc::MemberPromote, "/v3/cluster/member/promote"),
    (Rpc::Alarm, "/v3/maintenance/alarm"),
    (Rpc::Status, "/v3/maintenance/status"),
    (Rpc::Defragment, "/v3/maintenance/defragment"),
    (Rpc::Hash, "/v3/maintenance/hash"),
    (Rpc::HashKv, "/v3/maintenance/hashkv"),
    (Rpc::Snapshot, "/v3/maintenance/snapshot"),
    (Rpc::MoveLeader, "/v3/maintenance/transfer-leadership"),
    (Rpc::Downgrade, "/v3/maintenance/downgrade"),
    (Rpc::AuthEnable, "/v3/auth/enable"),
    (Rpc::AuthDisable, "/v3/auth/disable"),
    (Rpc::AuthStatus, "/v3/auth/status"),
    (Rpc::Authenticate, "/v3/auth/authenticate"),
    (Rpc::UserAdd, "/v3/auth/user/add"),
    (Rpc::UserGet, "/v3/auth/user/get"),
    (Rpc::UserList, "/v3/auth/user/list"),
    (Rpc::UserDelete, "/v3/auth/user/delete"),
    (Rpc::UserChangePassword, "/v3/auth/user/changepw"),
    (Rpc::UserGrantRole, "/v3/auth/user/grant"),
    (Rpc::UserRevokeRole, "/v3/auth/user/revoke"),
    (Rpc::RoleAdd, "/v3/auth/role/add"),
    (Rpc::RoleGet, "/v3/auth/role/get"),
    (Rpc::RoleList, "/v3/auth/role/list"),
    (Rpc::RoleDelete, "/v3/auth/role/delete"),
    (Rpc::RoleGrantPermission, "/v3/auth/role/grant"),
    (Rpc::RoleRevokePermission, "/v3/auth/role/revoke"),
    (Rpc::Lock, "/v3/lock/lock"),
    (Rpc::Unlock, "/v3/lock/unlock"),
    (Rpc::Campaign, "/v3/election/campaign"),
    (Rpc::Proclaim, "/v3/election/proclaim"),
    (Rpc::Leader, "/v3/election/leader"),
    (Rpc::Observe, "/v3/election/observe"),
    (Rpc::Resign, "/v3/election/resign"),
];

/// Percent-decodes a request path and rewrites `/v3beta/` to `/v3/`. Returns `None` if the path
/// does not belong to the gateway.
pub(crate) fn gateway_path(path: &str) -> Option<String> {
    let path = unescape(path)?;
    match path.strip_prefix("/v3beta/") {
        Some(rest) => Some(format!("/v3/{rest}")),
        None => path.starts_with("/v3/").then_some(path),
    }
}

/// Returns the route whose path matches exactly.
pub(crate) fn find(path: &str) -> Option<Route> {
    let (rpc, _) = PATHS.iter().find(|(_, route_path)| *route_path == path)?;
    let method = rpc.method();
    Some(Route { method, descriptor: descriptors::method_descriptor(method.path)? })
}

/// Percent-decodes a path. Returns `None` if an escape sequence or the resulting UTF-8 is invalid.
fn unescape(path: &str) -> Option<String> {
    let starts_with_hex_pair =
        |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let decoded_path = percent_encoding::percent_decode_str(path).decode_utf8().ok()?;
    path.split('%').skip(1).all(starts_with_hex_pair).then(|| decoded_path.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use mainstay_grpc::method::METHODS;

    #[test]
    fn every_method_has_gateway_route_unless_grpc_only() {
        for method in METHODS {
            let has_path = PATHS.iter().any(|(rpc, _)| *rpc == method.rpc);
            // Upstream has no paths for RangeStream, the health service or Mainstay's extensions.
            let is_grpc_only = method.rpc == Rpc::RangeStream
                || method.service() == "grpc.health.v1.Health"
                || method.service().starts_with("mainstaypb.");
            assert_eq!(has_path, !is_grpc_only, "{}", method.path);
        }

        for (rpc, path) in PATHS {
            assert_eq!(find(path).map(|route| route.method.rpc), Some(*rpc), "{path}");
        }
    }

    #[test]
    fn gateway_path_normalizes_v3_paths_and_rejects_others() {
        assert_eq!(gateway_path("/v3beta/kv/range").as_deref(), Some("/v3/kv/range"));
        assert_eq!(gateway_path("/v3/kv%2frange").as_deref(), Some("/v3/kv/range"));
        assert_eq!(gateway_path("/v3"), None);
        assert_eq!(gateway_path("/v3/%"), None);
        assert_eq!(gateway_path("/v3/%f"), None);
        assert_eq!(gateway_path("/v3/%+f"), None);
        assert_eq!(gateway_path("/v3alpha/kv/range"), None);
        assert_eq!(gateway_path("/V3/kv/range"), None);
    }

    #[test]
    fn gateway_route_lookup_requires_exact_path() {
        for path in ["/v3/kv/range/", "/v3//kv/range", "/v3/kv/Range", "/v3/kv/range:x", "/v3/"] {
            assert!(find(path).is_none(), "{path}");
        }
    }
}
