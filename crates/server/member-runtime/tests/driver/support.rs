//! Data directories, options and a runtime for the tests of this program.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_env::{Clock, Disk, LockKind, OpenMode};
use mainstay_env_os::{OsClock, OsDisk, OsRng};
use mainstay_member_runtime::{BootError, Driver, NoPeers, Options};
use mainstay_testing::{TIMEOUT, temp_path, until};

/// A data directory that is removed at the end of the test.
pub(crate) struct Scratch(pub(crate) PathBuf);

impl Scratch {
    pub(crate) fn new(name: &str) -> Scratch {
        Scratch(temp_path(name))
    }

    pub(crate) fn db(&self) -> PathBuf {
        self.0.join("member/snap/db")
    }

    pub(crate) fn db_bytes(&self) -> u64 {
        std::fs::metadata(self.db()).expect("a db").len()
    }

    /// Starts a lone member in this directory, which it reaches through `disk`.
    pub(crate) fn start(
        &self,
        options: Options,
        disk: impl Disk + 'static,
    ) -> Result<Driver, BootError> {
        self.start_with_clock(options, disk, Arc::new(OsClock::new()))
    }

    pub(crate) fn start_with_clock(
        &self,
        options: Options,
        disk: impl Disk + 'static,
        clock: Arc<dyn Clock>,
    ) -> Result<Driver, BootError> {
        wait_for_locks(&self.0);
        let options = Options { data_dir: self.0.clone(), ..options };
        Driver::start(options, Arc::new(disk), clock, &mut OsRng::new(), Arc::new(NoPeers))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Waits until a stopped member has released its files. [`Driver::stop`] does not wait for all
/// threads, because the process of a real member ends after it.
pub(crate) fn wait_for_locks(data_dir: &Path) {
    let is_free = |path: PathBuf, kind| match OsDisk.open(&path, OpenMode::ReadWrite) {
        Ok(file) => file.try_lock(kind).expect("a file system with locks"),
        Err(_) => true,
    };
    let db = data_dir.join("member/snap/db");
    let wal = data_dir.join("member/wal");
    until("the db is released", || is_free(db.clone(), LockKind::Flock));
    for name in OsDisk.list(&wal).unwrap_or_default() {
        until("the log is released", || is_free(wal.join(&name), LockKind::OpenFileDescription));
    }
}

/// Returns the default options, except that no election and no request times out during a test.
pub(crate) fn patient() -> Options {
    Options {
        election_timeout: TIMEOUT,
        initial_election_tick_advance: false,
        ..Options::default()
    }
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime").block_on(future)
}
