//! Malformed requests: invalid messages for every call, wrong lengths, and extreme numbers. The
//! member must reply with an error each time, and serve the next client.

use std::fs;

use mainstay_end_to_end::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_testing::grpc::{GrpcClient, GrpcResponse, block_on_with_timeout, grpc_frame};

/// Limit on the member's peak resident memory. A new member uses a tenth of this, and the
/// largest request is 2 MiB.
const PEAK_RSS_KIB_MAX: u64 = 300 * 1024;

const GRPC_METHODS: &[&str] = &[
    "KV/Range",
    "KV/RangeStream",
    "KV/Put",
    "KV/DeleteRange",
    "KV/Txn",
    "KV/Compact",
    "Watch/Watch",
    "Lease/LeaseGrant",
    "Lease/LeaseRevoke",
    "Lease/LeaseKeepAlive",
    "Lease/LeaseTimeToLive",
    "Cluster/MemberAdd",
    "Cluster/MemberRemove",
    "Cluster/MemberUpdate",
    "Cluster/MemberPromote",
    "Maintenance/Alarm",
    "Maintenance/HashKV",
    "Maintenance/MoveLeader",
    "Maintenance/Downgrade",
    "Auth/Authenticate",
    "Auth/UserAdd",
    "Auth/UserGrantRole",
    "Auth/RoleGrantPermission",
];

fn grpc_path(method: &str) -> String {
    format!("/etcdserverpb.{method}")
}

struct TestMember {
    member: StandaloneMember,
    _directory: TestDirectory,
}

impl TestMember {
    fn start(name: &str) -> TestMember {
        let directory = TestDirectory::new(name);
        let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
        let member = spec.run();
        TestMember { member, _directory: directory }
    }

    async fn connect(&self) -> GrpcClient {
        GrpcClient::connect(&self.member.endpoint()).await
    }

    /// Checks that the member serves requests, uses no more memory than allowed, and has not
    /// panicked.
    async fn assert_healthy(&self) {
        let client = self.connect().await;
        let put = pb::PutRequest { key: "well".into(), value: "1".into(), ..Default::default() };
        let _: pb::PutResponse = client.call(&grpc_path("KV/Put"), &put).await.ok();
        let range = pb::RangeRequest { key: "well".into(), ..Default::default() };
        let response: pb::RangeResponse = client.call(&grpc_path("KV/Range"), &range).await.ok();
        assert_eq!(response.kvs.len(), 1);

        let log = self.member.log();
        assert!(!log.contains("panicked"), "{log}");

        let status = fs::read_to_string(format!("/proc/{}/status", self.member.pid()))
            .expect("the member is running");
        let peak_rss_kib: u64 = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:"))
            .and_then(|text| text.trim().strip_suffix("kB")?.trim().parse().ok())
            .expect("the kernel reports VmHWM");
        assert!(peak_rss_kib < PEAK_RSS_KIB_MAX, "peak {peak_rss_kib} KiB");
    }
}

fn assert_grpc_error(response: &GrpcResponse, code: u8, message: &str, context: &str) {
    assert_eq!(response.code, Some(code), "{context}: {response:?}");
    assert!(response.text.contains(message), "{context}: {response:?}");
}

#[test]
fn every_grpc_method_rejects_malformed_protobuf() {
    let target = TestMember::start("bad-messages");
    block_on_with_timeout(async {
        let client = target.connect().await;
        let oversized_length = [0x0a, 0xff, 0xff, 0xff, 0xff, 0x0f, b'x'];
        let overlong_varint = [0x08, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];
        let truncated_field = [0x0a, 5, b'a'];
        let invalid_wire_type = [0x0f];
        let zero_field_number = [0x00, 0x01];

        for method in GRPC_METHODS {
            let bodies = [
                &oversized_length[..],
                &overlong_varint,
                &truncated_field,
                &invalid_wire_type,
                &zero_field_number,
            ];
            for body in bodies {
                let response = client.call_with_body(&grpc_path(method), grpc_frame(body)).await;
                let context = format!("{method} {body:02x?}");
                if ["KV", "Lease", "Watch"].iter().any(|service| method.starts_with(service)) {
                    assert_grpc_error(&response, 13, "unmarshal", &context);
                } else {
                    // These methods may fail earlier, because they are unsupported or unavailable.
                    assert!(response.code.is_some_and(|code| code != 0), "{context}: {response:?}");
                }
            }
        }

        target.assert_healthy().await;
    });
    target.member.stop();
}

#[test]
fn every_grpc_method_rejects_invalid_message_framing() {
    let target = TestMember::start("bad-frames");
    block_on_with_timeout(async {
        let client = target.connect().await;
        for method in GRPC_METHODS {
            let path = grpc_path(method);
            let oversized_frame = [0, 0xff, 0xff, 0xff, 0xff, 1, 2, 3].to_vec();
            let response = client.call_with_body(&path, oversized_frame).await;
            assert_grpc_error(&response, 8, "larger than max", method);

            let response = client.call_with_body(&path, vec![1, 0, 0, 0, 1, 0]).await;
            assert_grpc_error(&response, 13, "compressed flag", method);

            let response = client.call_with_body(&path, vec![7, 0, 0, 0, 1, 0]).await;
            assert_grpc_error(&response, 13, "payload format", method);

            for truncated_frame in [&[0][..], &[0, 0, 0], &[0, 0, 0, 0, 9, 1]] {
                let response = client.call_with_body(&path, truncated_frame.to_vec()).await;
                assert_grpc_error(&response, 13, "", method);
            }
        }

        for path in
            ["etcdserverpb.KV/Range", "/", "//", "/etcdserverpb.KV/", "/etcdserverpb.KV%2FRange"]
        {
            // A malformed path may also reset the stream.
            let response = client.tolerating_resets().call_with_body(path, grpc_frame(&[])).await;
            assert!(response.code.is_none_or(|code| code == 12), "{path}: {response:?}");
        }
        let response = client.call(&grpc_path("Maintenance/Status"), &pb::StatusRequest {}).await;
        assert!(response.is_ok(), "the connection remains usable: {response:?}");

        target.assert_healthy().await;
    });
    target.member.stop();
}

#[test]
fn put_above_max_request_bytes_is_rejected() {
    let target = TestMember::start("too-large");
    block_on_with_timeout(async {
        let client = target.connect().await;
        let encode_put = |value_len: usize| {
            let value = vec![7; value_len].into();
            pb::PutRequest { key: "k".into(), value, ..Default::default() }.encode_to_vec()
        };

        let max_request_bytes = 1_572_864;
        let response = client
            .call_with_body(&grpc_path("KV/Put"), grpc_frame(&encode_put(max_request_bytes)))
            .await;
        assert_grpc_error(
            &response,
            3,
            "etcdserver: request is too large",
            "above max-request-bytes",
        );

        // The gRPC limit is `--max-request-bytes` plus 512 KiB.
        let response = client
            .call_with_body(
                &grpc_path("KV/Put"),
                grpc_frame(&encode_put(max_request_bytes + 512 * 1024)),
            )
            .await;
        assert_grpc_error(&response, 8, "larger than max", "above gRPC's bound");

        let response: pb::PutResponse = client
            .call_with_body(&grpc_path("KV/Put"), grpc_frame(&encode_put(max_request_bytes - 1000)))
            .await
            .ok();
        assert!(response.header.is_some());
        target.assert_healthy().await;
    });
    target.member.stop();
}

/// Encodes a protobuf message whose only field is a string with invalid UTF-8.
fn encode_invalid_utf8_field(field_number: u8) -> Vec<u8> {
    vec![field_number << 3 | 2, 2, 0xc3, 0x28]
}

#[test]
fn string_fields_with_invalid_utf8_are_rejected() {
    let target = TestMember::start("bad-texts");
    block_on_with_timeout(async {
        let client = target.connect().await;
        for (method, field_number) in [
            ("Cluster/MemberAdd", 1),
            ("Cluster/MemberUpdate", 2),
            ("Auth/UserAdd", 1),
            ("Auth/Authenticate", 2),
        ] {
            let response = client
                .call_with_body(
                    &grpc_path(method),
                    grpc_frame(&encode_invalid_utf8_field(field_number)),
                )
                .await;
            // The code may also be 9 (authentication is not enabled) or 12 (the call is not
            // supported).
            assert!(matches!(response.code, Some(9 | 12 | 13)), "{method}: {response:?}");
        }

        target.assert_healthy().await;
    });
    target.member.stop();
}

/// Returns gRPC method names and encoded requests whose integer fields are `a` or `b`.
fn encode_requests_with_integers(a: i64, b: i64) -> Vec<(&'static str, Vec<u8>)> {
    let range = pb::RangeRequest {
        key: "k".into(),
        range_end: "\0".into(),
        limit: a,
        revision: b,
        min_mod_revision: b,
        max_create_revision: a,
        sort_order: a as i32,
        sort_target: b as i32,
        ..Default::default()
    };
    let grant = pb::LeaseGrantRequest { id: a, ttl: b };
    let put = pb::PutRequest { key: "k".into(), lease: a, ..Default::default() };

    vec![
        ("KV/Range", range.encode_to_vec()),
        ("KV/RangeStream", range.encode_to_vec()),
        ("Lease/LeaseGrant", grant.encode_to_vec()),
        ("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: a }.encode_to_vec()),
        ("Lease/LeaseTimeToLive", pb::LeaseTimeToLiveRequest { id: a, keys: true }.encode_to_vec()),
        ("KV/Put", put.encode_to_vec()),
        ("Maintenance/HashKV", pb::HashKvRequest { revision: a }.encode_to_vec()),
        ("Maintenance/MoveLeader", pb::MoveLeaderRequest { target_id: a as u64 }.encode_to_vec()),
        ("Cluster/MemberRemove", pb::MemberRemoveRequest { id: b as u64 }.encode_to_vec()),
        ("KV/Compact", pb::CompactionRequest { revision: b, physical: true }.encode_to_vec()),
    ]
}

#[test]
fn boundary_integers_in_requests_cause_no_internal_errors() {
    let target = TestMember::start("bad-numbers");
    block_on_with_timeout(async {
        let client = target.connect().await;
        let boundary_values = [0, 1, -1, 2, i64::MAX, i64::MIN, i64::MAX - 1, 1 << 32];
        let mut observed_codes = std::collections::BTreeSet::new();

        for a in boundary_values {
            for b in boundary_values {
                for (method, request) in encode_requests_with_integers(a, b) {
                    let response =
                        client.call_with_body(&grpc_path(method), grpc_frame(&request)).await;
                    let code =
                        response.code.unwrap_or_else(|| panic!("{method} {a} {b}: {response:?}"));
                    observed_codes.insert((method, code));
                }

                // Skip requests that activate a valid alarm, which would block all writes.
                let alarm =
                    pb::AlarmRequest { action: a as i32, member_id: b as u64, alarm: b as i32 };
                if alarm.action != 1 || !(1..=2).contains(&alarm.alarm) {
                    let response = client
                        .call_with_body(
                            &grpc_path("Maintenance/Alarm"),
                            grpc_frame(&alarm.encode_to_vec()),
                        )
                        .await;
                    assert!(response.code.is_some(), "{response:?}");
                }
            }
        }

        eprintln!("{observed_codes:?}");
        assert!(
            observed_codes.iter().all(|(_, code)| ![2, 13].contains(code)),
            "no unknown or internal errors: {observed_codes:?}"
        );
        target.assert_healthy().await;
    });
    target.member.stop();
}
