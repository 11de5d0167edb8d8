//! Converts JSON to the bytes of a message.

use std::fmt;

use mainstay_proto::prost::encoding::{encode_varint, encoded_len_varint};
use mainstay_proto::reflect::{FieldDescriptor, Kind, MessageDescriptor};
use mainstay_types::base64;
use serde::Deserializer as _;
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor};
use serde_json::Number;

/// Reasons why a text could not be converted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The text is not JSON, or does not match the message.
    #[error("{0}")]
    Malformed(String),
    /// The message would exceed the maximum length.
    #[error("the message is longer than {max} bytes")]
    TooLong {
        /// Maximum length in bytes.
        max: usize,
    },
}

/// Converts `text` to a message of at most `max` bytes. Field names may be the original ones or in
/// camel case. Null means that a field is missing. A repeated field is an error, as are two fields
/// of one `oneof`. JSON may be nested up to 128 levels deep.
///
/// # Errors
/// The text is not a valid message.
pub fn read(descriptor: &MessageDescriptor, text: &[u8], max: usize) -> Result<Vec<u8>, ReadError> {
    let mut out = Out { bytes: Vec::new(), max };
    let mut json = serde_json::Deserializer::from_slice(text);
    let body = MessageVisitor { descriptor, out: &mut out };
    match json.deserialize_map(body).and_then(|()| json.end()) {
        Ok(()) => Ok(out.bytes),
        Err(_) if out.bytes.len() > max => Err(ReadError::TooLong { max }),
        Err(error) => Err(ReadError::Malformed(format!("proto: {error}"))),
    }
}

struct Out {
    bytes: Vec<u8>,
    max: usize,
}

impl Out {
    fn number(&mut self, field: &FieldDescriptor, value: u64) {
        encode_varint(u64::from(field.number()) << 3, &mut self.bytes);
        encode_varint(value, &mut self.bytes);
    }

    /// Begins a field with bytes. [`Out::end`] inserts the length.
    fn begin(&mut self, field: &FieldDescriptor) -> usize {
        encode_varint(u64::from(field.number()) << 3 | 2, &mut self.bytes);
        self.bytes.len()
    }

    fn end(&mut self, begun: usize) {
        let len = (self.bytes.len() - begun) as u64;
        let mut encoded = Vec::with_capacity(encoded_len_varint(len));
        encode_varint(len, &mut encoded);
        self.bytes.splice(begun..begun, encoded);
    }

    fn check<E: Error>(&self) -> Result<(), E> {
        if self.bytes.len() > self.max { Err(E::custom("too long")) } else { Ok(()) }
    }
}

/// Reads the fields of a message.
struct MessageVisitor<'a> {
    descriptor: &'a MessageDescriptor,
    out: &'a mut Out,
}

impl<'de> Visitor<'de> for MessageVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an object ({})", self.descriptor.full_name())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut seen = Vec::new();
        let mut oneofs = Vec::new();
        while let Some(found) = map.next_key_seed(FieldNameVisitor(self.descriptor))? {
            let Some(field) = &found else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let value = Value { field, out: self.out, position: ValuePosition::of(field) };
            if !map.next_value_seed(value)? {
                continue;
            }
            self.out.check()?;
            if seen.contains(&field.number()) {
                return Err(A::Error::custom(format_args!("duplicate field {:?}", field.name())));
            }
            let oneof = field.field_descriptor_proto().oneof_index;
            if oneof.is_some() && oneofs.contains(&oneof) {
                let text = format_args!("{:?}: another of its oneof is already set", field.name());
                return Err(A::Error::custom(text));
            }
            seen.push(field.number());
            oneofs.push(oneof);
        }
        Ok(())
    }
}

/// Finds a field by one of its names.
struct FieldNameVisitor<'a>(&'a MessageDescriptor);

impl<'de> DeserializeSeed<'de> for FieldNameVisitor<'_> {
    type Value = Option<FieldDescriptor>;

    fn deserialize<D: serde::Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_str(self)
    }
}

impl Visitor<'_> for FieldNameVisitor<'_> {
    type Value = Option<FieldDescriptor>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field's name")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self.0.get_field_by_name(name).or_else(|| self.0.get_field_by_json_name(name)))
    }
}

/// Position of a value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValuePosition {
    /// Value of a field that is not repeated.
    Single,
    /// List of a repeated field.
    List,
    /// Element of such a list.
    Element,
}

impl ValuePosition {
    fn of(field: &FieldDescriptor) -> ValuePosition {
        if field.is_list() { ValuePosition::List } else { ValuePosition::Single }
    }
}

/// Reads the value of a field. Returns whether the field is set. Null does not set a field, nor
/// does an unknown name of an enumeration.
struct Value<'a> {
    field: &'a FieldDescriptor,
    out: &'a mut Out,
    position: ValuePosition,
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = bool;

    fn deserialize<D: serde::Deserializer<'de>>(self, from: D) -> Result<bool, D::Error> {
        from.deserialize_any(self)
    }
}

impl Value<'_> {
    fn integer<E: Error>(self, value: i128, shown: Unexpected<'_>) -> Result<bool, E> {
        let range = match self.field.kind() {
            _ if self.position == ValuePosition::List => return Err(E::invalid_type(shown, &self)),
            Kind::Int32 | Kind::Enum(_) => i128::from(i32::MIN)..=i128::from(i32::MAX),
            Kind::Uint32 => 0..=i128::from(u32::MAX),
            Kind::Int64 => i128::from(i64::MIN)..=i128::from(i64::MAX),
            Kind::Uint64 => 0..=i128::from(u64::MAX),
            _ => return Err(E::invalid_type(shown, &self)),
        };
        if !range.contains(&value) {
            return Err(E::invalid_value(shown, &self));
        }
        // On the wire, negative numbers are sign-extended to 64 bits.
        self.out.number(self.field, value as u64);
        Ok(true)
    }

    fn float<E: Error>(self, value: f64) -> Result<bool, E> {
        let shown = Unexpected::Float(value);
        // Larger floats do not fit into any integer type.
        if value.fract() != 0.0 || value.abs() > u64::MAX as f64 {
            return Err(E::invalid_value(shown, &self));
        }
        self.integer(value as i128, shown)
    }

    /// Reads a number that is written as a string.
    fn quoted<E: Error>(self, text: &str) -> Result<bool, E> {
        let shown = Unexpected::Str(text);
        let number = if text.trim() == text { serde_json::from_str(text).ok() } else { None };
        let Some(number): Option<Number> = number else {
            return Err(E::invalid_value(shown, &self));
        };
        let integer = number.as_u64().map(i128::from).or(number.as_i64().map(i128::from));
        match (integer, number.as_f64()) {
            (Some(integer), _) => self.integer(integer, shown),
            (None, Some(float)) => self.float(float),
            (None, None) => Err(E::invalid_value(shown, &self)),
        }
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.field.kind() {
            Kind::Bool => "a bool",
            Kind::String => "a string",
            Kind::Bytes => "bytes in base64",
            Kind::Enum(_) => "a name or number",
            Kind::Message(_) => "an object",
            _ => "an integer in its range",
        };
        let list = if self.position == ValuePosition::List { "a list, each " } else { "" };
        write!(f, "{list}{kind} for field {:?}", self.field.name())
    }

    fn visit_unit<E: Error>(self) -> Result<bool, E> {
        match self.position {
            ValuePosition::Single | ValuePosition::List => Ok(false),
            ValuePosition::Element => Err(E::invalid_type(Unexpected::Unit, &self)),
        }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<bool, E> {
        match self.field.kind() {
            Kind::Bool if self.position != ValuePosition::List => {
                self.out.number(self.field, u64::from(value));
                Ok(true)
            }
            _ => Err(E::invalid_type(Unexpected::Bool(value), &self)),
        }
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<bool, E> {
        self.integer(value.into(), Unexpected::Unsigned(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<bool, E> {
        self.integer(value.into(), Unexpected::Signed(value))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<bool, E> {
        self.float(value)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<bool, E> {
        let shown = Unexpected::Str("…");
        match self.field.kind() {
            _ if self.position == ValuePosition::List => Err(E::invalid_type(shown, &self)),
            Kind::String => {
                let begun = self.out.begin(self.field);
                self.out.bytes.extend_from_slice(text.as_bytes());
                self.out.end(begun);
                Ok(true)
            }
            Kind::Bytes => {
                // `base64` and Ruby wrap long values. Line breaks must not count for the padding.
                let joined = text.contains('\n').then(|| text.replace(['\r', '\n'], ""));
                let text = joined.as_deref().unwrap_or(text);
                let begun = self.out.begin(self.field);
                if base64::decode_lenient(text, &mut self.out.bytes).is_none() {
                    return Err(E::invalid_value(shown, &self));
                }
                self.out.end(begun);
                Ok(true)
            }
            Kind::Enum(listed) => {
                let found = listed.get_value_by_name(text);
                found.map_or(Ok(false), |value| self.integer(value.number().into(), shown))
            }
            Kind::Int32 | Kind::Uint32 | Kind::Int64 | Kind::Uint64 => self.quoted(text),
            _ => Err(E::invalid_type(shown, &self)),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<bool, A::Error> {
        let Kind::Message(descriptor) = &self.field.kind() else {
            return Err(A::Error::invalid_type(Unexpected::Map, &self));
        };
        if self.position == ValuePosition::List {
            return Err(A::Error::invalid_type(Unexpected::Map, &self));
        }
        let begun = self.out.begin(self.field);
        MessageVisitor { descriptor, out: self.out }.visit_map(map)?;
        self.out.end(begun);
        Ok(true)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<bool, A::Error> {
        if self.position != ValuePosition::List {
            return Err(A::Error::invalid_type(Unexpected::Seq, &self));
        }
        let field = self.field;
        let out = self.out;
        while let Some(_there) =
            list.next_element_seed(Value { field, out, position: ValuePosition::Element })?
        {
            out.check()?;
        }
        Ok(true)
    }
}
