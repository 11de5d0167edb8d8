//! Simulated disk, and the methods that control its faults.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mainstay_env::{Disk, File, FsStats, LockKind, Metadata, OpenMode, Rng};

use crate::clock::SimClock;
use crate::content::Unsynced;
use crate::names::{Inode, NameChange};
use crate::rng::SimRng;
use crate::state::{SlowDisk, State, describe, error, power_cut};

/// Kind of a mutating call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepKind {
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

/// Mutating call that is about to run.
#[derive(Clone, Debug)]
pub struct Step {
    /// Number as in [`SimDisk::cut_at`]: the first is 1.
    pub number: u64,
    /// Kind of the call.
    pub kind: StepKind,
    /// Path of the call. For an open file this is the path with which it was opened.
    pub path: PathBuf,
}

/// A kind of call that can be made to fail with EIO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailingCall {
    /// [`File::read_at`].
    Read,
    /// [`File::write_at`]; part of the bytes may be written.
    Write,
    /// [`File::sync`]. Afterwards the state of the disk is unknown, and a later successful sync
    /// does not write the lost changes.
    Sync,
    /// [`Disk::sync_dir`].
    SyncDir,
}

type Observer = Arc<Mutex<dyn FnMut(&SimDisk, &Step) + Send>>;

/// Simulated disk, whose random decisions follow from a seed. Clones share the disk.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
    observer: Arc<Mutex<Option<Observer>>>,
}

/// An open file of a [`SimDisk`].
pub struct SimFile {
    disk: SimDisk,
    inode: Inode,
    handle: u64,
    path: PathBuf,
    writable: bool,
}

impl SimDisk {
    /// Returns an empty disk.
    pub fn new(seed: u64) -> SimDisk {
        SimDisk::from_state(State::new(seed))
    }

    fn from_state(state: State) -> SimDisk {
        SimDisk { state: Arc::new(Mutex::new(state)), observer: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of mutating calls while the power was on, including failed ones.
    pub fn steps(&self) -> u64 {
        self.lock().steps
    }

    /// Cuts the power during the step with this number (the first is 1). The step and all later
    /// calls fail. The effect of this step is an unsynced change.
    pub fn cut_at(&self, step: u64) {
        self.lock().cut_at = Some(step);
    }

    /// Cuts the power now.
    pub fn cut(&self) {
        self.lock().powered = false;
    }

    /// Restores the power, as if only the program had ended at that step. The program's writes are
    /// in the system's cache and still not synced. A planned power failure is canceled.
    pub fn revive(&self) {
        let mut state = self.lock();
        state.powered = true;
        state.cut_at = None;
    }

    /// Returns whether the power is off.
    pub fn is_cut(&self) -> bool {
        !self.lock().powered
    }

    /// Returns the disk after a power failure at this moment. The effect on unsynced changes
    /// follows from the seed and from the number of such calls. The original disk is not changed.
    /// Settings (capacity, faults) are not copied.
    pub fn crash(&self) -> SimDisk {
        let mut state = self.lock();
        let mut rng = state.rng.fork();
        let unsynced = Unsynced::any(&mut rng);
        let after = state.crash(unsynced, rng);
        drop(state);
        SimDisk::from_state(after)
    }

    /// Returns the disk after a power failure like [`SimDisk::crash`], with a chosen effect on
    /// unsynced changes. Equal seeds give equal disks.
    pub fn crash_with(&self, unsynced: Unsynced, seed: u64) -> SimDisk {
        let after = self.lock().crash(unsynced, SimRng::new(seed));
        SimDisk::from_state(after)
    }

    /// Returns a disk with equal files, all synced, as after a clean shutdown.
    pub fn copy(&self) -> SimDisk {
        self.crash_with(Unsynced::Kept, 0)
    }

    /// Calls `observer` before every step. The observer may read the disk and crash copies of it,
    /// so that a single run tests a power failure at every step.
    pub fn observe(&self, observer: impl FnMut(&SimDisk, &Step) + Send + 'static) {
        let observer: Observer = Arc::new(Mutex::new(observer));
        *self.observer.lock().unwrap_or_else(PoisonError::into_inner) = Some(observer);
    }

    /// Makes the `nth` next call of a kind fail with EIO; 1 is the very next call.
    pub fn fail(&self, call: FailingCall, nth: u64) {
        assert!(nth > 0, "calls are counted from 1");
        self.lock().failing.push((call, nth));
    }

    /// Makes each read of this offset of a file fail with the system's EIO, until the next crash.
    pub fn break_sector(&self, path: impl Into<PathBuf>, at: u64) {
        self.lock().bad_sectors.push((path.into(), at));
    }

    /// Flips a bit of a file that only uncached reads see, until the next crash.
    pub fn flip_behind_cache(&self, path: impl Into<PathBuf>, at: u64) {
        self.lock().hidden_flips.push((path.into(), at));
    }

    /// Limits the total length of all files. Growth beyond the limit fails with `StorageFull`.
    /// `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity = bytes;
    }

    /// Makes the statistics show no free space, as those of ext4 do when only root may still write.
    pub fn hide_free_space(&self) {
        self.lock().hides_free_space = true;
    }

    /// Returns the total length of all files. Not counted as a step, and works without power.
    pub fn used(&self) -> u64 {
        self.lock().used()
    }

    /// Makes every step advance a clock.
    pub fn set_slow(&self, clock: SimClock, write: Duration, sync: Duration) {
        self.lock().slow = Some(SlowDisk { clock, write, sync });
    }

    /// Flips a bit of a stored byte. Panics if the byte does not exist.
    pub fn flip(&self, path: impl AsRef<Path>, offset: u64, bit: u8) {
        let mut state = self.lock();
        let found = state.find(path.as_ref()).ok().and_then(|entry| entry.inode);
        let inode = found.expect("a file to flip a bit of");
        let content = &mut state.node_mut(inode).content;
        assert!(offset < content.live.len() && bit < 8, "a bit that is there");
        content.flip(offset, bit);
    }

    /// Returns a file's bytes, or `None`. Not counted as a step, and works without power.
    pub fn contents(&self, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        let state = self.lock();
        let inode = state.find(path.as_ref()).ok()?.inode?;
        Some(state.nodes.get(&inode)?.content.live.to_bytes())
    }

    /// Creates a synced file, and makes every name on the disk durable. Not counted as a step.
    /// Panics if the path is a directory.
    pub fn install(&self, path: impl AsRef<Path>, bytes: &[u8]) {
        self.lock().install(path.as_ref(), bytes).expect("no directory in the way");
    }

    /// Returns the paths of all files, sorted. Not counted as a step.
    pub fn paths(&self) -> Vec<String> {
        self.lock().files().into_iter().map(|(path, _)| path).collect()
    }

    /// Counts a step, calls the observer and runs `action`. Fails afterwards if the power fails
    /// during this step.
    fn step<T>(
        &self,
        kind: StepKind,
        path: &Path,
        action: impl FnOnce(&mut State) -> io::Result<T>,
    ) -> io::Result<T> {
        let observer = self.observer.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(observer) = observer
            && !self.is_cut()
        {
            let step = Step { number: self.steps() + 1, kind, path: path.to_owned() };
            observer.lock().unwrap_or_else(PoisonError::into_inner)(self, &step);
        }
        let mut state = self.lock();
        let cut = state.step()?;
        if cut && matches!(kind, StepKind::Sync | StepKind::SyncDir) {
            return Err(power_cut());
        }
        state.pass_time(kind);
        let done = action(&mut state)?;
        if cut { Err(power_cut()) } else { Ok(done) }
    }

    fn open_file(&self, path: &Path, mode: OpenMode) -> io::Result<SimFile> {
        let find = |state: &State| -> io::Result<Inode> {
            match state.find(path)?.inode {
                Some(inode) if state.is_dir(inode) => {
                    Err(error(ErrorKind::IsADirectory, describe(path)))
                }
                Some(inode) => Ok(inode),
                None => Err(error(ErrorKind::NotFound, describe(path))),
            }
        };
        let (inode, handle) = if mode == OpenMode::CreateNew {
            self.step(StepKind::Create, path, |state| {
                let entry = state.find(path)?;
                if entry.inode.is_some() {
                    return Err(error(ErrorKind::AlreadyExists, describe(path)));
                }
                let inode = state.create(&entry, false);
                // If the power fails, the caller gets no file.
                Ok((inode, if state.powered { state.opened(inode) } else { 0 }))
            })?
        } else {
            let mut state = self.lock();
            state.check_power()?;
            let inode = find(&state)?;
            (inode, state.opened(inode))
        };
        let writable = mode != OpenMode::Read;
        Ok(SimFile { disk: self.clone(), inode, handle, path: path.to_owned(), writable })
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
        self.step(StepKind::CreateDir, path, |state| state.make_dirs(path).map(|_| ()))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.step(StepKind::Rename, from, |state| {
            let source = state.find(from)?;
            let target = state.find(to)?;
            let Some(moved) = source.inode else {
                return Err(error(ErrorKind::NotFound, describe(from)));
            };
            if let Some(replaced) = target.inode {
                if replaced == moved {
                    return Ok(());
                }
                match (state.is_dir(moved), state.names.live.get(&replaced)) {
                    (_, Some(names)) if !names.is_empty() => {
                        return Err(error(ErrorKind::DirectoryNotEmpty, describe(to)));
                    }
                    (true, None) => return Err(error(ErrorKind::NotADirectory, describe(to))),
                    (false, Some(_)) => return Err(error(ErrorKind::IsADirectory, describe(to))),
                    (true, Some(_)) => {
                        state.names.live.remove(&replaced);
                    }
                    (false, None) => state.without_name(replaced),
                }
            }
            state.names.change(NameChange::Rename {
                from_dir: source.dir,
                from: source.name,
                to_dir: target.dir,
                to: target.name,
            });
            Ok(())
        })
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.step(StepKind::Remove, path, |state| {
            let entry = state.find(path)?;
            match entry.inode {
                Some(inode) if state.is_dir(inode) => {
                    Err(error(ErrorKind::IsADirectory, describe(path)))
                }
                Some(inode) => {
                    state.unlink(entry.dir, &entry.name, inode);
                    Ok(())
                }
                None => Err(error(ErrorKind::NotFound, describe(path))),
            }
        })
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.step(StepKind::Remove, path, |state| {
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
        Ok(state.names.live[&dir].keys().cloned().collect())
    }

    fn metadata(&self, path: &Path) -> io::Result<Option<Metadata>> {
        let state = self.lock();
        state.check_power()?;
        let found = match state.find(path) {
            Ok(entry) => entry.inode,
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        Ok(found.map(|inode| match state.nodes.get(&inode) {
            Some(node) => Metadata { len: node.content.live.len(), is_dir: false, mode: 0o600 },
            None => Metadata { len: 0, is_dir: true, mode: 0o700 },
        }))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.step(StepKind::SyncDir, path, |state| {
            let dir = state.find_dir(path)?;
            if state.fails(FailingCall::SyncDir) {
                return Err(broken("sync of a directory"));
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

/// Error number of a system that cannot read a sector.
const EIO: i32 = 5;

fn broken(what: &str) -> io::Error {
    io::Error::other(format!("simulated: EIO: {what} failed"))
}

impl SimFile {
    fn mutate<T>(
        &self,
        kind: StepKind,
        action: impl FnOnce(&mut State) -> io::Result<T>,
    ) -> io::Result<T> {
        if !self.writable {
            let text = format!("{} is open for reading only", describe(&self.path));
            return Err(error(ErrorKind::PermissionDenied, text));
        }
        self.disk.step(kind, &self.path, action)
    }
}

impl File for SimFile {
    fn len(&self) -> io::Result<u64> {
        let state = self.disk.lock();
        state.check_power()?;
        Ok(state.node(self.inode).content.live.len())
    }

    fn read_at(&self, at: u64, buf: &mut [u8]) -> io::Result<usize> {
        let mut state = self.disk.lock();
        state.check_power()?;
        if state.fails(FailingCall::Read) {
            return Err(broken("read"));
        }
        let read = at..at.saturating_add(buf.len() as u64);
        if state.bad_sectors.iter().any(|(path, at)| *path == self.path && read.contains(at)) {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        Ok(state.node(self.inode).content.live.read(at, buf))
    }

    fn read_uncached_at(&self, at: u64, buf: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(at, buf)?;
        for (path, flipped) in &self.disk.lock().hidden_flips {
            if *path == self.path && (at..at + buf.len() as u64).contains(flipped) {
                buf[(flipped - at) as usize] ^= 1;
            }
        }
        Ok(())
    }

    fn write_at(&self, at: u64, buf: &[u8]) -> io::Result<()> {
        self.mutate(StepKind::Write, |state| {
            state.check_capacity(self.inode, at + buf.len() as u64)?;
            if state.fails(FailingCall::Write) {
                let part = state.rng.below(buf.len() as u64 + 1) as usize;
                state.node_mut(self.inode).content.write(at, &buf[..part]);
                return Err(broken("write"));
            }
            state.node_mut(self.inode).content.write(at, buf);
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.mutate(StepKind::SetLen, |state| {
            state.check_capacity(self.inode, len)?;
            state.node_mut(self.inode).content.set_len(len);
            Ok(())
        })
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.mutate(StepKind::Allocate, |state| {
            state.check_capacity(self.inode, len)?;
            let content = &mut state.node_mut(self.inode).content;
            content.set_len(len.max(content.live.len()));
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        // A file that is open only for reading may be synced, too.
        self.disk.step(StepKind::Sync, &self.path, |state| {
            let fails = state.fails(FailingCall::Sync);
            let mut rng = state.rng.fork();
            let content = &mut state.node_mut(self.inode).content;
            if fails {
                content.fail_sync(&mut rng);
                return Err(broken("fdatasync"));
            }
            content.sync();
            Ok(())
        })
    }

    fn try_lock(&self, kind: LockKind) -> io::Result<bool> {
        let mut state = self.disk.lock();
        state.check_power()?;
        Ok(state.try_lock(self.inode, self.handle, kind))
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.disk.lock().closed(self.inode, self.handle);
    }
}
