//! Requests as etcd's log lines about slow requests have them: with keys, and without values.

use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_raft::Entry;
use pb::compare::TargetUnion;
use pb::request_op::Request as Op;

use crate::Reply;
use crate::entry::{Command, Request, decode};

/// Length at which a key is cut, in bytes.
const KEY_BYTES_MAX: usize = 512;
/// Items of each list of a transaction that are shown.
const ITEMS_MAX: usize = 4;

fn quoted(key: &[u8]) -> String {
    let (shown, rest) = key.split_at(key.len().min(KEY_BYTES_MAX));
    format!("\"{}{}\"", shown.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}

fn keys(key: &[u8], range_end: &[u8]) -> String {
    let end = (!range_end.is_empty()).then(|| format!(" range_end:{}", quoted(range_end)));
    format!("key:{}{}", quoted(key), end.unwrap_or_default())
}

/// Returns ` name:value`, or nothing for the default value.
fn field<T: Default + PartialEq + std::fmt::Display>(name: &str, value: T) -> String {
    if value == T::default() { String::new() } else { format!(" {name}:{value}") }
}

/// Describes a read.
pub fn range(it: &pb::RangeRequest) -> String {
    let flags = [
        ("serializable", it.serializable),
        ("keys_only", it.keys_only),
        ("count_only", it.count_only),
    ];
    let flags = flags.map(|(name, value)| field(name, value)).concat();
    keys(&it.key, &it.range_end)
        + &field("limit", it.limit)
        + &field("revision", it.revision)
        + &flags
}

/// Describes a put.
pub fn put(it: &pb::PutRequest) -> String {
    format!("key:{} value_size:{}{} ", quoted(&it.key), it.value.len(), field("lease", it.lease))
}

/// Describes a deletion.
pub fn delete_range(it: &pb::DeleteRangeRequest) -> String {
    keys(&it.key, &it.range_end) + &field("prev_kv", it.prev_kv)
}

/// Describes a transaction, without the content of nested ones.
pub fn txn(it: &pb::TxnRequest) -> String {
    fn list<T>(items: &[T], describe: fn(&T) -> String) -> String {
        let more =
            (items.len() > ITEMS_MAX).then(|| format!("and {} more", items.len() - ITEMS_MAX));
        items.iter().take(ITEMS_MAX).map(describe).chain(more).collect::<Vec<_>>().join(" ")
    }
    let [success, failure] = [&it.success, &it.failure].map(|ops| list(ops, operation));
    format!("compare:<{}> success:<{success}> failure:<{failure}>", list(&it.compare, comparison))
}

fn comparison(it: &pb::Compare) -> String {
    let value = match &it.target_union {
        Some(TargetUnion::Version(version)) => format!(" version:{version}"),
        Some(TargetUnion::CreateRevision(revision)) => format!(" create_revision:{revision}"),
        Some(TargetUnion::ModRevision(revision)) => format!(" mod_revision:{revision}"),
        Some(TargetUnion::Value(value)) => format!(" value_size:{}", value.len()),
        Some(TargetUnion::Lease(lease)) => format!(" lease:{lease}"),
        None => String::new(),
    };
    let result = (it.result != 0).then(|| format!("result:{} ", it.result().as_str_name()));
    format!(
        "{}target:{} {}{value}",
        result.unwrap_or_default(),
        it.target().as_str_name(),
        keys(&it.key, &it.range_end)
    )
}

fn operation(it: &pb::RequestOp) -> String {
    match &it.request {
        Some(Op::RequestRange(it)) => format!("request_range:<{}>", range(it)),
        Some(Op::RequestPut(it)) => format!("request_put:<{}>", put(it)),
        Some(Op::RequestDeleteRange(it)) => format!("request_delete_range:<{}>", delete_range(it)),
        Some(Op::RequestTxn(_)) => "request_txn:<...>".to_owned(),
        None => String::new(),
    }
}

/// Describes the request in an entry.
pub fn entry(entry: &Entry) -> String {
    let Ok(decoded) = decode(entry) else { return String::new() };
    let request = match &decoded.command {
        Command::Request(Request::Put(it)) => format!("put:<{}>", put(it)),
        Command::Request(Request::DeleteRange(it)) => {
            format!("delete_range:<{}>", delete_range(it))
        }
        Command::Request(Request::Txn(it)) => format!("txn:<{}>", txn(it)),
        Command::Request(Request::Compaction(it)) => {
            format!("compaction:<revision:{}>", it.revision)
        }
        Command::Request(Request::LeaseGrant(it)) => {
            format!("lease_grant:<ttl:{}-second id:{:016x}>", it.ttl, it.id)
        }
        Command::Request(Request::LeaseRevoke(it)) => format!("lease_revoke:<id:{:016x}>", it.id),
        Command::Request(Request::Auth(it)) => format!("{}:<>", it.name()),
        _ => format!("index:{}", entry.index),
    };
    format!("header:<ID:{}> {request}", decoded.request_id)
}

/// Describes the response to a request about keys.
pub fn reply(reply: &Reply) -> String {
    match reply {
        Reply::Put(it) => format!("size:{}", it.encoded_len()),
        Reply::DeleteRange(it) => format!("size:{}", it.encoded_len()),
        Reply::Txn(it) => format!("size:{}", it.encoded_len()),
        _ => String::new(),
    }
}
