//! Servers and folders for the short runs.
//!
//! The interop crate has servers with more functions, but it depends on the tools and brings many
//! clients.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use mainstay_testing::own_programs;

/// Returns the path of our etcd, which is built first if it is not up to date.
pub(crate) fn our_etcd() -> PathBuf {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    let build = || {
        let folder = own_programs::build_folder().expect("a running test has a path");
        own_programs::build(env!("CARGO"), &folder, &["etcd"], &[]).expect("our own etcd builds");
        folder.join("etcd")
    };
    BUILT.get_or_init(build).clone()
}

/// Temporary folder, removed at the end of a test unless the test panics.
pub(crate) struct Folder(PathBuf);

impl Folder {
    /// Creates a new folder whose name contains `name`, to identify leftovers.
    pub(crate) fn new(name: &str) -> Folder {
        let path = mainstay_testing::temp_path(name);
        std::fs::create_dir_all(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        Folder(path)
    }

    /// Returns the path.
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("kept: {}", self.0.display());
        } else {
            // A folder that stays behind in the temporary one is harmless.
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }
}
