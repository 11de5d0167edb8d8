//! The older changes of one key, packed into about five bytes each.
//!
//! A change is stored as its difference from its *successor*, the next change of the same key. The
//! differences are collected in *chunks*, the newest change first. Chunks are immutable, so views
//! share them. A put copies only the newest chunk, and a read of an old revision decodes only one.
//!
//! ```text
//! chunk:  change | change | ...
//! change: bit mask of the nonzero differences u8 | these differences, as zigzag varints
//! ```

use std::sync::Arc;

use mainstay_types::{LeaseId, Revision};
use prost::encoding::{decode_varint, encode_varint};
use rpds::RedBlackTreeMapSync;
use triomphe::ThinArc;

use crate::change::KeyChange;

/// Size of a full chunk. Larger chunks need less bookkeeping, but take longer to copy and search.
const CHUNK_BYTES: usize = 512;
/// Memory for a full chunk's entry in the tree.
const TREE_ENTRY_BYTES: usize = 128;
/// Memory for the reference count, the length and the [`Header`] of the newest chunk.
const HEADER_BYTES: usize = 2 * size_of::<usize>() + size_of::<Header>();
/// Number of full chunks that a compaction step removes from one key, about 10,000 changes.
const COMPACTION_STEP_CHUNKS: usize = 64;

/// All changes of a key but the newest, which the methods take as their argument `newest`.
///
/// Most keys have few changes or none. This is therefore a single pointer, to the newest chunk.
#[derive(Clone, Debug, Default)]
pub(crate) struct OlderChanges(Option<ThinArc<Header, u8>>);

#[derive(Clone, Debug, Default)]
struct Header {
    /// Sum of [`KeyChange::bytes`] in all chunks.
    stored_bytes: u64,
    /// All chunks but the newest, keyed by the revision of their successor. Never an empty tree.
    full_chunks: Option<Arc<RedBlackTreeMapSync<Revision, FullChunk>>>,
}

#[derive(Debug)]
struct FullChunk {
    /// The successor of the chunk's newest change.
    successor: KeyChange,
    data: Box<[u8]>,
}

impl FullChunk {
    fn changes(&self) -> ChunkChanges<'_> {
        ChunkChanges { successor: self.successor, data: &self.data }
    }
}

impl OlderChanges {
    fn new(header: Header, newest_chunk: &[u8]) -> OlderChanges {
        let has_changes = header.full_chunks.is_some() || !newest_chunk.is_empty();
        OlderChanges(has_changes.then(|| ThinArc::from_header_and_slice(header, newest_chunk)))
    }

    fn header(&self) -> &Header {
        static EMPTY_HEADER: Header = Header { stored_bytes: 0, full_chunks: None };
        self.0.as_ref().map_or(&EMPTY_HEADER, |chunk| &chunk.header.header)
    }

    fn newest_chunk(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |chunk| &chunk.slice)
    }

    /// Iterates over the full chunks, the oldest first.
    fn full_chunks(&self) -> impl Iterator<Item = &FullChunk> {
        self.header().full_chunks.iter().flat_map(|chunks| chunks.values())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the total length of the keys and values of the changes.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.header().stored_bytes
    }

    /// Returns the heap memory in use, in constant time.
    pub(crate) fn memory_bytes(&self) -> usize {
        if self.is_empty() {
            return 0;
        }
        let chunk_count = self.header().full_chunks.as_ref().map_or(0, |chunks| chunks.size());
        HEADER_BYTES + self.newest_chunk().len() + chunk_count * (CHUNK_BYTES + TREE_ENTRY_BYTES)
    }

    /// Adds `change`, which was the key's newest change until `newest` replaced it.
    pub(crate) fn push(&mut self, change: KeyChange, newest: KeyChange) {
        let mut header = self.header().clone();
        header.stored_bytes += u64::from(change.bytes);

        let old_data = self.newest_chunk();
        let mut data = Vec::with_capacity(CHUNK_BYTES);
        encode_change(change, newest, &mut data);
        if data.len() + old_data.len() <= CHUNK_BYTES {
            data.extend_from_slice(old_data);
        } else {
            let chunk = FullChunk { successor: change, data: old_data.into() };
            let full_chunks = Arc::make_mut(header.full_chunks.get_or_insert_default());
            full_chunks.insert_mut(change.revision(), chunk);
        }
        *self = OlderChanges::new(header, &data);
    }

    /// Returns the last change before `revision`, in logarithmic time.
    pub(crate) fn last_before(&self, revision: Revision, newest: KeyChange) -> Option<KeyChange> {
        let full_chunks = self.header().full_chunks.as_deref();
        let mut changes = match full_chunks.and_then(|chunks| chunks.range(revision..).next()) {
            Some((_, chunk)) => chunk.changes(),
            None => ChunkChanges { successor: newest, data: self.newest_chunk() },
        };
        changes.find(|change| change.revision() < revision).or_else(|| {
            // A compaction may have removed the end of that chunk, but kept an earlier deletion.
            let (_, older_chunk) = full_chunks?.range(..revision).next_back()?;
            older_chunk.changes().next()
        })
    }

    /// Iterates over the chunks, the oldest first.
    pub(crate) fn chunks(
        &self,
        newest: KeyChange,
    ) -> impl DoubleEndedIterator<Item = ChunkChanges<'_>> {
        let entries = self.header().full_chunks.iter().flat_map(|chunks| chunks.iter());
        let newest_changes = ChunkChanges { successor: newest, data: self.newest_chunk() };
        entries.map(|(_, chunk)| chunk.changes()).chain([newest_changes])
    }

    /// Returns the highest main revision up to `revision` at which compacting takes little time.
    pub(crate) fn limit_compaction(&self, revision: i64) -> i64 {
        let last_chunk = self.full_chunks().nth(COMPACTION_STEP_CHUNKS - 1);
        last_chunk.map_or(revision, |chunk| revision.min(chunk.successor.revision().main + 1))
    }

    /// Removes the changes that a compaction at `revision` makes obsolete, and calls `on_remove`
    /// for each. Later chunks are neither read nor copied.
    pub(crate) fn compact(
        &mut self,
        revision: i64,
        newest: KeyChange,
        on_remove: &mut impl FnMut(KeyChange),
    ) {
        let Header { mut stored_bytes, mut full_chunks } = self.header().clone();
        let mut record_removal = |change: KeyChange| {
            stored_bytes -= u64::from(change.bytes);
            on_remove(change);
        };

        for chunk in self.full_chunks() {
            let successor = chunk.successor;
            let data = chunk.changes().compact(revision, &mut record_removal).into_boxed_slice();
            let kept_chunks = Arc::make_mut(full_chunks.get_or_insert_default());
            if data.is_empty() {
                kept_chunks.remove_mut(&successor.revision());
            } else {
                kept_chunks.insert_mut(successor.revision(), FullChunk { successor, data });
            }
            if successor.revision().main > revision {
                break;
            }
        }

        let newest_changes = ChunkChanges { successor: newest, data: self.newest_chunk() };
        let data = newest_changes.compact(revision, &mut record_removal);
        let full_chunks = full_chunks.filter(|chunks| !chunks.is_empty());
        *self = OlderChanges::new(Header { stored_bytes, full_chunks }, &data);
    }
}

/// An iterator over the changes of a chunk, the newest first.
pub(crate) struct ChunkChanges<'a> {
    successor: KeyChange,
    data: &'a [u8],
}

impl Iterator for ChunkChanges<'_> {
    type Item = KeyChange;

    fn next(&mut self) -> Option<KeyChange> {
        let change = decode_change(&mut self.data, self.successor)?;
        self.successor = change;
        Some(change)
    }
}

impl ChunkChanges<'_> {
    /// Encodes the changes that a compaction at `revision` keeps, and passes the rest to
    /// `on_remove`.
    fn compact(self, revision: i64, on_remove: &mut impl FnMut(KeyChange)) -> Vec<u8> {
        let mut data = Vec::new();
        let mut successor = self.successor;
        let mut kept_successor = self.successor;
        for change in self {
            if change.is_obsolete_at(revision, Some(successor)) {
                on_remove(change);
            } else {
                encode_change(change, kept_successor, &mut data);
                kept_successor = change;
            }
            successor = change;
        }
        data
    }
}

fn encode_change(change: KeyChange, successor: KeyChange, data: &mut Vec<u8>) {
    let Revision { main, sub } = change.revision();
    let version = change.version();
    let differences = [
        main - successor.revision().main,
        sub - successor.revision().sub,
        i64::from(change.bytes) - i64::from(successor.bytes),
        i64::from(change.has_irregular_row()),
        version - expected_version(successor),
        // A damaged row can have any create revision.
        change.create_revision.wrapping_sub(expected_create_revision(main, version, successor)),
        i64::from(change.has_lease()) - i64::from(successor.has_lease()),
        change.lease.0.wrapping_sub(expected_lease(change.has_lease(), successor)),
    ];

    let mask_offset = data.len();
    data.push(0);
    for (bit, difference) in differences.into_iter().enumerate() {
        if difference != 0 {
            data[mask_offset] |= 1 << bit;
            let zigzag = (difference << 1) ^ (difference >> 63);
            encode_varint(zigzag as u64, data);
        }
    }
}

/// Removes the first change from `data`. Returns `None` if there is none.
fn decode_change(data: &mut &[u8], successor: KeyChange) -> Option<KeyChange> {
    let mask = *data.split_off_first()?;
    let mut read_difference = |bit: u8| {
        if mask & (1 << bit) == 0 {
            return 0;
        }
        let zigzag = decode_varint(data).expect("chunks are written only by encode_change");
        (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64)
    };

    let main = successor.revision().main + read_difference(0);
    let sub = successor.revision().sub + read_difference(1);
    let bytes = i64::from(successor.bytes) + read_difference(2);
    let has_irregular_row = read_difference(3) != 0;
    let version = expected_version(successor) + read_difference(4);
    let create_revision =
        expected_create_revision(main, version, successor).wrapping_add(read_difference(5));
    let has_lease = i64::from(successor.has_lease()) + read_difference(6) != 0;
    let lease = expected_lease(has_lease, successor).wrapping_add(read_difference(7));

    let change = KeyChange::new(Revision::new(main, sub), create_revision, version, bytes as usize);
    Some(change.with_lease(LeaseId(lease)).with_irregular_row(has_irregular_row))
}

/// Returns the likely version of the change before `successor`. Keys that are deleted often, such
/// as locks, are typically put only once.
fn expected_version(successor: KeyChange) -> i64 {
    if successor.is_live() { successor.version() - 1 } else { 1 }
}

fn expected_create_revision(main: i64, version: i64, successor: KeyChange) -> i64 {
    match version {
        0 => 0,
        _ if successor.is_live() => successor.create_revision,
        _ => main,
    }
}

fn expected_lease(has_lease: bool, successor: KeyChange) -> i64 {
    if has_lease { successor.lease.0 } else { 0 }
}
