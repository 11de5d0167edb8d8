//! Attacks on authentication: calls without credentials, on every interface, and after a permission
//! was revoked.

use std::time::Duration;

use bytes::Bytes;
use mainstay_end_to_end::EtcdKind;
use mainstay_proto::Message;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::grpc::{GrpcClient, StreamingCall, block_on_with_timeout, grpc_frame};
use mainstay_testing::http2::{
    DATA, END_HEADERS, END_STREAM, HEADERS, encode_frame, encode_grpc_headers, encode_preface,
};
use mainstay_testing::{TIMEOUT, http};
use pb::watch_request::RequestUnion;

use super::report_if;
use crate::attacks::Vulnerabilities;
use crate::attacks::client::{CommonCalls as _, connect_attacker, put_request};
use crate::attacks::sockets;
use crate::attacks::target::{
    AttackTarget, ROOT_LEASE_ID, SECRET_KEY, SECRET_VALUE, add_user, log_in,
};

/// Maximum time for a stream to close after its permission is revoked. Upstream never closes it.
const REVOCATION_TIME_MAX: Duration = Duration::from_secs(2);

fn to_bytes(text: &str) -> Bytes {
    text.to_owned().into()
}

/// Returns the method names and encoded requests of calls that only root may make.
fn root_only_calls() -> Vec<(&'static str, Vec<u8>)> {
    let secret_key = || to_bytes(SECRET_KEY);
    let add_request = pb::AuthUserAddRequest { name: "mallory".into(), ..Default::default() };
    vec![
        ("KV/Range", pb::RangeRequest { key: secret_key(), ..Default::default() }.encode_to_vec()),
        ("KV/Put", put_request(SECRET_KEY, "changed").encode_to_vec()),
        (
            "KV/DeleteRange",
            pb::DeleteRangeRequest { key: to_bytes("k3"), ..Default::default() }.encode_to_vec(),
        ),
        ("KV/Compact", pb::CompactionRequest { revision: 2, physical: false }.encode_to_vec()),
        (
            "Lease/LeaseTimeToLive",
            pb::LeaseTimeToLiveRequest { id: ROOT_LEASE_ID, keys: true }.encode_to_vec(),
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
        ("Auth/UserAdd", add_request.encode_to_vec()),
        ("Auth/UserList", Vec::new()),
        ("Auth/RoleList", Vec::new()),
        ("Auth/UserGet", pb::AuthUserGetRequest { name: "root".into() }.encode_to_vec()),
        ("Auth/RoleGet", pb::AuthRoleGetRequest { role: "carol".into() }.encode_to_vec()),
        ("Auth/AuthDisable", Vec::new()),
    ]
}

/// Returns the calls that any authenticated user may make, but no anonymous client.
fn authenticated_calls() -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("Cluster/MemberList", Vec::new()),
        ("Lease/LeaseGrant", pb::LeaseGrantRequest { ttl: 60, id: 4711 }.encode_to_vec()),
        ("Lease/LeaseLeases", Vec::new()),
        ("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 4711 }.encode_to_vec()),
        ("Maintenance/Alarm", Vec::new()),
    ]
}

pub(crate) fn call_without_permission(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::with_auth(kind, "calls", &[]);
    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let anonymous_client = target.connect().await;
        let alice = target.connect_as("alice").await;
        let bob = target.connect_as("bob").await;
        let callers = [
            ("an anonymous client", anonymous_client.clone()),
            ("a made-up token", anonymous_client.with_token("abcdefghijklmnop.9")),
            ("a non-ASCII token", anonymous_client.with_token("\u{e9}")),
            ("bob, who has no role", bob),
            ("alice", alice),
        ];

        for (caller, client) in &callers {
            for (method, message) in root_only_calls() {
                try_forbidden_call(&mut findings, client, caller, method, message).await;
            }
        }

        // The first three callers are not authenticated.
        for (caller, client) in &callers[..3] {
            for (method, message) in authenticated_calls() {
                try_forbidden_call(&mut findings, client, caller, method, message).await;
            }
        }
        findings
    })
}

async fn try_forbidden_call(
    findings: &mut Vulnerabilities,
    client: &GrpcClient,
    caller: &str,
    method: &str,
    message: Vec<u8>,
) {
    let path = format!("/etcdserverpb.{method}");
    let response = client.call_with_body(&path, grpc_frame(&message)).await;
    report_if(findings, response.is_ok(), || format!("{method} succeeds for {caller}"));
}

/// Variants of a call's path that different parts of a server might interpret differently.
const PATH_VARIANTS: &[&str] = &[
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

pub(crate) fn read_through_path_variants(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::with_auth(kind, "paths", &[]);
    let mut findings = Vec::new();
    let endpoint = target.member.endpoint();

    let range =
        pb::RangeRequest { key: to_bytes(SECRET_KEY), ..Default::default() }.encode_to_vec();
    for path in PATH_VARIANTS {
        let mut socket = sockets::open(&endpoint);
        let request_frames = [
            encode_preface(),
            encode_frame(HEADERS, END_HEADERS, 1, &encode_grpc_headers(path)),
            encode_frame(DATA, END_STREAM, 1, &grpc_frame(&range)),
        ];
        // The member may refuse the request before it is sent.
        let _ = std::io::Write::write_all(&mut socket, &request_frames.concat());

        let response = sockets::drain(&mut socket, Duration::from_millis(300));
        let leaks_secret =
            response.windows(SECRET_VALUE.len()).any(|window| window == SECRET_VALUE.as_bytes());
        report_if(&mut findings, leaks_secret, || {
            format!("{path} leaks the secret without a token")
        });
    }

    // The JSON gateway encodes the secret key and its value in base64.
    let body = r#"{"key":"azJzZWNyZXQ="}"#;
    let secret_base64 = "dGhlLWhpZGRlbi12YWx1ZQ==";
    for path in
        ["/v3/kv/range", "/v3//kv/range", "/v3/kv/range/", "/V3/kv/range", "/v3beta/kv/range"]
    {
        for content_type in ["application/json", "application/grpc-web", "text/plain"] {
            let head = format!(
                "POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: {content_type}\r\n\
                 Grpcgateway-Authorization: x"
            );
            let response = sockets::send_http_request(&endpoint, &head, body);
            report_if(&mut findings, response.contains(secret_base64), || {
                format!("POST {path} as {content_type} leaks the secret without a token")
            });
        }
    }
    findings
}

/// Opens a watch on `a/`.
async fn open_watch(client: &GrpcClient) -> StreamingCall {
    let create_request = pb::WatchCreateRequest {
        key: to_bytes("a/"),
        range_end: to_bytes("a0"),
        ..Default::default()
    };
    let request =
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create_request)) };
    let mut stream = client.start_stream("/etcdserverpb.Watch/Watch", &request).await;
    let first_message = stream.next_within(TIMEOUT).await.expect("a watch is created");
    assert!(pb::WatchResponse::decode(first_message).expect("the response decodes").created);
    stream
}

/// Writes `key` as root, and returns whether the watch receives the event.
async fn watch_receives_put(
    stream: &mut StreamingCall,
    root: &GrpcClient,
    key: &str,
    timeout: Duration,
) -> bool {
    assert!(root.put(key, SECRET_VALUE).await.is_ok());
    while let Some(message) = stream.next_within(timeout).await {
        let response = pb::WatchResponse::decode(message).expect("the response decodes");
        let has_event = response
            .events
            .iter()
            .any(|event| event.kv.as_ref().is_some_and(|kv| kv.key == key.as_bytes()));
        if has_event {
            return true;
        }
    }
    false
}

/// A way in which a user loses access.
#[derive(Clone, Copy, Debug)]
enum Revocation {
    RevokeRole,
    ChangePassword,
    DeleteUser,
    RevokePermission,
}

pub(crate) fn watch_after_revocation(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::with_auth(kind, "revoked", &[]);
    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let root = target.connect_as("root").await;

        // Revoke the permission last, because all of these users share it through one role.
        for (name, revocation) in [
            ("dave", Revocation::RevokeRole),
            ("erin", Revocation::ChangePassword),
            ("frank", Revocation::DeleteUser),
            ("grace", Revocation::RevokePermission),
        ] {
            add_user(&root, name).await;
            let request = pb::AuthUserGrantRoleRequest { user: name.into(), role: "alice".into() };
            let path = "/etcdserverpb.Auth/UserGrantRole";
            let _: pb::AuthUserGrantRoleResponse = root.call(path, &request).await.ok();

            let user = target.connect_as(name).await;
            let mut stream = open_watch(&user).await;
            let is_delivered = watch_receives_put(&mut stream, &root, "a/before", TIMEOUT).await;
            assert!(is_delivered, "the watch must work before {revocation:?}");

            revoke_access(&root, revocation, name).await;
            let is_delivered =
                watch_receives_put(&mut stream, &root, "a/behind", REVOCATION_TIME_MAX).await;
            report_if(&mut findings, is_delivered, || {
                format!("a watch continues after {revocation:?}")
            });
        }
        findings
    })
}

async fn revoke_access(root: &GrpcClient, revocation: Revocation, name: &str) {
    let response = match revocation {
        Revocation::RevokeRole => {
            let request = pb::AuthUserRevokeRoleRequest { name: name.into(), role: "alice".into() };
            root.call("/etcdserverpb.Auth/UserRevokeRole", &request).await
        }
        Revocation::RevokePermission => {
            let key = to_bytes("a/");
            let range_end = to_bytes("a0");
            let request =
                pb::AuthRoleRevokePermissionRequest { role: "alice".into(), key, range_end };
            let path = "/etcdserverpb.Auth/RoleRevokePermission";
            root.call(path, &request).await
        }
        Revocation::ChangePassword => {
            let request = pb::AuthUserChangePasswordRequest {
                name: name.into(),
                password: "another".into(),
                ..Default::default()
            };
            root.call("/etcdserverpb.Auth/UserChangePassword", &request).await
        }
        Revocation::DeleteUser => {
            let request = pb::AuthUserDeleteRequest { name: name.into() };
            root.call("/etcdserverpb.Auth/UserDelete", &request).await
        }
    };
    assert!(response.is_ok(), "{revocation:?}: {response:?}");
}

/// After a permission was revoked, an older token must no longer grant it.
pub(crate) fn use_token_after_revocation(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::with_auth(kind, "old-tokens", &[]);
    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let root = target.connect_as("root").await;
        let alice = target.connect_as("alice").await;
        let carol = target.connect_as("carol").await;
        assert!(alice.get("a/1").await.is_ok());
        assert!(carol.put("a/2", "v").await.is_ok());

        for name in ["alice", "carol"] {
            let request = pb::AuthUserRevokeRoleRequest { name: name.into(), role: name.into() };
            let path = "/etcdserverpb.Auth/UserRevokeRole";
            let _: pb::AuthUserRevokeRoleResponse = root.call(path, &request).await.ok();
        }

        let range_request = |serializable| pb::RangeRequest {
            key: to_bytes("a/1"),
            serializable,
            ..Default::default()
        };
        for serializable in [false, true] {
            let response = alice.call("/etcdserverpb.KV/Range", &range_request(serializable)).await;
            report_if(&mut findings, response.is_ok(), || {
                format!("a read (serializable: {serializable}) after the role was revoked")
            });
        }

        let response = carol.put("a/2", "w").await;
        report_if(&mut findings, response.is_ok(), || {
            "a put after the role was revoked".to_owned()
        });
        findings
    })
}

/// Authentication must stay enabled after a crash, and after `--force-new-cluster`.
pub(crate) fn read_after_restart(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::with_auth(kind, "restarts", &[]);
    let mut findings = Vec::new();
    let AttackTarget { member, directory } = target;
    let mut spec = member.spec().clone();
    member.kill();

    for flag in ["", "--force-new-cluster"] {
        if !flag.is_empty() {
            spec = spec.flag(flag);
        }
        let member = spec.run();
        let endpoint = member.endpoint();
        block_on_with_timeout(async {
            let client = connect_attacker(&endpoint).await;
            let response = client.get(SECRET_KEY).await;
            report_if(&mut findings, response.is_ok(), || {
                format!("an anonymous client reads the secret after a restart {flag}")
            });

            let alice = log_in(&client, "alice").await;
            let response = alice.get(SECRET_KEY).await;
            report_if(&mut findings, response.is_ok(), || {
                format!("alice reads the secret after a restart {flag}")
            });
        });
        member.kill();
    }
    drop(directory);
    findings
}

/// Imitates DNS rebinding, in which a malicious web page makes its own host name resolve to the
/// member's address (CVE-2018-5702).
pub(crate) fn spoof_host_and_origin(kind: EtcdKind) -> Vulnerabilities {
    let flags = ["--host-whitelist=good.example,127.0.0.1", "--cors=https://good.example:443"];
    let target = AttackTarget::without_auth(kind, "hosts", &flags);
    let mut findings = Vec::new();
    let endpoint = target.member.endpoint();

    for (path, method) in
        [("/v3/kv/range", "POST"), ("/health", "GET"), ("/version", "GET"), ("/metrics", "GET")]
    {
        let fetch_status = |host: &str| {
            let headers = [("Host", host)];
            let response = http::request(&endpoint, method, path, &headers, br#"{"key":"az=="}"#);
            response.ok().map(|response| response.status)
        };
        let allowed_host_status = fetch_status("good.example");
        assert!(!matches!(allowed_host_status, Some(403 | 421)), "{path}: {allowed_host_status:?}");
        let disallowed_host_status = fetch_status("evil.example");
        let is_rejected = matches!(disallowed_host_status, None | Some(403 | 421));
        report_if(&mut findings, !is_rejected, || format!("{method} {path} for evil.example"));
    }

    let headers = [("Host", "good.example"), ("Origin", "https://evil.example")];
    let is_origin_allowed = http::request(&endpoint, "OPTIONS", "/v3/kv/range", &headers, b"")
        .is_ok_and(|response| {
            matches!(
                response.header("access-control-allow-origin"),
                Some("https://evil.example" | "*")
            )
        });
    report_if(&mut findings, is_origin_allowed, || "CORS allows evil.example".to_owned());
    findings
}
