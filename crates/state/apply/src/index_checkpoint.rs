//! Checkpoints of the key index (docs/design/reads.md).
//!
//! At startup a member loads the checkpoint and scans only the database rows written after it.
//! A checkpoint is valid only within its *lineage*, an unbroken series of commits by Mainstay to
//! one database. *Attached keys* are the keys that have a lease.
//!
//! ```text
//! file:   header block | blocks of the index | blocks of attached keys | end block
//! block:  length of the body u32 | crc32c of all bodies so far u32 | body
//! body:   kind u8 | content
//! header: magic "msindex3" | lineage u64 | applied index u64 | revision i64
//!         | compacted revision i64 | crc32c of the first row of the revision u32
//! attached key: lease i64 | length u32 | key
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use mainstay_backend::bolt::Lineage;
use mainstay_backend::{Backend, BackendError, BackendMeta, BackendOptions};
use mainstay_env::{Disk, File, OpenMode};
use mainstay_lease::LeaseTable;
use mainstay_mvcc::{IndexDecoder, KeyIndex, StoreLoader};
use mainstay_types::limits::REVISION_MAX;
use mainstay_types::{Index, LeaseId, Revision, crc32c, crc32c_append};

use crate::load::{LoadProgress, StateLoadError};
use crate::state_machine::{StateMachine, StateMachineOptions};

const MAGIC: &[u8; 8] = b"msindex3";
/// The target size of a block. A block may exceed it by one key.
const BLOCK_BYTES: usize = 1 << 20;
/// The size of the length and checksum fields that precede each block body.
const BLOCK_PREFIX_BYTES: usize = 8;

// The block kinds, stored in the first byte of a block body.
const HEADER_BLOCK: u8 = 1;
const INDEX_BLOCK: u8 = 2;
const ATTACHED_KEYS_BLOCK: u8 = 3;
const END_BLOCK: u8 = 4;

/// The reason an index checkpoint cannot be used with a database.
#[derive(Debug, thiserror::Error)]
pub enum IndexCheckpointError {
    /// The file cannot be read.
    #[error("it cannot be read: {0}")]
    Disk(#[from] io::Error),
    /// The block that ends at this byte offset is damaged.
    #[error("it is damaged before offset {0}")]
    Damaged(u64),
    /// The header is intact, but names an older or newer format.
    #[error("it has the format of another Mainstay release")]
    UnknownFormat,
    /// The database was replaced or modified outside of the checkpoint's [`Lineage`].
    #[error(
        "another etcd has written to the database, the database was replaced, or power was lost"
    )]
    LineageMismatch,
    /// The checkpoint contains changes that are not committed to the database.
    #[error("it is newer than the database")]
    NewerThanDatabase,
    /// A compaction may have deleted rows that are needed to bring the checkpoint up to date.
    #[error("its revision has been compacted")]
    Compacted,
    /// The database cannot be loaded.
    #[error(transparent)]
    Load(#[from] StateLoadError),
}

impl From<BackendError> for IndexCheckpointError {
    fn from(error: BackendError) -> IndexCheckpointError {
        IndexCheckpointError::Load(error.into())
    }
}

/// Identifies the database state at which an index checkpoint was taken.
#[derive(Clone, Copy, Debug)]
struct IndexCheckpointHeader {
    lineage: Lineage,
    applied_index: Index,
    revision: i64,
    compact_revision: i64,
    /// The checksum of the first row of `revision`. Two copies of a data directory have the same
    /// lineage, so this is needed to detect that they have diverged.
    newest_row_checksum: u32,
}

impl IndexCheckpointHeader {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u64_le(self.lineage.0);
        bytes.put_u64_le(self.applied_index.0);
        bytes.put_i64_le(self.revision);
        bytes.put_i64_le(self.compact_revision);
        bytes.put_u32_le(self.newest_row_checksum);
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<IndexCheckpointHeader> {
        let mut fields = bytes.strip_prefix(MAGIC)?;
        Some(IndexCheckpointHeader {
            lineage: Lineage(fields.try_get_u64_le().ok()?),
            applied_index: Index(fields.try_get_u64_le().ok()?),
            revision: fields
                .try_get_i64_le()
                .ok()
                .filter(|revision| (1..=REVISION_MAX).contains(revision))?,
            compact_revision: fields.try_get_i64_le().ok()?,
            newest_row_checksum: fields.try_get_u32_le().ok()?,
        })
    }

    /// Checks that replaying the committed rows above `revision` on top of the checkpoint yields
    /// the state of the database.
    fn check_matches_database(
        &self,
        backend: &Backend,
    ) -> Result<BackendMeta, IndexCheckpointError> {
        let meta = backend.meta()?;
        if backend.lineage() != self.lineage {
            return Err(IndexCheckpointError::LineageMismatch);
        }
        if meta.scheduled_compaction.max(meta.finished_compaction) > Some(self.revision) {
            return Err(IndexCheckpointError::Compacted);
        }
        if meta.applied_index < self.applied_index
            || meta.finished_compaction.unwrap_or(-1) < self.compact_revision
        {
            return Err(IndexCheckpointError::NewerThanDatabase);
        }
        if first_row_checksum(backend, self.revision)? != self.newest_row_checksum {
            return Err(IndexCheckpointError::LineageMismatch);
        }
        Ok(meta)
    }
}

/// Returns the checksum of the first row of `revision`, or 0 if it is missing or a tombstone.
fn first_row_checksum(backend: &Backend, revision: i64) -> Result<u32, BackendError> {
    let mut rows = backend.snapshot().rows(Revision::new(revision, 0), revision)?;
    Ok(rows.next()?.filter(|row| !row.tombstone).map_or(0, |row| crc32c(&row.value)))
}

/// An index checkpoint in memory. It shares its data with the state machine and does not pin any
/// database pages.
pub struct IndexCheckpoint {
    header: IndexCheckpointHeader,
    index: KeyIndex,
    leases: LeaseTable,
}

impl IndexCheckpoint {
    /// Returns the key index as it was when the checkpoint was taken.
    pub fn index(&self) -> &KeyIndex {
        &self.index
    }

    /// Returns the compacted revision, or -1 if the store has never been compacted.
    pub fn compact_revision(&self) -> i64 {
        self.header.compact_revision
    }

    /// Checks that a restart could use this checkpoint with the committed state of the database.
    ///
    /// # Errors
    /// Fails if the checkpoint does not match the database. Only
    /// [`IndexCheckpointError::NewerThanDatabase`] is temporary: a later commit resolves it.
    pub fn check(&self, backend: &Backend) -> Result<(), IndexCheckpointError> {
        self.header.check_matches_database(backend).map(drop)
    }

    /// Passes the bytes of the file to `write`, one block at a time.
    ///
    /// # Errors
    /// Returns the first error from `write`.
    pub fn encode<E>(&self, write: &mut dyn FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        let mut checksum = 0;
        let mut frame = Vec::new();
        let mut write_block = |kind: u8, content: &[u8]| {
            checksum = crc32c_append(crc32c_append(checksum, &[kind]), content);
            frame.clear();
            frame.put_u32_le(
                u32::try_from(1 + content.len()).expect("a key is shorter than a request"),
            );
            frame.put_u32_le(checksum);
            frame.put_u8(kind);
            frame.put_slice(content);
            write(&frame)
        };

        write_block(HEADER_BLOCK, &self.header.encode())?;
        self.index.encode(BLOCK_BYTES, &mut |block| write_block(INDEX_BLOCK, block))?;

        let mut block = Vec::new();
        let mut keys = self.leases.attached_keys().peekable();
        while let Some((key, lease)) = keys.next() {
            block.put_i64_le(lease.0);
            block.put_u32_le(key.len() as u32);
            block.put_slice(key);
            if block.len() >= BLOCK_BYTES || keys.peek().is_none() {
                write_block(ATTACHED_KEYS_BLOCK, &block)?;
                block.clear();
            }
        }

        write_block(END_BLOCK, &[])
    }
}

impl StateMachine {
    /// Takes a checkpoint of the key index and the attached keys, in constant time.
    ///
    /// This must not be called during a compaction, when the index lacks rows that are still in
    /// the database.
    pub fn index_checkpoint(&self) -> IndexCheckpoint {
        let view = self.store.view();
        let header = IndexCheckpointHeader {
            lineage: self.backend.lineage(),
            applied_index: self.last_applied().0,
            revision: view.revision(),
            compact_revision: view.compact_revision(),
            // A read error can be ignored. `IndexCheckpoint::check` rejects a wrong checksum before
            // the checkpoint is written.
            newest_row_checksum: first_row_checksum(&self.backend, view.revision()).unwrap_or(0),
        };
        IndexCheckpoint { header, index: view.key_index().clone(), leases: self.leases.clone() }
    }

    /// Loads the state from an index checkpoint file and the database rows written after it.
    ///
    /// # Errors
    /// Fails if the checkpoint is unreadable or does not match the database. After any error the
    /// caller can fall back to [`StateMachine::open`].
    pub fn resume(
        disk: Arc<dyn Disk>,
        db_path: &Path,
        checkpoint_path: &Path,
        backend_options: BackendOptions,
        options: StateMachineOptions,
        on_progress: &mut dyn FnMut(LoadProgress),
    ) -> Result<StateMachine, IndexCheckpointError> {
        let mut reader = BlockReader::open(&*disk, checkpoint_path)?;
        let header = match reader.read_block()? {
            (HEADER_BLOCK, content) if !content.starts_with(MAGIC) => {
                return Err(IndexCheckpointError::UnknownFormat);
            }
            (HEADER_BLOCK, content) => IndexCheckpointHeader::decode(content),
            _ => None,
        };
        let header = header.ok_or(reader.damaged_block_error())?;

        let backend = Backend::open_without_scan(disk, db_path, backend_options, header.lineage)?
            .ok_or(IndexCheckpointError::LineageMismatch)?;
        let meta = header.check_matches_database(&backend)?;
        let newer_compact_revision =
            meta.finished_compaction.filter(|revision| *revision > header.compact_revision);

        let mut loader = reader.load_index(header.revision, newer_compact_revision, on_progress)?;
        let mut newer_rows =
            backend.snapshot().rows(Revision::new(header.revision + 1, 0), i64::MAX)?;
        while let Some(row) = newer_rows.next()? {
            loader.add_row(row.revision, row.tombstone, &row.value);
            on_progress(LoadProgress::new(&loader, 0, None));
        }
        Ok(StateMachine::load(backend, loader, options, on_progress)?)
    }
}

/// Reads and verifies the blocks of a checkpoint file.
struct BlockReader {
    file: Box<dyn File>,
    file_len: u64,
    offset: u64,
    /// The running CRC-32C of all block bodies read so far.
    checksum: u32,
    body: Vec<u8>,
}

impl BlockReader {
    fn open(disk: &dyn Disk, path: &Path) -> io::Result<BlockReader> {
        let file = disk.open(path, OpenMode::Read)?;
        Ok(BlockReader { file_len: file.len()?, file, offset: 0, checksum: 0, body: Vec::new() })
    }

    fn damaged_block_error(&self) -> IndexCheckpointError {
        IndexCheckpointError::Damaged(self.offset)
    }

    /// Returns the kind and the content of the next block.
    fn read_block(&mut self) -> Result<(u8, &[u8]), IndexCheckpointError> {
        let mut prefix = [0; BLOCK_PREFIX_BYTES];
        self.file.read_exact_at(self.offset, &mut prefix)?;
        let mut prefix = &prefix[..];
        let body_len = prefix.get_u32_le();
        let expected_checksum = prefix.get_u32_le();

        let body_offset = self.offset + BLOCK_PREFIX_BYTES as u64;
        self.offset = body_offset + u64::from(body_len);
        if body_len == 0 || self.offset > self.file_len {
            return Err(self.damaged_block_error());
        }

        self.body.resize(body_len as usize, 0);
        self.file.read_exact_at(body_offset, &mut self.body)?;
        self.checksum = crc32c_append(self.checksum, &self.body);
        if self.checksum != expected_checksum {
            return Err(self.damaged_block_error());
        }
        Ok((self.body[0], &self.body[1..]))
    }

    /// Reads all blocks after the header, and compacts the index at `compact_revision` if set.
    fn load_index(
        mut self,
        revision: i64,
        compact_revision: Option<i64>,
        on_progress: &mut dyn FnMut(LoadProgress),
    ) -> Result<StoreLoader, IndexCheckpointError> {
        let mut decoder = IndexDecoder::new(revision, compact_revision);
        let mut attached_keys = Vec::new();
        let mut attached_key_bytes = 0;

        loop {
            let decode_result = match self.read_block()? {
                (INDEX_BLOCK, content) => decoder.add_block(content),
                (ATTACHED_KEYS_BLOCK, content) => {
                    attached_key_bytes += content.len();
                    decode_attached_keys(content, &mut attached_keys)
                }
                (END_BLOCK, _) => {
                    return Ok(StoreLoader::resume(
                        decoder.finish(),
                        revision,
                        BTreeMap::from_iter(attached_keys),
                    ));
                }
                _ => None,
            };
            decode_result.ok_or(self.damaged_block_error())?;

            let lease_bytes =
                LeaseTable::estimate_memory_bytes(0, attached_keys.len(), attached_key_bytes);
            let memory_bytes = decoder.memory_bytes() + lease_bytes;
            on_progress(LoadProgress { memory_bytes, read_bytes: Some(self.offset) });
        }
    }
}

fn decode_attached_keys(mut block: &[u8], attached_keys: &mut Vec<(Bytes, LeaseId)>) -> Option<()> {
    while !block.is_empty() {
        let lease = LeaseId(block.try_get_i64_le().ok()?);
        let key_len = block.try_get_u32_le().ok()? as usize;
        attached_keys.push((Bytes::copy_from_slice(block.split_off(..key_len)?), lease));
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use mainstay_env_sim::SimDisk;

    use super::*;
    use crate::quota::Quota;

    #[test]
    fn resume_rejects_checkpoint_in_previous_format() {
        let mut body = vec![HEADER_BLOCK];
        body.put_slice(b"msindex2");
        // These bytes are valid in each field of the header.
        body.put_bytes(1, 36);
        let mut file = Vec::new();
        file.put_u32_le(body.len() as u32);
        file.put_u32_le(crc32c(&body));
        file.put_slice(&body);
        let disk = SimDisk::new(1);
        disk.install("/index", &file);

        let options = StateMachineOptions {
            lease_ttl_min: 2,
            learners_max: 1,
            quota: Quota::from_flag(0),
            persist_lease_checkpoints: false,
            allow_auth: false,
        };
        let result = StateMachine::resume(
            Arc::new(disk),
            Path::new("/db"),
            Path::new("/index"),
            BackendOptions::default(),
            options,
            &mut drop,
        );
        assert!(matches!(result, Err(IndexCheckpointError::UnknownFormat)));
    }
}
