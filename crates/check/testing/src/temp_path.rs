//! Unique temporary paths for tests.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

/// Returns a path in the temporary directory that does not exist, and that no other call returns.
/// `name` only helps to identify leftovers, so concurrent tests may use the same one.
pub fn temp_path(name: &str) -> PathBuf {
    static NEXT_SERIAL: AtomicU32 = AtomicU32::new(0);
    loop {
        let pid = std::process::id();
        let serial = NEXT_SERIAL.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("mainstay-{name}-{pid}-{serial}"));
        // An earlier process with the same ID, possibly another user's, may have left files here.
        if path.symlink_metadata().is_err() {
            return path;
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn temp_path_is_unique_for_repeated_name() {
        assert_ne!(super::temp_path("same"), super::temp_path("same"));
    }
}
