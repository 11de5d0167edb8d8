//! Writes a compacted copy of a db.

use std::io;
use std::path::Path;

use bytes::Bytes;
use mainstay_env::Disk;

use crate::cursor::Cursor;
use crate::error::{Error, Result, text};
use crate::meta::Meta;
use crate::page::FLAG_BUCKET;
use crate::{Bolt, Options, Reader, WriteBatch};

/// Maximum number of rows in one commit of the copy (etcd, `defragLimit`).
const COMMIT_ROWS_MAX: usize = 10_000;
/// Maximum number of bytes in one commit of the copy, which are held in memory.
const COMMIT_BYTES_MAX: usize = 16 << 20;

/// Writes every row of `reader` into a new file at `to`, bucket by bucket in key order (disk.md
/// 4.5), and syncs the file. The caller renames it and syncs the directory. Sequence numbers are
/// not copied, and a nested bucket is an error. `options.page_size` applies to the new file.
pub fn write_compacted(
    reader: &Reader,
    disk: &dyn Disk,
    to: &Path,
    options: Options,
) -> Result<()> {
    let fail = |source| Error::Disk { path: to.to_owned(), doing: "create".into(), source };
    if disk.metadata(to).map_err(fail)?.is_some() {
        return Err(fail(io::ErrorKind::AlreadyExists.into()));
    }
    // The file is not used before it is renamed, so one sync at the end is enough.
    let mut bolt = Bolt::open(disk, to, Options { no_sync: true, ..options })?;
    for name in reader.buckets()? {
        copy_bucket(reader, &mut bolt, &name)?;
    }
    // A start falls back to the older meta page if the newer one is damaged. It must not describe
    // a part of the copy.
    let last = *bolt.current.meta();
    bolt.make_durable(&Meta { txid: last.txid + 1, ..last }, &[], &[])?;
    if !options.no_sync {
        bolt.sync()?;
    }
    Ok(())
}

fn copy_bucket(reader: &Reader, bolt: &mut Bolt, name: &Bytes) -> Result<()> {
    let mut cursor: Cursor = reader.cursor(name)?;
    let mut batch = WriteBatch::new();
    batch.create_bucket(name);
    let mut bytes = 0;
    let mut at = cursor.first_element()?;
    while let Some((flags, key, value)) = at {
        if flags == FLAG_BUCKET {
            return Err(Error::Nested { bucket: text(name) });
        }
        bytes += key.len() + value.len();
        batch.put(name, key, value);
        if batch.len() >= COMMIT_ROWS_MAX || bytes >= COMMIT_BYTES_MAX {
            bolt.commit(std::mem::take(&mut batch))?;
            bytes = 0;
        }
        at = cursor.next_element()?;
    }
    bolt.commit(batch)?;
    Ok(())
}
