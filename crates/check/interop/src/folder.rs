//! Temporary folder of a test.

use std::fs;
use std::path::{Path, PathBuf};

/// Temporary folder, removed at the end of a test. After a panic the folder is kept for inspection.
pub struct Folder {
    path: PathBuf,
}

impl Folder {
    /// Creates a folder whose name contains `name`, to identify leftovers.
    ///
    /// # Panics
    /// The file system refuses.
    pub fn new(name: &str) -> Folder {
        let path = mainstay_testing::temp_path(name);
        fs::create_dir_all(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        Folder { path }
    }

    /// Returns the path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("kept: {}", self.path.display());
        } else {
            // A folder that stays behind in the temporary one is harmless.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}
