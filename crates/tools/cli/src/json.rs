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
    pub fn from_bytes(bytes: &[u8]) -> Json {
        Json::Text(base64::encode(bytes))
    }

    /// Formats the value on one line, without spaces.
    pub fn to_compact_string(&self) -> String {
        gojson::to_string(self)
    }

    /// Formats the value on one line with spaces after separators, like the fields of a log line.
    pub fn to_spaced_string(&self) -> String {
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
pub struct JsonObjectBuilder(Vec<(String, Json)>);

impl JsonObjectBuilder {
    /// Appends a field with any JSON value.
    pub fn with(mut self, name: &str, value: Json) -> JsonObjectBuilder {
        self.0.push((name.to_owned(), value));
        self
    }

    /// Appends an integer field, even if it is 0.
    pub fn number(self, name: &str, value: impl Into<i128>) -> JsonObjectBuilder {
        self.with(name, Json::Number(value.into()))
    }

    /// Appends an integer field unless it is 0.
    pub fn opt_number(self, name: &str, value: impl Into<i128>) -> JsonObjectBuilder {
        let value = value.into();
        if value == 0 { self } else { self.with(name, Json::Number(value)) }
    }

    /// Appends a string field, even if it is empty.
    pub fn text(self, name: &str, value: &str) -> JsonObjectBuilder {
        self.with(name, Json::Text(value.to_owned()))
    }

    /// Appends a string field unless it is empty.
    pub fn opt_text(self, name: &str, value: &str) -> JsonObjectBuilder {
        if value.is_empty() { self } else { self.text(name, value) }
    }

    /// Appends a boolean field unless it is `false`.
    pub fn opt_bool(self, name: &str, value: bool) -> JsonObjectBuilder {
        if value { self.with(name, Json::Bool(true)) } else { self }
    }

    /// Appends an array field unless it is empty.
    pub fn opt_list(self, name: &str, items: Vec<Json>) -> JsonObjectBuilder {
        if items.is_empty() { self } else { self.with(name, Json::List(items)) }
    }

    /// Appends a field unless `value` is `None`.
    pub fn opt_value(self, name: &str, value: Option<Json>) -> JsonObjectBuilder {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// Returns the finished object, with its fields in insertion order.
    pub fn build(self) -> Json {
        Json::Object(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_object_omits_zero_fields_and_escapes_html_characters() {
        let json = JsonObjectBuilder::default()
            .opt_number("a", 0)
            .number("b", u64::MAX)
            .text("c", "<\"&\n")
            .build();
        assert_eq!(
            json.to_compact_string(),
            r#"{"b":18446744073709551615,"c":"\u003c\"\u0026\n"}"#
        );
    }
}
