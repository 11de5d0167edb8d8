//! Tests that streams close soon after their caller loses permission, and that authorization
//! is correct on a member that has not applied the latest auth changes yet.

use std::sync::atomic::Ordering;

use mainstay_grpc::errors::{INVALID_AUTH_TOKEN, PERMISSION_DENIED, USER_EMPTY};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::prost::Message as _;
use mainstay_testing::TIMEOUT;

use super::*;
use crate::tests::client::{GrpcClient, read_response, run, wait_until};
use crate::tests::fake::FakeServer;
use crate::tests::real_member::{put_request, range_all_request};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("the operation finishes in time")
}

async fn open_watch(client: &GrpcClient, token: &str, key: &'static str) -> StreamingCall {
    let mut stream = StreamingCall::open(client, token, WATCH).await;
    add_watcher(&mut stream, key).await;
    stream
}

async fn add_watcher(stream: &mut StreamingCall, key: &'static str) {
    let create_request = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    let request_union = pb::watch_request::RequestUnion::CreateRequest(create_request);
    stream.send(&pb::WatchRequest { request_union: Some(request_union) }.encode_to_vec());
    let create_response = next_watch_response(stream).await;
    assert!(create_response.created && !create_response.canceled, "{create_response:?}");
}

async fn next_watch_response(stream: &mut StreamingCall) -> pb::WatchResponse {
    let message = with_timeout(stream.next()).await.expect("a message");
    pb::WatchResponse::decode(message).expect("a response")
}

/// Creates bob with roles `b` and `c`, each of which may read and write the key of that name.
/// Returns the tokens of root and bob.
async fn create_bob(client: &GrpcClient) -> AuthTokens {
    let root_token = enable_auth(client).await;
    add_user(client, &root_token, "bob").await;
    for role in ["b", "c"] {
        call_auth(client, &root_token, "RoleAdd", &pb::AuthRoleAddRequest { name: role.into() })
            .await;
        grant_permission(client, &root_token, role, permission(Type::Readwrite, role, "")).await;
        grant_role(client, &root_token, "bob", role).await;
    }
    AuthTokens { root_token, user_token: log_in(client, "bob").await }
}

async fn revoke_role_b(client: &GrpcClient, root_token: &str) {
    let revoke_request = pb::AuthUserRevokeRoleRequest { name: "bob".into(), role: "b".into() };
    call_auth(client, root_token, "UserRevokeRole", &revoke_request).await;
}

#[test]
fn role_revocation_cancels_only_affected_watchers() {
    let member = start_auth_member("auth-revoked-watch");
    run(async {
        let client = GrpcClient::connect(&member.address).await;
        let AuthTokens { root_token, user_token: bob_token } = create_bob(&client).await;
        let mut stream = open_watch(&client, &bob_token, "b").await;
        add_watcher(&mut stream, "c").await;

        revoke_role_b(&client, &root_token).await;
        let cancel_response = next_watch_response(&mut stream).await;
        let reason =
            format!("rpc error: code = PermissionDenied desc = {}", PERMISSION_DENIED.message);
        assert!(cancel_response.canceled && cancel_response.watch_id == 0, "{cancel_response:?}");
        assert_eq!(cancel_response.cancel_reason, reason);

        for key in ["b", "c"] {
            let put = put_request(key, "v");
            let _: pb::PutResponse =
                call_with_token(&client, &root_token, "/etcdserverpb.KV/Put", &put).await.ok();
        }
        let event_response = next_watch_response(&mut stream).await;
        assert_eq!(
            (event_response.watch_id, event_response.events.len()),
            (1, 1),
            "{event_response:?}"
        );
        assert_eq!(event_response.events[0].kv.as_ref().expect("a key-value pair").key, "c");
    });
}

#[test]
fn password_change_and_user_deletion_close_streams() {
    let member = start_auth_member("auth-revoked-user");
    run(async {
        let client = GrpcClient::connect(&member.address).await;
        let AuthTokens { root_token, user_token: bob_token } = create_bob(&client).await;
        let mut watch = open_watch(&client, &bob_token, "b").await;
        let mut root_watch = open_watch(&client, &root_token, "b").await;

        let change_password = pb::AuthUserChangePasswordRequest {
            name: "bob".into(),
            password: "bob's".into(),
            ..Default::default()
        };
        call_auth(&client, &root_token, "UserChangePassword", &change_password).await;
        assert_eq!(with_timeout(watch.wait_for_status()).await, INVALID_AUTH_TOKEN.message);

        let bob_token = log_in(&client, "bob").await;
        let mut watch = open_watch(&client, &bob_token, "b").await;
        let mut keepalive = StreamingCall::open(&client, &bob_token, KEEP_ALIVE).await;
        keepalive.send(&pb::LeaseKeepAliveRequest { id: 77 }.encode_to_vec());
        with_timeout(keepalive.next()).await.expect("a response for the unknown lease");

        let delete_request = pb::AuthUserDeleteRequest { name: "bob".into() };
        call_auth(&client, &root_token, "UserDelete", &delete_request).await;
        assert_eq!(with_timeout(watch.wait_for_status()).await, INVALID_AUTH_TOKEN.message);
        assert_eq!(with_timeout(keepalive.wait_for_status()).await, INVALID_AUTH_TOKEN.message);

        let put = put_request("b", "v");
        let _: pb::PutResponse =
            call_with_token(&client, &root_token, "/etcdserverpb.KV/Put", &put).await.ok();
        assert_eq!(
            next_watch_response(&mut root_watch).await.events.len(),
            1,
            "root's watch continues"
        );
    });
}

#[test]
fn keepalive_stream_closes_when_user_loses_access_to_lease_key() {
    let member = start_auth_member("auth-revoked-lease");
    run(async {
        let client = GrpcClient::connect(&member.address).await;
        let AuthTokens { root_token, user_token: bob_token } = create_bob(&client).await;
        let grant_request = pb::LeaseGrantRequest { ttl: 600, id: 9 };
        let response =
            call_with_token(&client, &bob_token, "/etcdserverpb.Lease/LeaseGrant", &grant_request)
                .await;
        assert_eq!(response.code, 0);
        let leased_put = pb::PutRequest { lease: 9, ..put_request("b", "v") };
        let _: pb::PutResponse =
            call_with_token(&client, &bob_token, "/etcdserverpb.KV/Put", &leased_put).await.ok();

        let mut keepalive = StreamingCall::open(&client, &bob_token, KEEP_ALIVE).await;
        keepalive.send(&pb::LeaseKeepAliveRequest { id: 9 }.encode_to_vec());
        let message = with_timeout(keepalive.next()).await.expect("the lease is renewed");
        let renewal = pb::LeaseKeepAliveResponse::decode(message).expect("a response");
        assert_eq!(renewal.ttl, 600);

        revoke_role_b(&client, &root_token).await;
        keepalive.send(&pb::LeaseKeepAliveRequest { id: 9 }.encode_to_vec());
        assert_eq!(with_timeout(keepalive.wait_for_status()).await, PERMISSION_DENIED.message);
    });
}

#[test]
fn auth_enable_closes_unauthenticated_streams() {
    let member = start_auth_member("auth-revoked-enable");
    run(async {
        let client = GrpcClient::connect(&member.address).await;
        let mut watch = open_watch(&client, "", "b").await;
        let mut keepalive = StreamingCall::open(&client, "", KEEP_ALIVE).await;
        keepalive.send(&pb::LeaseKeepAliveRequest { id: 77 }.encode_to_vec());
        with_timeout(keepalive.next()).await.expect("a response");

        let root_token = enable_auth(&client).await;
        assert_eq!(with_timeout(watch.wait_for_status()).await, USER_EMPTY.message);
        assert_eq!(with_timeout(keepalive.wait_for_status()).await, USER_EMPTY.message);

        // Once authentication is disabled again, no token is needed.
        call_auth(&client, &root_token, "AuthDisable", &pb::AuthDisableRequest {}).await;
        let put = put_request("b", "v");
        let _: pb::PutResponse =
            call_with_token(&client, "", "/etcdserverpb.KV/Put", &put).await.ok();
    });
}

#[test]
fn auth_enable_rechecks_watchers_created_while_disabled() {
    let member = start_auth_member("auth-revoked-pause");
    run(async {
        let client = GrpcClient::connect(&member.address).await;
        let AuthTokens { root_token, user_token: bob_token } = create_bob(&client).await;
        let mut stream = open_watch(&client, &bob_token, "b").await;

        call_auth(&client, &root_token, "AuthDisable", &pb::AuthDisableRequest {}).await;
        add_watcher(&mut stream, "secret").await;
        call_auth(&client, "", "AuthEnable", &pb::AuthEnableRequest {}).await;

        let root_token = log_in(&client, "root").await;
        let put = put_request("secret", "v");
        let _: pb::PutResponse =
            call_with_token(&client, &root_token, "/etcdserverpb.KV/Put", &put).await.ok();
        let cancel_response = next_watch_response(&mut stream).await;
        assert!(cancel_response.canceled && cancel_response.watch_id == 1, "{cancel_response:?}");
    });
}

#[test]
fn lagging_member_rejects_changes_with_outdated_root_token() {
    let member = start_auth_member("auth-revoked-lag");
    let lagging_server = FakeServer::start_default();

    run(async {
        let client = GrpcClient::connect(&member.address).await;
        let root_token = enable_auth(&client).await;
        let old_auth = member.auth();
        let name = "root".into();
        let password = "new".into();
        let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        call_auth(&client, &root_token, "UserChangePassword", &request).await;

        let client = GrpcClient::connect(&lagging_server.address()).await;
        let state = &lagging_server.member.state;
        state.tokens.lock().insert("old".into(), "root".into());
        let methods =
            ["Auth/UserChangePassword", "Cluster/MemberRemove", "KV/Compact", "Lease/LeaseRevoke"];
        for method in methods {
            *state.auth.lock() = old_auth.clone();
            *state.committed_auth.lock() = Some(member.auth());
            let response =
                send_with_token(&client, "old", &format!("/etcdserverpb.{method}"), Vec::new())
                    .await;
            assert_eq!(response.text, INVALID_AUTH_TOKEN.message, "{method}");
        }
    });
}

/// `AuthEnable` is committed, but the member has not applied it yet.
#[test]
fn lagging_member_rejects_anonymous_changes_once_auth_is_enabled() {
    let member = start_auth_member("auth-enable-lag");
    let lagging_server = FakeServer::start_default();

    run(async {
        let old_auth = member.auth();
        enable_auth(&GrpcClient::connect(&member.address).await).await;

        let client = GrpcClient::connect(&lagging_server.address()).await;
        let state = &lagging_server.member.state;
        for method in ["Cluster/MemberRemove", "Maintenance/Alarm", "KV/Compact"] {
            *state.auth.lock() = old_auth.clone();
            *state.committed_auth.lock() = Some(member.auth());
            let path = format!("/etcdserverpb.{method}");
            let response = client.call(&path, &pb::AlarmRequest::default()).await;
            assert_eq!(response.text, mainstay_grpc::errors::USER_EMPTY.message, "{method}");
        }
    });
}

/// `AuthEnable` is committed, but the member has not applied it yet.
#[test]
fn lagging_member_rejects_anonymous_linearizable_reads_once_auth_is_enabled() {
    let member = start_auth_member("auth-enable-reads");
    let lagging_server = FakeServer::start_default();

    run(async {
        let old_auth = member.auth();
        enable_auth(&GrpcClient::connect(&member.address).await).await;
        let client = GrpcClient::connect(&lagging_server.address()).await;
        let state = &lagging_server.member.state;
        let reset_to_old_auth = || {
            *state.auth.lock() = old_auth.clone();
            *state.committed_auth.lock() = Some(member.auth());
        };

        reset_to_old_auth();
        let ttl_request = pb::LeaseTimeToLiveRequest { id: 1, keys: true };
        let response = client.call("/etcdserverpb.Lease/LeaseTimeToLive", &ttl_request).await;
        assert_eq!(response.text, mainstay_grpc::errors::USER_EMPTY.message);

        reset_to_old_auth();
        let list_request = pb::MemberListRequest { linearizable: true };
        let response = client.call("/etcdserverpb.Cluster/MemberList", &list_request).await;
        assert_eq!(response.text, mainstay_grpc::errors::USER_EMPTY.message);
    });
}

#[test]
fn missing_lease_does_not_block_keepalive_stream_after_auth_change() {
    let member = start_auth_member("auth-gone-lease");
    let lagging_server = FakeServer::start_default();

    run(async {
        create_bob(&GrpcClient::connect(&member.address).await).await;
        let client = GrpcClient::connect(&lagging_server.address()).await;
        let state = &lagging_server.member.state;
        *state.auth.lock() = member.auth();
        state.tokens.lock().insert("token".into(), "bob".into());

        let mut keepalive = StreamingCall::open(&client, "token", KEEP_ALIVE).await;
        keepalive.send(&pb::LeaseKeepAliveRequest { id: 2 }.encode_to_vec());
        with_timeout(keepalive.next()).await.expect("a response");

        state.reads_hang.store(true, Ordering::SeqCst);
        state.auth_changes.send_modify(|changes| *changes += 1);
        keepalive.send(&pb::LeaseKeepAliveRequest { id: 4 }.encode_to_vec());
        with_timeout(keepalive.next()).await.expect("a response while the applier is stalled");
    });
}

#[test]
fn keepalive_stream_survives_auth_change_during_permission_check() {
    let member = start_auth_member("auth-raced-renewal");
    let fake_server = FakeServer::start_default();

    run(async {
        let client = GrpcClient::connect(&member.address).await;
        let root_token = create_bob(&client).await.root_token;
        let state = &fake_server.member.state;
        *state.auth.lock() = member.auth();
        add_user(&client, &root_token, "other").await;
        *state.auth_after_lease_check.lock() = Some(member.auth());
        state.tokens.lock().insert("token".into(), "bob".into());

        let client = GrpcClient::connect(&fake_server.address()).await;
        let mut keepalive = StreamingCall::open(&client, "token", KEEP_ALIVE).await;
        keepalive.send(&pb::LeaseKeepAliveRequest { id: 5 }.encode_to_vec());
        with_timeout(keepalive.next()).await.expect("a response");
        assert!(state.auth_after_lease_check.lock().is_none(), "the users have changed");
    });
}

#[test]
fn lagging_member_renews_lease_for_token_with_newer_auth_revision() {
    let member = start_auth_member("auth-newer-renewal");
    let lagging_server = FakeServer::start_default();

    run(async {
        create_bob(&GrpcClient::connect(&member.address).await).await;
        let state = &lagging_server.member.state;
        *state.auth.lock() = member.auth();
        state.tokens.lock().insert("newer".into(), "bob".into());

        let client = GrpcClient::connect(&lagging_server.address()).await;
        let mut keepalive = StreamingCall::open(&client, "newer", KEEP_ALIVE).await;
        keepalive.send(&pb::LeaseKeepAliveRequest { id: 4 }.encode_to_vec());
        with_timeout(keepalive.next()).await.expect("a response");
    });
}

#[test]
fn lagging_member_serves_reads_for_valid_users() {
    let member = start_auth_member("auth-lag-valid");
    let lagging_server = FakeServer::start_default();

    run(async {
        let client = GrpcClient::connect(&member.address).await;
        let disabled_auth = member.auth();
        let root_token = enable_auth(&client).await;
        let auth_without_eve = member.auth();
        let add_request = pb::AuthUserAddRequest {
            name: "eve".into(),
            password: "x".into(),
            ..Default::default()
        };
        call_auth(&client, &root_token, "UserAdd", &add_request).await;
        let grant_request =
            pb::AuthUserGrantRoleRequest { user: "eve".into(), role: "root".into() };
        call_auth(&client, &root_token, "UserGrantRole", &grant_request).await;

        let client = GrpcClient::connect(&lagging_server.address()).await;
        let state = &lagging_server.member.state;
        let range = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let ttl_request = pb::LeaseTimeToLiveRequest { id: 1, keys: true }.encode_to_vec();
        let calls = [
            ("KV/Range", range.encode_to_vec()),
            ("Lease/LeaseTimeToLive", ttl_request),
            ("Maintenance/Alarm", Vec::new()),
        ];

        for (applied_auth, token, user) in [
            (&disabled_auth, "t.99999", "root"),
            (&disabled_auth, "ahead", "root"),
            (&auth_without_eve, "t", "root"),
            (&auth_without_eve, "ahead", "eve"),
        ] {
            state.tokens.lock().insert(token.into(), user.into());
            for (method, request) in calls.clone() {
                *state.auth.lock() = applied_auth.clone();
                *state.committed_auth.lock() = Some(member.auth());
                let response =
                    send_with_token(&client, token, &format!("/etcdserverpb.{method}"), request)
                        .await;
                assert_eq!(response.text, "", "{method} {token}");
            }
        }

        *state.auth.lock() = disabled_auth;
        state.reads_hang.store(true, Ordering::SeqCst);
        let serializable_range = pb::RangeRequest { serializable: true, ..range }.encode_to_vec();
        let response = with_timeout(send_with_token(
            &client,
            "t.99999",
            "/etcdserverpb.KV/Range",
            serializable_range,
        ))
        .await;
        assert_eq!(response.text, "", "a token from before a restore needs no quorum");
    });
}

#[test]
fn outdated_token_is_rejected_before_large_request_is_fully_received() {
    let member = start_auth_member("auth-outdated-large");
    run(async {
        enable_auth(&GrpcClient::connect(&member.address).await).await;
        let client = GrpcClient::connect(&member.address).await;
        let mut calls = tokio::task::JoinSet::new();
        for _ in 0..8 {
            let mut call = StreamingCall::open(&client, "old.1", "/etcdserverpb.KV/Put").await;
            let partial_message = grpc_frame(&vec![0; 1 << 20]).slice(..1 << 19);
            let _ = call.request_stream.send_data(partial_message, false);
            calls.spawn(async move {
                // Keep the request stream open, so that the message stays incomplete.
                let StreamingCall {
                    request_stream: _request_stream,
                    response: ResponseState::Pending(response),
                    ..
                } = call
                else {
                    unreachable!("nothing was read")
                };
                read_response(response).await
            });
        }

        let first_response =
            with_timeout(calls.join_next()).await.expect("a call").expect("no panic");
        first_response.assert_status(INVALID_AUTH_TOKEN.code, INVALID_AUTH_TOKEN.message);
    });
}

/// The token may come from a login that the member has yet to apply, so it may well be valid.
#[test]
fn lagging_member_times_out_instead_of_rejecting_unknown_token() {
    let member = start_auth_member("auth-lag-login");
    let lagging_server = FakeServer::start_default();

    run(async {
        enable_auth(&GrpcClient::connect(&member.address).await).await;
        let client = GrpcClient::connect(&lagging_server.address()).await;
        let state = &lagging_server.member.state;
        *state.auth.lock() = member.auth();

        let range_path = "/etcdserverpb.KV/Range";
        let timeout = mainstay_grpc::errors::TIMEOUT;
        for (is_lagging, path, error) in [
            (false, range_path, INVALID_AUTH_TOKEN),
            (true, range_path, timeout),
            (true, WATCH, timeout),
        ] {
            state.reads_hang.store(is_lagging, Ordering::SeqCst);
            let call = send_with_token(&client, "t.99999", path, Vec::new());
            with_timeout(lagging_server.member.with_short_timeout(call))
                .await
                .assert_status(error.code, error.message);
        }
    });
}

#[test]
fn large_requests_wait_until_lagging_member_applies_login() {
    let member = start_auth_member("auth-lag-large");
    let lagging_server = FakeServer::start_default();

    run(async {
        enable_auth(&GrpcClient::connect(&member.address).await).await;
        let client = GrpcClient::connect(&lagging_server.address()).await;
        let state = &lagging_server.member.state;
        *state.auth.lock() = member.auth();
        state.reads_hang.store(true, Ordering::SeqCst);

        let key = vec![1; 1 << 20].into();
        let range = pb::RangeRequest { key, serializable: true, ..Default::default() };
        let path = "/etcdserverpb.KV/Range";
        let send_range = || send_with_token(&client, "t.99999", path, range.encode_to_vec());
        let apply_login = async {
            wait_until(|| lagging_server.member.hung_handlers() > 0).await;
            state.tokens.lock().insert("t.99999".into(), "root".into());
        };

        let calls = async { tokio::join!(send_range(), send_range(), send_range(), apply_login) };
        let (first, second, third, ()) = with_timeout(calls).await;
        assert_eq!([first.text, second.text, third.text], ["", "", ""]);
    });
}

/// The changes happen after the token was checked, but before the request is authorized.
#[test]
fn caller_loses_access_after_password_change_but_not_after_unrelated_role_change() {
    let member = start_auth_member("auth-racing-change");
    let fake_server = FakeServer::start_default();

    run(async {
        let client = GrpcClient::connect(&member.address).await;
        let state = &fake_server.member.state;
        let root_token = enable_auth(&client).await;
        *state.auth.lock() = member.auth();
        state.tokens.lock().insert("t".into(), "root".into());
        let caller =
            crate::authz::caller::identify_by_token(&fake_server.member, "t").expect("valid");
        let may_read = || {
            *state.auth.lock() = member.auth();
            crate::authz::authorize_now(&fake_server.member, &caller, range_all_request()).is_ok()
        };

        call_auth(
            &client,
            &root_token,
            "RoleAdd",
            &pb::AuthRoleAddRequest { name: "other".into() },
        )
        .await;
        assert!(may_read());

        let name = "root".into();
        let password = "another".into();
        let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        call_auth(&client, &root_token, "UserChangePassword", &request).await;
        assert!(!may_read());
    });
}

#[test]
fn lease_renewal_does_not_wait_for_applier_after_unrelated_role_change() {
    let member = start_auth_member("auth-racing-renewal");
    let fake_server = FakeServer::start_default();

    run(async {
        let client = GrpcClient::connect(&member.address).await;
        let state = &fake_server.member.state;
        let root_token = create_bob(&client).await.root_token;
        *state.auth.lock() = member.auth();
        state.tokens.lock().insert("t".into(), "bob".into());
        let caller =
            crate::authz::caller::identify_by_token(&fake_server.member, "t").expect("valid");
        *state.read_error.lock() = Some(mainstay_grpc::errors::TIMEOUT.status());
        let may_renew = async |id| {
            *state.auth.lock() = member.auth();
            let request = pb::LeaseKeepAliveRequest { id };
            let keys = async { Ok(vec!["b".into()]) };
            crate::authz::authorize_renewal_with_leader_fallback(
                &fake_server.member,
                &caller,
                request,
                keys,
            )
            .await
            .is_ok()
        };

        call_auth(
            &client,
            &root_token,
            "RoleAdd",
            &pb::AuthRoleAddRequest { name: "other".into() },
        )
        .await;
        assert_eq!(
            [may_renew(2).await, may_renew(11).await],
            [true, true],
            "unknown and known lease"
        );

        revoke_role_b(&client, &root_token).await;
        assert_eq!([may_renew(2).await, may_renew(11).await], [false, false]);
    });
}
