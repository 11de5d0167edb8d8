//! Member with users and permissions, and with a key that only root may access.

use std::fs;
use std::time::{Duration, Instant};

use mainstay_interop::{Directory, Kind, Member, Start};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::authpb::{Permission, UserAddOptions};
use mainstay_proto::etcdserverpb as pb;

use crate::attacks::client::{Client, put, with_timeout};

/// Value of the key [`HIDDEN`], which only root may read.
pub(crate) const SECRET: &str = "the-hidden-value";
/// Key that only root may access.
pub(crate) const HIDDEN: &str = "k2secret";
/// Lease of root, with the key [`LEASED`].
pub(crate) const LEASE: i64 = 77;
/// Key of root.
pub(crate) const LEASED: &str = "k9leased";

/// Running member with its directory.
pub(crate) struct World {
    pub(crate) member: Member,
    pub(crate) directory: Directory,
}

impl World {
    /// Starts a member without users. The caller has checked that the real etcd is there.
    pub(crate) fn open(kind: Kind, name: &str, flags: &[&str]) -> World {
        let directory = Directory::new(&format!("holes-{name}"));
        let mut start = Start::new(kind, &directory.path().join("m.etcd"));
        for flag in flags {
            start = start.flag(flag);
        }
        let member = start.run().expect("the binary is there");
        World { member, directory }
    }

    /// Starts a member with authentication and these users:
    ///
    /// | user | permissions |
    /// | --- | --- |
    /// | root | everything |
    /// | alice | read `k1`, read and write below `a/` |
    /// | carol | write below `a/`, read nothing |
    /// | bob | nothing |
    pub(crate) fn guarded(kind: Kind, name: &str, flags: &[&str]) -> World {
        let world = World::open(kind, name, &[&["--bcrypt-cost=4"], flags].concat());
        with_timeout(async {
            let client = world.client().await;
            set_up(&client).await;
        });
        world
    }

    pub(crate) async fn client(&self) -> Client {
        Client::connect(&self.member.endpoint()).await
    }

    /// Returns a connection with the token of this user.
    pub(crate) async fn user(&self, name: &str) -> Client {
        log_in(&self.client().await, name).await
    }

    /// Returns the member's resident memory in bytes.
    pub(crate) fn rss(&self) -> u64 {
        self.status("VmRSS:")
    }

    /// Returns the peak of the member's resident memory.
    pub(crate) fn rss_peak(&self) -> u64 {
        self.status("VmHWM:")
    }

    fn status(&self, name: &str) -> u64 {
        let path = format!("/proc/{}/status", self.member.pid());
        let text = fs::read_to_string(path).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        let kib = line.and_then(|rest| rest.trim().trim_end_matches(" kB").parse::<u64>().ok());
        kib.unwrap_or(0) * 1024
    }

    /// Returns the description of a successful attack if a healthy client gets no reply within a
    /// time.
    pub(crate) fn check_healthy(&self, when: &str, within: Duration) -> Option<String> {
        let patience = Instant::now() + within;
        while Instant::now() < patience {
            let health = self.member.http_get("/health");
            if health.is_ok_and(|body| body.contains("\"health\":")) {
                return None;
            }
        }
        Some(format!("{when}: it is not healthy within {within:?}"))
    }
}

/// Creates root's keys, the users and the roles, and enables authentication.
async fn set_up(client: &Client) {
    let grant = pb::LeaseGrantRequest { ttl: 3600, id: LEASE };
    let _: pb::LeaseGrantResponse =
        client.request_ok("/etcdserverpb.Lease/LeaseGrant", &grant).await;
    for (key, value) in [("k1", "one"), (HIDDEN, SECRET), ("k3", "three"), ("a/1", "mine")] {
        assert!(client.put(key, value).await.is_ok(), "{key}");
    }
    let leased = pb::PutRequest { lease: LEASE, ..put(LEASED, SECRET) };
    let _: pb::PutResponse = client.request_ok("/etcdserverpb.KV/Put", &leased).await;
    for name in ["root", "alice", "bob", "carol"] {
        add_user(client, name).await;
    }
    for (role, rights) in [
        ("root", vec![]),
        ("alice", vec![(Type::Read, "k1", ""), (Type::Readwrite, "a/", "a0")]),
        ("carol", vec![(Type::Write, "a/", "a0")]),
    ] {
        let add = pb::AuthRoleAddRequest { name: role.into() };
        let _: pb::AuthRoleAddResponse =
            client.request_ok("/etcdserverpb.Auth/RoleAdd", &add).await;
        for (kind, key, end) in rights {
            grant_range(client, role, kind, key, end).await;
        }
        let give = pb::AuthUserGrantRoleRequest { user: role.into(), role: role.into() };
        let path = "/etcdserverpb.Auth/UserGrantRole";
        let _: pb::AuthUserGrantRoleResponse = client.request_ok(path, &give).await;
    }
    let path = "/etcdserverpb.Auth/AuthEnable";
    let _: pb::AuthEnableResponse = client.request_ok(path, &pb::AuthEnableRequest {}).await;
}

pub(crate) async fn add_user(client: &Client, name: &str) {
    let user = pb::AuthUserAddRequest {
        name: name.into(),
        password: password(name),
        options: Some(UserAddOptions::default()),
        ..Default::default()
    };
    let _: pb::AuthUserAddResponse = client.request_ok("/etcdserverpb.Auth/UserAdd", &user).await;
}

pub(crate) async fn grant_range(client: &Client, role: &str, kind: Type, key: &str, end: &str) {
    let key = key.to_owned().into();
    let range_end = end.to_owned().into();
    let perm = Some(Permission { perm_type: kind.into(), key, range_end });
    let grant = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm };
    let path = "/etcdserverpb.Auth/RoleGrantPermission";
    let _: pb::AuthRoleGrantPermissionResponse = client.request_ok(path, &grant).await;
}

/// Returns the password of a user.
pub(crate) fn password(name: &str) -> String {
    format!("{name}'s password")
}

pub(crate) async fn log_in(client: &Client, name: &str) -> Client {
    let request = pb::AuthenticateRequest { name: name.into(), password: password(name) };
    let path = "/etcdserverpb.Auth/Authenticate";
    let answer: pb::AuthenticateResponse = client.request_ok(path, &request).await;
    client.with(&answer.token)
}
