//! Tests of the check that precedes a local snapshot.

use std::assert_matches;
use std::path::Path;

use mainstay_backend::{BackendOptions, Batch};
use mainstay_env_sim::SimDisk;
use mainstay_types::Term;

use super::*;

/// Creates a database in which the entry at `index` is applied but not committed.
fn new_backend(disk: &SimDisk, path: &str, index: Index) -> Backend {
    let disk = Arc::new(disk.clone());
    let backend =
        Backend::open(disk, Path::new(path), BackendOptions::default(), &mut |_, _, _| {})
            .expect("the database is created");
    backend.append(Batch::new((index, Term(1))));
    backend
}

#[test]
#[should_panic(expected = "the database must be committed before the WAL is released")]
fn snapshot_of_uncommitted_rows_panics() {
    let backend = new_backend(&SimDisk::new(1), "/db", Index(7));
    let _ = check_db_covers_snapshot(&backend, Index(7));
}

#[test]
fn snapshot_fails_after_older_database_is_installed() {
    let disk = SimDisk::new(1);
    let backend = new_backend(&disk, "/db", Index(7));
    backend.commit().unwrap();
    check_db_covers_snapshot(&backend, Index(7)).unwrap();

    new_backend(&disk, "/received", Index(6)).commit().unwrap();
    backend.replace_db(Path::new("/received"), &mut |_, _, _| {}).unwrap();
    let result = check_db_covers_snapshot(&backend, Index(7));
    assert_matches!(result, Err(CommitterError::Fatal { .. }));
}
