//! Temporary directory of a test.

use std::path::Path;

use tempfile::TempDir;

/// Temporary directory, removed at the end of a test. After a panic it is kept for inspection.
pub struct Directory(TempDir);

impl Directory {
    /// Creates a directory whose name contains `name`, to identify leftovers.
    ///
    /// # Panics
    /// The file system refuses.
    pub fn new(name: &str) -> Directory {
        Directory(TempDir::with_prefix(format!("mainstay-{name}-")).expect("a new directory"))
    }

    /// Returns the path.
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.disable_cleanup(true);
            eprintln!("kept: {}", self.path().display());
        }
    }
}
