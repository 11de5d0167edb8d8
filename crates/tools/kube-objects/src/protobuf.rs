//! Kubernetes' protobuf as the JSON that its API server would send.
//!
//! `messages.txt` has a line for each message, and below it `NUMBER NAME TYPE [omit]` for each field.
//! The name `=` puts the content of a field in the place of its message. `omit` leaves out a zero
//! value, which Kubernetes always stores. `write_messages.go` makes the file.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use mainstay_types::{base64, format_duration};
use prost::encoding::{self, DecodeContext, WireType, decode_key, decode_varint};
use serde_json::{Map, Value, json};

use crate::error::DecodeError::{self, Protobuf};

/// Deepest nesting of messages. Pods have about ten levels.
const DEPTH_MAX: usize = 64;
/// A type that all kinds fit: each one begins with its metadata.
const ANY_KIND: &str = "meta.k8s.io/v1.PartialObjectMetadata";

struct Field {
    name: &'static str,
    kind: &'static str,
    omits_zero: bool,
}

static MESSAGES: LazyLock<BTreeMap<&str, BTreeMap<u32, Field>>> = LazyLock::new(|| {
    let mut messages = BTreeMap::<_, BTreeMap<_, _>>::new();
    let mut message = "";
    for line in include_str!("../messages.txt").lines() {
        let words: Vec<&str> = line.split(' ').collect();
        if let ["", number, name, kind, ref rest @ ..] = words[..] {
            let field = Field { name, kind, omits_zero: !rest.is_empty() };
            let number = number.parse().expect("the generator writes numbers");
            messages.entry(message).or_default().insert(number, field);
        } else {
            message = line;
        }
    }
    messages
});

/// The value of a field on the wire.
#[derive(Clone, Copy)]
enum Wire<'a> {
    Number(i64),
    Bytes(&'a [u8]),
}

impl<'a> Wire<'a> {
    fn number(self) -> Result<i64, DecodeError> {
        if let Wire::Number(number) = self { Ok(number) } else { Err(Protobuf) }
    }

    fn bytes(self) -> Result<&'a [u8], DecodeError> {
        if let Wire::Bytes(bytes) = self { Ok(bytes) } else { Err(Protobuf) }
    }

    fn text(self) -> Result<String, DecodeError> {
        Ok(String::from_utf8_lossy(self.bytes()?).into_owned())
    }

    /// Returns the fields of a message with their numbers.
    fn fields(self) -> Result<Vec<(u32, Wire<'a>)>, DecodeError> {
        let mut rest = self.bytes()?;
        let mut fields = Vec::new();
        while !rest.is_empty() {
            let (number, wire_type) = decode_key(&mut rest).map_err(|_| Protobuf)?;
            let mut varint = || decode_varint(&mut rest).map_err(|_| Protobuf);
            let length = match wire_type {
                WireType::Varint => {
                    fields.push((number, Wire::Number(varint()?.cast_signed())));
                    continue;
                }
                WireType::LengthDelimited => usize::try_from(varint()?).map_err(|_| Protobuf)?,
                WireType::SixtyFourBit => 8,
                WireType::ThirtyTwoBit => 4,
                WireType::StartGroup | WireType::EndGroup => return Err(Protobuf),
            };
            fields.push((number, Wire::Bytes(rest.split_off(..length).ok_or(Protobuf)?)));
        }
        Ok(fields)
    }

    /// Returns the fields 1 to `N` of a message.
    fn first<const N: usize>(self) -> Result<[Option<Wire<'a>>; N], DecodeError> {
        let fields = self.fields()?;
        let field = |at: usize| fields.iter().rfind(|(number, _)| *number as usize == at + 1);
        Ok(std::array::from_fn(|at| field(at).map(|(_, value)| *value)))
    }
}

/// Decodes the envelope `runtime.Unknown`, which has the type and the object.
pub(crate) fn decode(envelope: &[u8]) -> Result<Value, DecodeError> {
    let [Some(kind), Some(object)] = Wire::Bytes(envelope).first()? else { return Err(Protobuf) };
    let [Some(version), Some(kind)] = kind.first()? else { return Err(Protobuf) };
    let version = version.text()?;
    let kind = kind.text()?;
    let name = format!("{version}.{kind}");
    let name = if MESSAGES.contains_key(name.as_str()) { &name } else { ANY_KIND };
    let Value::Object(mut fields) = message(name, object, DEPTH_MAX)? else { return Err(Protobuf) };
    fields.insert("apiVersion".to_owned(), version.into());
    fields.insert("kind".to_owned(), kind.into());
    Ok(fields.into())
}

/// Sets a field of the object in an envelope.
pub(crate) fn with_field(envelope: &[u8], path: &[&str], value: &Value) -> Option<Vec<u8>> {
    let object = decode(envelope).ok()?;
    let mut kind = &*format!("{}.{}", object["apiVersion"].as_str()?, object["kind"].as_str()?);

    // The object is the second field of the envelope.
    let mut numbers = vec![2];
    for name in path {
        let (number, field) = MESSAGES.get(kind)?.iter().find(|(_, field)| field.name == *name)?;
        numbers.push(*number);
        kind = field.kind;
    }
    replace(envelope, &numbers, value)
}

/// Copies a message, and replaces the field at a path of field numbers.
fn replace(message: &[u8], path: &[u32], value: &Value) -> Option<Vec<u8>> {
    let (&target, inner_path) = path.split_first()?;
    let mut field = Vec::new();
    match (inner_path, value) {
        ([], Value::String(text)) => encoding::string::encode(target, text, &mut field),
        ([], Value::Bool(flag)) => encoding::bool::encode(target, flag, &mut field),
        ([], _) => return None,
        _ => {
            let fields = Wire::Bytes(message).fields().ok()?;
            let (_, inner) = fields.iter().rfind(|(number, _)| *number == target)?;
            let inner = replace(inner.bytes().ok()?, inner_path, value)?;
            encoding::bytes::encode(target, &inner, &mut field);
        }
    }

    let mut copy = Vec::new();
    let mut rest = message;
    while !rest.is_empty() {
        let start = rest;
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        encoding::skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
        if number == target {
            copy.append(&mut field);
        } else {
            copy.extend(&start[..start.len() - rest.len()]);
        }
    }
    // Empty unless the message lacked the field.
    copy.append(&mut field);
    Some(copy)
}

fn message(name: &str, wire: Wire<'_>, depth: usize) -> Result<Value, DecodeError> {
    let depth = depth.checked_sub(1).ok_or(DecodeError::TooDeep)?;
    let known = MESSAGES.get(name);
    let mut shown = Map::new();
    for (number, wire) in wire.fields()? {
        let Some(field) = known.and_then(|known| known.get(&number)) else {
            let raw =
                wire.number().map_or_else(|_| value("bytes", wire, depth), |it| Ok(it.into()))?;
            push(shown.entry(format!("#{number}")).or_insert(json!([])), raw);
            continue;
        };
        if let Some(kind) = field.kind.strip_prefix("[]") {
            push(shown.entry(field.name).or_insert(json!([])), value(kind, wire, depth)?);
        } else if let Some(kind) = field.kind.strip_prefix("{}") {
            let [key, item] = wire.first()?.map(|it| it.unwrap_or(Wire::Bytes(b"")));
            shown.entry(field.name).or_insert(json!({}))[key.text()?] = value(kind, item, depth)?;
        } else {
            match value(field.kind, wire, depth)? {
                Value::Object(inner) if field.name == "=" => shown.extend(inner),
                Value::Null => {}
                zero if field.omits_zero
                    && [json!(""), json!(0), json!(false), json!({})].contains(&zero) => {}
                item => drop(shown.insert(field.name.to_owned(), item)),
            }
        }
    }
    let is_list = known
        .and_then(|known| known.get(&1))
        .is_some_and(|it| it.name == "=" && it.kind.starts_with("[]"));
    Ok(if is_list { shown.remove("=").unwrap_or(json!([])) } else { shown.into() })
}

fn push(list: &mut Value, item: Value) {
    if let Value::Array(items) = list {
        items.push(item);
    }
}

fn value(kind: &str, wire: Wire<'_>, depth: usize) -> Result<Value, DecodeError> {
    let number = |field: Option<Wire<'_>>| field.map_or(Ok(0), Wire::number);
    let text = |field: Option<Wire<'_>>| field.map_or(Ok(String::new()), Wire::text);
    Ok(match kind {
        "string" => wire.text()?.into(),
        "bytes" => base64::encode(wire.bytes()?).into(),
        "int" => wire.number()?.into(),
        "bool" => (wire.number()? != 0).into(),
        "quantity" => text(wire.first::<1>()?[0])?.into(),
        "intorstring" => match wire.first()? {
            [Some(Wire::Number(1)), _, string] => text(string)?.into(),
            [_, int, _] => number(int)?.into(),
        },
        "json" => match wire.first()? {
            [Some(raw)] => {
                serde_json::from_slice(raw.bytes()?).or_else(|_| value("bytes", raw, depth))?
            }
            [None] => Value::Null,
        },
        "duration" => {
            let nanos = number(wire.first::<1>()?[0])?;
            let length = format_duration(Duration::from_nanos(nanos.unsigned_abs()));
            format!("{}{length}", if nanos < 0 { "-" } else { "" }).into()
        }
        "time" | "microtime" if wire.bytes()?.is_empty() => Value::Null,
        "time" | "microtime" => {
            let [seconds, nanos] = wire.first()?;
            let time = jiff::Timestamp::from_second(number(seconds)?).map_err(|_| Protobuf)?;
            let fraction = if kind == "time" {
                String::new()
            } else {
                format!(".{:06}", number(nanos)? / 1000)
            };
            format!("{}{fraction}Z", time.strftime("%Y-%m-%dT%H:%M:%S")).into()
        }
        name => message(name, wire, depth)?,
    })
}
