//! Checkpoint of the key index, from which a start continues with the newer rows of the db
//! (docs/design/index-checkpoint.md).
//!
//! ```text
//! file:   header block | blocks of the index | blocks of attached keys | end block
//! block:  length of the body u32 | crc32c of all bodies so far u32 | body
//! body:   kind u8 | content
//! header: magic "msindex2" | lineage u64 | applied index u64 | revision i64 | compacted revision i64
//!         | crc32c of the first row of that revision u32
//! attached key: lease i64 | length u32 | key
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use mainstay_backend::bolt::Lineage;
use mainstay_backend::{Backend, BackendError, Meta, OpenOptions};
use mainstay_env::{Disk, File, OpenMode};
use mainstay_lease::LeaseTable;
use mainstay_mvcc::{IndexDecoder, KeyIndex, StoreLoader};
use mainstay_types::limits::REVISION_MAX;
use mainstay_types::{Index, LeaseId, Revision};

use crate::load::LoadError;
use crate::machine::{Machine, Options};

const MAGIC: &[u8; 8] = b"msindex2";
/// Size of a block, give or take a key.
const BLOCK_BYTES: usize = 1 << 20;
/// Size of the length and the checksum before a body.
const FRAME_BYTES: usize = 8;

/// The kinds of blocks.
const HEADER: u8 = 1;
const CHANGES: u8 = 2;
const ATTACHED_KEYS: u8 = 3;
const END: u8 = 4;

/// Reason why a checkpoint is of no use for a db.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The file cannot be read.
    #[error("it cannot be read: {0}")]
    Disk(#[from] io::Error),
    /// The block that ends at this offset is damaged, or of another version.
    #[error("it is damaged before offset {0}")]
    Damaged(u64),
    /// The db does not have the lineage of the checkpoint.
    #[error(
        "another etcd has written to the database, the database was replaced, or power was lost"
    )]
    OtherLineage,
    /// The db does not have all changes of the checkpoint.
    #[error("it is newer than the database")]
    Ahead,
    /// A compaction may have deleted rows that the checkpoint does not know.
    #[error("its revision has been compacted")]
    Compacted,
    /// The db cannot be loaded.
    #[error(transparent)]
    Load(#[from] LoadError),
}

impl From<BackendError> for CheckpointError {
    fn from(error: BackendError) -> CheckpointError {
        CheckpointError::Load(error.into())
    }
}

/// The state to which a checkpoint belongs.
#[derive(Clone, Copy, Debug)]
struct Header {
    lineage: Lineage,
    applied: Index,
    revision: i64,
    compacted: i64,
    /// Tells apart copies of one directory, which share their lineage, once they have diverged.
    newest_row: u32,
}

impl Header {
    fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.put_u64_le(self.lineage.0);
        out.put_u64_le(self.applied.0);
        out.put_i64_le(self.revision);
        out.put_i64_le(self.compacted);
        out.put_u32_le(self.newest_row);
        out
    }

    fn decode(bytes: &[u8]) -> Option<Header> {
        let mut fields = bytes.strip_prefix(MAGIC)?;
        Some(Header {
            lineage: Lineage(fields.try_get_u64_le().ok()?),
            applied: Index(fields.try_get_u64_le().ok()?),
            revision: fields.try_get_i64_le().ok().filter(|it| (1..=REVISION_MAX).contains(it))?,
            compacted: fields.try_get_i64_le().ok()?,
            newest_row: fields.try_get_u32_le().ok()?,
        })
    }

    /// Checks that the committed rows above `revision` lead from this state to that of the db.
    fn check(&self, backend: &Backend) -> Result<Meta, CheckpointError> {
        let meta = backend.meta()?;
        if backend.lineage() != self.lineage {
            return Err(CheckpointError::OtherLineage);
        }
        if meta.scheduled_compaction.max(meta.finished_compaction) > Some(self.revision) {
            return Err(CheckpointError::Compacted);
        }
        if meta.applied < self.applied || meta.finished_compaction.unwrap_or(-1) < self.compacted {
            return Err(CheckpointError::Ahead);
        }
        if row_checksum(backend, self.revision)? != self.newest_row {
            return Err(CheckpointError::OtherLineage);
        }
        Ok(meta)
    }
}

/// Returns the checksum of the first row of `revision`, or 0 if that is a deletion.
fn row_checksum(backend: &Backend, revision: i64) -> Result<u32, BackendError> {
    let mut rows = backend.snapshot().rows(Revision::new(revision, 0), revision)?;
    Ok(rows.next()?.filter(|row| !row.tombstone).map_or(0, |row| crc32c::crc32c(&row.value)))
}

/// A checkpoint in memory. It shares its content with the state machine, and holds no page of the db.
pub struct IndexCheckpoint {
    header: Header,
    index: KeyIndex,
    leases: LeaseTable,
}

impl IndexCheckpoint {
    /// Returns the key index.
    pub fn index(&self) -> &KeyIndex {
        &self.index
    }

    /// Returns the compacted revision, or -1.
    pub fn compact_revision(&self) -> i64 {
        self.header.compacted
    }

    /// Checks that a start could use the checkpoint with the committed state of the db.
    ///
    /// # Errors
    /// Only [`CheckpointError::Ahead`] ends with a later commit.
    pub fn check(&self, backend: &Backend) -> Result<(), CheckpointError> {
        self.header.check(backend).map(drop)
    }

    /// Passes the bytes of the file to `write`, one block at a time.
    ///
    /// # Errors
    /// The first error of `write`.
    pub fn encode<E>(&self, write: &mut dyn FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        let mut sum = 0;
        let mut frame = Vec::new();
        let mut write_block = |kind: u8, content: &[u8]| {
            sum = crc32c::crc32c_append(crc32c::crc32c_append(sum, &[kind]), content);
            frame.clear();
            frame.put_u32_le(
                u32::try_from(1 + content.len()).expect("a key is shorter than a request"),
            );
            frame.put_u32_le(sum);
            frame.put_u8(kind);
            frame.put_slice(content);
            write(&frame)
        };
        write_block(HEADER, &self.header.encode())?;
        self.index.encode(BLOCK_BYTES, &mut |block| write_block(CHANGES, block))?;
        let mut block = Vec::new();
        let mut keys = self.leases.attached_keys().peekable();
        while let Some((key, lease)) = keys.next() {
            block.put_i64_le(lease.0);
            block.put_u32_le(key.len() as u32);
            block.put_slice(key);
            if block.len() >= BLOCK_BYTES || keys.peek().is_none() {
                write_block(ATTACHED_KEYS, &block)?;
                block.clear();
            }
        }
        write_block(END, &[])
    }
}

impl Machine {
    /// Returns a checkpoint of the present state, in constant time. No compaction may be running,
    /// because the index then lacks rows that the db still has.
    pub fn index_checkpoint(&self) -> IndexCheckpoint {
        let view = self.store.view();
        let header = Header {
            lineage: self.backend.lineage(),
            applied: self.applied().0,
            revision: view.revision(),
            compacted: view.compact_revision(),
            // The checkpoint then fails its check, and is not written.
            newest_row: row_checksum(&self.backend, view.revision()).unwrap_or(0),
        };
        IndexCheckpoint { header, index: view.key_index().clone(), leases: self.leases.clone() }
    }

    /// Loads the state from the file `checkpoint`, and from the newer rows of the db at `path`.
    ///
    /// # Errors
    /// After any error the caller may use [`Machine::open`].
    pub fn resume(
        disk: Arc<dyn Disk>,
        (path, checkpoint): (&Path, &Path),
        file: OpenOptions,
        options: Options,
    ) -> Result<Machine, CheckpointError> {
        let mut blocks = Blocks::open(&*disk, checkpoint)?;
        let header = match blocks.next()? {
            (HEADER, content) => Header::decode(content),
            _ => None,
        };
        let header = header.ok_or(blocks.damaged())?;
        let backend = Backend::resume(disk, path, file, header.lineage)?
            .ok_or(CheckpointError::OtherLineage)?;
        let compacted_since =
            header.check(&backend)?.finished_compaction.filter(|at| *at > header.compacted);
        let mut loading = blocks.load(header.revision, compacted_since)?;
        let mut newer = backend.snapshot().rows(Revision::new(header.revision + 1, 0), i64::MAX)?;
        while let Some(row) = newer.next()? {
            loading.row(row.revision, row.tombstone, &row.value);
        }
        Ok(Machine::load(backend, loading, options)?)
    }
}

/// Reader of the blocks of a checkpoint.
struct Blocks {
    file: Box<dyn File>,
    len: u64,
    offset: u64,
    sum: u32,
    body: Vec<u8>,
}

impl Blocks {
    fn open(disk: &dyn Disk, path: &Path) -> io::Result<Blocks> {
        let file = disk.open(path, OpenMode::Read)?;
        Ok(Blocks { len: file.len()?, file, offset: 0, sum: 0, body: Vec::new() })
    }

    fn damaged(&self) -> CheckpointError {
        CheckpointError::Damaged(self.offset)
    }

    /// Returns the kind and the content of the next block.
    fn next(&mut self) -> Result<(u8, &[u8]), CheckpointError> {
        let mut frame = [0; FRAME_BYTES];
        self.file.read_exact_at(self.offset, &mut frame)?;
        let mut frame = &frame[..];
        let length = frame.get_u32_le();
        let sum = frame.get_u32_le();
        let start = self.offset + FRAME_BYTES as u64;
        self.offset = start + u64::from(length);
        if length == 0 || self.offset > self.len {
            return Err(self.damaged());
        }
        self.body.resize(length as usize, 0);
        self.file.read_exact_at(start, &mut self.body)?;
        self.sum = crc32c::crc32c_append(self.sum, &self.body);
        if self.sum != sum {
            return Err(self.damaged());
        }
        Ok((self.body[0], &self.body[1..]))
    }

    /// Reads all blocks behind the header.
    fn load(
        mut self,
        revision: i64,
        compact_at: Option<i64>,
    ) -> Result<StoreLoader, CheckpointError> {
        let mut index = IndexDecoder::new(revision, compact_at);
        let mut attached = Vec::new();
        loop {
            let decoded = match self.next()? {
                (CHANGES, content) => index.add_block(content),
                (ATTACHED_KEYS, content) => decode_attached(content, &mut attached),
                (END, _) => {
                    return Ok(StoreLoader::resume(
                        index.finish(),
                        revision,
                        BTreeMap::from_iter(attached),
                    ));
                }
                _ => None,
            };
            decoded.ok_or(self.damaged())?;
        }
    }
}

fn decode_attached(mut block: &[u8], out: &mut Vec<(Bytes, LeaseId)>) -> Option<()> {
    while !block.is_empty() {
        let lease = LeaseId(block.try_get_i64_le().ok()?);
        let length = block.try_get_u32_le().ok()? as usize;
        out.push((Bytes::copy_from_slice(block.split_off(..length)?), lease));
    }
    Some(())
}
