//! Temporary directories that outlive a failed test.

use std::path::Path;

use tempfile::TempDir;

/// Temporary directory, removed at the end of a test. After a panic it is kept for inspection.
pub struct TestDirectory(TempDir);

impl TestDirectory {
    /// Creates a directory whose name contains `name`, to identify leftovers.
    ///
    /// # Panics
    /// Panics if the directory cannot be created.
    pub fn new(name: &str) -> TestDirectory {
        TestDirectory(
            TempDir::with_prefix(format!("mainstay-{name}-"))
                .expect("failed to create a temporary directory"),
        )
    }

    /// Returns the absolute path of the directory.
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for TestDirectory {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.disable_cleanup(true);
            eprintln!("kept: {}", self.path().display());
        }
    }
}
