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

#[test]
fn protobuf_text_rejects_excessive_nesting() {
    let mut bytes = Vec::new();
    for _ in 0..10_000 {
        // Wrap the message in another level of `success:<request_txn:<..> >`.
        for tag in [0x22_u8, 0x12] {
            let mut outer_message = vec![tag];
            let mut len = bytes.len();
            while len >= 0x80 {
                outer_message.push(len as u8 | 0x80);
                len >>= 7;
            }
            outer_message.push(len as u8);
            outer_message.extend_from_slice(&bytes);
            bytes = outer_message;
            if bytes.len() > 40_000 {
                break;
            }
        }
        if bytes.len() > 40_000 {
            break;
        }
    }

    assert_eq!(
        format_message::<pb::InternalRaftRequest>(
            &[&[0x32, 0xc0, 0xb8, 0x02][..], &bytes].concat()
        ),
        None
    );
}

#[test]
fn quote_bytes_uses_protobuf_text_escapes() {
    assert_eq!(quote_bytes(b"a\"\\\n\x00\xff"), "\"a\\\"\\\\\\n\\000\\377\"");
}
