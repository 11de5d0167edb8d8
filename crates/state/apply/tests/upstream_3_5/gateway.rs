//! A client for etcd's JSON gateway, with conversions of requests and responses.

use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb;
use mainstay_testing::http;
use pb::compare::TargetUnion;
use pb::request_op::Request as TxnOp;
use pb::response_op::Response;
use serde_json::{Map, Value, json};

/// Posts `body` and returns the JSON of the response, which may be an error.
pub(crate) fn post(port: u16, path: &str, body: &Value) -> Value {
    post_with_token(port, None, path, body)
}

/// Posts `body` like [`post`], with a token.
pub(crate) fn post_with_token(port: u16, token: Option<&str>, path: &str, body: &Value) -> Value {
    let address = format!("127.0.0.1:{port}");
    let body = body.to_string();
    let mut headers = vec![("Content-Type", "application/json")];
    headers.extend(token.map(|token| ("Authorization", token)));

    let response = http::request(&address, "POST", path, &headers, body.as_bytes())
        .expect("the gateway responds");
    serde_json::from_slice(&response.body)
        .unwrap_or_else(|error| panic!("{path}: {error}: {} {}", response.status, response.text()))
}

pub(crate) fn to_base64(data: &[u8]) -> Value {
    Value::String(mainstay_types::base64::encode(data))
}

pub(crate) fn put_request_json(request: &pb::PutRequest) -> Value {
    json!({
        "key": to_base64(&request.key),
        "value": to_base64(&request.value),
        "lease": request.lease.to_string(),
        "prev_kv": request.prev_kv,
        "ignore_value": request.ignore_value,
        "ignore_lease": request.ignore_lease,
    })
}

pub(crate) fn delete_request_json(request: &pb::DeleteRangeRequest) -> Value {
    json!({
        "key": to_base64(&request.key),
        "range_end": to_base64(&request.range_end),
        "prev_kv": request.prev_kv,
    })
}

fn range_request_json(request: &pb::RangeRequest) -> Value {
    json!({
        "key": to_base64(&request.key),
        "range_end": to_base64(&request.range_end),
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

fn compare_json(request: &pb::Compare) -> Value {
    let mut value = json!({
        "result": request.result,
        "target": request.target,
        "key": to_base64(&request.key),
        "range_end": to_base64(&request.range_end),
    });

    let (name, operand) = match &request.target_union {
        Some(TargetUnion::Version(number)) => ("version", json!(number.to_string())),
        Some(TargetUnion::CreateRevision(number)) => ("create_revision", json!(number.to_string())),
        Some(TargetUnion::ModRevision(number)) => ("mod_revision", json!(number.to_string())),
        Some(TargetUnion::Lease(number)) => ("lease", json!(number.to_string())),
        Some(TargetUnion::Value(data)) => ("value", to_base64(data)),
        None => return value,
    };
    value[name] = operand;
    value
}

pub(crate) fn txn_request_json(request: &pb::TxnRequest) -> Value {
    let ops_json = |ops: &[pb::RequestOp]| ops.iter().map(request_op_json).collect::<Vec<_>>();
    json!({
        "compare": request.compare.iter().map(compare_json).collect::<Vec<_>>(),
        "success": ops_json(&request.success),
        "failure": ops_json(&request.failure),
    })
}

fn request_op_json(op: &pb::RequestOp) -> Value {
    match op.request.as_ref().expect("the generator fills every operation") {
        TxnOp::RequestRange(request) => json!({ "request_range": range_request_json(request) }),
        TxnOp::RequestPut(request) => json!({ "request_put": put_request_json(request) }),
        TxnOp::RequestDeleteRange(request) => {
            json!({ "request_delete_range": delete_request_json(request) })
        }
        TxnOp::RequestTxn(request) => json!({ "request_txn": txn_request_json(request) }),
    }
}

/// Builds a JSON object like the gateway does, omitting fields with default values.
pub(crate) struct GatewayJson(Map<String, Value>);

impl GatewayJson {
    pub(crate) fn with_header(header: Option<&pb::ResponseHeader>) -> GatewayJson {
        let mut object = GatewayJson(Map::new());
        let mut header_object = GatewayJson(Map::new());
        if let Some(header) = header {
            header_object.insert_number("revision", header.revision);
        }
        object.0.insert("header".to_owned(), Value::Object(header_object.0));
        object
    }

    pub(crate) fn insert_number(&mut self, name: &str, number: i64) {
        if number != 0 {
            self.0.insert(name.to_owned(), json!(number.to_string()));
        }
    }

    pub(crate) fn insert_flag(&mut self, name: &str, flag: bool) {
        if flag {
            self.0.insert(name.to_owned(), json!(true));
        }
    }

    pub(crate) fn insert_list(&mut self, name: &str, list: Vec<Value>) {
        if !list.is_empty() {
            self.0.insert(name.to_owned(), Value::Array(list));
        }
    }

    pub(crate) fn into_value(self) -> Value {
        Value::Object(self.0)
    }
}

fn kv_json(kv: &mvccpb::KeyValue) -> Value {
    let mut object = GatewayJson(Map::new());
    for (name, data) in [("key", &kv.key), ("value", &kv.value)] {
        if !data.is_empty() {
            object.0.insert(name.to_owned(), to_base64(data));
        }
    }

    object.insert_number("create_revision", kv.create_revision);
    object.insert_number("mod_revision", kv.mod_revision);
    object.insert_number("version", kv.version);
    object.insert_number("lease", kv.lease);
    object.into_value()
}

pub(crate) fn put_response_json(response: &pb::PutResponse) -> Value {
    let mut object = GatewayJson::with_header(response.header.as_ref());
    if let Some(prev_kv) = &response.prev_kv {
        object.0.insert("prev_kv".to_owned(), kv_json(prev_kv));
    }
    object.into_value()
}

pub(crate) fn delete_response_json(response: &pb::DeleteRangeResponse) -> Value {
    let mut object = GatewayJson::with_header(response.header.as_ref());
    object.insert_number("deleted", response.deleted);
    object.insert_list("prev_kvs", response.prev_kvs.iter().map(kv_json).collect());
    object.into_value()
}

fn range_response_json(response: &pb::RangeResponse) -> Value {
    let mut object = GatewayJson::with_header(response.header.as_ref());
    object.insert_list("kvs", response.kvs.iter().map(kv_json).collect());
    object.insert_flag("more", response.more);
    object.insert_number("count", response.count);
    object.into_value()
}

pub(crate) fn txn_response_json(response: &pb::TxnResponse) -> Value {
    let mut object = GatewayJson::with_header(response.header.as_ref());
    object.insert_flag("succeeded", response.succeeded);

    let ops = response.responses.iter().map(|op| match op.response.as_ref() {
        Some(Response::ResponseRange(op_response)) => {
            json!({ "response_range": range_response_json(op_response) })
        }
        Some(Response::ResponsePut(op_response)) => {
            json!({ "response_put": put_response_json(op_response) })
        }
        Some(Response::ResponseDeleteRange(op_response)) => {
            json!({ "response_delete_range": delete_response_json(op_response) })
        }
        Some(Response::ResponseTxn(op_response)) => {
            json!({ "response_txn": txn_response_json(op_response) })
        }
        None => json!({}),
    });
    object.insert_list("responses", ops.collect());
    object.into_value()
}

/// Removes the cluster ID, member ID and term from all headers in an upstream response. In Mainstay
/// these fields are set by the server, not by the state machine.
pub(crate) fn strip_server_fields(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            if let Some(Value::Object(header)) = fields.get_mut("header") {
                for name in ["cluster_id", "member_id", "raft_term"] {
                    header.remove(name);
                }
            }
            for (_, child) in fields.iter_mut() {
                *child = strip_server_fields(child.take());
            }
        }
        Value::Array(items) => {
            for item in items {
                *item = strip_server_fields(item.take());
            }
        }
        _ => {}
    }
    value
}
