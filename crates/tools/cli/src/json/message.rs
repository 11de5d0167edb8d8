//! JSON of protobuf messages, as `encoding/json` writes Go's generated structs.

use mainstay_proto::descriptors;
use mainstay_proto::prost::Name;
use mainstay_proto::reflect::{DynamicMessage, Value};

use super::{Json, Object};

/// Fields that `--hex` shows in hexadecimal, in responses about members.
const IDS: [&str; 3] = ["cluster_id", "member_id", "ID"];

/// Returns the fields of a message that are not zero, with the names of the `.proto` file.
pub fn message_fields<M: Name>(message: &M, hex: bool) -> Object {
    let mut dynamic = DynamicMessage::new(descriptors::of::<M>());
    dynamic.transcode_from(message).expect("the message has this type, and was decoded before");
    fields(&dynamic, hex)
}

fn fields(message: &DynamicMessage, hex: bool) -> Object {
    message.fields().fold(Object::default(), |object, (field, content)| {
        let json = match content {
            Value::U64(id) if hex && IDS.contains(&field.name()) => Json::Text(format!("{id:x}")),
            _ => value(content, hex),
        };
        match field.containing_oneof() {
            // Only `ResponseOp` has one. In Go it is a field that holds a struct.
            Some(_) => object.with("Response", Object::default().with(field.name(), json).end()),
            None => object.with(field.name(), json),
        }
    })
}

fn value(content: &Value, hex: bool) -> Json {
    match content {
        Value::Bool(value) => Json::Bool(*value),
        Value::I32(number) | Value::EnumNumber(number) => Json::Number((*number).into()),
        Value::I64(number) => Json::Number((*number).into()),
        Value::U32(number) => Json::Number((*number).into()),
        Value::U64(number) => Json::Number((*number).into()),
        Value::String(text) => Json::Text(text.clone()),
        Value::Bytes(bytes) => Json::bytes(bytes),
        Value::Message(inner) => fields(inner, hex).end(),
        Value::List(items) => Json::List(items.iter().map(|item| value(item, hex)).collect()),
        // No message of etcd has these types.
        Value::F32(_) | Value::F64(_) | Value::Map(_) => Json::Null,
    }
}
