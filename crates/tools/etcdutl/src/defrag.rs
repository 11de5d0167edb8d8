//! Command `defrag`: writes the db file again without its free pages.

use std::path::Path;

use mainstay_backend::bolt::{Options, Reader, write_compacted};
use mainstay_backend::hash;
use mainstay_cli::json::Object;
use mainstay_types::{format_bytes, format_duration};

use crate::data_dir::{
    DataDir, directory_of, lock_db, open_db, open_member_db, path_error, remove_checksums,
    to_failure,
};
use crate::{Context, Failure};

/// Name of the new file until it is complete. A server removes a leftover one.
const TEMPORARY_NAME: &str = "db.tmp.0";

/// Defragments the db file of a data directory that no server has open.
pub fn run(data_dir: &Path, run: &mut Context<'_>) -> Result<(), Failure> {
    let dir = DataDir::new(data_dir);
    defragment(run, &dir).map_err(|failure| {
        let dir = data_dir.display();
        let why = failure.message;
        Failure { message: format!("Failed to defragment etcd data[{dir}] ({why})"), ..failure }
    })
}

fn defragment(run: &mut Context<'_>, dir: &DataDir) -> Result<(), Failure> {
    let _lock = lock_db(run, &dir.db)?;
    let before = open_member_db(run, &dir.db)?;
    let next = dir.db.with_file_name(TEMPORARY_NAME);
    if run.disk.metadata(&next).map_err(|e| path_error("stat", &next, &e))?.is_some() {
        run.disk.remove_file(&next).map_err(|e| path_error("remove", &next, &e))?;
    }
    let began = mainstay_env::Clock::now(&run.clock);
    let sizes = Object::default()
        .text("path", &dir.db.display().to_string())
        .number("current-db-size-bytes", i128::from(before.size()))
        .text("current-db-size", &format_bytes(before.size()));
    run.info("defragmenting", sizes);
    let made = compact(run, dir, &before, &next);
    let after = match made {
        Ok(after) => after,
        Err(failure) => {
            // Best effort: the next run or server removes a leftover file.
            let _ = run.disk.remove_file(&next);
            return Err(failure);
        }
    };
    remove_checksums(run, &dir.db)?;
    run.disk.rename(&next, &dir.db).map_err(|e| path_error("rename", &next, &e))?;
    let directory = directory_of(&dir.db);
    run.disk.sync_dir(directory).map_err(|e| path_error("sync", directory, &e))?;
    let took = mainstay_env::Clock::now(&run.clock).saturating_sub(began);
    let sizes = Object::default()
        .text("path", &dir.db.display().to_string())
        .number("current-db-size-bytes-diff", i128::from(after) - i128::from(before.size()))
        .number("current-db-size-bytes", i128::from(after))
        .text("current-db-size", &format_bytes(after))
        .text("took", &format_duration(took));
    run.info("finished defragmenting directory", sizes);
    Ok(())
}

/// Writes the copy, checks that it holds the same rows, and returns its size in bytes.
fn compact(
    run: &Context<'_>,
    dir: &DataDir,
    before: &Reader,
    next: &std::path::Path,
) -> Result<u64, Failure> {
    let options = Options { page_size: before.page_size(), ..Options::default() };
    run.start_progress("rewriting every row", &dir.db, 1);
    write_compacted(before, &*run.disk, next, options).map_err(to_failure)?;
    let after = open_db(run, next)?;
    run.start_progress("comparing the new file with the old", &dir.db, 2);
    let was = hash(before).map_err(to_failure)?;
    let is = hash(&after).map_err(to_failure)?;
    if was != is {
        let what = format!(
            "the copy has hash {is}, but the database has hash {was}; the database was left unchanged"
        );
        return Err(Failure::error(what));
    }
    Ok(after.size())
}
