//! Tests of messages against etcd's output.

use mainstay_proto::{Message as _, etcdserverpb as pb};

use super::*;

#[test]
fn requests_print_as_in_etcd() {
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
    let want = "ID:6 put:<key:\"foo1\" value:\"bar1\" lease:1 ignore_lease:true > ";
    assert_eq!(text::<pb::InternalRaftRequest>(&put.encode_to_vec()).as_deref(), Some(want));
    assert_eq!(text::<pb::InternalRaftRequest>(&[]).as_deref(), Some(""));
    assert_eq!(text::<pb::InternalRaftRequest>(b"?"), None);
    let v2 = text::<pb::InternalRaftRequest>(b"\x12\x05\x12\x03PUT");
    assert_eq!(v2.as_deref(), Some("v2:<Method:\"PUT\" > "));
    let empty = pb::InternalRaftRequest {
        auth_enable: Some(pb::AuthEnableRequest {}),
        ..Default::default()
    };
    assert_eq!(
        text::<pb::InternalRaftRequest>(&empty.encode_to_vec()).as_deref(),
        Some("auth_enable:<> ")
    );
}

#[test]
fn endless_nesting_is_not_followed() {
    let mut bytes = Vec::new();
    for _ in 0..10_000 {
        // success:<request_txn:<..> >
        for tag in [0x22_u8, 0x12] {
            let mut outer = vec![tag];
            let mut len = bytes.len();
            while len >= 0x80 {
                outer.push(len as u8 | 0x80);
                len >>= 7;
            }
            outer.push(len as u8);
            outer.extend_from_slice(&bytes);
            bytes = outer;
            if bytes.len() > 40_000 {
                break;
            }
        }
        if bytes.len() > 40_000 {
            break;
        }
    }
    assert_eq!(
        text::<pb::InternalRaftRequest>(&[&[0x32, 0xc0, 0xb8, 0x02][..], &bytes].concat()),
        None
    );
}

#[test]
fn quotes_are_protobufs() {
    assert_eq!(escaped(b"a\"\\\n\x00\xff"), "\"a\\\"\\\\\\n\\000\\377\"");
}
