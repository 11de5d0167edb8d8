//! Serialization of the key index for the index checkpoint (docs/design/reads.md).
//!
//! There is one record for each change, ordered by key and then by revision. Numbers are varints.
//! A change to this format needs a new magic in the header of the checkpoint.
//!
//! ```text
//! record: length of prefix shared with previous key | suffix length | key suffix | main | sub |
//!         size | version | 1 if the row is irregular | main minus create revision | lease
//! ```

use std::cmp::Ordering;

use mainstay_types::limits::{KEY_VERSION_MAX, REVISION_MAX};
use mainstay_types::{LeaseId, Revision};
use prost::encoding::{decode_varint, encode_varint};

use crate::change::KeyChange;
use crate::index::{IndexBuilder, KeyIndex, WalkStep, common_prefix_len};
use crate::item::IndexItem;

impl KeyIndex {
    /// Encodes the index and passes it to `write` in blocks of whole records. A block ends as
    /// soon as it reaches `block_bytes`.
    ///
    /// # Errors
    /// Returns the first error from `write`.
    pub fn encode<E>(
        &self,
        block_bytes: usize,
        write: &mut dyn FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut block = Vec::new();
        let mut prev_key = Vec::new();
        let mut changes = Vec::new();
        let mut result = Ok(());

        self.walk_items(b"", &mut |key, item| {
            let mut prefix_len = common_prefix_len(&prev_key, key);
            prev_key.truncate(prefix_len);
            prev_key.extend_from_slice(&key[prefix_len..]);

            result = item.visit_oldest_first(&mut changes, |change| {
                encode_varint(prefix_len as u64, &mut block);
                encode_varint((key.len() - prefix_len) as u64, &mut block);
                block.extend_from_slice(&key[prefix_len..]);
                encode_change(change, &mut block);
                prefix_len = key.len();

                if block.len() >= block_bytes {
                    write(&block)?;
                    block.clear();
                }
                Ok(())
            });
            if result.is_ok() { WalkStep::Continue } else { WalkStep::Stop }
        });

        result?;
        write(&block)
    }
}

fn encode_change(change: KeyChange, out: &mut Vec<u8>) {
    let Revision { main, sub } = change.revision();
    let revisions_since_creation =
        if change.is_live() { main.wrapping_sub(change.create_revision) } else { 0 };
    let lease = if change.is_live() { change.lease } else { LeaseId::NONE };
    for number in [
        main,
        sub,
        change.bytes.into(),
        change.version(),
        change.has_irregular_row().into(),
        revisions_since_creation,
        lease.0,
    ] {
        encode_varint(number as u64, out);
    }
}

fn decode_change(bytes: &mut &[u8]) -> Option<KeyChange> {
    let mut read_varint = |max: i64| {
        decode_varint(bytes).ok().filter(|value| *value <= max as u64).map(|value| value as i64)
    };
    let revision = Revision::new(read_varint(REVISION_MAX)?, read_varint(u32::MAX.into())?);
    let size = read_varint(u32::MAX.into())?;
    let version = read_varint(KEY_VERSION_MAX)?;
    let has_irregular_row = read_varint(1)? == 1;
    let revisions_since_creation = decode_varint(bytes).ok()? as i64;
    let lease = LeaseId(decode_varint(bytes).ok()? as i64);
    let create_revision =
        if version > 0 { revision.main.wrapping_sub(revisions_since_creation) } else { 0 };
    Some(
        KeyChange::new(revision, create_revision, version, size as usize)
            .with_lease(lease)
            .with_irregular_row(has_irregular_row),
    )
}

/// Rebuilds an index from the blocks of [`KeyIndex::encode`].
pub struct IndexDecoder {
    builder: IndexBuilder,
    /// The key of the last record, and its changes so far.
    key: Vec<u8>,
    item: Option<IndexItem>,
    revision: i64,
    compact_at: Option<i64>,
}

impl IndexDecoder {
    /// Creates a decoder for an index that was encoded at main revision `revision`. If
    /// `compact_at` is set, the changes that a compaction at that revision removes are omitted.
    pub fn new(revision: i64, compact_at: Option<i64>) -> IndexDecoder {
        IndexDecoder {
            builder: IndexBuilder::default(),
            key: Vec::new(),
            item: None,
            revision,
            compact_at,
        }
    }

    /// Adds the next block. Returns `None` if a record is malformed or out of order.
    #[must_use]
    pub fn add_block(&mut self, mut block: &[u8]) -> Option<()> {
        while !block.is_empty() {
            let prefix_len = usize::try_from(decode_varint(&mut block).ok()?).ok()?;
            let suffix_len = usize::try_from(decode_varint(&mut block).ok()?).ok()?;
            let suffix = block.split_off(..suffix_len)?;
            let change = decode_change(&mut block)
                .filter(|change| change.revision().main <= self.revision)?;

            match (suffix.cmp(self.key.get(prefix_len..)?), &mut self.item) {
                (Ordering::Equal, Some(item)) if change.revision() > item.newest.revision() => {
                    item.push(change)
                }
                (Ordering::Greater, _) | (Ordering::Equal, None) => {
                    self.finish_key();
                    self.key.truncate(prefix_len);
                    self.key.extend_from_slice(suffix);
                    self.item = Some(IndexItem::new(change));
                }
                _ => return None,
            }
        }
        Some(())
    }

    /// Adds the current key to the index, unless compaction removes all of its changes.
    fn finish_key(&mut self) {
        let Some(mut item) = self.item.take() else { return };
        let compact_at = self.compact_at.filter(|_| item.has_history());
        let has_changes = match compact_at {
            Some(revision) => item.compact(revision, &mut drop),
            None => true,
        };
        if has_changes {
            self.builder.push(&self.key, item);
        }
    }

    /// Returns the approximate memory used by the records so far.
    pub fn memory_bytes(&self) -> usize {
        self.builder.memory_bytes() + self.item.as_ref().map_or(0, |item| item.older.memory_bytes())
    }

    /// Builds the index from the blocks that were added.
    pub fn finish(mut self) -> KeyIndex {
        self.finish_key();
        self.builder.finish()
    }
}
