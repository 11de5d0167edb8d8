//! Checks before the member boots: limits of the machine, the data directory, and whether this
//! start may create a member.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{anyhow, bail};
use mainstay_bootstrap::Bootstrapped;
use mainstay_config::Config;
use mainstay_env::{Disk, File, LockKind, OpenMode};
use mainstay_env_os::OsDisk;
use mainstay_member_runtime::Options;
use mainstay_types::DataDir;
use mainstay_wal::WalError;
use tracing::{info, warn};

use crate::descriptors;

/// Checks the process's limits, and pins its memory if `--memory-mlock` is set.
///
/// # Errors
///
/// A limit is too low to run a member, or the memory cannot be pinned.
pub(crate) fn machine(config: &Config) -> anyhow::Result<()> {
    descriptors::check_limit()?;
    descriptors::monitor()?;
    if config.system.memory_mlock { pin_memory() } else { Ok(()) }
}

/// Pins the member's memory (`--memory-mlock`), so that no page is ever swapped out.
///
/// # Errors
///
/// The system refuses, or the process has a limit of locked memory. Past such a limit the system
/// would refuse the member any more memory.
pub(crate) fn pin_memory() -> anyhow::Result<()> {
    use rustix::mm::MlockAllFlags;
    let limit = rustix::process::getrlimit(rustix::process::Resource::Memlock).current;
    if limit.is_some() && !may_pin_memory() {
        bail!(
            "--memory-mlock needs an unlimited RLIMIT_MEMLOCK (ulimit -l, LimitMEMLOCK= \
                    of systemd) or the capability IPC_LOCK"
        );
    }
    // `ONFAULT` pins pages on first use, because the allocator reserves more than it needs.
    let all = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    rustix::mm::mlockall(all).map_err(|e| anyhow!("--memory-mlock: {e}"))
}

/// Returns whether the process has the capability `CAP_IPC_LOCK`, which lifts the limit.
fn may_pin_memory() -> bool {
    const IPC_LOCK: u64 = 1 << 14;
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let bits = effective.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    bits.is_some_and(|bits| bits & IPC_LOCK != 0)
}

/// Logs the kind of the data directory, and warns in etcd's words about files that do not belong
/// there.
///
/// # Errors
///
/// The directory cannot be listed, or belongs to a v2 proxy.
pub(crate) fn data_dir(dir: &Path) -> anyhow::Result<()> {
    let shown = dir.display();
    let listed = match std::fs::read_dir(dir) {
        Ok(listed) => listed,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            return log_data_dir(dir, "empty");
        }
        Err(e) => return Err(anyhow!("failed to list data directory {shown}: {e}")),
    };
    let mut member = false;
    let mut proxy = false;
    for entry in listed {
        let name = entry?.file_name();
        match name.to_str() {
            Some(DataDir::MEMBER) => member = true,
            Some(DataDir::PROXY) => proxy = true,
            Some(mainstay_cli::standby::DIRECTORY) => {}
            _ => warn!(
                filename = %name.to_string_lossy(),
                "data-dir" = %shown,
                "found invalid file under data directory"
            ),
        }
    }
    match (member, proxy) {
        (true, true) => Err(anyhow!("invalid datadir; both member and proxy directories exist")),
        (false, true) => Err(anyhow!(
            "v2 http proxy has already been deprecated in 3.6: {shown} is a proxy's data directory"
        )),
        (true, false) => log_data_dir(dir, "member"),
        (false, false) => log_data_dir(dir, "empty"),
    }
}

/// Warns when other users may read or change the member's stored files, for instance a copied file
/// or a mounted directory.
///
/// The member starts all the same, as in etcd, because a parent directory often keeps other users
/// out. The data directory itself is checked where it is opened.
pub(crate) fn check_permissions(options: &Options) {
    let mut dirs = vec![options.member_dir()];
    dirs.extend(options.wal_dir.clone().filter(|dir| !dir.starts_with(options.member_dir())));
    let mut open = AccessibleFiles::default();
    for root in dirs {
        open.scan(&root, DIRECTORY_DEPTH_MAX);
    }
    let Some((path, mode)) = open.first else { return };
    warn!(
        path = %path.display(),
        mode = %format!("{mode:o}"),
        count = open.count,
        "stored data is readable by other users; the recommended permissions are 0700 for \
         directories and 0600 for files"
    );
}

/// Depth of the deepest directory that a member creates, `member/mainstay/...`.
const DIRECTORY_DEPTH_MAX: usize = 4;

/// Files and directories that users other than their owner may access: the first one with its mode,
/// and their number.
#[derive(Default)]
struct AccessibleFiles {
    first: Option<(PathBuf, u32)>,
    count: usize,
}

impl AccessibleFiles {
    fn scan(&mut self, path: &Path, deeper: usize) {
        // A missing or unreadable file is reported where it is opened.
        let Ok(found) = fs::metadata(path) else { return };
        let mode = found.mode() & 0o777;
        if mode & 0o077 != 0 {
            self.count += 1;
            self.first.get_or_insert_with(|| (path.to_owned(), mode));
        }
        if !found.is_dir() || deeper == 0 {
            return;
        }
        let Ok(entries) = fs::read_dir(path) else { return };
        for entry in entries.flatten() {
            self.scan(&entry.path(), deeper - 1);
        }
    }
}

fn log_data_dir(dir: &Path, kind: &str) -> anyhow::Result<()> {
    let message = match kind {
        "member" => "server has already been initialized",
        _ => "Initialize and start etcd server",
    };
    info!("data-dir" = %dir.display(), "dir-type" = kind, "{message}");
    Ok(())
}

/// Lock of the directory `member/snap`, which lasts while the db and the log's segments are
/// replaced.
pub(crate) struct DataDirLock {
    path: PathBuf,
    directory: Option<Box<dyn File>>,
}

impl DataDirLock {
    /// Refuses a data directory that another process uses, and locks an existing one.
    ///
    /// A boot removes temporary files and repairs damage before it has locked the log and the db.
    /// Beside a running member, the boot would remove the snapshot that this member is writing.
    ///
    /// # Errors
    ///
    /// Another process holds a lock.
    pub(crate) fn acquire(options: &Options) -> Result<DataDirLock, WalError> {
        let directory = try_lock(options.snap_path(), LockKind::Flock)?;
        // Upstream etcd and etcdutl lock only files. The boot takes these locks again, and keeps
        // them.
        let names = OsDisk.list(&options.wal_path()).unwrap_or_default();
        if let Some(newest) = names.iter().rfind(|name| name.ends_with(".wal")) {
            try_lock(options.wal_path().join(newest), LockKind::OpenFileDescription)?;
        }
        try_lock(options.db_path(), LockKind::Flock)?;
        Ok(DataDirLock { path: options.snap_path(), directory })
    }

    /// Locks the directory if the boot has just created it. The boot's own locks suffice if that
    /// fails.
    pub(crate) fn lock_new_directory(&mut self) {
        if self.directory.is_none() {
            self.directory = try_lock(self.path.clone(), LockKind::Flock).ok().flatten();
        }
    }
}

/// Locks a file or directory. Returns `None` if it cannot be opened or locked at all: the boot
/// reports such files, and NFS locks no directories.
fn try_lock(path: PathBuf, kind: LockKind) -> Result<Option<Box<dyn File>>, WalError> {
    let mode = match kind {
        LockKind::Flock => OpenMode::Read,
        LockKind::OpenFileDescription => OpenMode::ReadWrite,
    };
    let Ok(file) = OsDisk.open(&path, mode) else { return Ok(None) };
    match file.try_lock(kind) {
        Ok(true) => Ok(Some(file)),
        Ok(false) => Err(WalError::Locked { file: path }),
        Err(_) => Ok(None),
    }
}

/// Returns how a member without a log begins, or `None` when there is a log. An existing log
/// decides the member's identity and its cluster, and flags that differ are ignored.
///
/// # Errors
///
/// The start would create a member, but the member has lost its log, or the cluster refuses it.
pub(crate) fn bootstrap(
    config: &Config,
    options: &Options,
) -> anyhow::Result<Option<Bootstrapped>> {
    if mainstay_wal::exists(&OsDisk, &options.wal_path())? {
        if !config.discovery.endpoints.is_empty() || !config.discovery_url.is_empty() {
            warn!(
                "wal-dir" = %options.wal_path().display(),
                "discovery token is ignored since cluster already initialized; valid logs are found"
            );
        }
        return Ok(None);
    }
    // Check the local disk before asking other members: a member that has lost its log is never a
    // new one.
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    mainstay_member_runtime::refuse_without_log(&disk, options)?;
    Ok(Some(mainstay_bootstrap::bootstrap(config)?))
}
