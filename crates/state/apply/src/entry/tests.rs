//! Tests for decoding log entries written by upstream etcd and by Mainstay.

use std::assert_matches;

use super::*;

fn normal_entry(data: impl Into<Bytes>) -> Entry {
    Entry { term: Term(2), index: Index(9), kind: EntryKind::Normal, data: data.into() }
}

fn request_entry(message: pb::InternalRaftRequest) -> Entry {
    normal_entry(message.encode_to_vec())
}

fn v2_request(method: &str, path: &str, value: &str) -> pb::Request {
    // etcd encodes every scalar field of this message, even if it has the default value.
    pb::Request {
        id: Some(77),
        method: Some(method.to_owned()),
        path: Some(path.to_owned()),
        val: Some(value.to_owned()),
        dir: Some(false),
        prev_value: Some(String::new()),
        prev_index: Some(0),
        expiration: Some(0),
        wait: Some(false),
        since: Some(0),
        recursive: Some(false),
        sorted: Some(false),
        quorum: Some(false),
        time: Some(0),
        stream: Some(false),
        ..Default::default()
    }
}

#[test]
fn decode_returns_request_id_user_and_command() {
    let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    let entry = request_entry(pb::InternalRaftRequest {
        id: 5,
        put: Some(put.clone()),
        ..Default::default()
    });
    let decoded_entry = decode(&entry).unwrap();
    assert_eq!(
        (decoded_entry.request_id, decoded_entry.index, decoded_entry.term),
        (5, Index(9), Term(2))
    );
    assert!(matches!(
        decoded_entry.command,
        EntryCommand::Request(Request::Put(request)) if request == put
    ));

    let header = pb::RequestHeader { id: 6, username: "u".into(), auth_revision: 1 };
    let entry = request_entry(pb::InternalRaftRequest {
        header: Some(header),
        txn: Some(pb::TxnRequest::default()),
        ..Default::default()
    });
    let decoded_entry = decode(&entry).unwrap();
    assert_eq!(decoded_entry.request_id, 6);
    assert_eq!((decoded_entry.auth_info.user.as_str(), decoded_entry.auth_info.revision), ("u", 1));
    assert_matches!(decoded_entry.command, EntryCommand::Request(Request::Txn(_)));

    let decoded_entry = decode(&normal_entry(Bytes::new())).unwrap();
    assert_matches!(decoded_entry.command, EntryCommand::Empty);
}

#[test]
fn decode_maps_every_field_number_to_its_request() {
    let decode_to_debug_string =
        |message: pb::InternalRaftRequest| match decode(&request_entry(message)).unwrap().command {
            EntryCommand::Request(request) => format!("{request:?}"),
            other => panic!("{other:?}"),
        };
    let empty_request = pb::InternalRaftRequest::default;
    macro_rules! assert_decodes_as {
        ($($field:ident => $name:literal),* $(,)?) => {$(
            let debug_output = decode_to_debug_string(pb::InternalRaftRequest {
                $field: Some(Default::default()), ..empty_request()
            });
            assert!(debug_output.starts_with($name), "{debug_output}");
        )*};
    }

    assert_decodes_as! {
        range => "Range", put => "Put", delete_range => "DeleteRange", txn => "Txn",
        compaction => "Compaction", lease_grant => "LeaseGrant", lease_revoke => "LeaseRevoke",
        alarm => "Alarm", lease_checkpoint => "LeaseCheckpoint",
        auth_enable => "Auth(auth_enable)", auth_disable => "Auth(auth_disable)",
        auth_status => "Auth(auth_status)", authenticate => "Auth(authenticate)",
        auth_user_add => "Auth(auth_user_add)", auth_user_delete => "Auth(auth_user_delete)",
        auth_user_get => "Auth(auth_user_get)",
        auth_user_change_password => "Auth(auth_user_change_password)",
        auth_user_grant_role => "Auth(auth_user_grant_role)",
        auth_user_revoke_role => "Auth(auth_user_revoke_role)",
        auth_user_list => "Auth(auth_user_list)", auth_role_list => "Auth(auth_role_list)",
        auth_role_add => "Auth(auth_role_add)", auth_role_delete => "Auth(auth_role_delete)",
        auth_role_get => "Auth(auth_role_get)",
        auth_role_grant_permission => "Auth(auth_role_grant_permission)",
        auth_role_revoke_permission => "Auth(auth_role_revoke_permission)",
        cluster_member_attr_set => "MemberAttributesSet",
        downgrade_info_set => "DowngradeInfoSet",
        downgrade_version_test => "DowngradeVersionTest",
    }

    let version = membershippb::ClusterVersionSetRequest { ver: "3.6.0".into() };
    let debug_output = decode_to_debug_string(pb::InternalRaftRequest {
        cluster_version_set: Some(version),
        ..empty_request()
    });
    assert!(debug_output.starts_with("ClusterVersionSet"), "{debug_output}");
}

#[test]
fn decode_knows_every_field_of_internal_raft_request() {
    let descriptor = mainstay_proto::descriptors::message_descriptor::<pb::InternalRaftRequest>();
    for field in descriptor.fields() {
        if [FIELD_ID, FIELD_HEADER].contains(&field.number()) {
            continue;
        }

        let result = decode_request_field(field.number(), Bytes::new());
        let is_unknown = matches!(result, Err(EntryFault::UnknownRequest { .. }));
        assert!(!is_unknown, "entry.rs does not decode {}", field.full_name());
    }
}

#[test]
fn v2_membership_requests_decode_with_or_without_wrapper() {
    let attributes_request = v2_request(
        "PUT",
        "/0/members/2e1259d415f2a040/attributes",
        r#"{"name":"n1","clientURLs":["http://127.0.0.1:23790"]}"#,
    );
    let version_request = v2_request("PUT", "/0/version", "3.5.0");
    let wrap_in_raft_request = |request: &pb::Request| {
        let body = request.encode_to_vec();
        // Field 1 (the ID) with the value 1, followed by the tag of field 2.
        let mut data = vec![8, 1, 0x12];
        mainstay_proto::prost::encoding::encode_varint(body.len() as u64, &mut data);
        data.extend(body);
        data
    };

    for data in [attributes_request.encode_to_vec(), wrap_in_raft_request(&attributes_request)] {
        let decoded_entry = decode(&normal_entry(data)).unwrap();
        assert_eq!(decoded_entry.request_id, 77);
        let EntryCommand::Request(Request::MemberAttributesSet(id, attributes)) =
            decoded_entry.command
        else {
            panic!("expected MemberAttributesSet");
        };
        assert_eq!(id, MemberId(0x2e12_59d4_15f2_a040));
        assert_eq!((attributes.name.as_str(), attributes.client_urls.len()), ("n1", 1));
    }

    for data in [version_request.encode_to_vec(), wrap_in_raft_request(&version_request)] {
        let command = decode(&normal_entry(data)).unwrap().command;
        assert!(matches!(
            command,
            EntryCommand::Request(Request::ClusterVersionSet(version))
                if version == Version::major_minor(3, 5)
        ));
    }
}

#[test]
fn v2_qget_and_sync_decode_as_no_op() {
    for method in ["QGET", "SYNC"] {
        let command =
            decode(&normal_entry(v2_request(method, "", "").encode_to_vec())).unwrap().command;
        assert!(matches!(command, EntryCommand::Request(Request::V2NoOp)), "{method}");
    }
}

#[test]
fn error_for_unsupported_v2_request_includes_request_and_index() {
    let conditional_put =
        pb::Request { prev_exist: Some(true), ..v2_request("PUT", "/0/version", "3.5.0") };
    for (request, expected_fragment) in [
        (v2_request("PUT", "/1/key", "v"), "PUT \"/1/key\""),
        (v2_request("DELETE", "/1/key", ""), "DELETE \"/1/key\""),
        (v2_request("POST", "/1/key", ""), "POST"),
        (v2_request("PUT", "/1/key", "v"), "docs/reference/v2.md"),
        (v2_request("PUT", "/0/members/zz/attributes", "{}"), "/0/members/zz"),
        (v2_request("PUT", "/0/version", "new"), "\"new\""),
        (conditional_put, "PUT \"/0/version\""),
    ] {
        let error = decode(&normal_entry(request.encode_to_vec())).unwrap_err();
        let message = format!("{error}");
        assert!(message.contains(expected_fragment) && message.contains("entry 9"), "{message}");
    }
}

#[test]
fn decode_rejects_malformed_and_unknown_entries() {
    for data in [&b"\xff\xff\xff"[..], b"\x1a\x05ab", b"\x08\x01", b"\x0b"] {
        assert!(decode(&normal_entry(data)).is_err(), "{data:?}");
    }

    let joint_change_entry = Entry { kind: EntryKind::ConfChangeV2, ..normal_entry(Bytes::new()) };
    assert_matches!(decode(&joint_change_entry).unwrap_err().reason, EntryFault::ConfChangeV2);

    let unknown_field_300 = [0xe2, 0x12, 0];
    let error = decode(&normal_entry(unknown_field_300.to_vec())).unwrap_err().to_string();
    assert!(error.contains("300"), "{error}");
}

#[test]
fn decode_conf_change_preserves_id_kind_and_change() {
    let change = MembershipChange::Remove(MemberId(4));
    let entry =
        Entry { kind: EntryKind::ConfChange, ..normal_entry(change.encode(12).encode_to_vec()) };
    let decoded_entry = decode(&entry).unwrap();
    assert_eq!(decoded_entry.request_id, 12);
    let EntryCommand::ConfChange { kind, change: decoded_change, .. } = decoded_entry.command
    else {
        panic!("expected a ConfChange")
    };
    assert_eq!((kind, decoded_change), (ConfChangeKind::RemoveNode, change));
}

/// Encodes a length-delimited protobuf field.
fn encode_field(number: u32, value: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::bytes::encode(number, &value.to_vec(), &mut bytes);
    bytes
}

#[test]
fn decoder_skips_fields_ignored_by_upstream_even_in_nested_txns() {
    let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    // 150 nested protobuf groups. The innermost has a field 1, which must not overwrite the key.
    let groups = [[0x9b, 6].repeat(150), encode_field(1, b"other"), [0x9c, 6].repeat(150)].concat();
    let oversized_tag_field = vec![0x98, 0x86, 0x80, 0x80, 0x80, 1, 0];

    for ignored_field in [encode_field(3, b"no lease"), groups, oversized_tag_field] {
        let put_bytes = [put.encode_to_vec(), ignored_field].concat();
        let command = decode(&normal_entry(encode_field(4, &put_bytes))).unwrap().command;
        assert_matches!(command, EntryCommand::Request(Request::Put(request)) if request == put);

        let mut txn_bytes = encode_field(2, &encode_field(2, &put_bytes));
        let mut expected_bytes = encode_field(2, &encode_field(2, &put.encode_to_vec()));
        for _ in 1..mainstay_types::limits::TXN_DEPTH_MAX {
            txn_bytes = encode_field(2, &encode_field(4, &txn_bytes));
            expected_bytes = encode_field(2, &encode_field(4, &expected_bytes));
        }
        let command = decode(&normal_entry(encode_field(6, &txn_bytes))).unwrap().command;
        let EntryCommand::Request(Request::Txn(txn)) = command else {
            panic!("expected a transaction")
        };
        assert_eq!(txn.encode_to_vec(), expected_bytes);
    }

    assert!(
        decode(&normal_entry(encode_field(4, &[0x9b, 6]))).is_err(),
        "an unterminated group is invalid"
    );
}

#[test]
fn decode_preserves_bytes_of_non_utf8_names() {
    let private_use_name = "ren\u{10ffe9}".as_bytes();
    let data = [
        encode_field(100, &encode_field(2, private_use_name)),
        encode_field(1200, &encode_field(1, b"caf\xe9")),
    ]
    .concat();

    let DecodedEntry { auth_info, command, .. } = decode(&normal_entry(data)).unwrap();
    let EntryCommand::Request(Request::Auth(request)) = command else { panic!("{command:?}") };
    let AuthRequest::RoleAdd(role) = *request else { panic!("{request:?}") };
    assert_eq!(*name::unescape_name(&auth_info.user), *private_use_name);
    assert_eq!(*name::unescape_name(&role.name), *b"caf\xe9");
}
