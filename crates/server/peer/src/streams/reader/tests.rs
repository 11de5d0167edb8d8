//! Checks and limits for messages on the streams that this member has requested.

use bytes::BytesMut;
use mainstay_raft::Entry;
use mainstay_types::Term;

use super::*;
use crate::codec::{encode_entry, entry_len};
use crate::hostile::{MEGABYTE, start_idle};
use crate::peer_tasks::start_pipeline;

/// Other streams use most of the shared limit, which also counts the bytes of this stream.
#[test]
fn messages_that_do_not_end_are_bounded_for_all_together() {
    let (_transport, shared) = start_idle();
    let peer = start_pipeline(&shared, mainstay_types::MemberId(2), &[]);
    let mut others = shared.unfinished();
    assert!(others.try_resize((1 << 30) - 2 * MEGABYTE), "there is room");
    let entry = Entry { term: Term(1), data: vec![7; MEGABYTE].into(), ..Entry::default() };
    let mut bytes = BytesMut::from(&(entry_len(&entry) as u64).to_be_bytes()[..]);
    encode_entry(&entry, &mut bytes);
    let entry = bytes.freeze();
    let begins: [(StreamKind, &[u8]); 2] = [
        // An append of nine entries; a message of nine megabytes.
        (StreamKind::App, &[1, 0, 0, 0, 0, 0, 0, 0, 9]),
        (StreamKind::Plain, &[0, 0, 0, 0, 0, 0x90, 0, 0]),
    ];
    for (kind, begin) in begins {
        let mut reader = StreamReader::new(&shared, &peer, kind);
        reader.decode_chunk(begin).expect("it has only begun");
        reader.decode_chunk(&entry).expect("there is room for one");
        reader.decode_chunk(&entry).expect_err("and not for two");
    }
}

/// A message of no bytes decodes as `MsgHup`, which tells a member to start an election.
#[test]
fn a_message_of_a_local_kind_ends_the_stream() {
    let (_transport, shared) = start_idle();
    let peer = start_pipeline(&shared, mainstay_types::MemberId(2), &[]);
    let mut reader = StreamReader::new(&shared, &peer, StreamKind::Plain);
    let refused = reader.decode_chunk(&[0; 8]).expect_err("it is a local one");
    assert!(refused.to_string().contains("only send to themselves"), "{refused}");
}
