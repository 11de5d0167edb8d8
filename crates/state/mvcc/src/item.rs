//! The history of one key in the index: its newest change, and a linked list of older changes.

use std::sync::Arc;

use mainstay_types::{LeaseId, Revision};
use prost::encoding::encoded_len_varint;

use crate::sizes::{KeySizes, KeySummary};

/// A put or deletion of a key, without the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyChange {
    main: i64,
    /// The sub revision, narrowed to 32 bits so that the whole struct fits into 32 bytes.
    sub: u32,
    /// Combined length of the key and the value.
    pub(crate) bytes: u32,
    /// Main revision of the put that created the key; 0 for a deletion.
    pub(crate) create_revision: i64,
    /// The version in the upper 56 bits, and [`KeyChange::extra_bytes`] in the lowest byte.
    version_and_extra_bytes: u64,
}

/// Value of [`KeyChange::extra_bytes`] for a row whose length cannot be derived from the change.
const UNKNOWN_EXTRA_BYTES: u8 = u8::MAX;

/// Returns the encoded length of an integer field of a `KeyValue`, including its tag.
fn int_field_len(value: i64) -> usize {
    if value == 0 { 0 } else { 1 + encoded_len_varint(value as u64) }
}

/// Returns the encoded length of a bytes field of a `KeyValue`, including its tag and length.
fn bytes_field_len(data_len: usize) -> usize {
    int_field_len(data_len as i64) + data_len
}

impl KeyChange {
    /// Creates a change. `revision.sub` must fit into 32 bits, which holds for every
    /// transaction, and `version` must fit into 56 bits.
    pub(crate) fn new(
        revision: Revision,
        create_revision: i64,
        version: i64,
        bytes: usize,
    ) -> KeyChange {
        let sub = u32::try_from(revision.sub).expect("the loader rejects larger sub revisions");
        KeyChange {
            main: revision.main,
            sub,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            create_revision,
            version_and_extra_bytes: (version as u64) << 8,
        }
    }

    /// Returns the number of puts since the key was created, or 0 for a deletion.
    pub(crate) fn version(&self) -> i64 {
        (self.version_and_extra_bytes >> 8) as i64
    }

    /// Returns the part of the row's length that the other fields do not account for. This is
    /// normally the length of the lease field.
    pub(crate) fn extra_bytes(&self) -> u8 {
        self.version_and_extra_bytes as u8
    }

    pub(crate) fn with_extra_bytes(self, extra_bytes: u8) -> KeyChange {
        KeyChange {
            version_and_extra_bytes: self.version_and_extra_bytes & !0xff | u64::from(extra_bytes),
            ..self
        }
    }

    pub(crate) fn with_lease(self, lease: LeaseId) -> KeyChange {
        self.with_extra_bytes(int_field_len(lease.0) as u8)
    }

    /// Records the length of a row that was read from the database.
    pub(crate) fn with_row_len(self, key: &[u8], row_len: usize) -> KeyChange {
        let extra_bytes = row_len.checked_sub(self.row_len_without_lease(key));
        self.with_extra_bytes(
            extra_bytes
                .and_then(|extra_bytes| u8::try_from(extra_bytes).ok())
                .unwrap_or(UNKNOWN_EXTRA_BYTES),
        )
    }

    /// Returns the encoded length of a put's row, or `None` if the index cannot derive it. That
    /// never happens for a row written by etcd.
    pub(crate) fn row_len(&self, key: &[u8]) -> Option<usize> {
        let extra_bytes = self.extra_bytes();
        (extra_bytes != UNKNOWN_EXTRA_BYTES)
            .then(|| self.row_len_without_lease(key) + usize::from(extra_bytes))
    }

    /// Returns the length of a `KeyValue` without value and lease.
    pub(crate) fn row_len_without_value(&self, key: &[u8]) -> usize {
        bytes_field_len(key.len())
            + int_field_len(self.create_revision)
            + int_field_len(self.main)
            + int_field_len(self.version())
    }

    fn row_len_without_lease(&self, key: &[u8]) -> usize {
        self.row_len_without_value(key)
            + bytes_field_len((self.bytes as usize).saturating_sub(key.len()))
    }

    pub(crate) fn revision(&self) -> Revision {
        Revision::new(self.main, self.sub.into())
    }

    /// Returns the sizes of a key that has only this change.
    fn sizes(&self) -> KeySizes {
        let keys = u64::from(self.is_live());
        let bytes = u64::from(self.bytes);
        KeySizes { keys, live_bytes: keys * bytes, stored_bytes: bytes }
    }

    pub(crate) fn summary(&self) -> KeySummary {
        KeySummary { sizes: self.sizes(), version: self.version(), revision: self.main }
    }

    pub(crate) fn is_live(&self) -> bool {
        self.version() > 0
    }

    /// Returns the state of the key after a put.
    pub(crate) fn key_state(&self) -> KeyState {
        KeyState {
            mod_revision: self.revision(),
            create_revision: self.create_revision,
            version: self.version(),
        }
    }
}

/// The state of an existing key at some revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyState {
    /// The revision of the last change.
    pub mod_revision: Revision,
    /// The main revision at which the key was created.
    pub create_revision: i64,
    /// Number of puts since the key was created, starting at 1.
    pub version: i64,
}

/// All changes of a key, the newest first.
#[derive(Clone, Debug)]
pub(crate) struct IndexItem {
    pub(crate) newest: KeyChange,
    older: Option<Arc<OlderChange>>,
}

/// A node in the immutable linked list of a key's older changes, which snapshots share.
#[derive(Debug)]
struct OlderChange {
    change: KeyChange,
    /// Size of this change and all older ones.
    bytes: u64,
    next: Option<Arc<OlderChange>>,
}

impl OlderChange {
    fn new(change: KeyChange, next: Option<Arc<OlderChange>>) -> Arc<OlderChange> {
        let bytes = u64::from(change.bytes) + next.as_ref().map_or(0, |next| next.bytes);
        Arc::new(OlderChange { change, bytes, next })
    }
}

impl Drop for OlderChange {
    /// Drops a long list in a loop, because recursion would overflow the stack.
    fn drop(&mut self) {
        let mut next_node = self.next.take();
        while let Some(node) = next_node.and_then(Arc::into_inner).as_mut() {
            next_node = node.next.take();
        }
    }
}

impl IndexItem {
    /// Creates the item with the key's first known change.
    pub(crate) fn new(change: KeyChange) -> IndexItem {
        IndexItem { newest: change, older: None }
    }

    /// Adds a newer change.
    pub(crate) fn push(&mut self, change: KeyChange) {
        assert!(change.revision() > self.newest.revision(), "revisions must increase");
        self.older = Some(OlderChange::new(self.newest, self.older.take()));
        self.newest = change;
    }

    /// Returns the state of the key at main revision `revision`.
    pub(crate) fn state_at(&self, revision: i64) -> Option<KeyState> {
        self.last_put_at(revision).map(|put_change| put_change.key_state())
    }

    /// Returns the last change up to main revision `revision`, unless it is a deletion.
    pub(crate) fn last_put_at(&self, revision: i64) -> Option<KeyChange> {
        self.changes().find(|change| change.main <= revision).filter(KeyChange::is_live)
    }

    /// Returns the last change before `revision`, unless that is a deletion.
    pub(crate) fn last_put_before(&self, revision: Revision) -> Option<KeyChange> {
        self.changes().find(|change| change.revision() < revision).filter(KeyChange::is_live)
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
        let put_revision = self.state_at(revision)?.mod_revision;
        let was_deleted = self
            .changes()
            .skip_while(|change| change.main > revision)
            .take_while(|change| change.main == revision)
            .any(|change| !change.is_live());
        (!was_deleted).then_some(put_revision)
    }

    /// Returns the main revision of the last creation or deletion.
    pub(crate) fn existence_changed_at(&self) -> i64 {
        if self.newest.is_live() { self.newest.create_revision } else { self.newest.main }
    }

    /// Whether the key has older changes or is deleted, so that a compaction may remove something.
    pub(crate) fn has_history(&self) -> bool {
        self.older.is_some() || !self.newest.is_live()
    }

    /// Returns the sizes of all changes, in constant time.
    pub(crate) fn sizes(&self) -> KeySizes {
        let newest_sizes = self.newest.sizes();
        KeySizes {
            stored_bytes: newest_sizes.stored_bytes
                + self.older.as_ref().map_or(0, |node| node.bytes),
            ..newest_sizes
        }
    }

    /// Iterates over the key's changes from newest to oldest.
    pub(crate) fn changes(&self) -> impl Iterator<Item = KeyChange> + Clone + '_ {
        let mut next_node = self.older.as_deref();
        std::iter::once(self.newest).chain(std::iter::from_fn(move || {
            let node = next_node?;
            next_node = node.next.as_deref();
            Some(node.change)
        }))
    }

    /// Calls `visit` for the key's changes from oldest to newest, until it fails. A long history
    /// is reversed one section at a time in `buffer`, because it can be most of the index.
    pub(crate) fn visit_oldest_first<E>(
        &self,
        buffer: &mut Vec<KeyChange>,
        mut visit: impl FnMut(KeyChange) -> Result<(), E>,
    ) -> Result<(), E> {
        const SECTION_LEN: usize = 4096;
        let mut newer_sections = Vec::new();
        let mut changes = self.changes();
        loop {
            let section_start = changes.clone();
            buffer.clear();
            buffer.extend(changes.by_ref().take(SECTION_LEN));
            if buffer.len() < SECTION_LEN {
                break;
            }
            newer_sections.push(section_start);
        }

        loop {
            while let Some(change) = buffer.pop() {
                visit(change)?;
            }
            let Some(section_start) = newer_sections.pop() else { return Ok(()) };
            buffer.extend(section_start.take(SECTION_LEN));
        }
    }

    /// Removes the changes that a compaction at `revision` makes obsolete (disk.md 5.2), and
    /// calls `on_remove` for each. Returns whether any change remains.
    ///
    /// The newest change at or below `revision` is kept, unless it is a deletion below it.
    /// Deletions at exactly `revision` are kept for hashes and for watchers that start there.
    pub(crate) fn compact(&mut self, revision: i64, on_remove: &mut impl FnMut(KeyChange)) -> bool {
        let mut kept_changes: Vec<KeyChange> = Vec::new();
        let mut is_superseded = false;
        for change in self.changes() {
            if change.main > revision {
                kept_changes.push(change);
                continue;
            }

            let should_keep =
                if change.is_live() { !is_superseded } else { change.main == revision };
            is_superseded = true;
            if should_keep {
                kept_changes.push(change);
            } else {
                on_remove(change);
            }
        }

        let mut older_list: Option<Arc<OlderChange>> = None;
        let Some((newest_change, older_changes)) = kept_changes.split_first() else { return false };
        for change in older_changes.iter().rev() {
            older_list = Some(OlderChange::new(*change, older_list));
        }
        *self = IndexItem { newest: *newest_change, older: older_list };
        true
    }
}

#[cfg(test)]
mod tests {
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
                item.compact(revision, &mut |change| removals.push(change.main)),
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
                assert!(item.compact(revision, &mut |change| removals.push(change.main)));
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
        let Ok(()) = item.visit_oldest_first::<std::convert::Infallible>(&mut buffer, |change| {
            revisions.push(change.main);
            Ok(())
        });
        assert!(revisions.into_iter().eq(1..30_000));
        assert!(buffer.capacity() < 10_000);
    }

    #[test]
    fn dropping_long_key_history_does_not_overflow_stack() {
        let mut item = IndexItem::new(put_change(1, 1, 1));
        for revision in 2..200_000 {
            item.push(put_change(revision, 1, revision));
        }
        drop(item);
    }
}
