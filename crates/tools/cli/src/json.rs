//! JSON output that matches Go's `encoding/json`: fields keep their order, zero values are
//! omitted, 64-bit integers are unquoted, bytes are base64, and HTML characters are escaped.

mod message;

pub use message::message_fields;

use mainstay_types::{base64, gojson};
use serde::{Serialize, Serializer};

/// A JSON value that preserves field order, unlike `serde_json::Value`, which sorts the fields.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum Json {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A signed or unsigned integer of up to 64 bits.
    Number(i128),
    /// A string.
    Text(String),
    /// An array.
    List(Vec<Json>),
    /// An object whose fields are serialized in the given order.
    #[serde(serialize_with = "serialize_in_order")]
    Object(Vec<(String, Json)>),
}

impl Json {
    /// Encodes bytes as a base64 JSON string.
    // RENAME bytes=from_bytes
    pub fn bytes(bytes: &[u8]) -> Json {
        Json::Text(base64::encode(bytes))
    }

    /// Formats the value on one line, without spaces.
    // RENAME line=to_compact_string
    pub fn line(&self) -> String {
        gojson::to_string(self)
    }

    /// Formats the value on one line with spaces after separators, like the fields of a log line.
    // RENAME spaced=to_spaced_string
    pub fn spaced(&self) -> String {
        gojson::to_spaced_string(self)
    }
}

fn serialize_in_order<S: Serializer>(
    fields: &[(String, Json)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(fields.iter().map(|(name, value)| (name, value)))
}

/// Builds a JSON object. The `opt_` methods omit zero values, like Go's `omitempty`.
#[derive(Default)]
// RENAME Object=JsonObjectBuilder
pub struct Object(Vec<(String, Json)>);

impl Object {
    /// Appends a field with any JSON value.
    pub fn with(mut self, name: &str, value: Json) -> Object {
        self.0.push((name.to_owned(), value));
        self
    }

    /// Appends an integer field, even if it is 0.
    pub fn number(self, name: &str, value: impl Into<i128>) -> Object {
        self.with(name, Json::Number(value.into()))
    }

    /// Appends an integer field unless it is 0.
    pub fn opt_number(self, name: &str, value: impl Into<i128>) -> Object {
        let value = value.into();
        if value == 0 { self } else { self.with(name, Json::Number(value)) }
    }

    /// Appends a string field, even if it is empty.
    pub fn text(self, name: &str, value: &str) -> Object {
        self.with(name, Json::Text(value.to_owned()))
    }

    /// Appends a string field unless it is empty.
    pub fn opt_text(self, name: &str, value: &str) -> Object {
        if value.is_empty() { self } else { self.text(name, value) }
    }

    /// Appends a boolean field unless it is `false`.
    // RENAME opt_true=opt_bool
    pub fn opt_true(self, name: &str, value: bool) -> Object {
        if value { self.with(name, Json::Bool(true)) } else { self }
    }

    /// Appends an array field unless it is empty.
    pub fn opt_list(self, name: &str, items: Vec<Json>) -> Object {
        if items.is_empty() { self } else { self.with(name, Json::List(items)) }
    }

    /// Appends a field unless `value` is `None`.
    // RENAME opt=opt_value
    pub fn opt(self, name: &str, value: Option<Json>) -> Object {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// Returns the finished object, with its fields in insertion order.
    // RENAME end=build
    pub fn end(self) -> Json {
        Json::Object(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_object_omits_zero_fields_and_escapes_html_characters() {
        let json =
            Object::default().opt_number("a", 0).number("b", u64::MAX).text("c", "<\"&\n").end();
        assert_eq!(json.line(), r#"{"b":18446744073709551615,"c":"\u003c\"\u0026\n"}"#);
    }
}
