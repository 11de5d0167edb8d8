//! State of a simulated disk, which a lock protects.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Component, Path};
use std::time::Duration;

use mainstay_env::{FsStats, LockKind};

use crate::clock::SimClock;
use crate::content::{Content, Unsynced};
use crate::disk::{FailingCall, StepKind};
use crate::names::{Inode, NameChange, Names, ROOT, Tree};
use crate::pages::Pages;
use crate::rng::SimRng;

/// One file.
#[derive(Debug, Default)]
pub(crate) struct Node {
    pub(crate) content: Content,
    /// Number of open handles.
    handles: u64,
    /// Whether programs see a name of the file.
    linked: bool,
    /// Whether the last name is also gone from the disk.
    unlinked_on_disk: bool,
    /// Handle that holds each lock; the index is the [`LockKind`].
    locks: [Option<u64>; 2],
}

/// Delays of a slow disk.
#[derive(Debug)]
pub(crate) struct SlowDisk {
    pub(crate) clock: SimClock,
    pub(crate) write: Duration,
    pub(crate) sync: Duration,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) rng: SimRng,
    pub(crate) nodes: BTreeMap<Inode, Node>,
    pub(crate) names: Names,
    next_inode: Inode,
    next_handle: u64,
    /// Number of mutating steps so far.
    pub(crate) steps: u64,
    /// Step during which the power fails.
    pub(crate) cut_at: Option<u64>,
    pub(crate) powered: bool,
    /// Maximum total length of all files.
    pub(crate) capacity: Option<u64>,
    pub(crate) hides_free_space: bool,
    /// Calls that will fail, each with the number of calls that succeed before.
    pub(crate) failing: Vec<(FailingCall, u64)>,
    /// Files and offsets that cannot be read.
    pub(crate) bad_sectors: Vec<(std::path::PathBuf, u64)>,
    /// Files and offsets at which the disk has another byte than the cache.
    pub(crate) hidden_flips: Vec<(std::path::PathBuf, u64)>,
    pub(crate) slow: Option<SlowDisk>,
}

/// Result of a path lookup.
pub(crate) struct PathEntry {
    pub(crate) dir: Inode,
    pub(crate) name: String,
    pub(crate) inode: Option<Inode>,
}

pub(crate) fn error(kind: ErrorKind, text: impl Into<String>) -> io::Error {
    io::Error::new(kind, text.into())
}

pub(crate) fn power_cut() -> io::Error {
    io::Error::other("simulated: the power is cut")
}

impl State {
    pub(crate) fn new(seed: u64) -> State {
        State::booted(SimRng::new(seed), Tree::new(), BTreeMap::new())
    }

    /// Returns a disk just after boot, with all content synced.
    fn booted(rng: SimRng, tree: Tree, nodes: BTreeMap<Inode, Node>) -> State {
        let highest = tree.keys().chain(nodes.keys()).copied().max().unwrap_or(ROOT);
        State {
            rng,
            nodes,
            names: Names::synced(tree),
            next_inode: highest + 1,
            next_handle: 1,
            steps: 0,
            cut_at: None,
            powered: true,
            capacity: None,
            hides_free_space: false,
            failing: Vec::new(),
            bad_sectors: Vec::new(),
            hidden_flips: Vec::new(),
            slow: None,
        }
    }

    /// Returns the disk after a crash.
    pub(crate) fn crash(&self, unsynced: Unsynced, mut rng: SimRng) -> State {
        let tree = self.names.after_crash(unsynced, &mut rng);
        // Keep only files that the root reaches. A real fsck removes the others.
        let mut kept = Tree::new();
        let mut nodes = BTreeMap::new();
        let mut todo = vec![ROOT];
        while let Some(dir) = todo.pop() {
            let names = tree.get(&dir).cloned().unwrap_or_default();
            for inode in names.values() {
                match self.nodes.get(inode) {
                    Some(node) => {
                        let bytes = node.content.after_crash(unsynced, &mut rng);
                        let content = Content::synced(bytes);
                        nodes.insert(*inode, Node { content, linked: true, ..Node::default() });
                    }
                    None => todo.push(*inode),
                }
            }
            kept.insert(dir, names);
        }
        State::booted(rng, kept, nodes)
    }

    /// Counts a mutating step. Returns `Ok(true)` if the power fails during this step. The step's
    /// effect is then unsynced, and the caller must fail.
    pub(crate) fn step(&mut self) -> io::Result<bool> {
        self.check_power()?;
        self.steps += 1;
        let cut = self.cut_at == Some(self.steps);
        if cut {
            self.powered = false;
        }
        Ok(cut)
    }

    pub(crate) fn check_power(&self) -> io::Result<()> {
        if self.powered { Ok(()) } else { Err(power_cut()) }
    }

    /// Returns whether this call must fail.
    pub(crate) fn fails(&mut self, call: FailingCall) -> bool {
        let mut hit = false;
        self.failing.retain_mut(|(kind, left)| {
            if *kind != call {
                return true;
            }
            *left -= 1;
            hit |= *left == 0;
            *left > 0
        });
        hit
    }

    pub(crate) fn pass_time(&self, kind: StepKind) {
        if let Some(slow) = &self.slow {
            slow.clock.advance(match kind {
                StepKind::Sync | StepKind::SyncDir => slow.sync,
                _ => slow.write,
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
        if self.used() + (new_len - old_len) > capacity {
            return Err(error(ErrorKind::StorageFull, "simulated: no space left on device"));
        }
        Ok(())
    }

    /// Returns the total length of all files.
    pub(crate) fn used(&self) -> u64 {
        let kept = self.nodes.values().filter(|node| node.linked || node.handles > 0);
        kept.map(|node| node.content.live.len()).sum()
    }

    pub(crate) fn disk_space(&self) -> FsStats {
        let total = self.capacity.unwrap_or(u64::MAX);
        let free = if self.hides_free_space { 0 } else { total.saturating_sub(self.used()) };
        FsStats { total, free, is_in_memory: false }
    }

    pub(crate) fn node(&self, inode: Inode) -> &Node {
        self.nodes.get(&inode).expect("an open file's node stays until it is closed")
    }

    pub(crate) fn node_mut(&mut self, inode: Inode) -> &mut Node {
        self.nodes.get_mut(&inode).expect("an open file's node stays until it is closed")
    }

    /// Looks up a path, whose parent must exist.
    pub(crate) fn find(&self, path: &Path) -> io::Result<PathEntry> {
        let parts = components(path)?;
        let Some((last, above)) = parts.split_last() else {
            return Ok(PathEntry { dir: ROOT, name: String::new(), inode: Some(ROOT) });
        };
        let mut dir = ROOT;
        for part in above {
            dir = match self.names.live.get(&dir).and_then(|names| names.get(part)) {
                Some(inode) if self.names.live.contains_key(inode) => *inode,
                Some(_) => return Err(error(ErrorKind::NotADirectory, describe(path))),
                None => return Err(error(ErrorKind::NotFound, describe(path))),
            };
        }
        let inode = self.names.live.get(&dir).and_then(|names| names.get(last)).copied();
        Ok(PathEntry { dir, name: last.clone(), inode })
    }

    /// Looks up a directory.
    pub(crate) fn find_dir(&self, path: &Path) -> io::Result<Inode> {
        match self.find(path)?.inode {
            Some(inode) if self.is_dir(inode) => Ok(inode),
            Some(_) => Err(error(ErrorKind::NotADirectory, describe(path))),
            None => Err(error(ErrorKind::NotFound, describe(path))),
        }
    }

    pub(crate) fn is_dir(&self, inode: Inode) -> bool {
        self.names.live.contains_key(&inode)
    }

    /// Creates a file or directory.
    pub(crate) fn create(&mut self, entry: &PathEntry, dir: bool) -> Inode {
        let inode = self.next_inode;
        self.next_inode += 1;
        if dir {
            self.names.live.insert(inode, BTreeMap::new());
        } else {
            self.nodes.insert(inode, Node { linked: true, ..Node::default() });
        }
        let name = entry.name.clone();
        self.names.change(NameChange::Link { dir: entry.dir, name, inode });
        inode
    }

    /// Removes a name. For a directory, all names below are removed, too.
    pub(crate) fn unlink(&mut self, dir: Inode, name: &str, inode: Inode) {
        let below = self.names.live.get(&inode).cloned().unwrap_or_default();
        for (name, child) in below {
            self.unlink(inode, &name, child);
        }
        self.names.change(NameChange::Unlink { dir, name: name.to_owned() });
        self.names.live.remove(&inode);
        self.without_name(inode);
    }

    /// Records that programs no longer see a name of this file.
    pub(crate) fn without_name(&mut self, inode: Inode) {
        if let Some(node) = self.nodes.get_mut(&inode) {
            node.linked = false;
        }
    }

    pub(crate) fn sync_dir(&mut self, dir: Inode) {
        for inode in self.names.sync(dir) {
            if let Some(node) = self.nodes.get_mut(&inode) {
                node.unlinked_on_disk = true;
            }
            self.drop_unused(inode);
        }
    }

    pub(crate) fn opened(&mut self, inode: Inode) -> u64 {
        self.node_mut(inode).handles += 1;
        self.next_handle += 1;
        self.next_handle
    }

    pub(crate) fn closed(&mut self, inode: Inode, handle: u64) {
        let node = self.node_mut(inode);
        node.handles -= 1;
        for lock in &mut node.locks {
            lock.take_if(|holder| *holder == handle);
        }
        self.drop_unused(inode);
    }

    fn drop_unused(&mut self, inode: Inode) {
        if self.nodes.get(&inode).is_some_and(|node| node.unlinked_on_disk && node.handles == 0) {
            self.nodes.remove(&inode);
        }
    }

    pub(crate) fn try_lock(&mut self, inode: Inode, handle: u64, kind: LockKind) -> bool {
        let lock = &mut self.node_mut(inode).locks[match kind {
            LockKind::OpenFileDescription => 0,
            LockKind::Flock => 1,
        }];
        *lock.get_or_insert(handle) == handle
    }

    /// Returns every file with its path, sorted.
    pub(crate) fn files(&self) -> Vec<(String, Inode)> {
        let mut files = Vec::new();
        let mut todo = vec![(String::new(), ROOT)];
        let mut seen = BTreeSet::new();
        while let Some((path, dir)) = todo.pop() {
            assert!(seen.insert(dir), "directories make a tree");
            for (name, inode) in self.names.live.get(&dir).into_iter().flatten() {
                let path = format!("{path}/{name}");
                if self.is_dir(*inode) {
                    todo.push((path, *inode));
                } else {
                    files.push((path, *inode));
                }
            }
        }
        files.sort_unstable();
        files
    }

    /// Creates a synced file, and missing directories.
    pub(crate) fn install(&mut self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.make_dirs(path.parent().unwrap_or(Path::new("/")))?;
        let entry = self.find(path)?;
        let inode = match entry.inode {
            Some(inode) if self.is_dir(inode) => {
                return Err(error(ErrorKind::IsADirectory, describe(path)));
            }
            Some(inode) => inode,
            None => self.create(&entry, false),
        };
        self.node_mut(inode).content = Content::synced(Pages::from_bytes(bytes));
        let dirs: Vec<Inode> = self.names.live.keys().copied().collect();
        for dir in dirs {
            self.sync_dir(dir);
        }
        Ok(())
    }

    /// Creates missing directories, and returns whether there were any.
    pub(crate) fn make_dirs(&mut self, path: &Path) -> io::Result<bool> {
        let mut dir = ROOT;
        let mut made = false;
        for name in components(path)? {
            let inode = self.names.live.get(&dir).and_then(|names| names.get(&name)).copied();
            dir = match inode {
                Some(inode) if self.is_dir(inode) => inode,
                Some(_) => return Err(error(ErrorKind::NotADirectory, describe(path))),
                None => {
                    made = true;
                    self.create(&PathEntry { dir, name, inode }, true)
                }
            };
        }
        Ok(made)
    }
}

pub(crate) fn describe(path: &Path) -> String {
    format!("simulated: {}", path.display())
}

/// Returns the components of a path. A relative path starts at the root.
fn components(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for component in path.components() {
        match component {
            Component::RootDir | Component::CurDir => {}
            Component::Normal(name) => match name.to_str() {
                Some(name) => names.push(name.to_owned()),
                None => return Err(error(ErrorKind::InvalidInput, describe(path))),
            },
            Component::ParentDir | Component::Prefix(_) => {
                return Err(error(ErrorKind::InvalidInput, describe(path)));
            }
        }
    }
    Ok(names)
}
