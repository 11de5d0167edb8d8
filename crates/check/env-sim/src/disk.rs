//! The simulated disk and its fault injection API.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_env::{Disk, File, FileMetadata, FsStats, LockKind, OpenMode, Rng};

use crate::clock::SimClock;
use crate::content::CrashEffect;
use crate::namespace::{DirEntryChange, Inode};
use crate::rng::SimRng;
use crate::state::{
    CacheMisses, DiskLatency, DiskState, io_error, path_error_message, power_cut_error,
};

/// The kind of call that modifies a [`SimDisk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskStepKind {
    /// [`File::write_at`].
    Write,
    /// [`File::set_len`].
    SetLen,
    /// [`File::allocate`].
    Allocate,
    /// [`File::sync`].
    Sync,
    /// [`Disk::open`] that creates a file.
    Create,
    /// [`Disk::create_dir_all`] that creates a directory.
    CreateDir,
    /// [`Disk::rename`].
    Rename,
    /// [`Disk::remove_file`] or [`Disk::remove_dir_all`].
    Remove,
    /// [`Disk::sync_dir`].
    SyncDir,
}

/// A call that is about to modify a [`SimDisk`]. The power can be cut at any such step.
#[derive(Clone, Debug)]
pub struct DiskStep {
    /// Sequence number of the step, starting at 1, as accepted by [`SimDisk::cut_power_at`].
    pub number: u64,
    /// The operation being performed.
    pub kind: DiskStepKind,
    /// The affected path. For an open file, this is the path it was opened with.
    pub path: PathBuf,
}

/// A kind of call that can be made to fail, with EIO unless stated otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailingCall {
    /// [`File::read_at`].
    Read,
    /// [`File::write_at`]; part of the bytes may be written.
    Write,
    /// [`File::write_at`] fails with ENOSPC, as even an overwrite can on btrfs. Nothing is written.
    WriteWithoutSpace,
    /// [`File::sync`]. Afterwards the state of the disk is unknown, and a later successful sync
    /// does not write the lost changes.
    Sync,
    /// [`Disk::sync_dir`].
    SyncDir,
}

type DiskStepObserver = Arc<Mutex<dyn FnMut(&SimDisk, &DiskStep) + Send>>;

/// An in-memory disk whose random decisions derive from a seed. Clones share the same disk.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
    observer: Arc<Mutex<Option<DiskStepObserver>>>,
}

/// An open file of a [`SimDisk`].
pub struct SimFile {
    disk: SimDisk,
    inode: Inode,
    handle: u64,
    path: PathBuf,
    is_writable: bool,
}

impl SimDisk {
    /// Returns an empty disk.
    pub fn new(seed: u64) -> SimDisk {
        SimDisk::from_state(DiskState::new(seed))
    }

    fn from_state(state: DiskState) -> SimDisk {
        SimDisk { state: Arc::new(Mutex::new(state)), observer: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of mutating calls made while the power was on, including failed ones.
    pub fn steps(&self) -> u64 {
        self.lock().steps
    }

    /// Schedules a power failure during the given [`DiskStep`], counting from 1. That call and all
    /// later ones fail, but the interrupted call may still leave an unsynced change.
    pub fn cut_power_at(&self, step: u64) {
        self.lock().power_cut_step = Some(step);
    }

    /// Cuts the power immediately, so that all later calls fail.
    pub fn cut_power(&self) {
        self.lock().has_power = false;
    }

    /// Restores the power, as if only the process had crashed: its writes remain in the page cache,
    /// still unsynced. Cancels any scheduled power failure.
    pub fn restore_power(&self) {
        let mut state = self.lock();
        state.has_power = true;
        state.power_cut_step = None;
    }

    /// Makes one in `one_in` reads miss the page cache. Such a read fails with `WouldBlock`, unless
    /// `may_wait_for_disk` returns `true` on the calling thread.
    pub fn miss_page_cache(&self, one_in: u64, may_wait_for_disk: fn() -> bool) {
        self.lock().cache_misses = Some(CacheMisses { one_in, may_wait_for_disk });
    }

    /// Returns whether the power is off.
    pub fn is_power_cut(&self) -> bool {
        !self.lock().has_power
    }

    /// Returns a copy of the disk as it would be after a power failure at this moment.
    ///
    /// What happens to unsynced changes derives from the seed and varies from call to call. The
    /// original's files are unaffected. The capacity and injected faults are not copied.
    pub fn crash(&self) -> SimDisk {
        let mut state = self.lock();
        let mut rng = state.rng.fork();
        let effect = CrashEffect::random(&mut rng);
        let crashed_state = state.crash(effect, rng);
        drop(state);
        SimDisk::from_state(crashed_state)
    }

    /// Like [`SimDisk::crash`], but the caller chooses what happens to unsynced changes. The same
    /// seed always produces the same disk.
    pub fn crash_with(&self, effect: CrashEffect, seed: u64) -> SimDisk {
        let crashed_state = self.lock().crash(effect, SimRng::new(seed));
        SimDisk::from_state(crashed_state)
    }

    /// Returns an independent copy with everything synced, as after a clean shutdown.
    pub fn copy(&self) -> SimDisk {
        self.crash_with(CrashEffect::Kept, 0)
    }

    /// Calls `observer` before every step. The observer may read the disk and crash copies of it,
    /// so that a single run tests a power failure at every step.
    pub fn observe(&self, observer: impl FnMut(&SimDisk, &DiskStep) + Send + 'static) {
        let observer: DiskStepObserver = Arc::new(Mutex::new(observer));
        *self.observer.lock().unwrap_or_else(PoisonError::into_inner) = Some(observer);
    }

    /// Makes the `nth` future call of this kind fail, where 1 is the next call.
    ///
    /// # Panics
    /// Panics if `nth` is 0.
    pub fn fail(&self, call: FailingCall, nth: u64) {
        assert!(nth > 0, "calls are counted from 1");
        self.lock().injected_failures.push((call, nth));
    }

    /// Makes every read that covers `offset` fail with the OS error EIO, until the next crash.
    pub fn break_sector(&self, path: impl Into<PathBuf>, offset: u64) {
        self.lock().bad_sectors.push((path.into(), offset));
    }

    /// Flips a bit on the disk but not in the page cache, so that only uncached reads see it. The
    /// flip lasts until the next crash.
    pub fn flip_bit_uncached(&self, path: impl Into<PathBuf>, offset: u64) {
        self.lock().uncached_bit_flips.push((path.into(), offset));
    }

    /// Limits the total length of all files. Growth beyond the limit fails with `StorageFull`.
    /// `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity = bytes;
    }

    /// Makes `fs_stats` report no free space, as ext4 does when only root's reserve is left.
    pub fn hide_free_space(&self) {
        self.lock().hides_free_space = true;
    }

    /// Returns the total length of all files. Works even while the power is cut.
    pub fn used_bytes(&self) -> u64 {
        self.lock().used_bytes()
    }

    /// Simulates latency by advancing `clock` on every call that modifies the disk.
    pub fn set_slow(&self, clock: SimClock, write_latency: Duration, sync_latency: Duration) {
        self.lock().latency = Some(DiskLatency { clock, write_latency, sync_latency });
    }

    /// Flips one bit of a file, both in the page cache and on the disk.
    ///
    /// # Panics
    /// Panics if the file does not exist, or if `offset` or `bit` is out of range.
    pub fn flip_bit(&self, path: impl AsRef<Path>, offset: u64, bit: u8) {
        let mut state = self.lock();
        let inode =
            state.find(path.as_ref()).ok().and_then(|entry| entry.inode).expect("the file exists");
        let content = &mut state.node_mut(inode).content;
        assert!(offset < content.live.len() && bit < 8, "the bit is out of range");
        content.flip_bit(offset, bit);
    }

    /// Returns a file's bytes, or `None` if it does not exist. Works even while the power is cut.
    pub fn contents(&self, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        let state = self.lock();
        let inode = state.find(path.as_ref()).ok()?.inode?;
        Some(state.nodes.get(&inode)?.content.live.to_bytes())
    }

    /// Creates or replaces a synced file, and syncs every directory. This is test setup, so it does
    /// not count as a [`DiskStep`].
    ///
    /// # Panics
    /// Panics if `path` is a directory or one of its ancestors is a file.
    pub fn install(&self, path: impl AsRef<Path>, bytes: &[u8]) {
        self.lock().install(path.as_ref(), bytes).expect("the path is valid for a file");
    }

    /// Returns the paths of all files, sorted. Works even while the power is cut.
    pub fn paths(&self) -> Vec<String> {
        self.lock().files().into_iter().map(|(path, _)| path).collect()
    }

    /// Notifies the observer, counts a step and runs `action`. If the power is cut during this
    /// step, the call fails: a sync has no effect, while any other action still takes place.
    fn run_step<T>(
        &self,
        kind: DiskStepKind,
        path: &Path,
        action: impl FnOnce(&mut DiskState) -> io::Result<T>,
    ) -> io::Result<T> {
        let observer = self.observer.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(observer) = observer
            && !self.is_power_cut()
        {
            let step = DiskStep { number: self.steps() + 1, kind, path: path.to_owned() };
            observer.lock().unwrap_or_else(PoisonError::into_inner)(self, &step);
        }

        let mut state = self.lock();
        let loses_power = state.begin_step()?;
        if loses_power && matches!(kind, DiskStepKind::Sync | DiskStepKind::SyncDir) {
            return Err(power_cut_error());
        }

        state.simulate_latency(kind);
        let result = action(&mut state)?;
        if loses_power { Err(power_cut_error()) } else { Ok(result) }
    }

    fn open_file(&self, path: &Path, mode: OpenMode) -> io::Result<SimFile> {
        let find_file = |state: &DiskState| -> io::Result<Inode> {
            match state.find(path)?.inode {
                Some(inode) if state.is_dir(inode) => {
                    Err(io_error(ErrorKind::IsADirectory, path_error_message(path)))
                }
                Some(inode) => Ok(inode),
                None => Err(io_error(ErrorKind::NotFound, path_error_message(path))),
            }
        };

        let (inode, handle) = if mode == OpenMode::CreateNew {
            self.run_step(DiskStepKind::Create, path, |state| {
                let entry = state.find(path)?;
                if entry.inode.is_some() {
                    return Err(io_error(ErrorKind::AlreadyExists, path_error_message(path)));
                }
                let inode = state.create(&entry, false);
                // After a power cut the caller gets an error and could never close a handle, so
                // do not open one.
                let handle = if state.has_power { state.open_handle(inode) } else { 0 };
                Ok((inode, handle))
            })?
        } else {
            let mut state = self.lock();
            state.check_power()?;
            let inode = find_file(&state)?;
            (inode, state.open_handle(inode))
        };

        let is_writable = mode != OpenMode::Read;
        Ok(SimFile { disk: self.clone(), inode, handle, path: path.to_owned(), is_writable })
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        Ok(Box::new(self.open_file(path, mode)?))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        {
            let state = self.lock();
            state.check_power()?;
            if state.find_dir(path).is_ok() {
                return Ok(());
            }
        }

        self.run_step(DiskStepKind::CreateDir, path, |state| state.make_dirs(path).map(|_| ()))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run_step(DiskStepKind::Rename, from, |state| {
            let source = state.find(from)?;
            let target = state.find(to)?;
            let Some(source_inode) = source.inode else {
                return Err(io_error(ErrorKind::NotFound, path_error_message(from)));
            };

            if let Some(target_inode) = target.inode {
                if target_inode == source_inode {
                    return Ok(());
                }
                match (state.is_dir(source_inode), state.namespace.live.get(&target_inode)) {
                    (_, Some(names)) if !names.is_empty() => {
                        return Err(io_error(ErrorKind::DirectoryNotEmpty, path_error_message(to)));
                    }
                    (true, None) => {
                        return Err(io_error(ErrorKind::NotADirectory, path_error_message(to)));
                    }
                    (false, Some(_)) => {
                        return Err(io_error(ErrorKind::IsADirectory, path_error_message(to)));
                    }
                    (true, Some(_)) => {
                        state.namespace.live.remove(&target_inode);
                    }
                    (false, None) => state.mark_unlinked(target_inode),
                }
            }

            state.namespace.record_change(DirEntryChange::Rename {
                from_dir: source.dir,
                from: source.name,
                to_dir: target.dir,
                to: target.name,
            });
            Ok(())
        })
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.run_step(DiskStepKind::Remove, path, |state| {
            let entry = state.find(path)?;
            match entry.inode {
                Some(inode) if state.is_dir(inode) => {
                    Err(io_error(ErrorKind::IsADirectory, path_error_message(path)))
                }
                Some(inode) => {
                    state.unlink(entry.dir, &entry.name, inode);
                    Ok(())
                }
                None => Err(io_error(ErrorKind::NotFound, path_error_message(path))),
            }
        })
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.run_step(DiskStepKind::Remove, path, |state| {
            let inode = state.find_dir(path)?;
            let entry = state.find(path)?;
            state.unlink(entry.dir, &entry.name, inode);
            Ok(())
        })
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let state = self.lock();
        state.check_power()?;
        let dir = state.find_dir(path)?;
        Ok(state.namespace.live[&dir].keys().cloned().collect())
    }

    fn metadata(&self, path: &Path) -> io::Result<Option<FileMetadata>> {
        let state = self.lock();
        state.check_power()?;

        let inode = match state.find(path) {
            Ok(entry) => entry.inode,
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        Ok(inode.map(|inode| match state.nodes.get(&inode) {
            Some(node) => FileMetadata { len: node.content.live.len(), is_dir: false, mode: 0o600 },
            None => FileMetadata { len: 0, is_dir: true, mode: 0o700 },
        }))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.run_step(DiskStepKind::SyncDir, path, |state| {
            let dir = state.find_dir(path)?;
            if state.should_fail(FailingCall::SyncDir) {
                return Err(injected_io_error("sync of a directory"));
            }
            state.sync_dir(dir);
            Ok(())
        })
    }

    fn fs_stats(&self, _path: &Path) -> io::Result<FsStats> {
        let state = self.lock();
        state.check_power()?;
        Ok(state.disk_space())
    }
}

/// The `errno` for an unreadable sector.
const EIO: i32 = 5;

fn injected_io_error(operation: &str) -> io::Error {
    io::Error::other(format!("simulated: EIO: {operation} failed"))
}

impl SimFile {
    fn run_write_step<T>(
        &self,
        kind: DiskStepKind,
        action: impl FnOnce(&mut DiskState) -> io::Result<T>,
    ) -> io::Result<T> {
        if !self.is_writable {
            let message = format!("{} is open for reading only", path_error_message(&self.path));
            return Err(io_error(ErrorKind::PermissionDenied, message));
        }
        self.disk.run_step(kind, &self.path, action)
    }
}

impl File for SimFile {
    fn len(&self) -> io::Result<u64> {
        let state = self.disk.lock();
        state.check_power()?;
        Ok(state.node(self.inode).content.live.len())
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let mut state = self.disk.lock();
        state.check_power()?;
        if let Some(misses) = state.cache_misses
            && !(misses.may_wait_for_disk)()
            && state.rng.below(misses.one_in) == 0
        {
            return Err(ErrorKind::WouldBlock.into());
        }
        if state.should_fail(FailingCall::Read) {
            return Err(injected_io_error("read"));
        }

        let read_range = offset..offset.saturating_add(buf.len() as u64);
        let hits_bad_sector = state
            .bad_sectors
            .iter()
            .any(|(path, bad_offset)| *path == self.path && read_range.contains(bad_offset));
        if hits_bad_sector {
            return Err(io::Error::from_raw_os_error(EIO));
        }

        Ok(state.node(self.inode).content.live.read(offset, buf))
    }

    fn read_uncached_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(offset, buf)?;
        for (path, flip_offset) in &self.disk.lock().uncached_bit_flips {
            if *path == self.path && (offset..offset + buf.len() as u64).contains(flip_offset) {
                buf[(flip_offset - offset) as usize] ^= 1;
            }
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.run_write_step(DiskStepKind::Write, |state| {
            state.check_capacity(self.inode, offset + buf.len() as u64)?;
            if state.should_fail(FailingCall::WriteWithoutSpace) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            if state.should_fail(FailingCall::Write) {
                let written_len = state.rng.below(buf.len() as u64 + 1) as usize;
                state.node_mut(self.inode).content.write(offset, &buf[..written_len]);
                return Err(injected_io_error("write"));
            }

            state.node_mut(self.inode).content.write(offset, buf);
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.run_write_step(DiskStepKind::SetLen, |state| {
            state.check_capacity(self.inode, len)?;
            state.node_mut(self.inode).content.set_len(len);
            Ok(())
        })
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.run_write_step(DiskStepKind::Allocate, |state| {
            state.check_capacity(self.inode, len)?;
            let content = &mut state.node_mut(self.inode).content;
            content.set_len(len.max(content.live.len()));
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        // Bypass `run_write_step`, because a read-only file can be synced too.
        self.disk.run_step(DiskStepKind::Sync, &self.path, |state| {
            let should_fail = state.should_fail(FailingCall::Sync);
            let mut rng = state.rng.fork();
            let content = &mut state.node_mut(self.inode).content;
            if should_fail {
                content.fail_sync(&mut rng);
                return Err(injected_io_error("fdatasync"));
            }
            content.sync();
            Ok(())
        })
    }

    /// Writes unsynced zeros, which a crash can keep or lose like any other write. This is not a
    /// step of its own, because the caller would not notice an injected failure.
    fn initialize_blocks(&self, offset: u64, len: u64) {
        let mut state = self.disk.lock();
        if self.is_writable && state.check_power().is_ok() {
            state.node_mut(self.inode).content.write(offset, &vec![0; len as usize]);
        }
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        let mut state = self.disk.lock();
        state.check_power()?;
        Ok(state.try_lock(self.inode, self.handle, kind))
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.disk.lock().close_handle(self.inode, self.handle);
    }
}
