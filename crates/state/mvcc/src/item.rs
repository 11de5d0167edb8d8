//! The history of one key in the index.

use mainstay_types::Revision;

use crate::change::{KeyChange, KeyState};
use crate::older_changes::OlderChanges;
use crate::sizes::KeySizes;

/// All changes of a key, the newest first.
#[derive(Clone, Debug)]
pub(crate) struct IndexItem {
    pub(crate) newest: KeyChange,
    pub(crate) older: OlderChanges,
}

impl IndexItem {
    /// Creates the item with the key's first known change.
    pub(crate) fn new(change: KeyChange) -> IndexItem {
        IndexItem { newest: change, older: OlderChanges::default() }
    }

    /// Adds a newer change.
    pub(crate) fn push(&mut self, mut change: KeyChange) {
        assert!(change.revision() > self.newest.revision(), "revisions must increase");
        if !change.is_live() {
            // Older changes are stored as differences, so repeating the lease saves memory.
            change.lease = self.newest.lease;
        }
        self.older.push(self.newest, change);
        self.newest = change;
    }

    /// Returns the state of the key at main revision `revision`.
    pub(crate) fn state_at(&self, revision: i64) -> Option<KeyState> {
        self.last_put_before(Revision::new(revision, i64::MAX)).map(|put| put.key_state())
    }

    /// Returns the last change before `revision`, unless that is a deletion.
    pub(crate) fn last_put_before(&self, revision: Revision) -> Option<KeyChange> {
        self.last_change_before(revision).filter(KeyChange::is_live)
    }

    fn last_change_before(&self, revision: Revision) -> Option<KeyChange> {
        if self.newest.revision() < revision {
            return Some(self.newest);
        }
        self.older.last_before(revision, self.newest)
    }

    /// Returns the current state of the key.
    pub(crate) fn current_state(&self) -> Option<KeyState> {
        self.newest.is_live().then(|| self.newest.key_state())
    }

    /// Returns the revision of this key that HashKV treats as kept by a compaction at
    /// `revision`.
    ///
    /// The result is `None` if the transaction at exactly `revision` deleted the key, even if it
    /// then put the key again, because etcd looks only at the history up to the deletion. Such a
    /// transaction passes etcd's check for duplicate keys only if the delete has no upper bound.
    pub(crate) fn revision_in_hash(&self, revision: i64) -> Option<Revision> {
        let put = self.last_put_before(Revision::new(revision, i64::MAX))?;
        let mut change = put;
        while change.revision().main == revision {
            if !change.is_live() {
                return None;
            }
            let Some(prev_change) = self.last_change_before(change.revision()) else { break };
            change = prev_change;
        }
        Some(put.revision())
    }

    /// Returns the main revision of the last creation or deletion.
    pub(crate) fn existence_changed_at(&self) -> i64 {
        if self.newest.is_live() {
            self.newest.create_revision
        } else {
            self.newest.revision().main
        }
    }

    /// Whether the key has older changes or is deleted, so that a compaction may remove something.
    pub(crate) fn has_history(&self) -> bool {
        !self.older.is_empty() || !self.newest.is_live()
    }

    /// Returns the sizes of all changes, in constant time.
    pub(crate) fn sizes(&self) -> KeySizes {
        let newest_sizes = self.newest.sizes();
        KeySizes {
            stored_bytes: newest_sizes.stored_bytes + self.older.stored_bytes(),
            ..newest_sizes
        }
    }

    /// Iterates over the key's changes from newest to oldest.
    pub(crate) fn changes(&self) -> impl Iterator<Item = KeyChange> {
        std::iter::once(self.newest).chain(self.older.chunks(self.newest).rev().flatten())
    }

    /// Calls `visit` for the key's changes from oldest to newest, until it fails. Each chunk is
    /// reversed in `buffer`.
    pub(crate) fn visit_oldest_first<E>(
        &self,
        buffer: &mut Vec<KeyChange>,
        mut visit: impl FnMut(KeyChange) -> Result<(), E>,
    ) -> Result<(), E> {
        for chunk in self.older.chunks(self.newest) {
            buffer.extend(chunk);
            for change in buffer.drain(..).rev() {
                visit(change)?;
            }
        }
        visit(self.newest)
    }

    /// Removes the changes that a compaction at `revision` makes obsolete, and calls `on_remove`
    /// for each. Returns whether any change remains.
    pub(crate) fn compact(&mut self, revision: i64, on_remove: &mut impl FnMut(KeyChange)) -> bool {
        self.older.compact(revision, self.newest, on_remove);
        let is_obsolete = self.newest.is_obsolete_at(revision, None);
        if is_obsolete {
            on_remove(self.newest);
        }
        !is_obsolete
    }
}

#[cfg(test)]
mod tests {
    use mainstay_types::LeaseId;
    use proptest::prelude::*;

    use super::*;

    fn put_change(main: i64, create_revision: i64, version: i64) -> KeyChange {
        KeyChange::new(Revision::new(main, 0), create_revision, version, 0)
    }

    fn delete_change(main: i64) -> KeyChange {
        put_change(main, 0, 0)
    }

    fn recreated_key_history() -> IndexItem {
        let mut item = IndexItem::new(put_change(2, 2, 1));
        item.push(put_change(4, 2, 2));
        item.push(delete_change(6));
        item.push(put_change(8, 8, 1));
        item
    }

    #[test]
    fn key_state_is_found_at_each_past_revision() {
        let state_at = |revision| {
            recreated_key_history()
                .state_at(revision)
                .map(|state| (state.mod_revision.main, state.create_revision, state.version))
        };
        assert_eq!(state_at(1), None);
        assert_eq!(state_at(3), Some((2, 2, 1)));
        assert_eq!(state_at(5), Some((4, 2, 2)));
        assert_eq!(state_at(7), None);
        assert_eq!(state_at(9), Some((8, 8, 1)));
    }

    /// A compaction keeps the newest change at or below its revision, unless that change is a
    /// deletion below the revision. As in etcd 3.5.16, a deletion at exactly the revision is kept
    /// (disk.md 5.2).
    #[test]
    fn compaction_preserves_key_state_from_compact_revision_onward() {
        for (revision, expected_removals, has_changes) in [
            (3, vec![], true),
            (4, vec![2], true),
            (6, vec![4, 2], true),
            (7, vec![6, 4, 2], true),
            (8, vec![6, 4, 2], true),
        ] {
            let mut item = recreated_key_history();
            let mut removals = Vec::new();
            assert_eq!(
                item.compact(revision, &mut |change| removals.push(change.revision().main)),
                has_changes
            );
            assert_eq!(removals, expected_removals, "at {revision}");
            for read_revision in revision..10 {
                assert_eq!(
                    item.state_at(read_revision),
                    recreated_key_history().state_at(read_revision),
                    "compacted at {revision}, read at {read_revision}"
                );
            }
        }
    }

    #[test]
    fn compaction_keeps_tombstone_only_at_compact_revision() {
        let mut item = IndexItem::new(put_change(2, 2, 1));
        item.push(delete_change(3));
        assert!(item.clone().compact(3, &mut |_| {}), "a deletion at the revision must be kept");
        assert!(!item.compact(4, &mut |_| {}), "an older deletion must be removed");
    }

    /// HashKV in etcd 3.5.16 does not treat a key as kept by a compaction if the transaction
    /// at the compacted revision deleted the key and put it again.
    #[test]
    fn hash_omits_key_deleted_and_recreated_in_same_txn() {
        let new_change = |main, sub, version| {
            KeyChange::new(Revision::new(main, sub), if version > 0 { main } else { 0 }, version, 0)
        };
        let mut item = IndexItem::new(put_change(2, 2, 1));
        item.push(new_change(5, 6, 0));
        item.push(new_change(5, 21, 1));
        item.push(put_change(7, 5, 2));

        for compact_revision in [None, Some(5)] {
            let mut item = item.clone();
            let mut removals = Vec::new();
            if let Some(revision) = compact_revision {
                assert!(
                    item.compact(revision, &mut |change| removals.push(change.revision().main))
                );
                assert_eq!(removals, [2], "both the deletion and the put must be kept");
            } else {
                assert_eq!(item.revision_in_hash(4), Some(Revision::new(2, 0)));
            }
            assert_eq!(item.revision_in_hash(5), None);
            assert_eq!(item.revision_in_hash(6), Some(Revision::new(5, 21)));
            assert_eq!(item.revision_in_hash(7), Some(Revision::new(7, 0)));
        }
    }

    #[test]
    fn long_key_history_is_reversed_in_small_buffer() {
        let mut item = IndexItem::new(put_change(1, 1, 1));
        for revision in 2..30_000 {
            item.push(put_change(revision, 1, revision));
        }

        let mut buffer = Vec::new();
        let mut revisions = Vec::new();
        let Ok(()) = item.visit_oldest_first::<!>(&mut buffer, |change| {
            revisions.push(change.revision().main);
            Ok(())
        });
        assert!(revisions.into_iter().eq(1..30_000));
        assert!(buffer.capacity() < 10_000);
    }

    #[test]
    fn old_change_takes_at_most_eight_bytes() {
        const CHANGE_COUNT: i64 = 10_000;
        // One of 5,000 keys that change in turn, with a value whose size varies.
        let update = |n: i64| {
            KeyChange::new(Revision::new(n * 5_000, 0), 5_000, n, (500 + n * 37 % 400) as usize)
        };
        let lock_or_unlock = |n: i64| {
            let revision = Revision::new(n * 1_000, 0);
            if n % 2 == 0 {
                return KeyChange::new(revision, 0, 0, 40);
            }
            KeyChange::new(revision, revision.main, 1, 300).with_lease(LeaseId(i64::MAX))
        };
        // Leases that a member grants in turn have similar IDs.
        let update_with_new_lease = |n: i64| put_change(n, 1, n).with_lease(LeaseId((1 << 62) + n));

        for new_change in [update, lock_or_unlock, update_with_new_lease] {
            let item = build_item((1..=CHANGE_COUNT).map(new_change));
            let memory_bytes = item.older.memory_bytes() as i64;
            assert!(memory_bytes <= 8 * CHANGE_COUNT, "{memory_bytes}");
        }
    }

    #[test]
    fn old_change_stores_no_lease_id_if_lease_is_unchanged_or_absent() {
        let memory_bytes = |old_lease: i64, new_lease: i64| {
            let changes = [
                put_change(2, 2, 1).with_lease(LeaseId(old_lease)),
                put_change(3, 2, 2).with_lease(LeaseId(new_lease)),
                delete_change(4),
            ];
            build_item(changes.into_iter()).older.memory_bytes()
        };
        assert_eq!(memory_bytes(i64::MAX, i64::MAX), memory_bytes(0, 0));
        assert_eq!(memory_bytes(0, i64::MAX), memory_bytes(0, 0) + 1);
    }

    fn build_item(mut changes: impl Iterator<Item = KeyChange>) -> IndexItem {
        let mut item = IndexItem::new(changes.next().expect("there is a change"));
        for change in changes {
            item.push(change);
        }
        item
    }

    /// Generates changes with unrelated fields, as a damaged database may have them. Most share
    /// their transaction with others, so that transactions span chunks.
    fn arbitrary_history() -> impl Strategy<Value = Vec<KeyChange>> {
        let version = prop_oneof![0i64..3, 0i64..3, 0i64..1 << 55];
        let lease = prop_oneof![Just(0), Just(i64::MIN), any::<i64>()];
        let starts_txn = prop::bool::weighted(0.2);
        let fields = (starts_txn, any::<i64>(), version, any::<u32>(), lease, any::<bool>());
        prop::collection::vec(fields, 1..200).prop_map(|rows| {
            let mut revision = Revision::new(1, 0);
            let mut changes = Vec::new();
            let mut last_lease = LeaseId::NONE;
            for (starts_txn, create_revision, version, bytes, lease, is_irregular) in rows {
                revision.sub += 1;
                if starts_txn {
                    revision = Revision::new(revision.main + 1, 0);
                }
                let change = KeyChange::new(revision, create_revision, version, bytes as usize);
                if change.is_live() {
                    last_lease = LeaseId(lease);
                }
                changes.push(change.with_lease(last_lease).with_irregular_row(is_irregular));
            }
            changes
        })
    }

    proptest! {
        #[test]
        fn packed_history_matches_list_after_each_compaction(history in arbitrary_history()) {
            let mut item = build_item(history.iter().copied());
            let mut removals = Vec::new();

            for revision in 0..=item.newest.revision().main {
                item.compact(revision, &mut |change| removals.push(change));
                removals.sort_by_key(KeyChange::revision);

                let visible = history.iter().rfind(|change| change.revision().main <= revision);
                let is_kept = |change: &&KeyChange| {
                    let main = change.revision().main;
                    let is_needed =
                        if change.is_live() { visible == Some(change) } else { main == revision };
                    main > revision || is_needed
                };
                let (kept, removed): (Vec<KeyChange>, _) = history.iter().partition(is_kept);
                prop_assert_eq!(&removals, &removed);
                prop_assert!(item.changes().eq(kept.iter().rev().copied()));

                let stored_bytes: u64 = kept.iter().map(|change| u64::from(change.bytes)).sum();
                prop_assert_eq!(item.sizes().stored_bytes, stored_bytes);
                for before in history.iter().map(KeyChange::revision) {
                    let expected = kept.iter().rfind(|change| change.revision() < before);
                    prop_assert_eq!(item.last_change_before(before), expected.copied());
                }
            }
        }
    }
}
