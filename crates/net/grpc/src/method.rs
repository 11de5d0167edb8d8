//! Table of all calls, by path.
//!
//! Routing, metric labels, the allow list for learners and the tests use this table. A call without
//! a row does not exist.

use mainstay_proto::RPCS;

/// Number of messages in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One request, one response.
    Unary,
    /// One request, many responses.
    ServerStream,
    /// Many requests, many responses.
    BidiStream,
}

impl Kind {
    /// Returns the value of the label `grpc_type`.
    pub fn label(self) -> &'static str {
        match self {
            Kind::Unary => "unary",
            Kind::ServerStream => "server_stream",
            Kind::BidiStream => "bidi_stream",
        }
    }
}

/// A row of the table.
#[derive(Debug, PartialEq, Eq)]
pub struct Method {
    /// The call.
    pub rpc: Rpc,
    /// `/<package>.<Service>/<Method>`.
    pub path: &'static str,
    /// Number of messages.
    pub kind: Kind,
    /// Access rule while authentication is on.
    pub access: AccessLevel,
}

/// Access rule of a call, checked before the content of the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessLevel {
    /// Every client, without authentication.
    Public,
    /// Every client. But if the client sends a token, the token must be valid.
    OptionalToken,
    /// Every client. Each message is authorized on its own, and refused on its own.
    PerMessage,
    /// Every authenticated user.
    User,
    /// Authenticated users with permission for the keys or names in the request.
    Keys,
    /// Users with the role `root`.
    Root,
}

impl Method {
    /// Returns `<package>.<Service>`.
    pub fn service(&self) -> &'static str {
        split(self.path).0
    }

    /// Returns whether the call reports about one member.
    pub fn is_insight(&self) -> bool {
        self.path.starts_with("/mainstaypb.Insight/")
    }

    /// Returns the name of the method.
    pub fn name(&self) -> &'static str {
        split(self.path).1
    }
}

fn split(path: &'static str) -> (&'static str, &'static str) {
    path[1..].rsplit_once('/').expect("every path of the table is /service/method")
}

macro_rules! methods {
    ($($rpc:ident $kind:ident $rule:ident $path:literal;)*) => {
        /// Every served call. The value is also the index in [`METHODS`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[expect(missing_docs, reason = "the names are etcd's own, in the table below")]
        pub enum Rpc { $($rpc),* }

        /// The paths of the table.
        const PATHS: &[&str] = &[$($path),*];

        /// The table, in the order of [`Rpc`].
        pub static METHODS: &[Method] = &[
            $(Method { rpc: Rpc::$rpc, path: $path, kind: Kind::$kind, access: AccessLevel::$rule }),*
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

// A new call in the `.proto` files does not compile until it has a row with an access rule here.
const _: () = {
    let mut n = 0;
    while n < RPCS.len() {
        let known = holds(PATHS, RPCS[n]);
        assert!(known, "a call of the .proto files has no row in the table");
        n += 1;
    }
    let mut n = 0;
    while n < PATHS.len() {
        assert!(holds(RPCS, PATHS[n]), "a row of the table is no call of the .proto files");
        n += 1;
    }
};

const fn holds(list: &[&str], wanted: &str) -> bool {
    let mut n = 0;
    while n < list.len() {
        if same(list[n].as_bytes(), wanted.as_bytes()) {
            return true;
        }
        n += 1;
    }
    false
}

const fn same(one: &[u8], other: &[u8]) -> bool {
    let mut n = 0;
    while n < one.len() && n < other.len() && one[n] == other[n] {
        n += 1;
    }
    n == one.len() && n == other.len()
}

impl Rpc {
    /// Returns the row of this call.
    pub fn method(self) -> &'static Method {
        &METHODS[self as usize]
    }
}

/// A path that names no call, in the words of gRPC for Go.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each variant says what it is")]
pub enum UnknownPath {
    #[error("malformed method name: {0:?}")]
    Malformed(String),
    #[error("unknown method {name} for service {service}")]
    Method { name: String, service: String },
    #[error("unknown service {0}")]
    Service(String),
}

/// Returns the row for a path.
///
/// # Errors
/// The text of the `Unimplemented` status, in grpc-go's words.
pub fn route(path: &str) -> Result<&'static Method, UnknownPath> {
    // Range and Put are nearly all of the traffic.
    for hot in [Rpc::Range, Rpc::Put] {
        if path == hot.method().path {
            return Ok(hot.method());
        }
    }
    if let Some(method) = METHODS.iter().find(|method| method.path == path) {
        return Ok(method);
    }
    // Paths without a leading slash are refused first. Such a path could slip past a check that
    // compares whole paths (CVE-2026-33186).
    let Some(rest) = path.strip_prefix('/') else {
        return Err(UnknownPath::Malformed(path.to_owned()));
    };
    let Some((service, name)) = rest.rsplit_once('/') else {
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
    fn the_table_is_in_the_order_of_its_enum() {
        for (n, method) in METHODS.iter().enumerate() {
            assert_eq!(method.rpc as usize, n);
            assert_eq!(route(method.path), Ok(method));
            assert_eq!(format!("/{}/{}", method.service(), method.name()), method.path);
        }
    }

    #[test]
    fn paths_that_are_almost_right_are_refused() {
        let refused = |path: &str| route(path).expect_err("refused").to_string();
        assert_eq!(
            refused("/etcdserverpb.KV/Nope"),
            "unknown method Nope for service etcdserverpb.KV"
        );
        assert_eq!(refused("/nope.KV/Range"), "unknown service nope.KV");
        assert_eq!(
            refused("etcdserverpb.KV/Range"),
            "malformed method name: \"etcdserverpb.KV/Range\""
        );
        assert_eq!(refused("//etcdserverpb.KV/Range"), "unknown service /etcdserverpb.KV");
        assert_eq!(refused("/etcdserverpb.KV/Range/"), "unknown service etcdserverpb.KV/Range");
        assert_eq!(refused("/etcdserverpb.kv/range"), "unknown service etcdserverpb.kv");
        assert_eq!(refused("/"), "malformed method name: \"/\"");
        assert_eq!(
            refused("/etcdserverpb.KV%2FRange"),
            "malformed method name: \"/etcdserverpb.KV%2FRange\""
        );
    }
}
