//! JSON of etcd's responses, as `encoding/json` writes Go's structs.
//!
//! Most are the generated structs of protobuf, which [`message`] covers. Go's client has structs of
//! its own for watches and leases.

use mainstay_cli::json::{Json, Object};
use mainstay_proto::prost::Name;
use mainstay_proto::reflect::{DynamicMessage, Value};
use mainstay_proto::{descriptors, etcdserverpb as pb};

/// Fields that `--hex` shows in hexadecimal, in responses about members.
const IDS: [&str; 3] = ["cluster_id", "member_id", "ID"];

/// Converts a message: fields have the names of the `.proto` file, and zero values are left out.
pub(crate) fn message<M: Name>(message: &M) -> Json {
    object(message, false).end()
}

/// Converts a response about members.
pub(crate) fn members<M: Name>(message: &M, hex: bool) -> Json {
    object(message, hex).end()
}

fn object<M: Name>(message: &M, hex: bool) -> Object {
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

/// Converts the response of one of several endpoints, which gets the field `name`.
pub(crate) fn of_endpoint(endpoint: &str, name: &str, response: &impl Name) -> Json {
    Object::default().text("Endpoint", endpoint).with(name, message(response)).end()
}

/// Begins an object with the fields of a header.
fn header(header: Option<pb::ResponseHeader>) -> Object {
    object(&header.unwrap_or_default(), false)
}

pub(crate) fn watch(r: &pb::WatchResponse) -> Json {
    Object::default()
        .with("Header", header(r.header).end())
        .with("Events", Json::List(r.events.iter().map(message).collect()))
        .number("CompactRevision", r.compact_revision)
        .with("Canceled", Json::Bool(r.canceled))
        .with("Created", Json::Bool(r.created))
        .text("CancelReason", &r.cancel_reason)
        .end()
}

pub(crate) fn grant(r: &pb::LeaseGrantResponse) -> Json {
    header(r.header).number("ID", r.id).number("TTL", r.ttl).text("Error", &r.error).end()
}

pub(crate) fn keep_alive(r: &pb::LeaseKeepAliveResponse) -> Json {
    header(r.header).number("ID", r.id).number("TTL", r.ttl).end()
}

pub(crate) fn time_to_live(r: &pb::LeaseTimeToLiveResponse) -> Json {
    let keys: Vec<Json> = r.keys.iter().map(|key| Json::bytes(key)).collect();
    header(r.header)
        .number("id", r.id)
        .number("ttl", r.ttl)
        .number("granted-ttl", r.granted_ttl)
        .with("keys", if keys.is_empty() { Json::Null } else { Json::List(keys) })
        .end()
}

pub(crate) fn leases(r: &pb::LeaseLeasesResponse) -> Json {
    let leases = r.leases.iter().map(|l| Object::default().number("id", l.id).end()).collect();
    header(r.header).with("leases", Json::List(leases)).end()
}
