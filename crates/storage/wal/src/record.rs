//! Encoding and strict decoding of log records.
//!
//! A frame consists of an eight-byte little-endian length field, a `walpb.Record`, and zero padding
//! up to a multiple of eight bytes. The low 56 bits of the field hold the record's length. The top
//! byte is 0x80 plus the length of the padding, or 0 if there is none.
//!
//! The CRC of a record covers the data of all records up to this one, but no length, kind or field
//! tag. The reader checks their form instead, because etcd writes each record in exactly one way:
//! kind, crc, data, with the shortest varints. A record therefore implies its own length, and the
//! length field, the tags and the kind must agree with it. Each of the five kinds has either a
//! fixed position, or data that no other kind can have (see [`WalRecordContent::decode`]).

use bytes::Bytes;
use mainstay_proto::{Message, etcdserverpb, walpb};
use mainstay_raft::{ConfState, Entry, EntryKind, HardState};
use mainstay_types::limits::WAL_RECORD_BYTES_MAX;
use mainstay_types::{ClusterId, Index, MemberId, Term, crc32c_append};

use crate::convert;

/// Size of the length field, in bytes.
pub(crate) const LENGTH_BYTES: usize = 8;
/// Maximum number of bytes before a record's data: length field, kind, checksum and data length.
pub(crate) const FRAMING_BYTES_MAX: usize = LENGTH_BYTES + 2 + 6 + 6;

const KIND_METADATA: u64 = 1;
const KIND_ENTRY: u64 = 2;
const KIND_STATE: u64 = 3;
const KIND_CRC: u64 = 4;
const KIND_SNAPSHOT: u64 = 5;

// Protobuf tags of `walpb.Record`.
pub(crate) const TAG_KIND: u8 = 0x08;
const TAG_CRC: u8 = 0x10;
const TAG_DATA: u8 = 0x1a;

// Protobuf tags of `etcdserverpb.Metadata`.
const TAG_MEMBER_ID: u8 = 0x08;
const TAG_CLUSTER_ID: u8 = 0x10;

// Protobuf tags of `raftpb.Entry`.
const TAG_ENTRY_KIND: u8 = 0x08;
const TAG_ENTRY_TERM: u8 = 0x10;
const TAG_ENTRY_INDEX: u8 = 0x18;
const TAG_ENTRY_DATA: u8 = 0x22;

// Protobuf tags of `raftpb.HardState`.
const TAG_STATE_TERM: u8 = 0x08;
const TAG_STATE_VOTE: u8 = 0x10;
const TAG_STATE_COMMIT: u8 = 0x18;

/// Identifies the owner of a log. It is repeated at the start of every segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalMetadata {
    /// The member that writes the log.
    pub member: MemberId,
    /// The member's cluster.
    pub cluster: ClusterId,
}

/// The log record that refers to a snapshot on disk (`walpb.Snapshot`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotRecord {
    /// The last index that the snapshot covers.
    pub index: Index,
    /// The term of the entry at `index`.
    pub term: Term,
    /// The configuration at `index`. It is absent in logs written by etcd before 3.5. This crate
    /// requires it unless `index` is 0.
    pub conf_state: Option<ConfState>,
}

/// The term of the entries that add the initial members. The first leader has a higher term.
pub(crate) const BOOTSTRAP_TERM: Term = Term(1);

impl SnapshotRecord {
    /// Returns whether this may be the initial snapshot of a cluster restored from a backup. The
    /// restored data is not in any entry, so replaying the whole log cannot rebuild the database.
    pub fn may_be_from_restore(&self) -> bool {
        self.term == BOOTSTRAP_TERM
    }
}

/// The kind of a log record, which determines how its data is decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalRecordKind {
    /// See [`WalRecordContent::Metadata`].
    Metadata,
    /// See [`WalRecordContent::Entry`].
    Entry,
    /// See [`WalRecordContent::State`].
    State,
    /// See [`WalRecordContent::Crc`].
    Crc,
    /// See [`WalRecordContent::Snapshot`].
    Snapshot,
}

impl WalRecordKind {
    pub(crate) fn from_number(number: u64) -> Option<WalRecordKind> {
        match number {
            KIND_METADATA => Some(WalRecordKind::Metadata),
            KIND_ENTRY => Some(WalRecordKind::Entry),
            KIND_STATE => Some(WalRecordKind::State),
            KIND_CRC => Some(WalRecordKind::Crc),
            KIND_SNAPSHOT => Some(WalRecordKind::Snapshot),
            _ => None,
        }
    }
}

/// A decoded length field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LengthField {
    /// Length of the record in bytes, without padding.
    pub(crate) record_len: u64,
    /// Number of zero bytes after the record.
    pub(crate) padding_len: u64,
}

impl LengthField {
    pub(crate) fn for_record(record_len: usize) -> LengthField {
        let record_len = record_len as u64;
        LengthField { record_len, padding_len: record_len.wrapping_neg() % 8 }
    }

    /// Decodes a length field. Returns `None` if the length is out of range or does not match the
    /// padding.
    pub(crate) fn parse(field: [u8; 8]) -> Option<LengthField> {
        let raw_value = u64::from_le_bytes(field);
        let length = LengthField::for_record((raw_value & 0x00ff_ffff_ffff_ffff) as usize);
        let is_in_range = length.record_len > 0 && length.record_len <= WAL_RECORD_BYTES_MAX;
        (is_in_range && length.to_bytes() == field).then_some(length)
    }

    pub(crate) fn to_bytes(self) -> [u8; 8] {
        let top_byte = if self.padding_len == 0 { 0 } else { 0x80 | self.padding_len };
        (self.record_len | top_byte << 56).to_le_bytes()
    }

    /// Length of the whole frame in bytes.
    pub(crate) fn frame_len(self) -> u64 {
        LENGTH_BYTES as u64 + self.record_len + self.padding_len
    }
}

/// A well-formed record whose checksum has not been verified yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Record<'a> {
    pub(crate) kind: WalRecordKind,
    /// The stored checksum.
    pub(crate) crc: u32,
    /// The payload; empty only for [`WalRecordKind::Crc`].
    pub(crate) data: &'a [u8],
    /// Length of the encoded record in bytes, determined without the frame's length field.
    pub(crate) len: usize,
}

impl<'a> Record<'a> {
    /// Reads only the checksum of the record at the start of `bytes`.
    pub(crate) fn stored_crc(bytes: &'a [u8]) -> Option<u32> {
        let mut decoder = StrictDecoder { bytes, offset: 0 };
        decoder.read_field(TAG_KIND)?;
        decoder.read_field(TAG_CRC).and_then(|crc| u32::try_from(crc).ok())
    }

    /// Computes the length of the record at the start of `bytes` from its header alone.
    pub(crate) fn stored_len(bytes: &'a [u8]) -> Option<u64> {
        let mut decoder = StrictDecoder { bytes, offset: 0 };
        decoder.read_field(TAG_KIND)?;
        decoder.read_field(TAG_CRC)?;
        let data_len = decoder.read_field(TAG_DATA)?;
        data_len.checked_add(decoder.offset as u64)
    }

    /// Decodes the record at the start of `bytes`. More bytes may follow.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Record<'a>> {
        let mut decoder = StrictDecoder { bytes, offset: 0 };
        let kind = WalRecordKind::from_number(decoder.read_field(TAG_KIND)?)?;
        let crc = u32::try_from(decoder.read_field(TAG_CRC)?).ok()?;
        let data = if kind == WalRecordKind::Crc {
            &[]
        } else {
            let data_len = usize::try_from(decoder.read_field(TAG_DATA)?).ok()?;
            decoder.read_bytes(data_len).filter(|data| !data.is_empty())?
        };
        Some(Record { kind, crc, data, len: decoder.offset })
    }

    /// Whether the stored checksum is correct, given the previous record's. A
    /// [`WalRecordKind::Crc`] record is always valid, because it sets the running checksum.
    pub(crate) fn has_valid_crc(&self, previous_crc: u32) -> bool {
        self.computed_crc(previous_crc) == self.crc
    }

    /// Computes the checksum that this record should have, given the previous record's.
    pub(crate) fn computed_crc(&self, previous_crc: u32) -> u32 {
        if self.kind == WalRecordKind::Crc {
            self.crc
        } else {
            crc32c_append(previous_crc, self.data)
        }
    }
}

/// A protobuf decoder that accepts only the encoding that etcd writes.
struct StrictDecoder<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> StrictDecoder<'a> {
    /// Reads `tag` and the varint that follows it.
    fn read_field(&mut self, tag: u8) -> Option<u64> {
        self.expect_tag(tag)?;
        self.read_varint()
    }

    fn expect_tag(&mut self, tag: u8) -> Option<()> {
        (self.read_byte()? == tag).then_some(())
    }

    fn read_byte(&mut self) -> Option<u8> {
        let byte = *self.bytes.get(self.offset)?;
        self.offset += 1;
        Some(byte)
    }

    /// Reads a varint. Returns `None` if it overflows or is not in its shortest form.
    fn read_varint(&mut self) -> Option<u64> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.read_byte()?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits {
                return None;
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                return (byte != 0 || shift == 0).then_some(value);
            }
        }
        None
    }

    fn read_bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let bytes = self.bytes.get(self.offset..self.offset.checked_add(len)?)?;
        self.offset += len;
        Some(bytes)
    }

    fn is_at_end(&self) -> bool {
        self.offset == self.bytes.len()
    }
}

/// The reason why the data of a record with a valid checksum cannot be decoded.
#[derive(Debug)]
pub(crate) enum ContentError {
    /// No version writes such data in a record of this kind.
    Invalid { expected: &'static str, found: String },
    /// The data has a field or value that this version does not know.
    NewerFormat(String),
}

/// The decoded data of a record.
#[derive(Debug)]
pub enum WalRecordContent {
    /// The owner of the log, in the second record of each segment.
    Metadata(WalMetadata),
    /// A Raft entry, which replaces earlier records from its index on.
    Entry(Entry),
    /// The term, vote and commit index.
    State(HardState),
    /// A reference to a snapshot on disk.
    Snapshot(SnapshotRecord),
    /// The start of a segment, with only the running checksum.
    Crc,
}

impl WalRecordContent {
    /// Decodes the data of a record.
    ///
    /// The checksum does not cover the kind, so a flipped bit can turn one kind into another. An
    /// entry without data and a hard state have the same three fields, and two rules distinguish
    /// them: a hard state has a nonzero term, and only an entry of kind 0 may lack data. If a hard
    /// state is decoded as an entry, its term becomes the kind. Kinds 1 and 2 require data, and
    /// larger kinds do not exist.
    pub(crate) fn decode(
        kind: WalRecordKind,
        data: &[u8],
    ) -> Result<WalRecordContent, ContentError> {
        match kind {
            WalRecordKind::Metadata => decode_metadata(data).map(WalRecordContent::Metadata),
            WalRecordKind::Entry => decode_entry(data).map(WalRecordContent::Entry),
            WalRecordKind::State => decode_hard_state(data).map(WalRecordContent::State),
            WalRecordKind::Snapshot => decode_snapshot(data).map(WalRecordContent::Snapshot),
            WalRecordKind::Crc => Ok(WalRecordContent::Crc),
        }
    }

    /// Decodes an entry or hard state whose checksum is valid but whose stored kind is damaged. The
    /// result is unambiguous, because such data is not valid for any other kind of record.
    pub(crate) fn decode_without_kind(data: &[u8]) -> Option<WalRecordContent> {
        WalRecordContent::decode(WalRecordKind::Entry, data)
            .or_else(|_| WalRecordContent::decode(WalRecordKind::State, data))
            .ok()
    }
}

fn decode_metadata(data: &[u8]) -> Result<WalMetadata, ContentError> {
    let invalid_data_error =
        |found: String| ContentError::Invalid { expected: "a member and a cluster", found };
    let etcdserverpb::Metadata { node_id, cluster_id } = etcdserverpb::Metadata::decode(data)
        .map_err(|error| invalid_data_error(error.to_string()))?;
    match (node_id, cluster_id) {
        (Some(member), Some(cluster)) => {
            Ok(WalMetadata { member: MemberId(member), cluster: ClusterId(cluster) })
        }
        _ => Err(invalid_data_error("one without the other".into())),
    }
}

fn decode_snapshot(data: &[u8]) -> Result<SnapshotRecord, ContentError> {
    let invalid_data_error =
        |found: String| ContentError::Invalid { expected: "a snapshot's index and term", found };
    let message =
        walpb::Snapshot::decode(data).map_err(|error| invalid_data_error(error.to_string()))?;
    match (message.index, message.term) {
        (Some(index), Some(term)) => Ok(SnapshotRecord {
            index: Index(index),
            term: Term(term),
            conf_state: message.conf_state.map(convert::conf_state_from_pb),
        }),
        _ => Err(invalid_data_error("one without the other".into())),
    }
}

fn read_hard_state_fields(decoder: &mut StrictDecoder<'_>) -> Option<HardState> {
    let term = Term(decoder.read_field(TAG_STATE_TERM)?);
    let vote = MemberId(decoder.read_field(TAG_STATE_VOTE)?);
    let commit = Index(decoder.read_field(TAG_STATE_COMMIT)?);
    Some(HardState { term, vote, commit })
}

/// The unvalidated fields that precede an entry's data.
struct EntryHeader {
    kind: u64,
    term: u64,
    index: u64,
}

fn read_entry_header(decoder: &mut StrictDecoder<'_>) -> Option<EntryHeader> {
    // Since etcd 3.7, the kind is omitted if it is 0. The other fields are always present.
    let has_kind = decoder.bytes.first() == Some(&TAG_ENTRY_KIND);
    let kind = if has_kind { decoder.read_field(TAG_ENTRY_KIND)? } else { 0 };
    let term = decoder.read_field(TAG_ENTRY_TERM)?;
    let index = decoder.read_field(TAG_ENTRY_INDEX)?;
    Some(EntryHeader { kind, term, index })
}

fn decode_hard_state(data: &[u8]) -> Result<HardState, ContentError> {
    let invalid_data_error = |found: &str| ContentError::Invalid {
        expected: "a hard state (term, vote, commit)",
        found: found.into(),
    };

    let mut decoder = StrictDecoder { bytes: data, offset: 0 };
    let hard_state =
        read_hard_state_fields(&mut decoder).ok_or_else(|| invalid_data_error("other fields"))?;
    if !decoder.is_at_end() {
        return Err(invalid_data_error("more than these fields"));
    }
    if hard_state.term == Term(0) {
        return Err(invalid_data_error("term 0, as if the record were an entry"));
    }
    Ok(hard_state)
}

fn decode_entry(data: &[u8]) -> Result<Entry, ContentError> {
    let invalid_data_error = |found: &str| ContentError::Invalid {
        expected: "an entry (kind, term, index, data)",
        found: found.into(),
    };

    let mut decoder = StrictDecoder { bytes: data, offset: 0 };
    let EntryHeader { kind, term, index } =
        read_entry_header(&mut decoder).ok_or_else(|| invalid_data_error("other fields"))?;
    let payload = if decoder.is_at_end() {
        &[]
    } else {
        if decoder.expect_tag(TAG_ENTRY_DATA).is_none() {
            return Err(ContentError::NewerFormat("an entry with an unknown field".into()));
        }
        let payload_len = decoder.read_varint().and_then(|len| usize::try_from(len).ok());
        payload_len
            .and_then(|len| decoder.read_bytes(len))
            .ok_or_else(|| invalid_data_error("data cut short"))?
    };
    if !decoder.is_at_end() {
        return Err(ContentError::NewerFormat("an entry with an unknown field".into()));
    }

    let Some(kind) = convert::entry_kind_from_number(kind) else {
        return Err(if payload.is_empty() {
            invalid_data_error("no data and no kind, as if the record were a hard state")
        } else {
            ContentError::NewerFormat(format!("an entry of kind {kind}"))
        });
    };
    if term == 0 || index == 0 {
        return Err(invalid_data_error("term or index 0"));
    }
    if kind != EntryKind::Normal && payload.is_empty() {
        return Err(invalid_data_error("a change of the configuration without data"));
    }

    let data = Bytes::copy_from_slice(payload);
    Ok(Entry { term: Term(term), index: Index(index), kind, data })
}

/// Encodes frames into one buffer and computes the running checksum.
#[derive(Debug)]
pub(crate) struct RecordEncoder {
    /// Checksum of everything encoded so far.
    pub(crate) crc: u32,
    /// Frames that have not been written yet.
    pub(crate) buffer: Vec<u8>,
}

impl RecordEncoder {
    pub(crate) fn new(crc: u32) -> RecordEncoder {
        RecordEncoder { crc, buffer: Vec::new() }
    }

    /// Encodes the first record of a segment, with the running checksum.
    pub(crate) fn encode_crc(&mut self) {
        self.encode_frame(KIND_CRC, &[], &[]);
    }

    pub(crate) fn encode_metadata(&mut self, metadata: WalMetadata) {
        let mut data = FieldBuffer::new();
        data.push_field(TAG_MEMBER_ID, metadata.member.0);
        data.push_field(TAG_CLUSTER_ID, metadata.cluster.0);
        self.encode_frame(KIND_METADATA, data.bytes(), &[]);
    }

    pub(crate) fn encode_entry(&mut self, entry: &Entry) {
        let mut header = FieldBuffer::new();
        header.push_field(TAG_ENTRY_KIND, convert::entry_kind_number(entry.kind));
        header.push_field(TAG_ENTRY_TERM, entry.term.0);
        header.push_field(TAG_ENTRY_INDEX, entry.index.0);
        if !entry.data.is_empty() {
            header.push_field(TAG_ENTRY_DATA, entry.data.len() as u64);
        }
        self.encode_frame(KIND_ENTRY, header.bytes(), &entry.data);
    }

    pub(crate) fn encode_state(&mut self, state: &HardState) {
        let mut data = FieldBuffer::new();
        data.push_field(TAG_STATE_TERM, state.term.0);
        data.push_field(TAG_STATE_VOTE, state.vote.0);
        data.push_field(TAG_STATE_COMMIT, state.commit.0);
        self.encode_frame(KIND_STATE, data.bytes(), &[]);
    }

    pub(crate) fn encode_snapshot(&mut self, snapshot_record: &SnapshotRecord) {
        let message = walpb::Snapshot {
            index: Some(snapshot_record.index.0),
            term: Some(snapshot_record.term.0),
            conf_state: snapshot_record.conf_state.as_ref().map(convert::conf_state_to_pb),
        };
        self.encode_frame(KIND_SNAPSHOT, &message.encode_to_vec(), &[]);
    }

    /// Encodes a frame whose data is `fields` followed by `payload`. Passing them separately
    /// avoids an extra copy of an entry's payload.
    fn encode_frame(&mut self, kind: u64, fields: &[u8], payload: &[u8]) {
        self.crc = crc32c_append(crc32c_append(self.crc, fields), payload);

        let mut header = FieldBuffer::new();
        header.push_field(TAG_KIND, kind);
        header.push_field(TAG_CRC, u64::from(self.crc));
        let data_len = fields.len() + payload.len();
        if kind != KIND_CRC {
            header.push_field(TAG_DATA, data_len as u64);
        }
        let header = header.bytes();

        let length = LengthField::for_record(header.len() + data_len);
        self.buffer.reserve(length.frame_len() as usize);
        self.buffer.extend_from_slice(&length.to_bytes());
        self.buffer.extend_from_slice(header);
        self.buffer.extend_from_slice(fields);
        self.buffer.extend_from_slice(payload);
        self.buffer.extend_from_slice(&[0; 7][..length.padding_len as usize]);
    }
}

/// A stack buffer for up to four encoded fields of at most eleven bytes each.
struct FieldBuffer {
    bytes: [u8; 44],
    len: usize,
}

impl FieldBuffer {
    fn new() -> FieldBuffer {
        FieldBuffer { bytes: [0; 44], len: 0 }
    }

    /// Appends `tag`, followed by `value` as a varint.
    fn push_field(&mut self, tag: u8, mut value: u64) {
        self.push(tag);
        while value >= 0x80 {
            self.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.push(value as u8);
    }

    fn push(&mut self, byte: u8) {
        self.bytes[self.len] = byte;
        self.len += 1;
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}
