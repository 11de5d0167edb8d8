//! Messages as encoded by etcd 3.5, 3.6 and 3.7, derived from the source of their marshalers.
//!
//! Versions 3.5 and 3.6 (gogo protobuf) write every numeric field, while 3.7 (Google protobuf)
//! writes only the fields that are set. Only 3.5 writes an empty snapshot into every message.

use bytes::{Bytes, BytesMut};
use mainstay_raft::{ConfState, Entry, EntryKind, Message, MessageKind, Snapshot};
use mainstay_types::{Index, MemberId, Term};

use super::super::{
    decode_entry, decode_message, encode_entry, encode_message, entry_len, message_len,
};
use super::{append_message, entry};

#[track_caller]
fn assert_encodes_to(message: &Message, expected: &[&[u8]]) {
    let mut out = BytesMut::new();
    encode_message(message, &mut out);
    assert_eq!(&out[..], expected.concat());
    assert_eq!(message_len(message), out.len());
    assert_eq!(decode_message(out.freeze()), Ok(message.clone()));
}

#[track_caller]
fn assert_decodes_to(bytes: &[&[u8]], expected: &Message) {
    assert_eq!(decode_message(Bytes::from(bytes.concat())).as_ref(), Ok(expected));
}

/// `snapshot: {metadata: {conf_state: {auto_leave: false}, index: 0, term: 0}}`.
const NO_SNAPSHOT: &[u8] = &[0x4a, 10, 0x12, 8, 0x0a, 2, 0x28, 0, 0x10, 0, 0x18, 0];

#[test]
fn default_message_matches_upstream_encoding() {
    let zero_fields: &[u8] = &[8, 0, 16, 0, 24, 0, 32, 0, 40, 0, 48, 0, 64, 0];
    assert_encodes_to(&Message::default(), &[zero_fields, NO_SNAPSHOT, &[80, 0, 88, 0]]);
    assert_decodes_to(&[], &Message::default());
    assert_decodes_to(&[zero_fields, &[80, 0, 88, 0]], &Message::default());
}

#[test]
fn pre_vote_matches_upstream_encodings() {
    let vote = Message {
        kind: MessageKind::PreVote,
        to: MemberId(0x8e9e_05c5_2164_694d),
        from: MemberId(1),
        term: Term(300),
        log_term: Term(2),
        index: Index(5),
        ..Message::default()
    };

    let recipient_field: &[u8] = &[16, 0xcd, 0xd2, 0x91, 0x8b, 0xd2, 0xb8, 0x81, 0xcf, 0x8e, 1];
    let middle_fields: &[u8] = &[24, 1, 32, 0xac, 0x02, 40, 2, 48, 5];
    assert_encodes_to(
        &vote,
        &[&[8, 17], recipient_field, middle_fields, &[64, 0], NO_SNAPSHOT, &[80, 0, 88, 0]],
    );

    // etcd 3.6 omits the snapshot.
    assert_decodes_to(
        &[&[8, 17], recipient_field, middle_fields, &[64, 0], &[80, 0, 88, 0]],
        &vote,
    );

    // etcd 3.7 writes only the fields that Raft sets.
    assert_decodes_to(&[&[8, 17], recipient_field, middle_fields], &vote);
}

#[test]
fn append_matches_upstream_encodings() {
    let message = append_message(3, 3, 7, vec![entry(3, 8, ""), entry(3, 9, "data")], 7);
    let leading_fields: &[u8] = &[8, 3, 16, 2, 24, 1, 32, 3, 40, 3, 48, 7];
    let first_entry: &[u8] = &[0x3a, 6, 8, 0, 16, 3, 24, 8];
    let second_entry: &[u8] = &[0x3a, 12, 8, 0, 16, 3, 24, 9, 0x22, 4, b'd', b'a', b't', b'a'];
    assert_encodes_to(
        &message,
        &[leading_fields, first_entry, second_entry, &[64, 7], NO_SNAPSHOT, &[80, 0, 88, 0]],
    );

    // etcd 3.6 and 3.7 write the `data` field if it is set but empty.
    let explicitly_empty_entry: &[u8] = &[0x3a, 8, 8, 0, 16, 3, 24, 8, 0x22, 0];
    assert_decodes_to(
        &[leading_fields, explicitly_empty_entry, second_entry, &[64, 7, 80, 0, 88, 0]],
        &message,
    );

    // etcd 3.7 omits the type of a normal entry if it was never set.
    let first_entry: &[u8] = &[0x3a, 4, 16, 3, 24, 8];
    let second_entry: &[u8] = &[0x3a, 10, 16, 3, 24, 9, 0x22, 4, b'd', b'a', b't', b'a'];
    assert_decodes_to(&[leading_fields, first_entry, second_entry, &[64, 7]], &message);
}

#[test]
fn append_rejection_matches_upstream_encodings() {
    let message = Message {
        kind: MessageKind::AppResp,
        to: MemberId(1),
        from: MemberId(2),
        term: Term(3),
        log_term: Term(2),
        index: Index(9),
        reject: true,
        reject_hint: Index(6),
        ..Message::default()
    };

    let leading_fields: &[u8] = &[8, 4, 16, 1, 24, 2, 32, 3, 40, 2, 48, 9, 64, 0];
    assert_encodes_to(&message, &[leading_fields, NO_SNAPSHOT, &[80, 1, 88, 6]]);
    assert_decodes_to(&[&leading_fields[..12], &[80, 1, 88, 6]], &message);
}

#[test]
fn heartbeat_with_read_context_matches_upstream_encoding() {
    let message = Message {
        kind: MessageKind::Heartbeat,
        to: MemberId(2),
        from: MemberId(1),
        term: Term(3),
        commit: Index(9),
        context: Bytes::from_static(&[0, 0, 0, 0, 0, 0, 0, 7]),
        ..Message::default()
    };

    let leading_fields: &[u8] = &[8, 8, 16, 2, 24, 1, 32, 3, 40, 0, 48, 0, 64, 9];
    let trailing_fields: &[u8] = &[80, 0, 88, 0, 98, 8, 0, 0, 0, 0, 0, 0, 0, 7];
    assert_encodes_to(&message, &[leading_fields, NO_SNAPSHOT, trailing_fields]);

    // An explicitly empty context is equivalent to an absent one.
    let message_without_context = Message { context: Bytes::new(), ..message };
    assert_decodes_to(&[leading_fields, &[80, 0, 88, 0, 98, 0]], &message_without_context);
}

#[test]
fn snapshot_message_matches_upstream_encodings() {
    let conf_state = ConfState {
        voters: vec![MemberId(1), MemberId(2)],
        learners: vec![MemberId(300)],
        ..ConfState::default()
    };
    let snapshot = Snapshot { data: "{}".into(), index: Index(1000), term: Term(2), conf_state };
    let message = Message {
        kind: MessageKind::Snap,
        to: MemberId(2),
        from: MemberId(1),
        term: Term(3),
        snapshot: Some(Box::new(snapshot)),
        ..Message::default()
    };

    let leading_fields: &[u8] = &[8, 7, 16, 2, 24, 1, 32, 3, 40, 0, 48, 0, 64, 0];
    let data_field: &[u8] = &[0x0a, 2, b'{', b'}'];
    let conf_state_field: &[u8] = &[0x0a, 9, 8, 1, 8, 2, 16, 0xac, 2, 0x28, 0];
    let index_and_term_fields: &[u8] = &[16, 0xe8, 7, 24, 2];
    assert_encodes_to(
        &message,
        &[
            leading_fields,
            &[0x4a, 22],
            data_field,
            &[0x12, 16],
            conf_state_field,
            index_and_term_fields,
            &[80, 0, 88, 0],
        ],
    );

    // etcd 3.7 omits `auto_leave` and the fields after the snapshot. This also covers packed IDs.
    let conf_state_field: &[u8] = &[0x0a, 8, 0x0a, 2, 1, 2, 0x12, 2, 0xac, 2];
    assert_decodes_to(
        &[
            &leading_fields[..8],
            &[0x4a, 21],
            data_field,
            &[0x12, 15],
            conf_state_field,
            index_and_term_fields,
        ],
        &message,
    );
}

#[test]
fn every_entry_kind_matches_upstream_encoding() {
    let kinds = [EntryKind::Normal, EntryKind::ConfChange, EntryKind::ConfChangeV2];
    for (kind_number, kind) in (0..).zip(kinds) {
        let entry = Entry { term: Term(1), index: Index(2), kind, data: "x".into() };
        let mut out = BytesMut::new();
        encode_entry(&entry, &mut out);
        assert_eq!(&out[..], [8, kind_number, 16, 1, 24, 2, 0x22, 1, b'x']);
        assert_eq!(entry_len(&entry), out.len());
        assert_eq!(decode_entry(out.freeze()), Ok(entry));
    }

    assert!(decode_entry(Bytes::from_static(&[8, 3])).is_err());
}

#[test]
fn decode_message_skips_unknown_fields() {
    // Fields 13 (a varint) and 14 (a message), which etcd 3.6 added, and an unassigned field.
    let known_fields: &[u8] = &[8, 17, 16, 2];
    let unknown_fields: &[u8] = &[
        104, 9, 0x72, 2, 8, 0, // vote, responses
        0xa0, 6, 1, // field 100 as a varint
        0xa1, 6, 1, 2, 3, 4, 5, 6, 7, 8, // field 100 as a fixed64
        0xa5, 6, 1, 2, 3, 4, // field 100 as a fixed32
        0xa3, 6, 8, 1, 0x13, 0x14, 0xa4, 6, // field 100 as a group with a nested group
    ];

    let vote = Message { kind: MessageKind::PreVote, to: MemberId(2), ..Message::default() };
    assert_decodes_to(&[known_fields, unknown_fields], &vote);
    assert_decodes_to(&[unknown_fields, known_fields], &vote);
}

#[test]
fn decode_message_rejects_malformed_protobuf() {
    let malformed_inputs: [&[u8]; 14] = [
        &[8],                                                                 // a missing value
        &[8, 24], // an unknown message kind
        &[8, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1], // a negative kind
        &[16, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 2], // more than 64 bits
        &[16, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0], // more than 10 bytes
        &[0x12, 1, 1], // a numeric field encoded as bytes
        &[56, 1], // entries encoded as a varint
        &[0x3a, 5, 8, 0], // a length that exceeds the input
        &[0x3a, 2, 8, 9], // an entry of an unknown kind
        &[0x3a, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1], // absurdly long
        &[0, 0],  // field 0
        &[0x0e, 0], // wire type 6
        &[0x0c],  // an end-group tag without a start
        &[0xa3, 6, 0xac, 6], // an end-group tag with the wrong field number
    ];

    for bytes in malformed_inputs {
        assert!(decode_message(Bytes::from_static(bytes)).is_err(), "{bytes:?}");
    }
}
