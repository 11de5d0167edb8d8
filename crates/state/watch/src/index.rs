//! Index from keys to watchers.
//!
//! Watchers with exactly the same range form a group, so the cost of a lookup does not depend on
//! how many of them there are.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use mainstay_types::{KeyRange, RangeEnd};

use crate::interval::IntervalTree;

/// All watchers that watch exactly the same range.
pub(crate) struct WatcherGroup {
    range: KeyRange,
    /// The watchers' slots in the hub, in a deterministic but arbitrary order.
    pub(crate) slots: Vec<u32>,
    /// The events that match the range. Only filled while events are being delivered.
    pub(crate) matching_events: EventPositions,
}

/// The location of a watcher in a [`WatcherIndex`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GroupPosition {
    /// The id of the watcher's group.
    pub(crate) group: u32,
    /// The watcher's index in [`WatcherGroup::slots`].
    pub(crate) position: u32,
}

/// The location of an event in a list of batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EventPosition {
    pub(crate) batch_index: u32,
    pub(crate) event_index: u32,
}

/// An ordered list of [`EventPosition`]s. Each entry holds a batch index and a range of consecutive
/// events, so that a deletion of a million keys does not need a million entries in each group.
#[derive(Default)]
pub(crate) struct EventPositions(Vec<(u32, Range<u32>)>);

impl EventPositions {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn push(&mut self, batch_index: u32, event_index: u32) {
        match self.0.last_mut() {
            Some((last_batch, events))
                if *last_batch == batch_index && events.end == event_index =>
            {
                events.end += 1
            }
            _ => self.0.push((batch_index, event_index..event_index + 1)),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = EventPosition> {
        self.0.iter().flat_map(|(batch_index, events)| {
            events
                .clone()
                .map(|event_index| EventPosition { batch_index: *batch_index, event_index })
        })
    }

    /// Removes all positions, keeping only enough capacity for a typical revision.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
        self.0.shrink_to(4);
    }
}

/// Finds the watcher groups whose key or range matches a key.
#[derive(Default)]
pub(crate) struct WatcherIndex {
    keys: BTreeMap<Bytes, u32>,
    ranges: IntervalTree,
    groups: Vec<WatcherGroup>,
    free_group_ids: Vec<u32>,
}

impl WatcherIndex {
    /// Adds the watcher in `slot`. Returns its group id and its position in the group.
    pub(crate) fn add(&mut self, range: &KeyRange, slot: u32) -> GroupPosition {
        let existing_group = match &range.end {
            RangeEnd::Single => self.keys.get(&range.start).copied(),
            RangeEnd::Before(end) => self.ranges.get(&range.start, &Some(end.clone())),
            RangeEnd::Unbounded => self.ranges.get(&range.start, &None),
        };
        let group_id = existing_group.unwrap_or_else(|| self.create_group(range));

        let slots = &mut self.groups[group_id as usize].slots;
        slots.push(slot);
        GroupPosition { group: group_id, position: slots.len() as u32 - 1 }
    }

    /// Removes the watcher at `position`. Returns the slot of the watcher moved into its place.
    pub(crate) fn remove(&mut self, group_id: u32, position: u32) -> Option<u32> {
        let slots = &mut self.groups[group_id as usize].slots;
        slots.swap_remove(position as usize);
        let moved_slot = slots.get(position as usize).copied();
        if slots.is_empty() {
            self.remove_group(group_id);
        }
        moved_slot
    }

    /// Calls `visit` for each group whose range contains `key`.
    pub(crate) fn for_each_matching_group(
        &mut self,
        key: &[u8],
        mut visit: impl FnMut(u32, &mut WatcherGroup),
    ) {
        let groups = &mut self.groups;
        if let Some(&group_id) = self.keys.get(key) {
            visit(group_id, &mut groups[group_id as usize]);
        }
        self.ranges.for_each_containing(key, &mut |group_id| {
            visit(group_id, &mut groups[group_id as usize])
        });
    }

    pub(crate) fn group_mut(&mut self, group_id: u32) -> &mut WatcherGroup {
        &mut self.groups[group_id as usize]
    }

    fn create_group(&mut self, range: &KeyRange) -> u32 {
        let new_group = WatcherGroup {
            range: range.clone(),
            slots: Vec::new(),
            matching_events: EventPositions::default(),
        };
        let group_id = match self.free_group_ids.pop() {
            Some(group_id) => {
                self.groups[group_id as usize] = new_group;
                group_id
            }
            None => {
                self.groups.push(new_group);
                u32::try_from(self.groups.len() - 1).expect("fewer groups than watchers")
            }
        };

        let start = range.start.clone();
        match &range.end {
            RangeEnd::Single => {
                self.keys.insert(start, group_id);
            }
            RangeEnd::Before(end) => self.ranges.insert(start, Some(end.clone()), group_id),
            RangeEnd::Unbounded => self.ranges.insert(start, None, group_id),
        }
        group_id
    }

    fn remove_group(&mut self, group_id: u32) {
        let group = &mut self.groups[group_id as usize];
        // `matching_events` is kept, because a delivery to the group may be in progress.
        let range = std::mem::replace(&mut group.range, KeyRange::single(Bytes::new()));
        match range.end {
            RangeEnd::Single => {
                self.keys.remove(&range.start);
            }
            RangeEnd::Before(end) => self.ranges.remove(&range.start, &Some(end)),
            RangeEnd::Unbounded => self.ranges.remove(&range.start, &None),
        }
        self.free_group_ids.push(group_id);
    }
}

#[cfg(test)]
mod tests;
