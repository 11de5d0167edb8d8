//! The keys of all leases, as one sorted set whose clones share their content.
//!
//! Neighbors are packed into *blocks*, and a change replaces one block. A tree node for each key
//! would take several times the memory, and cost three cache misses for each key that is visited.

use std::cmp::Ordering;
use std::ops::Bound;

use bytes::{Buf as _, BufMut as _, Bytes};
use mainstay_types::LeaseId;
use rpds::RedBlackTreeSetSync;

/// Size above which a block is split. Each change searches and copies a whole block.
const BLOCK_BYTES: usize = 1_024;
/// Length of the lease id and the key's length, which precede each key in a block.
const HEADER_BYTES: usize = size_of::<i64>() + size_of::<u32>();

/// A key with its lease.
pub(crate) type Attachment<'a> = (LeaseId, &'a [u8]);

/// A set of attachments, ordered by lease and then by key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Attachments {
    blocks: RedBlackTreeSetSync<Block>,
}

impl Attachments {
    /// Returns whether the attachment is new.
    pub(crate) fn insert(&mut self, attachment: Attachment<'_>) -> bool {
        let new_block = Block::with_one(attachment);
        let Some(block) = self.find_block(&new_block).or(self.blocks.first()).cloned() else {
            self.blocks.insert_mut(new_block);
            return true;
        };

        let (before, after) = block.split_before(attachment);
        if after.starts_with(&new_block.0) {
            return false;
        }
        self.replace_block(&block, &[before, &new_block.0, after]);
        true
    }

    /// Returns whether the set had the attachment.
    pub(crate) fn remove(&mut self, attachment: Attachment<'_>) -> bool {
        let removed_block = Block::with_one(attachment);
        let Some(block) = self.find_block(&removed_block).cloned() else { return false };

        let (before, rest) = block.split_before(attachment);
        let Some(after) = rest.strip_prefix(&*removed_block.0) else { return false };
        self.replace_block(&block, &[before, after]);
        true
    }

    /// Removes all attachments of a lease.
    pub(crate) fn remove_lease(&mut self, lease: LeaseId) {
        loop {
            let first_attachment = self.iter_from((lease, b"")).next();
            let Some(first_attachment) = first_attachment.filter(|(id, _)| *id == lease) else {
                return;
            };
            let block = self.find_block(&Block::with_one(first_attachment));
            let block = block.expect("every attachment is in a block").clone();

            let (before, rest) = block.split_before((lease, b""));
            let removed_attachments = decode(rest).take_while(|(id, _)| *id == lease);
            let removed_bytes = removed_attachments.map(encoded_len).sum();
            self.replace_block(&block, &[before, &rest[removed_bytes..]]);
        }
    }

    /// Iterates over the attachments that are not less than `start`.
    pub(crate) fn iter_from<'a>(
        &'a self,
        start: Attachment<'_>,
    ) -> impl Iterator<Item = Attachment<'a>> + use<'a> {
        let start_block = Block::with_one(start);
        let first_bytes =
            self.find_block(&start_block).map_or(&[][..], |block| block.split_before(start).1);
        let later_blocks = self.blocks.range((Bound::Excluded(start_block), Bound::Unbounded));
        decode(first_bytes).chain(later_blocks.flat_map(|block| decode(&block.0)))
    }

    /// Returns the last block that does not start after `start`.
    fn find_block(&self, start: &Block) -> Option<&Block> {
        self.blocks.range(..=start).next_back()
    }

    /// Replaces a block with the encoded attachments in `parts`, if there are any.
    fn replace_block(&mut self, old_block: &Block, parts: &[&[u8]]) {
        let block = Block(parts.concat().into());
        // An insertion replaces a block with the same start, without rebalancing the tree.
        if block != *old_block {
            self.blocks.remove_mut(old_block);
        }
        if !block.0.is_empty() {
            self.insert_block(block);
        }
    }

    fn insert_block(&mut self, block: Block) {
        let Some(position) = split_position(&block.0) else { return self.blocks.insert_mut(block) };
        // Each half gets its own buffer, so that neither keeps the other in memory.
        for half in [&block.0[..position], &block.0[position..]] {
            self.insert_block(Block(Bytes::copy_from_slice(half)));
        }
    }
}

/// One or more encoded attachments in order. Blocks are compared by their first one.
#[derive(Clone, Debug)]
struct Block(Bytes);

impl Block {
    fn with_one((lease, key): Attachment<'_>) -> Block {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + key.len());
        bytes.put_i64_le(lease.0);
        bytes.put_u32_le(key.len().try_into().expect("a key fits into a request"));
        bytes.put_slice(key);
        Block(bytes.into())
    }

    /// Returns the bytes of the attachments that are less than `attachment`, and the others.
    fn split_before(&self, attachment: Attachment<'_>) -> (&[u8], &[u8]) {
        let smaller_attachments = decode(&self.0).take_while(|other| *other < attachment);
        self.0.split_at(smaller_attachments.map(encoded_len).sum())
    }
}

impl Ord for Block {
    fn cmp(&self, other: &Block) -> Ordering {
        decode(&self.0).next().cmp(&decode(&other.0).next())
    }
}

impl PartialOrd for Block {
    fn partial_cmp(&self, other: &Block) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Block {
    fn eq(&self, other: &Block) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Block {}

fn decode(mut bytes: &[u8]) -> impl Iterator<Item = Attachment<'_>> {
    std::iter::from_fn(move || {
        let lease = LeaseId(bytes.try_get_i64_le().ok()?);
        let key_len = bytes.get_u32_le() as usize;
        Some((lease, bytes.split_off(..key_len)?))
    })
}

fn encoded_len((_, key): Attachment<'_>) -> usize {
    HEADER_BYTES + key.len()
}

/// Returns the boundary between attachments that is nearest to the middle of a block that is too
/// large, unless the block has only one.
fn split_position(bytes: &[u8]) -> Option<usize> {
    if bytes.len() <= BLOCK_BYTES {
        return None;
    }
    let ends = decode(bytes).scan(0, |end, attachment| {
        *end += encoded_len(attachment);
        Some(*end)
    });
    ends.filter(|end| *end < bytes.len()).min_by_key(|end| end.abs_diff(bytes.len() / 2))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mainstay_types::SplitMix64;

    use super::*;

    type Model = BTreeSet<(LeaseId, Vec<u8>)>;

    fn assert_equal_from(attachments: &Attachments, model: &Model, start: (LeaseId, Vec<u8>)) {
        let actual = attachments.iter_from((start.0, &start.1));
        let expected = model.range(start..).map(|(lease, key)| (*lease, &key[..]));
        assert!(actual.eq(expected));
    }

    #[test]
    fn attachments_match_sorted_set_and_leave_clones_unchanged() {
        for seed in 0..20 {
            let mut random = SplitMix64::new(seed);
            let mut attachments = Attachments::default();
            let mut model = Model::new();
            let mut clones = Vec::new();

            for step in 0..2_000 {
                let lease = LeaseId((random.next_u64() % 5).cast_signed() - 2);
                let key_len =
                    [0, 1, 2, 30, 30, 90, 2 * BLOCK_BYTES][random.next_u64() as usize % 7];
                let key = vec![(random.next_u64() % (seed + 1)) as u8; key_len];
                // The set grows and shrinks in turns, so that blocks split and vanish.
                let is_growing = step / 500 % 2 == 0;
                if random.next_u64().is_multiple_of(200) {
                    attachments.remove_lease(lease);
                    model.retain(|(id, _)| *id != lease);
                } else if is_growing != random.next_u64().is_multiple_of(10) {
                    let is_new = model.insert((lease, key.clone()));
                    assert_eq!(attachments.insert((lease, &key)), is_new, "seed {seed}");
                } else {
                    let was_present = model.remove(&(lease, key.clone()));
                    assert_eq!(attachments.remove((lease, &key)), was_present, "seed {seed}");
                }

                assert_equal_from(&attachments, &model, (lease, key));
                if step % 100 == 0 {
                    clones.push((attachments.clone(), model.clone()));
                }
            }

            for (attachments, model) in clones {
                assert_equal_from(&attachments, &model, (LeaseId(i64::MIN), Vec::new()));
                for Block(bytes) in &attachments.blocks {
                    let key_count = decode(bytes).count();
                    assert!(key_count == 1 || (1..=BLOCK_BYTES).contains(&bytes.len()));
                }
            }
        }
    }
}
