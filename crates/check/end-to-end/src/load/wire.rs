//! Sends operations over gRPC, and converts the responses to the types of the history.

use std::error::Error as _;

use bytes::Bytes;
use mainstay_client::Client;
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use mainstay_watch_protocol::Server;
use pb::request_op::Request as TxnRequest;
use pb::response_op::Response as TxnResponse;
use tokio_stream::StreamExt as _;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

use super::history::{Event, KEY_PREFIX, Keys, Op, Response, Row, Value, Write};

/// The longest padding. Such an entry is not handled inline, so it needs the apply and log threads.
pub(super) const LARGE_PADDING_LEN: usize = 300_000;
static PADDING: [u8; LARGE_PADDING_LEN] = [b'x'; LARGE_PADDING_LEN];

/// Sends `op` once. A retry could apply it twice.
pub(super) async fn send(client: &Client, op: &Op) -> Result<Response, Status> {
    match *op {
        Op::Write(Write::Put { ref key, ref value, lease }) => {
            let response = client.kv().put(put_request(key, value, lease)).await?.into_inner();
            Ok(Response { has_changes: true, ..parse_header(response.header)? })
        }
        Op::Write(Write::Delete(ref keys)) => {
            let response = client.kv().delete_range(delete_request(keys)).await?.into_inner();
            Ok(Response { has_changes: response.deleted > 0, ..parse_header(response.header)? })
        }
        Op::Txn { ref key, version, ref success, ref failure } => {
            let compare = pb::Compare {
                result: pb::compare::CompareResult::Equal as i32,
                target: pb::compare::CompareTarget::Version as i32,
                key: key.clone().into(),
                target_union: Some(pb::compare::TargetUnion::Version(version)),
                ..Default::default()
            };
            let request = pb::TxnRequest {
                compare: vec![compare],
                success: success.iter().map(txn_op).collect(),
                failure: failure.iter().map(txn_op).collect(),
            };
            let response = client.kv().txn(request).await?.into_inner();
            let has_changes = response.responses.iter().any(|op| match &op.response {
                Some(TxnResponse::ResponseDeleteRange(delete)) => delete.deleted > 0,
                _ => true,
            });
            Ok(Response { has_changes, ..parse_header(response.header)? })
        }
        Op::Grant { lease, ttl } => {
            let request = pb::LeaseGrantRequest { id: lease, ttl };
            let response = client.lease().lease_grant(request).await?.into_inner();
            Ok(Response { ttl: response.ttl, ..parse_header(response.header)? })
        }
        Op::Revoke { lease } => {
            let request = pb::LeaseRevokeRequest { id: lease };
            parse_header(client.lease().lease_revoke(request).await?.into_inner().header)
        }
        Op::Renew { lease } => {
            let request = tokio_stream::once(pb::LeaseKeepAliveRequest { id: lease });
            let requests = request.chain(tokio_stream::pending());
            let mut responses = client.lease().lease_keep_alive(requests).await?.into_inner();
            let response = responses.message().await?;
            let response = response.ok_or_else(|| Status::unavailable("the stream was closed"))?;
            Ok(Response { ttl: response.ttl, ..Response::default() })
        }
        Op::Read { ref keys, is_serializable } => {
            let request = pb::RangeRequest { serializable: is_serializable, ..range_request(keys) };
            read(client, request).await
        }
        Op::Compact { revision } => {
            client.kv().compact(pb::CompactionRequest { revision, physical: false }).await?;
            Ok(Response::default())
        }
        Op::Inspect { compact_revision } => inspect(client, compact_revision).await,
    }
}

/// Returns the implementation of a member, by whether it knows one of Mainstay's services. The call
/// has no request message, so Mainstay rejects it without waiting for a leader or another thread.
pub(super) async fn identify_server(client: &Client) -> anyhow::Result<Server> {
    let mut grpc = tonic::client::Grpc::new(client.transport());
    grpc.ready().await.map_err(|error| anyhow::anyhow!("no connection: {error}"))?;

    let path = PathAndQuery::from_static("/mainstaypb.Upgrade/Status");
    let request = tonic::Request::new(tokio_stream::empty());
    match grpc.client_streaming(request, path, ProstCodec::<(), ()>::default()).await {
        // Only an error of the connection has a source.
        Err(status) if status.source().is_some() => Err(status.into()),
        Err(status)
            if status.code() == Code::Unimplemented
                && status.message().starts_with("unknown service") =>
        {
            Ok(Server::Upstream)
        }
        _ => Ok(Server::Mainstay),
    }
}

async fn read(client: &Client, request: pb::RangeRequest) -> Result<Response, Status> {
    let response = client.kv().range(request).await?.into_inner();
    let rows = response.kvs.iter().map(|kv| (parse_key(kv), parse_row(kv))).collect();
    Ok(Response { rows, ..parse_header(response.header)? })
}

async fn inspect(client: &Client, compact_revision: i64) -> Result<Response, Status> {
    let probe = range_request(&Keys::single(KEY_PREFIX.to_owned()));
    let mut response = loop {
        let response = read(client, range_request(&Keys::with_prefix(KEY_PREFIX))).await?;
        let list = client.lease().lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner();
        // If a lease has expired between the two requests, the keys and leases do not match.
        if read(client, probe.clone()).await?.revision == response.revision {
            let leases = list.leases.iter().map(|lease| lease.id).collect();
            break Response { leases, ..response };
        }
    };

    if compact_revision > 1 {
        match read(client, pb::RangeRequest { revision: compact_revision - 1, ..probe }).await {
            Ok(_) => response.serves_compacted_revision = true,
            Err(status) if status.message().contains("has been compacted") => {}
            Err(status) => return Err(status),
        }
    }
    Ok(response)
}

fn put_request(key: &str, value: &Value, lease: i64) -> pb::PutRequest {
    let value = [&value.label, &PADDING[..value.padding_len]].concat().into();
    pb::PutRequest { key: key.to_owned().into(), value, lease, ..Default::default() }
}

fn delete_request(keys: &Keys) -> pb::DeleteRangeRequest {
    let Keys { start, end } = keys.clone();
    pb::DeleteRangeRequest { key: start.into(), range_end: end.into(), ..Default::default() }
}

fn range_request(keys: &Keys) -> pb::RangeRequest {
    let Keys { start, end } = keys.clone();
    pb::RangeRequest { key: start.into(), range_end: end.into(), ..Default::default() }
}

fn txn_op(write: &Write) -> pb::RequestOp {
    let request = match write {
        Write::Put { key, value, lease } => TxnRequest::RequestPut(put_request(key, value, *lease)),
        Write::Delete(keys) => TxnRequest::RequestDeleteRange(delete_request(keys)),
    };
    pb::RequestOp { request: Some(request) }
}

fn parse_header(header: Option<pb::ResponseHeader>) -> Result<Response, Status> {
    let header = header.ok_or_else(|| Status::internal("the response has no header"))?;
    Ok(Response { revision: header.revision, term: header.raft_term, ..Response::default() })
}

fn parse_key(kv: &mvccpb::KeyValue) -> String {
    String::from_utf8_lossy(&kv.key).into_owned()
}

/// Converts a row without losing information: damaged padding stays part of the label.
fn parse_row(kv: &mvccpb::KeyValue) -> Row {
    let digit_count = kv.value.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let is_padded = PADDING.starts_with(&kv.value[digit_count..]);
    let (label, padding) = kv.value.split_at(if is_padded { digit_count } else { kv.value.len() });
    Row {
        value: Value { label: Bytes::copy_from_slice(label), padding_len: padding.len() },
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}

/// Converts an event. One without a key gets revision 0, which the checker rejects.
pub(super) fn parse_event(event: &mvccpb::Event) -> Event {
    let is_put = event.r#type == mvccpb::event::EventType::Put as i32;
    let kv = event.kv.clone().unwrap_or_default();
    Event { revision: kv.mod_revision, key: parse_key(&kv), row: is_put.then(|| parse_row(&kv)) }
}

/// Replaces the padding of the values in `event` with its length.
pub(super) fn shorten_event(event: &mvccpb::Event) -> mvccpb::Event {
    let shorten = |kv: &mvccpb::KeyValue| short_kv(&parse_key(kv), &parse_row(kv));
    let kv = event.kv.as_ref().map(shorten);
    mvccpb::Event { r#type: event.r#type, kv, prev_kv: event.prev_kv.as_ref().map(shorten) }
}

/// Converts an event of the history to the form that [`shorten_event`] returns.
pub(super) fn short_event(event: &Event, previous_row: Option<&Row>) -> mvccpb::Event {
    let (event_type, kv) = match &event.row {
        Some(row) => (mvccpb::event::EventType::Put, short_kv(&event.key, row)),
        None => {
            let key = event.key.clone().into();
            let kv = mvccpb::KeyValue { key, mod_revision: event.revision, ..Default::default() };
            (mvccpb::event::EventType::Delete, kv)
        }
    };
    let prev_kv = previous_row.map(|row| short_kv(&event.key, row));
    mvccpb::Event { r#type: event_type as i32, kv: Some(kv), prev_kv }
}

fn short_kv(key: &str, row: &Row) -> mvccpb::KeyValue {
    let value = match row.value.padding_len {
        0 => row.value.label.clone(),
        len => [&row.value.label, format!("+{len}").as_bytes()].concat().into(),
    };
    mvccpb::KeyValue {
        key: key.to_owned().into(),
        value,
        create_revision: row.create_revision,
        mod_revision: row.mod_revision,
        version: row.version,
        lease: row.lease,
    }
}
