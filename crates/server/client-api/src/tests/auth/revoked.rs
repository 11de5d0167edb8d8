//! Tests that streams end soon after their caller has lost its permission.

use mainstay_grpc::errors::{INVALID_AUTH_TOKEN, PERMISSION_DENIED, USER_EMPTY};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::prost::Message as _;
use mainstay_testing::TIMEOUT;

use super::super::client::{Client, run};
use super::super::real::put;
use super::*;

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

async fn soon<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, what).await.expect("in time")
}

async fn watching(client: &Client, token: &str, key: &'static str) -> Stream {
    let mut stream = Stream::open(client, token, WATCH).await;
    watch_more(&mut stream, key).await;
    stream
}

async fn watch_more(stream: &mut Stream, key: &'static str) {
    let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    let union = pb::watch_request::RequestUnion::CreateRequest(create);
    stream.send(&pb::WatchRequest { request_union: Some(union) }.encode_to_vec());
    let created = next(stream).await;
    assert!(created.created && !created.canceled, "{created:?}");
}

async fn next(stream: &mut Stream) -> pb::WatchResponse {
    let message = soon(stream.next()).await.expect("a message");
    pb::WatchResponse::decode(message).expect("a response")
}

/// Creates bob, who may read and write `b`, and `c` by another role. Returns the tokens of root and
/// bob.
async fn bob(client: &Client) -> (String, String) {
    let root = enable(client).await;
    add_user(client, &root, "bob").await;
    for role in ["b", "c"] {
        change(client, &root, "RoleAdd", &pb::AuthRoleAddRequest { name: role.into() }).await;
        grant(client, &root, role, permission(Type::Readwrite, role, "")).await;
        grant_role(client, &root, "bob", role).await;
    }
    let token = log_in(client, "bob").await;
    (root, token)
}

async fn take_role_b(client: &Client, root: &str) {
    let revoke = pb::AuthUserRevokeRoleRequest { name: "bob".into(), role: "b".into() };
    change(client, root, "UserRevokeRole", &revoke).await;
}

#[test]
fn a_watcher_ends_with_its_permission_and_others_go_on() {
    let member = member("auth-revoked-watch");
    run(async {
        let client = Client::connect(&member.address).await;
        let (root, bob) = bob(&client).await;
        let mut stream = watching(&client, &bob, "b").await;
        watch_more(&mut stream, "c").await;
        take_role_b(&client, &root).await;
        let ended = next(&mut stream).await;
        let reason =
            format!("rpc error: code = PermissionDenied desc = {}", PERMISSION_DENIED.text);
        assert!(ended.canceled && ended.watch_id == 0, "{ended:?}");
        assert_eq!(ended.cancel_reason, reason);
        for key in ["b", "c"] {
            let put = put(key, "v");
            let _: pb::PutResponse = call(&client, &root, "/etcdserverpb.KV/Put", &put).await.ok();
        }
        let seen = next(&mut stream).await;
        assert_eq!((seen.watch_id, seen.events.len()), (1, 1), "{seen:?}");
        assert_eq!(seen.events[0].kv.as_ref().expect("a pair").key, "c");
    });
}

#[test]
fn streams_of_a_deleted_user_and_of_one_with_another_password_end() {
    let member = member("auth-revoked-user");
    run(async {
        let client = Client::connect(&member.address).await;
        let (root, bob) = bob(&client).await;
        let mut watch = watching(&client, &bob, "b").await;
        let mut unrelated = watching(&client, &root, "b").await;
        let change_password = pb::AuthUserChangePasswordRequest {
            name: "bob".into(),
            password: "bob's".into(),
            ..Default::default()
        };
        change(&client, &root, "UserChangePassword", &change_password).await;
        assert_eq!(soon(watch.end()).await, INVALID_AUTH_TOKEN.text);
        let bob = log_in(&client, "bob").await;
        let mut watch = watching(&client, &bob, "b").await;
        let mut alive = Stream::open(&client, &bob, KEEP_ALIVE).await;
        alive.send(&pb::LeaseKeepAliveRequest { id: 77 }.encode_to_vec());
        soon(alive.next()).await.expect("no such lease, and no refusal");
        let delete = pb::AuthUserDeleteRequest { name: "bob".into() };
        change(&client, &root, "UserDelete", &delete).await;
        assert_eq!(soon(watch.end()).await, INVALID_AUTH_TOKEN.text);
        assert_eq!(soon(alive.end()).await, INVALID_AUTH_TOKEN.text);
        let put = put("b", "v");
        let _: pb::PutResponse = call(&client, &root, "/etcdserverpb.KV/Put", &put).await.ok();
        assert_eq!(next(&mut unrelated).await.events.len(), 1, "root's goes on");
    });
}

#[test]
fn a_keepalive_ends_when_a_key_of_its_lease_is_not_its_clients_any_more() {
    let member = member("auth-revoked-lease");
    run(async {
        let client = Client::connect(&member.address).await;
        let (root, bob) = bob(&client).await;
        let lease = pb::LeaseGrantRequest { ttl: 600, id: 9 };
        let answer = call(&client, &bob, "/etcdserverpb.Lease/LeaseGrant", &lease).await;
        assert_eq!(answer.code, 0);
        let attached = pb::PutRequest { lease: 9, ..put("b", "v") };
        let _: pb::PutResponse = call(&client, &bob, "/etcdserverpb.KV/Put", &attached).await.ok();
        let mut alive = Stream::open(&client, &bob, KEEP_ALIVE).await;
        alive.send(&pb::LeaseKeepAliveRequest { id: 9 }.encode_to_vec());
        let renewed = soon(alive.next()).await.expect("renewed");
        let renewed = pb::LeaseKeepAliveResponse::decode(renewed).expect("a response");
        assert_eq!(renewed.ttl, 600);
        take_role_b(&client, &root).await;
        alive.send(&pb::LeaseKeepAliveRequest { id: 9 }.encode_to_vec());
        assert_eq!(soon(alive.end()).await, PERMISSION_DENIED.text);
    });
}

#[test]
fn streams_that_nobody_was_asked_about_end_when_authentication_goes_on() {
    let member = member("auth-revoked-enable");
    run(async {
        let client = Client::connect(&member.address).await;
        let mut watch = watching(&client, "", "b").await;
        let mut alive = Stream::open(&client, "", KEEP_ALIVE).await;
        alive.send(&pb::LeaseKeepAliveRequest { id: 77 }.encode_to_vec());
        soon(alive.next()).await.expect("an answer");
        let root = enable(&client).await;
        assert_eq!(soon(watch.end()).await, USER_EMPTY.text);
        assert_eq!(soon(alive.end()).await, USER_EMPTY.text);
        // Authentication is off again, so no token is needed.
        change(&client, &root, "AuthDisable", &pb::AuthDisableRequest {}).await;
        let put = put("b", "v");
        let _: pb::PutResponse = call(&client, "", "/etcdserverpb.KV/Put", &put).await.ok();
    });
}

#[test]
fn a_watcher_from_a_time_without_authentication_is_checked_when_it_goes_on() {
    let member = member("auth-revoked-pause");
    run(async {
        let client = Client::connect(&member.address).await;
        let (root, bob) = bob(&client).await;
        let mut stream = watching(&client, &bob, "b").await;
        change(&client, &root, "AuthDisable", &pb::AuthDisableRequest {}).await;
        watch_more(&mut stream, "secret").await;
        change(&client, "", "AuthEnable", &pb::AuthEnableRequest {}).await;
        let root = log_in(&client, "root").await;
        let put = put("secret", "v");
        let _: pb::PutResponse = call(&client, &root, "/etcdserverpb.KV/Put", &put).await.ok();
        let ended = next(&mut stream).await;
        assert!(ended.canceled && ended.watch_id == 1, "{ended:?}");
    });
}

#[test]
fn a_member_that_lags_takes_no_changes_from_an_old_token_of_root() {
    let member = member("auth-revoked-lag");
    let lagging = super::super::fake::Running::plain();
    run(async {
        let client = Client::connect(&member.address).await;
        let root = enable(&client).await;
        let before = member.auth();
        let name = "root".into();
        let password = "new".into();
        let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        change(&client, &root, "UserChangePassword", &request).await;
        let client = Client::connect(&lagging.address()).await;
        let state = &lagging.member.0;
        state.tokens.lock().insert("old".into(), "root".into());
        let methods =
            ["Auth/UserChangePassword", "Cluster/MemberRemove", "KV/Compact", "Lease/LeaseRevoke"];
        for method in methods {
            *state.auth.lock() = before.clone();
            *state.committed_auth.lock() = Some(member.auth());
            let answer = send(&client, "old", &format!("/etcdserverpb.{method}"), Vec::new()).await;
            assert_eq!(answer.text, INVALID_AUTH_TOKEN.text, "{method}");
        }
    });
}

#[test]
fn a_member_that_has_not_applied_auth_enable_takes_no_changes_without_a_token() {
    let member = member("auth-enable-lag");
    let lagging = super::super::fake::Running::plain();
    run(async {
        let before = member.auth();
        enable(&Client::connect(&member.address).await).await;
        let client = Client::connect(&lagging.address()).await;
        let state = &lagging.member.0;
        for method in ["Cluster/MemberRemove", "Maintenance/Alarm", "KV/Compact"] {
            *state.auth.lock() = before.clone();
            *state.committed_auth.lock() = Some(member.auth());
            let path = format!("/etcdserverpb.{method}");
            let answer = client.call(&path, &pb::AlarmRequest::default()).await;
            assert_eq!(answer.text, mainstay_grpc::errors::USER_EMPTY.text, "{method}");
        }
    });
}

#[test]
fn a_member_that_has_not_applied_auth_enable_shows_nothing_newer_without_a_token() {
    let member = member("auth-enable-reads");
    let lagging = super::super::fake::Running::plain();
    run(async {
        let before = member.auth();
        enable(&Client::connect(&member.address).await).await;
        let client = Client::connect(&lagging.address()).await;
        let state = &lagging.member.0;
        let lag = || {
            *state.auth.lock() = before.clone();
            *state.committed_auth.lock() = Some(member.auth());
        };
        lag();
        let keys = pb::LeaseTimeToLiveRequest { id: 1, keys: true };
        let answer = client.call("/etcdserverpb.Lease/LeaseTimeToLive", &keys).await;
        assert_eq!(answer.text, mainstay_grpc::errors::USER_EMPTY.text);
        lag();
        let members = pb::MemberListRequest { linearizable: true };
        let answer = client.call("/etcdserverpb.Cluster/MemberList", &members).await;
        assert_eq!(answer.text, mainstay_grpc::errors::USER_EMPTY.text);
    });
}

#[test]
fn a_lease_that_is_gone_does_not_hold_up_its_stream_after_a_change_of_users() {
    let member = member("auth-gone-lease");
    let lagging = super::super::fake::Running::plain();
    run(async {
        bob(&Client::connect(&member.address).await).await;
        let client = Client::connect(&lagging.address()).await;
        let state = &lagging.member.0;
        *state.auth.lock() = member.auth();
        state.tokens.lock().insert("token".into(), "bob".into());
        let mut alive = Stream::open(&client, "token", KEEP_ALIVE).await;
        alive.send(&pb::LeaseKeepAliveRequest { id: 2 }.encode_to_vec());
        soon(alive.next()).await.expect("an answer");
        state.reads_hang.store(true, std::sync::atomic::Ordering::SeqCst);
        state.auth_changes.send_modify(|changes| *changes += 1);
        alive.send(&pb::LeaseKeepAliveRequest { id: 4 }.encode_to_vec());
        soon(alive.next()).await.expect("an answer while the applier stalls");
    });
}

#[test]
fn a_change_of_users_during_the_check_of_a_renewal_does_not_end_its_stream() {
    let member = member("auth-raced-renewal");
    let fake = super::super::fake::Running::plain();
    run(async {
        let client = Client::connect(&member.address).await;
        let (root, _) = bob(&client).await;
        let state = &fake.member.0;
        *state.auth.lock() = member.auth();
        add_user(&client, &root, "other").await;
        *state.auth_after_lease_check.lock() = Some(member.auth());
        state.tokens.lock().insert("token".into(), "bob".into());
        let client = Client::connect(&fake.address()).await;
        let mut alive = Stream::open(&client, "token", KEEP_ALIVE).await;
        alive.send(&pb::LeaseKeepAliveRequest { id: 5 }.encode_to_vec());
        soon(alive.next()).await.expect("an answer");
        assert!(state.auth_after_lease_check.lock().is_none(), "the users have changed");
    });
}

#[test]
fn a_member_that_lags_renews_a_lease_for_a_newer_token() {
    let member = member("auth-newer-renewal");
    let lagging = super::super::fake::Running::plain();
    run(async {
        bob(&Client::connect(&member.address).await).await;
        let state = &lagging.member.0;
        *state.auth.lock() = member.auth();
        state.tokens.lock().insert("newer".into(), "bob".into());
        let client = Client::connect(&lagging.address()).await;
        let mut alive = Stream::open(&client, "newer", KEEP_ALIVE).await;
        alive.send(&pb::LeaseKeepAliveRequest { id: 4 }.encode_to_vec());
        soon(alive.next()).await.expect("an answer");
    });
}

#[test]
fn a_member_that_lags_serves_the_reads_of_valid_users() {
    let member = member("auth-lag-valid");
    let lagging = super::super::fake::Running::plain();
    run(async {
        let client = Client::connect(&member.address).await;
        let off = member.auth();
        let root = enable(&client).await;
        let without_eve = member.auth();
        let add = pb::AuthUserAddRequest {
            name: "eve".into(),
            password: "x".into(),
            ..Default::default()
        };
        change(&client, &root, "UserAdd", &add).await;
        let grant = pb::AuthUserGrantRoleRequest { user: "eve".into(), role: "root".into() };
        change(&client, &root, "UserGrantRole", &grant).await;
        let client = Client::connect(&lagging.address()).await;
        let state = &lagging.member.0;
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let keys = pb::LeaseTimeToLiveRequest { id: 1, keys: true }.encode_to_vec();
        let calls = [
            ("KV/Range", range.encode_to_vec()),
            ("Lease/LeaseTimeToLive", keys),
            ("Maintenance/Alarm", Vec::new()),
        ];
        for (applied, token, user) in [
            (&off, "t.99999", "root"),
            (&off, "ahead", "root"),
            (&without_eve, "t", "root"),
            (&without_eve, "ahead", "eve"),
        ] {
            state.tokens.lock().insert(token.into(), user.into());
            for (method, request) in calls.clone() {
                *state.auth.lock() = applied.clone();
                *state.committed_auth.lock() = Some(member.auth());
                let answer =
                    send(&client, token, &format!("/etcdserverpb.{method}"), request).await;
                assert_eq!(answer.text, "", "{method} {token}");
            }
        }
        *state.auth.lock() = off;
        state.reads_hang.store(true, std::sync::atomic::Ordering::SeqCst);
        let local = pb::RangeRequest { serializable: true, ..range }.encode_to_vec();
        let answer = soon(send(&client, "t.99999", "/etcdserverpb.KV/Range", local)).await;
        assert_eq!(answer.text, "", "a token from before a restore needs no quorum");
    });
}

#[test]
fn an_outdated_token_is_refused_before_many_large_messages_are_complete() {
    let member = member("auth-outdated-large");
    run(async {
        enable(&Client::connect(&member.address).await).await;
        let client = Client::connect(&member.address).await;
        let mut calls = tokio::task::JoinSet::new();
        for _ in 0..8 {
            let mut call = Stream::open(&client, "old.1", "/etcdserverpb.KV/Put").await;
            let half = frame(&vec![0; 1 << 20]).slice(..1 << 19);
            let _ = call.sending.send_data(half, false);
            calls.spawn(async move {
                let Stream { sending: _open, body: Later::Response(response), .. } = call else {
                    unreachable!("nothing was read")
                };
                super::super::client::answer(response).await
            });
        }
        let first = soon(calls.join_next()).await.expect("a call").expect("no panic");
        first.assert_refused(INVALID_AUTH_TOKEN.code, INVALID_AUTH_TOKEN.text);
    });
}

#[test]
fn a_member_that_lags_behind_a_login_does_not_call_its_token_invalid() {
    let member = member("auth-lag-login");
    let lagging = super::super::fake::Running::plain();
    run(async {
        enable(&Client::connect(&member.address).await).await;
        let client = Client::connect(&lagging.address()).await;
        let state = &lagging.member.0;
        *state.auth.lock() = member.auth();
        let range = "/etcdserverpb.KV/Range";
        let timeout = mainstay_grpc::errors::TIMEOUT;
        for (lags, path, error) in
            [(false, range, INVALID_AUTH_TOKEN), (true, range, timeout), (true, WATCH, timeout)]
        {
            state.reads_hang.store(lags, std::sync::atomic::Ordering::SeqCst);
            let call = send(&client, "t.99999", path, Vec::new());
            soon(lagging.member.with_short_timeout(call))
                .await
                .assert_refused(error.code, error.text);
        }
    });
}

#[test]
fn large_messages_wait_for_a_member_that_lags_behind_the_login() {
    let member = member("auth-lag-large");
    let lagging = super::super::fake::Running::plain();
    run(async {
        enable(&Client::connect(&member.address).await).await;
        let client = Client::connect(&lagging.address()).await;
        let state = &lagging.member.0;
        *state.auth.lock() = member.auth();
        state.reads_hang.store(true, std::sync::atomic::Ordering::SeqCst);
        let key = vec![1; 1 << 20].into();
        let range = pb::RangeRequest { key, serializable: true, ..Default::default() };
        let path = "/etcdserverpb.KV/Range";
        let call = || send(&client, "t.99999", path, range.encode_to_vec());
        let login = async {
            super::super::client::eventually(|| lagging.member.hung() > 0).await;
            state.tokens.lock().insert("t.99999".into(), "root".into());
        };
        let (a, b, c, ()) = soon(async { tokio::join!(call(), call(), call(), login) }).await;
        assert_eq!([a.text, b.text, c.text], ["", "", ""]);
    });
}

#[test]
fn an_unrelated_change_of_roles_during_a_check_refuses_nobody() {
    let member = member("auth-racing-change");
    let fake = super::super::fake::Running::plain();
    run(async {
        let client = Client::connect(&member.address).await;
        let state = &fake.member.0;
        let root = enable(&client).await;
        *state.auth.lock() = member.auth();
        state.tokens.lock().insert("t".into(), "root".into());
        let caller = crate::authz::caller::identify_by_token(&fake.member, "t").expect("valid");
        let may_read = || {
            *state.auth.lock() = member.auth();
            crate::authz::authorize_now(&fake.member, &caller, super::super::real::all()).is_ok()
        };
        change(&client, &root, "RoleAdd", &pb::AuthRoleAddRequest { name: "other".into() }).await;
        assert!(may_read());
        let name = "root".into();
        let password = "another".into();
        let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        change(&client, &root, "UserChangePassword", &request).await;
        assert!(!may_read());
    });
}

#[test]
fn an_unrelated_change_of_roles_makes_no_renewal_wait_for_the_applier() {
    let member = member("auth-racing-renewal");
    let fake = super::super::fake::Running::plain();
    run(async {
        let client = Client::connect(&member.address).await;
        let state = &fake.member.0;
        let (root, _) = bob(&client).await;
        *state.auth.lock() = member.auth();
        state.tokens.lock().insert("t".into(), "bob".into());
        let caller = crate::authz::caller::identify_by_token(&fake.member, "t").expect("valid");
        *state.read_error.lock() = Some(mainstay_grpc::errors::TIMEOUT.status());
        let renews = async |id| {
            *state.auth.lock() = member.auth();
            let request = pb::LeaseKeepAliveRequest { id };
            let keys = async { Ok(vec!["b".into()]) };
            crate::authz::authorize_renewal(&fake.member, &caller, request, keys).await.is_ok()
        };
        change(&client, &root, "RoleAdd", &pb::AuthRoleAddRequest { name: "other".into() }).await;
        assert_eq!([renews(2).await, renews(11).await], [true, true], "unknown and known lease");
        take_role_b(&client, &root).await;
        assert_eq!([renews(2).await, renews(11).await], [false, false]);
    });
}
