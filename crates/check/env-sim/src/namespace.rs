//! Directory entries: which are visible, which are durable, and the unsynced changes that make up
//! the difference.
//!
//! A crash keeps a random prefix of each directory's unsynced changes. A rename across directories
//! is either kept in both or lost in both. There are no hard links, so each inode has at most one
//! name.

use std::collections::{BTreeMap, BTreeSet};

use mainstay_env::Rng;

use crate::content::CrashEffect;
use crate::rng::SimRng;

/// Identifies a file or directory, independently of its name.
pub(crate) type Inode = u64;

pub(crate) const ROOT_INODE: Inode = 0;

/// Maps each directory to its entries.
pub(crate) type DirTree = BTreeMap<Inode, BTreeMap<String, Inode>>;

/// A change to a directory entry.
#[derive(Clone, Debug)]
pub(crate) enum DirEntryChange {
    Link { dir: Inode, name: String, inode: Inode },
    Unlink { dir: Inode, name: String },
    Rename { from_dir: Inode, from: String, to_dir: Inode, to: String },
}

impl DirEntryChange {
    fn affected_dirs(&self) -> [Inode; 2] {
        match self {
            DirEntryChange::Link { dir, .. } | DirEntryChange::Unlink { dir, .. } => [*dir, *dir],
            DirEntryChange::Rename { from_dir, to_dir, .. } => [*from_dir, *to_dir],
        }
    }

    /// Applies the change, and returns the inode that it unlinked or replaced, if any.
    fn apply(&self, tree: &mut DirTree) -> Option<Inode> {
        match self {
            DirEntryChange::Link { dir, name, inode } => {
                tree.entry(*dir).or_default().insert(name.clone(), *inode)
            }
            DirEntryChange::Unlink { dir, name } => tree.entry(*dir).or_default().remove(name),
            DirEntryChange::Rename { from_dir, from, to_dir, to } => {
                let inode = tree.entry(*from_dir).or_default().remove(from)?;
                tree.entry(*to_dir).or_default().insert(to.clone(), inode)
            }
        }
    }
}

/// The live and durable entries of all directories.
#[derive(Clone, Debug, Default)]
pub(crate) struct Namespace {
    /// The entries that path lookups see.
    pub(crate) live: DirTree,
    /// The entries that survive any crash.
    durable: DirTree,
    /// Changes that lead from `durable` to `live`, in order.
    pending: Vec<DirEntryChange>,
}

impl Namespace {
    /// Creates a namespace with no unsynced changes.
    pub(crate) fn from_synced(mut tree: DirTree) -> Namespace {
        tree.entry(ROOT_INODE).or_default();
        Namespace { live: tree.clone(), durable: tree, pending: Vec::new() }
    }

    pub(crate) fn record_change(&mut self, change: DirEntryChange) {
        change.apply(&mut self.live);
        self.pending.push(change);
    }

    /// Makes a directory's changes durable. A rename across directories also makes the other
    /// directory's earlier changes durable. Returns the inodes that are now unlinked on disk.
    pub(crate) fn sync(&mut self, dir: Inode) -> Vec<Inode> {
        // Walk backward, so that a rename across directories syncs only those changes of the other
        // directory that precede the rename.
        let mut dirs = BTreeSet::from([dir]);
        let mut sync_flags = vec![false; self.pending.len()];
        for (position, change) in self.pending.iter().enumerate().rev() {
            if change.affected_dirs().iter().any(|affected_dir| dirs.contains(affected_dir)) {
                sync_flags[position] = true;
                dirs.extend(change.affected_dirs());
            }
        }

        let mut unlinked_inodes = Vec::new();
        for (change, needs_sync) in std::mem::take(&mut self.pending).into_iter().zip(sync_flags) {
            if needs_sync {
                unlinked_inodes.extend(change.apply(&mut self.durable));
            } else {
                self.pending.push(change);
            }
        }
        unlinked_inodes
    }

    /// Returns the directory tree as it would be after a crash.
    pub(crate) fn after_crash(&self, effect: CrashEffect, rng: &mut SimRng) -> DirTree {
        let mut tree = self.durable.clone();
        let mut dirs_with_loss = BTreeSet::new();
        let surviving_count = rng.below(self.pending.len() as u64 + 1);

        for (position, change) in self.pending.iter().enumerate() {
            let is_lost = match effect {
                CrashEffect::Kept => false,
                CrashEffect::Lost => true,
                CrashEffect::Ordered => position as u64 >= surviving_count,
                CrashEffect::Scattered => rng.one_in(4),
            };

            // Once a directory loses a change, it loses all later ones too.
            let dirs = change.affected_dirs();
            if is_lost || dirs.iter().any(|dir| dirs_with_loss.contains(dir)) {
                dirs_with_loss.extend(dirs);
            } else {
                change.apply(&mut tree);
            }
        }
        tree
    }
}
