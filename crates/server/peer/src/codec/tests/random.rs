//! Property tests: every message survives a round trip, including one through prost, and malformed
//! input never causes a panic.

use bytes::{Bytes, BytesMut};
use mainstay_proto::{Message as _, raftpb};
use mainstay_raft::{ConfState, Entry, EntryKind, Message, MessageKind, Snapshot};
use mainstay_types::{Index, MemberId, Term};
use proptest::collection::vec;
use proptest::prelude::*;

use super::super::{
    PeerStreamItem, decode_message, encode_message, encode_stream_message, message_len,
};
use super::{decode_append_stream, decode_message_stream, encode_append_stream};

fn arbitrary_u64() -> impl Strategy<Value = u64> {
    prop_oneof![0..3_u64, any::<u64>(), Just(u64::MAX)]
}

/// Generates a term or index within the range that the decoder accepts.
fn arbitrary_term_or_index() -> impl Strategy<Value = u64> {
    arbitrary_u64().prop_map(|number| number >> 1)
}

fn arbitrary_bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..200).prop_map(Bytes::from)
}

fn arbitrary_entry() -> impl Strategy<Value = Entry> {
    let kind = prop_oneof![
        Just(EntryKind::Normal),
        Just(EntryKind::ConfChange),
        Just(EntryKind::ConfChangeV2)
    ];

    (arbitrary_term_or_index(), arbitrary_term_or_index(), kind, arbitrary_bytes()).prop_map(
        |(term, index, kind, data)| Entry { term: Term(term), index: Index(index), kind, data },
    )
}

fn arbitrary_member_ids() -> impl Strategy<Value = Vec<MemberId>> {
    vec(arbitrary_u64().prop_map(MemberId), 0..4)
}

fn arbitrary_snapshot() -> impl Strategy<Value = Snapshot> {
    let conf_state =
        (
            arbitrary_member_ids(),
            arbitrary_member_ids(),
            arbitrary_member_ids(),
            arbitrary_member_ids(),
            any::<bool>(),
        )
            .prop_map(|(voters, learners, voters_outgoing, learners_next, auto_leave)| {
                ConfState { voters, learners, voters_outgoing, learners_next, auto_leave }
            });

    (arbitrary_bytes(), 1..u64::MAX >> 1, arbitrary_term_or_index(), conf_state).prop_map(
        |(data, index, term, conf_state)| Snapshot {
            data,
            index: Index(index),
            term: Term(term),
            conf_state,
        },
    )
}

fn arbitrary_message() -> impl Strategy<Value = Message> {
    let header_fields = (0..24_usize, arbitrary_u64(), arbitrary_u64(), arbitrary_term_or_index());
    let log_fields = (
        arbitrary_term_or_index(),
        arbitrary_term_or_index(),
        vec(arbitrary_entry(), 0..5),
        arbitrary_term_or_index(),
    );
    let other_fields = (
        proptest::option::of(arbitrary_snapshot()),
        any::<bool>(),
        arbitrary_term_or_index(),
        arbitrary_bytes(),
    );

    (header_fields, log_fields, other_fields).prop_map(
        |((kind, to, from, term), log_fields, other_fields)| {
            let (log_term, index, entries, commit) = log_fields;
            let (snapshot, reject, reject_hint, context) = other_fields;
            Message {
                kind: MessageKind::ALL[kind],
                to: MemberId(to),
                from: MemberId(from),
                term: Term(term),
                log_term: Term(log_term),
                index: Index(index),
                entries,
                commit: Index(commit),
                snapshot: snapshot.map(Box::new),
                reject,
                reject_hint: Index(reject_hint),
                context,
            }
        },
    )
}

/// Generates appends that, like a leader's, mostly continue from the previous one.
fn arbitrary_appends() -> impl Strategy<Value = Vec<Message>> {
    let append_params = (0..4_u64, 0..2_u64, vec(arbitrary_bytes(), 0..3));
    vec(append_params, 1..12).prop_map(|params_per_append| {
        let mut term = 1;
        let mut index = 5;
        let mut messages = Vec::new();
        for (rewind_choice, term_increase, payloads) in params_per_append {
            let log_term = term;
            term += term_increase;
            // One append in four goes back to an earlier index, like a retransmission.
            if rewind_choice == 0 {
                index -= 2.min(index);
            }

            let previous_index = index;
            let entries: Vec<Entry> = payloads
                .into_iter()
                .zip(index + 1..)
                .map(|(data, index)| Entry {
                    term: Term(term),
                    index: Index(index),
                    data,
                    ..Entry::default()
                })
                .collect();
            index += entries.len() as u64;
            messages.push(super::append_message(
                term,
                log_term,
                previous_index,
                entries,
                previous_index,
            ));
        }
        messages
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn message_encoding_round_trips(message in arbitrary_message()) {
        let mut out = BytesMut::new();
        encode_message(&message, &mut out);
        prop_assert_eq!(out.len(), message_len(&message));
        prop_assert_eq!(decode_message(out.freeze()), Ok(message));
    }

    #[test]
    fn message_encoding_round_trips_through_prost(message in arbitrary_message()) {
        let mut out = BytesMut::new();
        encode_message(&message, &mut out);
        let prost_message = raftpb::Message::decode(&out[..]).expect("a valid message");
        let prost_bytes = Bytes::from(prost_message.encode_to_vec());
        prop_assert_eq!(decode_message(prost_bytes), Ok(message));
    }

    #[test]
    fn append_stream_round_trips_with_any_chunk_size(
        messages in arbitrary_appends(),
        chunk_len in 1..200_usize,
    ) {
        let bytes = encode_append_stream(&messages);
        let expected: Vec<PeerStreamItem> =
            messages.into_iter().map(PeerStreamItem::Message).collect();
        prop_assert_eq!(decode_append_stream(&bytes, chunk_len), Ok(expected));
    }

    #[test]
    fn message_stream_decodes_with_any_chunk_size(
        messages in vec(arbitrary_message(), 1..6),
        chunk_len in 1..200_usize,
    ) {
        let mut bytes = BytesMut::new();
        for message in &messages {
            encode_stream_message(message, &mut bytes);
        }

        let items = decode_message_stream(&bytes, chunk_len).expect("a valid stream");
        prop_assert_eq!(items.len(), messages.len());
    }

    #[test]
    fn decoders_do_not_panic_on_random_bytes(
        bytes in vec(any::<u8>(), 0..2_000),
        chunk_len in 1..100_usize,
    ) {
        // The results do not matter, only that nothing panics.
        let _ = decode_message(Bytes::copy_from_slice(&bytes));
        let _ = decode_append_stream(&bytes, chunk_len);
        let _ = decode_message_stream(&bytes, chunk_len);
    }

    #[test]
    fn append_decoder_does_not_panic_on_bit_flip(
        messages in arbitrary_appends(),
        offset in any::<prop::sample::Index>(),
        bit in 0..8_u8,
    ) {
        let mut bytes = encode_append_stream(&messages);
        let offset = offset.index(bytes.len());
        bytes[offset] ^= 1 << bit;
        let _ = decode_append_stream(&bytes, 33);
    }

    #[test]
    fn message_stream_yields_nothing_for_truncated_message(
        message in arbitrary_message(),
        truncated_len in any::<prop::sample::Index>(),
    ) {
        let mut bytes = BytesMut::new();
        encode_stream_message(&message, &mut bytes);
        let truncated_len = truncated_len.index(bytes.len());
        prop_assert_eq!(decode_message_stream(&bytes[..truncated_len], 7), Ok(vec![]));
    }
}
