//! What really happened in the store.

use std::collections::BTreeMap;

use mainstay_proto::mvccpb::Event;

/// The events and compactions of a store.
///
/// It may lack the events of some revisions. The checker then knows only that each of them, except
/// the first revision of the store, changed at least one key.
#[derive(Clone, Debug, Default)]
pub struct StoreHistory {
    /// The highest revision that the store may have reached.
    pub revision: i64,
    /// The highest revision at which the store may have been compacted.
    pub compact_revision: i64,
    events: BTreeMap<i64, Vec<Event>>,
}

impl StoreHistory {
    /// Creates the history of a store that is at `revision`.
    pub fn starting_at(revision: i64) -> StoreHistory {
        StoreHistory { revision, ..StoreHistory::default() }
    }

    /// Records all events of `revision`, in order and with their previous values.
    pub fn record_revision(&mut self, revision: i64, events: Vec<Event>) {
        self.revision = self.revision.max(revision);
        self.events.insert(revision, events);
    }

    /// Returns the events of `revision`, or `None` if they are unknown.
    pub fn events(&self, revision: i64) -> Option<&[Event]> {
        self.events.get(&revision).map(Vec::as_slice)
    }
}
