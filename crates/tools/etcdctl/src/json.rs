//! JSON of etcd's responses, as `encoding/json` writes Go's structs.
//!
//! Most are the generated structs of protobuf, which [`message`] covers. Go's client has structs of
//! its own for watches and leases.

use mainstay_cli::json::{Json, Object, message_fields};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::prost::Name;

/// Converts a message: fields have the names of the `.proto` file, and zero values are left out.
pub(crate) fn message<M: Name>(message: &M) -> Json {
    message_fields(message, false).end()
}

/// Converts a response about members.
pub(crate) fn members<M: Name>(message: &M, hex: bool) -> Json {
    message_fields(message, hex).end()
}

/// Converts the response of one of several endpoints, which gets the field `name`.
pub(crate) fn of_endpoint(endpoint: &str, name: &str, response: &impl Name) -> Json {
    Object::default().text("Endpoint", endpoint).with(name, message(response)).end()
}

/// Begins an object with the fields of a header.
fn header(header: Option<pb::ResponseHeader>) -> Object {
    message_fields(&header.unwrap_or_default(), false)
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
