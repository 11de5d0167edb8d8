//! Changes of one key: the newest one, and a list of older ones.

use std::sync::Arc;

use mainstay_types::{LeaseId, Revision};
use prost::encoding::encoded_len_varint;

use crate::sizes::{KeySummary, Sizes};

/// One change of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    main: i64,
    /// Narrow, so that a change takes 32 bytes with its size.
    sub: u32,
    /// Length of key and value.
    pub(crate) bytes: u32,
    /// Main revision of the put that created the key; 0 for a deletion.
    pub(crate) created: i64,
    /// The version, and in the lowest byte [`Change::extra_bytes`].
    version_and_extra: u64,
}

/// Value of [`Change::extra_bytes`] for a row whose length does not follow from the change.
const UNKNOWN_EXTRA: u8 = u8::MAX;

/// Returns the encoded length of a field of a `KeyValue` with this number.
fn number_len(number: i64) -> usize {
    if number == 0 { 0 } else { 1 + encoded_len_varint(number as u64) }
}

/// Returns the encoded length of a field of a `KeyValue` with so many bytes.
fn bytes_len(bytes: usize) -> usize {
    number_len(bytes as i64) + bytes
}

impl Change {
    /// `modified.sub` must fit into 32 bits, which no transaction exceeds, and `version` into 56.
    pub(crate) fn new(modified: Revision, created: i64, version: i64, bytes: usize) -> Change {
        let sub = u32::try_from(modified.sub).expect("the loader refuses larger ones");
        Change {
            main: modified.main,
            sub,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            created,
            version_and_extra: (version as u64) << 8,
        }
    }

    /// Returns the number of puts since the creation; 0 for a deletion.
    pub(crate) fn version(&self) -> i64 {
        (self.version_and_extra >> 8) as i64
    }

    /// Returns the bytes of the row that the other fields do not explain: those of its lease.
    pub(crate) fn extra_bytes(&self) -> u8 {
        self.version_and_extra as u8
    }

    pub(crate) fn with_extra_bytes(self, extra: u8) -> Change {
        Change { version_and_extra: self.version_and_extra & !0xff | u64::from(extra), ..self }
    }

    pub(crate) fn with_lease(self, lease: LeaseId) -> Change {
        self.with_extra_bytes(number_len(lease.0) as u8)
    }

    /// Records the length of a row that was read from the db.
    pub(crate) fn with_row_len(self, key: &[u8], row_len: usize) -> Change {
        let extra = row_len.checked_sub(self.len_without_extra(key));
        self.with_extra_bytes(
            extra.and_then(|extra| u8::try_from(extra).ok()).unwrap_or(UNKNOWN_EXTRA),
        )
    }

    /// Returns the length of the row of a put, which is known for all rows that etcd writes.
    pub(crate) fn row_len(&self, key: &[u8]) -> Option<usize> {
        let extra = self.extra_bytes();
        (extra != UNKNOWN_EXTRA).then(|| self.len_without_extra(key) + usize::from(extra))
    }

    /// Returns the length of a `KeyValue` without value and lease.
    pub(crate) fn len_without_value(&self, key: &[u8]) -> usize {
        bytes_len(key.len())
            + number_len(self.created)
            + number_len(self.main)
            + number_len(self.version())
    }

    fn len_without_extra(&self, key: &[u8]) -> usize {
        self.len_without_value(key) + bytes_len((self.bytes as usize).saturating_sub(key.len()))
    }

    pub(crate) fn modified(&self) -> Revision {
        Revision::new(self.main, self.sub.into())
    }

    /// Returns the sizes of a key that has only this change.
    fn sizes(&self) -> Sizes {
        let keys = u64::from(self.is_live());
        let bytes = u64::from(self.bytes);
        Sizes { keys, live_bytes: keys * bytes, stored_bytes: bytes }
    }

    pub(crate) fn summary(&self) -> KeySummary {
        KeySummary { sizes: self.sizes(), version: self.version(), revision: self.main }
    }

    pub(crate) fn is_live(&self) -> bool {
        self.version() > 0
    }

    /// Returns the state of the key after a put.
    pub(crate) fn key_state(&self) -> KeyState {
        KeyState { modified: self.modified(), created: self.created, version: self.version() }
    }
}

/// The state of an existing key at some revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyState {
    /// The revision of the last change.
    pub modified: Revision,
    /// The main revision of the creation.
    pub created: i64,
    /// Number of puts since the creation, including it.
    pub version: i64,
}

/// All changes of a key, the newest first.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub(crate) newest: Change,
    older: Option<Arc<Older>>,
}

#[derive(Debug)]
struct Older {
    change: Change,
    /// Size of this change and all older ones.
    bytes: u64,
    next: Option<Arc<Older>>,
}

impl Older {
    fn new(change: Change, next: Option<Arc<Older>>) -> Arc<Older> {
        let bytes = u64::from(change.bytes) + next.as_ref().map_or(0, |next| next.bytes);
        Arc::new(Older { change, bytes, next })
    }
}

impl Drop for Older {
    /// Drops a long list in a loop, because recursion would overflow the stack.
    fn drop(&mut self) {
        let mut next = self.next.take();
        while let Some(older) = next.and_then(Arc::into_inner).as_mut() {
            next = older.next.take();
        }
    }
}

impl Item {
    /// Creates the item with the key's first known change.
    pub(crate) fn new(change: Change) -> Item {
        Item { newest: change, older: None }
    }

    /// Adds a newer change.
    pub(crate) fn push(&mut self, change: Change) {
        assert!(change.modified() > self.newest.modified(), "revisions ascend");
        let next = self.older.take();
        self.older = Some(Older::new(self.newest, next));
        self.newest = change;
    }

    /// Returns the state of the key at main revision `at`.
    pub(crate) fn at(&self, at: i64) -> Option<KeyState> {
        self.put_at(at).map(|put| put.key_state())
    }

    /// Returns the last change up to main revision `at`, unless it is a deletion.
    pub(crate) fn put_at(&self, at: i64) -> Option<Change> {
        self.changes().find(|c| c.main <= at).filter(Change::is_live)
    }

    /// Returns the current state of the key.
    pub(crate) fn now(&self) -> Option<KeyState> {
        self.newest.is_live().then(|| self.newest.key_state())
    }

    /// Returns the change that a hash counts for a compaction at `at`.
    ///
    /// The result is `None` for a key that a transaction at exactly `at` deleted, even if the
    /// transaction put the key again. In this case etcd only considers the generation that ends
    /// with the deletion. etcd's check for overlaps allows such a put only after a delete without
    /// an upper bound.
    pub(crate) fn revision_in_hash(&self, at: i64) -> Option<Revision> {
        let newest = self.at(at)?.modified;
        let in_last = self.changes().skip_while(|c| c.main > at);
        let deleted = in_last.take_while(|c| c.main == at).any(|c| !c.is_live());
        (!deleted).then_some(newest)
    }

    /// Returns the main revision of the last creation or deletion.
    pub(crate) fn changed(&self) -> i64 {
        if self.newest.is_live() { self.newest.created } else { self.newest.main }
    }

    /// Whether a compaction may have something to remove.
    pub(crate) fn has_history(&self) -> bool {
        self.older.is_some() || !self.newest.is_live()
    }

    /// Returns the sizes of all changes, in constant time.
    pub(crate) fn sizes(&self) -> Sizes {
        let newest = self.newest.sizes();
        Sizes {
            stored_bytes: newest.stored_bytes + self.older.as_ref().map_or(0, |it| it.bytes),
            ..newest
        }
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = Change> + '_ {
        let mut next = self.older.as_deref();
        std::iter::once(self.newest).chain(std::iter::from_fn(move || {
            let older = next?;
            next = older.next.as_deref();
            Some(older.change)
        }))
    }

    /// Removes the changes that are obsolete after a compaction at `at` (disk.md 5.2), and calls
    /// `gone` for each. Returns whether any change is left.
    ///
    /// The newest change at or below `at` is kept, unless it is a deletion below `at`. Deletions at
    /// exactly `at` are kept, because watchers that start there and hashes need them.
    pub(crate) fn compact(&mut self, at: i64, gone: &mut impl FnMut(Change)) -> bool {
        let mut kept: Vec<Change> = Vec::new();
        let mut reached = false;
        for change in self.changes() {
            if change.main > at {
                kept.push(change);
                continue;
            }
            let stays = match change.is_live() {
                true => !reached,
                false => change.main == at,
            };
            reached = true;
            if stays {
                kept.push(change);
            } else {
                gone(change);
            }
        }
        let mut rebuilt: Option<Arc<Older>> = None;
        let Some((newest, older)) = kept.split_first() else { return false };
        for change in older.iter().rev() {
            rebuilt = Some(Older::new(*change, rebuilt));
        }
        *self = Item { newest: *newest, older: rebuilt };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(main: i64, created: i64, version: i64) -> Change {
        Change::new(Revision::new(main, 0), created, version, 0)
    }

    fn deletion(main: i64) -> Change {
        put(main, 0, 0)
    }

    fn item() -> Item {
        let mut item = Item::new(put(2, 2, 1));
        item.push(put(4, 2, 2));
        item.push(deletion(6));
        item.push(put(8, 8, 1));
        item
    }

    #[test]
    fn a_key_is_found_as_it_was() {
        let at = |n| item().at(n).map(|f| (f.modified.main, f.created, f.version));
        assert_eq!(at(1), None);
        assert_eq!(at(3), Some((2, 2, 1)));
        assert_eq!(at(5), Some((4, 2, 2)));
        assert_eq!(at(7), None);
        assert_eq!(at(9), Some((8, 8, 1)));
    }

    /// disk.md 5.2: the newest change at or below the revision is kept, unless it is a deletion
    /// below the revision. A deletion at exactly the revision is kept (3.5.16).
    #[test]
    fn compaction_keeps_what_can_be_asked_for() {
        for (revision, dropped, left) in [
            (3, vec![], true),
            (4, vec![2], true),
            (6, vec![4, 2], true),
            (7, vec![6, 4, 2], true),
            (8, vec![6, 4, 2], true),
        ] {
            let mut compacted = item();
            let mut gone = Vec::new();
            assert_eq!(compacted.compact(revision, &mut |c| gone.push(c.main)), left);
            assert_eq!(gone, dropped, "at {revision}");
            for at in revision..10 {
                assert_eq!(
                    compacted.at(at),
                    item().at(at),
                    "compacted at {revision}, read at {at}"
                );
            }
        }
        let mut dead = Item::new(put(2, 2, 1));
        dead.push(deletion(3));
        assert!(dead.clone().compact(3, &mut |_| {}), "a deletion at the revision stays");
        assert!(!dead.compact(4, &mut |_| {}), "below it nothing is left");
    }

    /// HashKV of etcd 3.5.16: a key that one transaction deletes and puts is not among those that a
    /// compaction at its revision would keep.
    #[test]
    fn a_key_deleted_and_put_in_one_transaction_is_not_hashed_as_kept() {
        let sub = |main, sub, version| {
            Change::new(Revision::new(main, sub), if version > 0 { main } else { 0 }, version, 0)
        };
        let mut item = Item::new(put(2, 2, 1));
        item.push(sub(5, 6, 0));
        item.push(sub(5, 21, 1));
        item.push(put(7, 5, 2));
        for compacted in [None, Some(5)] {
            let mut item = item.clone();
            let mut gone = Vec::new();
            if let Some(at) = compacted {
                assert!(item.compact(at, &mut |c| gone.push(c.main)));
                assert_eq!(gone, [2], "the deletion at the revision stays beside the put");
            } else {
                assert_eq!(item.revision_in_hash(4), Some(Revision::new(2, 0)));
            }
            assert_eq!(item.revision_in_hash(5), None);
            assert_eq!(item.revision_in_hash(6), Some(Revision::new(5, 21)));
            assert_eq!(item.revision_in_hash(7), Some(Revision::new(7, 0)));
        }
    }

    #[test]
    fn a_long_past_is_dropped_without_recursion() {
        let mut item = Item::new(put(1, 1, 1));
        (2..200_000).for_each(|n| item.push(put(n, 1, n)));
        drop(item);
    }
}
