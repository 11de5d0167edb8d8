//! `/debug/vars`: the variables of Go's `expvar` that have a meaning here.

use http::Response;
use serde_json::json;

use super::Http;
use super::request::HttpRequest;
use super::response::{only_get, with_type};
use crate::grpc::Body;
use crate::member::MemberApi;
use crate::metrics::process;

pub(super) fn handle<M: MemberApi>(http: &Http<M>, asked: &HttpRequest) -> Response<Body> {
    if let Some(refusal) = only_get(asked) {
        return refusal;
    }
    let cmdline: Vec<String> = std::env::args().collect();
    let memory = process::read().map_or(0, |process| process.resident_bytes);
    let raft_status = http.member.raft_status();
    let id = http.member.identity().member.to_string();
    let is_leader = http.member.identity().member == raft_status.leader;
    let state = if is_leader { "StateLeader" } else { "StateFollower" };
    let raft = json!({
        "id": id,
        "term": raft_status.term.0,
        "vote": "0",
        "commit": raft_status.committed.0,
        "lead": raft_status.leader.to_string(),
        "raftState": state,
        "applied": raft_status.applied.0,
        "progress": {},
        "leadtransferee": "0",
    });
    let vars = [
        ("cmdline", json!(cmdline)),
        ("file_descriptor_limit", json!(process::fd_limit())),
        ("memstats", json!({ "Sys": memory })),
        ("raft.status", raft),
    ];
    let lines: Vec<String> =
        vars.iter().map(|(name, value)| format!("\"{name}\": {value}")).collect();
    let body = format!("{{\n{}\n}}\n", lines.join(",\n"));
    with_type("application/json; charset=utf-8", body)
}
