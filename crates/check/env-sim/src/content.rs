//! Content of one file: the bytes that programs see, the bytes on the disk, and the changes between
//! them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use mainstay_env::Rng;

use crate::pages::{PAGE, Page, Pages};
use crate::rng::SimRng;

/// Smallest unit that a real disk writes atomically.
const SECTOR: u64 = 512;

/// Effect of a crash on changes that were not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsynced {
    /// All changes are on the disk, as if the system had written them back in time.
    Kept,
    /// No change is on the disk.
    Lost,
    /// The first changes are on the disk, up to a random one, which may be torn.
    Ordered,
    /// Each block of 512 or 4096 bytes has its content of some random moment. So each write may be
    /// kept, lost or torn. Lengths and names are kept in order.
    Scattered,
}

impl Unsynced {
    /// All effects.
    pub const ALL: [Unsynced; 4] =
        [Unsynced::Kept, Unsynced::Lost, Unsynced::Ordered, Unsynced::Scattered];

    /// Returns a random effect.
    pub fn any(rng: &mut SimRng) -> Unsynced {
        Unsynced::ALL[rng.below(4) as usize]
    }
}

/// Change of a file that was not synced yet.
#[derive(Clone, Debug)]
enum Change {
    Write {
        at: u64,
        bytes: Arc<[u8]>,
    },
    /// Write of whole pages, starting with page `first`.
    Pages {
        first: u64,
        pages: Vec<Arc<Page>>,
    },
    Len(u64),
}

impl Change {
    /// Returns the pieces of a write with their positions, in order.
    fn pieces(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let some = match self {
            Change::Write { at, bytes } => Some((*at, &**bytes)),
            Change::Pages { .. } | Change::Len(_) => None,
        };
        let whole: &[Arc<Page>] = if let Change::Pages { pages, .. } = self { pages } else { &[] };
        let first = if let Change::Pages { first, .. } = self { *first } else { 0 };
        let whole = (first..).zip(whole).map(|(page, bytes)| (page * PAGE, bytes.as_slice()));
        some.into_iter().chain(whole)
    }
}

/// Content of one file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Content {
    /// Content that programs see.
    pub(crate) live: Pages,
    /// Content that survives any crash.
    durable: Pages,
    /// Changes that lead from `durable` to `live`, in order.
    pending: Vec<Change>,
}

impl Content {
    /// Returns a file whose content is synced.
    pub(crate) fn synced(bytes: Pages) -> Content {
        Content { live: bytes.clone(), durable: bytes, ..Content::default() }
    }

    pub(crate) fn write(&mut self, at: u64, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        self.pending.push(match self.live.write(at, bytes) {
            Some(pages) => Change::Pages { first: at / PAGE, pages },
            None => Change::Write { at, bytes: bytes.into() },
        });
    }

    pub(crate) fn set_len(&mut self, len: u64) {
        let old = self.live.len();
        if len == old {
            return;
        }
        self.live.set_len(len);
        self.pending.push(Change::Len(len));
    }

    pub(crate) fn sync(&mut self) {
        for change in self.pending.drain(..) {
            match change {
                Change::Write { at, bytes } => {
                    self.durable.write(at, &bytes);
                }
                Change::Pages { first, pages } => self.durable.write_pages(first, pages),
                Change::Len(len) => self.durable.set_len(len),
            }
        }
    }

    /// Simulates a failed sync. Each pending change may be on the disk or not. No later sync writes
    /// the lost ones, because the system regards the pages as clean.
    pub(crate) fn fail_sync(&mut self, rng: &mut SimRng) {
        self.durable = self.after_crash(Unsynced::any(rng), rng);
        self.pending.clear();
    }

    /// Flips a bit of a byte, which must be within the file.
    pub(crate) fn flip(&mut self, at: u64, bit: u8) {
        for pages in [&mut self.live, &mut self.durable] {
            let mut byte = [0];
            if pages.read(at, &mut byte) == 1 {
                pages.write(at, &[byte[0] ^ (1 << bit)]);
            }
        }
    }

    /// Returns the content after a crash.
    pub(crate) fn after_crash(&self, unsynced: Unsynced, rng: &mut SimRng) -> Pages {
        let mut disk = self.durable.clone();
        let all = self.pending.len();
        // Number of changes whose new length is on the disk. Data may be on the disk without the
        // length that makes it visible, and the reverse.
        let lengths = match unsynced {
            Unsynced::Kept => all,
            Unsynced::Lost => return disk,
            Unsynced::Ordered | Unsynced::Scattered => rng.below(all as u64 + 1) as usize,
        };
        let mut outcomes = match unsynced {
            Unsynced::Scattered => BlockVersions::scattered(all, rng),
            _ => BlockVersions::ordered(lengths, rng),
        };
        for (position, change) in self.pending.iter().enumerate() {
            match change {
                Change::Len(len) if position < lengths => disk.set_len(*len),
                // Truncating a file frees its blocks, and later writes use other ones.
                Change::Len(len) if *len < disk.len() => break,
                Change::Len(_) => {}
                Change::Write { .. } | Change::Pages { .. } => {
                    if position < lengths {
                        let end = change.pieces().map(|(at, bytes)| at + bytes.len() as u64).max();
                        disk.set_len(disk.len().max(end.unwrap_or_default()));
                    }
                    for (at, bytes) in change.pieces() {
                        let capacity =
                            disk.len().saturating_sub(at).min(bytes.len() as u64) as usize;
                        outcomes.write(position, &mut disk, at, &bytes[..capacity], rng);
                    }
                }
            }
        }
        disk
    }
}

/// Versions of a file's blocks on the disk. The system copies each write into its cache from front
/// to back. A written block is a copy of the cache at some moment. So a block contains all writes
/// up to some position, and perhaps the first bytes of the next one.
struct BlockVersions {
    /// Length of a block, which is written atomically.
    block: u64,
    /// Number of changes that may be on the disk.
    all: usize,
    /// Whether each block has its own version.
    scattered: bool,
    /// For each block the number of its changes, and whether the next change is partly there.
    blocks: BTreeMap<u64, (usize, bool)>,
}

impl BlockVersions {
    /// Chooses the version of each block independently.
    fn scattered(all: usize, rng: &mut SimRng) -> BlockVersions {
        let block = if rng.one_in(2) { SECTOR } else { PAGE };
        BlockVersions { block, all, scattered: true, blocks: BTreeMap::new() }
    }

    /// Includes all changes before `all`, and chooses the blocks of that change independently.
    fn ordered(all: usize, rng: &mut SimRng) -> BlockVersions {
        BlockVersions { scattered: false, ..BlockVersions::scattered(all, rng) }
    }

    fn of(&mut self, block: u64, rng: &mut SimRng) -> (usize, bool) {
        let all = self.all;
        let scattered = self.scattered;
        *self.blocks.entry(block).or_insert_with(|| {
            let versions = all as u64 + 1;
            match rng.below(4) {
                0 if scattered => (0, false),
                0 | 1 => (all, false),
                2 if scattered => (rng.below(versions) as usize, true),
                2 => (all, true),
                _ if scattered => (rng.below(versions) as usize, false),
                _ => (all + 1, false),
            }
        })
    }

    /// Writes the surviving part of the change at `position`.
    fn write(
        &mut self,
        position: usize,
        disk: &mut Pages,
        at: u64,
        bytes: &[u8],
        rng: &mut SimRng,
    ) {
        for range in blocks(at, bytes.len(), self.block) {
            let start = at + range.start as u64;
            let (changes, torn) = self.of(start / self.block, rng);
            let piece = &bytes[range];
            if position < changes {
                disk.write(start, piece);
            } else if position == changes && torn {
                disk.write(start, &piece[..rng.below(piece.len() as u64 + 1) as usize]);
            }
        }
    }
}

/// Splits `len` bytes at `at` at the boundaries of blocks.
fn blocks(at: u64, len: usize, size: u64) -> impl Iterator<Item = Range<usize>> {
    let mut start = 0;
    std::iter::from_fn(move || {
        if start == len {
            return None;
        }
        let capacity = size - (at + start as u64) % size;
        let block = start..len.min(start + capacity as usize);
        start = block.end;
        Some(block)
    })
}
