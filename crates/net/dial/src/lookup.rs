//! Runs blocking lookups on threads of their own, so that only the task that needs one waits.

use std::collections::BTreeMap;
use std::io;

use parking_lot::Mutex;
use tokio::sync::watch;

/// Number of keys beyond which the results of finished lookups are forgotten.
const KEPT_LOOKUPS_MAX: usize = 1024;

/// The newest lookup of each key.
///
/// A lookup cannot be cancelled, and blocks for as long as a name server or a disk does not
/// respond. If lookups were not shared, each connection attempt would tie up a thread.
pub(crate) struct SharedLookups<T>(Mutex<BTreeMap<String, watch::Receiver<Option<T>>>>);

impl<T: Clone + Send + Sync + 'static> SharedLookups<T> {
    pub(crate) const fn new() -> SharedLookups<T> {
        SharedLookups(Mutex::new(BTreeMap::new()))
    }

    /// Returns the result of `look_up(key)`, or of a lookup of `key` that is already in progress.
    /// If no thread can be started, returns the previous result, so that a host that has run out of
    /// process IDs still finds its peers.
    ///
    /// # Errors
    /// Fails if no thread can be started, and there is no previous result.
    pub(crate) async fn run(&self, key: &str, look_up: fn(&str) -> T) -> io::Result<T> {
        let mut lookup = self.join_or_start(key, || start_lookup(key, look_up))?;
        let result = lookup.wait_for(Option::is_some).await.map_err(io::Error::other)?.clone();
        Ok(result.expect("the lookup has finished"))
    }

    fn join_or_start(
        &self,
        key: &str,
        start: impl FnOnce() -> io::Result<watch::Receiver<Option<T>>>,
    ) -> io::Result<watch::Receiver<Option<T>>> {
        let mut lookups = self.0.lock();
        let previous_lookup = lookups.get(key).cloned();
        if let Some(lookup) = previous_lookup.as_ref().filter(|lookup| lookup.borrow().is_none()) {
            return Ok(lookup.clone());
        }

        let lookup = start().or_else(|error| previous_lookup.ok_or(error))?;
        if lookups.len() >= KEPT_LOOKUPS_MAX {
            lookups.retain(|_, lookup| lookup.borrow().is_none());
        }
        lookups.insert(key.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

fn start_lookup<T: Send + Sync + 'static>(
    key: &str,
    look_up: fn(&str) -> T,
) -> io::Result<watch::Receiver<Option<T>>> {
    let (result_sender, lookup) = watch::channel(None);
    let key = key.to_owned();
    // Avoid tokio's blocking pool, because a runtime waits for it when it shuts down.
    std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
        result_sender.send_replace(Some(look_up(&key)));
    })?;
    Ok(lookup)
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

    #[tokio::test]
    async fn previous_result_stands_if_no_thread_can_be_started() {
        let lookups = SharedLookups::new();
        let fail_to_start = || Err(io::ErrorKind::WouldBlock.into());
        assert!(lookups.join_or_start("key", fail_to_start).is_err());

        lookups.run("key", str::len).await.unwrap();
        assert_eq!(*lookups.join_or_start("key", fail_to_start).unwrap().borrow(), Some(3));
    }
}
