//! Writes a compacted copy of a db.

use std::io;
use std::path::Path;

use bytes::Bytes;
use mainstay_env::Disk;

use crate::cursor::{BucketCursor, LeafElement};
use crate::error::{Error, Result, lossy_string};
use crate::meta::BoltMeta;
use crate::page::FLAG_BUCKET;
use crate::{Bolt, BoltOptions, BoltReader, WriteBatch};

/// Maximum number of rows copied per commit, which matches etcd's `defragLimit`.
const COMMIT_ROWS_MAX: usize = 10_000;
/// Maximum number of bytes copied per commit. This bounds the memory that the copy needs.
const COMMIT_BYTES_MAX: usize = 16 << 20;

/// Writes every row of `reader` into a new file at `destination`, bucket by bucket in key order
/// (disk.md 4.5), and syncs the file. The caller renames it and syncs the directory. Sequence
/// numbers are not copied. `options.page_size` applies to the new file.
///
/// # Errors
/// Returns [`Error::NestedBuckets`] if the source has nested buckets. Also fails if `destination`
/// already exists, a source page is damaged, or I/O fails.
pub fn write_compacted(
    reader: &BoltReader,
    disk: &dyn Disk,
    destination: &Path,
    options: BoltOptions,
) -> Result<()> {
    let to_disk_error =
        |source| Error::Disk { path: destination.to_owned(), operation: "create".into(), source };
    if disk.metadata(destination).map_err(to_disk_error)?.is_some() {
        return Err(to_disk_error(io::ErrorKind::AlreadyExists.into()));
    }

    // The file is not used before it is renamed, so one sync at the end is enough.
    let mut bolt = Bolt::open(disk, destination, BoltOptions { no_sync: true, ..options })?;
    for name in reader.buckets()? {
        copy_bucket(reader, &mut bolt, &name)?;
    }

    // Opening a file falls back to the older meta page if the newer one is damaged. Write the
    // final state to both, so that neither describes a partial copy.
    let last_meta = *bolt.current_snapshot.meta();
    bolt.make_durable(&BoltMeta { txid: last_meta.txid + 1, ..last_meta }, &[], &[])?;
    if !options.no_sync {
        bolt.sync()?;
    }
    Ok(())
}

fn copy_bucket(reader: &BoltReader, bolt: &mut Bolt, name: &Bytes) -> Result<()> {
    let mut cursor: BucketCursor = reader.cursor(name)?;
    let mut batch = WriteBatch::new();
    batch.create_bucket(name);

    let mut batch_bytes = 0;
    let mut element = cursor.first_element()?;
    while let Some(LeafElement { flags, key, value }) = element {
        if flags == FLAG_BUCKET {
            return Err(Error::NestedBuckets { bucket: lossy_string(name) });
        }

        batch_bytes += key.len() + value.len();
        batch.put(name, key, value);
        if batch.len() >= COMMIT_ROWS_MAX || batch_bytes >= COMMIT_BYTES_MAX {
            bolt.commit(std::mem::take(&mut batch))?;
            batch_bytes = 0;
        }
        element = cursor.next_element()?;
    }

    bolt.commit(batch)?;
    Ok(())
}
