//! Tests the hand-written record encoder against the types generated from the `.proto` files.

use mainstay_proto::{Message as _, raftpb, walpb};
use mainstay_raft::HardState;
use mainstay_types::{Index, MemberId, Term};

use crate::record::RecordEncoder;

/// The literals name every field, so that a new field does not compile until it is tested here.
#[test]
fn hard_state_record_contains_every_field() {
    let mut encoder = RecordEncoder::new(0);
    encoder.encode_state(&HardState { term: Term(4), vote: MemberId(5), commit: Index(6) });

    let state = raftpb::HardState { term: Some(4), vote: Some(5), commit: Some(6) };
    let record = walpb::Record {
        r#type: Some(3),
        crc: Some(encoder.crc),
        data: Some(state.encode_to_vec().into()),
    };
    // The record lies between the frame's length and its padding.
    assert!(encoder.buffer[size_of::<u64>()..].starts_with(&record.encode_to_vec()));
}
