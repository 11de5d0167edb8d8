//! Directories: the names that programs see, the names on the disk, and the changes between them,
//! in order.
//!
//! A crash keeps the first unsynced changes of each directory, up to a random one. A rename between
//! two directories is kept or lost in both. Each file or directory has a number and at most one
//! name (there are no hard links).

use std::collections::{BTreeMap, BTreeSet};

use mainstay_env::Rng;

use crate::content::Unsynced;
use crate::rng::SimRng;

/// Number of a file or directory.
pub(crate) type Inode = u64;

/// Number of the root directory.
pub(crate) const ROOT: Inode = 0;

/// Names in each directory.
pub(crate) type Tree = BTreeMap<Inode, BTreeMap<String, Inode>>;

/// Change of a name.
#[derive(Clone, Debug)]
pub(crate) enum NameChange {
    Link { dir: Inode, name: String, inode: Inode },
    Unlink { dir: Inode, name: String },
    Rename { from_dir: Inode, from: String, to_dir: Inode, to: String },
}

impl NameChange {
    fn dirs(&self) -> [Inode; 2] {
        match self {
            NameChange::Link { dir, .. } | NameChange::Unlink { dir, .. } => [*dir, *dir],
            NameChange::Rename { from_dir, to_dir, .. } => [*from_dir, *to_dir],
        }
    }

    /// Applies the change, and returns the file or directory that loses its last name.
    fn apply(&self, tree: &mut Tree) -> Option<Inode> {
        match self {
            NameChange::Link { dir, name, inode } => {
                tree.entry(*dir).or_default().insert(name.clone(), *inode)
            }
            NameChange::Unlink { dir, name } => tree.entry(*dir).or_default().remove(name),
            NameChange::Rename { from_dir, from, to_dir, to } => {
                let moved = tree.entry(*from_dir).or_default().remove(from)?;
                tree.entry(*to_dir).or_default().insert(to.clone(), moved)
            }
        }
    }
}

/// Names of all directories.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    /// Names that programs see.
    pub(crate) live: Tree,
    /// Names that survive any crash.
    durable: Tree,
    /// Changes that lead from `durable` to `live`, in order.
    pending: Vec<NameChange>,
}

impl Names {
    /// Returns directories whose names are synced.
    pub(crate) fn synced(mut tree: Tree) -> Names {
        tree.entry(ROOT).or_default();
        Names { live: tree.clone(), durable: tree, pending: Vec::new() }
    }

    pub(crate) fn change(&mut self, change: NameChange) {
        change.apply(&mut self.live);
        self.pending.push(change);
    }

    /// Makes a directory's changes durable. A rename from or to another directory also makes the
    /// other one's earlier changes durable. Returns the files and directories without a remaining
    /// name.
    pub(crate) fn sync(&mut self, dir: Inode) -> Vec<Inode> {
        let mut dirs = BTreeSet::from([dir]);
        let mut forced = vec![false; self.pending.len()];
        for (position, change) in self.pending.iter().enumerate().rev() {
            if change.dirs().iter().any(|touched| dirs.contains(touched)) {
                forced[position] = true;
                dirs.extend(change.dirs());
            }
        }
        let mut gone = Vec::new();
        let mut forced = forced.into_iter();
        let durable = &mut self.durable;
        self.pending.retain(|change| {
            let now = forced.next().expect("one flag for each change");
            if now {
                gone.extend(change.apply(durable));
            }
            !now
        });
        gone
    }

    /// Returns the names after a crash.
    pub(crate) fn after_crash(&self, unsynced: Unsynced, rng: &mut SimRng) -> Tree {
        let mut tree = self.durable.clone();
        let mut stopped = BTreeSet::new();
        let all = rng.below(self.pending.len() as u64 + 1);
        for (position, change) in self.pending.iter().enumerate() {
            let lost = match unsynced {
                Unsynced::Kept => false,
                Unsynced::Lost => true,
                Unsynced::Ordered => position as u64 >= all,
                Unsynced::Scattered => rng.one_in(4),
            };
            let dirs = change.dirs();
            if lost || dirs.iter().any(|dir| stopped.contains(dir)) {
                stopped.extend(dirs);
            } else {
                change.apply(&mut tree);
            }
        }
        tree
    }
}
