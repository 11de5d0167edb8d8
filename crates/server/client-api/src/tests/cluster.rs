//! Tests for calls that involve other members: membership changes, requests forwarded to the
//! leader, leadership transfer, downgrades and upgrades.

use bytes::Bytes;
use mainstay_grpc::Code;
use mainstay_grpc::errors::{self, EtcdError};
use mainstay_member_runtime::{PeerCall, PeerCallError, PeerCallResponse, RuntimeOptions};
use mainstay_membership::ClusterDowngrade;
use mainstay_proto::{Message as _, etcdserverpb as pb, mainstaypb};
use mainstay_types::{LeaseId, MemberId, Version};

use super::client::{GrpcClient, GrpcResponse, grpc_frame, http_get, run};
use super::member::{LEASE_TTL, MEMBER_ID, Setup, TestMember, TestServer, local_config};
use super::network::Delivery;

#[track_caller]
fn assert_error(response: &GrpcResponse, expected: EtcdError) {
    response.assert_status(expected.code, expected.message);
}

fn peer_error(status: u16, body: &str) -> Result<PeerCallResponse, PeerCallError> {
    Err(PeerCallError::Refused { status, body: body.to_owned() })
}

fn member_add_request(urls: &[&str], is_learner: bool) -> pb::MemberAddRequest {
    let peer_ur_ls = urls.iter().map(|url| (*url).to_owned()).collect();
    pb::MemberAddRequest { peer_ur_ls, is_learner }
}

const MEMBER_ADD: &str = "/etcdserverpb.Cluster/MemberAdd";
const MEMBER_REMOVE: &str = "/etcdserverpb.Cluster/MemberRemove";
const MEMBER_UPDATE: &str = "/etcdserverpb.Cluster/MemberUpdate";
const MEMBER_PROMOTE: &str = "/etcdserverpb.Cluster/MemberPromote";

#[test]
fn membership_changes_are_validated_and_applied() {
    let [leader, _follower] = TestMember::start_cluster();
    let server = TestServer::start(leader.local.clone().with_strict_reconfig(false));
    run(async {
        let client = GrpcClient::connect(&server.address()).await;

        let response = client
            .call(MEMBER_ADD, &member_add_request(&["http://b:1", " http://a:1"], false))
            .await;
        let reply: pb::MemberAddResponse = response.ok();
        let new_member = reply.member.expect("the member");
        assert_eq!(new_member.peer_ur_ls, ["http://a:1", "http://b:1"], "sorted");
        assert_eq!((new_member.name.as_str(), new_member.is_learner), ("", false));
        assert_eq!(reply.members.len(), 3);
        let header = reply.header.expect("a header");
        assert_eq!((header.revision, header.raft_term), (0, 2), "no revision in this service");

        // Another member already has these URLs.
        let response = client.call(MEMBER_ADD, &member_add_request(&["http://a:1"], true)).await;
        assert_error(&response, errors::PEER_URL_EXIST);

        let update_request =
            pb::MemberUpdateRequest { id: new_member.id, peer_ur_ls: vec!["not a URL".to_owned()] };
        assert_error(&client.call(MEMBER_UPDATE, &update_request).await, errors::MEMBER_BAD_URLS);
        let update_request =
            pb::MemberUpdateRequest { peer_ur_ls: vec!["HTTP://c:3".to_owned()], ..update_request };
        let reply: pb::MemberUpdateResponse =
            client.call(MEMBER_UPDATE, &update_request).await.ok();
        let updated_member = reply.members.iter().find(|member| member.id == new_member.id);
        assert_eq!(updated_member.expect("the member is listed").peer_ur_ls, ["HTTP://c:3"]);

        let remove_request = pb::MemberRemoveRequest { id: new_member.id };
        let reply: pb::MemberRemoveResponse =
            client.call(MEMBER_REMOVE, &remove_request).await.ok();
        assert_eq!(reply.members.len(), 2);
        assert_error(&client.call(MEMBER_REMOVE, &remove_request).await, errors::MEMBER_NOT_FOUND);
        assert_error(&client.call(MEMBER_UPDATE, &update_request).await, errors::MEMBER_NOT_FOUND);

        let response = client.call(MEMBER_ADD, &member_add_request(&["http://l:1"], true)).await;
        let reply: pb::MemberAddResponse = response.ok();
        assert!(reply.member.expect("the member").is_learner);
        let response = client.call(MEMBER_ADD, &member_add_request(&["http://l:2"], true)).await;
        assert_error(&response, errors::TOO_MANY_LEARNERS);
    });
}

#[test]
fn member_add_rejects_invalid_urls_before_health_check() {
    let [server, follower] = TestMember::start_cluster();
    drop(follower);

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        for urls in [&[][..], &["127.0.0.1:2380"], &["http://a:1/path"]] {
            assert_error(
                &client.call(MEMBER_ADD, &member_add_request(urls, false)).await,
                errors::MEMBER_BAD_URLS,
            );
        }
    });
}

#[test]
fn strict_reconfig_check_rejects_changes_that_endanger_quorum() {
    let [leader, _member_b, member_c] = TestMember::start_cluster();
    let unchecked_server = TestServer::start(leader.local.clone().with_strict_reconfig(false));
    drop(member_c);

    run(async {
        let client = GrpcClient::connect(&leader.address()).await;
        let add_request = member_add_request(&["http://d:1"], false);
        assert_error(&client.call(MEMBER_ADD, &add_request).await, errors::UNHEALTHY);
        let remove_request = |id| pb::MemberRemoveRequest { id };
        assert_error(&client.call(MEMBER_REMOVE, &remove_request(0xb)).await, errors::UNHEALTHY);

        // A disconnected member may be removed.
        let response = client.call(MEMBER_REMOVE, &remove_request(0xc)).await;
        let _: pb::MemberRemoveResponse = response.ok();
        let response = client.call(MEMBER_ADD, &add_request).await;
        let _: pb::MemberAddResponse = response.ok();

        // No further member may be added until the new one has started. This error has the
        // code `Unknown`.
        let response = client.call(MEMBER_ADD, &member_add_request(&["http://e:1"], false)).await;
        assert_eq!(response.code, Some(Code::Unknown as u8));
        assert_error(&response, errors::MEMBER_NOT_ENOUGH_STARTED);

        let client = GrpcClient::connect(&unchecked_server.address()).await;
        let response = client.call(MEMBER_ADD, &member_add_request(&["http://e:1"], false)).await;
        let _: pb::MemberAddResponse = response.ok();
    });
}

#[test]
fn member_promote_requires_learner_in_sync() {
    let [server, follower] = TestMember::start_cluster();

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let promote_request = |id| pb::MemberPromoteRequest { id };
        assert_error(
            &client.call(MEMBER_PROMOTE, &promote_request(0xd)).await,
            errors::MEMBER_NOT_FOUND,
        );

        server.add_learner(0xd).await;
        assert_error(
            &client.call(MEMBER_PROMOTE, &promote_request(0xd)).await,
            errors::LEARNER_NOT_READY,
        );

        // The leader confirms its quorum before it checks the learner.
        follower.link().set_delivery(Delivery::Paused);
        client.assert_write_waits(MEMBER_PROMOTE, &promote_request(0xd)).await;
        follower.link().set_delivery(Delivery::Immediate);

        let _learner = server.start_learner(0xd, local_config());
        server.wait_until_replicated().await;
        let reply: pb::MemberPromoteResponse =
            client.call(MEMBER_PROMOTE, &promote_request(0xd)).await.ok();
        server.wait_until_replicated().await;
        assert!(reply.members.iter().all(|member| !member.is_learner));
        assert_error(
            &client.call(MEMBER_PROMOTE, &promote_request(0xd)).await,
            errors::MEMBER_NOT_LEARNER,
        );
        for member in [&server, &follower] {
            assert_eq!(member.link().forwarded_calls, [], "the leader forwards nothing");
        }

        let stats = server.handle.stats();
        assert_eq!(stats.learners_promoted.get(), 1);
        let failures = stats.learners_not_promoted.get();
        let failures: Vec<(&str, u64)> =
            failures.iter().map(|(reason, count)| (reason.as_str(), *count)).collect();
        let expected = [
            (errors::LEARNER_NOT_READY.message, 1),
            ("membership: ID not found", 1),
            ("membership: can only promote a learner member", 1),
        ];
        assert_eq!(failures, expected);

        let metrics_text = http_get(&server.address(), "/metrics").await.body;
        let line = "etcd_server_learner_promote_failures{Reason=\"membership: ID not found\"} 1\n";
        assert!(metrics_text.contains(line), "{metrics_text}");
    });
}

#[test]
fn follower_forwards_member_promote_to_leader() {
    let [leader, server] = TestMember::start_cluster();
    let impatient_server = server.serve_with_short_timeouts();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let promote_request = pb::MemberPromoteRequest { id: 7 };

        // Errors that may be temporary are retried.
        leader.link().queue_response(Err(PeerCallError::Unreachable("away".into())));
        leader.link().queue_response(peer_error(500, r#"{"message":"Internal Server Error"}"#));
        leader.link().queue_response(Ok(PeerCallResponse::Promoted(Vec::new())));
        let mut request = client.request(MEMBER_PROMOTE);
        request.headers_mut().insert("token", "t.1".parse().expect("a header"));
        let message = grpc_frame(&promote_request.encode_to_vec());
        let _: pb::MemberPromoteResponse = client.send(request, message).await.ok();
        let expected_call = PeerCall::Promote { member: MemberId(7), token: Some("t.1".into()) };
        assert_eq!(leader.link().forwarded_calls, vec![expected_call; 3]);

        // Permanent errors are returned to the client.
        leader.link().queue_response(peer_error(404, "membership: ID not found"));
        assert_error(
            &client.call(MEMBER_PROMOTE, &promote_request).await,
            errors::MEMBER_NOT_FOUND,
        );
        leader
            .link()
            .queue_response(peer_error(412, "membership: can only promote a learner member"));
        assert_error(
            &client.call(MEMBER_PROMOTE, &promote_request).await,
            errors::MEMBER_NOT_LEARNER,
        );
        leader.link().queue_response(peer_error(412, errors::LEARNER_NOT_READY.message));
        assert_error(
            &client.call(MEMBER_PROMOTE, &promote_request).await,
            errors::LEARNER_NOT_READY,
        );

        // With no responses queued, the leader is unreachable.
        let client = GrpcClient::connect(&impatient_server.address()).await;
        let response = client.call(MEMBER_PROMOTE, &promote_request).await;
        assert_error(&response, errors::TIMEOUT);
    });
}

async fn renew_lease(client: &GrpcClient, id: i64) -> GrpcResponse {
    let body = grpc_frame(&pb::LeaseKeepAliveRequest { id }.encode_to_vec());
    client.send(client.request("/etcdserverpb.Lease/LeaseKeepAlive"), body).await
}

#[test]
fn follower_forwards_lease_keepalive_to_leader() {
    let [leader, server] = TestMember::start_cluster();
    let impatient_server = server.serve_with_short_timeouts();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let decode_ttl = |response: &GrpcResponse| response.ok::<pb::LeaseKeepAliveResponse>().ttl;

        leader.link().queue_response(peer_error(408, "waiting for node to catch up"));
        leader.link().queue_response(Ok(PeerCallResponse::LeaseRenewed(33)));
        assert_eq!(decode_ttl(&renew_lease(&client, 5).await), 33);
        let expected_call = PeerCall::LeaseRenew { lease: LeaseId(5) };
        assert_eq!(leader.link().forwarded_calls, vec![expected_call; 2]);

        leader.link().queue_response(Ok(PeerCallResponse::LeaseRenewed(0)));
        assert_eq!(decode_ttl(&renew_lease(&client, 5).await), 0);
        leader.link().queue_response(peer_error(404, "lease not found"));
        assert_eq!(decode_ttl(&renew_lease(&client, 5).await), 0);

        let client = GrpcClient::connect(&impatient_server.address()).await;
        let response = renew_lease(&client, 5).await;
        assert_error(&response, errors::TIMEOUT);
        server.lose_leader().await;
        let response = renew_lease(&client, 5).await;
        assert_error(&response, errors::NO_LEADER);
    });
}

#[test]
fn follower_forwards_lease_time_to_live_to_leader() {
    let [leader, server] = TestMember::start_cluster();
    let impatient_server = server.serve_with_short_timeouts();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let path = "/etcdserverpb.Lease/LeaseTimeToLive";
        let request = pb::LeaseTimeToLiveRequest { id: 5, keys: true };

        let keys = vec![Bytes::from_static(b"k")];
        leader.link().queue_response(Ok(PeerCallResponse::LeaseTimes {
            ttl: 8,
            granted: 60,
            keys: keys.clone(),
        }));
        let ttl_response: pb::LeaseTimeToLiveResponse = client.call(path, &request).await.ok();
        assert_eq!(
            (ttl_response.id, ttl_response.ttl, ttl_response.granted_ttl, ttl_response.keys),
            (5, 8, 60, keys)
        );
        assert!(ttl_response.header.is_some_and(|header| header.member_id == 0xb));

        for not_found_result in [
            Ok(PeerCallResponse::LeaseTimes { ttl: -1, granted: 0, keys: Vec::new() }),
            peer_error(404, "lease not found"),
        ] {
            leader.link().queue_response(not_found_result);
            let ttl_response: pb::LeaseTimeToLiveResponse = client.call(path, &request).await.ok();
            assert_eq!((ttl_response.id, ttl_response.ttl, ttl_response.granted_ttl), (5, -1, 0));
        }

        server.lose_leader().await;
        let client = GrpcClient::connect(&impatient_server.address()).await;
        let response = client.call(path, &request).await;
        assert_error(&response, errors::NO_LEADER);
    });
}

#[test]
fn lease_time_to_live_waits_for_applier_but_keepalive_does_not() {
    let [server, follower] = TestMember::start_cluster();

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let decode_ttl = |response: GrpcResponse| response.ok::<pb::LeaseKeepAliveResponse>().ttl;
        server.grant_lease(1, "k").await;
        // The first renewal confirms the leadership for half an election timeout.
        assert_eq!(decode_ttl(renew_lease(&client, 1).await), LEASE_TTL);

        follower.link().set_delivery(Delivery::Paused);
        assert_eq!(
            decode_ttl(renew_lease(&client, 1).await),
            LEASE_TTL,
            "renewing a known lease needs no read index"
        );

        let request = pb::LeaseTimeToLiveRequest { id: 1, keys: false };
        client.assert_read_waits("/etcdserverpb.Lease/LeaseTimeToLive", &request).await;

        follower.link().set_delivery(Delivery::Immediate);
        assert_eq!(decode_ttl(renew_lease(&client, 2).await), 0);
    });
}

#[test]
fn move_leader_requires_leader_and_voting_target() {
    let [server, follower] = TestMember::start_cluster();
    run(server.add_learner(0xd));
    // A member does not campaign until it has applied all membership changes.
    run(follower.catch_up());

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let path = "/etcdserverpb.Maintenance/MoveLeader";
        let move_request = |target_id| pb::MoveLeaderRequest { target_id };
        for invalid_id in [99, 0xd, 0] {
            assert_error(
                &client.call(path, &move_request(invalid_id)).await,
                errors::BAD_LEADER_TRANSFEREE,
            );
        }

        let get_leader = || server.handle.raft_status().leader;
        let reply: pb::MoveLeaderResponse = client.call(path, &move_request(MEMBER_ID)).await.ok();
        assert_eq!((reply.header, get_leader()), (None, MemberId(MEMBER_ID)));
        let _: pb::MoveLeaderResponse = client.call(path, &move_request(0xb)).await.ok();
        assert_eq!(get_leader(), MemberId(0xb));

        assert_error(&client.call(path, &move_request(0xb)).await, errors::NOT_LEADER);
    });
}

#[test]
fn downgrade_supports_validate_enable_and_cancel() {
    const VALIDATE: i32 = 0;
    const ENABLE: i32 = 1;
    const CANCEL: i32 = 2;

    let server = TestMember::start();
    // The leader does not lower the cluster version while a member is unreachable.
    run(server.add_learner(0xb));

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let path = "/etcdserverpb.Maintenance/Downgrade";
        let call_downgrade = async |action: i32, version: &str| {
            let request = pb::DowngradeRequest { action, version: version.to_owned() };
            client.call(path, &request).await
        };
        let decode_version =
            |response: GrpcResponse| response.ok::<pb::DowngradeResponse>().version;
        let get_downgrade = || server.handle.membership().downgrade().clone();

        for action in [VALIDATE, ENABLE] {
            assert_error(
                &call_downgrade(action, "3.x").await,
                errors::WRONG_DOWNGRADE_VERSION_FORMAT,
            );
            assert_error(
                &call_downgrade(action, "3.5").await,
                errors::INVALID_DOWNGRADE_TARGET_VERSION,
            );
        }
        // Canceling succeeds even if no downgrade is in progress.
        assert_eq!(decode_version(call_downgrade(CANCEL, "").await), "3.7");
        assert_eq!(decode_version(call_downgrade(VALIDATE, "3.6.5").await), "3.7");
        assert_eq!(get_downgrade(), ClusterDowngrade::default());

        assert_eq!(decode_version(call_downgrade(ENABLE, "3.6").await), "3.7");
        assert_eq!(get_downgrade(), ClusterDowngrade { target: "3.6.0".to_owned(), enabled: true });
        let response = client.call("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await;
        let info = response.ok::<pb::StatusResponse>().downgrade_info.expect("always set");
        assert_eq!((info.enabled, info.target_version.as_str()), (true, "3.6.0"));

        assert_error(&call_downgrade(VALIDATE, "3.6").await, errors::DOWNGRADE_IN_PROCESS);
        assert_error(&call_downgrade(ENABLE, "3.6").await, errors::DOWNGRADE_IN_PROCESS);

        assert_eq!(decode_version(call_downgrade(CANCEL, "").await), "3.7");
        assert_eq!(get_downgrade(), ClusterDowngrade::default());

        let response = call_downgrade(3, "").await;
        response.assert_status(Code::Unknown, "etcdserver: unknown method");
    });
}

#[test]
fn upgrade_is_finalized_at_lowest_version_that_members_report() {
    let options = RuntimeOptions {
        initial_cluster_version: Version::major_minor(3, 5),
        ..Default::default()
    };
    let [server, member_b, member_c] = TestMember::start_cluster_with([
        Setup::with_options(options),
        Setup::default(),
        Setup::default(),
    ]);
    let set_version = |member: &TestMember, version: &str| {
        member.link().server_version = Some(version.parse().expect("a version"));
    };

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let status_path = "/mainstaypb.Upgrade/Status";
        let finalize_path = "/mainstaypb.Upgrade/Finalize";

        set_version(&member_b, "3.5.16");
        member_c.link().server_version = None;
        let response = client.call(status_path, &mainstaypb::StatusRequest {}).await;
        let upgrade_status: mainstaypb::StatusResponse = response.ok();
        assert_eq!(
            (upgrade_status.cluster_version.as_str(), upgrade_status.target_version.as_str()),
            ("3.5.0", "")
        );
        let server_versions: Vec<&str> =
            upgrade_status.members.iter().map(|member| member.server_version.as_str()).collect();
        assert_eq!(server_versions, ["3.7.5", "3.5.16", ""]);
        assert_eq!(upgrade_status.members[1].cluster_version, "3.5.0");
        assert_eq!(
            upgrade_status.holds,
            ["member mc (c) does not answer", "member mb (b) runs 3.5.16"]
        );

        set_version(&member_b, "3.7.5");
        let response = client.call(finalize_path, &mainstaypb::FinalizeRequest {}).await;
        let expected_message = "mainstay: the cluster version cannot be finalized: \
                    member mc (c) does not answer";
        response.assert_status(Code::FailedPrecondition, expected_message);

        set_version(&member_c, "3.6.4");
        let response = client.call(finalize_path, &mainstaypb::FinalizeRequest {}).await;
        let finalize_response: mainstaypb::FinalizeResponse = response.ok();
        assert_eq!(
            (
                finalize_response.previous_version.as_str(),
                finalize_response.cluster_version.as_str()
            ),
            ("3.5.0", "3.6.0")
        );
        let cluster_version = server.handle.membership().version();
        assert_eq!(cluster_version, Some(Version::major_minor(3, 6)));
    });
}
