//! Tests of message validation and memory limits on incoming streams.

use bytes::BytesMut;
use mainstay_raft::Entry;
use mainstay_types::Term;

use super::*;
use crate::codec::{encode_entry, entry_len};
use crate::limit_tests::{MEGABYTE, start_idle_transport};
use crate::peer_tasks::start_pipeline;

/// Other streams have reserved all but two megabytes of the shared budget.
#[test]
fn stream_reader_rejects_partial_message_that_exceeds_memory_budget() {
    let (_transport, shared) = start_idle_transport();
    let peer = start_pipeline(&shared, mainstay_types::MemberId(2), &[]);
    let mut memory_held_by_other_streams = shared.new_memory_reservation();
    assert!(
        memory_held_by_other_streams.try_resize((1 << 30) - 2 * MEGABYTE),
        "the budget has enough capacity"
    );

    let entry = Entry { term: Term(1), data: vec![7; MEGABYTE].into(), ..Entry::default() };
    let mut bytes = BytesMut::from(&(entry_len(&entry) as u64).to_be_bytes()[..]);
    encode_entry(&entry, &mut bytes);
    let encoded_entry = bytes.freeze();

    let frame_headers: [(StreamKind, &[u8]); 2] = [
        // These announce an append with nine entries and a nine-megabyte message.
        (StreamKind::Append, &[1, 0, 0, 0, 0, 0, 0, 0, 9]),
        (StreamKind::Message, &[0, 0, 0, 0, 0, 0x90, 0, 0]),
    ];
    for (kind, frame_header) in frame_headers {
        let mut reader = StreamReader::new(&shared, &peer, kind);
        reader.decode_chunk(frame_header).expect("the header is valid");
        reader.decode_chunk(&encoded_entry).expect("the first entry fits in the budget");
        reader.decode_chunk(&encoded_entry).expect_err("the second entry exceeds the budget");
    }
}

/// An empty message decodes as `MsgHup`, which would make the member start an election.
#[test]
fn stream_reader_rejects_local_only_message_kind() {
    let (_transport, shared) = start_idle_transport();
    let peer = start_pipeline(&shared, mainstay_types::MemberId(2), &[]);
    let mut reader = StreamReader::new(&shared, &peer, StreamKind::Message);

    let error = reader.decode_chunk(&[0; 8]).expect_err("`MsgHup` is local-only");
    assert!(error.to_string().contains("only send to themselves"), "{error}");
}
