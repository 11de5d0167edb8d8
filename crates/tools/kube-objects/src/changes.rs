//! Differences between two revisions of a value.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use similar::{ChangeTag, TextDiff};

use crate::escape::printable_text;
use crate::{DecodedValue, JsonTree, ValueContent, as_text, mask_secret};

/// The fields of a Kubernetes object's metadata that change with every write.
const IGNORED_METADATA: [&str; 2] = ["resourceVersion", "managedFields"];
/// Maximum number of characters shown for a value in a change.
const VALUE_CHARS_MAX: usize = 60;
/// Maximum length of a change's path. This bounds memory, as every change stores its full path.
const PATH_BYTES_MAX: usize = 300;
/// Maximum number of changes reported between two revisions.
pub const CHANGES_MAX: usize = 1000;
/// Number of unchanged lines shown before and after each group of changes.
const CONTEXT_LINES: usize = 3;
/// Time after which the line diff falls back to a coarser result.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);

/// A field that differs between two revisions. Both strings are escaped for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldChange {
    /// The field's path, such as `status.conditions[Ready].reason`. Empty for unstructured values.
    pub path: String,
    /// The old and new value, such as `"a" → "b"`, or just `changed` if they are masked.
    pub description: String,
}

/// The role of a line in a diff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiffLineKind {
    /// A context line that is present in both revisions.
    Unchanged,
    /// A line that only the older revision has.
    Removed,
    /// A line that only the newer revision has.
    Added,
    /// A marker for omitted unchanged lines.
    Gap,
}

/// One line of a diff between two revisions. `Display` adds the `+` or `-` prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiffLine {
    /// Whether the line was added, removed or unchanged.
    pub kind: DiffLineKind,
    /// The content of the line, without the trailing newline.
    pub text: String,
}

impl std::fmt::Display for DiffLine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let sign = match self.kind {
            DiffLineKind::Unchanged => "  ",
            DiffLineKind::Removed => "- ",
            DiffLineKind::Added => "+ ",
            DiffLineKind::Gap => "  ...",
        };
        write!(f, "{sign}{}", self.text)
    }
}

impl DecodedValue {
    /// Returns up to [`CHANGES_MAX`] fields that differ from `older_object`. The result is empty
    /// only if both are stored as the same bytes.
    pub fn changes(&self, older_object: &DecodedValue) -> Vec<FieldChange> {
        if self.stored_bytes == older_object.stored_bytes {
            return Vec::new();
        }

        let describe = |path: &str, description: &str| {
            vec![FieldChange { path: path.to_owned(), description: description.to_owned() }]
        };
        let [old, new] = self.compared_pair(older_object);
        let changes = match (&old.content, &new.content) {
            (ValueContent::Structured(_, old_tree), ValueContent::Structured(_, new_tree)) => {
                if new.is_masked {
                    list_masked_changes(old_tree, new_tree)
                } else {
                    list_unmasked_changes(old_tree, new_tree)
                }
            }
            (ValueContent::Text(_), ValueContent::Text(_)) if !new.is_masked => {
                list_changes(&old.to_tree(), &new.to_tree(), false)
            }
            _ => describe("", &format!("changed ({})", self.describe())),
        };

        if !changes.is_empty() {
            changes
        } else if self.managed_fields() != older_object.managed_fields() {
            describe("metadata.managedFields", "changed")
        } else if self.stored_resource_version() != older_object.stored_resource_version() {
            describe("metadata.resourceVersion", "changed")
        } else {
            describe("", "changed only in its encoding")
        }
    }

    /// Returns the `resourceVersion` that is part of the stored bytes, as in an exported manifest.
    fn stored_resource_version(&self) -> Option<String> {
        let object = DecodedValue::decode(b"", &self.stored_bytes, 0);
        Some(object.kubernetes_tree()?.get("metadata")?.get_str("resourceVersion")?.to_owned())
    }

    /// Returns `older_object` and this object without the fields that change with every write. If
    /// one is masked, both are.
    fn compared_pair(&self, older_object: &DecodedValue) -> [DecodedValue; 2] {
        let is_masked = self.is_masked || older_object.is_masked;
        [older_object, self].map(|object| {
            let mut object = DecodedValue { is_masked, ..object.clone() };
            object.remove_metadata(&IGNORED_METADATA);
            object
        })
    }

    /// Like [`DecodedValue::to_text`], without the fields that change with every write.
    pub fn into_compared_text(mut self) -> String {
        self.remove_metadata(&IGNORED_METADATA);
        self.to_text()
    }

    /// Returns a line diff from `older_object` to this object.
    pub fn changed_lines(&self, older_object: &DecodedValue) -> Vec<DiffLine> {
        let [old, new] = self.compared_pair(older_object);
        let format_both = |format: fn(&DecodedValue) -> Option<String>| {
            Some(diff_lines(&format(&old)?, &format(&new)?))
        };
        // Unlike `to_text`, this tells a control character from its escape.
        let stored_text = |object: &DecodedValue| Some(as_text(object.stored_bytes()?)?.to_owned());

        format_both(DecodedValue::to_yaml)
            .or_else(|| format_both(DecodedValue::to_pretty_json).filter(|lines| !lines.is_empty()))
            .or_else(|| format_both(stored_text))
            .unwrap_or_else(|| diff_lines(&old.to_text(), &new.to_text()))
    }
}

/// Compares two texts, and escapes the lines of the result.
fn diff_lines(old_text: &str, new_text: &str) -> Vec<DiffLine> {
    // If only one text ends with a newline, an empty last line shows the difference.
    let trimmed_texts = old_text.strip_suffix('\n').zip(new_text.strip_suffix('\n'));
    let (old_text, new_text) = trimmed_texts.unwrap_or((old_text, new_text));
    let [old_lines, new_lines] = [old_text, new_text].map(|text| Vec::from_iter(text.split('\n')));
    let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_slices(&old_lines, &new_lines);

    let mut lines = Vec::new();
    for group in diff.grouped_ops(CONTEXT_LINES) {
        if !lines.is_empty() {
            lines.push(DiffLine { kind: DiffLineKind::Gap, text: String::new() });
        }
        for change in group.iter().flat_map(|op| diff.iter_changes(op)) {
            let kind = match change.tag() {
                ChangeTag::Equal => DiffLineKind::Unchanged,
                ChangeTag::Delete => DiffLineKind::Removed,
                ChangeTag::Insert => DiffLineKind::Added,
            };
            lines.push(DiffLine { kind, text: printable_text(change.value()) });
        }
    }
    lines
}

fn list_unmasked_changes(old_tree: &JsonTree, new_tree: &JsonTree) -> Vec<FieldChange> {
    let changes = list_changes(old_tree, new_tree, true);
    // The order of named items can matter, as that of init containers does.
    if changes.is_empty() { list_changes(old_tree, new_tree, false) } else { changes }
}

/// Matches array items by position, because their names may be secret.
fn list_masked_changes(old_tree: &JsonTree, new_tree: &JsonTree) -> Vec<FieldChange> {
    // Take the descriptions from the masked trees, so that no hidden value leaks.
    let masked_changes = list_changes(&mask_secret(old_tree), &mask_secret(new_tree), false);
    let safe_descriptions: BTreeMap<_, _> =
        masked_changes.into_iter().map(|change| (change.path, change.description)).collect();

    let mut changes = list_changes(old_tree, new_tree, false);
    for change in &mut changes {
        change.description =
            safe_descriptions.get(&change.path).cloned().unwrap_or_else(|| "changed".to_owned());
    }
    changes
}

fn list_changes(old: &JsonTree, new: &JsonTree, matches_by_name: bool) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    collect_changes("", Some(old), Some(new), matches_by_name, &mut changes);
    changes
}

/// Appends the changes at or below `path`. If `matches_by_name` is set, array items are paired
/// by name instead of by position where possible.
fn collect_changes(
    path: &str,
    old_value: Option<&JsonTree>,
    new_value: Option<&JsonTree>,
    matches_by_name: bool,
    changes: &mut Vec<FieldChange>,
) {
    if changes.len() >= CHANGES_MAX || old_value == new_value {
        return;
    }

    let [old_children, new_children]: [BTreeMap<String, &JsonTree>; 2] =
        match (old_value, new_value) {
            (Some(JsonTree::Object(old_fields)), Some(JsonTree::Object(new_fields))) => {
                let separator = if path.is_empty() { "" } else { "." };
                [old_fields, new_fields].map(|fields| {
                    fields
                        .iter()
                        .map(|(name, value)| (format!("{separator}{name}"), value))
                        .collect()
                })
            }
            (Some(JsonTree::Array(old_items)), Some(JsonTree::Array(new_items))) => {
                [old_items, new_items].map(|items| index_array_items(items, matches_by_name))
            }
            _ => {
                let description = describe_change(old_value, new_value);
                changes.push(FieldChange { path: escape_to_one_line(path), description });
                return;
            }
        };

    let remaining_bytes = PATH_BYTES_MAX.saturating_sub(path.len());
    for segment in old_children.keys().chain(new_children.keys()).collect::<BTreeSet<_>>() {
        let truncated_segment = &segment[..segment.floor_char_boundary(remaining_bytes)];
        let ellipsis =
            if segment.len() > remaining_bytes && !path.ends_with('…') { "…" } else { "" };
        collect_changes(
            &format!("{path}{truncated_segment}{ellipsis}"),
            old_children.get(segment).copied(),
            new_children.get(segment).copied(),
            matches_by_name,
            changes,
        );
    }
}

/// Maps each array item to a path segment. The segment is the item's `name` or `type` field if
/// `matches_by_name` is set and those fields are unique, and otherwise the item's index.
fn index_array_items(list: &[JsonTree], matches_by_name: bool) -> BTreeMap<String, &JsonTree> {
    let format_name =
        |item: &JsonTree| Some(format!("[{}]", item.get_str("name").or(item.get_str("type"))?));
    let items_by_name: BTreeMap<_, _> =
        list.iter().filter_map(|item| Some((format_name(item)?, item))).collect();
    if matches_by_name && items_by_name.len() == list.len() {
        return items_by_name;
    }
    list.iter().enumerate().map(|(index, item)| (format!("[{index}]"), item)).collect()
}

/// Formats both values. Long ones are cut so that their first difference is visible.
fn describe_change(old_value: Option<&JsonTree>, new_value: Option<&JsonTree>) -> String {
    let [old_text, new_text] = [old_value, new_value]
        .map(|value| value.map_or_else(|| "(none)".to_owned(), JsonTree::to_compact_json));
    let equal_chars = old_text.chars().zip(new_text.chars()).take_while(|(a, b)| a == b).count();
    let skipped_chars =
        if equal_chars < VALUE_CHARS_MAX { 0 } else { equal_chars - VALUE_CHARS_MAX / 2 };

    let format_excerpt = |text: &str| {
        let mut chars = text.chars().skip(skipped_chars);
        let excerpt: String = chars.by_ref().take(VALUE_CHARS_MAX).collect();
        let opening = if skipped_chars > 0 { "…" } else { "" };
        let closing = if chars.next().is_some() { "…" } else { "" };
        escape_to_one_line(&format!("{opening}{excerpt}{closing}"))
    };
    format!("{} → {}", format_excerpt(&old_text), format_excerpt(&new_text))
}

fn escape_to_one_line(text: &str) -> String {
    printable_text(text).replace('\n', "\\n").replace('\t', "\\t")
}
