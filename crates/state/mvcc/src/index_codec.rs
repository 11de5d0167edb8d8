//! The key index as bytes, for its checkpoint (docs/design/index-checkpoint.md).
//!
//! There is one record for each change, ordered by key and then by revision. Numbers are varints.
//!
//! ```text
//! record: bytes shared with the key before | length of the rest | rest of the key | main | sub |
//!         size | version | extra bytes | main minus the revision of the creation
//! ```

use std::cmp::Ordering;

use mainstay_types::Revision;
use mainstay_types::limits::{KEY_VERSION_MAX, REVISION_MAX};
use prost::encoding::{decode_varint, encode_varint};

use crate::index::{IndexBuilder, KeyIndex, Step, shared};
use crate::item::{Change, Item};

impl KeyIndex {
    /// Passes all records to `write`, in blocks that end with the first record beyond `block_bytes`.
    ///
    /// # Errors
    /// The first error of `write`.
    pub fn encode<E>(
        &self,
        block_bytes: usize,
        write: &mut dyn FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut block = Vec::new();
        let mut previous = Vec::new();
        let mut changes = Vec::new();
        let mut result = Ok(());
        self.walk_items(b"", &mut |key, item| {
            let mut common = shared(&previous, key);
            previous.truncate(common);
            previous.extend_from_slice(&key[common..]);
            changes.extend(item.changes());
            while let Some(change) = changes.pop() {
                encode_varint(common as u64, &mut block);
                encode_varint((key.len() - common) as u64, &mut block);
                block.extend_from_slice(&key[common..]);
                encode_change(change, &mut block);
                common = key.len();
                if block.len() >= block_bytes {
                    result = write(&block);
                    block.clear();
                }
                if result.is_err() {
                    return Step::Stop;
                }
            }
            Step::Continue
        });
        result.and_then(|()| write(&block))
    }
}

fn encode_change(change: Change, out: &mut Vec<u8>) {
    let Revision { main, sub } = change.modified();
    let age = if change.is_live() { main.wrapping_sub(change.created) } else { 0 };
    for number in
        [main, sub, change.bytes.into(), change.version(), change.extra_bytes().into(), age]
    {
        encode_varint(number as u64, out);
    }
}

fn decode_change(bytes: &mut &[u8]) -> Option<Change> {
    let mut next =
        |max: i64| decode_varint(bytes).ok().filter(|n| *n <= max as u64).map(|n| n as i64);
    let modified = Revision::new(next(REVISION_MAX)?, next(u32::MAX.into())?);
    let size = next(u32::MAX.into())?;
    let version = next(KEY_VERSION_MAX)?;
    let extra = next(u8::MAX.into())?;
    let age = decode_varint(bytes).ok()? as i64;
    let created = if version > 0 { modified.main.wrapping_sub(age) } else { 0 };
    Some(Change::new(modified, created, version, size as usize).with_extra_bytes(extra as u8))
}

/// Rebuilds an index from the blocks of [`KeyIndex::encode`].
pub struct IndexDecoder {
    builder: IndexBuilder,
    /// The key of the last record, and its changes so far.
    key: Vec<u8>,
    item: Option<Item>,
    revision: i64,
    compact_at: Option<i64>,
}

impl IndexDecoder {
    /// Creates the decoder for an index of main revision `revision`. With `compact_at`, it leaves
    /// out the changes that a compaction at that revision has deleted since.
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
            let common = usize::try_from(decode_varint(&mut block).ok()?).ok()?;
            let length = usize::try_from(decode_varint(&mut block).ok()?).ok()?;
            let rest = block.split_off(..length)?;
            let change =
                decode_change(&mut block).filter(|it| it.modified().main <= self.revision)?;
            match (rest.cmp(self.key.get(common..)?), &mut self.item) {
                (Ordering::Equal, Some(item)) if change.modified() > item.newest.modified() => {
                    item.push(change)
                }
                (Ordering::Greater, _) | (Ordering::Equal, None) => {
                    self.end_key();
                    self.key.truncate(common);
                    self.key.extend_from_slice(rest);
                    self.item = Some(Item::new(change));
                }
                _ => return None,
            }
        }
        Some(())
    }

    fn end_key(&mut self) {
        let Some(mut item) = self.item.take() else { return };
        let compact_at = self.compact_at.filter(|_| item.has_history());
        if compact_at.is_none_or(|at| item.compact(at, &mut drop)) {
            self.builder.push(&self.key, item);
        }
    }

    /// Returns the index.
    pub fn finish(mut self) -> KeyIndex {
        self.end_key();
        self.builder.finish()
    }
}
