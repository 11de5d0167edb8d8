//! The mutable state of a simulated disk, shared by all of its clones and open files.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Component, Path};
use std::time::Duration;

use mainstay_env::{FsStats, LockKind};

use crate::clock::SimClock;
use crate::content::{CrashEffect, FileContent};
use crate::disk::{DiskStepKind, FailingCall};
use crate::namespace::{DirEntryChange, DirTree, Inode, Namespace, ROOT_INODE};
use crate::pages::Pages;
use crate::rng::SimRng;

/// The contents and metadata of a regular file.
#[derive(Debug, Default)]
pub(crate) struct FileNode {
    pub(crate) content: FileContent,
    handle_count: u64,
    /// Whether the file has a live directory entry.
    is_linked: bool,
    /// Whether the removal of the file's directory entry is durable.
    is_unlinked_on_disk: bool,
    /// The handle that holds each lock, indexed by [`LockKind`].
    locks: [Option<u64>; 2],
}

/// How far each write and each sync advances the simulated clock.
#[derive(Debug)]
pub(crate) struct DiskLatency {
    pub(crate) clock: SimClock,
    pub(crate) write_latency: Duration,
    pub(crate) sync_latency: Duration,
}

/// When a read misses the page cache.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheMisses {
    pub(crate) one_in: u64,
    pub(crate) may_wait_for_disk: fn() -> bool,
}

#[derive(Debug)]
pub(crate) struct DiskState {
    pub(crate) rng: SimRng,
    pub(crate) nodes: BTreeMap<Inode, FileNode>,
    pub(crate) namespace: Namespace,
    next_inode: Inode,
    next_handle: u64,
    /// Number of calls so far that modify the disk.
    pub(crate) steps: u64,
    /// The value of `steps` at which the power fails.
    pub(crate) power_cut_step: Option<u64>,
    pub(crate) has_power: bool,
    /// Maximum total length of all files.
    pub(crate) capacity: Option<u64>,
    pub(crate) hides_free_space: bool,
    /// Injected failures, each with a countdown of calls. The call that reaches zero fails.
    pub(crate) injected_failures: Vec<(FailingCall, u64)>,
    /// Files and offsets that cannot be read.
    pub(crate) bad_sectors: Vec<(std::path::PathBuf, u64)>,
    /// Files and offsets at which the disk differs from the page cache.
    pub(crate) uncached_bit_flips: Vec<(std::path::PathBuf, u64)>,
    pub(crate) latency: Option<DiskLatency>,
    pub(crate) cache_misses: Option<CacheMisses>,
}

/// Result of a path lookup.
pub(crate) struct PathEntry {
    pub(crate) dir: Inode,
    pub(crate) name: String,
    pub(crate) inode: Option<Inode>,
}

pub(crate) fn io_error(kind: ErrorKind, message: impl Into<String>) -> io::Error {
    io::Error::new(kind, message.into())
}

pub(crate) fn power_cut_error() -> io::Error {
    io::Error::other("simulated: the power is cut")
}

impl DiskState {
    pub(crate) fn new(seed: u64) -> DiskState {
        DiskState::from_synced(SimRng::new(seed), DirTree::new(), BTreeMap::new())
    }

    /// Creates the state of a freshly booted disk, on which everything is synced.
    fn from_synced(rng: SimRng, tree: DirTree, nodes: BTreeMap<Inode, FileNode>) -> DiskState {
        let max_inode = tree.keys().chain(nodes.keys()).copied().max().unwrap_or(ROOT_INODE);
        DiskState {
            rng,
            nodes,
            namespace: Namespace::from_synced(tree),
            next_inode: max_inode + 1,
            next_handle: 1,
            steps: 0,
            power_cut_step: None,
            has_power: true,
            capacity: None,
            hides_free_space: false,
            injected_failures: Vec::new(),
            bad_sectors: Vec::new(),
            uncached_bit_flips: Vec::new(),
            latency: None,
            cache_misses: None,
        }
    }

    /// Returns the state that the disk would have after a crash.
    pub(crate) fn crash(&self, effect: CrashEffect, mut rng: SimRng) -> DiskState {
        let tree = self.namespace.after_crash(effect, &mut rng);

        // Keep only the files reachable from the root, as fsck would.
        let mut reachable_tree = DirTree::new();
        let mut nodes = BTreeMap::new();
        let mut pending_dirs = vec![ROOT_INODE];
        while let Some(dir) = pending_dirs.pop() {
            let names = tree.get(&dir).cloned().unwrap_or_default();
            for inode in names.values() {
                match self.nodes.get(inode) {
                    Some(node) => {
                        let bytes = node.content.after_crash(effect, &mut rng);
                        let content = FileContent::from_synced(bytes);
                        nodes.insert(
                            *inode,
                            FileNode { content, is_linked: true, ..FileNode::default() },
                        );
                    }
                    None => pending_dirs.push(*inode),
                }
            }
            reachable_tree.insert(dir, names);
        }

        DiskState::from_synced(rng, reachable_tree, nodes)
    }

    /// Counts a mutating step. Returns `Ok(true)` if the power fails during this step. The step's
    /// effect is then unsynced, and the caller must fail.
    pub(crate) fn begin_step(&mut self) -> io::Result<bool> {
        self.check_power()?;
        self.steps += 1;
        let loses_power = self.power_cut_step == Some(self.steps);
        if loses_power {
            self.has_power = false;
        }
        Ok(loses_power)
    }

    pub(crate) fn check_power(&self) -> io::Result<()> {
        if self.has_power { Ok(()) } else { Err(power_cut_error()) }
    }

    /// Counts a call toward the injected failures, and returns whether it must fail.
    pub(crate) fn should_fail(&mut self, call: FailingCall) -> bool {
        let mut should_fail = false;
        self.injected_failures.retain_mut(|(kind, remaining_calls)| {
            if *kind != call {
                return true;
            }
            *remaining_calls -= 1;
            should_fail |= *remaining_calls == 0;
            *remaining_calls > 0
        });
        should_fail
    }

    pub(crate) fn simulate_latency(&self, kind: DiskStepKind) {
        if let Some(latency) = &self.latency {
            latency.clock.advance(match kind {
                DiskStepKind::Sync | DiskStepKind::SyncDir => latency.sync_latency,
                _ => latency.write_latency,
            });
        }
    }

    /// Returns an error if the file's growth would exceed the capacity.
    pub(crate) fn check_capacity(&self, inode: Inode, new_len: u64) -> io::Result<()> {
        let Some(capacity) = self.capacity else { return Ok(()) };
        let old_len = self.node(inode).content.live.len();
        if new_len <= old_len {
            return Ok(());
        }

        if self.used_bytes() + (new_len - old_len) > capacity {
            return Err(io_error(ErrorKind::StorageFull, "simulated: no space left on device"));
        }
        Ok(())
    }

    /// Returns the total length of all files, including unlinked files that are still open.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.nodes
            .values()
            .filter(|node| node.is_linked || node.handle_count > 0)
            .map(|node| node.content.live.len())
            .sum()
    }

    pub(crate) fn disk_space(&self) -> FsStats {
        let total_bytes = self.capacity.unwrap_or(u64::MAX);
        let free_bytes =
            if self.hides_free_space { 0 } else { total_bytes.saturating_sub(self.used_bytes()) };
        FsStats { total: total_bytes, free: free_bytes, is_in_memory: false }
    }

    pub(crate) fn node(&self, inode: Inode) -> &FileNode {
        self.nodes.get(&inode).expect("an open file's node stays until it is closed")
    }

    pub(crate) fn node_mut(&mut self, inode: Inode) -> &mut FileNode {
        self.nodes.get_mut(&inode).expect("an open file's node stays until it is closed")
    }

    /// Looks up a path. The parent directory must exist, but the last component need not.
    pub(crate) fn find(&self, path: &Path) -> io::Result<PathEntry> {
        let components = split_path(path)?;
        let Some((file_name, ancestors)) = components.split_last() else {
            return Ok(PathEntry { dir: ROOT_INODE, name: String::new(), inode: Some(ROOT_INODE) });
        };

        let mut dir = ROOT_INODE;
        for ancestor in ancestors {
            dir = match self.namespace.live.get(&dir).and_then(|names| names.get(ancestor)) {
                Some(inode) if self.namespace.live.contains_key(inode) => *inode,
                Some(_) => {
                    return Err(io_error(ErrorKind::NotADirectory, path_error_message(path)));
                }
                None => return Err(io_error(ErrorKind::NotFound, path_error_message(path))),
            };
        }

        let inode = self.namespace.live.get(&dir).and_then(|names| names.get(file_name)).copied();
        Ok(PathEntry { dir, name: file_name.clone(), inode })
    }

    pub(crate) fn find_dir(&self, path: &Path) -> io::Result<Inode> {
        match self.find(path)?.inode {
            Some(inode) if self.is_dir(inode) => Ok(inode),
            Some(_) => Err(io_error(ErrorKind::NotADirectory, path_error_message(path))),
            None => Err(io_error(ErrorKind::NotFound, path_error_message(path))),
        }
    }

    pub(crate) fn is_dir(&self, inode: Inode) -> bool {
        self.namespace.live.contains_key(&inode)
    }

    /// Creates a file or directory.
    pub(crate) fn create(&mut self, entry: &PathEntry, is_dir: bool) -> Inode {
        let inode = self.next_inode;
        self.next_inode += 1;
        if is_dir {
            self.namespace.live.insert(inode, BTreeMap::new());
        } else {
            self.nodes.insert(inode, FileNode { is_linked: true, ..FileNode::default() });
        }

        let name = entry.name.clone();
        self.namespace.record_change(DirEntryChange::Link { dir: entry.dir, name, inode });
        inode
    }

    /// Removes a directory entry, recursively if it refers to a directory.
    pub(crate) fn unlink(&mut self, dir: Inode, name: &str, inode: Inode) {
        let children = self.namespace.live.get(&inode).cloned().unwrap_or_default();
        for (name, child) in children {
            self.unlink(inode, &name, child);
        }

        self.namespace.record_change(DirEntryChange::Unlink { dir, name: name.to_owned() });
        self.namespace.live.remove(&inode);
        self.mark_unlinked(inode);
    }

    /// Records that the file no longer has a live directory entry.
    pub(crate) fn mark_unlinked(&mut self, inode: Inode) {
        if let Some(node) = self.nodes.get_mut(&inode) {
            node.is_linked = false;
        }
    }

    pub(crate) fn sync_dir(&mut self, dir: Inode) {
        for inode in self.namespace.sync(dir) {
            if let Some(node) = self.nodes.get_mut(&inode) {
                node.is_unlinked_on_disk = true;
            }
            self.free_if_unused(inode);
        }
    }

    pub(crate) fn open_handle(&mut self, inode: Inode) -> u64 {
        self.node_mut(inode).handle_count += 1;
        self.next_handle += 1;
        self.next_handle
    }

    pub(crate) fn close_handle(&mut self, inode: Inode, handle: u64) {
        let node = self.node_mut(inode);
        node.handle_count -= 1;
        for lock in &mut node.locks {
            lock.take_if(|holder| *holder == handle);
        }
        self.free_if_unused(inode);
    }

    fn free_if_unused(&mut self, inode: Inode) {
        if self
            .nodes
            .get(&inode)
            .is_some_and(|node| node.is_unlinked_on_disk && node.handle_count == 0)
        {
            self.nodes.remove(&inode);
        }
    }

    pub(crate) fn try_lock(&mut self, inode: Inode, handle: u64, kind: LockKind) -> bool {
        let lock_index = match kind {
            LockKind::OpenFileDescription => 0,
            LockKind::Flock => 1,
        };
        let holder = self.node_mut(inode).locks[lock_index].get_or_insert(handle);
        *holder == handle
    }

    /// Returns every file with its path, sorted.
    pub(crate) fn files(&self) -> Vec<(String, Inode)> {
        let mut files = Vec::new();
        let mut pending_dirs = vec![(String::new(), ROOT_INODE)];
        let mut visited_dirs = BTreeSet::new();
        while let Some((path, dir)) = pending_dirs.pop() {
            assert!(visited_dirs.insert(dir), "the directory tree contains a cycle");
            for (name, inode) in self.namespace.live.get(&dir).into_iter().flatten() {
                let path = format!("{path}/{name}");
                if self.is_dir(*inode) {
                    pending_dirs.push((path, *inode));
                } else {
                    files.push((path, *inode));
                }
            }
        }

        files.sort_unstable();
        files
    }

    /// Creates or replaces a synced file, along with any missing parent directories.
    pub(crate) fn install(&mut self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.make_dirs(path.parent().unwrap_or(Path::new("/")))?;
        let entry = self.find(path)?;
        let inode = match entry.inode {
            Some(inode) if self.is_dir(inode) => {
                return Err(io_error(ErrorKind::IsADirectory, path_error_message(path)));
            }
            Some(inode) => inode,
            None => self.create(&entry, false),
        };
        self.node_mut(inode).content = FileContent::from_synced(Pages::from_bytes(bytes));

        let dirs: Vec<Inode> = self.namespace.live.keys().copied().collect();
        for dir in dirs {
            self.sync_dir(dir);
        }
        Ok(())
    }

    /// Creates the missing directories of `path`, and returns whether it created any.
    pub(crate) fn make_dirs(&mut self, path: &Path) -> io::Result<bool> {
        let mut dir = ROOT_INODE;
        let mut has_created_dir = false;
        for name in split_path(path)? {
            let inode = self.namespace.live.get(&dir).and_then(|names| names.get(&name)).copied();
            dir = match inode {
                Some(inode) if self.is_dir(inode) => inode,
                Some(_) => {
                    return Err(io_error(ErrorKind::NotADirectory, path_error_message(path)));
                }
                None => {
                    has_created_dir = true;
                    self.create(&PathEntry { dir, name, inode }, true)
                }
            };
        }
        Ok(has_created_dir)
    }
}

pub(crate) fn path_error_message(path: &Path) -> String {
    format!("simulated: {}", path.display())
}

/// Returns the components of a path. A relative path starts at the root.
fn split_path(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::RootDir | Component::CurDir => {}
            Component::Normal(name) => match name.to_str() {
                Some(name) => names.push(name.to_owned()),
                None => return Err(io_error(ErrorKind::InvalidInput, path_error_message(path))),
            },
            Component::ParentDir | Component::Prefix(_) => {
                return Err(io_error(ErrorKind::InvalidInput, path_error_message(path)));
            }
        }
    }
    Ok(names)
}
