//! Tests for the exact responses of the peer listener (http.md 3.3).

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use mainstay_connections::{RaftBody, RaftHttpHandler, RaftResponse};
use mainstay_member_runtime::RequestField;
use mainstay_proto::{Message as _, etcdserverpb as pb, leasepb, membershippb};
use mainstay_types::limits::PEER_REQUEST_BYTES_MAX;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::auth::{add_user, call_auth, enable_auth, grant_role, log_in};
use super::client::{GrpcClient, HttpResponse, run};
use super::member::{LEASE_TTL, MEMBER_ID, Setup, TestMember, host_port, local_config};
use crate::serve::ServerConfig;

fn peer_setup() -> Setup {
    let peer_urls = vec!["http://127.0.0.1:0".to_owned()];
    Setup::with_config(ServerConfig { peer_urls, ..local_config() })
}

/// A client for the peer listener of a member.
struct PeerClient {
    address: String,
    cluster_id_header: String,
}

impl PeerClient {
    fn new(member: &TestMember) -> PeerClient {
        PeerClient {
            address: host_port(&member.peer_urls[0]),
            cluster_id_header: format!("x-etcd-cluster-id: {}", member.handle.identity().cluster),
        }
    }

    fn has_cluster_id(&self, response: &HttpResponse<Bytes>) -> bool {
        response.head.lines().any(|line| line == self.cluster_id_header)
    }

    /// Posts to a lease endpoint. Retries after its fixed timeout, which a busy machine may exceed.
    async fn post_with_retries(&self, path: &str, body: &[u8]) -> HttpResponse<Bytes> {
        loop {
            let response = self.send("POST", path, body).await;
            if response.status != 408 {
                return response;
            }
        }
    }

    async fn send(&self, method: &str, path: &str, body: &[u8]) -> HttpResponse<Bytes> {
        self.send_with_header(method, path, "", body).await
    }

    async fn send_with_header(
        &self,
        method: &str,
        path: &str,
        header: &str,
        body: &[u8],
    ) -> HttpResponse<Bytes> {
        let mut socket = TcpStream::connect(&self.address).await.expect("the server listens");
        let length = body.len();
        let head = format!(
            "{method} {path} HTTP/1.1\r\nhost: m\r\nconnection: close\r\n{header}\
             content-length: {length}\r\n\r\n"
        );
        socket.write_all(head.as_bytes()).await.expect("sent");

        // The server may refuse a long body without reading it.
        let _ = socket.write_all(body).await;

        let mut bytes = Vec::new();
        let _ = socket.read_to_end(&mut bytes).await;
        let head_len = bytes.windows(4).position(|window| window == b"\r\n\r\n").expect("a head");
        let head = String::from_utf8_lossy(&bytes[..head_len]).to_ascii_lowercase();
        let status = head.split(' ').nth(1).expect("a status").parse().expect("a number");
        HttpResponse { status, head, body: Bytes::from(bytes.split_off(head_len + 4)) }
    }
}

#[track_caller]
fn assert_text_response(response: &HttpResponse<Bytes>, status: u16, body: &str) {
    assert_eq!(
        (response.status, &response.body[..]),
        (status, body.as_bytes()),
        "{}",
        response.head
    );
    assert!(response.head.contains("content-type: text/plain; charset=utf-8"), "{}", response.head);
    assert!(response.head.contains("x-content-type-options: nosniff"), "{}", response.head);
}

#[test]
fn peer_lease_endpoint_renews_leases_and_reports_errors() {
    let [member, mut follower] = TestMember::start_cluster_with([peer_setup(), peer_setup()]);
    run(member.grant_lease(1, "k"));
    let follower_peer = PeerClient::new(&follower);
    let peer = PeerClient::new(&member);
    run(async {
        let encode_renewal = |id| pb::LeaseKeepAliveRequest { id }.encode_to_vec();
        let response = peer.post_with_retries("/leases", &encode_renewal(1)).await;
        assert_eq!(response.status, 200);
        assert!(response.head.contains("content-type: application/protobuf"), "{}", response.head);
        assert!(!peer.has_cluster_id(&response));
        let reply = pb::LeaseKeepAliveResponse::decode(response.body).expect("a reply");
        assert_eq!(reply, pb::LeaseKeepAliveResponse { header: None, id: 1, ttl: LEASE_TTL });

        assert_text_response(
            &peer.post_with_retries("/leases", &encode_renewal(2)).await,
            404,
            "lease not found\n",
        );
        assert_text_response(&peer.send("GET", "/leases", b"").await, 405, "Method Not Allowed\n");
        let response = peer.send("POST", "/leases", b"\xff").await;
        assert_text_response(&response, 400, "error unmarshalling request\n");
        let response = peer.send("POST", "/leases", &vec![0; PEER_REQUEST_BYTES_MAX + 1]).await;
        assert_text_response(&response, 413, "request body too large\n");

        let response = follower_peer.post_with_retries("/leases", &encode_renewal(1)).await;
        assert_text_response(&response, 400, "not a primary lessor\n");

        // From here on, linearizable reads fail on the follower and hang on the leader.
        follower.stop_runtime();
        let timeout_message = "waiting for node to catch up its applied index has timed out\n";
        let request = Some(pb::LeaseTimeToLiveRequest { id: 1, keys: false });
        let ttl_request = leasepb::LeaseInternalRequest { lease_time_to_live_request: request };
        assert_text_response(
            &follower_peer.send("POST", "/leases/internal", &ttl_request.encode_to_vec()).await,
            408,
            timeout_message,
        );

        let response = peer.post_with_retries("/leases", &encode_renewal(1)).await;
        assert_eq!(response.status, 200, "a renewal does not wait for the applier");
    });
}

#[test]
fn peer_lease_endpoint_returns_time_to_live() {
    let [member, follower] = TestMember::start_cluster_with([peer_setup(), peer_setup()]);
    run(member.grant_lease(1, "k"));
    let follower_peer = PeerClient::new(&follower);
    let peer = PeerClient::new(&member);
    run(async {
        let path = "/leases/internal";
        let encode_request = |id, keys| {
            let request = pb::LeaseTimeToLiveRequest { id, keys };
            leasepb::LeaseInternalRequest { lease_time_to_live_request: Some(request) }
                .encode_to_vec()
        };

        let response = peer.post_with_retries(path, &encode_request(1, true)).await;
        assert_eq!(response.status, 200);

        // The response contains an empty header, as in etcd.
        let reply = leasepb::LeaseInternalResponse::decode(response.body.clone()).expect("a reply");
        let ttl = reply.lease_time_to_live_response.expect("a TTL response").ttl;
        assert!((LEASE_TTL / 2..=LEASE_TTL).contains(&ttl), "{ttl}");
        let mut expected = b"\x0a\x0d\x0a\x00\x10\x01\x18".to_vec();
        prost::encoding::encode_varint(ttl as u64, &mut expected);
        expected.extend(b"\x20\x84\x07\x2a\x01k");
        assert_eq!(response.body, expected);

        let response = peer.post_with_retries(path, &encode_request(1, false)).await;
        let reply = leasepb::LeaseInternalResponse::decode(response.body).expect("a reply");
        assert!(reply.lease_time_to_live_response.expect("a TTL response").keys.is_empty());

        assert_text_response(
            &peer.post_with_retries(path, &encode_request(2, false)).await,
            404,
            "lease not found\n",
        );
        assert_text_response(
            &peer.send("POST", path, b"").await,
            400,
            "error unmarshalling request\n",
        );
        assert_text_response(&peer.send("PUT", path, b"").await, 405, "Method Not Allowed\n");

        let response = follower_peer.post_with_retries(path, &encode_request(1, false)).await;
        assert_text_response(&response, 500, "not a primary lessor\n");
        assert_text_response(
            &peer.send("POST", "/leases/x", b"").await,
            404,
            "404 page not found\n",
        );
    });
}

#[test]
fn peer_promote_endpoint_promotes_only_synced_learner() {
    let mut member = peer_setup().start();
    let peer = PeerClient::new(&member);
    run(member.add_learner(0xb));

    run(async {
        let promote_member = async |id: &str| {
            let response = peer.send("POST", &format!("/members/promote/{id}"), b"").await;
            assert!(peer.has_cluster_id(&response), "{}", response.head);
            response
        };

        for invalid_id in ["x", "", "+11", "18446744073709551616", "0xb"] {
            let text = format!("member {invalid_id} not found in cluster\n");
            assert_text_response(&promote_member(invalid_id).await, 404, &text);
        }
        assert_text_response(&promote_member("77").await, 404, "membership: ID not found\n");

        let text = "etcdserver: can only promote a learner member which is in sync with leader\n";
        assert_text_response(&promote_member("11").await, 412, text);

        let _learner = member.start_learner(0xb, local_config());
        member.wait_until_replicated().await;
        let response = promote_member("11").await;
        assert_eq!(response.status, 200);
        let expected = "[{\"id\":10,\"peerURLs\":[\"http://ma:2380\"],\"name\":\"ma\",\
                        \"clientURLs\":[\"http://ma:2379\"]},\
                        {\"id\":11,\"peerURLs\":[\"http://mb:2380\"],\"name\":\"mb\",\
                        \"clientURLs\":[\"http://mb:2379\"]}]\n";
        assert_eq!(response.body[..], *expected.as_bytes());

        member.wait_until_replicated().await;
        let text = "membership: can only promote a learner member\n";
        assert_text_response(&promote_member("11").await, 412, text);

        // Other errors are not revealed.
        member.stop_runtime();
        let response = promote_member("11").await;
        assert_eq!(
            (response.status, &response.body[..]),
            (500, &b"{\"message\":\"Internal Server Error\"}"[..])
        );
        assert!(response.head.contains("content-type: application/json"), "{}", response.head);

        let response = peer.send("GET", "/members/promote/11", b"").await;
        assert_text_response(&response, 405, "Method Not Allowed\n");
        assert!(response.head.contains("allow: post"), "{}", response.head);
    });
}

#[test]
fn peer_promote_endpoint_checks_forwarded_token() {
    let member = peer_setup().start();
    let peer = PeerClient::new(&member);

    run(async {
        let client = GrpcClient::connect(&member.address()).await;
        let root_token = enable_auth(&client).await;
        add_user(&client, &root_token, "deleted").await;
        grant_role(&client, &root_token, "deleted", "root").await;
        let deleted_token = log_in(&client, "deleted").await;
        let delete_request = pb::AuthUserDeleteRequest { name: "deleted".into() };
        call_auth(&client, &root_token, "UserDelete", &delete_request).await;

        // Only an authorized request gets the 404 that reveals that the member is unknown.
        for (token, status) in [
            (root_token.as_str(), 404),
            (deleted_token.as_str(), 500),
            ("old\r\nx-mainstay-authorized: true", 404),
        ] {
            let header = format!("authorization: {token}\r\n");
            assert_eq!(
                peer.send_with_header("POST", "/members/promote/77", &header, b"").await.status,
                status
            );
        }
    });
}

#[test]
fn peer_hashkv_endpoint_returns_hash_and_validates_request() {
    let member = peer_setup().start();
    let peer = PeerClient::new(&member);
    run(async {
        for _ in 0..7 {
            member.put("k", "v").await;
        }
        let hash = member.handle.hash_kv(7).expect("a hash").hash;

        let path = "/members/hashkv";
        let response = peer.send("GET", path, b"{\"revision\":7}").await;
        assert_eq!(response.status, 200);
        assert!(peer.has_cluster_id(&response), "{}", response.head);
        let body = format!(
            r#"{{"header":{{"revision":8}},"hash":{hash},"compact_revision":-1,"hash_revision":7}}"#
        );
        assert_eq!(response.body[..], *body.as_bytes());

        for latest_revision_body in ["{}", "null", "{\"revision\":0}"] {
            let response = peer.send("GET", path, latest_revision_body.as_bytes()).await;
            assert!(
                response.body.ends_with(b"\"hash_revision\":8}"),
                "{latest_revision_body}: {response:?}"
            );
        }

        for invalid_body in ["", "x", "[1]", "{\"revision\":\"7\"}", "{\"revision\":1.5}"] {
            let response = peer.send("GET", path, invalid_body.as_bytes()).await;
            assert_text_response(&response, 400, "error unmarshalling request\n");
        }

        let header = format!("{}\r\n", peer.cluster_id_header);
        let response = peer.send_with_header("GET", path, &header, b"{}").await;
        assert_eq!(response.status, 200);
        let response = peer.send_with_header("GET", path, "x-etcd-cluster-id: d\r\n", b"{}").await;
        assert_text_response(&response, 412, "cluster ID mismatch\n");

        assert_text_response(&peer.send("POST", path, b"{}").await, 405, "Method Not Allowed\n");
        let response = peer.send("GET", path, &vec![b' '; PEER_REQUEST_BYTES_MAX + 1]).await;
        assert_text_response(&response, 400, "error reading body\n");
        let response = peer.send("GET", path, b"{\"revision\":1000}").await;
        assert_text_response(&response, 400, "mvcc: required revision is a future revision\n");
    });
}

#[test]
fn peer_downgrade_endpoint_reports_whether_enabled() {
    let [mut member, _follower] = TestMember::start_cluster_with([peer_setup(), peer_setup()]);
    let peer = PeerClient::new(&member);

    run(async {
        let path = "/downgrade/enabled";
        let response = peer.send("GET", path, b"").await;
        assert_eq!((response.status, &response.body[..]), (200, &b"false"[..]));
        assert!(response.head.contains("content-type: text/plain\r\n"), "{}", response.head);
        assert!(peer.has_cluster_id(&response), "{}", response.head);

        let downgrade =
            membershippb::DowngradeInfoSetRequest { ver: "3.6.0".to_owned(), enabled: true };
        member.propose(RequestField::DowngradeInfoSet, &downgrade).await;
        assert_eq!(peer.send("GET", path, b"").await.body, Bytes::from_static(b"true"));

        let response = peer.send("POST", path, b"").await;
        assert_text_response(&response, 405, "Method Not Allowed\n");

        member.stop_runtime();
        let response = peer.send("GET", path, b"").await;
        assert_text_response(
            &response,
            500,
            "failed linearized read: etcdserver: server stopped\n",
        );
        assert!(peer.has_cluster_id(&response), "{}", response.head);
    });
}

#[test]
fn peer_members_endpoint_matches_upstream_json() {
    let member = peer_setup().start();
    let peer = PeerClient::new(&member);
    run(member.add_learner(u64::MAX - 2));

    run(async {
        let response = peer.send("GET", "/members", b"").await;
        assert!(peer.has_cluster_id(&response), "{}", response.head);
        assert!(response.head.contains("content-type: application/json"), "{}", response.head);
        let expected = format!(
            "[{{\"id\":{MEMBER_ID},\"peerURLs\":[\"http://ma:2380\"],\"name\":\"ma\",\
             \"clientURLs\":[\"http://ma:2379\"]}},{{\"id\":18446744073709551613,\
             \"peerURLs\":[\"http://mfffffffffffffffd:2380\"],\"isLearner\":true,\
             \"name\":\"mfffffffffffffffd\"}}]\n"
        );
        assert_eq!(response.body[..], *expected.as_bytes());

        let response = peer.send("DELETE", "/members", b"").await;
        assert_text_response(&response, 405, "Method Not Allowed\n");
        assert!(!peer.has_cluster_id(&response), "{}", response.head);
    });
}

/// A Raft handler that responds with the length of the request body.
struct BodyLengthHandler;

impl RaftHttpHandler for BodyLengthHandler {
    fn handle(&self, request: http::Request<hyper::body::Incoming>, _: &str) -> RaftResponse {
        Box::pin(async {
            let mut body = request.into_body();
            let mut length = 0;
            while let Some(Ok(frame)) = body.frame().await {
                length += frame.data_ref().map_or(0, Bytes::len);
            }
            http::Response::new(Box::pin(Full::new(length.to_string().into())) as RaftBody)
        })
    }
}

/// A peer without a certificate is subject to the limits for untrusted connections until it gets
/// its first response. Its first request may be a whole snapshot, which must still be accepted.
#[test]
fn first_raft_request_may_carry_large_snapshot() {
    let member =
        peer_setup().start_customized(|server| server.with_raft(Arc::new(BodyLengthHandler)));
    let peer = PeerClient::new(&member);
    let db_bytes = vec![7; 70 << 20];
    let HttpResponse { status, body, .. } = run(peer.send("POST", "/raft/snapshot", &db_bytes));
    assert_eq!((status, body), (200, db_bytes.len().to_string().into()));
}
