//! Paths for the files of tests.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

/// Returns a path in the temporary directory that does not exist, and that no other call returns.
/// `name` only identifies leftovers, so tests that run beside one another may use the same one.
pub fn temp_path(name: &str) -> PathBuf {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    loop {
        let pid = std::process::id();
        let n = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("mainstay-{name}-{pid}-{n}"));
        // A failed run with the same process id may have left its files, even as another user.
        if path.symlink_metadata().is_err() {
            return path;
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn equal_names_get_different_paths() {
        assert_ne!(super::temp_path("same"), super::temp_path("same"));
    }
}
