//! Index from keys to watchers.
//!
//! Watchers with exactly the same range form a group, so a lookup finds them at once, however many
//! they are.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use mainstay_types::{KeyRange, RangeEnd};

use crate::interval::Intervals;

/// Watchers of one range.
pub(crate) struct Group {
    range: KeyRange,
    /// The members in a deterministic, but arbitrary order.
    pub(crate) members: Vec<u32>,
    /// The events for the group, used only during one delivery.
    pub(crate) hits: Hits,
}

/// Positions of events as (batch, event), in order. Consecutive events take one entry, so that a
/// deletion of a million keys does not need a million entries in each group.
#[derive(Default)]
pub(crate) struct Hits(Vec<(u32, Range<u32>)>);

impl Hits {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn push(&mut self, batch: u32, event: u32) {
        match self.0.last_mut() {
            Some((last, events)) if *last == batch && events.end == event => events.end += 1,
            _ => self.0.push((batch, event..event + 1)),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u32, u32)> {
        self.0.iter().flat_map(|(batch, events)| events.clone().map(|event| (*batch, event)))
    }

    /// Removes all positions. Only the memory for a usual revision stays with the group.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
        self.0.shrink_to(4);
    }
}

/// Groups by key and by range.
#[derive(Default)]
pub(crate) struct WatcherIndex {
    keys: BTreeMap<Bytes, u32>,
    ranges: Intervals,
    groups: Vec<Group>,
    free: Vec<u32>,
}

impl WatcherIndex {
    /// Adds a member. Returns its group and its position in the group.
    pub(crate) fn add(&mut self, range: &KeyRange, member: u32) -> (u32, u32) {
        let known = match &range.end {
            RangeEnd::Single => self.keys.get(&range.start).copied(),
            RangeEnd::Before(end) => self.ranges.get(&range.start, &Some(end.clone())),
            RangeEnd::Unbounded => self.ranges.get(&range.start, &None),
        };
        let group = known.unwrap_or_else(|| self.new_group(range));
        let members = &mut self.groups[group as usize].members;
        members.push(member);
        (group, members.len() as u32 - 1)
    }

    /// Removes the member at a position. Returns the member that moved to this position.
    pub(crate) fn remove(&mut self, group: u32, position: u32) -> Option<u32> {
        let members = &mut self.groups[group as usize].members;
        members.swap_remove(position as usize);
        let moved = members.get(position as usize).copied();
        if members.is_empty() {
            self.drop_group(group);
        }
        moved
    }

    /// Calls `found` for each group whose range contains `key`.
    pub(crate) fn matching_groups(&mut self, key: &[u8], mut found: impl FnMut(u32, &mut Group)) {
        let groups = &mut self.groups;
        if let Some(&group) = self.keys.get(key) {
            found(group, &mut groups[group as usize]);
        }
        self.ranges.containing(key, &mut |group| found(group, &mut groups[group as usize]));
    }

    /// Returns a group by number.
    pub(crate) fn group(&mut self, group: u32) -> &mut Group {
        &mut self.groups[group as usize]
    }

    fn new_group(&mut self, range: &KeyRange) -> u32 {
        let new = Group { range: range.clone(), members: Vec::new(), hits: Hits::default() };
        let group = match self.free.pop() {
            Some(group) => {
                self.groups[group as usize] = new;
                group
            }
            None => {
                self.groups.push(new);
                u32::try_from(self.groups.len() - 1).expect("fewer groups than watchers")
            }
        };
        let start = range.start.clone();
        match &range.end {
            RangeEnd::Single => {
                self.keys.insert(start, group);
            }
            RangeEnd::Before(end) => self.ranges.insert(start, Some(end.clone()), group),
            RangeEnd::Unbounded => self.ranges.insert(start, None, group),
        }
        group
    }

    fn drop_group(&mut self, group: u32) {
        let entry = &mut self.groups[group as usize];
        // `hits` is kept, because a delivery to the group may be in progress.
        let range = std::mem::replace(&mut entry.range, KeyRange::single(Bytes::new()));
        match range.end {
            RangeEnd::Single => {
                self.keys.remove(&range.start);
            }
            RangeEnd::Before(end) => self.ranges.remove(&range.start, &Some(end)),
            RangeEnd::Unbounded => self.ranges.remove(&range.start, &None),
        }
        self.free.push(group);
    }
}

#[cfg(test)]
mod tests;
