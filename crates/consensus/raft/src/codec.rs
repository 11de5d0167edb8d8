//! Protobuf encoding of configuration changes.
//!
//! These are the only entries that Raft decodes: a leader must know whether a forwarded change
//! enters or leaves a joint configuration. Both messages (raftpb.ConfChange and ConfChangeV2) are
//! small, so they are encoded by hand, which avoids a dependency on a protobuf library.

use bytes::Bytes;
use mainstay_types::MemberId;

use crate::{
    ConfChange, ConfChangeKind, ConfChangeSingle, ConfChangeTransition, ConfChangeV2, Entry,
    EntryKind,
};

/// An error returned when bytes cannot be decoded as a configuration change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid configuration change: {reason} at offset {offset}")]
pub struct ConfChangeDecodeError {
    reason: &'static str,
    offset: usize,
}

impl ConfChange {
    /// Encodes the data of an entry of kind [`EntryKind::ConfChange`]. All scalars are written, as
    /// etcd 3.5 does.
    pub fn encode(&self) -> Bytes {
        let mut buffer = Vec::with_capacity(32 + self.context.len());
        put_varint_field(&mut buffer, 1, self.id);
        put_varint_field(&mut buffer, 2, kind_number(self.kind));
        put_varint_field(&mut buffer, 3, self.node.0);
        if !self.context.is_empty() {
            put_bytes_field(&mut buffer, 4, &self.context);
        }
        Bytes::from(buffer)
    }

    /// Decodes the data of an entry of kind [`EntryKind::ConfChange`].
    ///
    /// # Errors
    /// Fails if `data` is not a valid raftpb.ConfChange message.
    pub fn decode(data: &Bytes) -> Result<ConfChange, ConfChangeDecodeError> {
        let mut change = ConfChange::default();
        let mut reader = FieldReader { data, offset: 0 };
        while let Some(field) = reader.read_field()? {
            match field {
                (1, FieldValue::Varint(id)) => change.id = id,
                (2, FieldValue::Varint(kind)) => change.kind = reader.decode_change_kind(kind)?,
                (3, FieldValue::Varint(node)) => change.node = MemberId(node),
                (4, FieldValue::Bytes(context)) => change.context = context,
                _ => {}
            }
        }
        Ok(change)
    }
}

impl ConfChangeV2 {
    /// Encodes the data of an entry of kind [`EntryKind::ConfChangeV2`].
    pub fn encode(&self) -> Bytes {
        let mut buffer = Vec::new();
        if self.transition != ConfChangeTransition::Auto {
            put_varint_field(&mut buffer, 1, transition_number(self.transition));
        }

        for change in &self.changes {
            let mut encoded_change = Vec::with_capacity(16);
            put_varint_field(&mut encoded_change, 1, kind_number(change.kind));
            put_varint_field(&mut encoded_change, 2, change.node.0);
            put_bytes_field(&mut buffer, 2, &encoded_change);
        }

        if !self.context.is_empty() {
            put_bytes_field(&mut buffer, 3, &self.context);
        }
        Bytes::from(buffer)
    }

    /// Decodes the data of an entry of kind [`EntryKind::ConfChangeV2`].
    ///
    /// # Errors
    /// Fails if `data` is not a valid raftpb.ConfChangeV2 message.
    pub fn decode(data: &Bytes) -> Result<ConfChangeV2, ConfChangeDecodeError> {
        let mut change = ConfChangeV2::default();
        let mut reader = FieldReader { data, offset: 0 };
        while let Some(field) = reader.read_field()? {
            match field {
                (1, FieldValue::Varint(number)) => {
                    change.transition = transition_from_number(number)
                        .ok_or_else(|| reader.error_at_offset("an unknown transition"))?;
                }
                (2, FieldValue::Bytes(encoded_change)) => {
                    change.changes.push(decode_single_change(&encoded_change)?)
                }
                (3, FieldValue::Bytes(context)) => change.context = context,
                _ => {}
            }
        }
        Ok(change)
    }

    /// Decodes the change in `entry`, which may have either form. Returns `None` for a normal
    /// entry.
    ///
    /// # Errors
    /// Fails if the entry's data is not a valid message of the entry's kind.
    pub fn from_entry(entry: &Entry) -> Result<Option<ConfChangeV2>, ConfChangeDecodeError> {
        match entry.kind {
            EntryKind::Normal => Ok(None),
            EntryKind::ConfChange => {
                ConfChange::decode(&entry.data).map(|change| Some(change.into()))
            }
            EntryKind::ConfChangeV2 => ConfChangeV2::decode(&entry.data).map(Some),
        }
    }
}

fn decode_single_change(data: &Bytes) -> Result<ConfChangeSingle, ConfChangeDecodeError> {
    let mut change = ConfChangeSingle::default();
    let mut reader = FieldReader { data, offset: 0 };
    while let Some(field) = reader.read_field()? {
        match field {
            (1, FieldValue::Varint(kind)) => change.kind = reader.decode_change_kind(kind)?,
            (2, FieldValue::Varint(node)) => change.node = MemberId(node),
            _ => {}
        }
    }
    Ok(change)
}

fn kind_number(kind: ConfChangeKind) -> u64 {
    match kind {
        ConfChangeKind::AddNode => 0,
        ConfChangeKind::RemoveNode => 1,
        ConfChangeKind::UpdateNode => 2,
        ConfChangeKind::AddLearnerNode => 3,
    }
}

fn transition_number(transition: ConfChangeTransition) -> u64 {
    match transition {
        ConfChangeTransition::Auto => 0,
        ConfChangeTransition::JointImplicit => 1,
        ConfChangeTransition::JointExplicit => 2,
    }
}

fn transition_from_number(number: u64) -> Option<ConfChangeTransition> {
    match number {
        0 => Some(ConfChangeTransition::Auto),
        1 => Some(ConfChangeTransition::JointImplicit),
        2 => Some(ConfChangeTransition::JointExplicit),
        _ => None,
    }
}

fn put_varint_field(buffer: &mut Vec<u8>, field: u8, value: u64) {
    buffer.push(field << 3);
    put_varint(buffer, value);
}

fn put_bytes_field(buffer: &mut Vec<u8>, field: u8, value: &[u8]) {
    buffer.push(field << 3 | 2);
    put_varint(buffer, value.len() as u64);
    buffer.extend_from_slice(value);
}

fn put_varint(buffer: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        buffer.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    buffer.push(value as u8);
}

enum FieldValue {
    Varint(u64),
    Bytes(Bytes),
    /// A fixed-width field. Neither message defines one, so its value is skipped.
    Skipped,
}

struct FieldReader<'a> {
    data: &'a Bytes,
    offset: usize,
}

impl FieldReader<'_> {
    /// Reads the next field's number and value. Returns `None` at the end of the message.
    fn read_field(&mut self) -> Result<Option<(u64, FieldValue)>, ConfChangeDecodeError> {
        if self.offset == self.data.len() {
            return Ok(None);
        }

        let tag = self.read_varint()?;
        let wire_type = tag & 7;
        let value = match wire_type {
            0 => FieldValue::Varint(self.read_varint()?),
            1 => self.read_bytes(8).map(|_| FieldValue::Skipped)?,
            2 => {
                let len = self.read_varint()?;
                FieldValue::Bytes(self.read_bytes(len)?)
            }
            5 => self.read_bytes(4).map(|_| FieldValue::Skipped)?,
            _ => return Err(self.error_at_offset("an unknown wire type")),
        };
        Ok(Some((tag >> 3, value)))
    }

    fn read_varint(&mut self) -> Result<u64, ConfChangeDecodeError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = *self
                .data
                .get(self.offset)
                .ok_or_else(|| self.error_at_offset("a truncated number"))?;
            self.offset += 1;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(self.error_at_offset("a number of more than 64 bits"))
    }

    fn read_bytes(&mut self, len: u64) -> Result<Bytes, ConfChangeDecodeError> {
        let remaining_bytes = (self.data.len() - self.offset) as u64;
        if len > remaining_bytes {
            return Err(self.error_at_offset("a length past the end"));
        }

        let end = self.offset + len as usize;
        let bytes = self.data.slice(self.offset..end);
        self.offset = end;
        Ok(bytes)
    }

    fn decode_change_kind(&self, number: u64) -> Result<ConfChangeKind, ConfChangeDecodeError> {
        match number {
            0 => Ok(ConfChangeKind::AddNode),
            1 => Ok(ConfChangeKind::RemoveNode),
            2 => Ok(ConfChangeKind::UpdateNode),
            3 => Ok(ConfChangeKind::AddLearnerNode),
            _ => Err(self.error_at_offset("an unknown kind")),
        }
    }

    fn error_at_offset(&self, reason: &'static str) -> ConfChangeDecodeError {
        ConfChangeDecodeError { reason, offset: self.offset }
    }
}

#[cfg(test)]
mod tests;
