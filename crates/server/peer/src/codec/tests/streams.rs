//! Tests of the framing, incremental decoding and size limits of both stream encodings.

use bytes::{Bytes, BytesMut};
use mainstay_raft::{Message, MessageKind};
use mainstay_types::limits::PEER_MESSAGE_ENTRIES_MAX;
use mainstay_types::{Index, MemberId, Term};

use super::super::{
    AppendStreamDecoder, AppendStreamEncoder, ChunkQueue, MessageStreamDecoder, PeerStreamItem,
    decode_entry, decode_message, encode_entry, encode_message, encode_stream_heartbeat,
    encode_stream_message, entry_len, message_len,
};
use super::{
    append_message, decode_append_stream, decode_message_stream, encode_append_stream, entry,
};

#[test]
fn stream_heartbeats_match_upstream_encoding() {
    let mut message_stream = BytesMut::new();
    encode_stream_heartbeat(&mut message_stream);
    // etcd 3.5 sends a Raft heartbeat without a sender or recipient.
    let expected: &[u8] = &[
        0, 0, 0, 0, 0, 0, 0, 30, 8, 8, 16, 0, 24, 0, 32, 0, 40, 0, 48, 0, 64, 0, 0x4a, 10, 0x12, 8,
        0x0a, 2, 0x28, 0, 0x10, 0, 0x18, 0, 80, 0, 88, 0,
    ];
    assert_eq!(&message_stream[..], expected);
    assert_eq!(decode_message_stream(expected, 1), Ok(vec![PeerStreamItem::Heartbeat]));

    // etcd 3.7 omits all fields except the message kind.
    let etcd_3_7_heartbeat = [0, 0, 0, 0, 0, 0, 0, 2, 8, 8];
    assert_eq!(decode_message_stream(&etcd_3_7_heartbeat, 3), Ok(vec![PeerStreamItem::Heartbeat]));

    let mut append_stream = BytesMut::new();
    AppendStreamEncoder::default().encode_heartbeat(&mut append_stream);
    assert_eq!(&append_stream[..], [0]);
    assert_eq!(
        decode_append_stream(&[0, 0], 2),
        Ok(vec![PeerStreamItem::Heartbeat, PeerStreamItem::Heartbeat])
    );
}

#[test]
fn sequential_append_uses_compact_frame() {
    // The first append on a stream is sent in full, because the receiver has no position yet.
    let first_append = append_message(3, 3, 7, vec![entry(3, 8, "a")], 6);
    let second_append = append_message(3, 3, 8, vec![entry(3, 9, "bc"), entry(3, 10, "")], 8);
    let empty_append = append_message(3, 3, 10, vec![], 10);
    let messages = [first_append.clone(), second_append, empty_append];

    let bytes = encode_append_stream(&messages);
    let first_frame_len = 9 + message_len(&first_append);
    assert_eq!(bytes[0], 2);
    assert_eq!(bytes[1..9], (message_len(&first_append) as u64).to_be_bytes());

    let expected: &[&[u8]] = &[
        &[1, 0, 0, 0, 0, 0, 0, 0, 2],
        &[0, 0, 0, 0, 0, 0, 0, 10, 8, 0, 16, 3, 24, 9, 0x22, 2, b'b', b'c'],
        &[0, 0, 0, 0, 0, 0, 0, 6, 8, 0, 16, 3, 24, 10],
        &[0, 0, 0, 0, 0, 0, 0, 8],
        &[1, 0, 0, 0, 0, 0, 0, 0, 0],
        &[0, 0, 0, 0, 0, 0, 0, 10],
    ];
    assert_eq!(bytes[first_frame_len..], expected.concat());

    for chunk_len in [1, 2, 7, 9, 64, bytes.len()] {
        let items = decode_append_stream(&bytes, chunk_len).expect("a valid stream");
        assert_eq!(items, messages.clone().map(PeerStreamItem::Message), "in steps of {chunk_len}");
    }
}

#[test]
fn out_of_sequence_append_uses_full_message_frame() {
    let messages = [
        append_message(3, 3, 7, vec![entry(3, 8, "a")], 6),
        // A retransmission from an earlier index.
        append_message(3, 3, 5, vec![entry(3, 6, "x"), entry(3, 7, "y")], 6),
        append_message(3, 3, 7, vec![entry(3, 8, "a")], 6),
        // The first append of a new term follows an entry from the previous term.
        append_message(4, 3, 8, vec![entry(4, 9, "b")], 8),
        append_message(4, 4, 9, vec![entry(4, 10, "c")], 9),
        // A probe carries a log position but no entries.
        append_message(4, 2, 3, vec![], 9),
    ];

    let bytes = encode_append_stream(&messages);
    assert_eq!(read_frame_types(&bytes), [2, 2, 1, 2, 1, 2]);
    let items = decode_append_stream(&bytes, 5).expect("a valid stream");
    assert_eq!(items, messages.map(PeerStreamItem::Message));
}

/// Decodes an append stream and returns the type byte of each frame.
fn read_frame_types(bytes: &[u8]) -> Vec<u8> {
    let mut decoder = AppendStreamDecoder::new(MemberId(2), MemberId(1));
    let mut input = ChunkQueue::default();
    input.push(Bytes::copy_from_slice(bytes));

    let mut frame_types = Vec::new();
    while !input.is_empty() {
        frame_types.push(bytes[bytes.len() - input.len()]);
        decoder.decode(&mut input).expect("a valid stream");
    }
    frame_types
}

#[test]
fn message_stream_round_trips_messages_and_heartbeats() {
    let vote =
        Message { kind: MessageKind::Vote, term: Term(2), to: MemberId(2), ..Message::default() };
    let response = Message {
        kind: MessageKind::HeartbeatResp,
        from: MemberId(1),
        commit: Index(3),
        context: "read".into(),
        ..Message::default()
    };

    let mut bytes = BytesMut::new();
    encode_stream_message(&vote, &mut bytes);
    encode_stream_heartbeat(&mut bytes);
    encode_stream_message(&response, &mut bytes);
    assert_eq!(bytes[..8], (message_len(&vote) as u64).to_be_bytes());

    for chunk_len in [1, 8, 13, bytes.len()] {
        let items = decode_message_stream(&bytes, chunk_len);
        let expected = [
            PeerStreamItem::Message(vote.clone()),
            PeerStreamItem::Heartbeat,
            PeerStreamItem::Message(response.clone()),
        ];
        assert_eq!(items, Ok(expected.to_vec()), "in steps of {chunk_len}");
    }
}

#[test]
fn append_decoder_does_not_copy_entry_data() {
    let data = Bytes::from(vec![7; 1 << 16]);
    let large_append =
        append_message(1, 0, 0, vec![mainstay_raft::Entry { data, ..entry(1, 1, "") }], 0);
    let bytes = encode_append_stream(&[large_append]).freeze();
    let input_range = bytes.as_ptr_range();

    let mut decoder = AppendStreamDecoder::new(MemberId(2), MemberId(1));
    let mut input = ChunkQueue::default();
    input.push(bytes);

    let Ok(Some(PeerStreamItem::Message(message))) = decoder.decode(&mut input) else {
        panic!("expected a decoded message")
    };
    assert!(input_range.contains(&message.entries[0].data.as_ptr()), "the data was copied");
}

#[test]
fn stream_decoders_reject_oversized_length_before_payload_arrives() {
    let frames: [&[u8]; 6] = [
        &[3],                                                  // an unknown frame type
        &[1, 0, 0, 0, 0, 0, 16, 0, 1],                         // 2^20 + 1 entries
        &[1, 255, 255, 255, 255, 255, 255, 255, 255],          // `u64::MAX` entries
        &[1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 32, 0, 0, 1], // an entry of 512 MiB + 1 byte
        &[2, 0, 0, 0, 0, 32, 0, 0, 1],                         // a message of 512 MiB + 1 byte
        &[2, 255, 255, 255, 255, 255, 255, 255, 255],
    ];
    for frame in frames {
        assert!(decode_append_stream(frame, 4).is_err(), "{frame:?}");
    }
    assert!(decode_message_stream(&[0, 0, 0, 0, 0, 16, 0, 1], 8).is_err());

    let mut decoder = MessageStreamDecoder::new(3);
    let mut input = ChunkQueue::default();
    input.push(Bytes::from_static(&[0, 0, 0, 0, 0, 0, 0, 4, 8, 0, 16, 0]));
    let error = decoder.decode(&mut input).expect_err("the message exceeds the limit");
    assert_eq!(error.to_string(), "rafthttp: error limit exceeded");
}

#[test]
fn append_stream_rejects_other_message_kinds() {
    let heartbeat = Message { kind: MessageKind::Heartbeat, ..append_message(1, 0, 0, vec![], 0) };
    let mut bytes = BytesMut::from(&[2, 0, 0, 0, 0, 0, 0, 0][..]);
    bytes.extend_from_slice(&[
        u8::try_from(message_len(&heartbeat)).expect("the length fits in u8")
    ]);
    encode_message(&heartbeat, &mut bytes);
    assert!(decode_append_stream(&bytes, 100).is_err());
}

#[test]
fn append_stream_rejects_entry_after_maximum_index() {
    let max_index = u64::MAX >> 1;
    let appends = [
        append_message(1, 1, max_index - 1, vec![], 0),
        append_message(1, 1, max_index - 1, vec![entry(1, max_index, "")], 0),
        append_message(1, 1, max_index, vec![entry(1, max_index + 1, "")], 0),
    ];

    // The entry at the maximum index is accepted in a compact frame.
    assert_eq!(read_frame_types(&encode_append_stream(&appends[..2])), [2, 1]);

    let error = decode_append_stream(&encode_append_stream(&appends), 100)
        .expect_err("the last index is too large");
    assert_eq!(error.to_string(), "a term or an index is out of range");
}

#[test]
fn chunk_queue_reassembles_single_byte_chunks() {
    let mut input = ChunkQueue::default();
    for n in 0..300_000_u32 {
        input.push(Bytes::copy_from_slice(&n.to_be_bytes()[3..]));
    }
    assert_eq!(input.len(), 300_000);

    let bytes = input.take(300_000).expect("all bytes are buffered");
    assert!(bytes.iter().zip(0..300_000_u32).all(|(byte, n)| *byte == n.to_be_bytes()[3]));
    assert!(input.is_empty() && input.take(1).is_none());
}

#[test]
fn chunk_queue_preserves_order_of_small_and_large_chunks() {
    let mut input = ChunkQueue::default();
    let mut offset = 0_u32;
    let mut expected = Vec::new();
    for length in [10, 20, 5_000, 30, 70_000, 1, 1, 4_096, 4_095, 3, 66_000, 2] {
        let chunk: Vec<u8> = (offset..offset + length).map(|n| (n % 251) as u8).collect();
        offset += length;
        expected.extend_from_slice(&chunk);
        input.push(Bytes::from(chunk));
    }

    let mut actual = vec![input.take_u8().expect("the queue is not empty")];
    for count in [9, 1, 4_000, 100_000, 1_500] {
        actual.extend_from_slice(&input.take(count).expect("enough bytes are buffered"));
    }
    for chunk in input.drain() {
        actual.extend_from_slice(&chunk);
    }
    assert!(actual == expected && input.is_empty());
}

/// A decoded entry needs far more memory than its encoding, so a byte limit is not enough.
#[test]
fn message_with_too_many_entries_is_rejected() {
    let decode_entries = |count: usize| decode_message([0x3a, 0].repeat(count).into());
    let limit = PEER_MESSAGE_ENTRIES_MAX;
    assert_eq!(decode_entries(limit).map(|message| message.entries.len()), Ok(limit));
    assert!(decode_entries(limit + 1).is_err());
}

#[test]
fn snapshot_message_with_too_many_voters_is_rejected() {
    let encode_field = |tag: u8, payload: Vec<u8>| {
        let mut header = vec![tag];
        prost::encode_length_delimiter(payload.len(), &mut header).expect("a `Vec` can grow");
        [header, payload].concat()
    };
    // The voters are encoded unpacked in `snapshot.metadata.conf_state`.
    let decode_voters = |count: usize| {
        let index_field = vec![0x10, 9];
        let metadata = [encode_field(0x0a, [8, 1].repeat(count)), index_field].concat();
        decode_message(encode_field(0x4a, encode_field(0x12, metadata)).into())
    };

    assert!(decode_voters(100).is_ok());
    assert!(decode_voters(10_000).is_err());
}

/// Otherwise a peer could bypass the memory budget by withholding the last bytes of an append.
#[test]
fn append_decoder_counts_entry_memory_until_commit_index_arrives() {
    let only_entry = entry(1, 1, "data");
    let expected_bytes = entry_len(&only_entry) + size_of_val(&only_entry);
    let first_append = append_message(1, 1, 0, vec![], 0);
    let compact_append = append_message(1, 1, 0, vec![only_entry], 1);
    let mut bytes = encode_append_stream(&[first_append.clone(), compact_append.clone()]).freeze();
    let commit_index_bytes = bytes.split_off(bytes.len() - 8);

    let mut decoder = AppendStreamDecoder::new(MemberId(2), MemberId(1));
    let mut input = ChunkQueue::default();
    input.push(bytes);
    assert_eq!(decoder.decode(&mut input), Ok(Some(PeerStreamItem::Message(first_append))));
    assert_eq!(decoder.decode(&mut input), Ok(None));
    assert_eq!(decoder.partial_message_bytes(), expected_bytes);

    input.push(commit_index_bytes);
    assert_eq!(decoder.decode(&mut input), Ok(Some(PeerStreamItem::Message(compact_append))));
    assert_eq!(decoder.partial_message_bytes(), 0);
}

#[test]
fn append_decoder_limits_total_size_of_entries() {
    let large_entry = mainstay_raft::Entry { data: vec![7; 1 << 20].into(), ..entry(1, 1, "") };
    let mut frame = BytesMut::from(&(entry_len(&large_entry) as u64).to_be_bytes()[..]);
    encode_entry(&large_entry, &mut frame);
    let frame = frame.freeze();

    let mut decoder = AppendStreamDecoder::new(MemberId(2), MemberId(1));
    let mut input = ChunkQueue::default();
    input.push(Bytes::from_static(&[1, 0, 0, 0, 0, 0, 0, 4, 0]));

    let mut entries_sent = 0;
    while decoder.decode(&mut input).is_ok() {
        entries_sent += 1;
        assert!(entries_sent <= 513, "the decoder accepted more than 512 MiB");
        input.push(frame.clone());
    }
    assert!(entries_sent > 500);
}

/// Decoded fields share the input's buffer, so they would keep the unknown fields in memory.
#[test]
fn decode_rejects_input_with_mostly_unknown_fields() {
    let unknown_field = [&[0x7a, 0x80, 0x80, 0x40][..], &vec![0; 1 << 20]].concat();
    let valid_message = append_message(1, 1, 1, vec![entry(1, 2, "kept")], 1);
    let mut bytes = BytesMut::new();
    encode_message(&valid_message, &mut bytes);
    assert_eq!(decode_message(bytes.clone().freeze()), Ok(valid_message));
    bytes.extend_from_slice(&unknown_field);
    assert!(decode_message(bytes.freeze()).is_err());

    let mut bytes = BytesMut::new();
    encode_entry(&entry(1, 2, "kept"), &mut bytes);
    bytes.extend_from_slice(&unknown_field);
    assert!(decode_entry(bytes.freeze()).is_err());

    // Only the last value of a duplicate field is used, so the first counts as unknown.
    let duplicate_context =
        [&[0x62, 0x80, 0x80, 0x40][..], &vec![0; 1 << 20], &[0x62, 1, 1]].concat();
    assert!(decode_message(duplicate_context.into()).is_err());
}

#[test]
fn forwarded_proposal_does_not_keep_other_messages_in_memory() {
    let entries = vec![entry(0, 0, "put")];
    let proposal = Message { kind: MessageKind::Prop, entries, ..Message::default() };
    let mut stream = BytesMut::new();
    encode_stream_message(&proposal, &mut stream);
    encode_stream_heartbeat(&mut stream);
    let chunk = stream.freeze();

    let mut input = ChunkQueue::default();
    input.push(chunk.clone());
    let item = MessageStreamDecoder::new(1 << 20).decode(&mut input).unwrap();
    drop(input);

    assert_eq!(item, Some(PeerStreamItem::Message(proposal)));
    assert!(chunk.is_unique());
}
