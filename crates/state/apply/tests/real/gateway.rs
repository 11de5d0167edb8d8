//! A client for etcd's JSON gateway, with conversions of requests and responses.

use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb;
use mainstay_testing::http;
use pb::compare::TargetUnion;
use pb::request_op::Request as Op;
use pb::response_op::Response;
use serde_json::{Map, Value, json};

/// Posts `body` and returns the JSON of the response, which may be an error.
pub(crate) fn post(port: u16, path: &str, body: &Value) -> Value {
    post_as(port, None, path, body)
}

/// Posts `body` like [`post`], with a token.
pub(crate) fn post_as(port: u16, token: Option<&str>, path: &str, body: &Value) -> Value {
    let address = format!("127.0.0.1:{port}");
    let body = body.to_string();
    let mut headers = vec![("Content-Type", "application/json")];
    headers.extend(token.map(|token| ("Authorization", token)));
    let response = http::request(&address, "POST", path, &headers, body.as_bytes());
    let response = response.expect("the gateway answers");
    serde_json::from_slice(&response.body)
        .unwrap_or_else(|error| panic!("{path}: {error}: {} {}", response.status, response.text()))
}

pub(crate) fn bytes(data: &[u8]) -> Value {
    Value::String(mainstay_types::base64::encode(data))
}

pub(crate) fn put(request: &pb::PutRequest) -> Value {
    json!({
        "key": bytes(&request.key),
        "value": bytes(&request.value),
        "lease": request.lease.to_string(),
        "prev_kv": request.prev_kv,
        "ignore_value": request.ignore_value,
        "ignore_lease": request.ignore_lease,
    })
}

pub(crate) fn delete(request: &pb::DeleteRangeRequest) -> Value {
    json!({
        "key": bytes(&request.key),
        "range_end": bytes(&request.range_end),
        "prev_kv": request.prev_kv,
    })
}

fn range(request: &pb::RangeRequest) -> Value {
    json!({
        "key": bytes(&request.key),
        "range_end": bytes(&request.range_end),
        "limit": request.limit.to_string(),
        "revision": request.revision.to_string(),
        "sort_order": request.sort_order,
        "sort_target": request.sort_target,
        "keys_only": request.keys_only,
        "count_only": request.count_only,
        "min_mod_revision": request.min_mod_revision.to_string(),
        "max_create_revision": request.max_create_revision.to_string(),
    })
}

fn compare(request: &pb::Compare) -> Value {
    let mut value = json!({
        "result": request.result,
        "target": request.target,
        "key": bytes(&request.key),
        "range_end": bytes(&request.range_end),
    });
    let (name, union) = match &request.target_union {
        Some(TargetUnion::Version(n)) => ("version", json!(n.to_string())),
        Some(TargetUnion::CreateRevision(n)) => ("create_revision", json!(n.to_string())),
        Some(TargetUnion::ModRevision(n)) => ("mod_revision", json!(n.to_string())),
        Some(TargetUnion::Lease(n)) => ("lease", json!(n.to_string())),
        Some(TargetUnion::Value(data)) => ("value", bytes(data)),
        None => return value,
    };
    value[name] = union;
    value
}

pub(crate) fn txn(request: &pb::TxnRequest) -> Value {
    let ops = |ops: &[pb::RequestOp]| ops.iter().map(op).collect::<Vec<_>>();
    json!({
        "compare": request.compare.iter().map(compare).collect::<Vec<_>>(),
        "success": ops(&request.success),
        "failure": ops(&request.failure),
    })
}

fn op(op: &pb::RequestOp) -> Value {
    match op.request.as_ref().expect("the generator fills every operation") {
        Op::RequestRange(request) => json!({ "request_range": range(request) }),
        Op::RequestPut(request) => json!({ "request_put": put(request) }),
        Op::RequestDeleteRange(request) => json!({ "request_delete_range": delete(request) }),
        Op::RequestTxn(request) => json!({ "request_txn": txn(request) }),
    }
}

/// One of our responses in the format of the gateway, which omits default values.
pub(crate) struct GatewayJson(Map<String, Value>);

impl GatewayJson {
    pub(crate) fn header(header: Option<&pb::ResponseHeader>) -> GatewayJson {
        let mut answer = GatewayJson(Map::new());
        let mut inner = GatewayJson(Map::new());
        if let Some(header) = header {
            inner.number("revision", header.revision);
        }
        answer.0.insert("header".to_owned(), Value::Object(inner.0));
        answer
    }

    pub(crate) fn number(&mut self, name: &str, number: i64) {
        if number != 0 {
            self.0.insert(name.to_owned(), json!(number.to_string()));
        }
    }

    pub(crate) fn flag(&mut self, name: &str, flag: bool) {
        if flag {
            self.0.insert(name.to_owned(), json!(true));
        }
    }

    pub(crate) fn list(&mut self, name: &str, list: Vec<Value>) {
        if !list.is_empty() {
            self.0.insert(name.to_owned(), Value::Array(list));
        }
    }

    pub(crate) fn done(self) -> Value {
        Value::Object(self.0)
    }
}

fn kv(kv: &mvccpb::KeyValue) -> Value {
    let mut answer = GatewayJson(Map::new());
    for (name, data) in [("key", &kv.key), ("value", &kv.value)] {
        if !data.is_empty() {
            answer.0.insert(name.to_owned(), bytes(data));
        }
    }
    answer.number("create_revision", kv.create_revision);
    answer.number("mod_revision", kv.mod_revision);
    answer.number("version", kv.version);
    answer.number("lease", kv.lease);
    answer.done()
}

pub(crate) fn put_response(response: &pb::PutResponse) -> Value {
    let mut answer = GatewayJson::header(response.header.as_ref());
    if let Some(prev) = &response.prev_kv {
        answer.0.insert("prev_kv".to_owned(), kv(prev));
    }
    answer.done()
}

pub(crate) fn delete_response(response: &pb::DeleteRangeResponse) -> Value {
    let mut answer = GatewayJson::header(response.header.as_ref());
    answer.number("deleted", response.deleted);
    answer.list("prev_kvs", response.prev_kvs.iter().map(kv).collect());
    answer.done()
}

fn range_response(response: &pb::RangeResponse) -> Value {
    let mut answer = GatewayJson::header(response.header.as_ref());
    answer.list("kvs", response.kvs.iter().map(kv).collect());
    answer.flag("more", response.more);
    answer.number("count", response.count);
    answer.done()
}

pub(crate) fn txn_response(response: &pb::TxnResponse) -> Value {
    let mut answer = GatewayJson::header(response.header.as_ref());
    answer.flag("succeeded", response.succeeded);
    let ops = response.responses.iter().map(|op| match op.response.as_ref() {
        Some(Response::ResponseRange(inner)) => json!({ "response_range": range_response(inner) }),
        Some(Response::ResponsePut(inner)) => json!({ "response_put": put_response(inner) }),
        Some(Response::ResponseDeleteRange(inner)) => {
            json!({ "response_delete_range": delete_response(inner) })
        }
        Some(Response::ResponseTxn(inner)) => json!({ "response_txn": txn_response(inner) }),
        None => json!({}),
    });
    answer.list("responses", ops.collect());
    answer.done()
}

/// Removes the cluster ID, the member ID and the term from the headers of a real response. In our
/// program the server sets these fields.
pub(crate) fn strip(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            if let Some(Value::Object(header)) = fields.get_mut("header") {
                for name in ["cluster_id", "member_id", "raft_term"] {
                    header.remove(name);
                }
            }
            for (_, inner) in fields.iter_mut() {
                *inner = strip(inner.take());
            }
        }
        Value::Array(list) => list.iter_mut().for_each(|inner| *inner = strip(inner.take())),
        _ => {}
    }
    value
}
