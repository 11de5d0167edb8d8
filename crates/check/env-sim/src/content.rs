//! The contents of one file: what reads return, what is durable, and the unsynced changes that
//! make up the difference.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use mainstay_env::Rng;

use crate::pages::{PAGE_BYTES, Page, Pages};
use crate::rng::SimRng;

/// The smallest unit that a physical disk writes atomically.
const SECTOR_BYTES: u64 = 512;

/// What a crash does to changes that were not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashEffect {
    /// All changes survive, as if the kernel had written them back in time.
    Kept,
    /// No unsynced change survives.
    Lost,
    /// A random prefix of the changes survives, and the next change may be torn.
    Ordered,
    /// Each block of 512 or 4096 bytes independently reverts to a random point in its history, so
    /// any write may be kept, lost or torn. Length and directory changes still persist in order.
    Scattered,
}

impl CrashEffect {
    /// Every variant, for tests that try each in turn.
    pub const ALL: [CrashEffect; 4] =
        [CrashEffect::Kept, CrashEffect::Lost, CrashEffect::Ordered, CrashEffect::Scattered];

    /// Chooses a variant uniformly at random.
    pub fn random(rng: &mut SimRng) -> CrashEffect {
        CrashEffect::ALL[rng.below(4) as usize]
    }
}

/// A change to a file that has not been synced yet.
#[derive(Clone, Debug)]
enum UnsyncedChange {
    Write {
        offset: u64,
        bytes: Arc<[u8]>,
    },
    /// A page-aligned write, which shares its pages with the live contents to save memory.
    Pages {
        first_page: u64,
        pages: Vec<Arc<Page>>,
    },
    Len(u64),
}

impl UnsyncedChange {
    /// Returns the written data as `(offset, bytes)` chunks in ascending order.
    fn chunks(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let unaligned_chunk = match self {
            UnsyncedChange::Write { offset, bytes } => Some((*offset, &**bytes)),
            UnsyncedChange::Pages { .. } | UnsyncedChange::Len(_) => None,
        };
        let (first_page, pages) = match self {
            UnsyncedChange::Pages { first_page, pages } => (*first_page, pages.as_slice()),
            UnsyncedChange::Write { .. } | UnsyncedChange::Len(_) => (0, &[][..]),
        };

        let page_chunks =
            (first_page..).zip(pages).map(|(page, bytes)| (page * PAGE_BYTES, bytes.as_slice()));
        unaligned_chunk.into_iter().chain(page_chunks)
    }
}

/// The cached and durable contents of one file.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileContent {
    /// The contents that reads return, as if from the page cache.
    pub(crate) live: Pages,
    /// The contents that survive any crash.
    durable: Pages,
    /// Changes that lead from `durable` to `live`, in order.
    pending: Vec<UnsyncedChange>,
}

impl FileContent {
    /// Creates file contents with no unsynced changes.
    pub(crate) fn from_synced(bytes: Pages) -> FileContent {
        FileContent { live: bytes.clone(), durable: bytes, ..FileContent::default() }
    }

    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }

        let change = match self.live.write(offset, bytes) {
            Some(pages) => UnsyncedChange::Pages { first_page: offset / PAGE_BYTES, pages },
            None => UnsyncedChange::Write { offset, bytes: bytes.into() },
        };
        self.pending.push(change);
    }

    pub(crate) fn set_len(&mut self, len: u64) {
        let old_len = self.live.len();
        if len == old_len {
            return;
        }
        self.live.set_len(len);
        self.pending.push(UnsyncedChange::Len(len));
    }

    pub(crate) fn sync(&mut self) {
        for change in self.pending.drain(..) {
            match change {
                UnsyncedChange::Write { offset, bytes } => {
                    self.durable.write(offset, &bytes);
                }
                UnsyncedChange::Pages { first_page, pages } => {
                    self.durable.write_pages(first_page, pages)
                }
                UnsyncedChange::Len(len) => self.durable.set_len(len),
            }
        }
    }

    /// Simulates a failed sync. Each pending change may or may not have reached the disk. A later
    /// sync does not retry the lost ones, because the kernel has marked their pages clean.
    pub(crate) fn fail_sync(&mut self, rng: &mut SimRng) {
        self.durable = self.after_crash(CrashEffect::random(rng), rng);
        self.pending.clear();
    }

    /// Flips a bit in both the live and the durable contents. `offset` must be within the file.
    pub(crate) fn flip_bit(&mut self, offset: u64, bit: u8) {
        for pages in [&mut self.live, &mut self.durable] {
            let mut byte = [0];
            if pages.read(offset, &mut byte) == 1 {
                pages.write(offset, &[byte[0] ^ (1 << bit)]);
            }
        }
    }

    /// Returns the contents that the file would have after a crash.
    pub(crate) fn after_crash(&self, effect: CrashEffect, rng: &mut SimRng) -> Pages {
        let mut contents = self.durable.clone();
        let change_count = self.pending.len();

        // Only the first `length_cutoff` changes update the file's length. Data can reach the
        // disk without the length that makes it visible, and vice versa.
        let length_cutoff = match effect {
            CrashEffect::Kept => change_count,
            CrashEffect::Lost => return contents,
            CrashEffect::Ordered | CrashEffect::Scattered => {
                rng.below(change_count as u64 + 1) as usize
            }
        };
        let mut block_versions = match effect {
            CrashEffect::Scattered => BlockVersions::scattered(change_count, rng),
            _ => BlockVersions::ordered(length_cutoff, rng),
        };

        for (position, change) in self.pending.iter().enumerate() {
            match change {
                UnsyncedChange::Len(len) if position < length_cutoff => contents.set_len(*len),
                // This truncation was lost. It freed the file's blocks, so later writes went
                // to different blocks and cannot show up in the old contents.
                UnsyncedChange::Len(len) if *len < contents.len() => break,
                UnsyncedChange::Len(_) => {}
                UnsyncedChange::Write { .. } | UnsyncedChange::Pages { .. } => {
                    if position < length_cutoff {
                        let end = change
                            .chunks()
                            .map(|(offset, bytes)| offset + bytes.len() as u64)
                            .max();
                        contents.set_len(contents.len().max(end.unwrap_or_default()));
                    }
                    for (offset, bytes) in change.chunks() {
                        let visible_len =
                            contents.len().saturating_sub(offset).min(bytes.len() as u64) as usize;
                        block_versions.write(
                            position,
                            &mut contents,
                            offset,
                            &bytes[..visible_len],
                            rng,
                        );
                    }
                }
            }
        }
        contents
    }
}

/// Describes which of the unsynced writes to one block reached the disk before a crash.
#[derive(Clone, Copy)]
struct BlockVersion {
    /// Number of pending changes that the block contains in full.
    complete_changes: usize,
    /// Whether the block also contains the first bytes of the next change.
    is_torn: bool,
}

/// Decides which version of each block of a file survives a crash.
///
/// The kernel copies each write into the page cache from front to back, and writeback captures a
/// block at an arbitrary moment. A block therefore contains all writes up to some point, and
/// possibly the first bytes of the next one.
struct BlockVersions {
    /// Size of the unit that is written atomically.
    block_bytes: u64,
    /// Number of changes that may have reached the disk.
    change_count: usize,
    /// Whether each block's version is independent of the others.
    is_scattered: bool,
    /// The versions chosen so far, by block number.
    versions: BTreeMap<u64, BlockVersion>,
}

impl BlockVersions {
    /// Chooses the version of each block independently.
    fn scattered(change_count: usize, rng: &mut SimRng) -> BlockVersions {
        let block_bytes = if rng.one_in(2) { SECTOR_BYTES } else { PAGE_BYTES };
        BlockVersions { block_bytes, change_count, is_scattered: true, versions: BTreeMap::new() }
    }

    /// Keeps the first `change_count` changes. Each block of the next change is independently
    /// kept, lost or torn.
    fn ordered(change_count: usize, rng: &mut SimRng) -> BlockVersions {
        BlockVersions { is_scattered: false, ..BlockVersions::scattered(change_count, rng) }
    }

    /// Returns the surviving version of a block, choosing it on first use.
    fn choose_version(&mut self, block: u64, rng: &mut SimRng) -> BlockVersion {
        let intact_after = |complete_changes| BlockVersion { complete_changes, is_torn: false };
        let torn_after = |complete_changes| BlockVersion { complete_changes, is_torn: true };
        let version_count = self.change_count as u64 + 1;

        *self.versions.entry(block).or_insert_with(|| match rng.below(4) {
            0 if self.is_scattered => intact_after(0),
            0 | 1 => intact_after(self.change_count),
            2 if self.is_scattered => torn_after(rng.below(version_count) as usize),
            2 => torn_after(self.change_count),
            _ if self.is_scattered => intact_after(rng.below(version_count) as usize),
            _ => intact_after(self.change_count + 1),
        })
    }

    /// Writes the surviving part of the change at `position`.
    fn write(
        &mut self,
        position: usize,
        contents: &mut Pages,
        offset: u64,
        bytes: &[u8],
        rng: &mut SimRng,
    ) {
        for range in split_into_blocks(offset, bytes.len(), self.block_bytes) {
            let start = offset + range.start as u64;
            let version = self.choose_version(start / self.block_bytes, rng);
            let chunk = &bytes[range];
            if position < version.complete_changes {
                contents.write(start, chunk);
            } else if position == version.complete_changes && version.is_torn {
                contents.write(start, &chunk[..rng.below(chunk.len() as u64 + 1) as usize]);
            }
        }
    }
}

/// Splits a write of `len` bytes at block boundaries. The ranges index the write's buffer.
fn split_into_blocks(
    offset: u64,
    len: usize,
    block_bytes: u64,
) -> impl Iterator<Item = Range<usize>> {
    let mut start = 0;
    std::iter::from_fn(move || {
        if start == len {
            return None;
        }
        let bytes_to_boundary = block_bytes - (offset + start as u64) % block_bytes;
        let block = start..len.min(start + bytes_to_boundary as usize);
        start = block.end;
        Some(block)
    })
}
