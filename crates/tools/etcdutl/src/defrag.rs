//! The `defrag` command, which rewrites the database file without its free pages.

use std::path::Path;

use mainstay_backend::bolt::{BoltOptions, BoltReader, write_compacted};
use mainstay_backend::hash_buckets;
use mainstay_cli::json::JsonObjectBuilder;
use mainstay_env::Clock as _;
use mainstay_types::{format_bytes, format_duration};

use crate::data_dir::{
    DataDir, lock_db, open_db, open_member_db, parent_dir, remove_checksums, remove_file_if_exists,
    rename, sync_dir, to_failure,
};
use crate::{EtcdutlContext, EtcdutlFailure};

/// Name of the new file while it is being written. A server removes any leftover file.
const TEMPORARY_NAME: &str = "db.tmp.0";

/// Defragments the database of a data directory that no server has open.
///
/// # Errors
/// Fails if the database is missing, locked or damaged, or if the new file cannot be written.
pub fn run(data_dir: &Path, context: &mut EtcdutlContext<'_>) -> Result<(), EtcdutlFailure> {
    let dir = DataDir::new(data_dir);
    defragment(context, &dir).map_err(|failure| {
        let dir = data_dir.display();
        let reason = failure.message;
        EtcdutlFailure {
            message: format!("Failed to defragment etcd data[{dir}] ({reason})"),
            ..failure
        }
    })
}

fn defragment(context: &mut EtcdutlContext<'_>, dir: &DataDir) -> Result<(), EtcdutlFailure> {
    let _lock = lock_db(context, &dir.db)?;
    let old_db = open_member_db(context, &dir.db)?;
    let temp_path = dir.db.with_file_name(TEMPORARY_NAME);
    remove_file_if_exists(context, &temp_path)?;

    let start = context.clock.now();
    let fields = JsonObjectBuilder::default()
        .text("path", &dir.db.display().to_string())
        .number("current-db-size-bytes", i128::from(old_db.size()))
        .text("current-db-size", &format_bytes(old_db.size()));
    context.info("defragmenting", fields);

    let new_size = match write_verified_copy(context, dir, &old_db, &temp_path) {
        Ok(new_size) => new_size,
        Err(failure) => {
            // Best effort: the next run or server removes a leftover file.
            let _ = context.disk.remove_file(&temp_path);
            return Err(failure);
        }
    };

    remove_checksums(context, &dir.db)?;
    rename(context, &temp_path, &dir.db)?;
    sync_dir(context, parent_dir(&dir.db))?;

    let elapsed = context.clock.now().saturating_sub(start);
    let fields = JsonObjectBuilder::default()
        .text("path", &dir.db.display().to_string())
        .number("current-db-size-bytes-diff", i128::from(new_size) - i128::from(old_db.size()))
        .number("current-db-size-bytes", i128::from(new_size))
        .text("current-db-size", &format_bytes(new_size))
        .text("took", &format_duration(elapsed));
    context.info("finished defragmenting directory", fields);
    Ok(())
}

/// Writes a compacted copy, checks that it holds the same rows, and returns its size in bytes.
fn write_verified_copy(
    context: &EtcdutlContext<'_>,
    dir: &DataDir,
    old_db: &BoltReader,
    temp_path: &Path,
) -> Result<u64, EtcdutlFailure> {
    let options = BoltOptions { page_size: old_db.page_size(), ..BoltOptions::default() };
    context.start_progress("rewriting every row", &dir.db, 1);
    write_compacted(old_db, &*context.disk, temp_path, options).map_err(to_failure)?;

    let new_db = open_db(context, temp_path)?;
    context.start_progress("comparing the new file with the old", &dir.db, 2);
    let old_hash = hash_buckets(old_db).map_err(to_failure)?;
    let new_hash = hash_buckets(&new_db).map_err(to_failure)?;
    if old_hash != new_hash {
        let message = format!(
            "the copy has hash {new_hash}, but the database has hash {old_hash}; the database was left unchanged"
        );
        return Err(EtcdutlFailure::error(message));
    }
    Ok(new_db.size())
}
