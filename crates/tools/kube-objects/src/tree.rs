//! A JSON tree that loses nothing. `serde_json::Value` rounds numbers, and drops repeated names.

use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde::ser::{Error as _, Serialize, Serializer};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::error::KubeDecodeError;
use crate::escape::escape_json_line;

/// Maximum nesting depth, the same as in `serde_json`.
const DEPTH_MAX: usize = 128;

/// A JSON value with its numbers as they are written, and its fields in their order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JsonTree {
    /// The text of a number, `true`, `false` or `null`, or of a string that is not valid Unicode.
    Literal(String),
    /// A string without its quotes and escapes.
    String(String),
    /// The items of an array.
    Array(Vec<JsonTree>),
    /// The fields of an object. A name may occur more than once.
    Object(Vec<(String, JsonTree)>),
}

impl JsonTree {
    pub(crate) fn parse(json: &[u8]) -> Result<JsonTree, KubeDecodeError> {
        let raw_value = serde_json::from_slice(json).map_err(|_| KubeDecodeError::Json)?;
        JsonTree::from_raw(raw_value, DEPTH_MAX)
    }

    fn from_raw(raw_value: &RawValue, remaining_depth: usize) -> Result<JsonTree, KubeDecodeError> {
        let text = raw_value.get();
        let parse_child = |child| {
            let child_depth = remaining_depth.checked_sub(1).ok_or(KubeDecodeError::TooDeep)?;
            JsonTree::from_raw(child, child_depth)
        };

        match text.chars().next() {
            Some('{') => {
                let fields = serde_json::Deserializer::from_str(text)
                    .deserialize_map(RawFieldsVisitor)
                    .map_err(|_| KubeDecodeError::Json)?;
                let fields =
                    fields.into_iter().map(|(name, child)| Ok((name, parse_child(child)?)));
                fields.collect::<Result<_, _>>().map(JsonTree::Object)
            }
            Some('[') => {
                let items: Vec<&RawValue> =
                    serde_json::from_str(text).map_err(|_| KubeDecodeError::Json)?;
                items.into_iter().map(parse_child).collect::<Result<_, _>>().map(JsonTree::Array)
            }
            Some('"') if let Ok(string) = serde_json::from_str(text) => {
                Ok(JsonTree::String(string))
            }
            _ => Ok(JsonTree::Literal(text.to_owned())),
        }
    }

    /// Returns a field of an object. As in Go, the last of several with that name counts.
    pub(crate) fn get(&self, name: &str) -> Option<&JsonTree> {
        let JsonTree::Object(fields) = self else { return None };
        fields.iter().rfind(|(field_name, _)| field_name == name).map(|(_, value)| value)
    }

    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut JsonTree> {
        let JsonTree::Object(fields) = self else { return None };
        fields.iter_mut().rfind(|(field_name, _)| field_name == name).map(|(_, value)| value)
    }

    /// Returns a field of an object if it is a string.
    pub(crate) fn get_str(&self, name: &str) -> Option<&str> {
        if let JsonTree::String(text) = self.get(name)? { Some(text) } else { None }
    }

    /// Replaces or appends a field. Returns whether this is an object.
    pub fn set(&mut self, name: &str, value: JsonTree) -> bool {
        if let Some(old_value) = self.get_mut(name) {
            *old_value = value;
            return true;
        }
        let JsonTree::Object(fields) = self else { return false };
        fields.push((name.to_owned(), value));
        true
    }

    /// Removes the fields of an object that have one of `names`.
    pub(crate) fn remove(&mut self, names: &[&str]) {
        if let JsonTree::Object(fields) = self {
            fields.retain(|(name, _)| !names.contains(&name.as_str()));
        }
    }

    /// Returns a copy of an object with each field converted, or `None` for any other value.
    pub(crate) fn map_fields(
        &self,
        convert: impl Fn(&str, &JsonTree) -> JsonTree,
    ) -> Option<JsonTree> {
        let JsonTree::Object(fields) = self else { return None };
        let fields = fields.iter().map(|(name, value)| (name.clone(), convert(name, value)));
        Some(JsonTree::Object(fields.collect()))
    }

    /// Sorts the fields of all objects by name.
    pub(crate) fn sort_fields(&mut self) {
        match self {
            JsonTree::Literal(_) | JsonTree::String(_) => {}
            JsonTree::Array(items) => {
                for item in items {
                    item.sort_fields();
                }
            }
            JsonTree::Object(fields) => {
                fields.sort_by(|(name, _), (other_name, _)| name.cmp(other_name));
                for (_, value) in fields {
                    value.sort_fields();
                }
            }
        }
    }

    /// Returns the nearest [`Value`], in which numbers may be rounded.
    pub(crate) fn to_rounded_value(&self) -> Value {
        match self {
            JsonTree::Literal(text) => serde_json::from_str(text).unwrap_or_default(),
            JsonTree::String(text) => text.as_str().into(),
            JsonTree::Array(items) => items.iter().map(JsonTree::to_rounded_value).collect(),
            JsonTree::Object(fields) => {
                fields.iter().map(|(name, value)| (name, value.to_rounded_value())).collect()
            }
        }
    }

    pub(crate) fn to_compact_json(&self) -> String {
        serde_json::to_string(self).expect("literals are valid JSON")
    }

    /// Formats the tree as one line of JSON, with characters that are unsafe to print escaped.
    pub fn to_printable_line(&self) -> String {
        escape_json_line(&self.to_compact_json())
    }

    /// Like [`JsonTree::to_printable_line`], but indented and with a final newline.
    pub(crate) fn to_printable_lines(&self) -> String {
        let json = serde_json::to_string_pretty(self).expect("literals are valid JSON");
        json.lines().map(|line| escape_json_line(line) + "\n").collect()
    }
}

impl From<Value> for JsonTree {
    fn from(value: Value) -> JsonTree {
        match value {
            Value::Null | Value::Bool(_) | Value::Number(_) => JsonTree::Literal(value.to_string()),
            Value::String(text) => JsonTree::String(text),
            Value::Array(items) => JsonTree::Array(items.into_iter().map(JsonTree::from).collect()),
            Value::Object(fields) => JsonTree::Object(
                fields.into_iter().map(|(name, value)| (name, value.into())).collect(),
            ),
        }
    }
}

/// Works only with `serde_json`, which writes a [`RawValue`] unchanged.
impl Serialize for JsonTree {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            JsonTree::Literal(text) => {
                let raw_value: &RawValue = serde_json::from_str(text).map_err(S::Error::custom)?;
                raw_value.serialize(serializer)
            }
            JsonTree::String(text) => serializer.serialize_str(text),
            JsonTree::Array(items) => serializer.collect_seq(items),
            JsonTree::Object(fields) => {
                serializer.collect_map(fields.iter().map(|(name, value)| (name, value)))
            }
        }
    }
}

/// Collects all fields of an object in their order, without parsing their values.
struct RawFieldsVisitor;

impl<'de> Visitor<'de> for RawFieldsVisitor {
    type Value = Vec<(String, &'de RawValue)>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect()
    }
}
