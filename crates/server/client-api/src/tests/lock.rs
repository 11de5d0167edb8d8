//! Tests for the lock and election services of a real member.

use bytes::Bytes;
use mainstay_grpc::Code;
use mainstay_proto::v3electionpb::{CampaignRequest, CampaignResponse, LeaderRequest};
use mainstay_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use mainstay_proto::{Message as _, etcdserverpb as pb};

use super::client::{GrpcClient, grpc_frame, read_response, run};
use super::member::TestMember;

const LOCK: &str = "/v3lockpb.Lock/Lock";
const UNLOCK: &str = "/v3lockpb.Lock/Unlock";
const CAMPAIGN: &str = "/v3electionpb.Election/Campaign";
const LEADER: &str = "/v3electionpb.Election/Leader";

fn lock_request(name: &'static str) -> LockRequest {
    LockRequest { name: Bytes::from_static(name.as_bytes()), lease: 0 }
}

/// Returns the keys of the holder and the waiters of the lock or election under `prefix`.
async fn list_queue_keys(client: &GrpcClient, prefix: &'static str) -> Vec<Bytes> {
    let mut range_end = prefix.as_bytes().to_vec();
    *range_end.last_mut().expect("the prefix is not empty") += 1;
    let range =
        pb::RangeRequest { key: prefix.into(), range_end: range_end.into(), ..Default::default() };
    let response: pb::RangeResponse = client.call("/etcdserverpb.KV/Range", &range).await.ok();
    response.kvs.into_iter().map(|kv| kv.key).collect()
}

async fn wait_for_queue_len(client: &GrpcClient, prefix: &'static str, expected_len: usize) {
    while list_queue_keys(client, prefix).await.len() != expected_len {
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
}

#[test]
fn unlock_passes_lock_to_next_waiter_skipping_canceled_ones() {
    let member = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&member.address()).await;
        let first_lock_response: LockResponse = client.call(LOCK, &lock_request("l")).await.ok();
        assert!(first_lock_response.key.starts_with(b"l/"));

        let (_canceled_response, mut canceled_stream) = client.open(client.request(LOCK)).await;
        canceled_stream
            .send_data(grpc_frame(&lock_request("l").encode_to_vec()), true)
            .expect("sent");
        wait_for_queue_len(&client, "l/", 2).await;
        let (response, mut waiter_stream) = client.open(client.request(LOCK)).await;
        waiter_stream
            .send_data(grpc_frame(&lock_request("l").encode_to_vec()), true)
            .expect("sent");
        wait_for_queue_len(&client, "l/", 3).await;

        canceled_stream.send_reset(h2::Reason::CANCEL);
        wait_for_queue_len(&client, "l/", 2).await;

        let unlock_request = UnlockRequest { key: first_lock_response.key };
        let _: UnlockResponse = client.call(UNLOCK, &unlock_request).await.ok();
        let second_lock_response: LockResponse = read_response(response).await.ok();
        assert_eq!(list_queue_keys(&client, "l/").await, [second_lock_response.key]);
    });
}

#[test]
fn cancelled_lock_calls_leave_no_keys() {
    let member = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&member.address()).await;
        let lock_response: LockResponse = client.call(LOCK, &lock_request("l")).await.ok();

        for round in 0..60 {
            // Use a new connection each time, because too many resets close a connection.
            let client = GrpcClient::connect(&member.address()).await;

            // One round trip ensures that the server is reading from this connection.
            list_queue_keys(&client, "l/").await;
            let (_canceled_response, mut canceled_stream) = client.open(client.request(LOCK)).await;
            canceled_stream
                .send_data(grpc_frame(&lock_request("l").encode_to_vec()), true)
                .expect("sent");

            // Vary the delay, so that the reset hits the call at different stages.
            for _ in 0..round {
                tokio::task::yield_now().await;
            }
            tokio::time::sleep(std::time::Duration::from_micros(round * 40)).await;
            canceled_stream.send_reset(h2::Reason::CANCEL);
        }
        // The last calls may still be creating and deleting their keys.
        while list_queue_keys(&client, "l/").await != [lock_response.key.clone()] {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
    });
}

#[test]
fn lock_is_reentrant_per_lease_and_requires_live_lease() {
    let member = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&member.address()).await;
        let grant_request = pb::LeaseGrantRequest { ttl: 600, id: 0x7f };
        let _: pb::LeaseGrantResponse =
            client.call("/etcdserverpb.Lease/LeaseGrant", &grant_request).await.ok();

        let lock = LockRequest { lease: 0x7f, ..lock_request("l") };
        for _ in 0..2 {
            let lock_response: LockResponse = client.call(LOCK, &lock).await.ok();
            assert_eq!(&lock_response.key[..], b"l/7f");
        }

        let unknown_lease_request = LockRequest { lease: 5, ..lock_request("l") };
        let rejection = client.call(LOCK, &unknown_lease_request).await;
        rejection.assert_status(Code::Unknown, "etcdserver: requested lease not found");

        // A waiter gets an error if its lease is revoked, which deletes its key.
        let grant_request = pb::LeaseGrantRequest { ttl: 600, id: 0x80 };
        let _: pb::LeaseGrantResponse =
            client.call("/etcdserverpb.Lease/LeaseGrant", &grant_request).await.ok();
        let (response, mut waiter_stream) = client.open(client.request(LOCK)).await;
        let waiter_request = LockRequest { lease: 0x80, ..lock_request("l") };
        waiter_stream.send_data(grpc_frame(&waiter_request.encode_to_vec()), true).expect("sent");
        wait_for_queue_len(&client, "l/", 2).await;

        for id in [0x80, 0x7f] {
            let revoke_request = pb::LeaseRevokeRequest { id };
            let _: pb::LeaseRevokeResponse =
                client.call("/etcdserverpb.Lease/LeaseRevoke", &revoke_request).await.ok();
        }
        read_response(response).await.assert_status(Code::Unknown, "mutex: session is expired");
        wait_for_queue_len(&client, "l/", 0).await;
    });
}

#[test]
fn canceled_campaign_removes_its_key_and_keeps_leader() {
    let member = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&member.address()).await;
        let name = Bytes::from_static(b"e");
        let leader_request = LeaderRequest { name: name.clone() };
        let response = client.call(LEADER, &leader_request).await;
        response.assert_status(Code::Unknown, "election: no leader");

        let campaign_request = CampaignRequest { name, lease: 0, value: "v".into() };
        let response: CampaignResponse = client.call(CAMPAIGN, &campaign_request).await.ok();
        let leader = response.leader.expect("a leader");
        assert_eq!(leader.key, [&b"e/"[..], format!("{:x}", leader.lease).as_bytes()].concat());

        let (_canceled_response, mut canceled_stream) = client.open(client.request(CAMPAIGN)).await;
        canceled_stream
            .send_data(grpc_frame(&campaign_request.encode_to_vec()), true)
            .expect("sent");
        wait_for_queue_len(&client, "e/", 2).await;

        canceled_stream.send_reset(h2::Reason::CANCEL);
        wait_for_queue_len(&client, "e/", 1).await;
        assert_eq!(list_queue_keys(&client, "e/").await, [leader.key]);
    });
}
