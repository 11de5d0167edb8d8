//! Converts changes of the v3 store to events of the v2 API, and filters them for each client.

use mainstay_proto::mvccpb;
use mvccpb::event::EventType;
use serde_json::Value;

use super::response::{Action, Event, Node};
use super::tree::{self, path_of};

/// Filter for the events of a waiting client.
#[derive(Clone, Debug)]
pub(super) struct EventFilter {
    pub(super) path: String,
    pub(super) recursive: bool,
}

impl EventFilter {
    /// Returns whether the client waits for this event.
    fn concerns(&self, event: &Event) -> bool {
        let Some(node) = &event.node else { return false };
        let below =
            |path: &str, of: &str| path.strip_prefix(of).is_some_and(|rest| rest.starts_with('/'));
        if node.path == self.path {
            return true;
        }
        let deletes = matches!(event.action, Action::Delete | Action::Expire);
        // Events of hidden nodes are sent only to clients that wait for exactly that path.
        self.recursive
            && below(&node.path, &self.path)
            && !node.path[self.path.len()..].contains("/_")
            || deletes && node.dir && below(&self.path, &node.path)
    }

    /// Returns the matching events of `changes`, which must be in the order of their revisions. All
    /// changes of one revision must be in the same call.
    pub(super) fn matching_events(&self, changes: &[mvccpb::Event]) -> Vec<Event> {
        let mut events = Vec::new();
        for group in changes.chunk_by(|a, b| revision(a) == revision(b)) {
            let primary = group.iter().find(|change| key(change) == tree::EVENT.as_bytes());
            match primary {
                Some(primary) => events.extend(made(primary, group)),
                None => events.extend(expired(group)),
            }
        }
        events.retain(|event| self.concerns(event));
        events
    }
}

fn revision(change: &mvccpb::Event) -> i64 {
    change.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn key(change: &mvccpb::Event) -> &[u8] {
    change.kv.as_ref().map_or(&[], |kv| &kv.key)
}

/// Returns the event of a change that was made through the v2 API.
fn made(primary: &mvccpb::Event, group: &[mvccpb::Event]) -> Option<Event> {
    let fields: Value = serde_json::from_slice(&primary.kv.as_ref()?.value).ok()?;
    let action = Action::from_name(fields["action"].as_str()?)?;
    let path = fields["key"].as_str()?;
    if fields["refresh"] == true {
        return None;
    }
    let change = group.iter().find(|change| path_of(key(change)) == Some(path))?;
    Some(event(action, path, change))
}

/// Returns the events of an expired lease. An expired directory has one event, without events for
/// its nodes.
fn expired(group: &[mvccpb::Event]) -> Vec<Event> {
    let mut gone: Vec<_> = group
        .iter()
        .filter(|change| change.r#type() == EventType::Delete)
        .filter_map(|change| Some((path_of(key(change))?, change)))
        .collect();
    gone.sort_by_key(|(path, _)| *path);
    let mut events: Vec<Event> = Vec::new();
    for (path, change) in gone {
        let is_in = |event: &Event| {
            let node = event.node.as_ref();
            node.is_some_and(|node| tree::above(path).any(|above| above == node.path))
        };
        if !events.iter().rev().any(is_in) {
            events.push(event(Action::Expire, path, change));
        }
    }
    events
}

fn event(action: Action, path: &str, change: &mvccpb::Event) -> Event {
    let prev = change.prev_kv.as_ref().and_then(tree::node);
    let put = change.kv.as_ref().filter(|_| change.r#type() == EventType::Put);
    let node = put.and_then(tree::node).unwrap_or_else(|| Node {
        path: path.to_owned(),
        dir: prev.as_ref().is_some_and(|prev| prev.dir),
        created: prev.as_ref().map_or(0, |prev| prev.created),
        modified: revision(change),
        ..Node::default()
    });
    Event { action, node: Some(node), prev }
}
