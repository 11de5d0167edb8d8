//! Compares formatted messages with upstream's output.

use mainstay_proto::{Message as _, etcdserverpb as pb};

use super::*;

#[test]
fn protobuf_text_of_requests_matches_upstream() {
    let put = pb::InternalRaftRequest {
        id: 6,
        put: Some(pb::PutRequest {
            key: "foo1".into(),
            value: "bar1".into(),
            lease: 1,
            ignore_lease: true,
            ..Default::default()
        }),
        ..Default::default()
    };
    let expected = "ID:6 put:<key:\"foo1\" value:\"bar1\" lease:1 ignore_lease:true > ";
    assert_eq!(
        format_message::<pb::InternalRaftRequest>(&put.encode_to_vec()).as_deref(),
        Some(expected)
    );

    assert_eq!(format_message::<pb::InternalRaftRequest>(&[]).as_deref(), Some(""));
    assert_eq!(format_message::<pb::InternalRaftRequest>(b"?"), None);

    let v2_text = format_message::<pb::InternalRaftRequest>(b"\x12\x05\x12\x03PUT");
    assert_eq!(v2_text.as_deref(), Some("v2:<Method:\"PUT\" > "));

    let auth_enable = pb::InternalRaftRequest {
        auth_enable: Some(pb::AuthEnableRequest {}),
        ..Default::default()
    };
    assert_eq!(
        format_message::<pb::InternalRaftRequest>(&auth_enable.encode_to_vec()).as_deref(),
        Some("auth_enable:<> ")
    );
}

/// Encodes a request that contains `depth` levels of messages: `txn:<success:<request_txn:<..`.
fn encode_nested_request(depth: usize) -> Vec<u8> {
    const TXN_TAG: u8 = 0x32;
    const SUCCESS_TAG: u8 = 0x12;
    const REQUEST_TXN_TAG: u8 = 0x22;

    let mut message = Vec::new();
    for level in (1..=depth).rev() {
        let tag = match level {
            1 => TXN_TAG,
            _ if level.is_multiple_of(2) => SUCCESS_TAG,
            _ => REQUEST_TXN_TAG,
        };
        let mut outer_message = vec![tag];
        mainstay_proto::prost::encoding::encode_varint(message.len() as u64, &mut outer_message);
        outer_message.extend_from_slice(&message);
        message = outer_message;
    }
    message
}

#[test]
fn protobuf_text_rejects_excessive_nesting() {
    let format_request = format_message::<pb::InternalRaftRequest>;
    assert!(format_request(&encode_nested_request(DEPTH_MAX)).is_some());
    assert_eq!(format_request(&encode_nested_request(DEPTH_MAX + 1)), None);
}

#[test]
fn quote_bytes_uses_protobuf_text_escapes() {
    assert_eq!(quote_bytes(b"a\"\\\n\x00\xff"), "\"a\\\"\\\\\\n\\000\\377\"");
}
