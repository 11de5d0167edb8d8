//! What the index knows about one put or deletion.

use mainstay_types::{LeaseId, Revision};
use prost::encoding::encoded_len_varint;

use crate::sizes::{KeySizes, KeySummary};

/// A put or deletion of a key, without the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyChange {
    main: i64,
    /// The sub revision, narrowed to 32 bits so that the whole struct fits into 32 bytes.
    sub: u32,
    /// Combined length of the key and the value.
    pub(crate) bytes: u32,
    /// Main revision of the put that created the key; 0 for a deletion.
    pub(crate) create_revision: i64,
    /// The version in the upper 56 bits, and [`KeyChange::extra_bytes`] in the lowest byte.
    version_and_extra_bytes: u64,
}

/// Value of [`KeyChange::extra_bytes`] for a row whose length cannot be derived from the change.
const UNKNOWN_EXTRA_BYTES: u8 = u8::MAX;

/// Returns the encoded length of an integer field of a `KeyValue`, including its tag.
fn int_field_len(value: i64) -> usize {
    if value == 0 { 0 } else { 1 + encoded_len_varint(value as u64) }
}

/// Returns the encoded length of a bytes field of a `KeyValue`, including its tag and length.
fn bytes_field_len(data_len: usize) -> usize {
    int_field_len(data_len as i64) + data_len
}

impl KeyChange {
    /// Creates a change. `revision.sub` must fit into 32 bits, which holds for every
    /// transaction, and `version` must fit into 56 bits.
    pub(crate) fn new(
        revision: Revision,
        create_revision: i64,
        version: i64,
        bytes: usize,
    ) -> KeyChange {
        let sub = u32::try_from(revision.sub).expect("the loader rejects larger sub revisions");
        KeyChange {
            main: revision.main,
            sub,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            create_revision,
            version_and_extra_bytes: (version as u64) << 8,
        }
    }

    /// Returns the number of puts since the key was created, or 0 for a deletion.
    pub(crate) fn version(&self) -> i64 {
        (self.version_and_extra_bytes >> 8) as i64
    }

    /// Returns the length of the row's lease field, or [`UNKNOWN_EXTRA_BYTES`].
    pub(crate) fn extra_bytes(&self) -> u8 {
        self.version_and_extra_bytes as u8
    }

    pub(crate) fn with_extra_bytes(self, extra_bytes: u8) -> KeyChange {
        KeyChange {
            version_and_extra_bytes: self.version_and_extra_bytes & !0xff | u64::from(extra_bytes),
            ..self
        }
    }

    pub(crate) fn with_lease(self, lease: LeaseId) -> KeyChange {
        self.with_extra_bytes(int_field_len(lease.0) as u8)
    }

    /// Checks the derived length against that of a row from the database. If they differ, the
    /// length becomes unknown.
    pub(crate) fn with_row_len(self, key: &[u8], row_len: usize) -> KeyChange {
        if self.row_len(key) == Some(row_len) {
            self
        } else {
            self.with_extra_bytes(UNKNOWN_EXTRA_BYTES)
        }
    }

    /// Returns whether the row has to be read to learn the put's lease.
    pub(crate) fn may_have_lease(&self) -> bool {
        self.extra_bytes() != 0
    }

    /// Returns the encoded length of a put's row, or `None` if the index cannot derive it. That
    /// never happens for a row written by etcd.
    pub(crate) fn row_len(&self, key: &[u8]) -> Option<usize> {
        let value_len = (self.bytes as usize).saturating_sub(key.len());
        Some(self.row_len_without_value(key)? + bytes_field_len(value_len))
    }

    /// Like [`KeyChange::row_len`], for a keys-only response.
    pub(crate) fn row_len_without_value(&self, key: &[u8]) -> Option<usize> {
        let len = bytes_field_len(key.len())
            + int_field_len(self.create_revision)
            + int_field_len(self.main)
            + int_field_len(self.version())
            + usize::from(self.extra_bytes());
        (self.extra_bytes() != UNKNOWN_EXTRA_BYTES).then_some(len)
    }

    pub(crate) fn revision(&self) -> Revision {
        Revision::new(self.main, self.sub.into())
    }

    /// Returns the sizes of a key that has only this change.
    pub(crate) fn sizes(&self) -> KeySizes {
        let keys = u64::from(self.is_live());
        let bytes = u64::from(self.bytes);
        KeySizes { keys, live_bytes: keys * bytes, stored_bytes: bytes }
    }

    pub(crate) fn summary(&self) -> KeySummary {
        KeySummary { sizes: self.sizes(), version: self.version(), revision: self.main }
    }

    pub(crate) fn is_live(&self) -> bool {
        self.version() > 0
    }

    /// Whether a compaction at `revision` removes this change (disk.md 5.2). `successor` is the
    /// next change of the key.
    ///
    /// A put is kept while it can be read. A deletion at exactly `revision` is kept for hashes and
    /// for watchers that start there.
    pub(crate) fn is_obsolete_at(&self, revision: i64, successor: Option<KeyChange>) -> bool {
        if self.is_live() {
            successor.is_some_and(|successor| successor.main <= revision)
        } else {
            self.main < revision
        }
    }

    /// Returns the state of the key after a put.
    pub(crate) fn key_state(&self) -> KeyState {
        KeyState {
            mod_revision: self.revision(),
            create_revision: self.create_revision,
            version: self.version(),
        }
    }
}

/// The state of an existing key at some revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyState {
    /// The revision of the last change.
    pub mod_revision: Revision,
    /// The main revision at which the key was created.
    pub create_revision: i64,
    /// Number of puts since the key was created, starting at 1.
    pub version: i64,
}
