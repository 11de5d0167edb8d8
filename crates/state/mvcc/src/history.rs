//! Presents the rows of the `key` bucket as events.

use bytes::Bytes;
use mainstay_backend::{KeyRow, KeyValueRef, encode_key_value};
use mainstay_types::Revision;

use crate::error::MvccError;
use crate::view::View;

/// A put or deletion of one key. It shares the memory of its row, which may be a database page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MvccEvent {
    /// Whether the key was deleted.
    pub deleted: bool,
    /// Whether the key did not exist before.
    pub created: bool,
    /// The revision of the change.
    pub revision: Revision,
    /// The key that was put or deleted.
    pub key: Bytes,
    row: Bytes,
}

impl MvccEvent {
    /// Returns the event that `row` records.
    ///
    /// # Errors
    /// Fails if the row is damaged.
    pub fn from_row(row: KeyRow) -> Result<MvccEvent, MvccError> {
        let KeyRow { revision, tombstone, value } = row;
        let kv = KeyValueRef::decode(&value)
            .ok_or(MvccError::Row { revision, problem: "not a key-value" })?;
        let created = kv.version == 1;
        let key = value.slice_ref(kv.key);
        Ok(MvccEvent { deleted: tombstone, created, revision, key, row: value })
    }

    /// Returns the encoded `KeyValue`. For a deletion it has only the key and the mod revision.
    pub fn kv(&self) -> Bytes {
        if !self.deleted {
            return self.row.clone();
        }
        let mod_revision = self.revision.main;
        encode_key_value(&KeyValueRef { key: &self.key, mod_revision, ..Default::default() })
    }
}

impl View {
    /// Returns all events from main revision `start_revision` on, in order.
    ///
    /// # Errors
    /// Returns `Compacted` if `start_revision` is below the compacted revision. The call or an item
    /// also fails if a row is damaged or cannot be read.
    pub fn history(
        &self,
        start_revision: i64,
    ) -> Result<impl Iterator<Item = Result<MvccEvent, MvccError>>, MvccError> {
        if start_revision < self.compact_revision {
            return Err(MvccError::Compacted);
        }

        let mut rows = self.rows().rows(Revision::new(start_revision, 0), self.revision)?;
        let rows = std::iter::from_fn(move || rows.next().transpose());
        Ok(rows.map(|row| MvccEvent::from_row(row?)))
    }
}
