//! Differences between two revisions of a value.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;
use similar::{ChangeTag, TextDiff};

use crate::escape::printable_text;
use crate::{Content, Object, masked};

/// Fields that change with every write.
const IGNORED: [&str; 2] = ["metadata.resourceVersion", "metadata.managedFields"];
/// Longest text of a value in a change, in characters.
const SHOWN_CHARS_MAX: usize = 60;
/// Longest path of a change, in bytes. Each change has a copy of all names above it.
const PATH_BYTES_MAX: usize = 300;
/// Changes between two revisions after which the comparison ends.
const CHANGES_MAX: usize = 1000;
/// Unchanged lines before and after changed ones.
const CONTEXT_LINES: usize = 3;
/// Time after which a comparison of lines gives a coarser result.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);

/// One changed field, as harmless text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Such as `status.conditions[Ready].reason`. Empty for a value without fields.
    pub path: String,
    /// Such as `"a" → "b"`, or only `changed` for a Secret.
    pub what: String,
}

/// What has happened to a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum LineKind {
    Same,
    Removed,
    Added,
    /// Stands for unchanged lines that are left out.
    Gap,
}

/// A line of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// What has happened to the line.
    pub kind: LineKind,
    /// Without the newline.
    pub text: String,
}

impl std::fmt::Display for Line {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let sign = match self.kind {
            LineKind::Same => "  ",
            LineKind::Removed => "- ",
            LineKind::Added => "+ ",
            LineKind::Gap => "  ...",
        };
        write!(f, "{sign}{}", self.text)
    }
}

impl Object {
    /// Returns the fields that differ from an `older` revision; at most a thousand.
    pub fn changes(&self, older: &Object) -> Vec<Change> {
        let is_masked = self.is_masked || older.is_masked;
        let mut changes = Vec::new();
        match (&older.content, &self.content) {
            (Content::Tree(_, old), Content::Tree(_, new)) if is_masked => {
                compare("", [Some(old), Some(new)], false, &mut changes);
                // Only a change that the masks show too may tell its values.
                let mut public = Vec::new();
                compare("", [Some(&masked(old)), Some(&masked(new))], false, &mut public);
                let public: BTreeMap<_, _> =
                    public.into_iter().map(|it| (it.path, it.what)).collect();
                for Change { path, what } in &mut changes {
                    *what = public.get(path).cloned().unwrap_or_else(|| "changed".to_owned());
                }
            }
            (Content::Tree(..), Content::Tree(..)) | (Content::Text(_), Content::Text(_))
                if !is_masked =>
            {
                compare("", [Some(&older.json()), Some(&self.json())], true, &mut changes);
            }
            (old, new) if old == new && self.encryption().is_none() => {}
            _ => changes.push(Change {
                path: String::new(),
                what: format!("changed ({})", self.describe()),
            }),
        }
        changes
    }

    /// Compares the lines of [`Object::text`] with those of an `older` revision.
    pub fn changed_lines(&self, older: &Object) -> Vec<Line> {
        let is_masked = self.is_masked || older.is_masked;
        let [old, new] = [older, self].map(|it| {
            let mut shown = Object { is_masked, ..it.clone() }.without_managed_fields();
            shown.remove("/metadata", &["resourceVersion"]);
            shown.text()
        });
        let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(&old, &new);
        let mut lines = Vec::new();
        for group in diff.grouped_ops(CONTEXT_LINES) {
            lines.extend(
                (!lines.is_empty()).then(|| Line { kind: LineKind::Gap, text: String::new() }),
            );
            lines.extend(group.iter().flat_map(|op| diff.iter_changes(op)).map(|change| {
                let kind = match change.tag() {
                    ChangeTag::Equal => LineKind::Same,
                    ChangeTag::Delete => LineKind::Removed,
                    ChangeTag::Insert => LineKind::Added,
                };
                Line { kind, text: change.value().trim_end_matches('\n').to_owned() }
            }));
        }
        lines
    }
}

/// Adds the changes below `path`. With `by_name`, items of lists are matched by their names.
fn compare(path: &str, pair: [Option<&Value>; 2], by_name: bool, changes: &mut Vec<Change>) {
    if changes.len() >= CHANGES_MAX || pair[0] == pair[1] || IGNORED.contains(&path) {
        return;
    }
    let children = match pair {
        [Some(Value::Object(old)), Some(Value::Object(new))] => {
            let dot = if path.is_empty() { "" } else { "." };
            [old, new]
                .map(|it| it.iter().map(|(name, value)| (format!("{dot}{name}"), value)).collect())
        }
        [Some(Value::Array(old)), Some(Value::Array(new))] => {
            [old, new].map(|it| items(it, by_name))
        }
        [old, new] => {
            let what = format!("{} → {}", short(old), short(new));
            return changes.push(Change { path: one_line(path), what });
        }
    };
    let [old, new]: &[BTreeMap<String, &Value>; 2] = &children;
    for step in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
        let room = PATH_BYTES_MAX.saturating_sub(path.len());
        let cut = if step.len() > room && !path.ends_with('…') { "…" } else { "" };
        compare(
            &format!("{path}{}{cut}", &step[..step.floor_char_boundary(room)]),
            [old, new].map(|it| it.get(step).copied()),
            by_name,
            changes,
        );
    }
}

/// Returns the items by `[NAME]` or `[TYPE]` if these are unique, and else by `[POSITION]`.
fn items(list: &[Value], by_name: bool) -> BTreeMap<String, &Value> {
    let name =
        |item: &Value| Some(format!("[{}]", item["name"].as_str().or(item["type"].as_str())?));
    let named: BTreeMap<_, _> = list.iter().filter_map(|item| Some((name(item)?, item))).collect();
    if by_name && named.len() == list.len() {
        return named;
    }
    list.iter().enumerate().map(|(at, item)| (format!("[{at}]"), item)).collect()
}

fn short(value: Option<&Value>) -> String {
    let text = value.map_or_else(|| "(none)".to_owned(), Value::to_string);
    let end = text.char_indices().nth(SHOWN_CHARS_MAX);
    one_line(&end.map_or_else(|| text.clone(), |(end, _)| format!("{}…", &text[..end])))
}

fn one_line(text: &str) -> String {
    printable_text(text).replace('\n', "\\n").replace('\t', "\\t")
}
