//! Protobuf encoding of Raft messages and entries (raftpb).
//!
//! The encoder matches etcd 3.5: it writes every numeric field, even if zero, and always writes a
//! snapshot, even if empty. It omits empty byte fields, just as Go omits nil slices. The decoder
//! accepts messages from 3.5 to 3.7, treating missing fields as zero and empty snapshots as absent.

use bytes::{BufMut as _, Bytes, BytesMut};
use mainstay_raft::{ConfState, Entry, EntryKind, Message, MessageKind, Snapshot};
use mainstay_types::limits::PEER_MESSAGE_ENTRIES_MAX;
use mainstay_types::{Index, MemberId, Term};
use prost::encoding::encoded_len_varint;

use super::PeerProtocolError;
use super::wire::{
    FieldValue, bytes_field_len, put_bytes_header, put_varint_field, read_field, read_varint,
    varint_field_len,
};

/// Returns the number of bytes that [`encode_entry`] appends.
pub fn entry_len(entry: &Entry) -> usize {
    // The `kind` field occupies two bytes.
    let varints_len = 2 + varint_field_len(entry.term.0) + varint_field_len(entry.index.0);
    varints_len + optional_field_len(&entry.data)
}

/// Appends the protobuf encoding of `entry` to `out`.
pub fn encode_entry(entry: &Entry, out: &mut BytesMut) {
    let kind = match entry.kind {
        EntryKind::Normal => 0,
        EntryKind::ConfChange => 1,
        EntryKind::ConfChangeV2 => 2,
    };

    put_varint_field(out, 1, kind);
    put_varint_field(out, 2, entry.term.0);
    put_varint_field(out, 3, entry.index.0);
    put_optional_field(out, 4, &entry.data);
}

/// Decodes an entry without copying: its payload is a slice of `data`.
///
/// # Errors
/// Fails if `data` is malformed, consists mostly of unknown fields, or has an unknown entry kind.
pub fn decode_entry(mut data: Bytes) -> Result<Entry, PeerProtocolError> {
    let mut entry = Entry::default();
    let input_len = data.len();

    while let Some(field) = read_field(&mut data)? {
        match field {
            (1, FieldValue::Varint(0)) => entry.kind = EntryKind::Normal,
            (1, FieldValue::Varint(1)) => entry.kind = EntryKind::ConfChange,
            (1, FieldValue::Varint(2)) => entry.kind = EntryKind::ConfChangeV2,
            (1, FieldValue::Varint(_)) => {
                return Err(PeerProtocolError("an entry is of an unknown kind"));
            }
            (2, FieldValue::Varint(term)) => entry.term = Term(term),
            (3, FieldValue::Varint(index)) => entry.index = Index(index),
            (4, FieldValue::Bytes(bytes)) => entry.data = bytes,
            (1..=4, _) => return Err(WRONG_WIRE_TYPE),
            _ => {}
        }
    }

    check_unknown_fields(input_len, entry_len(&entry))?;
    Ok(entry)
}

/// Rejects input that consists mostly of unknown or duplicate fields. Decoded fields share the
/// input's buffer, so even a small field would keep the whole input in memory.
fn check_unknown_fields(input_len: usize, recognized_len: usize) -> Result<(), PeerProtocolError> {
    if input_len > 2 * recognized_len + UNKNOWN_BYTES_MAX {
        return Err(PeerProtocolError("most of it is unrecognized"));
    }
    Ok(())
}

/// Allowance for unknown fields, which a later etcd version may add.
const UNKNOWN_BYTES_MAX: usize = 1 << 10;

/// Returns the number of bytes that [`encode_message`] appends.
pub fn message_len(message: &Message) -> usize {
    let varints = [
        message.kind as u64,
        message.to.0,
        message.from.0,
        message.term.0,
        message.log_term.0,
        message.index.0,
        message.commit.0,
        message.reject_hint.0,
    ];
    let varints_len: usize = varints.into_iter().map(varint_field_len).sum();
    let entries_len: usize =
        message.entries.iter().map(|entry| bytes_field_len(entry_len(entry))).sum();
    let snapshot_len = message.snapshot.as_deref().map_or(EMPTY_SNAPSHOT.len(), snapshot_len);

    // The `reject` field occupies two bytes.
    varints_len
        + 2
        + entries_len
        + bytes_field_len(snapshot_len)
        + optional_field_len(&message.context)
}

/// Appends the protobuf encoding of `message` to `out`.
pub fn encode_message(message: &Message, out: &mut BytesMut) {
    put_varint_field(out, 1, message.kind as u64);
    put_varint_field(out, 2, message.to.0);
    put_varint_field(out, 3, message.from.0);
    put_varint_field(out, 4, message.term.0);
    put_varint_field(out, 5, message.log_term.0);
    put_varint_field(out, 6, message.index.0);

    for entry in &message.entries {
        put_bytes_header(out, 7, entry_len(entry));
        encode_entry(entry, out);
    }
    put_varint_field(out, 8, message.commit.0);

    match message.snapshot.as_deref() {
        Some(snapshot) => {
            put_bytes_header(out, 9, snapshot_len(snapshot));
            encode_snapshot(snapshot, out);
        }
        None => {
            put_bytes_header(out, 9, EMPTY_SNAPSHOT.len());
            out.put_slice(&EMPTY_SNAPSHOT);
        }
    }

    put_varint_field(out, 10, u64::from(message.reject));
    put_varint_field(out, 11, message.reject_hint.0);
    put_optional_field(out, 12, &message.context);
}

/// Decodes a message without copying: entry data, snapshot data and context are slices of `data`.
///
/// # Errors
/// Fails if `data` is malformed or consists mostly of unknown fields, if the message kind is
/// unknown, if a term or index is out of range, or if there are too many entries.
pub fn decode_message(mut data: Bytes) -> Result<Message, PeerProtocolError> {
    let mut message = Message::default();
    let input_len = data.len();

    while let Some(field) = read_field(&mut data)? {
        match field {
            (1, FieldValue::Varint(number)) => {
                let kind = i32::try_from(number).ok().and_then(MessageKind::from_number);
                message.kind = kind.ok_or(PeerProtocolError("a message is of an unknown kind"))?;
            }
            (2, FieldValue::Varint(to)) => message.to = MemberId(to),
            (3, FieldValue::Varint(from)) => message.from = MemberId(from),
            (4, FieldValue::Varint(term)) => message.term = Term(term),
            (5, FieldValue::Varint(term)) => message.log_term = Term(term),
            (6, FieldValue::Varint(index)) => message.index = Index(index),
            (7, FieldValue::Bytes(bytes)) => {
                if message.entries.len() == PEER_MESSAGE_ENTRIES_MAX {
                    return Err(PeerProtocolError("a message has too many entries"));
                }
                message.entries.push(decode_entry(bytes)?);
            }
            (8, FieldValue::Varint(commit)) => message.commit = Index(commit),
            (9, FieldValue::Bytes(bytes)) => {
                let snapshot = message.snapshot.get_or_insert_default();
                decode_snapshot(bytes, snapshot)?;
            }
            (10, FieldValue::Varint(reject)) => message.reject = reject != 0,
            (11, FieldValue::Varint(hint)) => message.reject_hint = Index(hint),
            (12, FieldValue::Bytes(context)) => message.context = context,
            (1..=12, _) => return Err(WRONG_WIRE_TYPE),
            // This also skips fields 13 and 14, which upstream only uses between its own threads.
            _ => {}
        }
    }

    message.snapshot = message.snapshot.filter(|snapshot| snapshot.index.0 > 0);
    check_terms_and_indexes(&message)?;
    check_unknown_fields(input_len, message_len(&message))?;
    Ok(message)
}

/// Rejects terms and indexes that no cluster can ever reach. A member that accepted one would run
/// out of higher values and could never be elected again.
pub(crate) fn check_terms_and_indexes(message: &Message) -> Result<(), PeerProtocolError> {
    let Message { term, log_term, index, commit, reject_hint, .. } = message;
    // Mainstay 0.3.0 sends `u64::MAX` in this unused field of a bound proposal (raft.md 9.5).
    let commit = if message.is_bound_proposal() { 0 } else { commit.0 };
    let message_values = [term.0, log_term.0, index.0, commit, reject_hint.0];
    let snapshot_values =
        message.snapshot.iter().flat_map(|snapshot| [snapshot.index.0, snapshot.term.0]);
    let entry_values = message.entries.iter().flat_map(|entry| [entry.index.0, entry.term.0]);

    let mut values = message_values.into_iter().chain(snapshot_values).chain(entry_values);
    if values.any(|value| value > TERM_OR_INDEX_MAX) {
        return Err(PeerProtocolError("a term or an index is out of range"));
    }
    Ok(())
}

/// The largest term or index that Mainstay's Raft implementation supports.
const TERM_OR_INDEX_MAX: u64 = u64::MAX >> 1;

const WRONG_WIRE_TYPE: PeerProtocolError = PeerProtocolError("a field has the wrong wire type");

/// The bytes that etcd 3.5 writes for an absent snapshot.
const EMPTY_SNAPSHOT: [u8; 10] = [0x12, 8, 0x0a, 2, 0x28, 0, 0x10, 0, 0x18, 0];

fn snapshot_len(snapshot: &Snapshot) -> usize {
    optional_field_len(&snapshot.data) + bytes_field_len(snapshot_metadata_len(snapshot))
}

fn snapshot_metadata_len(snapshot: &Snapshot) -> usize {
    let conf_state_field_len = bytes_field_len(conf_state_len(&snapshot.conf_state));
    conf_state_field_len + varint_field_len(snapshot.index.0) + varint_field_len(snapshot.term.0)
}

fn encode_snapshot(snapshot: &Snapshot, out: &mut BytesMut) {
    put_optional_field(out, 1, &snapshot.data);
    put_bytes_header(out, 2, snapshot_metadata_len(snapshot));
    put_bytes_header(out, 1, conf_state_len(&snapshot.conf_state));
    encode_conf_state(&snapshot.conf_state, out);
    put_varint_field(out, 2, snapshot.index.0);
    put_varint_field(out, 3, snapshot.term.0);
}

fn decode_snapshot(mut data: Bytes, snapshot: &mut Snapshot) -> Result<(), PeerProtocolError> {
    while let Some(field) = read_field(&mut data)? {
        match field {
            (1, FieldValue::Bytes(bytes)) => snapshot.data = bytes,
            (2, FieldValue::Bytes(bytes)) => decode_snapshot_metadata(bytes, snapshot)?,
            (1..=2, _) => return Err(WRONG_WIRE_TYPE),
            _ => {}
        }
    }
    Ok(())
}

fn decode_snapshot_metadata(
    mut data: Bytes,
    snapshot: &mut Snapshot,
) -> Result<(), PeerProtocolError> {
    while let Some(field) = read_field(&mut data)? {
        match field {
            (1, FieldValue::Bytes(bytes)) => decode_conf_state(bytes, &mut snapshot.conf_state)?,
            (2, FieldValue::Varint(index)) => snapshot.index = Index(index),
            (3, FieldValue::Varint(term)) => snapshot.term = Term(term),
            (1..=3, _) => return Err(WRONG_WIRE_TYPE),
            _ => {}
        }
    }
    Ok(())
}

/// Returns the ID lists in the order of their protobuf field numbers, 1 to 4.
fn member_lists(state: &ConfState) -> [&Vec<MemberId>; 4] {
    [&state.voters, &state.learners, &state.voters_outgoing, &state.learners_next]
}

fn conf_state_len(state: &ConfState) -> usize {
    let ids = member_lists(state).into_iter().flatten();
    // The `auto_leave` field occupies two bytes.
    ids.map(|id| varint_field_len(id.0)).sum::<usize>() + 2
}

fn encode_conf_state(state: &ConfState, out: &mut BytesMut) {
    for (field_number, ids) in (1..).zip(member_lists(state)) {
        for id in ids {
            put_varint_field(out, field_number, id.0);
        }
    }
    put_varint_field(out, 5, u64::from(state.auto_leave));
}

fn decode_conf_state(mut data: Bytes, state: &mut ConfState) -> Result<(), PeerProtocolError> {
    while let Some((field_number, value)) = read_field(&mut data)? {
        let ids = match field_number {
            1 => &mut state.voters,
            2 => &mut state.learners,
            3 => &mut state.voters_outgoing,
            4 => &mut state.learners_next,
            5 => {
                let FieldValue::Varint(flag) = value else { return Err(WRONG_WIRE_TYPE) };
                state.auto_leave = flag != 0;
                continue;
            }
            _ => continue,
        };

        match value {
            FieldValue::Varint(id) => push_member_id(ids, id)?,
            // Upstream never writes packed IDs, but its decoder accepts them.
            FieldValue::Bytes(mut packed_ids) => {
                while !packed_ids.is_empty() {
                    push_member_id(ids, read_varint(&mut packed_ids)?)?;
                }
            }
            FieldValue::Skipped => return Err(WRONG_WIRE_TYPE),
        }
    }
    Ok(())
}

fn push_member_id(ids: &mut Vec<MemberId>, id: u64) -> Result<(), PeerProtocolError> {
    if ids.len() == CONFIGURATION_IDS_MAX {
        return Err(PeerProtocolError("a configuration has too many members"));
    }
    ids.push(MemberId(id));
    Ok(())
}

/// Maximum number of members per role in a received configuration, far above any real cluster.
const CONFIGURATION_IDS_MAX: usize = 4_096;

fn optional_field_len(bytes: &Bytes) -> usize {
    if bytes.is_empty() { 0 } else { 1 + encoded_len_varint(bytes.len() as u64) + bytes.len() }
}

fn put_optional_field(out: &mut BytesMut, field: u8, bytes: &Bytes) {
    if !bytes.is_empty() {
        put_bytes_header(out, field, bytes.len());
        out.put_slice(bytes);
    }
}
