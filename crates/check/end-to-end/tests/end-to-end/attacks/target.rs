//! The member under attack, optionally with users, roles and a key that only root may access.

use std::fs;
use std::time::{Duration, Instant};

use mainstay_end_to_end::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, UpstreamVersion};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::authpb::{Permission, UserAddOptions};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::grpc::{GrpcClient, block_on_with_timeout};

use crate::attacks::client::{CommonCalls as _, connect_attacker, put_request};

/// Value of the key [`SECRET_KEY`], which only root may read.
pub(crate) const SECRET_VALUE: &str = "the-hidden-value";
/// Key that only root may access.
pub(crate) const SECRET_KEY: &str = "k2secret";
/// Id of root's lease, to which [`LEASED_KEY`] is attached.
pub(crate) const ROOT_LEASE_ID: i64 = 77;
/// Key attached to root's lease. Only root may access it.
pub(crate) const LEASED_KEY: &str = "k9leased";

/// A running member to attack, and the temporary directory that contains its data.
pub(crate) struct AttackTarget {
    pub(crate) member: StandaloneMember,
    pub(crate) directory: TestDirectory,
}

impl AttackTarget {
    /// Starts a member without authentication. Panics if its binary is missing.
    pub(crate) fn without_auth(kind: EtcdKind, name: &str, flags: &[&str]) -> AttackTarget {
        let directory = TestDirectory::new(&format!("holes-{name}"));
        let mut spec = LaunchSpec::new(kind, &directory.path().join("m.etcd"))
            .with_upstream(UpstreamVersion::V3516);
        for flag in flags {
            spec = spec.flag(flag);
        }
        let member = spec.run();
        AttackTarget { member, directory }
    }

    /// Starts a member with authentication and these users:
    ///
    /// | user | permissions |
    /// | --- | --- |
    /// | root | everything |
    /// | alice | read `k1`, read and write below `a/` |
    /// | carol | write below `a/`, read nothing |
    /// | bob | nothing |
    pub(crate) fn with_auth(kind: EtcdKind, name: &str, flags: &[&str]) -> AttackTarget {
        let target =
            AttackTarget::without_auth(kind, name, &[&["--bcrypt-cost=4"], flags].concat());
        block_on_with_timeout(async {
            let client = target.connect().await;
            set_up_auth(&client).await;
        });
        target
    }

    /// Opens a connection without a token.
    pub(crate) async fn connect(&self) -> GrpcClient {
        connect_attacker(&self.member.endpoint()).await
    }

    /// Opens a connection, and logs in as the user `name`.
    pub(crate) async fn connect_as(&self, name: &str) -> GrpcClient {
        log_in(&self.connect().await, name).await
    }

    /// Returns the member's resident memory in bytes.
    pub(crate) fn rss_bytes(&self) -> u64 {
        self.read_proc_status_bytes("VmRSS:")
    }

    /// Returns the member's peak resident memory in bytes.
    pub(crate) fn peak_rss_bytes(&self) -> u64 {
        self.read_proc_status_bytes("VmHWM:")
    }

    fn read_proc_status_bytes(&self, field: &str) -> u64 {
        let path = format!("/proc/{}/status", self.member.pid());
        let status = fs::read_to_string(path).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        let size_kib =
            line.and_then(|value| value.trim().trim_end_matches(" kB").parse::<u64>().ok());
        size_kib.unwrap_or(0) * 1024
    }

    /// Reports a vulnerability if `/health` does not respond within `timeout`.
    ///
    /// `"health":"false"` counts as a response, because the health check can time out on a busy
    /// machine.
    pub(crate) fn check_responsive(&self, context: &str, timeout: Duration) -> Option<String> {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            let health = self.member.http_get("/health");
            if health.is_ok_and(|body| body.contains("\"health\":")) {
                return None;
            }
        }
        Some(format!("{context}: /health does not respond within {timeout:?}"))
    }
}

/// Creates root's keys, the users and the roles, and enables authentication.
async fn set_up_auth(client: &GrpcClient) {
    let request = pb::LeaseGrantRequest { ttl: 3600, id: ROOT_LEASE_ID };
    let _: pb::LeaseGrantResponse =
        client.call("/etcdserverpb.Lease/LeaseGrant", &request).await.ok();
    for (key, value) in
        [("k1", "one"), (SECRET_KEY, SECRET_VALUE), ("k3", "three"), ("a/1", "mine")]
    {
        assert!(client.put(key, value).await.is_ok(), "{key}");
    }
    let leased_put =
        pb::PutRequest { lease: ROOT_LEASE_ID, ..put_request(LEASED_KEY, SECRET_VALUE) };
    let _: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &leased_put).await.ok();

    for name in ["root", "alice", "bob", "carol"] {
        add_user(client, name).await;
    }

    for (role, permissions) in [
        ("root", vec![]),
        ("alice", vec![(Type::Read, "k1", ""), (Type::Readwrite, "a/", "a0")]),
        ("carol", vec![(Type::Write, "a/", "a0")]),
    ] {
        let request = pb::AuthRoleAddRequest { name: role.into() };
        let _: pb::AuthRoleAddResponse =
            client.call("/etcdserverpb.Auth/RoleAdd", &request).await.ok();
        for (permission_type, key, end) in permissions {
            grant_range_permission(client, role, permission_type, key, end).await;
        }

        let request = pb::AuthUserGrantRoleRequest { user: role.into(), role: role.into() };
        let path = "/etcdserverpb.Auth/UserGrantRole";
        let _: pb::AuthUserGrantRoleResponse = client.call(path, &request).await.ok();
    }

    let path = "/etcdserverpb.Auth/AuthEnable";
    let _: pb::AuthEnableResponse = client.call(path, &pb::AuthEnableRequest {}).await.ok();
}

pub(crate) async fn add_user(client: &GrpcClient, name: &str) {
    let request = pb::AuthUserAddRequest {
        name: name.into(),
        password: password_for(name),
        options: Some(UserAddOptions::default()),
        ..Default::default()
    };
    let _: pb::AuthUserAddResponse = client.call("/etcdserverpb.Auth/UserAdd", &request).await.ok();
}

pub(crate) async fn grant_range_permission(
    client: &GrpcClient,
    role: &str,
    permission_type: Type,
    key: &str,
    end: &str,
) {
    let key = key.to_owned().into();
    let range_end = end.to_owned().into();
    let perm = Some(Permission { perm_type: permission_type.into(), key, range_end });
    let request = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm };
    let path = "/etcdserverpb.Auth/RoleGrantPermission";
    let _: pb::AuthRoleGrantPermissionResponse = client.call(path, &request).await.ok();
}

pub(crate) fn password_for(name: &str) -> String {
    format!("{name}'s password")
}

pub(crate) async fn log_in(client: &GrpcClient, name: &str) -> GrpcClient {
    let request = pb::AuthenticateRequest { name: name.into(), password: password_for(name) };
    let path = "/etcdserverpb.Auth/Authenticate";
    let response: pb::AuthenticateResponse = client.call(path, &request).await.ok();
    client.with_token(&response.token)
}
