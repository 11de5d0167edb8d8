//! The table of all gRPC methods.
//!
//! Routing, metric labels, the allow list for learners and the tests all use this table. A method
//! that is not listed here cannot be called.

use mainstay_proto::RPCS;

/// Whether a method streams its requests or responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcKind {
    /// One request, one response.
    Unary,
    /// One request, many responses.
    ServerStream,
    /// Many requests, many responses.
    BidiStream,
}

impl RpcKind {
    /// Returns the value of the `grpc_type` metric label.
    pub fn label(self) -> &'static str {
        match self {
            RpcKind::Unary => "unary",
            RpcKind::ServerStream => "server_stream",
            RpcKind::BidiStream => "bidi_stream",
        }
    }
}

/// Describes one gRPC method. See [`METHODS`].
#[derive(Debug, PartialEq, Eq)]
pub struct Method {
    /// Identifies the method in `match` expressions.
    pub rpc: Rpc,
    /// The HTTP/2 request path: `/<package>.<Service>/<Method>`.
    pub path: &'static str,
    /// Whether the method is unary or streaming.
    pub kind: RpcKind,
    /// Who may call the method while authentication is enabled.
    pub access: AccessLevel,
}

/// Who may call a method. This is checked before the request's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessLevel {
    /// Any client, without authentication.
    Public,
    /// Any client, but a token must be valid if one is sent.
    OptionalToken,
    /// Any client, but each message is authorized or rejected individually.
    PerMessage,
    /// Any authenticated user.
    User,
    /// Authenticated users with permission for the keys or names in the request.
    Keys,
    /// Users with the role `root`.
    Root,
}

impl Method {
    /// Returns `<package>.<Service>`.
    pub fn service(&self) -> &'static str {
        let (service, _) = split_path(self.path);
        service
    }

    /// Returns whether the method belongs to the Insight service, which reports on one member.
    pub fn is_insight(&self) -> bool {
        self.path.starts_with("/mainstaypb.Insight/")
    }

    /// Returns whether the method is one of etcd's that never change anything.
    pub fn is_read_only(&self) -> bool {
        matches!(
            self.rpc,
            Rpc::Range
                | Rpc::RangeStream
                | Rpc::LeaseTimeToLive
                | Rpc::LeaseLeases
                | Rpc::MemberList
                | Rpc::Status
                | Rpc::Hash
                | Rpc::HashKv
                | Rpc::Snapshot
                | Rpc::AuthStatus
                | Rpc::UserGet
                | Rpc::UserList
                | Rpc::RoleGet
                | Rpc::RoleList
                | Rpc::Leader
        )
    }

    /// Returns the name of the method.
    pub fn name(&self) -> &'static str {
        let (_, name) = split_path(self.path);
        name
    }
}

fn split_path(path: &'static str) -> (&'static str, &'static str) {
    path[1..].rsplit_once('/').expect("every path of the table is /service/method")
}

macro_rules! methods {
    ($($rpc:ident $kind:ident $rule:ident $path:literal;)*) => {
        /// Identifies a gRPC method. The discriminant is its index in [`METHODS`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[expect(missing_docs, reason = "the variants are named after the gRPC methods")]
        pub enum Rpc { $($rpc),* }

        /// The paths of all methods, for the compile-time check against the `.proto` files.
        const PATHS: &[&str] = &[$($path),*];

        /// All methods, in the order of [`Rpc`].
        pub static METHODS: &[Method] = &[
            $(Method { rpc: Rpc::$rpc, path: $path, kind: RpcKind::$kind, access: AccessLevel::$rule }),*
        ];
    };
}

methods! {
    Range Unary Keys "/etcdserverpb.KV/Range";
    RangeStream ServerStream Keys "/etcdserverpb.KV/RangeStream";
    Put Unary Keys "/etcdserverpb.KV/Put";
    DeleteRange Unary Keys "/etcdserverpb.KV/DeleteRange";
    Txn Unary Keys "/etcdserverpb.KV/Txn";
    Compact Unary Root "/etcdserverpb.KV/Compact";
    Watch BidiStream PerMessage "/etcdserverpb.Watch/Watch";
    LeaseGrant Unary User "/etcdserverpb.Lease/LeaseGrant";
    LeaseRevoke Unary Keys "/etcdserverpb.Lease/LeaseRevoke";
    LeaseKeepAlive BidiStream Keys "/etcdserverpb.Lease/LeaseKeepAlive";
    LeaseTimeToLive Unary Keys "/etcdserverpb.Lease/LeaseTimeToLive";
    LeaseLeases Unary Keys "/etcdserverpb.Lease/LeaseLeases";
    MemberAdd Unary Root "/etcdserverpb.Cluster/MemberAdd";
    MemberRemove Unary Root "/etcdserverpb.Cluster/MemberRemove";
    MemberUpdate Unary Root "/etcdserverpb.Cluster/MemberUpdate";
    MemberList Unary User "/etcdserverpb.Cluster/MemberList";
    MemberPromote Unary Root "/etcdserverpb.Cluster/MemberPromote";
    Alarm Unary User "/etcdserverpb.Maintenance/Alarm";
    Status Unary User "/etcdserverpb.Maintenance/Status";
    Defragment Unary Root "/etcdserverpb.Maintenance/Defragment";
    Hash Unary Root "/etcdserverpb.Maintenance/Hash";
    HashKv Unary Root "/etcdserverpb.Maintenance/HashKV";
    Snapshot ServerStream Root "/etcdserverpb.Maintenance/Snapshot";
    MoveLeader Unary Root "/etcdserverpb.Maintenance/MoveLeader";
    Downgrade Unary Root "/etcdserverpb.Maintenance/Downgrade";
    AuthEnable Unary Root "/etcdserverpb.Auth/AuthEnable";
    AuthDisable Unary Root "/etcdserverpb.Auth/AuthDisable";
    AuthStatus Unary OptionalToken "/etcdserverpb.Auth/AuthStatus";
    Authenticate Unary Public "/etcdserverpb.Auth/Authenticate";
    UserAdd Unary Root "/etcdserverpb.Auth/UserAdd";
    UserGet Unary Keys "/etcdserverpb.Auth/UserGet";
    UserList Unary Root "/etcdserverpb.Auth/UserList";
    UserDelete Unary Root "/etcdserverpb.Auth/UserDelete";
    UserChangePassword Unary Root "/etcdserverpb.Auth/UserChangePassword";
    UserGrantRole Unary Root "/etcdserverpb.Auth/UserGrantRole";
    UserRevokeRole Unary Root "/etcdserverpb.Auth/UserRevokeRole";
    RoleAdd Unary Root "/etcdserverpb.Auth/RoleAdd";
    RoleGet Unary Keys "/etcdserverpb.Auth/RoleGet";
    RoleList Unary Root "/etcdserverpb.Auth/RoleList";
    RoleDelete Unary Root "/etcdserverpb.Auth/RoleDelete";
    RoleGrantPermission Unary Root "/etcdserverpb.Auth/RoleGrantPermission";
    RoleRevokePermission Unary Root "/etcdserverpb.Auth/RoleRevokePermission";
    Lock Unary PerMessage "/v3lockpb.Lock/Lock";
    Unlock Unary PerMessage "/v3lockpb.Lock/Unlock";
    Campaign Unary PerMessage "/v3electionpb.Election/Campaign";
    Proclaim Unary PerMessage "/v3electionpb.Election/Proclaim";
    Leader Unary PerMessage "/v3electionpb.Election/Leader";
    Observe ServerStream PerMessage "/v3electionpb.Election/Observe";
    Resign Unary PerMessage "/v3electionpb.Election/Resign";
    HealthCheck Unary Public "/grpc.health.v1.Health/Check";
    HealthWatch ServerStream Public "/grpc.health.v1.Health/Watch";
    HealthList Unary Public "/grpc.health.v1.Health/List";
    UpgradeStatus Unary User "/mainstaypb.Upgrade/Status";
    UpgradeFinalize Unary Root "/mainstaypb.Upgrade/Finalize";
    Usage Unary Keys "/mainstaypb.Insight/Usage";
    Keys Unary Keys "/mainstaypb.Insight/Keys";
    History Unary Keys "/mainstaypb.Insight/History";
    Writers Unary Root "/mainstaypb.Insight/Writers";
    Activity Unary Root "/mainstaypb.Insight/Activity";
    Watchers Unary Root "/mainstaypb.Insight/Watchers";
    LeaseGroups Unary Root "/mainstaypb.Insight/LeaseGroups";
    ChangeSettings Unary Root "/mainstaypb.Insight/ChangeSettings";
}

// Fails the build if a method is added to the `.proto` files without an access rule in this table.
const _: () = {
    let mut index = 0;
    while index < RPCS.len() {
        assert!(contains_path(PATHS, RPCS[index]), "a .proto method is missing from METHODS");
        index += 1;
    }

    let mut index = 0;
    while index < PATHS.len() {
        assert!(
            contains_path(RPCS, PATHS[index]),
            "METHODS lists a method that no .proto file has"
        );
        index += 1;
    }
};

const fn contains_path(paths: &[&str], path: &str) -> bool {
    let mut index = 0;
    while index < paths.len() {
        if bytes_equal(paths[index].as_bytes(), path.as_bytes()) {
            return true;
        }
        index += 1;
    }
    false
}

const fn bytes_equal(lhs: &[u8], rhs: &[u8]) -> bool {
    let mut index = 0;
    while index < lhs.len() && index < rhs.len() && lhs[index] == rhs[index] {
        index += 1;
    }
    index == lhs.len() && index == rhs.len()
}

impl Rpc {
    /// Returns this method's entry in [`METHODS`].
    pub fn method(self) -> &'static Method {
        &METHODS[self as usize]
    }
}

/// The error for a path that matches no method. The messages match grpc-go.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages document the variants")]
pub enum UnknownPath {
    #[error("malformed method name: {0:?}")]
    Malformed(String),
    #[error("unknown method {name} for service {service}")]
    Method { name: String, service: String },
    #[error("unknown service {0}")]
    Service(String),
}

/// Looks up the method for a request path.
///
/// # Errors
/// Fails if no method has exactly this path. The error provides the message for an `Unimplemented`
/// status.
pub fn route(path: &str) -> Result<&'static Method, UnknownPath> {
    // Range and Put make up nearly all traffic, so check them first.
    for rpc in [Rpc::Range, Rpc::Put] {
        if path == rpc.method().path {
            return Ok(rpc.method());
        }
    }
    if let Some(method) = METHODS.iter().find(|method| method.path == path) {
        return Ok(method);
    }

    // A path without a leading slash must be rejected, because it could bypass a check that
    // compares whole paths (CVE-2026-33186).
    let Some(relative_path) = path.strip_prefix('/') else {
        return Err(UnknownPath::Malformed(path.to_owned()));
    };
    let Some((service, name)) = relative_path.rsplit_once('/') else {
        return Err(UnknownPath::Malformed(path.to_owned()));
    };

    if METHODS.iter().any(|method| method.service() == service) {
        Err(UnknownPath::Method { name: name.to_owned(), service: service.to_owned() })
    } else {
        Err(UnknownPath::Service(service.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn methods_table_matches_rpc_order_and_routes_every_path() {
        for (index, method) in METHODS.iter().enumerate() {
            assert_eq!(method.rpc as usize, index);
            assert_eq!(route(method.path), Ok(method));
            assert_eq!(format!("/{}/{}", method.service(), method.name()), method.path);
        }
    }

    #[test]
    fn route_rejects_malformed_and_unknown_paths() {
        let route_error = |path: &str| route(path).expect_err("invalid path").to_string();
        assert_eq!(
            route_error("/etcdserverpb.KV/Nope"),
            "unknown method Nope for service etcdserverpb.KV"
        );
        assert_eq!(route_error("/nope.KV/Range"), "unknown service nope.KV");
        assert_eq!(
            route_error("etcdserverpb.KV/Range"),
            "malformed method name: \"etcdserverpb.KV/Range\""
        );
        assert_eq!(route_error("//etcdserverpb.KV/Range"), "unknown service /etcdserverpb.KV");
        assert_eq!(route_error("/etcdserverpb.KV/Range/"), "unknown service etcdserverpb.KV/Range");
        assert_eq!(route_error("/etcdserverpb.kv/range"), "unknown service etcdserverpb.kv");
        assert_eq!(route_error("/"), "malformed method name: \"/\"");
        assert_eq!(
            route_error("/etcdserverpb.KV%2FRange"),
            "malformed method name: \"/etcdserverpb.KV%2FRange\""
        );
    }
}
