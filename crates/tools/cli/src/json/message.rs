//! Converts protobuf messages to the JSON that Go's `encoding/json` produces for them.

use mainstay_proto::descriptors;
use mainstay_proto::prost::Name;
use mainstay_proto::reflect::{DynamicMessage, Value};

use super::{Json, JsonObjectBuilder};

/// The fields of membership responses that `--hex` prints in hexadecimal.
const HEX_ID_FIELDS: [&str; 3] = ["cluster_id", "member_id", "ID"];

/// Converts the non-zero fields of a message to JSON, using their names from the `.proto` file.
///
/// If `use_hex_ids` is set, cluster and member IDs become hexadecimal strings.
pub fn message_fields<M: Name>(message: &M, use_hex_ids: bool) -> JsonObjectBuilder {
    let mut dynamic_message = DynamicMessage::new(descriptors::message_descriptor::<M>());
    dynamic_message.transcode_from(message).expect("a message should match its own descriptor");
    fields_to_json(&dynamic_message, use_hex_ids)
}

fn fields_to_json(message: &DynamicMessage, use_hex_ids: bool) -> JsonObjectBuilder {
    let mut object = JsonObjectBuilder::default();
    for (field, value) in message.fields() {
        let json = match value {
            Value::U64(id) if use_hex_ids && HEX_ID_FIELDS.contains(&field.name()) => {
                Json::Text(format!("{id:x}"))
            }
            _ => value_to_json(value, use_hex_ids),
        };

        object = match field.containing_oneof() {
            // Only `ResponseOp` has a oneof. Go represents it as a field with a wrapper struct.
            Some(_) => object
                .with("Response", JsonObjectBuilder::default().with(field.name(), json).build()),
            None => object.with(field.name(), json),
        };
    }
    object
}

fn value_to_json(value: &Value, use_hex_ids: bool) -> Json {
    match value {
        Value::Bool(value) => Json::Bool(*value),
        Value::I32(number) | Value::EnumNumber(number) => Json::Number((*number).into()),
        Value::I64(number) => Json::Number((*number).into()),
        Value::U32(number) => Json::Number((*number).into()),
        Value::U64(number) => Json::Number((*number).into()),
        Value::String(text) => Json::Text(text.clone()),
        Value::Bytes(bytes) => Json::from_bytes(bytes),
        Value::Message(message) => fields_to_json(message, use_hex_ids).build(),
        Value::List(items) => {
            Json::List(items.iter().map(|item| value_to_json(item, use_hex_ids)).collect())
        }
        // etcd's messages do not use these types.
        Value::F32(_) | Value::F64(_) | Value::Map(_) => Json::Null,
    }
}
