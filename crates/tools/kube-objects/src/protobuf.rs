//! Converts protobuf-encoded Kubernetes objects to the JSON that the API server would return.
//!
//! The schema is in `messages.txt`, which `write_messages.go` generates. It has one line per
//! message, followed by a `NUMBER NAME TYPE [omit]` line per field. A field named `=` is inlined
//! into its parent. `omit` drops zero values from the JSON; Kubernetes always stores them.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use mainstay_types::{base64, format_duration};
use prost::encoding::{self, DecodeContext, WireType, decode_key, decode_varint};
use serde_json::Value;

use crate::error::KubeDecodeError::{self, Protobuf};
use crate::tree::JsonTree;

/// Maximum nesting depth of messages. A Pod has about ten levels.
const DEPTH_MAX: usize = 64;
/// The message type used for unknown kinds. It can decode any kind, as field 1 is always metadata.
const FALLBACK_MESSAGE: &str = "meta.k8s.io/v1.PartialObjectMetadata";

struct FieldSchema {
    name: &'static str,
    /// A scalar or message name, prefixed with `[]` for a list or `{}` for a map.
    type_name: &'static str,
    omits_zero: bool,
}

static MESSAGE_SCHEMAS: LazyLock<BTreeMap<&str, BTreeMap<u32, FieldSchema>>> =
    LazyLock::new(|| {
        let mut messages = BTreeMap::<_, BTreeMap<_, _>>::new();
        let mut message_name = "";
        for line in include_str!("../messages.txt").lines() {
            let columns: Vec<&str> = line.split(' ').collect();
            if let ["", number, name, type_name, ref options @ ..] = columns[..] {
                let field = FieldSchema { name, type_name, omits_zero: !options.is_empty() };
                let number = number.parse().expect("messages.txt has valid field numbers");
                messages.entry(message_name).or_default().insert(number, field);
            } else {
                message_name = line;
            }
        }
        messages
    });

/// The value of a field on the wire.
#[derive(Clone, Copy, PartialEq)]
enum WireValue<'a> {
    Number(i64),
    Bytes(&'a [u8]),
}

impl<'a> WireValue<'a> {
    fn as_number(self) -> Result<i64, KubeDecodeError> {
        if let WireValue::Number(number) = self { Ok(number) } else { Err(Protobuf) }
    }

    fn as_bytes(self) -> Result<&'a [u8], KubeDecodeError> {
        if let WireValue::Bytes(bytes) = self { Ok(bytes) } else { Err(Protobuf) }
    }

    fn to_text(self) -> Result<String, KubeDecodeError> {
        Ok(String::from_utf8_lossy(self.as_bytes()?).into_owned())
    }

    /// Returns the fields of a message with their numbers.
    fn parse_fields(self) -> Result<Vec<(u32, WireValue<'a>)>, KubeDecodeError> {
        let mut remaining_bytes = self.as_bytes()?;
        let mut fields = Vec::new();
        while !remaining_bytes.is_empty() {
            let (number, wire_type) = decode_key(&mut remaining_bytes).map_err(|_| Protobuf)?;
            let mut read_varint = || decode_varint(&mut remaining_bytes).map_err(|_| Protobuf);
            let length = match wire_type {
                WireType::Varint => {
                    fields.push((number, WireValue::Number(read_varint()?.cast_signed())));
                    continue;
                }
                WireType::LengthDelimited => {
                    usize::try_from(read_varint()?).map_err(|_| Protobuf)?
                }
                WireType::SixtyFourBit => 8,
                WireType::ThirtyTwoBit => 4,
                WireType::StartGroup | WireType::EndGroup => return Err(Protobuf),
            };
            fields.push((
                number,
                WireValue::Bytes(remaining_bytes.split_off(..length).ok_or(Protobuf)?),
            ));
        }
        Ok(fields)
    }

    /// Returns fields 1 to `N` of a message. If a field occurs twice, the last value wins.
    fn leading_fields<const N: usize>(self) -> Result<[Option<WireValue<'a>>; N], KubeDecodeError> {
        let fields = self.parse_fields()?;
        let find_field =
            |index: usize| fields.iter().rfind(|(number, _)| *number as usize == index + 1);
        Ok(std::array::from_fn(|index| find_field(index).map(|(_, value)| *value)))
    }
}

/// A `runtime.Unknown` envelope, which holds an object's type and its encoded fields.
struct Envelope<'a> {
    version: String,
    kind: String,
    object: EncodedMessage<'a>,
}

impl Envelope<'_> {
    fn parse(envelope: &[u8]) -> Result<Envelope<'_>, KubeDecodeError> {
        let [Some(type_meta), Some(bytes)] = WireValue::Bytes(envelope).leading_fields()? else {
            return Err(Protobuf);
        };
        let [Some(version), Some(kind)] = type_meta.leading_fields()? else { return Err(Protobuf) };
        let version = version.to_text()?;
        let kind = kind.to_text()?;

        let known_type = MESSAGE_SCHEMAS.get_key_value(&*format!("{version}.{kind}"));
        let type_name = known_type.map_or(FALLBACK_MESSAGE, |(name, _)| name);
        Ok(Envelope { version, kind, object: EncodedMessage { type_name, bytes } })
    }
}

/// A message that has not been decoded. Its methods return `None` if a part that they need is
/// damaged, or is not in the schema.
#[derive(Clone, Copy)]
pub(crate) struct EncodedMessage<'a> {
    type_name: &'static str,
    bytes: WireValue<'a>,
}

impl<'a> EncodedMessage<'a> {
    /// Returns the object in an envelope.
    pub(crate) fn unwrap_envelope(envelope: &'a [u8]) -> Option<EncodedMessage<'a>> {
        Some(Envelope::parse(envelope).ok()?.object)
    }

    /// Returns the message in a field. It is empty if the field is not set.
    pub(crate) fn child(&self, name: &str) -> Option<EncodedMessage<'a>> {
        let (number, field) = find_field(self.type_name, name)?;
        let fields = self.bytes.parse_fields().ok()?;
        let child = fields.into_iter().rfind(|(other_number, _)| *other_number == number);
        let bytes = child.map_or(WireValue::Bytes(b""), |(_, bytes)| bytes);
        Some(EncodedMessage { type_name: field.type_name, bytes })
    }

    /// Decodes the field at a path of names that are separated by dots.
    pub(crate) fn decode_field(&self, path: &str) -> Option<Value> {
        if let Some((name, inner_path)) = path.split_once('.') {
            return self.child(name)?.decode_field(inner_path);
        }

        let (number, _) = find_field(self.type_name, path)?;
        let mut fields = self.bytes.parse_fields().ok()?;
        fields.retain(|(other_number, _)| *other_number == number);
        let object = decode_fields(self.type_name, fields, DEPTH_MAX).ok()?;
        Some(object.get(path).map(JsonTree::to_rounded_value).unwrap_or_default())
    }

    /// Returns whether the messages are encoded alike, apart from the named fields.
    pub(crate) fn equals_except(&self, other: &EncodedMessage<'_>, names: &[&str]) -> Option<bool> {
        let schema = MESSAGE_SCHEMAS.get(self.type_name)?;
        let is_compared = |(number, _): &&(u32, WireValue<'_>)| {
            schema.get(number).is_none_or(|field| !names.contains(&field.name))
        };
        let fields = self.bytes.parse_fields().ok()?;
        let other_fields = other.bytes.parse_fields().ok()?;
        let are_equal =
            fields.iter().filter(is_compared).eq(other_fields.iter().filter(is_compared));
        Some(are_equal && self.type_name == other.type_name)
    }
}

fn find_field(type_name: &str, name: &str) -> Option<(u32, &'static FieldSchema)> {
    let mut fields = MESSAGE_SCHEMAS.get(type_name)?.iter();
    fields.find(|(_, field)| field.name == name).map(|(number, field)| (*number, field))
}

/// Decodes the object in an envelope.
pub(crate) fn decode(envelope: &[u8]) -> Result<JsonTree, KubeDecodeError> {
    let Envelope { version, kind, object } = Envelope::parse(envelope)?;
    let mut tree = decode_message(object.type_name, object.bytes, DEPTH_MAX)?;
    let is_object = tree.set("apiVersion", JsonTree::String(version))
        && tree.set("kind", JsonTree::String(kind));
    if is_object { Ok(tree) } else { Err(Protobuf) }
}

/// Returns a copy of `envelope` in which the object's field at `path` is set to `value`.
pub(crate) fn with_field(envelope: &[u8], path: &[&str], value: &Value) -> Option<Vec<u8>> {
    let object = decode(envelope).ok()?;
    let mut type_name = &*format!("{}.{}", object.get_str("apiVersion")?, object.get_str("kind")?);

    // The object is the second field of the envelope.
    let mut field_numbers = vec![2];
    for name in path {
        let (number, field) = find_field(type_name, name)?;
        field_numbers.push(number);
        type_name = field.type_name;
    }
    replace_field(envelope, &field_numbers, value)
}

/// Copies a message, and replaces the field at a path of field numbers.
fn replace_field(message: &[u8], path: &[u32], value: &Value) -> Option<Vec<u8>> {
    let (&target_number, inner_path) = path.split_first()?;
    let mut encoded_field = Vec::new();
    match (inner_path, value) {
        ([], Value::String(text)) => {
            encoding::string::encode(target_number, text, &mut encoded_field)
        }
        ([], Value::Bool(flag)) => encoding::bool::encode(target_number, flag, &mut encoded_field),
        ([], _) => return None,
        _ => {
            let fields = WireValue::Bytes(message).parse_fields().ok()?;
            let (_, old_child) = fields.iter().rfind(|(number, _)| *number == target_number)?;
            let new_child = replace_field(old_child.as_bytes().ok()?, inner_path, value)?;
            encoding::bytes::encode(target_number, &new_child, &mut encoded_field);
        }
    }

    let mut output = Vec::new();
    let mut remaining_bytes = message;
    while !remaining_bytes.is_empty() {
        let field_start = remaining_bytes;
        let (number, wire_type) = decode_key(&mut remaining_bytes).ok()?;
        encoding::skip_field(wire_type, number, &mut remaining_bytes, DecodeContext::default())
            .ok()?;
        if number == target_number {
            output.append(&mut encoded_field);
        } else {
            output.extend(&field_start[..field_start.len() - remaining_bytes.len()]);
        }
    }

    // Add the field if the message lacked it. Otherwise `append` has already emptied the buffer.
    output.append(&mut encoded_field);
    Some(output)
}

fn decode_message(
    name: &str,
    wire_value: WireValue<'_>,
    remaining_depth: usize,
) -> Result<JsonTree, KubeDecodeError> {
    decode_fields(name, wire_value.parse_fields()?, remaining_depth)
}

fn decode_fields(
    name: &str,
    fields: Vec<(u32, WireValue<'_>)>,
    remaining_depth: usize,
) -> Result<JsonTree, KubeDecodeError> {
    let remaining_depth = remaining_depth.checked_sub(1).ok_or(KubeDecodeError::TooDeep)?;
    let schema = MESSAGE_SCHEMAS.get(name);

    let mut object = BTreeMap::new();
    for (number, wire_value) in fields {
        let Some(field) = schema.and_then(|schema| schema.get(&number)) else {
            // An unknown field is shown as a list under the name `#NUMBER`.
            let type_name = match wire_value {
                WireValue::Number(_) => "int",
                WireValue::Bytes(_) => "bytes",
            };
            let item = decode_value(type_name, wire_value, remaining_depth)?;
            push_to_array(&mut object, format!("#{number}"), item);
            continue;
        };

        let name = field.name.to_owned();
        if let Some(item_type) = field.type_name.strip_prefix("[]") {
            push_to_array(&mut object, name, decode_value(item_type, wire_value, remaining_depth)?);
        } else if let Some(item_type) = field.type_name.strip_prefix("{}") {
            let [key, encoded_item] =
                wire_value.leading_fields()?.map(|part| part.unwrap_or(WireValue::Bytes(b"")));
            let item = decode_value(item_type, encoded_item, remaining_depth)?;
            let map = object.entry(name).or_insert(JsonTree::Object(Vec::new()));
            if let JsonTree::Object(entries) = map {
                entries.push((key.to_text()?, item));
            }
        } else {
            match decode_value(field.type_name, wire_value, remaining_depth)? {
                JsonTree::Object(inlined_fields) if name == "=" => object.extend(inlined_fields),
                JsonTree::Literal(text) if text == "null" => {}
                value if field.omits_zero && is_zero(&value) => {}
                value => {
                    object.insert(name, value);
                }
            }
        }
    }

    // A message that only wraps an inlined list becomes a JSON array.
    let is_list = schema
        .and_then(|schema| schema.get(&1))
        .is_some_and(|field| field.name == "=" && field.type_name.starts_with("[]"));
    if is_list {
        return Ok(object.remove("=").unwrap_or(JsonTree::Array(Vec::new())));
    }
    Ok(JsonTree::Object(object.into_iter().collect()))
}

fn push_to_array(object: &mut BTreeMap<String, JsonTree>, name: String, item: JsonTree) {
    if let JsonTree::Array(items) = object.entry(name).or_insert(JsonTree::Array(Vec::new())) {
        items.push(item);
    }
}

fn is_zero(value: &JsonTree) -> bool {
    match value {
        JsonTree::Literal(text) => text == "0" || text == "false",
        JsonTree::String(text) => text.is_empty(),
        JsonTree::Object(fields) => fields.is_empty(),
        JsonTree::Array(_) => false,
    }
}

fn decode_value(
    type_name: &str,
    wire_value: WireValue<'_>,
    remaining_depth: usize,
) -> Result<JsonTree, KubeDecodeError> {
    let number_or_zero = |field: Option<WireValue<'_>>| field.map_or(Ok(0), WireValue::as_number);
    let text_or_empty =
        |field: Option<WireValue<'_>>| field.map_or(Ok(String::new()), WireValue::to_text);

    Ok(match type_name {
        "string" => JsonTree::String(wire_value.to_text()?),
        "bytes" => JsonTree::String(base64::encode(wire_value.as_bytes()?)),
        "int" => JsonTree::Literal(wire_value.as_number()?.to_string()),
        "bool" => Value::Bool(wire_value.as_number()? != 0).into(),
        "quantity" => JsonTree::String(text_or_empty(wire_value.leading_fields::<1>()?[0])?),
        "intorstring" => match wire_value.leading_fields()? {
            [Some(WireValue::Number(1)), _, string] => JsonTree::String(text_or_empty(string)?),
            [_, int, _] => JsonTree::Literal(number_or_zero(int)?.to_string()),
        },
        "json" => match wire_value.leading_fields()? {
            [Some(raw_json)] => JsonTree::parse(raw_json.as_bytes()?)
                .or_else(|_| decode_value("bytes", raw_json, remaining_depth))?,
            [None] => Value::Null.into(),
        },
        "duration" => {
            let nanos = number_or_zero(wire_value.leading_fields::<1>()?[0])?;
            let magnitude = format_duration(Duration::from_nanos(nanos.unsigned_abs()));
            JsonTree::String(format!("{}{magnitude}", if nanos < 0 { "-" } else { "" }))
        }
        "time" | "microtime" if wire_value.as_bytes()?.is_empty() => Value::Null.into(),
        "time" | "microtime" => {
            let [seconds, nanos] = wire_value.leading_fields()?;
            let time =
                jiff::Timestamp::from_second(number_or_zero(seconds)?).map_err(|_| Protobuf)?;
            let fraction = if type_name == "time" {
                String::new()
            } else {
                format!(".{:06}", number_or_zero(nanos)? / 1000)
            };
            JsonTree::String(format!("{}{fraction}Z", time.strftime("%Y-%m-%dT%H:%M:%S")))
        }
        name => decode_message(name, wire_value, remaining_depth)?,
    })
}
