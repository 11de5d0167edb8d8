//! Tests of how `dump-logs` formats entries.

use mainstay_proto::etcdserverpb as pb;

use super::*;

fn normal_entry(data: Vec<u8>) -> raftpb::Entry {
    raftpb::Entry { term: Some(3), index: Some(6), r#type: Some(0), data: Some(data.into()) }
}

fn dump_entry(entry: &raftpb::Entry) -> String {
    format_entry(entry, &EntryType::from_entry(entry))
}

#[test]
fn dump_logs_formats_v2_requests() {
    let request = |method: &str, path: &str, val: &str| pb::Request {
        id: Some(1),
        method: Some(method.into()),
        path: Some(path.into()),
        val: Some(val.into()),
        time: Some(1),
        ..Default::default()
    };
    let dump_request = |request: pb::Request| dump_entry(&normal_entry(request.encode_to_vec()));

    assert_eq!(
        dump_request(request("PUT", "/0/version", "3.5.0")),
        "norm\tmethod=PUT path=\"/0/version\" val=\"3.5.0\""
    );
    assert_eq!(dump_request(request("QGET", "/path1", "")), "norm\tmethod=QGET path=\"/path1\"");

    let expected_sync = "norm\tmethod=SYNC time=\"1970-01-01 00:00:00.000000001 +0000 UTC\"";
    assert_eq!(dump_request(request("SYNC", "", "")), expected_sync);

    let long_path = "x".repeat(200);
    let expected = format!("{}...{}", quote(&[b'x'; 64]), quote(&[b'x'; 64]));
    assert_eq!(
        dump_request(request("DELETE", &long_path, "")),
        format!("norm\tmethod=DELETE path={expected}")
    );
}

#[test]
fn dump_logs_redacts_changed_password() {
    let change = pb::InternalRaftRequest {
        id: 19,
        auth_user_change_password: Some(pb::AuthUserChangePasswordRequest {
            name: "name1".into(),
            password: "a\"b\\".into(),
            ..Default::default()
        }),
        ..Default::default()
    };

    let expected =
        "norm\tID:19 auth_user_change_password:<name:\"name1\" password:\"<value removed>\" > ";
    assert_eq!(dump_entry(&normal_entry(change.encode_to_vec())), expected);
}

#[test]
fn dump_logs_prints_question_marks_for_undecodable_entries() {
    assert_eq!(dump_entry(&normal_entry(b"?".to_vec())), "norm\t???");
    assert_eq!(dump_entry(&normal_entry(Vec::new())), "norm\t");
    let conf_change = raftpb::Entry { r#type: Some(1), ..normal_entry(b"?".to_vec()) };
    assert_eq!(dump_entry(&conf_change), "conf\t???");
}
