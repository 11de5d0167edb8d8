//! Tests that authorization is correct on a member that has not applied the latest auth changes
//! yet, and when users or roles change during a check.

use std::sync::Arc;

use aws_lc_rs::hmac;
use futures_util::FutureExt as _;
use mainstay_credentials::{JwtProvider, TokenKind, wall_clock};
use mainstay_grpc::errors::{self, INVALID_AUTH_TOKEN, USER_EMPTY};
use mainstay_member_runtime::PeerCallResponse;
use mainstay_types::base64;
use serde_json::json;

use super::revoked::{KEEP_ALIVE, WATCH, create_bob, revoke_role_b};
use super::*;
use crate::authz::{self, caller::identify_by_token};
use crate::tests::client::{range_all_request, run, wait_until};
use crate::tests::member::{LEASE_TTL, Setup, TestMember};
use crate::tests::network::Delivery;

const RANGE: &str = "/etcdserverpb.KV/Range";
const TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";
const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";
const JWT_SECRET: &[u8] = b"the secret that signs the tokens of these tests";
/// A simple token whose login entry is far beyond the end of the log.
const FUTURE_TOKEN: &str = "t.99999";

fn jwt_setup() -> Setup {
    let path = mainstay_testing::temp_path("jwt-secret");
    std::fs::write(&path, JWT_SECRET).expect("written");
    let flag = format!("jwt,sign-method=HS256,priv-key={}", path.display());
    let Ok((TokenKind::Jwt(options), _)) = TokenKind::parse(&flag, |_| None) else {
        panic!("{flag} is invalid");
    };

    let jwt = JwtProvider::load(options).expect("the secret is loaded");
    std::fs::remove_file(&path).expect("removed");
    Setup { jwt: Some(Arc::new(jwt)), ..Setup::default() }
}

/// Signs a JWT as upstream etcd does, without binding it to the user's password.
fn sign_upstream_jwt(user: &str, auth_revision: u64) -> String {
    let header = json!({ "alg": "HS256", "typ": "JWT" });
    let expiry = wall_clock().as_secs() + 3600;
    let claims = json!({ "username": user, "revision": auth_revision, "exp": expiry });
    let payload =
        [header, claims].map(|part| base64::encode_url(part.to_string().as_bytes())).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, JWT_SECRET), payload.as_bytes());
    format!("{payload}.{}", base64::encode_url(signature.as_ref()))
}

/// Gives root a new password hash, which invalidates its tokens. [`log_in`] still works.
async fn change_root_password(client: &GrpcClient, root_token: &str) {
    let request = pb::AuthUserChangePasswordRequest {
        name: "root".into(),
        password: "root's".into(),
        ..Default::default()
    };
    call_auth(client, root_token, "UserChangePassword", &request).await;
}

async fn add_unrelated_role(client: &GrpcClient, root_token: &str) {
    let request = pb::AuthRoleAddRequest { name: "other".into() };
    call_auth(client, root_token, "RoleAdd", &request).await;
}

/// Disables authentication, and enables it again while `follower` lags. Returns root's new token.
async fn reenable_auth_without(follower: &TestMember, leader_client: &GrpcClient) -> String {
    let root_token = log_in(leader_client, "root").await;
    call_auth(leader_client, &root_token, "AuthDisable", &pb::AuthDisableRequest {}).await;
    follower.start_lagging().await;

    call_auth(leader_client, "", "AuthEnable", &pb::AuthEnableRequest {}).await;
    let root_token = log_in(leader_client, "root").await;
    assert!(!follower.local.auth_enabled(), "the follower lags");
    root_token
}

/// Prepares the leader's response to a forwarded `LeaseTimeToLive` request.
fn queue_lease_times(leader: &TestMember) {
    let times = PeerCallResponse::LeaseTimes { ttl: 42, granted: 60, keys: vec!["k".into()] };
    leader.link().queue_response(Ok(times));
}

async fn renew(keepalive: &mut StreamingCall, id: i64) -> i64 {
    keepalive.send(&pb::LeaseKeepAliveRequest { id }.encode_to_vec());
    let message = keepalive.next().await.expect("the stream stays open");
    pb::LeaseKeepAliveResponse::decode(message).expect("a response").ttl
}

#[test]
fn lagging_member_rejects_changes_with_outdated_root_token() {
    let [leader, follower, _other_follower] = TestMember::start_cluster();
    run(async {
        let leader_client = GrpcClient::connect(&leader.address()).await;
        let client = GrpcClient::connect(&follower.address()).await;
        enable_auth(&leader_client).await;

        for method in
            ["Auth/UserChangePassword", "Cluster/MemberRemove", "KV/Compact", "Lease/LeaseRevoke"]
        {
            let token = log_in(&leader_client, "root").await;
            follower.start_lagging().await;
            change_root_password(&leader_client, &token).await;
            assert!(follower.local.token_owner(&token).is_some(), "the follower lags");

            let path = format!("/etcdserverpb.{method}");
            let response = send_with_token(&client, &token, &path, Vec::new()).await;
            assert_eq!(response.text, INVALID_AUTH_TOKEN.message, "{method}");
        }
    });
}

#[test]
fn lagging_member_rejects_anonymous_changes_once_auth_is_enabled() {
    let [leader, follower, _other_follower] = TestMember::start_cluster();
    run(async {
        let leader_client = GrpcClient::connect(&leader.address()).await;
        let client = GrpcClient::connect(&follower.address()).await;
        enable_auth(&leader_client).await;

        for method in ["Cluster/MemberRemove", "Maintenance/Alarm", "KV/Compact"] {
            reenable_auth_without(&follower, &leader_client).await;
            let path = format!("/etcdserverpb.{method}");
            let response = send_with_token(&client, "", &path, Vec::new()).await;
            assert_eq!(response.text, USER_EMPTY.message, "{method}");
        }
    });
}

#[test]
fn lagging_member_rejects_anonymous_linearizable_reads_once_auth_is_enabled() {
    let [leader, follower, _other_follower] = TestMember::start_cluster();
    run(async {
        let leader_client = GrpcClient::connect(&leader.address()).await;
        let client = GrpcClient::connect(&follower.address()).await;

        follower.start_lagging().await;
        enable_auth(&leader_client).await;
        queue_lease_times(&leader);
        let ttl_request = pb::LeaseTimeToLiveRequest { id: 1, keys: true };
        assert_eq!(client.call(TIME_TO_LIVE, &ttl_request).await.text, USER_EMPTY.message);

        reenable_auth_without(&follower, &leader_client).await;
        let list_request = pb::MemberListRequest { linearizable: true };
        let response = client.call("/etcdserverpb.Cluster/MemberList", &list_request).await;
        assert_eq!(response.text, USER_EMPTY.message);
    });
}

#[test]
fn missing_lease_does_not_block_keepalive_stream_after_auth_change() {
    let [leader, follower] = TestMember::start_cluster();
    run(async {
        let leader_client = GrpcClient::connect(&leader.address()).await;
        let client = GrpcClient::connect(&follower.address()).await;
        leader.grant_lease(4, "b").await;
        let AuthTokens { root_token, user_token } = create_bob(&leader_client).await;
        follower.catch_up().await;

        for response in [
            PeerCallResponse::LeaseTimes { ttl: -1, granted: 0, keys: Vec::new() },
            PeerCallResponse::LeaseRenewed(0),
            PeerCallResponse::LeaseRenewed(LEASE_TTL),
        ] {
            leader.link().queue_response(Ok(response));
        }
        let mut keepalive = open_with_token(&client, &user_token, KEEP_ALIVE).await;
        assert_eq!(renew(&mut keepalive, 2).await, 0);

        follower.link().drops_reads = true;
        let mut auth_changes = follower.local.auth_changes();
        add_unrelated_role(&leader_client, &root_token).await;
        auth_changes.changed().await.expect("the follower runs");
        assert_eq!(renew(&mut keepalive, 4).await, LEASE_TTL);
    });
}

/// A failed check would close the stream.
#[test]
fn lease_renewal_survives_auth_change_during_permission_check() {
    let member = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&member.address()).await;
        let AuthTokens { root_token, user_token } = create_bob(&client).await;
        let caller = identify_by_token(&member.local, &user_token).expect("valid");

        // The keys of an unknown lease are checked on the read pool.
        let stall = member.stall_read_pool();
        let mut check = Box::pin(authz::authorize_lease_renewal(&member.local, &caller, 5));
        assert!(check.as_mut().now_or_never().is_none(), "the check has started");
        add_user(&client, &root_token, "other").await;
        drop(stall);

        let renewal = check.await.expect("the check is repeated");
        assert_eq!(renewal.identity().revision, member.local.auth().revision());
    });
}

#[test]
fn lagging_member_renews_lease_for_token_with_newer_auth_revision() {
    let member = jwt_setup().start();
    run(async {
        let client = GrpcClient::connect(&member.address()).await;
        member.grant_lease(4, "b").await;
        create_bob(&client).await;

        let token = sign_upstream_jwt("bob", member.local.auth().revision() + 1);
        let mut keepalive = open_with_token(&client, &token, KEEP_ALIVE).await;
        assert_eq!(renew(&mut keepalive, 4).await, LEASE_TTL);
    });
}

#[test]
fn lagging_member_serves_reads_for_valid_users() {
    let calls = [
        (RANGE, range_all_request().encode_to_vec()),
        (TIME_TO_LIVE, pb::LeaseTimeToLiveRequest { id: 1, keys: true }.encode_to_vec()),
        (ALARM, Vec::new()),
    ];

    for uses_jwt in [false, true] {
        let setups = [(); 3].map(|()| if uses_jwt { jwt_setup() } else { Setup::default() });
        let [leader, follower, _other_follower] = TestMember::start_cluster_with(setups);
        run(async {
            let leader_client = GrpcClient::connect(&leader.address()).await;
            let client = GrpcClient::connect(&follower.address()).await;
            enable_auth(&leader_client).await;

            for (index, (path, request)) in calls.iter().enumerate() {
                let assert_served = async |token: &str| {
                    queue_lease_times(&leader);
                    let response = send_with_token(&client, token, path, request.clone()).await;
                    assert_eq!(response.text, "", "{path} {token}");
                };
                let root_token = reenable_auth_without(&follower, &leader_client).await;
                assert_served(&root_token).await;

                follower.start_lagging().await;
                let new_user = format!("user{index}");
                add_user(&leader_client, &root_token, &new_user).await;
                grant_role(&leader_client, &root_token, &new_user, "root").await;
                // A simple token stays valid after these changes, whereas a JWT must be newer.
                let token =
                    if uses_jwt { log_in(&leader_client, &new_user).await } else { root_token };
                assert_served(&token).await;
            }
        });
    }
}

#[test]
fn serializable_read_with_token_from_before_restore_needs_no_quorum() {
    let [_leader, follower] = TestMember::start_cluster();
    let server = follower.serve_with_short_timeouts();
    follower.link().drops_reads = true;

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let range = pb::RangeRequest { serializable: true, ..range_all_request() };
        let _: pb::RangeResponse = call_with_token(&client, FUTURE_TOKEN, RANGE, &range).await.ok();
    });
}

/// The token may come from a login that the member has yet to apply, so it may well be valid.
#[test]
fn lagging_member_times_out_instead_of_rejecting_unknown_token() {
    let [_leader, follower] = TestMember::start_cluster();
    let impatient_server = follower.serve_with_short_timeouts();

    run(async {
        let client = GrpcClient::connect(&follower.address()).await;
        enable_auth(&client).await;
        let response = send_with_token(&client, FUTURE_TOKEN, RANGE, Vec::new()).await;
        response.assert_status(INVALID_AUTH_TOKEN.code, INVALID_AUTH_TOKEN.message);

        follower.link().drops_reads = true;
        let client = GrpcClient::connect(&impatient_server.address()).await;
        let mut stream = open_with_token(&client, FUTURE_TOKEN, WATCH).await;
        let create = pb::WatchCreateRequest { key: "key".into(), ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        stream.send(&pb::WatchRequest { request_union }.encode_to_vec());
        for _ in 0..2 {
            let response = send_with_token(&client, FUTURE_TOKEN, RANGE, Vec::new()).await;
            response.assert_status(errors::TIMEOUT.code, errors::TIMEOUT.message);
        }

        // The stream has outlasted two timeouts, and is judged once the member has caught up.
        follower.link().drops_reads = false;
        let message = stream.next().await.expect("the stream is still open");
        let response = pb::WatchResponse::decode(message).expect("a response");
        assert!(response.canceled, "{response:?}");
    });
}

#[test]
fn large_requests_wait_until_lagging_member_applies_login() {
    let [leader, follower, _other_follower] = TestMember::start_cluster();
    run(async {
        let leader_client = GrpcClient::connect(&leader.address()).await;
        enable_auth(&leader_client).await;
        follower.catch_up().await;
        follower.link().set_delivery(Delivery::Paused);
        follower.link().drops_reads = true;
        let token = log_in(&leader_client, "root").await;

        let client = GrpcClient::connect(&follower.address()).await;
        let key = vec![1; 1 << 20].into();
        let range = pb::RangeRequest { key, serializable: true, ..Default::default() };
        let send_range = || call_with_token(&client, &token, RANGE, &range);
        let apply_login = async {
            wait_until(|| follower.link().dropped_reads > 0).await;
            follower.link().set_delivery(Delivery::Immediate);
        };

        let (first, second, third, ()) =
            tokio::join!(send_range(), send_range(), send_range(), apply_login);
        assert_eq!([first.text, second.text, third.text], ["", "", ""]);
    });
}

/// The changes happen after the token was checked, but before the request is authorized.
#[test]
fn caller_loses_access_after_password_change_but_not_after_unrelated_role_change() {
    let member = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&member.address()).await;
        let root_token = enable_auth(&client).await;
        let caller = identify_by_token(&member.local, &root_token).expect("valid");
        let may_read = || authz::authorize_now(&member.local, &caller, range_all_request()).is_ok();

        add_unrelated_role(&client, &root_token).await;
        assert!(may_read());

        change_root_password(&client, &root_token).await;
        assert!(!may_read());
    });
}

#[test]
fn lease_renewal_does_not_wait_for_applier_after_unrelated_role_change() {
    let [leader, follower] = TestMember::start_cluster();
    run(async {
        let client = GrpcClient::connect(&leader.address()).await;
        leader.grant_lease(11, "b").await;
        let AuthTokens { root_token, user_token } = create_bob(&client).await;
        let caller = identify_by_token(&leader.local, &user_token).expect("valid");
        let check_renewal = |id| {
            let request = pb::LeaseKeepAliveRequest { id };
            let keys = async { Ok(vec!["b".into()]) };
            authz::authorize_renewal_with_leader_fallback(&leader.local, &caller, request, keys)
        };
        let may_renew_immediately = |id| {
            // No read barrier can complete without the follower.
            follower.link().set_delivery(Delivery::Paused);
            let result = check_renewal(id).now_or_never();
            follower.link().set_delivery(Delivery::Immediate);
            matches!(result, Some(Ok(_)))
        };

        add_unrelated_role(&client, &root_token).await;
        assert_eq!([2, 11].map(may_renew_immediately), [true, true], "unknown and known lease");

        revoke_role_b(&client, &root_token).await;
        assert_eq!([2, 11].map(may_renew_immediately), [false, false]);
        let error = check_renewal(11).await.err();
        assert_eq!(error, Some(mainstay_grpc::errors::PERMISSION_DENIED.status()));
    });
}

/// An outdated token of upstream etcd may have been issued for an earlier password.
#[test]
fn outdated_upstream_jwt_renews_leases_only_on_stream_opened_while_it_was_current() {
    let member = jwt_setup().start();
    run(async {
        let client = GrpcClient::connect(&member.address()).await;
        member.grant_lease(4, "b").await;
        let AuthTokens { root_token, .. } = create_bob(&client).await;
        let token = sign_upstream_jwt("bob", member.local.auth().revision());
        let mut old_stream = open_with_token(&client, &token, KEEP_ALIVE).await;
        assert_eq!(renew(&mut old_stream, 4).await, LEASE_TTL);

        add_unrelated_role(&client, &root_token).await;
        assert_eq!(renew(&mut old_stream, 4).await, LEASE_TTL);

        let mut new_stream = open_with_token(&client, &token, KEEP_ALIVE).await;
        new_stream.send(&pb::LeaseKeepAliveRequest { id: 4 }.encode_to_vec());
        assert_eq!(new_stream.next().await, None);
    });
}
