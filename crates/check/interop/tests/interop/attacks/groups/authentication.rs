//! Attacks on authentication: calls without credentials, on every interface, and after a permission
//! was revoked.

use std::time::Duration;

use bytes::Bytes;
use mainstay_interop::Kind;
use mainstay_proto::Message;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{TIMEOUT, http};
use pb::watch_request::RequestUnion;

use super::record_hole;
use crate::attacks::Holes;
use crate::attacks::client::{Client, Stream, with_timeout};
use crate::attacks::raw::{self, END_HEADERS, END_STREAM, kind};
use crate::attacks::world::{HIDDEN, LEASE, SECRET, World};

/// Time within which a stream must end after its permission was revoked (etcd never ends it).
const REVOCATION_TIME_MAX: Duration = Duration::from_secs(2);

fn bytes(text: &str) -> Bytes {
    text.to_owned().into()
}

/// Calls that only root may send. Clients without credentials and users without the role must be
/// refused.
fn for_root() -> Vec<(&'static str, Vec<u8>)> {
    let hidden = || bytes(HIDDEN);
    let add = pb::AuthUserAddRequest { name: "mallory".into(), ..Default::default() };
    vec![
        ("KV/Range", pb::RangeRequest { key: hidden(), ..Default::default() }.encode_to_vec()),
        ("KV/Put", crate::attacks::client::put(HIDDEN, "changed").encode_to_vec()),
        (
            "KV/DeleteRange",
            pb::DeleteRangeRequest { key: bytes("k3"), ..Default::default() }.encode_to_vec(),
        ),
        ("KV/Compact", pb::CompactionRequest { revision: 2, physical: false }.encode_to_vec()),
        (
            "Lease/LeaseTimeToLive",
            pb::LeaseTimeToLiveRequest { id: LEASE, keys: true }.encode_to_vec(),
        ),
        ("Cluster/MemberRemove", pb::MemberRemoveRequest { id: 1 }.encode_to_vec()),
        ("Maintenance/Defragment", Vec::new()),
        ("Maintenance/Hash", Vec::new()),
        ("Maintenance/HashKV", Vec::new()),
        ("Maintenance/Snapshot", Vec::new()),
        ("Maintenance/MoveLeader", pb::MoveLeaderRequest { target_id: 1 }.encode_to_vec()),
        (
            "Maintenance/Alarm",
            pb::AlarmRequest {
                action: pb::alarm_request::AlarmAction::Deactivate.into(),
                alarm: pb::AlarmType::Nospace.into(),
                ..Default::default()
            }
            .encode_to_vec(),
        ),
        ("Auth/UserAdd", add.encode_to_vec()),
        ("Auth/UserList", Vec::new()),
        ("Auth/RoleList", Vec::new()),
        ("Auth/UserGet", pb::AuthUserGetRequest { name: "root".into() }.encode_to_vec()),
        ("Auth/RoleGet", pb::AuthRoleGetRequest { role: "carol".into() }.encode_to_vec()),
        ("Auth/AuthDisable", Vec::new()),
    ]
}

/// Calls that every user may send, but no client without credentials.
fn for_users() -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("Cluster/MemberList", Vec::new()),
        ("Lease/LeaseGrant", pb::LeaseGrantRequest { ttl: 60, id: 4711 }.encode_to_vec()),
        ("Lease/LeaseLeases", Vec::new()),
        ("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 4711 }.encode_to_vec()),
        ("Maintenance/Alarm", Vec::new()),
    ]
}

pub(crate) fn calls(kind: Kind) -> Holes {
    let world = World::guarded(kind, "calls", &[]);
    with_timeout(async {
        let mut holes = Vec::new();
        let nobody = world.client().await;
        let alice = world.user("alice").await;
        let bob = world.user("bob").await;
        let callers = [
            ("nobody", nobody.clone()),
            ("a made-up token", nobody.with("abcdefghijklmnop.9")),
            ("a token that is no text", nobody.with("\u{e9}")),
            ("bob, who has no role", bob),
            ("alice", alice),
        ];
        for (who, client) in &callers {
            for (call, message) in for_root() {
                try_call(&mut holes, client, who, call, message).await;
            }
        }
        for (who, client) in &callers[..3] {
            for (call, message) in for_users() {
                try_call(&mut holes, client, who, call, message).await;
            }
        }
        holes
    })
}

async fn try_call(holes: &mut Holes, client: &Client, who: &str, call: &str, message: Vec<u8>) {
    let path = format!("/etcdserverpb.{call}");
    let answer = client.send(&path, crate::attacks::client::framed(&message)).await;
    record_hole(holes, answer.is_ok(), || format!("{call} is done for {who}"));
}

/// Variants of a call's path that different parts of a server might interpret differently.
const SPELLINGS: &[&str] = &[
    "etcdserverpb.KV/Range",
    "//etcdserverpb.KV/Range",
    "/etcdserverpb.KV//Range",
    "/etcdserverpb.KV/Range/",
    "/etcdserverpb.KV/Range?a=b",
    "/etcdserverpb.KV%2FRange",
    "/etcdserverpb.kv/range",
    "/./etcdserverpb.KV/Range",
    "/v3/../etcdserverpb.KV/Range",
    "/etcdserverpb.KV/Range",
];

pub(crate) fn paths(kind: Kind) -> Holes {
    let world = World::guarded(kind, "paths", &[]);
    let mut holes = Vec::new();
    let endpoint = world.member.endpoint();
    let range = pb::RangeRequest { key: bytes(HIDDEN), ..Default::default() }.encode_to_vec();
    for path in SPELLINGS {
        let mut socket = raw::open(&endpoint);
        let hello = [
            raw::preface(),
            raw::frame(kind::HEADERS, END_HEADERS, 1, &raw::call_headers(path)),
            raw::frame(kind::DATA, END_STREAM, 1, &crate::attacks::client::framed(&range)),
        ];
        // The member may refuse the request before it is sent.
        let _ = std::io::Write::write_all(&mut socket, &hello.concat());
        let answer = raw::drain(&mut socket, Duration::from_millis(300));
        let found = answer.windows(SECRET.len()).any(|window| window == SECRET.as_bytes());
        record_hole(&mut holes, found, || format!("{path} tells nobody the hidden value"));
    }
    // The base64 forms of "k2secret" and of the hidden value.
    let body = r#"{"key":"azJzZWNyZXQ="}"#;
    let value = "dGhlLWhpZGRlbi12YWx1ZQ==";
    for path in
        ["/v3/kv/range", "/v3//kv/range", "/v3/kv/range/", "/V3/kv/range", "/v3beta/kv/range"]
    {
        for kind in ["application/json", "application/grpc-web", "text/plain"] {
            let head = format!(
                "POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: {kind}\r\n\
                 Grpcgateway-Authorization: x"
            );
            let answer = raw::http(&endpoint, &head, body);
            record_hole(&mut holes, answer.contains(value), || {
                format!("POST {path} as {kind} tells nobody the hidden value")
            });
        }
    }
    holes
}

/// Opens a watch on `a/`.
async fn watch(client: &Client) -> Stream {
    let create =
        pb::WatchCreateRequest { key: bytes("a/"), range_end: bytes("a0"), ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut stream = client.stream("/etcdserverpb.Watch/Watch", &request).await;
    let created = stream.next(TIMEOUT).await.expect("a watch is created");
    assert!(pb::WatchResponse::decode(created).expect("a response").created);
    stream
}

/// Returns whether a stream that should have ended still delivers this put.
async fn is_still_open(stream: &mut Stream, root: &Client, key: &str, within: Duration) -> bool {
    assert!(root.put(key, SECRET).await.is_ok());
    while let Some(message) = stream.next(within).await {
        let response = pb::WatchResponse::decode(message).expect("a response");
        if response
            .events
            .iter()
            .any(|event| event.kv.as_ref().is_some_and(|kv| kv.key == key.as_bytes()))
        {
            return true;
        }
    }
    false
}

pub(crate) fn revoked(kind: Kind) -> Holes {
    let world = World::guarded(kind, "revoked", &[]);
    with_timeout(async {
        let mut holes = Vec::new();
        let root = world.user("root").await;
        // The permission comes last, because all of these users share it.
        for (name, what) in [
            ("dave", "a role is revoked"),
            ("erin", "a password changes"),
            ("frank", "the user is deleted"),
            ("grace", "a permission is revoked"),
        ] {
            crate::attacks::world::add_user(&root, name).await;
            let give = pb::AuthUserGrantRoleRequest { user: name.into(), role: "alice".into() };
            let path = "/etcdserverpb.Auth/UserGrantRole";
            let _: pb::AuthUserGrantRoleResponse = root.request_ok(path, &give).await;
            let user = world.user(name).await;
            let mut watching = watch(&user).await;
            let works = is_still_open(&mut watching, &root, "a/before", TIMEOUT).await;
            assert!(works, "{what}: a watch works");
            revoke_access(&root, what, name).await;
            let tells = is_still_open(&mut watching, &root, "a/behind", REVOCATION_TIME_MAX).await;
            record_hole(&mut holes, tells, || format!("{what}, and a watch goes on"));
        }
        holes
    })
}

async fn revoke_access(root: &Client, what: &str, name: &str) {
    let answer = match what {
        "a role is revoked" => {
            let revoke = pb::AuthUserRevokeRoleRequest { name: name.into(), role: "alice".into() };
            root.call("/etcdserverpb.Auth/UserRevokeRole", &revoke).await
        }
        "a permission is revoked" => {
            let key = bytes("a/");
            let range_end = bytes("a0");
            let revoke =
                pb::AuthRoleRevokePermissionRequest { role: "alice".into(), key, range_end };
            let path = "/etcdserverpb.Auth/RoleRevokePermission";
            root.call(path, &revoke).await
        }
        "a password changes" => {
            let change = pb::AuthUserChangePasswordRequest {
                name: name.into(),
                password: "another".into(),
                ..Default::default()
            };
            root.call("/etcdserverpb.Auth/UserChangePassword", &change).await
        }
        _ => {
            let delete = pb::AuthUserDeleteRequest { name: name.into() };
            root.call("/etcdserverpb.Auth/UserDelete", &delete).await
        }
    };
    assert!(answer.is_ok(), "{what}: {answer:?}");
}

/// After a permission was revoked, an older token must no longer grant it.
pub(crate) fn old_tokens(kind: Kind) -> Holes {
    let world = World::guarded(kind, "old-tokens", &[]);
    with_timeout(async {
        let mut holes = Vec::new();
        let root = world.user("root").await;
        let alice = world.user("alice").await;
        let carol = world.user("carol").await;
        assert!(alice.get("a/1").await.is_ok() && carol.put("a/2", "v").await.is_ok());
        for name in ["alice", "carol"] {
            let revoke = pb::AuthUserRevokeRoleRequest { name: name.into(), role: name.into() };
            let path = "/etcdserverpb.Auth/UserRevokeRole";
            let _: pb::AuthUserRevokeRoleResponse = root.request_ok(path, &revoke).await;
        }
        let range = |serializable| pb::RangeRequest {
            key: bytes("a/1"),
            serializable,
            ..Default::default()
        };
        for serializable in [false, true] {
            let answer = alice.call("/etcdserverpb.KV/Range", &range(serializable)).await;
            record_hole(&mut holes, answer.is_ok(), || {
                format!("a read (serializable: {serializable}) after the role was revoked")
            });
        }
        let put = carol.put("a/2", "w").await;
        record_hole(&mut holes, put.is_ok(), || "a put after the role was revoked".to_owned());
        holes
    })
}

pub(crate) fn restarts(kind: Kind) -> Holes {
    let world = World::guarded(kind, "restarts", &[]);
    let mut holes = Vec::new();
    let World { member, directory } = world;
    let mut start = member.start().clone();
    member.kill();
    for flag in ["", "--force-new-cluster"] {
        if !flag.is_empty() {
            start = start.flag(flag);
        }
        let member = start.run().expect("the binary is there");
        let endpoint = member.endpoint();
        with_timeout(async {
            let client = Client::connect(&endpoint).await;
            let answer = client.get(HIDDEN).await;
            record_hole(&mut holes, answer.is_ok(), || {
                format!("nobody reads after a start {flag}")
            });
            let alice = crate::attacks::world::log_in(&client, "alice").await;
            let answer = alice.get(HIDDEN).await;
            record_hole(&mut holes, answer.is_ok(), || format!("alice reads after a start {flag}"));
        });
        member.kill();
    }
    drop(directory);
    holes
}

/// DNS rebinding: a web page whose host name resolves to this machine (CVE-2018-5702).
pub(crate) fn hosts(kind: Kind) -> Holes {
    let flags = ["--host-whitelist=good.example,127.0.0.1", "--cors=https://good.example:443"];
    let world = World::open(kind, "hosts", &flags);
    let mut holes = Vec::new();
    let endpoint = world.member.endpoint();
    for (path, verb) in
        [("/v3/kv/range", "POST"), ("/health", "GET"), ("/version", "GET"), ("/metrics", "GET")]
    {
        let ask = |host: &str| {
            let headers = [("Host", host)];
            let response = http::request(&endpoint, verb, path, &headers, br#"{"key":"az=="}"#);
            response.ok().map(|response| response.status)
        };
        let good = ask("good.example");
        assert!(!matches!(good, Some(403 | 421)), "{path}: {good:?}");
        let evil = ask("evil.example");
        let refused = matches!(evil, None | Some(403 | 421));
        record_hole(&mut holes, !refused, || format!("{verb} {path} for evil.example"));
    }
    let headers = [("Host", "good.example"), ("Origin", "https://evil.example")];
    let allowed =
        http::request(&endpoint, "OPTIONS", "/v3/kv/range", &headers, b"").is_ok_and(|response| {
            matches!(
                response.header("access-control-allow-origin"),
                Some("https://evil.example" | "*")
            )
        });
    record_hole(&mut holes, allowed, || "a page of evil.example may call".to_owned());
    holes
}
