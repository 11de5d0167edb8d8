//! Tests the hand-written message codec against the types generated from `raft.proto`.

use bytes::BytesMut;
use mainstay_proto::{Message as _, raftpb};

use crate::codec::message::{decode_message, encode_message};

/// The literals name every field, so that a new field does not compile until it is tested here.
#[test]
fn message_codec_preserves_every_field() {
    let conf_state = raftpb::ConfState {
        voters: vec![1],
        learners: vec![2],
        voters_outgoing: vec![3],
        learners_next: vec![4],
        auto_leave: Some(true),
    };
    let metadata =
        raftpb::SnapshotMetadata { conf_state: Some(conf_state), index: Some(5), term: Some(6) };
    let entry = raftpb::Entry {
        r#type: Some(raftpb::EntryType::EntryConfChange.into()),
        term: Some(7),
        index: Some(8),
        data: Some("entry".into()),
    };
    let message = raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgSnap.into()),
        to: Some(9),
        from: Some(10),
        term: Some(11),
        log_term: Some(12),
        index: Some(13),
        entries: vec![entry],
        commit: Some(14),
        snapshot: Some(raftpb::Snapshot { data: Some("data".into()), metadata: Some(metadata) }),
        reject: Some(true),
        reject_hint: Some(15),
        context: Some("context".into()),
        // Upstream etcd never sends these fields to another member.
        vote: None,
        responses: Vec::new(),
    };

    let decoded_message = decode_message(message.encode_to_vec().into()).unwrap();
    let mut bytes = BytesMut::new();
    encode_message(&decoded_message, &mut bytes);
    assert_eq!(raftpb::Message::decode(bytes), Ok(message));
}
