//! JSON as Go's encoding/json prints etcd's messages: ordered fields, zero fields omitted, 64-bit
//! numbers as numbers, bytes in base64, HTML characters escaped.

mod message;

pub use message::message_fields;

use mainstay_types::{base64, gojson};
use serde::{Serialize, Serializer};

/// A JSON value with its fields in order. `serde_json::Value` sorts them.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum Json {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A whole number of up to 64 bits.
    Number(i128),
    /// A string.
    Text(String),
    /// An array.
    List(Vec<Json>),
    /// An object, its fields in this order.
    #[serde(serialize_with = "in_order")]
    Object(Vec<(String, Json)>),
}

impl Json {
    /// Returns bytes as a base64 string.
    pub fn bytes(bytes: &[u8]) -> Json {
        Json::Text(base64::encode(bytes))
    }

    /// Formats the value on one line, without spaces.
    pub fn line(&self) -> String {
        gojson::to_string(self)
    }

    /// Formats the value as the fields of a log line.
    pub fn spaced(&self) -> String {
        gojson::to_spaced_string(self)
    }
}

fn in_order<S: Serializer>(fields: &[(String, Json)], to: S) -> Result<S::Ok, S::Error> {
    to.collect_map(fields.iter().map(|(name, value)| (name, value)))
}

/// Builder for an object. The `opt_` methods omit zero values, as `omitempty` does.
#[derive(Default)]
pub struct Object(Vec<(String, Json)>);

impl Object {
    /// Adds a field.
    pub fn with(mut self, name: &str, value: Json) -> Object {
        self.0.push((name.to_owned(), value));
        self
    }

    /// Adds a number.
    pub fn number(self, name: &str, value: impl Into<i128>) -> Object {
        let value = value.into();
        self.with(name, Json::Number(value))
    }

    /// Adds a number unless it is 0.
    pub fn opt_number(self, name: &str, value: impl Into<i128>) -> Object {
        let value = value.into();
        if value == 0 { self } else { self.with(name, Json::Number(value)) }
    }

    /// Adds a string.
    pub fn text(self, name: &str, value: &str) -> Object {
        self.with(name, Json::Text(value.to_owned()))
    }

    /// Adds a string unless it is empty.
    pub fn opt_text(self, name: &str, value: &str) -> Object {
        if value.is_empty() { self } else { self.text(name, value) }
    }

    /// Adds `true`, or nothing for `false`.
    pub fn opt_true(self, name: &str, value: bool) -> Object {
        if value { self.with(name, Json::Bool(true)) } else { self }
    }

    /// Adds a list unless it is empty.
    pub fn opt_list(self, name: &str, items: Vec<Json>) -> Object {
        if items.is_empty() { self } else { self.with(name, Json::List(items)) }
    }

    /// Adds a value if there is one.
    pub fn opt(self, name: &str, value: Option<Json>) -> Object {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// Returns the object.
    pub fn end(self) -> Json {
        Json::Object(self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_fields_are_left_out_and_signs_escaped() {
        let json =
            Object::default().opt_number("a", 0).number("b", u64::MAX).text("c", "<\"&\n").end();
        assert_eq!(json.line(), r#"{"b":18446744073709551615,"c":"\u003c\"\u0026\n"}"#);
    }
}
