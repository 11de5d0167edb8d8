//! Runs blocking lookups on threads of their own, so that only the task that needs one waits.

use std::collections::BTreeMap;
use std::io;

use parking_lot::Mutex;
use tokio::sync::watch;

/// Lookups in progress, by key.
///
/// A lookup cannot be cancelled, and blocks for as long as a name server or a disk does not
/// respond. If lookups were not shared, each connection attempt would tie up a thread.
pub(crate) struct SharedLookups<T>(Mutex<BTreeMap<String, watch::Receiver<Option<T>>>>);

impl<T: Clone + Send + Sync> SharedLookups<T> {
    pub(crate) const fn new() -> SharedLookups<T> {
        SharedLookups(Mutex::new(BTreeMap::new()))
    }

    /// Returns the result of `look_up(key)`, or of a lookup of `key` that is already in progress.
    ///
    /// # Errors
    /// Fails if no thread can be started.
    pub(crate) async fn run(&'static self, key: &str, look_up: fn(&str) -> T) -> io::Result<T> {
        let mut lookup = self.join_or_start(key, look_up)?;
        let result = lookup.wait_for(Option::is_some).await.map_err(io::Error::other)?.clone();
        Ok(result.expect("the lookup has finished"))
    }

    fn join_or_start(
        &'static self,
        key: &str,
        look_up: fn(&str) -> T,
    ) -> io::Result<watch::Receiver<Option<T>>> {
        let mut pending_lookups = self.0.lock();
        if let Some(lookup) = pending_lookups.get(key) {
            return Ok(lookup.clone());
        }

        let (result_sender, lookup) = watch::channel(None);
        let owned_key = key.to_owned();
        // Avoid tokio's blocking pool, because a runtime waits for it when it shuts down.
        std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
            let result = look_up(&owned_key);
            self.0.lock().remove(&owned_key);
            result_sender.send_replace(Some(result));
        })?;
        pending_lookups.insert(key.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

/// Reads one of the system's configuration files on another thread. A file that cannot be read
/// counts as empty.
pub(crate) async fn read_system_file(path: &str) -> String {
    static PENDING_READS: SharedLookups<String> = SharedLookups::new();
    PENDING_READS.run(path, read_system_file_blocking).await.unwrap_or_default()
}

/// Like [`read_system_file`], but blocks the thread.
pub(crate) fn read_system_file_blocking(path: &str) -> String {
    let bytes = std::fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[tokio::test]
    async fn blocked_read_is_shared_and_does_not_block_caller_thread() {
        let (reader, mut writer) = io::pipe().unwrap();
        let path = format!("/proc/self/fd/{}", reader.as_raw_fd());

        // This runs on the same thread as the readers, after both have started. Only one read of a
        // pipe can get its contents.
        let finish_read = async move { writer.write_all(b"contents").unwrap() };
        let (first_text, second_text, ()) =
            tokio::join!(biased; read_system_file(&path), read_system_file(&path), finish_read);
        assert_eq!(first_text, "contents");
        assert_eq!(second_text, "contents");
    }

    #[tokio::test]
    async fn finished_lookup_is_not_cached() {
        static LOOKUPS: SharedLookups<usize> = SharedLookups::new();
        assert_eq!(LOOKUPS.run("key", str::len).await.unwrap(), 3);
        assert_eq!(LOOKUPS.run("key", |_| 0).await.unwrap(), 0);
    }
}
