//! Converts changes of the v3 store to events of the v2 API, and filters them for each client.

use mainstay_proto::mvccpb;
use mvccpb::event::EventType;
use serde_json::Value;

use super::response::{EventAction, V2Event, V2Node};
use super::tree::{self, key_to_path};

/// Selects the events that a `wait=true` request is interested in.
#[derive(Clone, Debug)]
pub(super) struct EventFilter {
    pub(super) path: String,
    pub(super) recursive: bool,
}

impl EventFilter {
    fn matches(&self, event: &V2Event) -> bool {
        let Some(node) = &event.node else { return false };
        if node.path == self.path {
            return true;
        }

        // Events of hidden nodes are sent only to clients that wait for exactly that path.
        let is_visible_descendant =
            is_descendant(&node.path, &self.path) && !node.path[self.path.len()..].contains("/_");
        let is_deletion = matches!(event.action, EventAction::Delete | EventAction::Expire);
        let deletes_ancestor = is_deletion && node.is_dir && is_descendant(&self.path, &node.path);
        (self.recursive && is_visible_descendant) || deletes_ancestor
    }

    /// Converts v3 `changes` to v2 events and returns those that match. The changes must be sorted
    /// by revision, and a revision must not be split across calls.
    pub(super) fn matching_events(&self, changes: &[mvccpb::Event]) -> Vec<V2Event> {
        let mut events = Vec::new();
        for revision_changes in changes.chunk_by(|a, b| mod_revision(a) == mod_revision(b)) {
            let event_key_change = revision_changes
                .iter()
                .find(|change| changed_key(change) == tree::EVENT_KEY.as_bytes());
            match event_key_change {
                Some(event_key_change) => {
                    events.extend(build_write_event(event_key_change, revision_changes))
                }
                None => events.extend(build_expire_events(revision_changes)),
            }
        }

        events.retain(|event| self.matches(event));
        events
    }
}

fn is_descendant(path: &str, ancestor: &str) -> bool {
    path.strip_prefix(ancestor).is_some_and(|suffix| suffix.starts_with('/'))
}

fn mod_revision(change: &mvccpb::Event) -> i64 {
    change.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn changed_key(change: &mvccpb::Event) -> &[u8] {
    change.kv.as_ref().map_or(&[], |kv| &kv.key)
}

/// Returns the event for a write through the v2 API. A TTL refresh has no event.
fn build_write_event(
    event_key_change: &mvccpb::Event,
    revision_changes: &[mvccpb::Event],
) -> Option<V2Event> {
    let fields: Value = serde_json::from_slice(&event_key_change.kv.as_ref()?.value).ok()?;
    let action = EventAction::from_name(fields["action"].as_str()?)?;
    let path = fields["key"].as_str()?;
    if fields["refresh"] == true {
        return None;
    }

    let change =
        revision_changes.iter().find(|change| key_to_path(changed_key(change)) == Some(path))?;
    Some(build_event(action, path, change))
}

/// Returns the events for an expired lease. An expired directory yields a single event, which also
/// covers its descendants.
fn build_expire_events(revision_changes: &[mvccpb::Event]) -> Vec<V2Event> {
    let mut deletions: Vec<_> = revision_changes
        .iter()
        .filter(|change| change.r#type() == EventType::Delete)
        .filter_map(|change| Some((key_to_path(changed_key(change))?, change)))
        .collect();
    deletions.sort_by_key(|(path, _)| *path);

    let mut events: Vec<V2Event> = Vec::new();
    for (path, change) in deletions {
        let is_ancestor_event = |event: &V2Event| {
            let node = event.node.as_ref();
            node.is_some_and(|node| tree::ancestors(path).any(|ancestor| ancestor == node.path))
        };
        if !events.iter().rev().any(is_ancestor_event) {
            events.push(build_event(EventAction::Expire, path, change));
        }
    }
    events
}

fn build_event(action: EventAction, path: &str, change: &mvccpb::Event) -> V2Event {
    let prev_node = change.prev_kv.as_ref().and_then(tree::decode_node);
    let new_kv = change.kv.as_ref().filter(|_| change.r#type() == EventType::Put);
    let node = new_kv.and_then(tree::decode_node).unwrap_or_else(|| V2Node {
        path: path.to_owned(),
        is_dir: prev_node.as_ref().is_some_and(|prev_node| prev_node.is_dir),
        create_revision: prev_node.as_ref().map_or(0, |prev_node| prev_node.create_revision),
        mod_revision: mod_revision(change),
        ..V2Node::default()
    });
    V2Event { action, node: Some(node), prev_node }
}
