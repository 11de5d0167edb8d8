//! Shared test helpers: temporary data directories, options and a Tokio runtime.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_env::{Clock, Disk, LockKind, OpenMode};
use mainstay_env_os::{OsClock, OsDisk, OsRng};
use mainstay_member_runtime::{BootError, MemberRuntime, NoPeers, RuntimeOptions};
use mainstay_testing::{TIMEOUT, temp_path, until};

/// A data directory that is removed at the end of the test.
pub(crate) struct TempDataDir {
    pub(crate) path: PathBuf,
}

impl TempDataDir {
    pub(crate) fn new(name: &str) -> TempDataDir {
        TempDataDir { path: temp_path(name) }
    }

    pub(crate) fn db_path(&self) -> PathBuf {
        self.path.join("member/snap/db")
    }

    pub(crate) fn db_file_len(&self) -> u64 {
        std::fs::metadata(self.db_path()).expect("database file exists").len()
    }

    /// Starts a single-member cluster in this directory, using `disk` for all file access.
    pub(crate) fn start(
        &self,
        options: RuntimeOptions,
        disk: impl Disk + 'static,
    ) -> Result<MemberRuntime, BootError> {
        self.start_with_clock(options, disk, Arc::new(OsClock::new()))
    }

    pub(crate) fn start_with_clock(
        &self,
        options: RuntimeOptions,
        disk: impl Disk + 'static,
        clock: Arc<dyn Clock>,
    ) -> Result<MemberRuntime, BootError> {
        wait_for_lock_release(&self.path);
        let options = RuntimeOptions { data_dir: self.path.clone(), ..options };
        MemberRuntime::start(options, Arc::new(disk), clock, &mut OsRng::new(), Arc::new(NoPeers))
    }
}

impl Drop for TempDataDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.path);
    }
}

/// Waits until a stopped member has released its file locks. [`MemberRuntime::stop`] does not join
/// every thread.
pub(crate) fn wait_for_lock_release(data_dir: &Path) {
    let is_unlocked = |path: PathBuf, kind| match OsDisk.open(&path, OpenMode::ReadWrite) {
        Ok(file) => file.try_lock(kind).expect("file system supports locks"),
        Err(_) => true,
    };

    let db_path = data_dir.join("member/snap/db");
    let wal_dir = data_dir.join("member/wal");
    until("the db is released", || is_unlocked(db_path.clone(), LockKind::Flock));
    for name in OsDisk.list(&wal_dir).unwrap_or_default() {
        until("the log is released", || {
            is_unlocked(wal_dir.join(&name), LockKind::OpenFileDescription)
        });
    }
}

/// Returns the default options, with timeouts so long that none expires during a test.
pub(crate) fn long_timeout_options() -> RuntimeOptions {
    RuntimeOptions {
        election_timeout: TIMEOUT,
        initial_election_tick_advance: false,
        ..RuntimeOptions::default()
    }
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("Tokio runtime starts");
    runtime.block_on(future)
}
