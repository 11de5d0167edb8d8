//! Formats requests like etcd's slow request warnings, which include keys but never values.

use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::Entry;
use pb::compare::TargetUnion;
use pb::request_op::Request as TxnOp;

use crate::ApplyReply;
use crate::entry::{EntryCommand, Request, decode};

/// Keys longer than this many bytes are truncated.
const KEY_BYTES_MAX: usize = 512;
/// The maximum number of comparisons, or of operations per branch, to print for a transaction.
const TXN_ITEMS_MAX: usize = 4;

fn quote_key(key: &[u8]) -> String {
    let prefix = &key[..key.len().min(KEY_BYTES_MAX)];
    let ellipsis = if key.len() > KEY_BYTES_MAX { "..." } else { "" };
    format!("\"{}{ellipsis}\"", prefix.escape_ascii())
}

fn format_key_range(key: &[u8], range_end: &[u8]) -> String {
    let range_end_field =
        (!range_end.is_empty()).then(|| format!(" range_end:{}", quote_key(range_end)));
    format!("key:{}{}", quote_key(key), range_end_field.unwrap_or_default())
}

/// Returns ` name:value`, or nothing for the default value.
fn format_field<T: Default + PartialEq + std::fmt::Display>(name: &str, value: T) -> String {
    if value == T::default() { String::new() } else { format!(" {name}:{value}") }
}

/// Formats the keys, limit, revision and flags of a range request.
pub fn format_range(request: &pb::RangeRequest) -> String {
    let flags = [
        ("serializable", request.serializable),
        ("keys_only", request.keys_only),
        ("count_only", request.count_only),
    ];
    let flag_fields = flags.map(|(name, value)| format_field(name, value)).concat();

    format_key_range(&request.key, &request.range_end)
        + &format_field("limit", request.limit)
        + &format_field("revision", request.revision)
        + &flag_fields
}

/// Formats a put request, with the size of the value in place of the value.
pub fn format_put(request: &pb::PutRequest) -> String {
    format!(
        "key:{} value_size:{}{} ",
        quote_key(&request.key),
        request.value.len(),
        format_field("lease", request.lease)
    )
}

/// Formats the keys and the `prev_kv` flag of a delete request.
pub fn format_delete_range(request: &pb::DeleteRangeRequest) -> String {
    format_key_range(&request.key, &request.range_end) + &format_field("prev_kv", request.prev_kv)
}

/// Formats a transaction, omitting the contents of nested transactions.
pub fn format_txn(request: &pb::TxnRequest) -> String {
    let comparisons = format_list(&request.compare, format_compare);
    let success_ops = format_list(&request.success, format_operation);
    let failure_ops = format_list(&request.failure, format_operation);
    format!("compare:<{comparisons}> success:<{success_ops}> failure:<{failure_ops}>")
}

/// Formats the first [`TXN_ITEMS_MAX`] items, followed by the number of omitted items.
fn format_list<T>(items: &[T], format_item: fn(&T) -> String) -> String {
    let mut formatted_items: Vec<String> =
        items.iter().take(TXN_ITEMS_MAX).map(format_item).collect();
    if items.len() > TXN_ITEMS_MAX {
        formatted_items.push(format!("and {} more", items.len() - TXN_ITEMS_MAX));
    }
    formatted_items.join(" ")
}

fn format_compare(compare: &pb::Compare) -> String {
    let operand = match &compare.target_union {
        Some(TargetUnion::Version(version)) => format!(" version:{version}"),
        Some(TargetUnion::CreateRevision(revision)) => format!(" create_revision:{revision}"),
        Some(TargetUnion::ModRevision(revision)) => format!(" mod_revision:{revision}"),
        Some(TargetUnion::Value(operand)) => format!(" value_size:{}", operand.len()),
        Some(TargetUnion::Lease(lease)) => format!(" lease:{lease}"),
        None => String::new(),
    };

    let result_field =
        (compare.result != 0).then(|| format!("result:{} ", compare.result().as_str_name()));
    format!(
        "{}target:{} {}{operand}",
        result_field.unwrap_or_default(),
        compare.target().as_str_name(),
        format_key_range(&compare.key, &compare.range_end)
    )
}

fn format_operation(op: &pb::RequestOp) -> String {
    match &op.request {
        Some(TxnOp::RequestRange(request)) => format!("request_range:<{}>", format_range(request)),
        Some(TxnOp::RequestPut(request)) => format!("request_put:<{}>", format_put(request)),
        Some(TxnOp::RequestDeleteRange(request)) => {
            format!("request_delete_range:<{}>", format_delete_range(request))
        }
        Some(TxnOp::RequestTxn(_)) => "request_txn:<...>".to_owned(),
        None => String::new(),
    }
}

/// Formats the request in a log entry. Returns an empty string if the entry cannot be decoded.
pub fn format_entry(entry: &Entry) -> String {
    let Ok(decoded_entry) = decode(entry) else { return String::new() };
    let description = match &decoded_entry.command {
        EntryCommand::Request(Request::Put(request)) => format!("put:<{}>", format_put(request)),
        EntryCommand::Request(Request::DeleteRange(request)) => {
            format!("delete_range:<{}>", format_delete_range(request))
        }
        EntryCommand::Request(Request::Txn(request)) => format!("txn:<{}>", format_txn(request)),
        EntryCommand::Request(Request::Compaction(request)) => {
            format!("compaction:<revision:{}>", request.revision)
        }
        EntryCommand::Request(Request::LeaseGrant(request)) => {
            format!("lease_grant:<ttl:{}-second id:{:016x}>", request.ttl, request.id)
        }
        EntryCommand::Request(Request::LeaseRevoke(request)) => {
            format!("lease_revoke:<id:{:016x}>", request.id)
        }
        EntryCommand::Request(Request::Auth(request)) => format!("{}:<>", request.name()),
        _ => format!("index:{}", entry.index),
    };

    format!("header:<ID:{}> {description}", decoded_entry.request_id)
}

/// Formats the size of a put, delete or transaction response. Other replies yield an empty string.
pub fn format_reply(reply: &ApplyReply) -> String {
    match reply {
        ApplyReply::Put(response) => format!("size:{}", response.encoded_len()),
        ApplyReply::DeleteRange(response) => format!("size:{}", response.encoded_len()),
        ApplyReply::Txn(response) => format!("size:{}", response.encoded_len()),
        _ => String::new(),
    }
}
