//! Tests of the encoding of configuration changes.

use super::*;

#[test]
fn conf_change_encoding_matches_etcd_3_5() {
    // raftpb.ConfChange{ID: 300, Type: AddLearner, NodeID: 5, Context: "ab"}, gogo-encoded.
    let upstream_bytes: &[u8] = &[0x08, 0xac, 0x02, 0x10, 0x03, 0x18, 0x05, 0x22, 0x02, b'a', b'b'];
    let change = ConfChange {
        id: 300,
        kind: ConfChangeKind::AddLearnerNode,
        node: MemberId(5),
        context: Bytes::from_static(b"ab"),
    };

    assert_eq!(change.encode(), upstream_bytes);
    assert_eq!(ConfChange::decode(&Bytes::from_static(upstream_bytes)), Ok(change));
}

#[test]
fn empty_conf_change_v2_leaves_joint_configuration() {
    let change = ConfChangeV2::decode(&Bytes::new()).unwrap();
    assert!(change.leaves_joint());
    assert!(change.encode().is_empty());

    // etcd 3.5 encodes the `transition` field even if it has the default value of 0.
    assert!(ConfChangeV2::decode(&Bytes::from_static(&[0x08, 0])).unwrap().leaves_joint());
}

#[test]
fn joint_conf_change_encoding_round_trips() {
    let change = ConfChangeV2 {
        transition: ConfChangeTransition::JointExplicit,
        changes: vec![
            ConfChangeSingle { kind: ConfChangeKind::AddNode, node: MemberId(u64::MAX) },
            ConfChangeSingle { kind: ConfChangeKind::RemoveNode, node: MemberId(1) },
        ],
        context: Bytes::from_static(b"why"),
    };
    assert_eq!(ConfChangeV2::decode(&change.encode()), Ok(change));
}

#[test]
fn conf_change_decode_rejects_malformed_bytes() {
    for data in [&[0x08][..], &[0x08, 0x80], &[0x22, 5, 1], &[0x10, 9], &[0x0f], &[0xff; 12]] {
        assert!(ConfChange::decode(&Bytes::from_static(data)).is_err(), "{data:?}");
    }
}

#[test]
fn conf_change_decode_does_not_panic_on_any_two_byte_prefix() {
    for first_byte in 0..=255u8 {
        for second_byte in 0..=255u8 {
            let data = Bytes::from(vec![first_byte, second_byte, 3, 1]);
            // The test passes if both calls return.
            let _ = ConfChange::decode(&data);
            let _ = ConfChangeV2::decode(&data);
        }
    }
}
