//! Converts responses to the JSON that upstream etcdctl prints.
//!
//! Upstream serializes most responses from generated protobuf structs, which [`message`] imitates.
//! For watches and leases, the Go client has its own structs with different field names.

use mainstay_cli::json::{Json, Object, message_fields};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::prost::Name;

/// Converts a protobuf message, using the `.proto` field names and omitting zero values.
// RENAME message=from_message
pub(crate) fn message<M: Name>(message: &M) -> Json {
    message_fields(message, false).end()
}

/// Converts a membership response, optionally with cluster and member IDs in hexadecimal.
// RENAME members=from_member_response
pub(crate) fn members<M: Name>(message: &M, use_hex_ids: bool) -> Json {
    message_fields(message, use_hex_ids).end()
}

/// Builds an object that contains the endpoint, and its response under `field_name`.
// RENAME of_endpoint=from_endpoint_response
pub(crate) fn of_endpoint(endpoint: &str, field_name: &str, response: &impl Name) -> Json {
    Object::default().text("Endpoint", endpoint).with(field_name, message(response)).end()
}

/// Starts a JSON object with the fields of the response header inlined.
// RENAME header=header_fields
fn header(header: Option<pb::ResponseHeader>) -> Object {
    message_fields(&header.unwrap_or_default(), false)
}

// RENAME watch=from_watch_response
pub(crate) fn watch(response: &pb::WatchResponse) -> Json {
    Object::default()
        .with("Header", header(response.header).end())
        .with("Events", Json::List(response.events.iter().map(message).collect()))
        .number("CompactRevision", response.compact_revision)
        .with("Canceled", Json::Bool(response.canceled))
        .with("Created", Json::Bool(response.created))
        .text("CancelReason", &response.cancel_reason)
        .end()
}

// RENAME grant=from_lease_grant_response
pub(crate) fn grant(response: &pb::LeaseGrantResponse) -> Json {
    header(response.header)
        .number("ID", response.id)
        .number("TTL", response.ttl)
        .text("Error", &response.error)
        .end()
}

// RENAME keep_alive=from_keep_alive_response
pub(crate) fn keep_alive(response: &pb::LeaseKeepAliveResponse) -> Json {
    header(response.header).number("ID", response.id).number("TTL", response.ttl).end()
}

// RENAME time_to_live=from_time_to_live_response
pub(crate) fn time_to_live(response: &pb::LeaseTimeToLiveResponse) -> Json {
    let keys: Vec<Json> = response.keys.iter().map(|key| Json::bytes(key)).collect();
    header(response.header)
        .number("id", response.id)
        .number("ttl", response.ttl)
        .number("granted-ttl", response.granted_ttl)
        .with("keys", if keys.is_empty() { Json::Null } else { Json::List(keys) })
        .end()
}

// RENAME leases=from_lease_list_response
pub(crate) fn leases(response: &pb::LeaseLeasesResponse) -> Json {
    let leases = response
        .leases
        .iter()
        .map(|lease| Object::default().number("id", lease.id).end())
        .collect();
    header(response.header).with("leases", Json::List(leases)).end()
}
